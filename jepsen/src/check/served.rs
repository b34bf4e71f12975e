//! The `served` checker: hostile clients must not starve normal ones. Latency during an attack is
//! compared with a baseline from the same run, so a slow test machine does not cause false
//! positives.

use std::collections::BTreeSet;

use super::finding::Finding;
use crate::history::files::{Fault, Plan};
use crate::history::op::{Op, Request};
use crate::nemesis::SUSPECT_PREFIX;
use crate::nemesis::schedule::Kind;

const MILLISECOND: u64 = 1_000_000;
const SECOND: u64 = 1000 * MILLISECOND;
/// Process IDs from this value up belong to status samplers, watchers and final reads.
const CLIENT_PROCESS_LIMIT: u32 = 10_000;
/// Time after a fault during which it may still delay responses.
const GRACE_PERIOD: u64 = 5 * SECOND;
/// The latency quantile that is compared.
const QUANTILE: f64 = 0.9;
/// Maximum allowed slowdown relative to the baseline.
const SLOWDOWN_MAX: u64 = 10;
/// Latency up to this value is always acceptable.
const ACCEPTABLE_LATENCY: u64 = SECOND;
/// Minimum sample size for computing the quantile.
const REQUESTS_MIN: usize = 20;
/// Minimum sample size if every request is slow. It is lower because blocked clients send few
/// requests.
const STUCK_MIN: usize = 5;

/// Checks the latency of requests that need a quorum.
pub fn check(ops: &[Op], faults: &[Fault], plan: &Plan) -> Finding {
    let mut finding = Finding::new("served");
    let is_hostile = |fault: &&Fault| Kind::of(&fault.name).is_some_and(Kind::is_hostile_client);
    let excuses = |fault: &&Fault| {
        !fault.name.starts_with(SUSPECT_PREFIX) && Kind::of(&fault.name).is_none_or(Kind::may_depose_leader)
    };
    let meets = |op: &Op, from: u64, to: u64| op.start < to && op.end > from;
    let is_asked = |op: &&Op| {
        let asks = !op.request.may_be_stale() && !matches!(op.request, Request::Status | Request::HashKv(_));
        op.process < CLIENT_PROCESS_LIMIT && asks && !op.is_rejected() && !matches!(op.request, Request::Hold(..))
    };
    let is_excused = |op: &&Op| {
        let by_fault = |fault: &Fault| meets(op, fault.start, fault.end.saturating_add(GRACE_PERIOD));
        let by_busyness = |second: &u64| meets(op, second * SECOND, (second + 1) * SECOND);
        faults.iter().filter(excuses).any(by_fault) || plan.busy.iter().any(by_busyness)
    };
    let judged: Vec<&Op> = ops.iter().filter(is_asked).filter(|op| !is_excused(op)).collect();
    let quiet = judged.iter().filter(|op| {
        !faults.iter().filter(is_hostile).any(|fault| meets(op, fault.start, fault.end.saturating_add(GRACE_PERIOD)))
    });
    let Some(usual) = percentile(quiet.copied()) else { return finding };
    for attack in faults.iter().filter(is_hostile) {
        let meanwhile = judged.iter().copied().filter(|op| meets(op, attack.start, attack.end));
        finding.checked += meanwhile.clone().count() as u64;
        // A starved member responds to few requests, so the other members would hide it.
        let members: BTreeSet<u32> = meanwhile.clone().map(|op| op.node).collect();
        let by_member = members.iter().map(|&member| latency(meanwhile.clone().filter(move |op| op.node == member)));
        let Some(time) = by_member.chain([latency(meanwhile.clone())]).flatten().max() else { continue };
        if time > ACCEPTABLE_LATENCY.max(SLOWDOWN_MAX * usual) {
            let [time, usual] = [time, usual].map(|time| time / MILLISECOND);
            let text =
                format!("p90 latency was {time} ms or more, against a baseline of {usual} ms: {}", attack.evidence);
            finding.add_anomaly("starved", text, []);
        }
    }
    finding
}

