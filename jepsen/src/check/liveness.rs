//! The `liveness` checker. After all faults are healed, the cluster must make progress, every
//! member must serve reads and writes, and all hashes must match.
//!
//! It also reports the crashes that the nemesis guard recorded. A run is inconclusive if one of its
//! fault kinds had no effect.

use std::collections::{BTreeMap, BTreeSet};

use super::finding::Finding;
use crate::history::files::{Fault, Plan};
use crate::history::op::{Member, Op, Request};
use crate::nemesis::schedule::Kind;
use crate::nemesis::{FAILURE_PREFIX, HARNESS, PROBE_KEY, SILENT, SUSPECT_PREFIX, UNSUPPORTED_PREFIX};

const SECOND: u64 = 1_000_000_000;
/// Time allowed after healing for the first successful request.
const PROGRESS_MAX: u64 = 10 * SECOND;
/// Time allowed after healing for every member to serve reads and writes, and for hashes to
/// converge. Writes get the full time because a member whose disk was full needs several seconds to
/// clear its alarm.
const FULL_RECOVERY_MAX: u64 = 30 * SECOND;
/// The key reserved for probe reads and writes after healing.
pub const RECOVERED: &str = PROBE_KEY;

/// Reports only the server failures recorded outside the client history, such as crashes.
pub fn check_server_failures(faults: &[Fault]) -> Finding {
    let mut finding = Finding::new("liveness");
    for fault in faults.iter().filter(|fault| fault.name.starts_with(FAILURE_PREFIX)) {
        finding.add_anomaly(&fault.name, format!("node {:?}: {}", fault.nodes, fault.evidence), []);
    }
    finding
}

/// Checks recovery after `plan.healed`, and the faults injected before it.
pub fn check(ops: &[Op], faults: &[Fault], plan: &Plan) -> Finding {
    let mut finding = check_server_failures(faults);
    check_suspects(&mut finding, ops, faults, plan);
    let is_harness = |fault: &&Fault| fault.name.starts_with(HARNESS);
    if let Some(failed) = faults.iter().find(is_harness) {
        // After a harness error the server may not be to blame. For example, a member may never
        // have been restarted.
        finding.undecided(format!("{} could not finish: {}", &failed.name[HARNESS.len()..], failed.evidence));
        return finding;
    }
    let answered: Vec<&Op> = ops.iter().filter(|op| op.start >= plan.healed && is_quorum_success(op)).collect();
    finding.checked += answered.len() as u64;
    let seconds = |time: u64| time.saturating_sub(plan.healed) as f64 / SECOND as f64;
    let waited = ops.iter().map(|op| op.end).max().unwrap_or(0);
    let progress = Limit { plan, name: "no-progress", time: PROGRESS_MAX, waited };
    match answered.iter().map(|op| op.end).min() {
        Some(first) => {
            let text = || {
                format!("the first successful request completed {:.1} s after all faults were healed", seconds(first))
            };
            progress.judge(&mut finding, Some(first), text);
        }
        None => progress.judge(&mut finding, None, || "no request succeeded after all faults were healed".into()),
    }
    let mut first: BTreeMap<u32, u64> = BTreeMap::new();
    for op in &answered {
        let end = first.entry(op.node).or_insert(op.end);
        *end = op.end.min(*end);
    }
    for node in 0..plan.nodes {
        let whole = Limit { plan, name: "member-silent", time: FULL_RECOVERY_MAX, waited };
        let end = first.get(&node).copied();
        whole.judge(&mut finding, end, || match end {
            Some(end) => format!("node {node} was unavailable for {:.1} s after healing", seconds(end)),
            None => format!("node {node} never became available after healing"),
        });
    }
    check_writes(&mut finding, ops, plan);
    check_hashes(&mut finding, ops, plan);
    for kind in &plan.nemeses {
        let effect: u64 = faults.iter().filter(|fault| fault.name == *kind).map(|fault| fault.effect).sum();
        if effect == 0 && !faults.iter().any(|fault| fault.name.strip_prefix(UNSUPPORTED_PREFIX) == Some(kind)) {
            finding.undecided(format!("no `{kind}` fault took effect; the run may need more time"));
        }
    }
    // The nemesis immediately retries an ineffective fault, and an effective retry is enough.
    let repeated = |fault: &Fault| {
        faults.iter().any(|other| other.name == fault.name && other.effect > 0 && other.start >= fault.end)
    };
    let unproven = faults.iter().filter(|fault| fault.evidence.is_empty() && !repeated(fault));
    unproven.for_each(|fault| {
        finding.undecided(format!("no evidence that one of the `{}` faults took effect", fault.name))
    });
    finding
}

