//! Breaks down a member's memory use by component, for the metrics. Registered once at startup.

use std::sync::{Arc, Weak};

use kelson_base::metrics::{MemoryPart, Metrics};
use kelson_store::state::MemoryUsage;
use kelson_store::watch::Hub;

use crate::api::grpc::limits::request_budget::RequestBudget;
use crate::net::conn_limit::{CONNECTION_BYTES, ConnLimit};
use crate::raft::Node;

/// Estimated memory of the only watcher of a key on a shared stream. Measured with 20,000 watchers.
const WATCHER_BYTES: u64 = 470;

/// Registers the callback that reports the memory of each component.
pub(crate) fn register(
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
        let MemoryUsage { index_bytes, history_bytes, lease_bytes } = node.store().memory_usage();
        let wal = node.storage().wal.sizes();
        let parts = [
            ("index", index_bytes),
            ("records", node.storage().snapshots.dir().cached_bytes()),
            ("history", history_bytes),
            ("leases", lease_bytes),
            ("log", wal.cache_bytes + wal.offset_table_bytes),
            ("watchers", hub.watchers() as u64 * WATCHER_BYTES + hub.large_event_bytes() as u64),
            ("connections", clients.in_use() as u64 * CONNECTION_BYTES),
            ("requests", request_budget.bytes() as u64),
            (
                "answers",
                (request_budget.response_budget().bytes() + request_budget.response_budget().cached_bytes()) as u64,
            ),
        ];
        parts.map(|(name, bytes)| MemoryPart { name, bytes }).to_vec()
    });
}
