//! What a member's memory is used for.

use std::sync::{Arc, Weak};

use crate::api::grpc::limits::request_budget::Intake;
use crate::metrics::{Metrics, Part};
use crate::net::conn_limit::Places;
use crate::raft::Node;
use crate::state::Footprint;
use crate::watch::Hub;

/// What a connection takes that has had a call and rests, and a watch of a key that nobody else watches, among others on its stream; measured
/// with 5,000 and 20,000 of them.
const CONNECTION_BYTES: u64 = 19 << 10;
const WATCHER_BYTES: u64 = 470;

/// Lets the metrics say what takes how much.
pub fn show(metrics: &Metrics, node: &Arc<Node>, hub: &Arc<Hub>, intake: Intake, clients: Places) {
    let clock = node.meter().clock.clone();
    let (node, hub): (Weak<Node>, Weak<Hub>) = (Arc::downgrade(node), Arc::downgrade(hub));
    metrics.set_measure(clock, move || {
        let (Some(node), Some(hub)) = (node.upgrade(), hub.upgrade()) else { return Vec::new() };
        let Footprint { index_bytes, record_bytes, history_bytes, lease_bytes } = node.store().footprint();
        let log = node.log().sizes();
        let parts = [
            ("index", index_bytes),
            ("records", record_bytes),
            ("history", history_bytes),
            ("leases", lease_bytes),
            ("log", log.tail_bytes + log.place_bytes),
            ("checkpoint", node.checkpoint().held_bytes()),
            ("watchers", hub.watchers() as u64 * WATCHER_BYTES),
            ("connections", clients.taken() as u64 * CONNECTION_BYTES),
            ("requests", intake.bytes() as u64),
            ("answers", intake.untaken().bytes() as u64),
        ];
        parts.map(|(name, bytes)| Part { name, bytes }).to_vec()
    });
}
