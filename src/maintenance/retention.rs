//! How much of the log is kept: when a snapshot is due, and what is purged behind it. Nobody else decides on either.
//!
//! The log is purged behind what the snapshot, the checkpoint and the index image all hold. Where room is short, or the checkpoint fails,
//! a snapshot that has just been checked is enough: the log must not fill the disk for the other's sake.
//!
//! In a [lull](super::lull) a snapshot is written before it is due, if it is much shorter than the log that goes for it.

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::Notify;

use super::idle_detector::{Lull, Work};
use super::key_rotation::KeyRotation;
use crate::base::mutants::{Mutant, planted};
use crate::persist::snapshot::StateView;
use crate::raft::{Error, Node};
use crate::storage::fs::compressed;
use crate::storage::wal::Wal;

/// How often the size of the log is looked at.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Pause after a snapshot that could not be written; twice as long after each further one, up to the longest.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(300);
/// Fewest log bytes between two snapshots, where `--snapshot-log-bytes` does not say.
const SNAPSHOT_LOG_BYTES_MIN: u64 = 64 << 20;
/// A state of so many bytes is written by `--snapshot-count` alone, as etcd does it with every state, …
const SMALL_STATE_BYTES: u64 = 8 << 20;
/// … once the log behind the last snapshot has this part of them: small entries are no reason to write much.
const SMALL_STATE_DIVISOR: u64 = 8;
/// On a small file system a log of this part of it is enough for a snapshot.
const DISK_CAPACITY_DIVISOR: u64 = 16;
/// A member that is behind by more than so many snapshots is sent one, and no more entries.
const LAG_SNAPSHOTS_MAX: u64 = 2;
/// All members become quiet together; their lulls begin one after the other within so many looks.
const LULL_SPREAD_LOOKS: u64 = 30;
/// In a lull a snapshot is written if so much log goes for it, …
const FREED_BYTES_MIN: u64 = 16 << 20;
/// … and this part of the state, for the work is by the state's size however well it compresses, …
const FREED_DIVISOR: u64 = 4;
/// … and so many times what the file is expected to take.
const FREED_FILES_MIN: u64 = 2;
/// Where room becomes short, one is written if it makes room for this part of the log behind the last one; …
const NET_GAIN_DIVISOR: u64 = 4;
/// … if not, that is judged again when the log has grown, or the state shrunk, by this part.
const REESTIMATE_DIVISOR: u64 = 32;
/// What a snapshot, or a lull, leaves of a log that nobody else reads.
const STANDALONE_WAL_BYTES: u64 = 2 << 20;
/// How well the log's entries compress is tried at so many places, with so much at each.
const SAMPLES: u64 = 4;
const SAMPLE_BYTES: usize = 1 << 20;

/// Looks after the log for as long as there is a node. Whoever rings `asked` wants a snapshot now, due or not.
pub(crate) async fn run(node: Weak<Node>, force_snapshot: Arc<Notify>) {
    let mut retention = RetentionState::default();
    let mut rotation = KeyRotation::default();
    let mut lull = Lull::default();
    let Some(mut seen) = node.upgrade().map(|node| node.seen()) else { return };
    loop {
        let is_forced = tokio::time::timeout(POLL_INTERVAL, force_snapshot.notified()).await.is_ok();
        let Some(node) = node.upgrade() else { return };
        retention.rotation_needs_snapshot = node.advance_key_rotation(&mut rotation).await;
        let before = std::mem::replace(&mut seen, node.seen());
        let work = Work { log_bytes: node.wal.bytes_after(before.index), ranges: seen.ranges - before.ranges };
        // Whoever has said how long the log is to be gets that.
        if lull.begins(work, node.stagger_offset(LULL_SPREAD_LOOKS)) && node.options.snapshot_log_bytes == 0 {
            node.use_lull(&mut retention).await;
        }
        node.enforce_retention(&mut retention, is_forced).await;
    }
}

/// How far a member had come at a look.
struct Seen {
    /// The log's last entry.
    index: u64,
    /// Answered so far.
    ranges: u64,
}

