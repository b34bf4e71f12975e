//! Automatic compaction by age or by revision count, following etcd's `api/v3compactor`.
//!
//! Only the leader compacts, through an ordinary proposal. Kubernetes runs its own compactions and
//! leaves this off. The server spawns [`Compactor::run`].

use std::collections::VecDeque;
use std::time::Duration;

use kelson_base::clock::Clock;
use kelson_base::config::AutoCompaction;
use kelson_base::proto::etcdserverpb as pb;
use kelson_store::state::{self, ApplyResult, Command};

use crate::raft::{self, Node};

/// Poll interval in revision mode.
const REVISION_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// Maximum time between compactions in periodic mode.
const PERIODIC_INTERVAL_MAX: Duration = Duration::from_secs(60 * 60);
/// Revision samples per compaction interval in periodic mode.
const SAMPLES_PER_INTERVAL: u32 = 10;
/// The longest delay that [`catch_up`] adds to a start.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// Carries out a compaction by revision count that is due when an embedded member starts. Its host
/// may always exit before the first poll, and before any background work is done.
pub(crate) async fn catch_up(setting: AutoCompaction, node: &Node) {
    let (now, store, flusher) = (node.meter().clock.now(), node.store(), &node.storage().flusher);
    let is_leader = node.leadership().leader == Some(node.status().member_id);
    let Some(mut compactor) = Compactor::new(setting, now).filter(|_| is_leader) else { return };
    let due = compactor.due_revision(now, store.revision());
    let Some(revision) = due.filter(|revision| *revision > store.compact_revision()) else { return };
    let compact = async {
        let request = pb::CompactionRequest { revision, physical: false };
        compactor.record_result(now, revision, node.propose(Command::Compact(request)).await);
        compactor.last == revision && flusher.compaction_done(revision).await && flusher.commit().await.is_ok()
    };
    if tokio::time::timeout(CATCH_UP_TIMEOUT, compact).await != Ok(true) {
        tracing::info!(revision, "starting before the compaction is complete");
    }
}

/// Decides when to compact and to which revision. Its only inputs are the time and the current
/// revision.
#[derive(Debug)]
pub(crate) struct Compactor {
    mode: Mode,
    /// The last compacted revision, initially 0.
    last: i64,
}

#[derive(Debug)]
enum Mode {
    /// Retains the history of the last `period`.
    Periodic {
        period: Duration,
        /// Sampled revisions, oldest first. They span at most one period plus one sample.
        samples: VecDeque<i64>,
        /// Time of the next compaction: one period after startup, then one interval after each
        /// success.
        due: Duration,
    },
    /// Retains a fixed number of revisions.
    Revision { retained: i64 },
}

impl Compactor {
    /// Creates a compactor that starts at `now`. Returns `None` if auto-compaction is disabled.
    pub(crate) fn new(setting: AutoCompaction, now: Duration) -> Option<Self> {
        let mode = match setting {
            AutoCompaction::Off => return None,
            AutoCompaction::Periodic(period) if period.is_zero() => return None,
            AutoCompaction::Periodic(period) => {
                Mode::Periodic { period, samples: VecDeque::new(), due: now.saturating_add(period) }
            }
            AutoCompaction::Revision(retained) if retained <= 0 => return None,
            AutoCompaction::Revision(retained) => Mode::Revision { retained },
        };
        Some(Self { mode, last: 0 })
    }

    /// Proposes compactions whenever this member is the leader. Runs until the future is dropped.
    pub(crate) async fn run(mut self, node: &Node, clock: &Clock) -> ! {
        loop {
            self.sample(node.store().revision());
            tokio::time::sleep(self.interval()).await;
            let status = node.status();
            // A replica follows its source's compactions.
            if status.leader != Some(status.member_id) || node.store().is_replica() {
                continue;
            }
            let Some(revision) = self.due_revision(clock.now(), node.store().revision()) else { continue };
            let request = pb::CompactionRequest { revision, physical: false };
            self.record_result(clock.now(), revision, node.propose(Command::Compact(request)).await);
        }
    }

    /// Returns the poll interval.
    fn interval(&self) -> Duration {
        match &self.mode {
            Mode::Periodic { period, .. } => compaction_interval(*period) / SAMPLES_PER_INTERVAL,
            Mode::Revision { .. } => REVISION_INTERVAL,
        }
    }

    /// Records the current revision. Called once per poll.
    fn sample(&mut self, revision: i64) {
        let interval = self.interval();
        if let Mode::Periodic { period, samples, .. } = &mut self.mode {
            samples.push_back(revision);
            let samples_max = period.as_nanos() / interval.as_nanos().max(1) + 1;
            if samples.len() as u128 > samples_max {
                samples.pop_front();
            }
        }
    }