/// Returns true if `op` succeeded and required a quorum.
fn is_quorum_success(op: &Op) -> bool {
    let is_of_one = matches!(op.request, Request::Status | Request::HashKv(_) | Request::Hold(..));
    op.reply().is_some() && !op.request.may_be_stale() && !is_of_one
}

/// Reports failures to recover from a fault when no other fault interfered. The result is unknown
/// if the test machine was overloaded.
fn check_suspects(finding: &mut Finding, ops: &[Op], faults: &[Fault], plan: &Plan) {
    for suspect in faults.iter().filter(|fault| fault.name.starts_with(SUSPECT_PREFIX)) {
        let meets = |start: u64, end: u64| start < suspect.end && end > suspect.start;
        let own = suspect.name.rsplit(' ').next().and_then(Kind::of);
        let is_in_the_way = |fault: &Fault| match Kind::of(&fault.name) {
            // A leadership transfer is too brief to explain the whole window.
            Some(Kind::MoveLeader) => false,
            Some(kind) => Some(kind) != own && kind.may_depose_leader() && meets(fault.start, fault.end),
            // A member that the harness failed to restart stays down for the rest of the run.
            None => fault.name.starts_with(HARNESS) && fault.start < suspect.end,
        };
        let is_served = |op: &Op| op.start > suspect.start && op.end < suspect.end && is_quorum_success(op);
        let is_refuted = suspect.name.starts_with(SILENT) && ops.iter().any(is_served);
        if is_refuted || faults.iter().any(is_in_the_way) {
            continue;
        }
        let text = format!("nodes {:?}: {}", suspect.nodes, suspect.evidence);
        match plan.busy.iter().any(|second| meets(second * SECOND, (second + 1) * SECOND)) {
            true => finding.undecided(format!("{}, but the test machine was overloaded: {text}", suspect.name)),
            false => finding.add_anomaly(&suspect.name, text, []),
        }
    }
}

/// A recovery deadline, measured from the time at which all faults were healed.
struct Limit<'a> {
    plan: &'a Plan,
    /// The anomaly to report if the deadline is missed.
    name: &'a str,
    time: u64,
    /// The time at which the harness stopped waiting.
    waited: u64,
}

impl Limit<'_> {
    /// Checks `end`, the recovery time if there was one. The result is unknown if the deadline
    /// would have been met without the seconds in which the test machine was overloaded.
    fn judge(&self, finding: &mut Finding, end: Option<u64>, text: impl FnOnce() -> String) {
        let Self { plan, name, time, waited } = self;
        let end = end.unwrap_or_else(|| *waited.max(&(plan.healed + time + 1)));
        if end <= plan.healed + time {
            return;
        }
        let seconds = plan.healed / SECOND..=end / SECOND;
        let busy = plan.busy.iter().filter(|second| seconds.contains(second)).count() as u64;
        match busy > 0 && end - plan.healed <= time + busy * SECOND {
            true => {
                finding.undecided(format!("{}, but the test machine was overloaded for {busy} s of that time", text()))
            }
            false => finding.add_anomaly(name, text(), []),
        }
    }
}

/// Checks that every member accepts writes again. Reads are not enough, because a cluster with an
/// alarm still serves them. Stored histories without probe writes are skipped.
fn check_writes(finding: &mut Finding, ops: &[Op], plan: &Plan) {
    let puts = |op: &&Op| op.start >= plan.healed && matches!(op.request, Request::Put(_));
    let is_asked = |op: &&Op| matches!(&op.request, Request::Put(put) if put.key == RECOVERED);
    let asked: BTreeSet<u32> = ops.iter().filter(puts).filter(is_asked).map(|op| op.node).collect();
    for node in asked {
        let puts: Vec<&Op> = ops.iter().filter(puts).filter(|op| op.node == node).collect();
        let end = puts.iter().filter(|op| op.reply().is_some()).map(|op| op.end).min();
        let waited = puts.iter().map(|op| op.end).max().unwrap_or(0);
        let seconds = |time: u64| time.saturating_sub(plan.healed) as f64 / SECOND as f64;
        Limit { plan, name: "no-writes", time: FULL_RECOVERY_MAX, waited }.judge(finding, end, || match end {
            Some(end) => format!("node {node} accepted no writes for {:.1} s after healing", seconds(end)),
            None => format!("node {node} never accepted a write after healing"),
        });
    }
}

