//! Background tasks of a running member. `embed` starts them. They use the public methods of
//! [`Node`] and the member's [`Storage`](kelson_store::persist::Storage), and Raft does not know of them.

pub mod certificate_expiry;
mod compaction_hasher;
pub(crate) mod compactor;
pub mod corrupt;
pub(crate) mod disk_monitor;
pub(crate) mod disk_usage;

mod key_rotation;
mod retained_tombstones;
pub mod retention;
pub(crate) mod scrub;
pub mod space_alarm;
pub(crate) mod supervisor;
pub mod usage;

use std::sync::Arc;

use crate::raft::Node;

/// Starts the tasks that every member's storage needs, on the current runtime. They run for as long
/// as the node does, because requests that drain during a shutdown may wait for them.
///
/// `has_backups` is true if the backup uploader reads the WAL.
pub fn start_storage_tasks(node: &Arc<Node>, has_backups: bool) {
    node.spawn(retention::Retention::new(node.clone(), has_backups).run());
    node.spawn(scrub::Scrubber::new(node.storage().clone()).run());

    node.spawn(compaction_hasher::run(node.clone()));
}
