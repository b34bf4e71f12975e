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
use super::key_rotation::Renewal;
use crate::base::mutants::{Mutant, planted};
use crate::persist::snapshot::StateView;
use crate::raft::{Error, Node};
use crate::storage::fs::compressed;
use crate::storage::wal::Log;

/// How often the size of the log is looked at.
const LOG_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Pause after a snapshot that could not be written; twice as long after each further one, up to the longest.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(300);
/// Fewest log bytes between two snapshots, where `--snapshot-log-bytes` does not say.
const SNAPSHOT_LOG_BYTES_MIN: u64 = 64 << 20;
/// A state of so many bytes is written by `--snapshot-count` alone, as etcd does it with every state, …
const SMALL_STATE_BYTES: u64 = 8 << 20;
/// … once the log behind the last snapshot has this part of them: small entries are no reason to write much.
const SMALL_STATE_ONE_IN: u64 = 8;
/// On a small file system a log of this part of it is enough for a snapshot.
const LOG_ONE_IN: u64 = 16;
/// A member that is behind by more than so many snapshots is sent one, and no more entries.
const LAG_SNAPSHOTS_MAX: u64 = 2;
/// All members become quiet together; their lulls begin one after the other within so many looks.
const LULL_SPREAD_LOOKS: u64 = 30;
/// In a lull a snapshot is written if so much log goes for it, …
const FREED_BYTES_MIN: u64 = 16 << 20;
/// … and this part of the state, for the work is by the state's size however well it compresses, …
const FREED_ONE_IN: u64 = 4;
/// … and so many times what the file is expected to take.
const FREED_FILES_MIN: u64 = 2;
/// Where room becomes short, one is written if it makes room for this part of the log behind the last one; …
const ROOM_MADE_ONE_IN: u64 = 4;
/// … if not, that is judged again when the log has grown, or the state shrunk, by this part.
const JUDGED_AGAIN_ONE_IN: u64 = 32;
/// What a snapshot, or a lull, leaves of a log that nobody else reads.
const LONE_LOG_BYTES: u64 = 2 << 20;
/// How well the log's entries compress is tried at so many places, with so much at each.
const SAMPLES: u64 = 4;
const SAMPLE_BYTES: usize = 1 << 20;

