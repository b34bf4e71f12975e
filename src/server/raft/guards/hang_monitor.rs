//! Detects operations that do not finish, which no latency histogram shows. The health checks and
//! the other members read the result.
//!
//! The leader writes in parallel with its followers, so it keeps committing on a hung disk while
//! the cluster has silently lost a voter. It therefore hands over as soon as it can
//! (`leader_transfer`).
//!
//! Writes that keep failing count as a hung disk. If either lasts, the member stops, unless it is only
//! waiting for disk space.

use std::sync::Arc;
use std::time::Duration;

use kelson_base::member_scope::MemberScope;
use kelson_store::persist::write_failures::{Fault, Operation};
use tokio::sync::watch as channel;

use crate::raft::exit::Exit;
use crate::raft::leadership::LeaderTracker;
use crate::raft::replica::Replica;

/// Interval between samples of the pending operations.
pub(in crate::raft) const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// A WAL write is overdue after this many election timeouts, but not before `WAL_TIMEOUT_MIN`.
const WAL_ELECTION_TIMEOUTS: u32 = 2;
const WAL_TIMEOUT_MIN: Duration = Duration::from_secs(2);
/// Other disk operations get this many times as long, because they are large.
const FLUSH_FACTOR: u32 = 8;
/// A member fails its probes after its writes have failed for this long.
const FAULT_TIMEOUT: Duration = Duration::from_secs(2);
/// It stops after one operation has been pending for this long, if that is overdue.
const HANG_STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// An operation of the flusher that takes this long holds back apply, and any alarm.
const FLUSH_STUCK_TIMEOUT: Duration = Duration::from_secs(1);

/// An overdue operation, with the time that it was allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Hang {
    /// A write that keeps failing.
    #[error("this member cannot write its files")]
    Unwritable,
    /// A write or sync of the WAL.
    #[error("the disk is hung or full: a WAL write has been in progress for more than {0:?}")]
    Wal(Duration),
    /// The install of a received snapshot, which blocks the WAL.
    #[error("the disk is hung or full: a received snapshot has been waiting to be installed for more than {0:?}")]
    Install(Duration),
    /// A write or sync of the state, which may be on another disk.
    #[error("the disk is hung: a data file write has been in progress for more than {0:?}")]
    Flush(Duration),
    /// A read of the log, or the I/O of a snapshot transfer.
    #[error("the disk is hung: a read or write for a lagging member has been in progress for more than {0:?}")]
    CatchUp(Duration),
    /// The commit or the application of the next entry.
    #[error("writes are stalled: no log entry has been applied for more than {0:?}; check the disks of all voters")]
    Apply(Duration),
}

/// Measures for how long pending work has not advanced. It counts samples instead of reading a
/// clock, so that a suspended process does not look hung.
#[derive(Default)]
struct StallTimer {
    position: Option<u64>,
    stalled_for: Duration,
}

impl StallTimer {
    /// Takes the current position, or `None` if no work is pending.
    fn sample(&mut self, position: Option<u64>) -> Duration {
        let is_stalled = std::mem::replace(&mut self.position, position) == position && position.is_some();
        self.stalled_for = if is_stalled { self.stalled_for + SAMPLE_INTERVAL } else { Duration::ZERO };
        self.stalled_for
    }
}

/// Returns the reason to stop a member that has `fault`, and whose oldest disk operation is `pending_for`.
fn stop_cause(fault: Option<&Fault>, pending_for: Duration, overdue_after: Duration) -> Option<String> {
    if pending_for >= HANG_STOP_TIMEOUT.max(overdue_after) {
        return Some(format!("a disk operation has been in progress for {} s", pending_for.as_secs()));
    }
    fault.filter(|fault| fault.is_lasting()).map(|fault| fault.message.clone())
}

/// Owns the verdict on this member's overdue operations.
pub(in crate::raft) struct HangMonitor {
    replica: Arc<Replica>,
    exit: Arc<Exit>,
    tracker: Arc<LeaderTracker>,
    hang: channel::Sender<Option<Hang>>,
}

impl HangMonitor {
    pub(crate) fn new(replica: &Arc<Replica>, exit: &Arc<Exit>, tracker: &Arc<LeaderTracker>) -> Self {
        Self {
            replica: replica.clone(),
            exit: exit.clone(),
            tracker: tracker.clone(),
            hang: channel::Sender::new(None),
        }
    }

    /// Returns this member's overdue operation, if it has one.
    pub(crate) fn hang(&self) -> Option<Hang> {
        *self.hang.borrow()
    }

