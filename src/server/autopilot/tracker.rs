//! Turns the samples of successive rounds into each member's [`Health`] and the local fsync
//! latency. Pure: the driver supplies the samples and the elapsed time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use kelson_base::proto::peer::ReportResponse;

use super::view::{Health, is_much_slower};

/// Rounds for which a member must be reachable before it gets a vote or the leadership.
const STABLE_ROUNDS: u32 = 5;
/// The same for a flapping member. It is short, because deliberate restarts look like flapping.
const FLAPPING_STABLE_ROUNDS: u32 = 10;
/// Rounds without an outage after which the earlier ones are forgotten.
const OUTAGE_MEMORY_ROUNDS: u32 = 60;
/// A member flaps after this many outages.
const FLAPPING_OUTAGES: u32 = 4;
/// Number of rounds with fsyncs whose median is the reported latency.
const LATENCY_SAMPLES: usize = 5;
/// Rounds without an fsync after which the latency is unknown.
const LATENCY_IDLE_ROUNDS_MAX: u32 = 300;

/// The result of polling a member once.
#[derive(Clone, Debug)]
pub(super) enum Sample {
    Report(ReportResponse),
    /// The member runs a release that is too old.
    Outdated,
    /// The poll failed, but the member responded to other calls.
    Busy,
    Unreachable,
}

#[derive(Default)]
struct History {
    health: Health,
    up_for: Duration,
    outages: u32,
}

/// The recent history of all members, including the local one.
pub(super) struct Tracker {
    local_id: u64,
    round: Duration,
    members: BTreeMap<u64, History>,
}

impl Tracker {
    pub(crate) fn new(local_id: u64, round: Duration) -> Self {
        Self { local_id, round, members: BTreeMap::new() }
    }

    /// Records one sample of every member, `elapsed` after the previous ones.
    pub(crate) fn record(
        &mut self,
        elapsed: Duration,
        voters: &BTreeSet<u64>,
        samples: BTreeMap<u64, Sample>,
    ) -> BTreeMap<u64, Health> {
        self.members.retain(|id, _| samples.contains_key(id));
        // A member has caught up if it has applied what the local member had a round ago.
        let local = self.members.get(&self.local_id).map(|local| local.health.report.clone()).unwrap_or_default();
        let reachable = voters.iter().filter(|id| !matches!(samples.get(*id), None | Some(Sample::Unreachable)));
        let has_quorum = reachable.count() > voters.len() / 2;
        let extend = |time: Duration, holds: bool| if holds { time + elapsed } else { Duration::ZERO };
        for (id, sample) in samples {
            let is_known = self.members.contains_key(&id);
            let History { health, up_for, outages } = self.members.entry(id).or_default();
            let (was_up, is_up) = (health.is_reachable, !matches!(sample, Sample::Unreachable));
            let (has_reported, applied_before) = (matches!(sample, Sample::Report(_)), health.report.applied_index);
            match sample {
                Sample::Report(report) => (health.report, health.needs_upgrade) = (report, false),
                Sample::Outdated => (health.report, health.needs_upgrade) = (ReportResponse::default(), true),
                Sample::Busy | Sample::Unreachable => {}
            }
            *up_for = extend(*up_for, was_up && is_up);
            if *up_for >= self.round * OUTAGE_MEMORY_ROUNDS {
                *outages = 0;
            } else if was_up && !is_up && has_quorum {
                *outages = outages.saturating_add(1);
            }
            let stable_rounds = if *outages < FLAPPING_OUTAGES { STABLE_ROUNDS } else { FLAPPING_STABLE_ROUNDS };
            let is_stable = *up_for >= self.round * stable_rounds;
            health.is_reachable = is_up;
            health.is_ready = has_reported && is_stable && health.report.applied_index >= local.applied_index;
            // Without a quorum, the local member may be the one that is cut off.
            health.down_for = extend(health.down_for, is_known && !was_up && !is_up && has_quorum);
            let is_stuck = health.report.applied_index == applied_before && applied_before < local.applied_index;
            health.stuck_for = extend(health.stuck_for, has_reported && is_stuck);
            health.faster_for = extend(health.faster_for, is_up && is_much_slower(&local, &health.report));
        }
        self.members.iter().map(|(id, history)| (*id, history.health.clone())).collect()
    }
}

/// Estimates the local fsync latency. A median ignores a single stall.
#[derive(Default)]
pub(super) struct FsyncLatency {
    count: u64,
    total_seconds: f64,
    idle_rounds: u32,
    means_micros: VecDeque<u64>,
}

impl FsyncLatency {
    /// Takes the number and total duration of all fsyncs so far. Returns the estimate in
    /// microseconds, if there are enough recent fsyncs.
    pub(crate) fn record(&mut self, count: u64, total_seconds: f64) -> Option<u64> {
        if count > self.count {
            let mean_seconds = (total_seconds - self.total_seconds) / (count - self.count) as f64;
            self.means_micros.push_front((mean_seconds * 1e6).round() as u64);
            self.means_micros.truncate(LATENCY_SAMPLES);
            (self.count, self.total_seconds, self.idle_rounds) = (count, total_seconds, 0);
        } else if self.idle_rounds < LATENCY_IDLE_ROUNDS_MAX {
            self.idle_rounds += 1;
        } else {
            self.means_micros.clear();
        }
        let mut sorted = Vec::from(self.means_micros.clone());
        sorted.sort_unstable();
        (sorted.len() == LATENCY_SAMPLES).then(|| sorted[LATENCY_SAMPLES / 2])
    }
}