/// Looks after the log for as long as there is a node. Whoever rings `asked` wants a snapshot now, due or not.
pub(crate) async fn run(node: Weak<Node>, asked: Arc<Notify>) {
    let mut attempts = Attempts::default();
    let mut renewal = Renewal::default();
    let mut lull = Lull::default();
    let Some(mut seen) = node.upgrade().map(|node| node.seen()) else { return };
    loop {
        let is_asked = tokio::time::timeout(LOG_CHECK_INTERVAL, asked.notified()).await.is_ok();
        let Some(node) = node.upgrade() else { return };
        attempts.is_outdated = node.renew(&mut renewal).await;
        let before = std::mem::replace(&mut seen, node.seen());
        let work = Work { log_bytes: node.log.bytes_behind(before.index), ranges: seen.ranges - before.ranges };
        // Whoever has said how long the log is to be gets that.
        if lull.begins(work, node.offset_of(LULL_SPREAD_LOOKS)) && node.options.snapshot_log_bytes == 0 {
            node.use_lull(&mut attempts).await;
        }
        node.keep_short(&mut attempts, is_asked).await;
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
fn compressed_bytes_behind(log: &Log, index: u64) -> io::Result<u64> {
    let behind = log.bytes_behind(index);
    let mut expected = 0;
    for part in 1..=SAMPLES {
        let start = log.least_with_behind(behind / SAMPLES * part).max(index) + 1;
        let entries = log.read(start, u64::MAX, SAMPLE_BYTES).map_err(io::Error::other)?;
        let text = entries.iter().map(|entry| &entry.payload[..]).collect::<Vec<_>>().concat();
        // Where there is nothing to judge by, nothing is gained.
        let share = if text.is_empty() { 1.0 } else { compressed::bytes_of(&text)? as f64 / text.len() as f64 };
        expected += (share * (behind / SAMPLES) as f64) as u64;
    }
    Ok(expected)
}

/// What became of the last snapshots.
#[derive(Default)]
pub(crate) struct Attempts {
    failures: u32,
    not_before: Duration,
    /// Whether the last one failed for want of room: then it is tried again as soon as there is some.
    lacked_room: bool,
    /// Index of the last snapshot that this process has written.
    written: Option<u64>,
    /// Size of the state in that snapshot.
    written_state_bytes: Option<u64>,
    /// Index of the last snapshot that was read back before the log was purged behind it alone.
    relied_on: Option<u64>,
    /// Whether the newest one, or the log behind it, is not encrypted as it should be.
    is_outdated: bool,
    /// Up to which entry the log was to be purged at the last look; 0 = it was not.
    purge_asked: u64,
    /// Whether the next look is to write a snapshot, for a lull has begun in which one pays.
    is_early: bool,
    /// Up to which entry the log was of no use to anybody else at the last snapshot or lull; 0 = not at all.
    unread: u64,
    /// Bytes of the log and of the state when a snapshot would have made no room.
    in_vain: Option<(u64, u64)>,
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
        self.snapshot_asked.notify_one();
        Ok(())
    }

    /// Has the log kept as for a slow follower, though there may be none: backups are made of it.
    pub fn keep_log_for_backups(&self) {
        self.is_backed_up.store(true, Ordering::Relaxed);
    }

    fn seen(&self) -> Seen {
        let log = self.log.state();
        let index = log.last.map_or(log.first_index.saturating_sub(1), |(index, _)| index);
        Seen { index, ranges: self.meter().metrics.mvcc.range.get() }
    }

    /// Whether neither another member nor a backup will ask for entries.
    fn is_log_unread(&self) -> bool {
        self.replica.roster().membership.nodes().count() == 1 && !self.is_backed_up.load(Ordering::Relaxed)
    }

    /// Up to which entry a log that nobody else reads may go, once a snapshot is as far; 0 for any other, and where the operator has said
    /// how much is kept.
    fn unread(&self) -> u64 {
        let is_lone = self.is_log_unread() && self.options.snapshot_log_bytes == 0;
        if is_lone { self.log.least_with_behind(LONE_LOG_BYTES) } else { 0 }
    }

    /// Gives back the room that many writes have taken, as far as that is cheap; the next looks do what is left to do.
    pub(crate) async fn use_lull(&self, attempts: &mut Attempts) {
        // A log that has failed says so to whoever writes.
        self.log.remove_spares(Box::new(drop));
        attempts.unread = self.unread();
        let by_entries = self.replica.applied_index().saturating_sub(self.options.snapshot_catchup_entries);
        attempts.is_early = self.pays_early(attempts.unread.max(by_entries)).await.unwrap_or_else(|error| {
            tracing::debug!(%error, "what a snapshot would take is not known; it waits until it is due");
            false
        });
    }

    /// Whether a snapshot, for which the log would go up to entry `purged`, makes much more room than it takes.
    async fn pays_early(&self, purged: u64) -> io::Result<bool> {
        let (last, state_bytes) = (self.snapshot_index(), self.state_bytes());
        let behind = self.log.bytes_behind(last);
        let freed = behind.saturating_sub(self.log.bytes_behind(purged));
        if freed < FREED_BYTES_MIN.max(state_bytes / FREED_ONE_IN)
            || self.peers.is_sending_snapshot()
            || !self.snapshots.has_room(state_bytes)
        {
            return Ok(false);
        }
        let (_, expected) = self.file_bytes().await?;
        Ok(freed >= FREED_FILES_MIN * expected)
    }

    /// What the newest snapshot takes on the disk, and what another one is expected to.
    async fn file_bytes(&self) -> io::Result<(u64, u64)> {
        let (log, snapshots) = (self.log.clone(), self.snapshots.clone());
        let (last, state_bytes) = (self.snapshot_index(), self.state_bytes());
        // The new file holds no more than the old one and the log behind it do.
        let expect = move || {
            let added = match snapshots.compresses()? {
                true => compressed_bytes_behind(&log, last)?,
                false => log.bytes_behind(last),
            };
            let stored = snapshots.stored_bytes()?;
            Ok((stored, state_bytes.min(stored + added)))
        };
        crate::base::blocking::spawn(expect).await.map_err(io::Error::other)?
    }

    /// Whether a snapshot is clearly shorter than the one before and the `behind` bytes of log that go for it.
    async fn makes_room(&self, attempts: &mut Attempts, behind: u64) -> bool {
        let state_bytes = self.state_bytes();
        let is_as_it_was = |(log, state): (u64, u64)| {
            (log..log + log / JUDGED_AGAIN_ONE_IN).contains(&behind)
                && state_bytes > state - state / JUDGED_AGAIN_ONE_IN
        };
        if attempts.in_vain.is_some_and(is_as_it_was) {
            return false;
        }
        // Where that is not known, it is tried.
        let is_shorter = |(stored, expected)| expected + behind / ROOM_MADE_ONE_IN <= stored + behind;
        let makes_room = self.file_bytes().await.map_or(true, is_shorter);
        attempts.in_vain = (!makes_room).then_some((behind, state_bytes));
        makes_room
    }

    /// One look at the log: writes a snapshot if one is asked for or due, and purges what is worth nothing behind it.
    pub(crate) async fn keep_short(&self, attempts: &mut Attempts, is_asked: bool) {
        let clock = &self.meter().clock;
        let may_try = if attempts.lacked_room {
            self.snapshots.has_room(self.state_bytes())
        } else {
            clock.now() >= attempts.not_before
        };
        let is_early = std::mem::take(&mut attempts.is_early);
        if is_asked || (may_try && (is_early || self.is_snapshot_due(attempts).await)) {
            tracing::info!(
                "local-member-id" = format!("{:x}", self.identity.member_id),
                "local-member-applied-index" = self.replica.applied_index(),
                "local-member-snapshot-index" = self.snapshot_index(),
                "local-member-snapshot-count" = self.options.snapshot_count,
                "snapshot-forced" = is_asked,
                "triggering snapshot"
            );
            let written_state_bytes = Some(self.state_bytes());
            match self.write_snapshot().await {
                Ok(index) => {
                    let (purge_asked, unread) = (attempts.purge_asked, self.unread());
                    *attempts = Attempts {
                        written: Some(index),
                        written_state_bytes,
                        purge_asked,
                        unread,
                        ..Attempts::default()
                    };
                }
                // The member ends, which is no failure.
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {
                    tracing::debug!(%error, "the snapshot is not finished");
                }
                Err(error) => {
                    let pause = RETRY_INTERVAL_MAX.min(RETRY_INTERVAL * 2_u32.saturating_pow(attempts.failures));
                    attempts.failures = attempts.failures.saturating_add(1);
                    attempts.not_before = clock.now() + pause;
                    attempts.lacked_room = error.kind() == io::ErrorKind::StorageFull;
                    self.meter().metrics.disk.snapshot_failures.inc();
                    tracing::warn!(%error, "no snapshot could be written; the log is kept until one is");
                }
            }
        } else if may_try && attempts.failures > 0 {
            // What was due for want of room is not, now that there is some.
            self.snapshots.forget_trouble();
            (attempts.failures, attempts.lacked_room) = (0, false);
        }
        self.purge(attempts).await;
    }

    /// Log bytes behind a snapshot that are worth another one: as many as it would have itself, and not too few, unless the
    /// operator says otherwise.
    fn log_bytes_enough(&self) -> u64 {
        let least = SNAPSHOT_LOG_BYTES_MIN.min(self.room.total_bytes().map_or(u64::MAX, |total| total / LOG_ONE_IN));
        match self.options.snapshot_log_bytes {
            0 => least.max(self.state_bytes()),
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

    async fn is_snapshot_due(&self, attempts: &mut Attempts) -> bool {
        let is_owed = self.snapshots.is_owed();
        self.checkpoint.note_all(is_owed);
        if is_owed {
            return true;
        }
        let (applied, last) = (self.replica.applied_index(), self.snapshot_index());
        if attempts.is_outdated && applied > 0 {
            return true;
        }
        if applied <= last {
            return false;
        }
        if self.damaged_index.load(Ordering::Acquire) > last {
            return true;
        }
        let (enough, behind) = (self.log_bytes_enough(), self.log.bytes_behind(last));
        if self.room.is_short() && (behind >= enough / 4 || self.has_shrunk(attempts).await) {
            return true;
        }
        // While there still is room for one. That of a store which only grows would take the last room, and make none.
        if behind >= enough / 4 && !self.snapshots.has_room(2 * self.state_bytes() + enough) {
            return self.makes_room(attempts, behind).await;
        }
        // All members hold the same log. Those that begin at the same place, for want of a snapshot of their own, take
        // theirs apart from each other and go on so.
        let enough = if attempts.written == Some(last) { enough } else { enough + self.offset_of(enough) };
        // Few large batches are many bytes, so that their number alone must not hold a snapshot back.
        behind >= 2 * enough
            || applied - last >= self.options.snapshot_count && (behind >= enough || self.is_cheap(behind))
    }

    /// Returns whether compaction has freed a quarter of the state since the newest snapshot. Only a
    /// new snapshot frees that space, and the WAL cannot grow to trigger one while writes are rejected.
    async fn has_shrunk(&self, attempts: &Attempts) -> bool {
        let before = match attempts.written_state_bytes {
            Some(bytes) => bytes,
            None => self.file_bytes().await.map_or(0, |(stored, _)| stored),
        };
        before.saturating_sub(self.state_bytes()) >= FREED_BYTES_MIN.max(before / FREED_ONE_IN)
    }

    /// Whether a snapshot costs so little that it need not wait for a long log. Not while a member is being sent one: the log
    /// behind that has to be there when it arrives.
    fn is_cheap(&self, behind: u64) -> bool {
        let bytes = self.state_bytes();
        self.options.snapshot_log_bytes == 0
            && bytes <= SMALL_STATE_BYTES
            && behind >= bytes / SMALL_STATE_ONE_IN
            && !self.peers.is_sending_snapshot()
    }

    /// This member's part of `whole`, from nothing for the first one to nearly all for the last.
    fn offset_of(&self, whole: u64) -> u64 {
        let roster = self.replica.roster();
        let (mut members, mut before) = (0, 0);
        for (&id, _) in roster.membership.nodes() {
            members += 1;
            before += u64::from(id < self.identity.member_id);
        }
        whole / members.max(1) * before
    }

    /// Writes a snapshot of the state as it is now and shows it to Raft; returns the index of its last entry.
    async fn write_snapshot(&self) -> io::Result<u64> {
        if planted(Mutant::SnapshotErrorFatal) {
            self.raft.trigger().snapshot().await.map_err(io::Error::other)?;
            return Ok(self.replica.applied_index());
        }
        let (snapshots, replica, checkpoint) = (self.snapshots.clone(), self.replica.clone(), self.checkpoint.clone());
        let bytes = self.state_bytes();
        let write = move || {
            let started = replica.meter.clock.now();
            let saved = snapshots.save_beside(&StateView::of(&replica), bytes, &replica.meter.clock);
            let snapshot = saved.inspect_err(|error| {
                // Either the new file was damaged at once, or the records of which it is made.
                let is_damage = error.kind() == io::ErrorKind::InvalidData;
                if is_damage && checkpoint.held_files().iter().any(|file| file.check().is_err()) {
                    replica.meter.metrics.disk.scrub_damage.inc();
                    tracing::error!(%error, "the disk has damaged records of this member's state; it ends, and starts without them");
                    checkpoint.distrust();
                }
            })?;
            replica.meter.metrics.disk.snap_save_seconds.observe(replica.meter.since(started).as_secs_f64());
            Ok::<_, io::Error>(snapshot)
        };
        let snapshot = crate::base::blocking::spawn(write).await.map_err(io::Error::other)??;
        if !self.checkpoint.flush().await {
            tracing::debug!("the checkpoint is not as far as the snapshot");
        }
        self.raft.trigger().snapshot().await.map_err(io::Error::other)?;
        Ok(snapshot.meta.last_log_id.map_or(0, |id| id.index))
    }

    /// Up to which entry the log is worth nothing behind a snapshot: what is beyond `--snapshot-catchup-entries`, or would
    /// cost a slow follower more than the snapshot; all of it where room is short.
    fn surplus(&self, first: u64, snapshot: u64) -> u64 {
        if self.room.is_short() {
            return snapshot;
        }
        let enough = self.log_bytes_enough();
        let by_entries = match self.peers.is_sending_snapshot() {
            true => 0,
            false => snapshot.saturating_sub(self.options.snapshot_catchup_entries),
        };
        // A purge is a write, so that a little more is no reason for one.
        let is_much = self.log.bytes_behind(first.saturating_sub(1)) > enough + enough / 8;
        let by_bytes = if is_much { self.log.least_with_behind(enough) } else { 0 };
        let damaged = self.damaged_index.load(Ordering::Acquire);
        let by_damage = if damaged <= snapshot { damaged } else { 0 };
        by_entries.max(by_bytes).max(by_damage).max(self.outdated_log(snapshot)).min(snapshot)
    }

    /// Purges what is worth nothing, as far as it is safe elsewhere.
    pub(crate) async fn purge(&self, attempts: &mut Attempts) {
        let (snapshot, first) = (self.snapshot_index(), self.log.state().first_index);
        if attempts.purge_asked > 0 && attempts.purge_asked >= first {
            self.leave_laggards_behind(attempts.purge_asked);
        }
        let unread = if self.is_log_unread() { attempts.unread.min(snapshot) } else { 0 };
        let surplus = self.surplus(first, snapshot).max(unread);
        let is_short = self.room.is_short();
        let mut safe = surplus.min(self.checkpoint.index());
        if safe < surplus && surplus >= first && (is_short || self.checkpoint.trouble().is_some()) {
            if attempts.relied_on != Some(snapshot) && self.is_snapshot_whole().await {
                attempts.relied_on = Some(snapshot);
            }
            safe = if attempts.relied_on == Some(snapshot) { surplus } else { safe };
        }
        // The index image is a cache: it yields to a full disk and to a failing checkpoint.
        let image = self.checkpoint.image_index(snapshot);
        if !is_short && self.checkpoint.trouble().is_none() {
            safe = safe.min(image);
        }
        attempts.purge_asked = if safe >= first { safe } else { 0 };
        if attempts.purge_asked > 0
            && let Err(error) = self.raft.trigger().purge_log(safe).await
        {
            tracing::warn!(%error, "the log could not be purged");
        }
    }

    /// Has members sent a snapshot that keep the log from being purged up to an entry and are far behind. openraft purges nothing that a
    /// member is still to be sent, so that one that takes entries more slowly than they come would have all of them kept.
    fn leave_laggards_behind(&self, wanted: u64) {
        if !self.is_leader() {
            return;
        }
        let allowed = match self.room.is_short() {
            true => SNAPSHOT_LOG_BYTES_MIN,
            false => self.log_bytes_enough().max(self.state_bytes()).saturating_mul(LAG_SNAPSHOTS_MAX),
        };
        for peer in self.peers.all() {
            let is_far = |matched: u64| matched < wanted && self.log.bytes_behind(matched) > allowed;
            if self.progress(peer.id).1.is_some_and(is_far) {
                peer.is_left_behind.store(true, Ordering::Relaxed);
            }
        }
    }

    async fn is_snapshot_whole(&self) -> bool {
        let Some(snapshot) = self.snapshots.finished() else { return false };
        let checked = crate::base::blocking::spawn(move || snapshot.snapshot.check()).await;
        matches!(checked, Ok(Ok(())))
    }
}