/// What the entries behind `index` would take if they were compressed, judged by some of them. Blocks.
fn estimate_compressed_bytes(wal: &Wal, index: u64) -> io::Result<u64> {
    let wal_bytes = wal.bytes_after(index);
    let mut expected = 0;
    for part in 1..=SAMPLES {
        let start = wal.purge_index_retaining(wal_bytes / SAMPLES * part).max(index) + 1;
        let entries = wal.read(start, u64::MAX, SAMPLE_BYTES).map_err(io::Error::other)?;
        let sample = entries.iter().map(|entry| &entry.payload[..]).collect::<Vec<_>>().concat();
        // Where there is nothing to judge by, nothing is gained.
        let ratio =
            if sample.is_empty() { 1.0 } else { compressed::compressed_len(&sample)? as f64 / sample.len() as f64 };
        expected += (ratio * (wal_bytes / SAMPLES) as f64) as u64;
    }
    Ok(expected)
}

/// What became of the last snapshots.
#[derive(Default)]
pub(crate) struct RetentionState {
    failures: u32,
    retry_at: Duration,
    /// Whether the last one failed for want of room: then it is tried again as soon as there is some.
    was_disk_full: bool,
    /// Index of the last snapshot that this process has written.
    written_index: Option<u64>,
    /// Size of the state in that snapshot.
    written_state_bytes: Option<u64>,
    /// Index of the last snapshot that was read back before the log was purged behind it alone.
    verified_index: Option<u64>,
    /// Whether the newest one, or the log behind it, is not encrypted as it should be.
    rotation_needs_snapshot: bool,
    /// Up to which entry the log was to be purged at the last look; 0 = it was not.
    requested_purge: u64,
    /// Whether the next look is to write a snapshot, for a lull has begun in which one pays.
    is_early: bool,
    /// Up to which entry the log was of no use to anybody else at the last snapshot or lull; 0 = not at all.
    standalone_purge_index: u64,
    /// Bytes of the log and of the state when a snapshot would have made no room.
    no_gain_at: Option<(u64, u64)>,
}

