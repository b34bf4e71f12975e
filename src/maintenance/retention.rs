//! The WAL retention policy: the only place that decides when to take a snapshot and how far to
//! purge (Raft thesis §5.1).
//!
//! Normally the WAL is purged only up to what the snapshot, the checkpoint and the index image all
//! cover. If disk space is low or the checkpoint is failing, a freshly verified snapshot is enough,
//! so that the WAL cannot fill the disk.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::key_rotation::KeyRotation;
use crate::persist::Storage;
use crate::persist::snapshot::StateView;
use crate::raft::Node;
use crate::storage::fs::compressed;
use crate::storage::wal::Wal;

/// Interval between checks of the WAL size.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Initial backoff after a failed snapshot. It doubles with each failure, up to
/// `RETRY_INTERVAL_MAX`.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(300);
/// Minimum WAL growth between snapshots, unless `--snapshot-log-bytes` is set.
const SNAPSHOT_LOG_BYTES_MIN: u64 = 64 << 20;
/// A state up to this size is snapshotted based on `--snapshot-count`, as etcd does for every
/// state.
const SMALL_STATE_BYTES: u64 = 8 << 20;
/// A small state still waits until the WAL has grown by 1/N of its size, to limit write
/// amplification from tiny entries.
const SMALL_STATE_DIVISOR: u64 = 8;
/// On a small file system, the minimum WAL growth is lowered to 1/N of its capacity.
const DISK_CAPACITY_DIVISOR: u64 = 16;
/// A follower that lags by more than this many times the snapshot size gets a snapshot instead of
/// entries.
const LAG_SNAPSHOTS_MAX: u64 = 2;
/// When space is low, the state must shrink by at least this much to trigger a snapshot.
const FREED_BYTES_MIN: u64 = 16 << 20;
/// When space is low, the state must also shrink by at least 1/N to trigger a snapshot, because the
/// cost of a snapshot grows with the state size.
const FREED_DIVISOR: u64 = 4;
/// As the disk fills up, a snapshot is written early if its net gain is at least 1/N of the WAL
/// since the last one.
const NET_GAIN_DIVISOR: u64 = 4;
/// After a negative estimate, the gain is estimated again once the WAL has grown or the state has
/// shrunk by 1/N.
const REESTIMATE_DIVISOR: u64 = 32;
/// WAL retained after a snapshot if no follower or backup reads it.
const STANDALONE_WAL_BYTES: u64 = 2 << 20;
/// Number of samples, of `SAMPLE_BYTES` each, used to estimate how well the WAL compresses.
const SAMPLES: u64 = 4;
const SAMPLE_BYTES: usize = 1 << 20;

/// Estimates the compressed size of the entries after `index` by sampling. Blocks.
fn estimate_compressed_bytes(wal: &Wal, index: u64) -> io::Result<u64> {
    let wal_bytes = wal.bytes_after(index);
    let mut expected = 0;
    for part in 1..=SAMPLES {
        let start = wal.purge_index_retaining(wal_bytes / SAMPLES * part).max(index) + 1;
        let entries = wal.read(start, u64::MAX, SAMPLE_BYTES).map_err(io::Error::other)?;
        let sample = entries.iter().map(|entry| &entry.payload[..]).collect::<Vec<_>>().concat();
        // Without a sample, assume no compression.
        let ratio =
            if sample.is_empty() { 1.0 } else { compressed::compressed_len(&sample)? as f64 / sample.len() as f64 };
        expected += (ratio * (wal_bytes / SAMPLES) as f64) as u64;
    }
    Ok(expected)
}

