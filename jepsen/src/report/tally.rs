//! Statistics of one run, as stored in `verdict.json`. They hold everything that a campaign report
//! needs after the history is deleted.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::api;
use crate::check::finding::{Finding, Judgement};
use crate::check::once;
use crate::history::files::{DataLoss, Fault, History};
use crate::history::op::{Op, Request};
use crate::nemesis::schedule::{FaultCategory, Kind};
use crate::nemesis::{FAILURE_PREFIX, HARNESS, SUSPECT_PREFIX, UNSUPPORTED_PREFIX};

const SECOND: u64 = 1_000_000_000;
/// Process numbers from this value up belong to status samplers, watchers and final reads.
const CLIENT_PROCESS_LIMIT: u32 = 10_000;
/// Faults that can remove the leader and leave a majority intact, if they hit fewer than half of
/// the members.
const FAILOVER_FAULTS: [&str; 5] = ["kill", "power-cut", "pause", "partition", "isolate"];
/// Faults that do not affect availability.
const HARMLESS: [&str; 3] = ["compact", "defrag", "snapshot"];

/// Counts for one fault kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Count {
    /// Faults with evidence of an effect.
    pub with_effect: u64,
    /// Faults without an effect.
    pub without: u64,
    /// The sum of the effects, in the kind's unit.
    pub effect: u64,
}

/// The outage that clients saw after the loss of a leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Recovery {
    /// The kind of fault that removed the leader.
    pub fault: String,
    /// The longest gap between successful operations that overlaps the fault, in milliseconds.
    pub ms: u64,
    /// True if no other disruptive fault overlapped.
    pub alone: bool,
}

/// Statistics of one run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Tally {
    /// The workload.
    pub workload: String,
    /// The cluster size.
    pub members: u32,
    /// The seed.
    pub seed: u64,
    /// The binary under test.
    pub target: String,
    /// The binary's `--version` output.
    pub version: String,
    /// The binary's SHA-256.
    pub sha256: String,
    /// The planned fault kinds.
    pub nemeses: Vec<String>,
    /// Planned workload duration, in seconds.
    pub seconds: u64,
    /// Seconds from the first operation to the last, including the final phase.
    pub seconds_observed: u64,
    /// Operations in the history.
    pub operations: u64,
    /// Operations that completed successfully (`ok`).
    pub answered: u64,
    /// Operations that definitely failed (`fail`).
    pub refused: u64,
    /// Indeterminate operations (`info`).
    pub unknown: u64,
    /// Number of items that each checker examined, in that checker's unit.
    pub checked: BTreeMap<String, u64>,
    /// Revisions in the revision log.
    pub changes: u64,
    /// Watch streams.
    pub streams: u64,
    /// Events received on watch streams. Each is checked against the revision log.
    pub watch_events: u64,
    /// Events received by the collectors of all members. These are compared across members.
    pub collected_events: u64,
    /// Faults by kind.
    pub faults: BTreeMap<String, Count>,
    /// Power cuts in which at least one page was lost.
    pub cuts_with_loss: u64,
    /// Data discarded by all power cuts.
    pub forgotten: DataLoss,
    /// Observed terms that had a leader, not counting the first.
    pub leader_changes: u64,
    /// Seconds under load, including overtime.
    pub seconds_loaded: u64,
    /// Seconds under load in which no client operation that needs a quorum succeeded.
    pub seconds_without_service: u64,
    /// The longest gap between successful quorum operations, in milliseconds.
    pub gap_ms_max: u64,
    /// Outages after the loss of a leader.
    pub recoveries: Vec<Recovery>,
    /// Checkers that found anomalies, with the first anomaly of each.
    pub invalid: BTreeMap<String, String>,
    /// Checkers that could not decide, with the first reason.
    pub undecided: BTreeMap<String, String>,
    /// Like `undecided`, for checkers whose result is ignored because an exact checker passed.
    pub excused: BTreeMap<String, String>,
}

