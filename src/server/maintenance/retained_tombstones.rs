//! Ends a disk shortage that a delete and a compaction have left. Polled by `disk_monitor`.
//!
//! As in etcd, a compaction keeps the tombstones of its own revision. Those of many tiny records can
//! keep the disk full. Only a compaction at a later revision drops them, but NOSPACE rejects the write
//! that would create one. The member therefore admits that write, and compacts at its revision.
//!
//! That discards one more revision than was requested. It happens only after all history has been
//! compacted, on a disk that nothing else frees, and not if keys have been lost to another delete.

use std::sync::Arc;
use std::time::Duration;

use kelson_base::proto::etcdserverpb as pb;
use kelson_base::task::{self, Task};
use kelson_store::state::Command;
use kelson_store::storage::disk_space::{POLL_INTERVAL, Reclaimable};

use crate::raft::Node;

/// The tombstones must be the obstacle for this long, in which a failed flush is retried.
const CONFIRMATION_TIME: Duration = Duration::from_secs(3);

/// The state between two polls.
#[derive(Default)]
pub(super) struct RetainedTombstones {
    blocked_for: Duration,
    blockage: Option<Blockage>,
    needs_write: bool,
    /// The compaction in flight.
    proposal: Option<Task<()>>,
}

/// The position of a store that its tombstones have blocked.
#[derive(Clone, Copy)]
struct Blockage {
    revision: i64,
    applied_index: u64,
    keys: u64,
}

impl RetainedTombstones {
    /// Returns true while writes must be admitted despite the shortage.
    pub(crate) fn needs_write(&self) -> bool {
        self.needs_write
    }

    /// Takes the next step. Never waits for Raft.
    pub(crate) fn poll(&mut self, node: &Arc<Node>, reclaimable: Reclaimable) {
        let store = node.store();
        let storage = node.storage();
        // Read first, so that the checks below cover every write up to it.
        let revision = store.revision();
        let keys = store.sizes().keys;
        self.needs_write = false;
        self.blocked_for =
            if is_blocked(node, reclaimable) { self.blocked_for + POLL_INTERVAL } else { Duration::ZERO };
        if self.blocked_for >= CONFIRMATION_TIME && self.blockage.is_none() {
            tracing::warn!(
                revision,
                "the tombstones of the compacted revision fill the disk; compacting again after the next write"
            );
            self.blockage = Some(Blockage { revision, applied_index: storage.state.applied_index(), keys });
        }
        self.blockage.take_if(|blockage| {
            blockage.revision != store.compact_revision() || keys < blockage.keys || !storage.disk_space.is_low()
        });
        let Some(blockage) = self.blockage else { return };
        // Writes that create no revision must not take the space that the compaction's entry needs.
        self.needs_write =
            storage.wal.bytes_after(blockage.applied_index) < storage.snapshots.dir().file_bytes() as u64;
        if revision > blockage.revision && self.proposal.as_ref().is_none_or(Task::is_finished) {
            self.proposal = Some(task::spawn(compact(node.clone(), blockage.revision + 1)).abort_on_drop());
        }
    }
}

/// Returns true if the disk is full, no compaction is possible, and dropping the tombstones would help.
fn is_blocked(node: &Node, reclaimable: Reclaimable) -> bool {
    let store = node.store();
    let storage = node.storage();
    let Some(shortage) = storage.disk_space.shortage() else { return false };
    let dir = storage.snapshots.dir();
    let tombstone_bytes = store.retained_tombstone_bytes_max();
    if storage.flusher.compacted_revision() != store.revision()
        || tombstone_bytes < dir.file_bytes() as u64
        || storage.disk_space.dirs().first() != Some(&shortage.dir)
    {
        return false;
    }
    let missing_bytes = shortage.needed_bytes.saturating_sub(shortage.free_bytes + reclaimable.bytes);
    if reclaimable.is_flush_rejected {
        // Unflushed tombstones already count as reclaimable.
        return reclaimable.ballast_bytes == 0 && missing_bytes == 0;
    }
    let live_bytes: u64 = store.files().iter().map(|file| file.live_bytes()).sum();
    let is_collected = dir.total_bytes() < live_bytes + dir.file_bytes() as u64;
    is_collected && missing_bytes <= tombstone_bytes
}

async fn compact(node: Arc<Node>, revision: i64) {
    if let Err(error) = node.propose(Command::Compact(pb::CompactionRequest { revision, physical: false })).await {
        // Another member may have been first. Otherwise the next poll tries again.
        tracing::debug!(%error, revision, "cannot compact the retained tombstones");
    }
}