/// The state that the retention task keeps between polls.
#[derive(Default)]
struct Progress {
    failures: u32,
    retry_at: Duration,
    /// True if the last snapshot failed on a full disk. It is then retried as soon as there is
    /// space.
    was_disk_full: bool,
    /// Index of the last snapshot that this process has written.
    written_index: Option<u64>,
    /// Size of the state in that snapshot.
    written_state_bytes: Option<u64>,
    /// Index of the last snapshot that was verified in order to purge past the checkpoint.
    verified_index: Option<u64>,
    /// True if key rotation needs a new snapshot.
    rotation_needs_snapshot: bool,
    /// The purge index requested at the last poll, or 0 if there was none.
    requested_purge: u64,
    /// The value of `standalone_purge_index` at the last snapshot.
    standalone_purge_index: u64,
    /// The WAL and state sizes at which a snapshot was last estimated to free too little space.
    no_gain_at: Option<(u64, u64)>,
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
        Self { storage: node.storage().clone(), node, has_backups, progress: Progress::default() }
    }

    /// Enforces the policy until the future is dropped.
    pub async fn run(mut self) {
        let mut rotation = KeyRotation::new(self.storage.clone());
        loop {
            let requested = self.storage.snapshot_requested.notified();
            let is_forced = tokio::time::timeout(POLL_INTERVAL, requested).await.is_ok();
            self.progress.rotation_needs_snapshot = rotation.advance().await;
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

    /// Returns the on-disk size of the newest snapshot and the estimated size of the next one.
    async fn snapshot_sizes(&self) -> io::Result<(u64, u64)> {
        let (wal, snapshots) = (self.storage.wal.clone(), self.storage.snapshots.clone());
        let (last, state_bytes) = (self.storage.snapshot_index(), self.storage.state.record_bytes());
        // The new file holds at most the old one plus the entries since.
        let estimate = move || {
            let added = match snapshots.compresses()? {
                true => estimate_compressed_bytes(&wal, last)?,
                false => wal.bytes_after(last),
            };
            let stored = snapshots.stored_bytes()?;
            Ok((stored, state_bytes.min(stored + added)))
        };
        crate::base::blocking::spawn(estimate).await.map_err(io::Error::other)?
    }

    /// Returns true if a new snapshot would be clearly smaller than the old one plus the
    /// `wal_bytes` that it allows to be purged.
    async fn snapshot_frees_space(&mut self, wal_bytes: u64) -> bool {
        let state_bytes = self.storage.state.record_bytes();
        let is_unchanged = |(previous_wal, previous_state): (u64, u64)| {
            (previous_wal..previous_wal + previous_wal / REESTIMATE_DIVISOR).contains(&wal_bytes)
                && state_bytes > previous_state - previous_state / REESTIMATE_DIVISOR
        };
        if self.progress.no_gain_at.is_some_and(is_unchanged) {
            return false;
        }
        // If the estimate fails, try the snapshot.
        let is_smaller = |(stored, expected)| expected + wal_bytes / NET_GAIN_DIVISOR <= stored + wal_bytes;
        let frees_space = self.snapshot_sizes().await.map_or(true, is_smaller);
        self.progress.no_gain_at = (!frees_space).then_some((wal_bytes, state_bytes));
        frees_space
    }

    /// Runs one poll: writes a snapshot if one is forced or due, and then purges the WAL.
    pub(crate) async fn enforce(&mut self, is_forced: bool) {
        let clock = self.storage.state.clock.clone();
        let may_try = if self.progress.was_disk_full {
            self.storage.snapshots.has_space(self.storage.state.record_bytes())
        } else {
            clock.now() >= self.progress.retry_at
        };
        if is_forced || (may_try && self.is_snapshot_due().await) {
            tracing::info!(
                "local-member-id" = format!("{:x}", self.node.status().member_id),
                "local-member-applied-index" = self.storage.state.applied_index(),
                "local-member-snapshot-index" = self.storage.snapshot_index(),
                "local-member-snapshot-count" = self.node.options().snapshot_count,
                "snapshot-forced" = is_forced,
                "triggering snapshot"
            );
            let written_state_bytes = Some(self.storage.state.record_bytes());
            match self.write_snapshot().await {
                Ok(index) => {
                    let (requested_purge, standalone_purge_index) =
                        (self.progress.requested_purge, self.standalone_purge_index());
                    self.progress = Progress {
                        written_index: Some(index),
                        written_state_bytes,
                        requested_purge,
                        standalone_purge_index,
                        ..Progress::default()
                    };
                }
                // Shutdown is not a failure.
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {
                    tracing::debug!(%error, "snapshot cancelled");
                }
                Err(error) => {
                    let backoff = RETRY_INTERVAL_MAX.min(RETRY_INTERVAL * 2_u32.saturating_pow(self.progress.failures));
                    self.progress.failures = self.progress.failures.saturating_add(1);
                    self.progress.retry_at = clock.now() + backoff;
                    self.progress.was_disk_full = error.kind() == io::ErrorKind::StorageFull;
                    self.node.meter().metrics.disk.snapshot_failures.inc();
                    tracing::warn!(%error, "cannot write a snapshot; the WAL is retained until a retry succeeds");
                }
            }
        } else if may_try && self.progress.failures > 0 {
            // A snapshot that was due only because space was low is no longer needed.
            self.storage.snapshots.clear_last_error();
            (self.progress.failures, self.progress.was_disk_full) = (0, false);
        }
        self.purge().await;
    }

    /// Returns the WAL growth that justifies a snapshot: the state size, subject to a minimum,
    /// unless `--snapshot-log-bytes` overrides it.
    fn snapshot_threshold_bytes(&self) -> u64 {
        let min_bytes = SNAPSHOT_LOG_BYTES_MIN
            .min(self.storage.disk_space.total_bytes().map_or(u64::MAX, |total| total / DISK_CAPACITY_DIVISOR));
        match self.node.options().snapshot_log_bytes {
            0 => min_bytes.max(self.storage.state.record_bytes()),
            bytes => bytes,
        }
    }

    async fn is_snapshot_due(&mut self) -> bool {
        let is_missing = self.storage.snapshots.is_missing();
        self.storage.checkpoint.set_sole_copy(is_missing);
        if is_missing {
            return true;
        }
        let (applied, last) = (self.storage.state.applied_index(), self.storage.snapshot_index());
        if self.progress.rotation_needs_snapshot && applied > 0 {
            return true;
        }
        if applied <= last {
            return false;
        }
        if self.storage.corrupt_wal_index.load(Ordering::Acquire) > last {
            return true;
        }
        let (threshold, wal_bytes) = (self.snapshot_threshold_bytes(), self.storage.wal.bytes_after(last));
        if self.storage.disk_space.is_low() && (wal_bytes >= threshold / 4 || self.has_shrunk().await) {
            return true;
        }
        // Take a snapshot while one still fits, but only if it frees space. For a store that only
        // grows, it would just use up the rest.
        if wal_bytes >= threshold / 4
            && !self.storage.snapshots.has_space(2 * self.storage.state.record_bytes() + threshold)
        {
            return self.snapshot_frees_space(wal_bytes).await;
        }
        // All members have the same log and would snapshot at the same time. Offsetting each one's
        // first snapshot keeps them staggered from then on.
        let threshold = if self.progress.written_index == Some(last) {
            threshold
        } else {
            threshold + self.stagger_offset(threshold)
        };
        // A snapshot covers only applied entries. A follower that is catching up has many others.
        let wal_bytes = wal_bytes.saturating_sub(self.storage.wal.bytes_after(applied));
        // A few large batches can hold many bytes, so a low entry count alone must not delay a
        // snapshot.
        wal_bytes >= 2 * threshold
            || applied - last >= self.node.options().snapshot_count
                && (wal_bytes >= threshold || self.is_snapshot_cheap(wal_bytes))
    }

    /// Returns true if compaction has freed a quarter of the state since the newest snapshot. Only
    /// a new snapshot frees that space, and the WAL cannot grow to trigger one while writes are
    /// rejected.
    async fn has_shrunk(&self) -> bool {
        let before = match self.progress.written_state_bytes {
            Some(bytes) => bytes,
            None => self.snapshot_sizes().await.map_or(0, |(stored, _)| stored),
        };
        before.saturating_sub(self.storage.state.record_bytes()) >= FREED_BYTES_MIN.max(before / FREED_DIVISOR)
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

    /// Returns this member's offset in `0..span`. Members are spread evenly in ID order.
    fn stagger_offset(&self, span: u64) -> u64 {
        let (ids, own_id) = (self.node.member_ids(), self.node.status().member_id);
        let rank = ids.partition_point(|&id| id < own_id);
        span / ids.len().max(1) as u64 * rank as u64
    }

    /// Writes a snapshot of the current state and hands it to Raft. Returns its last index.
    async fn write_snapshot(&self) -> io::Result<u64> {
        let storage = self.storage.clone();
        let bytes = self.storage.state.record_bytes();
        let write = move || {
            let Storage { state, snapshots, checkpoint, .. } = &*storage;
            let started = state.clock.now();
            let saved = snapshots.save_throttled(&StateView::capture(state), bytes, &state.clock);
            let snapshot = saved.inspect_err(|error| {
                // The corruption is either in the new file or in the blob files that it was written
                // from.
                let is_corrupt = error.kind() == io::ErrorKind::InvalidData;
                if is_corrupt && checkpoint.live_blob_files().iter().any(|file| file.verify().is_err()) {
                    state.metrics.disk.scrub_corruptions.inc();
                    tracing::error!(
                        %error,
                        "checksum mismatch in a blob file; exiting. The next start rebuilds the state without this \
                         file."
                    );
                    checkpoint.mark_corrupt();
                }
            })?;
            state.metrics.disk.snap_save_seconds.observe(state.since(started).as_secs_f64());
            Ok::<_, io::Error>(snapshot)
        };
        let snapshot = crate::base::blocking::spawn(write).await.map_err(io::Error::other)??;
        if !self.storage.checkpoint.flush().await {
            tracing::debug!("the checkpoint has not caught up with the snapshot");
        }
        self.node.adopt_snapshot().await?;
        Ok(snapshot.meta.last_log_id.map_or(0, |id| id.index))
    }

    /// Returns the index up to which the WAL is no longer useful, at most `snapshot`.
    ///
    /// Entries are not worth keeping beyond `--snapshot-catchup-entries`, or if sending them would
    /// cost more than sending the snapshot. When space is low, none are kept.
    fn purge_target(&self, first: u64, snapshot: u64) -> u64 {
        if self.storage.disk_space.is_low() {
            return snapshot;
        }
        let threshold = self.snapshot_threshold_bytes();
        let by_entries = match self.node.peers().is_sending_snapshot() {
            true => 0,
            false => snapshot.saturating_sub(self.node.options().snapshot_catchup_entries),
        };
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

    /// Purges the unneeded entries, as far as other durable copies cover them.
    pub(crate) async fn purge(&mut self) {
        let (snapshot, first) = (self.storage.snapshot_index(), self.storage.wal.state().first_index);
        if self.progress.requested_purge > 0 && self.progress.requested_purge >= first {
            self.snapshot_lagging_followers(self.progress.requested_purge);
        }
        let standalone_purge_index =
            if self.has_no_wal_readers() { self.progress.standalone_purge_index.min(snapshot) } else { 0 };
        let purge_target = self.purge_target(first, snapshot).max(standalone_purge_index);
        let is_space_low = self.storage.disk_space.is_low();
        let mut safe = purge_target.min(self.storage.checkpoint.index());
        if safe < purge_target
            && purge_target >= first
            && (is_space_low || self.storage.checkpoint.last_error().is_some())
        {
            if self.progress.verified_index != Some(snapshot) && self.is_snapshot_intact().await {
                self.progress.verified_index = Some(snapshot);
            }
            safe = if self.progress.verified_index == Some(snapshot) { purge_target } else { safe };
        }
        // The index image is a cache: it yields to a full disk and to a failing checkpoint.
        let image = self.storage.checkpoint.image_index(snapshot);
        if !is_space_low && self.storage.checkpoint.last_error().is_none() {
            safe = safe.min(image);
        }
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
            false => {
                self.snapshot_threshold_bytes().max(self.storage.state.record_bytes()).saturating_mul(LAG_SNAPSHOTS_MAX)
            }
        };
        for peer in self.node.peers().all() {
            let is_lagging =
                |matched: u64| matched < purge_index && self.storage.wal.bytes_after(matched) > lag_bytes_max;
            if self.node.replication_progress(peer.id).1.is_some_and(is_lagging) {
                peer.needs_snapshot.store(true, Ordering::Relaxed);
            }
        }
    }

    async fn is_snapshot_intact(&self) -> bool {
        let Some(snapshot) = self.storage.snapshots.finished() else { return false };
        let checked = crate::base::blocking::spawn(move || snapshot.snapshot.verify()).await;
        matches!(checked, Ok(Ok(())))
    }
}