    /// Subscribes to changes of the overdue operation.
    pub(crate) fn watch_hang(&self) -> channel::Receiver<Option<Hang>> {
        self.hang.subscribe()
    }

    /// Returns true if member `id`, which may be this one, last reported a hung disk.
    pub(crate) fn is_disk_hung(&self, id: u64) -> bool {
        if id == self.replica.identity.member_id {
            return self.hang().is_some_and(|hang| !matches!(hang, Hang::Apply(_)));
        }
        self.replica.peers.get(id).is_some_and(|peer| peer.is_disk_hung())
    }

    /// Keeps `HangMonitor::hang` up to date.
    pub(crate) async fn run_hang_monitor(&self) {
        let wal_timeout = (self.replica.election_timeout() * WAL_ELECTION_TIMEOUTS).max(WAL_TIMEOUT_MIN);
        let (flush_timeout, apply_timeout) = (wal_timeout * FLUSH_FACTOR, self.replica.request_timeout());
        let [mut wal, mut install, mut flush, mut catch_up, mut apply, mut calm] = <[StallTimer; 6]>::default();
        let mut wal_write = StallTimer::default();
        loop {
            tokio::time::sleep(self.replica.meter().clock.until_next(SAMPLE_INTERVAL)).await;
            let applied = self.replica.applier.applied_index();
            let has_backlog =
                self.replica.log_store.last_index() > applied && self.tracker.leadership().leader.is_some();
            let wal = wal.sample(self.replica.storage.wal.pending_io().position());
            let install = install.sample(self.replica.storage.snapshots.blocked_install().position());
            let flush = flush.sample(self.replica.storage.flusher.pending_io().position());
            let catch_up = catch_up.sample(self.replica.log_store.catch_up_io.position());
            let apply = apply.sample(has_backlog.then_some(applied));
            let wal_write = wal_write.sample(
                self.replica.storage.wal.pending_io().position().filter(|_| !self.replica.storage.wal.lacks_space()),
            );
            self.replica.storage.flusher.failures().set_flush_stuck(flush >= FLUSH_STUCK_TIMEOUT);
            let fault = self.poll_write_fault();
            // A member without a directory has only a simulated disk, which a test may hold for any time.
            if let Some(cause) =
                stop_cause(fault.as_ref(), wal_write.max(flush).max(catch_up), flush_timeout + wal_timeout)
                && !self.replica.storage.disk_space.dirs().is_empty()
            {
                return self.stop_unwritable(&cause).await;
            }
            let hang = fault
                .is_some_and(|fault| fault.duration >= FAULT_TIMEOUT)
                .then_some(Hang::Unwritable)
                .or((wal >= wal_timeout).then_some(Hang::Wal(wal_timeout)))
                .or((install >= wal_timeout).then_some(Hang::Install(wal_timeout)))
                .or((flush >= flush_timeout).then_some(Hang::Flush(flush_timeout)))
                .or((catch_up >= flush_timeout).then_some(Hang::CatchUp(flush_timeout)))
                .or((apply >= apply_timeout).then_some(Hang::Apply(apply_timeout)));
            // On a very slow disk, the next write needs this long to become overdue as well.
            let is_settling = calm.sample(hang.is_none().then_some(0)) < wal_timeout * 3 / 2 && hang.is_none();
            if is_settling || hang == self.hang() {
                continue;
            }
            self.hang.send_replace(hang);
            self.replica.meter().metrics.disk.hung.set(self.is_disk_hung(self.replica.identity.member_id).into());
            match hang {
                Some(hang) => tracing::warn!("{hang}"),
                None => tracing::info!("no operation is overdue any more"),
            }
        }
    }

    fn poll_write_fault(&self) -> Option<Fault> {
        let failures = self.replica.storage.flusher.failures();
        let now = self.replica.meter().clock.now();
        failures.expire(now);
        if let Some(result) = self.replica.storage.wal.take_watermark_result() {
            failures.record(Operation::Watermark, result.as_ref().err(), now);
        }
        failures.fault()
    }

    async fn stop_unwritable(&self, cause: &str) {
        let reason = format!(
            "this member cannot write its files ({cause}). Repair the disk or the directory, and start it again"
        );
        MemberScope::current().fail(reason.clone());
        self.replica.storage.snapshots.stop();
        self.exit.halt(reason).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pending_work_without_progress_is_stalled() {
        let mut timer = StallTimer::default();
        let stalls = [None, None, Some(1), Some(1), Some(1), Some(2), Some(2), None].map(|at| timer.sample(at));
        assert_eq!(stalls, [0, 0, 0, 1, 2, 0, 1, 0].map(|samples| SAMPLE_INTERVAL * samples));
    }
}