/// Compares the members' final HashKV responses.
fn check_hashes(finding: &mut Finding, ops: &[Op], plan: &Plan) {
    let asked = ops.iter().filter(|op| matches!(op.request, Request::HashKv(_)) && op.start >= plan.healed);
    let mut last: BTreeMap<u32, &Op> = BTreeMap::new();
    for op in asked {
        let known = last.entry(op.node).or_insert(op);
        *known = if op.start > known.start { op } else { *known };
    }
    let round: Vec<Op> = last.values().map(|op| (*op).clone()).collect();
    if !equal_hashes(&round, plan.nodes as usize) && !lacks_hashes(&round) {
        let shown = round.iter().map(|op| match member(op) {
            Some(one) => {
                format!(
                    "node {}: hash {} at revision {}, compact revision {}",
                    op.node, one.hash, one.hash_revision, one.compact_revision
                )
            }
            None => format!("node {}: {}", op.node, crate::decoded::Value::of(&op.outcome)),
        });
        let answers = round.iter().filter_map(member).count();
        let (name, what) = match answers == 0 || equal_hashes(&round, answers) {
            true => ("hash-missing", "not all members returned a hash"),
            false => ("hashes-differ", "member hashes differ"),
        };
        let text = format!("{what} at the end of the run: {}", shown.collect::<Vec<_>>().join("; "));
        finding.add_anomaly(name, text, round.iter().map(|op| op.id));
    }
}

/// Returns true if no member implements `HashKV`.
pub fn lacks_hashes(round: &[Op]) -> bool {
    !round.is_empty() && round.iter().all(|op| super::support::lack(op).is_some())
}

fn member(op: &Op) -> Option<&Member> {
    op.reply().and_then(|reply| reply.member.as_deref())
}

/// Returns true if two members have different hashes at the same revision and compact revision, so
/// waiting cannot make them converge.
pub fn hashes_never_equal(round: &[Op]) -> bool {
    let mut known: BTreeMap<(i64, i64), u32> = BTreeMap::new();
    let differs =
        |one: &Member| *known.entry((one.hash_revision, one.compact_revision)).or_insert(one.hash) != one.hash;
    round.iter().filter_map(member).any(differs)
}