impl Tally {
    /// Computes the statistics of a checked history.
    pub fn of(history: &History, findings: &[Finding]) -> Self {
        let plan = &history.plan;
        let count = |of: fn(&Op) -> bool| history.ops.iter().filter(|op| of(op)).count() as u64;
        let loaded_until = if plan.healed > 0 { plan.healed } else { plan.seconds * SECOND };
        let answers = answers(&history.ops);
        let within = answers.partition_point(|time| *time <= loaded_until);
        let gap = gap_between(&answers[..within], 0, loaded_until, loaded_until);
        let said = |judgement: Judgement, what: fn(&Finding) -> Option<String>| {
            let those = findings.iter().filter(|finding| finding.judgement == judgement);
            those.map(|finding| (finding.checker.to_owned(), what(finding).unwrap_or_default())).collect()
        };
        let mut tally = Self {
            workload: plan.workload.clone(),
            members: plan.nodes,
            seed: plan.seed,
            target: plan.target.clone(),
            version: plan.version.clone(),
            sha256: plan.sha256.clone(),
            nemeses: plan.nemeses.clone(),
            seconds: plan.seconds,
            seconds_observed: history.ops.iter().map(|op| op.end).max().unwrap_or(0) / SECOND,
            operations: history.ops.len() as u64,
            answered: count(|op| op.reply().is_some()),
            refused: count(Op::is_rejected),
            unknown: count(Op::is_unknown),
            checked: findings.iter().map(|finding| (finding.checker.to_owned(), finding.checked)).collect(),
            changes: history.entries.iter().map(|entry| entry.rev).collect::<BTreeSet<_>>().len() as u64,
            streams: history.streams.len() as u64,
            watch_events: history.streams.iter().flat_map(|one| &one.messages).map(|one| one.events.len() as u64).sum(),
            collected_events: history.entries.iter().map(|entry| entry.events.len() as u64).sum(),
            leader_changes: terms(&history.ops).len().saturating_sub(1) as u64,
            seconds_loaded: loaded_until / SECOND,
            seconds_without_service: unavailable_seconds(&answers, loaded_until),
            gap_ms_max: gap / 1_000_000,
            recoveries: recoveries(history, &answers),
            invalid: said(Judgement::Invalid, |finding| {
                finding.anomalies.first().map(|anomaly| format!("{}: {}", anomaly.name, anomaly.text))
            }),
            undecided: said(Judgement::Unknown, |finding| finding.undecided.first().cloned()),
            excused: said(Judgement::Valid, |finding| finding.undecided.first().cloned())
                .into_iter()
                .filter(|(_, why)| !why.is_empty())
                .collect(),
            ..Self::default()
        };
        history.api.iter().flatten().for_each(|record| tally.add_api_record(record, plan.base));
        let is_fault = |fault: &&Fault| {
            ![FAILURE_PREFIX, HARNESS, SUSPECT_PREFIX, UNSUPPORTED_PREFIX]
                .iter()
                .any(|other| fault.name.starts_with(other))
        };
        for fault in history.faults.iter().filter(is_fault) {
            let count = tally.faults.entry(fault.name.clone()).or_default();
            let had_effect = u64::from(fault.effect > 0);
            count.with_effect += had_effect;
            count.without += 1 - had_effect;
            count.effect += fault.effect;
            tally.cuts_with_loss += u64::from(fault.forgotten.pages_lost > 0);
            tally.forgotten.add(&fault.forgotten);
        }
        tally
    }

    /// Counts a record of the `api` workload, which has neither a revision log nor separate watchers.
    fn add_api_record(&mut self, record: &api::Record, base: i64) {
        let api::Outcome::Ok(response) = &record.outcome else { return };
        self.changes = self.changes.max((response.revision() - base).max(0) as u64);
        match response {
            api::Response::WatchCreate(_) => self.streams += 1,
            api::Response::WatchEvents(watch) => self.watch_events += watch.events.len() as u64,
            _ => {}
        }
    }

    /// Returns the number of effective faults of all kinds.
    pub fn faults_with_effect(&self) -> u64 {
        self.faults.values().map(|count| count.with_effect).sum()
    }

    /// Returns true if a checker could not decide. `liveness` is excluded, because it reports
    /// ineffective faults that way.
    pub fn is_unknown(&self) -> bool {
        self.undecided.keys().any(|checker| checker != "liveness")
    }
}