impl Node {
    /// Has a snapshot written soon, due or not, behind which the log is purged; for tests.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn snapshot_now(&self) -> Result<(), Error> {
        if self.batcher.is_closed() {
            return Err(Error::Stopped);
        }
        self.snapshot_requested.notify_one();
        Ok(())
    }

    /// Has the log kept as for a slow follower, though there may be none: backups are made of it.
    pub fn retain_wal_for_backups(&self) {
        self.is_backed_up.store(true, Ordering::Relaxed);
    }

    fn seen(&self) -> Seen {
        let wal = self.wal.state();
        let index = wal.last.map_or(wal.first_index.saturating_sub(1), |(index, _)| index);
        Seen { index, ranges: self.meter().metrics.mvcc.range.get() }
    }

    /// Whether neither another member nor a backup will ask for entries.
    fn has_no_wal_readers(&self) -> bool {
        self.applier.cluster_members().membership.nodes().count() == 1 && !self.is_backed_up.load(Ordering::Relaxed)
    }

    /// Up to which entry a log that nobody else reads may go, once a snapshot is as far; 0 for any other, and where the operator has said
    /// how much is kept.
    fn standalone_purge_index(&self) -> u64 {
        let is_standalone = self.has_no_wal_readers() && self.options.snapshot_log_bytes == 0;
        if is_standalone { self.wal.purge_index_retaining(STANDALONE_WAL_BYTES) } else { 0 }
    }

    /// Gives back the room that many writes have taken, as far as that is cheap; the next looks do what is left to do.
    pub(crate) async fn use_lull(&self, retention: &mut RetentionState) {
        // A log that has failed says so to whoever writes.
        self.wal.remove_spares(Box::new(drop));
        retention.standalone_purge_index = self.standalone_purge_index();
        let by_entries = self.applier.applied_index().saturating_sub(self.options.snapshot_catchup_entries);
        retention.is_early =
            self.pays_early(retention.standalone_purge_index.max(by_entries)).await.unwrap_or_else(|error| {
                tracing::debug!(%error, "what a snapshot would take is not known; it waits until it is due");
                false
            });
    }

    /// Whether a snapshot, for which the log would go up to entry `purged`, makes much more room than it takes.
    async fn pays_early(&self, purged: u64) -> io::Result<bool> {
        let (last, state_bytes) = (self.snapshot_index(), self.state_bytes());
        let wal_bytes = self.wal.bytes_after(last);
        let freed = wal_bytes.saturating_sub(self.wal.bytes_after(purged));
        if freed < FREED_BYTES_MIN.max(state_bytes / FREED_DIVISOR)
            || self.peers.is_sending_snapshot()
            || !self.snapshots.has_space(state_bytes)
        {
            return Ok(false);
        }
        let (_, expected) = self.snapshot_sizes().await?;
        Ok(freed >= FREED_FILES_MIN * expected)
    }

    /// What the newest snapshot takes on the disk, and what another one is expected to.
    async fn snapshot_sizes(&self) -> io::Result<(u64, u64)> {
        let (wal, snapshots) = (self.wal.clone(), self.snapshots.clone());
        let (last, state_bytes) = (self.snapshot_index(), self.state_bytes());
        // The new file holds no more than the old one and the log behind it do.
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

    /// Whether a snapshot is clearly shorter than the one before and the `behind` bytes of log that go for it.
    async fn snapshot_frees_space(&self, retention: &mut RetentionState, wal_bytes: u64) -> bool {
        let state_bytes = self.state_bytes();
        let is_unchanged = |(previous_wal, previous_state): (u64, u64)| {
            (previous_wal..previous_wal + previous_wal / REESTIMATE_DIVISOR).contains(&wal_bytes)
                && state_bytes > previous_state - previous_state / REESTIMATE_DIVISOR
        };
        if retention.no_gain_at.is_some_and(is_unchanged) {
            return false;
        }
        // Where that is not known, it is tried.
        let is_smaller = |(stored, expected)| expected + wal_bytes / NET_GAIN_DIVISOR <= stored + wal_bytes;
        let snapshot_frees_space = self.snapshot_sizes().await.map_or(true, is_smaller);
        retention.no_gain_at = (!snapshot_frees_space).then_some((wal_bytes, state_bytes));
        snapshot_frees_space
    }

    /// One look at the log: writes a snapshot if one is asked for or due, and purges what is worth nothing behind it.
    pub(crate) async fn enforce_retention(&self, retention: &mut RetentionState, is_forced: bool) {
        let clock = &self.meter().clock;
        let may_try = if retention.was_disk_full {
            self.snapshots.has_space(self.state_bytes())
        } else {
            clock.now() >= retention.retry_at
        };
        let is_early = std::mem::take(&mut retention.is_early);
        if is_forced || (may_try && (is_early || self.is_snapshot_due(retention).await)) {
            tracing::info!(
                "local-member-id" = format!("{:x}", self.identity.member_id),
                "local-member-applied-index" = self.applier.applied_index(),
                "local-member-snapshot-index" = self.snapshot_index(),
                "local-member-snapshot-count" = self.options.snapshot_count,
                "snapshot-forced" = is_forced,
                "triggering snapshot"
            );
            let written_state_bytes = Some(self.state_bytes());
            match self.write_snapshot().await {
                Ok(index) => {
                    let (requested_purge, standalone_purge_index) =
                        (retention.requested_purge, self.standalone_purge_index());
                    *retention = RetentionState {
                        written_index: Some(index),
                        written_state_bytes,
                        requested_purge,
                        standalone_purge_index,
                        ..RetentionState::default()
                    };
                }
                // The member ends, which is no failure.
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {
                    tracing::debug!(%error, "snapshot cancelled");
                }
                Err(error) => {
                    let backoff = RETRY_INTERVAL_MAX.min(RETRY_INTERVAL * 2_u32.saturating_pow(retention.failures));
                    retention.failures = retention.failures.saturating_add(1);
                    retention.retry_at = clock.now() + backoff;
                    retention.was_disk_full = error.kind() == io::ErrorKind::StorageFull;
                    self.meter().metrics.disk.snapshot_failures.inc();
                    tracing::warn!(%error, "cannot write a snapshot; the WAL is retained until a retry succeeds");
                }
            }
        } else if may_try && retention.failures > 0 {
            // What was due for want of room is not, now that there is some.
            self.snapshots.clear_last_error();
            (retention.failures, retention.was_disk_full) = (0, false);
        }
        self.purge(retention).await;
    }

    /// Log bytes behind a snapshot that are worth another one: as many as it would have itself, and not too few, unless the
    /// operator says otherwise.
    fn snapshot_threshold_bytes(&self) -> u64 {
        let min_bytes = SNAPSHOT_LOG_BYTES_MIN
            .min(self.disk_space.total_bytes().map_or(u64::MAX, |total| total / DISK_CAPACITY_DIVISOR));
        match self.options.snapshot_log_bytes {
            0 => min_bytes.max(self.state_bytes()),
            bytes => bytes,
        }
    }

    /// Bytes of the records that a snapshot would hold.
    fn state_bytes(&self) -> u64 {
        let sizes = self.store().sizes();
        sizes.live_bytes + sizes.history_bytes
    }

    /// Index of the last entry in the newest snapshot that is there; 0 when there is none.
    pub(crate) fn snapshot_index(&self) -> u64 {
        self.snapshots.finished().and_then(|snapshot| snapshot.meta.last_log_id).map_or(0, |id| id.index)
    }

    async fn is_snapshot_due(&self, retention: &mut RetentionState) -> bool {
        let is_missing = self.snapshots.is_missing();
        self.checkpoint.set_sole_copy(is_missing);
        if is_missing {
            return true;
        }
        let (applied, last) = (self.applier.applied_index(), self.snapshot_index());
        if retention.rotation_needs_snapshot && applied > 0 {
            return true;
        }
        if applied <= last {
            return false;
        }
        if self.corrupt_index.load(Ordering::Acquire) > last {
            return true;
        }
        let (threshold, wal_bytes) = (self.snapshot_threshold_bytes(), self.wal.bytes_after(last));
        if self.disk_space.is_low() && (wal_bytes >= threshold / 4 || self.has_shrunk(retention).await) {
            return true;
        }
        // While there still is room for one. That of a store which only grows would take the last room, and make none.
        if wal_bytes >= threshold / 4 && !self.snapshots.has_space(2 * self.state_bytes() + threshold) {
            return self.snapshot_frees_space(retention, wal_bytes).await;
        }
        // All members hold the same log. Those that begin at the same place, for want of a snapshot of their own, take
        // theirs apart from each other and go on so.
        let threshold =
            if retention.written_index == Some(last) { threshold } else { threshold + self.stagger_offset(threshold) };
        // Few large batches are many bytes, so that their number alone must not hold a snapshot back.
        wal_bytes >= 2 * threshold
            || applied - last >= self.options.snapshot_count
                && (wal_bytes >= threshold || self.is_snapshot_cheap(wal_bytes))
    }

    /// Returns whether compaction has freed a quarter of the state since the newest snapshot. Only a
    /// new snapshot frees that space, and the WAL cannot grow to trigger one while writes are rejected.
    async fn has_shrunk(&self, retention: &RetentionState) -> bool {
        let before = match retention.written_state_bytes {
            Some(bytes) => bytes,
            None => self.snapshot_sizes().await.map_or(0, |(stored, _)| stored),
        };
        before.saturating_sub(self.state_bytes()) >= FREED_BYTES_MIN.max(before / FREED_DIVISOR)
    }

    /// Whether a snapshot costs so little that it need not wait for a long log. Not while a member is being sent one: the log
    /// behind that has to be there when it arrives.
    fn is_snapshot_cheap(&self, wal_bytes: u64) -> bool {
        let bytes = self.state_bytes();
        self.options.snapshot_log_bytes == 0
            && bytes <= SMALL_STATE_BYTES
            && wal_bytes >= bytes / SMALL_STATE_DIVISOR
            && !self.peers.is_sending_snapshot()
    }

    /// This member's part of `whole`, from nothing for the first one to nearly all for the last.
    fn stagger_offset(&self, span: u64) -> u64 {
        let cluster = self.applier.cluster_members();
        let (mut members, mut rank) = (0, 0);
        for (&id, _) in cluster.membership.nodes() {
            members += 1;
            rank += u64::from(id < self.identity.member_id);
        }
        span / members.max(1) * rank
    }

    /// Writes a snapshot of the state as it is now and shows it to Raft; returns the index of its last entry.
    async fn write_snapshot(&self) -> io::Result<u64> {
        if planted(Mutant::SnapshotErrorFatal) {
            self.raft.trigger().snapshot().await.map_err(io::Error::other)?;
            return Ok(self.applier.applied_index());
        }
        let (snapshots, applier, checkpoint) = (self.snapshots.clone(), self.applier.clone(), self.checkpoint.clone());
        let bytes = self.state_bytes();
        let write = move || {
            let started = applier.meter.clock.now();
            let saved = snapshots.save_throttled(&StateView::capture(&applier), bytes, &applier.meter.clock);
            let snapshot = saved.inspect_err(|error| {
                // Either the new file was damaged at once, or the records of which it is made.
                let is_corrupt = error.kind() == io::ErrorKind::InvalidData;
                if is_corrupt && checkpoint.live_blob_files().iter().any(|file| file.verify().is_err()) {
                    applier.meter.metrics.disk.scrub_corruptions.inc();
                    tracing::error!(%error, "checksum mismatch in a blob file; exiting. The next start rebuilds the state without \
                         this file.");
                    checkpoint.mark_corrupt();
                }
            })?;
            applier.meter.metrics.disk.snap_save_seconds.observe(applier.meter.since(started).as_secs_f64());
            Ok::<_, io::Error>(snapshot)
        };
        let snapshot = crate::base::blocking::spawn(write).await.map_err(io::Error::other)??;
        if !self.checkpoint.flush().await {
            tracing::debug!("the checkpoint has not caught up with the snapshot");
        }
        self.raft.trigger().snapshot().await.map_err(io::Error::other)?;
        Ok(snapshot.meta.last_log_id.map_or(0, |id| id.index))
    }

    /// Up to which entry the log is worth nothing behind a snapshot: what is beyond `--snapshot-catchup-entries`, or would
    /// cost a slow follower more than the snapshot; all of it where room is short.
    fn purge_target(&self, first: u64, snapshot: u64) -> u64 {
        if self.disk_space.is_low() {
            return snapshot;
        }
        let threshold = self.snapshot_threshold_bytes();
        let by_entries = match self.peers.is_sending_snapshot() {
            true => 0,
            false => snapshot.saturating_sub(self.options.snapshot_catchup_entries),
        };
        // A purge is a write, so that a little more is no reason for one.
        let is_over_threshold = self.wal.bytes_after(first.saturating_sub(1)) > threshold + threshold / 8;
        let by_bytes = if is_over_threshold { self.wal.purge_index_retaining(threshold) } else { 0 };
        let corrupt_index = self.corrupt_index.load(Ordering::Acquire);
        let by_corruption = if corrupt_index <= snapshot { corrupt_index } else { 0 };
        by_entries.max(by_bytes).max(by_corruption).max(self.rotation_purge_index(snapshot)).min(snapshot)
    }

    /// Purges what is worth nothing, as far as it is safe elsewhere.
    pub(crate) async fn purge(&self, retention: &mut RetentionState) {
        let (snapshot, first) = (self.snapshot_index(), self.wal.state().first_index);
        if retention.requested_purge > 0 && retention.requested_purge >= first {
            self.snapshot_lagging_followers(retention.requested_purge);
        }
        let standalone_purge_index =
            if self.has_no_wal_readers() { retention.standalone_purge_index.min(snapshot) } else { 0 };
        let purge_target = self.purge_target(first, snapshot).max(standalone_purge_index);
        let is_space_low = self.disk_space.is_low();
        let mut safe = purge_target.min(self.checkpoint.index());
        if safe < purge_target && purge_target >= first && (is_space_low || self.checkpoint.last_error().is_some()) {
            if retention.verified_index != Some(snapshot) && self.is_snapshot_intact().await {
                retention.verified_index = Some(snapshot);
            }
            safe = if retention.verified_index == Some(snapshot) { purge_target } else { safe };
        }
        // The index image is a cache: it yields to a full disk and to a failing checkpoint.
        let image = self.checkpoint.image_index(snapshot);
        if !is_space_low && self.checkpoint.last_error().is_none() {
            safe = safe.min(image);
        }
        retention.requested_purge = if safe >= first { safe } else { 0 };
        if retention.requested_purge > 0
            && let Err(error) = self.raft.trigger().purge_log(safe).await
        {
            tracing::warn!(%error, "cannot purge the WAL");
        }
    }

    /// Has members sent a snapshot that keep the log from being purged up to an entry and are far behind. openraft purges nothing that a
    /// member is still to be sent, so that one that takes entries more slowly than they come would have all of them kept.
    fn snapshot_lagging_followers(&self, purge_index: u64) {
        if !self.is_leader() {
            return;
        }
        let lag_bytes_max = match self.disk_space.is_low() {
            true => SNAPSHOT_LOG_BYTES_MIN,
            false => self.snapshot_threshold_bytes().max(self.state_bytes()).saturating_mul(LAG_SNAPSHOTS_MAX),
        };
        for peer in self.peers.all() {
            let is_lagging = |matched: u64| matched < purge_index && self.wal.bytes_after(matched) > lag_bytes_max;
            if self.replication_progress(peer.id).1.is_some_and(is_lagging) {
                peer.needs_snapshot.store(true, Ordering::Relaxed);
            }
        }
    }

    async fn is_snapshot_intact(&self) -> bool {
        let Some(snapshot) = self.snapshots.finished() else { return false };
        let checked = crate::base::blocking::spawn(move || snapshot.snapshot.verify()).await;
        matches!(checked, Ok(Ok(())))
    }
}
