//! The WAL retention policy: decides which manifest becomes Raft's snapshot, and how far to purge
//! (Raft thesis §5.1).
//!
//! The flusher commits a manifest as history accumulates. This task requests one whenever the WAL
//! needs it sooner. The WAL is never purged beyond a durable manifest.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::key_rotation::KeyRotation;
use crate::persist::Storage;
use crate::persist::manifest::Manifest;
use crate::raft::Node;

/// Interval between checks of the WAL size.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after a failed snapshot.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// A manifest of the flusher becomes the snapshot once it covers this much more of the WAL.
const ADOPTED_LOG_BYTES_MIN: u64 = 8 << 20;
/// The WAL grows by at least this multiple of the manifest's size before it needs another.
const LOG_BYTES_PER_MANIFEST_BYTE: u64 = 8;
/// The WAL growth that needs a snapshot, unless `--snapshot-log-bytes` is set.
const SNAPSHOT_LOG_BYTES_MIN: u64 = 64 << 20;
/// A state up to this size is snapshotted based on `--snapshot-count`, as etcd does for every
/// state.
const SMALL_STATE_BYTES: u64 = 8 << 20;
/// A small state still waits until the WAL has grown by 1/N of its size, to limit write
/// amplification from tiny entries.
const SMALL_STATE_DIVISOR: u64 = 8;
/// On a small file system, that growth is lowered to 1/N of its capacity.
const DISK_CAPACITY_DIVISOR: u64 = 16;
/// A follower that lags by more than this many times the snapshot size gets a snapshot instead of
/// entries.
const LAG_SNAPSHOTS_MAX: u64 = 2;
/// WAL retained after a snapshot if no follower or backup reads it.
const STANDALONE_WAL_BYTES: u64 = 2 << 20;

/// The state that the retention task keeps between polls.
#[derive(Default)]
struct Progress {
    retry_at: Duration,
    /// Index of the last manifest that was handed to Raft.
    snapshot_index: u64,
    /// True if key rotation needs a new snapshot.
    rotation_needs_snapshot: bool,
    /// The purge index requested at the last poll, or 0 if there was none.
    requested_purge: u64,
    /// The value of `standalone_purge_index` at the last snapshot.
    standalone_purge_index: u64,
}

/// The retention task.
pub struct Retention {
    node: Arc<Node>,
    storage: Arc<Storage>,
    /// True if backups read the WAL, which is then retained as for a slow follower.
    has_backups: bool,
    progress: Progress,
}

impl Retention {
    /// Creates the policy for a running node.
    pub fn new(node: Arc<Node>, has_backups: bool) -> Self {
        let progress = Progress { snapshot_index: node.storage().snapshot_index(), ..Progress::default() };
        Self { storage: node.storage().clone(), node, has_backups, progress }
    }

    /// Enforces the policy until the future is dropped.
    pub async fn run(mut self) {
        let mut rotation = KeyRotation::new(self.storage.clone());
        loop {
            let requested = self.storage.snapshot_requested.notified();
            let is_forced = tokio::time::timeout(POLL_INTERVAL, requested).await.is_ok();
            self.progress.rotation_needs_snapshot = rotation.advance(self.progress.snapshot_index).await;
            self.enforce(is_forced).await;
        }
    }

    /// Returns true if no other member and no backup reads the WAL.
    fn has_no_wal_readers(&self) -> bool {
        self.node.member_ids().len() == 1 && !self.has_backups
    }

    /// Returns the index up to which a WAL without readers may be purged once a snapshot covers it.
    /// Returns 0 if it has readers or `--snapshot-log-bytes` is set.
    fn standalone_purge_index(&self) -> u64 {
        let is_standalone = self.has_no_wal_readers() && self.node.options().snapshot_log_bytes == 0;
        if is_standalone { self.storage.wal.purge_index_retaining(STANDALONE_WAL_BYTES) } else { 0 }
    }

