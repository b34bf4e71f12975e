//! What a member's memory is used for.

use std::sync::{Arc, Weak};

use crate::api::grpc::limits::request_budget::RequestBudget;
use crate::metrics::{MemoryPart, Metrics};
use crate::net::conn_limit::ConnLimit;
use crate::raft::Node;
use crate::state::MemoryUsage;
use crate::watch::Hub;

/// What a connection takes that has had a call and rests, and a watch of a key that nobody else watches, among others on its stream; measured
/// with 5,000 and 20,000 of them.
const CONNECTION_BYTES: u64 = 19 << 10;
const WATCHER_BYTES: u64 = 470;

/// Lets the metrics say what takes how much.
pub fn register(
    metrics: &Metrics,
    node: &Arc<Node>,
    hub: &Arc<Hub>,
    request_budget: RequestBudget,
    clients: ConnLimit,
) {
    let clock = node.meter().clock.clone();
    let (node, hub): (Weak<Node>, Weak<Hub>) = (Arc::downgrade(node), Arc::downgrade(hub));
    metrics.set_measure(clock, move || {
        let (Some(node), Some(hub)) = (node.upgrade(), hub.upgrade()) else { return Vec::new() };
        let MemoryUsage { index_bytes, record_bytes, history_bytes, lease_bytes } = node.store().memory_usage();
        let wal = node.wal().sizes();
        let parts = [
            ("index", index_bytes),
            ("records", record_bytes),
            ("history", history_bytes),
            ("leases", lease_bytes),
            ("log", wal.cache_bytes + wal.offset_table_bytes),
            ("checkpoint", node.checkpoint().memory_bytes()),
            ("watchers", hub.watchers() as u64 * WATCHER_BYTES),
            ("connections", clients.in_use() as u64 * CONNECTION_BYTES),
            ("requests", request_budget.bytes() as u64),
            ("answers", request_budget.response_budget().bytes() as u64),
        ];
        parts.map(|(name, bytes)| MemoryPart { name, bytes }).to_vec()
    });
}