/// Returns true if `members` members reported the same hash, revision and compact revision.
pub fn equal_hashes(round: &[Op], members: usize) -> bool {
    let hashes: Vec<_> = round.iter().filter_map(member).collect();
    let different: BTreeSet<_> = hashes.iter().map(|one| (one.hash, one.hash_revision, one.compact_revision)).collect();
    hashes.len() == members && different.len() == 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::finding::Judgement;
    use crate::history::op::{Failure, Outcome, Reply};

    /// Builds a request to member 0 that succeeds or fails immediately at `second`.
    fn op(second: u64, request: Request, is_answered: bool) -> Op {
        let (start, end) = (second * SECOND, second * SECOND + 1);
        let member = Some(Box::new(Member::default()));
        let outcome = match is_answered {
            true => Outcome::Ok { out: Reply { member, ..Reply::default() } },
            false => Outcome::Fail { err: Failure::default() },
        };
        Op { id: second, process: 1, node: 0, start, end, request, outcome }
    }

    #[test]
    fn detects_cluster_that_serves_only_reads() {
        let judged = |key: &str, written_at: u64| {
            let puts = (21..65).map(|second| op(second, Request::put(key, "1"), second >= written_at));
            let reads = [op(21, Request::get(RECOVERED), true), op(65, Request::HashKv(1), true)];
            let plan = Plan { nodes: 1, healed: 20 * SECOND, ..Plan::default() };
            let finding = check(&puts.chain(reads).collect::<Vec<_>>(), &[], &plan);
            (finding.judgement, finding.has("no-writes"))
        };
        assert_eq!(judged(RECOVERED, 45), (Judgement::Valid, false));
        assert_eq!(judged(RECOVERED, 55), (Judgement::Invalid, true));
        assert_eq!(judged(RECOVERED, 99), (Judgement::Invalid, true));
        assert_eq!(judged("key", 99), (Judgement::Valid, false), "the history has no probe write");
    }

    #[test]
    fn ineffective_fault_is_unknown_unless_retry_takes_effect() {
        let slow = |start, effect: u64| Fault {
            name: "slow".into(),
            start,
            end: start + 1,
            evidence: if effect > 0 { "held".into() } else { String::new() },
            effect,
            ..Fault::default()
        };
        let undecided = |faults: &[Fault]| {
            let plan = Plan { nemeses: vec!["slow".into()], healed: 1, ..Plan::default() };
            check(&[], faults, &plan).undecided.len()
        };
        assert_eq!(undecided(&[slow(1, 0), slow(5, 3)]), 0);
        assert_eq!(undecided(&[slow(1, 3), slow(5, 0)]), 1);
        assert_eq!(undecided(&[slow(1, 0)]), 2, "one for the fault and one for its kind");
    }

    #[test]
    fn detects_unavailability_unless_another_fault_explains_it() {
        let fault = |name: &str, start: u64, end: u64| Fault {
            name: name.into(),
            start: start * SECOND,
            end: end * SECOND,
            ..Fault::default()
        };
        let judged = |other: Fault, busy: &[u64], ops: &[Op]| {
            let faults = [fault("kill", 10, 40), fault("suspect: silent after kill", 20, 40), other];
            let (mut finding, plan) = (Finding::new("liveness"), Plan { busy: busy.to_vec(), ..Plan::default() });
            check_suspects(&mut finding, ops, &faults, &plan);
            finding.judgement
        };
        let compact = || fault("compact", 25, 26);
        assert_eq!(judged(compact(), &[10, 50], &[]), Judgement::Invalid);
        assert_eq!(judged(compact(), &[30], &[]), Judgement::Unknown);
        assert_eq!(judged(compact(), &[], &[op(30, Request::get("key"), true)]), Judgement::Valid);
        assert_eq!(judged(compact(), &[], &[op(30, Request::Status, true)]), Judgement::Invalid);
        assert_eq!(judged(fault("move-leader", 25, 26), &[], &[]), Judgement::Invalid);
        assert_eq!(judged(fault("partition", 35, 60), &[], &[]), Judgement::Valid);
        assert_eq!(judged(fault("partition", 45, 60), &[], &[]), Judgement::Invalid);
        assert_eq!(judged(fault(&format!("{HARNESS}power-cut"), 5, 6), &[], &[]), Judgement::Valid);
    }

    #[test]
    fn harness_error_makes_unavailability_unknown() {
        let plan = Plan { nodes: 1, healed: 1, ..Plan::default() };
        assert_eq!(check(&[], &[], &plan).judgement, Judgement::Invalid);
        let failed = Fault { name: format!("{HARNESS}power-cut"), evidence: "in use".into(), ..Fault::default() };
        assert_eq!(check(&[], &[failed], &plan).judgement, Judgement::Unknown);
    }

    #[test]
    fn overloaded_seconds_do_not_count_toward_deadline() {
        let judged = |busy: std::ops::Range<u64>, end: Option<u64>| {
            let plan = Plan { healed: 20 * SECOND, busy: busy.collect(), ..Plan::default() };
            let mut finding = Finding::new("liveness");
            let limit = Limit { plan: &plan, name: "no-progress", time: PROGRESS_MAX, waited: 60 * SECOND };
            limit.judge(&mut finding, end.map(|end| end * SECOND), String::new);
            finding.judgement
        };
        assert_eq!(judged(0..0, Some(30)), Judgement::Valid);
        assert_eq!(judged(0..0, Some(35)), Judgement::Invalid);
        assert_eq!(judged(22..30, Some(35)), Judgement::Unknown);
        assert_eq!(judged(22..24, Some(35)), Judgement::Invalid, "the other 13 s exceed the deadline");
        assert_eq!(judged(0..20, Some(35)), Judgement::Invalid, "the overload ended before healing");
        assert_eq!(judged(20..30, None), Judgement::Invalid);
        assert_eq!(judged(20..60, None), Judgement::Unknown);
    }
}