    /// Runs one poll: writes a snapshot if one is forced or due, and then purges the WAL.
    pub(crate) async fn enforce(&mut self, is_forced: bool) {
        let (wal, now) = (&self.storage.wal, self.storage.state.clock.now());
        // An installed snapshot purges the WAL without this task.
        self.progress.snapshot_index = self.progress.snapshot_index.max(wal.first_index().saturating_sub(1));
        let covered_bytes = wal
            .bytes_after(self.progress.snapshot_index)
            .saturating_sub(wal.bytes_after(self.storage.snapshot_index()));
        let has_manifest = covered_bytes >= ADOPTED_LOG_BYTES_MIN && self.node.options().snapshot_log_bytes == 0
            || covered_bytes > 0 && self.storage.disk_space.is_low();
        if (is_forced || has_manifest || now >= self.progress.retry_at && self.is_snapshot_due())
            && let Err(error) = self.take_snapshot(is_forced, has_manifest).await
        {
            // The flusher has reported the failure.
            tracing::debug!(%error, "no snapshot was taken");
            self.progress.retry_at = now + RETRY_INTERVAL;
        }
        self.purge().await;
    }

    /// Hands a manifest to Raft: the flusher's last one if `has_manifest`, unless a new one is forced.
    async fn take_snapshot(&mut self, is_forced: bool, has_manifest: bool) -> io::Result<()> {
        tracing::info!(
            "local-member-id" = format!("{:x}", self.node.status().member_id),
            "local-member-applied-index" = self.storage.state.applied_index(),
            "local-member-snapshot-index" = self.progress.snapshot_index,
            "local-member-snapshot-count" = self.node.options().snapshot_count,
            "snapshot-forced" = is_forced,
            "triggering snapshot"
        );
        if is_forced || !has_manifest {
            self.storage.flusher.commit().await?;
        }
        self.progress.snapshot_index = self.storage.snapshot_index();
        self.progress.standalone_purge_index = self.standalone_purge_index();
        self.node.adopt_snapshot().await?;
        tracing::info!("snapshot-index" = self.progress.snapshot_index, "saved snapshot to disk");
        Ok(())
    }

    /// Returns an amount of WAL: `size` of the manifest, subject to a minimum.
    fn default_log_bytes(&self, size: impl Fn(&Manifest) -> u64) -> u64 {
        let min_bytes = SNAPSHOT_LOG_BYTES_MIN
            .min(self.storage.disk_space.total_bytes().map_or(u64::MAX, |total| total / DISK_CAPACITY_DIVISOR));
        min_bytes.max(self.storage.snapshots.manifest().map_or(0, |manifest| size(&manifest)))
    }

    /// Returns `--snapshot-log-bytes` if it is set, and otherwise the default.
    fn log_bytes(&self, size: impl Fn(&Manifest) -> u64) -> u64 {
        match self.node.options().snapshot_log_bytes {
            0 => self.default_log_bytes(size),
            bytes => bytes,
        }
    }

    fn is_snapshot_due(&self) -> bool {
        let (wal, applied, last) =
            (&self.storage.wal, self.storage.state.applied_index(), self.progress.snapshot_index);
        if applied <= last {
            return false;
        }
        if self.progress.rotation_needs_snapshot || self.storage.corrupt_wal_index.load(Ordering::Acquire) > last {
            return true;
        }
        // However few its entries, this snapshot frees a whole segment.
        if self.storage.disk_space.is_low() && wal.last_index_in_same_segment(last + 1) < applied {
            return true;
        }
        let threshold = self.log_bytes(|manifest| manifest.bytes() * LOG_BYTES_PER_MANIFEST_BYTE);
        // A snapshot covers only applied entries. A follower that is catching up has many others.
        let wal_bytes = wal.bytes_after(last).saturating_sub(wal.bytes_after(applied));
        // A few large batches can hold many bytes, so a low entry count alone must not delay a snapshot.
        wal_bytes >= if self.storage.disk_space.is_low() { threshold / 4 } else { threshold.saturating_mul(2) }
            || applied - last >= self.node.options().snapshot_count
                && (wal_bytes >= threshold || self.is_snapshot_cheap(wal_bytes))
    }