impl std::fmt::Display for Tally {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            to,
            "{} operations ({} ok, {} indeterminate), {} revisions, {} watch events on {} streams, {} faults",
            self.operations,
            self.answered,
            self.unknown,
            self.changes,
            self.watch_events,
            self.streams,
            self.faults_with_effect()
        )?;
        if self.forgotten.members > 0 {
            let lost = &self.forgotten;
            write!(
                to,
                ", {} member power-offs, {} of {} unsynced pages lost",
                lost.members, lost.pages_lost, lost.pages_unsynced
            )?;
        }
        write!(to, ", unavailable for {} of {} s", self.seconds_without_service, self.seconds_loaded)
    }
}

/// Returns true for the workload's load, which includes the puts during scripted leader changes.
pub(super) fn is_from_client(op: &Op) -> bool {
    op.process < CLIENT_PROCESS_LIMIT || matches!(&op.request, Request::Put(put) if put.key.starts_with(once::PREFIX))
}

/// Returns the sorted completion times of successful client operations that need a quorum.
fn answers(ops: &[Op]) -> Vec<u64> {
    let serves = |op: &&Op| {
        let asks = !op.request.may_be_stale() && !matches!(op.request, Request::Status | Request::HashKv(_));
        is_from_client(op) && asks && op.reply().is_some() && !matches!(op.request, Request::Hold(..))
    };
    let mut times: Vec<u64> = ops.iter().filter(serves).map(|op| op.end).collect();
    times.sort_unstable();
    times
}

/// Counts the whole seconds without a response.
fn unavailable_seconds(answers: &[u64], until: u64) -> u64 {
    let served: BTreeSet<u64> = answers.iter().map(|time| time / SECOND).collect();
    (0..until / SECOND).filter(|second| !served.contains(second)).count() as u64
}

/// Returns the longest gap between responses that overlaps `from..to`. The start of the run and
/// `end` count as responses.
fn gap_between(answers: &[u64], from: u64, to: u64, end: u64) -> u64 {
    let mut longest = 0;
    let mut before = answers[..answers.partition_point(|time| *time <= from)].last().copied().unwrap_or(0);
    for time in answers[answers.partition_point(|time| *time <= from)..].iter().chain([&end]) {
        longest = longest.max(time.saturating_sub(before));
        before = *time;
        if *time > to {
            break;
        }
    }
    longest
}

/// Maps each term to the time at which a member first reported itself as the leader, and to that
/// member.
fn terms(ops: &[Op]) -> BTreeMap<u64, (u64, u32)> {
    let mut terms = BTreeMap::new();
    let mut samples: Vec<&Op> = ops.iter().filter(|op| matches!(op.request, Request::Status)).collect();
    samples.sort_by_key(|op| op.end);
    for op in samples {
        let Some(member) = op.reply().and_then(|reply| reply.member.as_ref()) else { continue };
        if member.member == member.leader {
            terms.entry(member.term).or_insert((op.end, op.node));
        }
    }
    terms
}