    /// Returns the revision to compact to, if a compaction is due and there is new history to drop.
    fn due_revision(&self, now: Duration, revision: i64) -> Option<i64> {
        let target = match &self.mode {
            Mode::Periodic { samples, due, .. } => samples.front().copied().filter(|_| now >= *due)?,
            Mode::Revision { retained } => revision - retained,
        };
        (target > 0 && target != self.last).then_some(target)
    }

    /// Records the result of a compaction. A revision that is already compacted counts as success.
    fn record_result(&mut self, now: Duration, revision: i64, result: Result<ApplyResult, raft::Error>) {
        let reason = match result.map(|applied| applied.response) {
            Ok(Ok(_) | Err(state::Error::Compacted)) => {
                tracing::info!(revision, "auto-compacted");
                self.last = revision;
                if let Mode::Periodic { period, due, .. } = &mut self.mode {
                    *due = now.saturating_add(compaction_interval(*period));
                }
                return;
            }
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        tracing::warn!(revision, error = reason, "auto-compaction failed; will retry");
    }
}

fn compaction_interval(period: Duration) -> Duration {
    period.min(PERIODIC_INTERVAL_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kelson_store::state::Response;

    const MINUTE: Duration = Duration::from_secs(60);

    fn applied(response: Result<Response, state::Error>) -> Result<ApplyResult, raft::Error> {
        Ok(ApplyResult { revision: 0, response })
    }

    /// Polls `polls` times, adding one revision each time. Returns the minute and revision of each
    /// compaction.
    fn minutes_and_targets(mut compactor: Compactor, polls: u32) -> Vec<(u64, i64)> {
        let mut now = Duration::ZERO;
        let mut compacted = Vec::new();
        for revision in 1..=i64::from(polls) {
            compactor.sample(revision);
            now += compactor.interval();
            if let Some(target) = compactor.due_revision(now, revision) {
                compacted.push((now.as_secs() / 60, target));
                compactor.record_result(now, target, applied(Ok(Response::Compact)));
            }
        }
        compacted
    }

    #[test]
    fn disabled_setting_creates_no_compactor() {
        for off in [AutoCompaction::Off, AutoCompaction::Periodic(Duration::ZERO), AutoCompaction::Revision(0)] {
            assert!(Compactor::new(off, Duration::ZERO).is_none(), "{off:?}");
        }
    }

    #[test]
    fn short_period_compacts_once_per_period() {
        let compactor = Compactor::new(AutoCompaction::Periodic(10 * MINUTE), Duration::ZERO).unwrap();
        assert_eq!(compactor.interval(), MINUTE);
        // Samples at minutes 0, 1, 2 … have revisions 1, 2, 3 …
        assert_eq!(minutes_and_targets(compactor, 35), [(10, 1), (20, 10), (30, 20)]);
    }

    #[test]
    fn a_long_period_is_compacted_once_an_hour() {
        let compactor = Compactor::new(AutoCompaction::Periodic(5 * 60 * MINUTE), Duration::ZERO).unwrap();
        assert_eq!(compactor.interval(), 6 * MINUTE);
        assert_eq!(minutes_and_targets(compactor, 75), [(300, 1), (360, 10), (420, 20)]);
    }

    #[test]
    fn revision_mode_retains_the_configured_count() {
        let mut compactor = Compactor::new(AutoCompaction::Revision(10), Duration::ZERO).unwrap();
        assert_eq!(compactor.interval(), 5 * MINUTE);
        assert_eq!(compactor.due_revision(MINUTE, 10), None);
        assert_eq!(compactor.due_revision(MINUTE, 25), Some(15));
        compactor.record_result(MINUTE, 15, applied(Err(state::Error::Compacted)));
        assert_eq!(compactor.due_revision(MINUTE, 25), None, "nothing new");
        assert_eq!(compactor.due_revision(MINUTE, 26), Some(16));
    }

    #[test]
    fn failed_compaction_is_retried() {
        let mut compactor = Compactor::new(AutoCompaction::Periodic(10 * MINUTE), Duration::ZERO).unwrap();
        compactor.sample(7);
        assert_eq!(compactor.due_revision(10 * MINUTE, 9), Some(7));
        compactor.record_result(10 * MINUTE, 7, Err(raft::Error::Timeout));
        assert_eq!(compactor.due_revision(11 * MINUTE, 9), Some(7));
        compactor.record_result(11 * MINUTE, 7, applied(Ok(Response::Compact)));
        assert_eq!(compactor.due_revision(30 * MINUTE, 9), None, "the same revision again");
    }
}