fn latency<'a>(ops: impl Iterator<Item = &'a Op> + Clone) -> Option<u64> {
    percentile(ops.clone()).or_else(|| shortest(ops))
}

/// Returns the [`QUANTILE`] quantile of the latencies, or `None` if there are too few.
fn percentile<'a>(ops: impl Iterator<Item = &'a Op>) -> Option<u64> {
    let mut times: Vec<u64> = ops.map(|op| op.end - op.start).collect();
    times.sort_unstable();
    (times.len() >= REQUESTS_MIN).then(|| times[(times.len() as f64 * QUANTILE) as usize])
}

/// Returns the minimum latency, as a fallback for samples too small for a quantile.
fn shortest<'a>(ops: impl Iterator<Item = &'a Op>) -> Option<u64> {
    let times: Vec<u64> = ops.map(|op| op.end - op.start).collect();
    times.iter().copied().min().filter(|_| times.len() >= STUCK_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::finding::Judgement;
    use crate::history::op::{Outcome, Reply};

    /// Builds `count` sequential requests that each take `milliseconds`.
    fn requests(from: u64, count: u64, milliseconds: u64) -> impl Iterator<Item = Op> {
        (0..count).map(move |number| {
            let start = from + number * milliseconds * MILLISECOND;
            let end = start + milliseconds * MILLISECOND;
            let outcome = Outcome::Ok { out: Reply::default() };
            Op { id: start, process: 1, node: 0, start, end, request: Request::get("key"), outcome }
        })
    }

    fn judged(milliseconds: u64, other: &str, busy: &[u64]) -> Judgement {
        let attacked = 100 * SECOND;
        let ops: Vec<Op> = requests(0, 100, 10).chain(requests(attacked, 30, milliseconds)).collect();
        let fault = |name: &str| Fault { name: name.into(), start: attacked, end: 200 * SECOND, ..Fault::default() };
        let plan = Plan { busy: busy.to_vec(), ..Plan::default() };
        check(&ops, &[fault("long-work"), fault(other)], &plan).judgement
    }

    #[test]
    fn attack_may_slow_clients_only_within_limit() {
        assert_eq!(judged(100, "compact", &[]), Judgement::Valid);
        assert_eq!(judged(1100, "compact", &[]), Judgement::Invalid);
        let always: Vec<u64> = (100..200).collect();
        assert_eq!(judged(1100, "compact", &always), Judgement::Valid);
        assert_eq!(judged(1100, "pause", &[]), Judgement::Valid);
    }

    #[test]
    fn fast_members_do_not_hide_a_starved_one() {
        let attacked = 100 * SECOND;
        let starved = requests(attacked, 6, 3000).map(|op| Op { node: 1, process: 2, ..op });
        let ops: Vec<Op> = requests(0, 100, 10).chain(requests(attacked, 1000, 10)).chain(starved).collect();
        let attack = Fault { name: "flood".into(), start: attacked, end: 200 * SECOND, ..Fault::default() };
        assert_eq!(check(&ops, &[attack], &Plan::default()).judgement, Judgement::Invalid);
    }

    #[test]
    fn detects_blocked_clients_from_few_requests() {
        let judged = |count: u64, milliseconds: u64| {
            let attacked = 100 * SECOND;
            let ops: Vec<Op> = requests(0, 100, 10).chain(requests(attacked, count, milliseconds)).collect();
            let attack = Fault { name: "flood".into(), start: attacked, end: 200 * SECOND, ..Fault::default() };
            check(&ops, &[attack], &Plan::default()).judgement
        };
        assert_eq!(judged(6, 3000), Judgement::Invalid);
        assert_eq!(judged(6, 100), Judgement::Valid);
        assert_eq!(judged(3, 3000), Judgement::Valid, "too few samples");
    }
}