/// Measures the outage of each fault that removed the leader and left a majority intact.
fn recoveries(history: &History, answers: &[u64]) -> Vec<Recovery> {
    let terms = terms(&history.ops);
    let leader_at = |time: u64| terms.values().filter(|(since, _)| *since <= time).max().map(|(_, node)| *node);
    // A run that stops at an anomaly has no healing time, and no load after its last response.
    let end = if history.plan.healed > 0 { history.plan.healed } else { answers.last().copied().unwrap_or(0) };
    let mut all = Vec::new();
    for fault in
        history.faults.iter().filter(|fault| FAILOVER_FAULTS.contains(&fault.name.as_str()) && fault.effect > 0)
    {
        // A partition targets both ends of each link, but only removes the members that it cuts off
        // from a majority.
        let is_of_links = Kind::of(&fault.name).is_some_and(|kind| kind.lane() == FaultCategory::Network);
        let taken = if is_of_links { &fault.cut_off } else { &fault.nodes };
        let few = taken.len() * 2 < history.plan.nodes as usize;
        if !few
            || history.plan.healed == 0 && fault.start >= end
            || leader_at(fault.start).is_none_or(|leader| !taken.contains(&leader))
        {
            continue;
        }
        let disturbs = |other: &Fault| {
            let together = other.start < fault.end && other.end > fault.start;
            let is_harmless = HARMLESS.contains(&other.name.as_str()) || other.name.starts_with(SUSPECT_PREFIX);
            together && !std::ptr::eq(other, fault) && !is_harmless
        };
        let alone = !history.faults.iter().any(disturbs);
        let ms = gap_between(answers, fault.start, fault.end, end.max(fault.start)) / 1_000_000;
        all.push(Recovery { fault: fault.name.clone(), ms, alone });
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::judge::judge;
    use crate::history::op::{Member, Outcome, Reply};
    use crate::simulate::{Options, simulate};
    use crate::workload;

    #[test]
    fn longest_gap_overlapping_fault_is_found() {
        let answers = [10, 20, 90, 100, 300];
        assert_eq!(gap_between(&answers, 30, 95, 400), 70);
        assert_eq!(gap_between(&answers, 0, 400, 400), 200);
        assert_eq!(gap_between(&answers, 350, 390, 400), 100);
        assert_eq!(gap_between(&[], 0, 400, 400), 400);
    }

    #[test]
    fn puts_during_leader_changes_count_as_service() {
        let put = |end, key: &str| Op {
            id: end,
            process: CLIENT_PROCESS_LIMIT,
            node: 0,
            start: 0,
            end,
            request: Request::put(key, ""),
            outcome: Outcome::Ok { out: Reply::default() },
        };
        assert_eq!(answers(&[put(1, "once/0001"), put(2, "probe")]), [1]);
    }

    #[test]
    fn unavailable_seconds_are_counted() {
        assert_eq!(unavailable_seconds(&[SECOND / 2, 3 * SECOND], 4 * SECOND), 2);
    }

    #[test]
    fn partition_counts_as_failover_only_if_leader_loses_majority() {
        let (mut history, _) = simulate(Options::new(workload::Kind::Register, 1, 600));
        history.plan.nodes = 3;
        let (leader, end) = (1, history.ops.iter().map(|op| op.end).max().unwrap());
        let member = Member { member: "7".into(), leader: "7".into(), term: 2, ..Member::default() };
        let out = Reply { member: Some(Box::new(member)), ..Reply::default() };
        history.ops[0] =
            Op { node: leader, request: Request::Status, outcome: Outcome::Ok { out }, ..history.ops[0].clone() };
        let cut = |cut_off: Vec<u32>| Fault {
            name: "partition".into(),
            nodes: (0..history.plan.nodes).collect(),
            cut_off,
            start: end / 2,
            end,
            effect: 9,
            ..Fault::default()
        };
        history.faults = vec![cut(vec![leader]), cut(Vec::new())];
        history.plan.healed = end;
        let taken = recoveries(&history, &answers(&history.ops));
        assert_eq!(taken.iter().map(|one| one.fault.as_str()).collect::<Vec<_>>(), ["partition"]);
        // The run stops at an anomaly while the fault is active.
        history.plan.healed = 0;
        assert!(recoveries(&history, &[end / 4]).is_empty());
        assert!(recoveries(&history, &[end / 4, end * 3 / 4])[0].ms <= end / 1_000_000);
    }

    #[test]
    fn tally_is_consistent_and_round_trips() {
        let (mut history, _) = simulate(Options::new(workload::Kind::Watch, 1, 600));
        let forgotten = DataLoss { members: 2, pages_lost: 3, ..DataLoss::default() };
        for (effect, name) in [(2, "power-cut"), (0, "power-cut"), (1, "broken: panic")] {
            history.faults.push(Fault { name: name.into(), effect, forgotten, ..Fault::default() });
        }
        let tally = Tally::of(&history, &judge(&history));
        assert_eq!(tally.answered + tally.refused + tally.unknown, tally.operations);
        assert!(tally.watch_events > 0 && tally.checked["watch"] >= tally.watch_events);
        assert_eq!(tally.faults.len(), 1, "server failures do not count as injected faults");
        assert_eq!(tally.faults["power-cut"], Count { with_effect: 1, without: 1, effect: 2 });
        assert_eq!((tally.cuts_with_loss, tally.forgotten.pages_lost), (2, 6));
        let text = serde_json::to_string(&tally).unwrap();
        assert_eq!(serde_json::from_str::<Tally>(&text).unwrap(), tally);
    }
}