    /// Returns the index after which a reader still needs the WAL, if that is cheaper for it than a
    /// snapshot.
    fn reader_index(&self) -> u64 {
        let is_small = self.storage.state.record_bytes() <= SMALL_STATE_BYTES;
        if self.node.peers().is_sending_snapshot() || self.has_backups && !is_small {
            return 0;
        }
        if is_small || !self.node.is_leader() {
            return u64::MAX;
        }
        self.node
            .peers()
            .all()
            .iter()
            .map(|peer| self.node.replication_progress(peer.id).1.unwrap_or(0))
            .min()
            .unwrap_or(u64::MAX)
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

    /// Returns the index up to which the WAL is no longer useful, at most `snapshot`.
    ///
    /// Entries are kept for `--snapshot-catchup-entries` and for known readers, unless sending them
    /// would cost more than sending the snapshot. When space is low, none are kept.
    pub(crate) fn purge_target(&self, first: u64, snapshot: u64) -> u64 {
        if self.storage.disk_space.is_low() {
            return snapshot;
        }
        let mut threshold = self.log_bytes(Manifest::file_bytes);
        if self.node.peers().is_sending_snapshot() {
            // Without the entries after it, the receiver would need one snapshot after another.
            threshold = threshold.max(self.default_log_bytes(Manifest::file_bytes));
        }
        let by_entries = snapshot.saturating_sub(self.node.options().snapshot_catchup_entries).min(self.reader_index());
        // A purge costs a write, so allow some slack.
        let is_over_threshold = self.storage.wal.bytes_after(first.saturating_sub(1)) > threshold + threshold / 8;
        let by_bytes = if is_over_threshold { self.storage.wal.purge_index_retaining(threshold) } else { 0 };
        let corrupt_index = self.storage.corrupt_wal_index.load(Ordering::Acquire);
        let by_corruption = if corrupt_index <= snapshot { corrupt_index } else { 0 };
        by_entries.max(by_bytes).max(by_corruption).max(self.rotation_purge_index(snapshot)).min(snapshot)
    }

    /// Returns the index up to which key rotation needs the WAL purged, or 0 if `snapshot` does not
    /// cover it. Also returns 0 while a snapshot is being sent, because the receiver needs the
    /// entries after it.
    fn rotation_purge_index(&self, snapshot: u64) -> u64 {
        let old = self
            .storage
            .wal
            .cipher()
            .map_or(0, |cipher| self.storage.wal.stale_segments(cipher.current_id()).last_index);
        if old <= snapshot && !self.node.peers().is_sending_snapshot() { old } else { 0 }
    }

    /// Purges the unneeded entries, as far as the snapshot covers them.
    pub(crate) async fn purge(&mut self) {
        let (snapshot, first) = (self.progress.snapshot_index, self.storage.wal.state().first_index);
        if self.progress.requested_purge > 0 && self.progress.requested_purge >= first {
            self.snapshot_lagging_followers(self.progress.requested_purge);
            // openraft ignores a snapshot request that arrives while it handles another.
            if let Err(error) = self.node.adopt_snapshot().await {
                tracing::debug!(%error, "cannot hand the manifest to Raft");
            }
        }
        let standalone_purge_index =
            if self.has_no_wal_readers() { self.progress.standalone_purge_index.min(snapshot) } else { 0 };
        let safe = self.purge_target(first, snapshot).max(standalone_purge_index);

        self.progress.requested_purge = if safe >= first { safe } else { 0 };
        if self.progress.requested_purge > 0
            && let Err(error) = self.node.purge_log(safe).await
        {
            tracing::warn!(%error, "cannot purge the WAL");
        }
    }

    /// Switches followers to a snapshot if they are far behind and block a purge up to
    /// `purge_index`. openraft does not purge entries that it still has to replicate, so a
    /// persistently slow follower would make the WAL grow without bound.
    fn snapshot_lagging_followers(&self, purge_index: u64) {
        if !self.node.is_leader() {
            return;
        }
        let lag_bytes_max = match self.storage.disk_space.is_low() {
            true => SNAPSHOT_LOG_BYTES_MIN,
            false => self
                .log_bytes(Manifest::file_bytes)
                .max(self.storage.state.record_bytes())
                .saturating_mul(LAG_SNAPSHOTS_MAX),
        };
        for peer in self.node.peers().all() {
            let is_lagging =
                |matched: u64| matched < purge_index && self.storage.wal.bytes_after(matched) > lag_bytes_max;
            if self.node.replication_progress(peer.id).1.is_some_and(is_lagging) {
                peer.needs_snapshot.store(true, Ordering::Relaxed);
            }
        }
    }
}
