//! Purges the WAL. Each reason to drop entries gives an index, and the highest one applies.

use std::sync::atomic::Ordering;

use kelson_store::persist::manifest::Manifest;

use super::{Retention, SMALL_STATE_BYTES};

/// A follower that lags by more than this many times the snapshot size gets a snapshot instead of
/// entries.
const LAG_SNAPSHOTS_MAX: u64 = 2;
/// WAL retained after a snapshot if no follower or backup reads it.
const STANDALONE_WAL_BYTES: u64 = 2 << 20;

impl Retention {
    /// Purges the unneeded entries, as far as the snapshot covers them.
    pub(crate) async fn purge(&mut self) {
        let first = self.storage.wal.first_index();
        if let Some(deferred) = self.progress.requested_purge.filter(|index| *index >= first) {
            self.snapshot_lagging_followers(deferred);
            // openraft ignores a snapshot request that arrives while it handles another.
            if let Err(error) = self.node.adopt_snapshot().await {
                tracing::debug!(%error, "cannot hand the manifest to Raft");
            }
        }
        let target = self.purge_target(first, self.progress.snapshot_index);
        debug_assert!(
            target <= self.storage.snapshots.manifest().map_or(0, |manifest| manifest.applied_state.index()),
            "the WAL is purged only up to a durable manifest"
        );
        self.progress.requested_purge = (target >= first.max(1)).then_some(target);
        if self.progress.requested_purge.is_some()
            && let Err(error) = self.node.purge_log(target).await
        {
            tracing::warn!(%error, "cannot purge the WAL");
        }
    }

    /// Returns the index up to which a WAL that begins at `first` is purged, at most `snapshot`.
    pub(crate) fn purge_target(&self, first: u64, snapshot: u64) -> u64 {
        let if_covered = |index: u64| if index <= snapshot { index } else { 0 };
        let indexes = [
            snapshot.saturating_sub(self.node.options().snapshot_catchup_entries).min(self.reader_index()),
            self.size_purge_index(first),
            self.space_purge_index(snapshot),
            if_covered(self.storage.corrupt_wal_index.load(Ordering::Acquire)),
            if_covered(self.rotation_purge_index()),
            if self.has_no_wal_readers() { self.progress.standalone_purge_index } else { 0 },
        ];
        indexes.into_iter().fold(0, u64::max).min(snapshot)
    }

    /// Returns the index after which a reader may need the WAL, if that is cheaper for it than a
    /// snapshot. Backups keep all of it, because any member may have to continue the uploads.
    fn reader_index(&self) -> u64 {
        let is_small = self.storage.state.record_bytes() <= SMALL_STATE_BYTES;
        if self.node.peers().is_sending_snapshot() || self.has_backups && !is_small {
            return 0;
        }
        if is_small || !self.node.is_leader() {
            return u64::MAX;
        }
        let peers = self.node.peers().all();
        peers.iter().map(|peer| self.node.replication_progress(peer.id).1.unwrap_or(0)).min().unwrap_or(u64::MAX)
    }

    /// Returns the index from which sending the entries would cost more than sending the snapshot.
    fn size_purge_index(&self, first: u64) -> u64 {
        let mut threshold = self.log_bytes(Manifest::file_bytes);
        if self.node.peers().is_sending_snapshot() {
            // Without the entries after it, the receiver would need one snapshot after another.
            threshold = threshold.max(self.default_log_bytes(Manifest::file_bytes));
        }
        let wal = &self.storage.wal;
        // A purge costs a write, so allow some slack.
        if wal.bytes_after(first.saturating_sub(1)) <= threshold + threshold / 8 {
            return 0;
        }
        let index = wal.purge_index_retaining(threshold);
        if self.node.options().snapshot_log_bytes == 0 { wal.round_down_to_segment(index) } else { index }
    }

    /// Returns the index up to which key rotation needs the WAL purged. Returns 0 while a snapshot is
    /// being sent, because the receiver needs the entries after it.
    fn rotation_purge_index(&self) -> u64 {
        let cipher = self.storage.wal.cipher().filter(|_| !self.node.peers().is_sending_snapshot());
        cipher.map_or(0, |cipher| self.storage.wal.stale_segments(cipher.current_id()).last_index)
    }

    /// Returns true if no other member and no backup reads the WAL.
    fn has_no_wal_readers(&self) -> bool {
        self.node.member_ids().len() == 1 && !self.has_backups
    }

    /// Returns the index up to which a WAL without readers may be purged once a snapshot covers it.
    /// Returns 0 if it has readers or `--snapshot-log-bytes` is set.
    pub(super) fn standalone_purge_index(&self) -> u64 {
        let is_standalone = self.has_no_wal_readers() && self.node.options().snapshot_log_bytes == 0;
        if is_standalone { self.storage.wal.purge_index_retaining(STANDALONE_WAL_BYTES) } else { 0 }
    }

    /// Switches followers to a snapshot if they are far behind and block a purge up to
    /// `purge_index`. openraft does not purge entries that it still has to replicate, so a
    /// persistently slow follower would make the WAL grow without bound.
    fn snapshot_lagging_followers(&self, purge_index: u64) {
        if !self.node.is_leader() {
            return;
        }
        let snapshot_bytes = self.log_bytes(Manifest::file_bytes).max(self.storage.state.record_bytes());
        let lag_bytes_max = snapshot_bytes.saturating_mul(LAG_SNAPSHOTS_MAX);
        let space_index = self.space_purge_index(purge_index);
        let is_lagging = |matched: u64| {
            matched < space_index || matched < purge_index && self.storage.wal.bytes_after(matched) > lag_bytes_max
        };
        for peer in self.node.peers().all() {
            if self.node.replication_progress(peer.id).1.is_some_and(is_lagging) {
                peer.needs_snapshot.store(true, Ordering::Relaxed);
            }
        }
    }
}
