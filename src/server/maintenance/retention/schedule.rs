//! Decides when Raft gets a newer snapshot, which allows the next purge.

use std::sync::atomic::Ordering;

use super::{Retention, SMALL_STATE_BYTES};

/// A manifest of the flusher becomes the snapshot once it covers this much more of the WAL.
const ADOPTED_LOG_BYTES_MIN: u64 = 8 << 20;
/// The WAL grows by at least this multiple of the manifest's size before it needs another.
const LOG_BYTES_PER_MANIFEST_BYTE: u64 = 8;
/// A small state still waits until the WAL has grown by 1/N of its size, to limit write
/// amplification from tiny entries.
const SMALL_STATE_DIVISOR: u64 = 8;

/// The manifest that becomes the snapshot.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    /// The flusher's last one, which costs no write.
    LastManifest,
    NewManifest,
}

impl Retention {
    pub(super) fn due_snapshot(&self) -> Option<Source> {
        if self.is_last_manifest_useful() {
            return Some(Source::LastManifest);
        }
        let may_commit = self.storage.state.clock.now() >= self.progress.retry_at;
        (may_commit && self.needs_new_manifest()).then_some(Source::NewManifest)
    }

    /// Returns the size of the entries after the snapshot, up to `index`.
    fn wal_bytes_up_to(&self, index: u64) -> u64 {
        let wal = &self.storage.wal;
        wal.bytes_after(self.progress.snapshot_index).saturating_sub(wal.bytes_after(index))
    }

    fn is_last_manifest_useful(&self) -> bool {
        let index = self.storage.snapshot_index();
        self.wal_bytes_up_to(index) >= ADOPTED_LOG_BYTES_MIN && self.node.options().snapshot_log_bytes == 0
            || self.space_purge_index(index) > self.progress.snapshot_index
    }

    fn needs_new_manifest(&self) -> bool {
        // A manifest covers only applied entries. A follower that is catching up has many others.
        let applied = self.storage.state.applied_index();
        let last = self.progress.snapshot_index;
        if applied <= last {
            return false;
        }
        if self.progress.rotation_needs_snapshot
            || self.storage.corrupt_wal_index.load(Ordering::Acquire) > last
            || self.space_purge_index(applied) > last
        {
            return true;
        }
        let threshold = self.log_bytes(|manifest| manifest.bytes() * LOG_BYTES_PER_MANIFEST_BYTE);
        let wal_bytes = self.wal_bytes_up_to(applied);
        // A few large batches can hold many bytes, so a low entry count alone must not delay a snapshot.
        if applied - last < self.node.options().snapshot_count {
            return wal_bytes >= threshold.saturating_mul(2);
        }
        wal_bytes >= threshold || self.is_snapshot_cheap(wal_bytes)
    }

    /// Returns true if a snapshot is cheap enough to ignore the size threshold. Always false while
    /// a snapshot is being sent, because the receiver needs the entries after it.
    fn is_snapshot_cheap(&self, wal_bytes: u64) -> bool {
        let bytes = self.storage.state.record_bytes();
        self.node.options().snapshot_log_bytes == 0
            && bytes <= SMALL_STATE_BYTES
            && wal_bytes >= bytes / SMALL_STATE_DIVISOR
            && !self.node.peers().is_sending_snapshot()
    }
}
