//! The `calm` checker: detects spurious elections. The term may change only after a fault that can
//! depose the leader, or when the test machine was too overloaded to deliver heartbeats. Client
//! load, maintenance requests and unauthenticated peers must not cause an election.

use std::collections::BTreeMap;

use super::finding::Finding;
use crate::history::files::{Fault, Plan};
use crate::history::op::{Op, Request};
use crate::nemesis::SUSPECT_PREFIX;
use crate::nemesis::schedule::Kind;

const SECOND: u64 = 1_000_000_000;
/// Grace period after a fault is healed, because a rejoining member may force an election.
const GRACE_PERIOD: u64 = 10 * SECOND;
/// Grace period after a second in which the test machine was overloaded.
const OVERLOAD_GRACE_PERIOD: u64 = 3 * SECOND;

/// Checks the terms in the members' Status responses.
pub fn check(ops: &[Op], faults: &[Fault], plan: &Plan) -> Finding {
    let mut finding = Finding::new("calm");
    let mut terms: BTreeMap<u32, (&Op, u64)> = BTreeMap::new();
    let mut samples: Vec<&Op> = ops.iter().filter(|op| matches!(op.request, Request::Status)).collect();
    samples.sort_by_key(|op| op.start);
    let is_reason = |fault: &&Fault| {
        !fault.name.starts_with(SUSPECT_PREFIX) && Kind::of(&fault.name).is_none_or(Kind::may_depose_leader)
    };
    for op in samples {
        let Some(term) = op.reply().and_then(|reply| Some(reply.member.as_ref()?.term)) else { continue };
        // A server without Raft has no terms.
        finding.checked += u64::from(term > 0);
        let Some((before, old)) = terms.insert(op.node, (op, term)) else { continue };
        if term <= old {
            continue;
        }
        let (from, to) = (before.start, op.end);
        let by_fault = faults
            .iter()
            .filter(is_reason)
            .any(|fault| fault.start <= to && fault.end.saturating_add(GRACE_PERIOD) >= from);
        let by_busyness = plan
            .busy
            .iter()
            .any(|second| second * SECOND <= to && (second + 1) * SECOND + OVERLOAD_GRACE_PERIOD >= from);
        if !by_fault && !by_busyness {
            let attacks = faults.iter().filter(|fault| fault.start <= to && fault.end >= from);
            let names: Vec<&str> = attacks.map(|fault| fault.name.as_str()).collect();
            let text = format!(
                "node {}: unexpected election, term {old} to {term}; active faults: [{}]",
                op.node,
                names.join(", ")
            );
            finding.add_anomaly("term-changed", text, [before.id, op.id]);
        }
    }
    finding
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::finding::Judgement;
    use crate::history::op::{Member, Outcome, Reply};

    fn status(id: u64, second: u64, term: u64) -> Op {
        let member = Some(Box::new(Member { term, ..Member::default() }));
        let outcome = Outcome::Ok { out: Reply { member, ..Reply::default() } };
        let (start, end) = (second * SECOND, second * SECOND + 1);
        Op { id, process: 1, node: 0, start, end, request: Request::Status, outcome }
    }

    #[test]
    fn term_change_requires_disruptive_fault_or_overload() {
        let judged = |name: &str, busy: &[u64]| {
            let fault =
                Fault { name: name.into(), start: 99 * SECOND, end: 100 * SECOND, effect: 1, ..Fault::default() };
            let plan = Plan { busy: busy.to_vec(), ..Plan::default() };
            check(&[status(1, 100, 2), status(2, 101, 3)], &[fault], &plan).judgement
        };
        assert_eq!(judged("pause", &[]), Judgement::Valid);
        assert_eq!(judged("stranger", &[]), Judgement::Invalid);
        assert_eq!(judged("compact", &[]), Judgement::Invalid);
        assert_eq!(judged("compact", &[99]), Judgement::Valid);
        assert_eq!(judged("compact", &[50]), Judgement::Invalid);
    }
}
