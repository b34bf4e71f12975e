//! Permissions: guests are let in to what they may do, and to nothing else, from the answer to a change on, whichever
//! member they ask.
//!
//! A door has one keeper, who changes one thing after the other. So a guest's request has seen the first so many of his
//! changes: no fewer than were answered before it began, nor than a request had seen that had ended by then, and no more
//! than were begun before it ended. One of these numbers has to explain what he was told. That is exact when each takes the
//! smallest, which leaves the others most to choose from.

use std::collections::{BTreeMap, BTreeSet};

use super::finding::Finding;
use crate::history::op::{Op, Outcome, Request, Rights};
use crate::workload::permissions::{is_guest, needs};

/// The code of a refusal that speaks of permissions. All others say nothing of them.
const DENIED: &str = "PermissionDenied";

/// What happened at one door.
#[derive(Default)]
struct Door<'a> {
    /// The keeper's changes, but for refused ones, and what guests may do since.
    changes: Vec<(&'a Op, Rights)>,
    /// What guests asked for, what that takes, and whether they were let in.
    tries: Vec<(&'a Op, Rights, bool)>,
}

/// Judges what guests were answered and what they were denied.
pub fn check(ops: &[Op]) -> Finding {
    let mut finding = Finding::new("permissions");
    let mut doors: BTreeMap<&str, Door<'_>> = BTreeMap::new();
    for op in ops {
        if let Request::Permit(door, rights) = &op.request {
            if !op.is_refused() {
                doors.entry(door.as_str()).or_default().changes.push((op, *rights));
            }
            continue;
        }
        let is_let_in = match &op.outcome {
            Outcome::Ok { .. } => true,
            Outcome::Fail { err } if err.code == DENIED => false,
            Outcome::Fail { .. } | Outcome::Info { .. } => continue,
        };
        if let Some((door, needed)) = needs(&op.request).filter(|_| is_guest(op.process)) {
            doors.entry(door).or_default().tries.push((op, needed, is_let_in));
        }
    }
    doors.into_values().for_each(|door| door.judge(&mut finding));
    finding
}

impl Door<'_> {
    fn judge(mut self, finding: &mut Finding) {
        self.changes.sort_by_key(|(op, _)| op.start);
        self.tries.sort_by_key(|(op, ..)| op.start);
        // At first a guest may do nothing.
        let rights_after = |seen: usize| seen.checked_sub(1).map(|last| self.changes[last].1).unwrap_or_default();
        // Tries that are under way, by their end, with what they had seen; and the most that those had that are over.
        let mut running: BTreeSet<(u64, usize)> = BTreeSet::new();
        let mut known = 0;
        for (op, needed, is_let_in) in &self.tries {
            finding.checked += 1;
            while let Some((_, seen)) = running.first().copied().filter(|(end, _)| *end < op.start) {
                running.pop_first();
                known = known.max(seen);
            }
            // The last change may have no answer: it happens any time, or never.
            let answered =
                self.changes.partition_point(|(change, _)| change.reply().is_some() && change.end < op.start);
            let begun = self.changes.partition_point(|(change, _)| change.start <= op.end);
            let least = known.max(answered);
            if let Some(seen) = (least..=begun).find(|seen| rights_after(*seen).cover(*needed) == *is_let_in) {
                running.insert((op.end, seen));
                continue;
            }
            let (name, told) = if *is_let_in { ("let-in", "allowed") } else { ("turned-away", "denied") };
            let text = format!(
                "{} on node {} requires {needed:?} and was {told}, but the guest role had {:?}",
                op.request.name(),
                op.node,
                rights_after(least)
            );
            let last = least.checked_sub(1).map(|last| self.changes[last].0.id);
            finding.wrong(name, text, last.into_iter().chain([op.id]));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::op::{Failure, Reply};

    const READS: Rights = Rights { reads: true, writes: false };

    /// A request of the keeper (0) or of a guest; an error's code instead of an answer.
    fn op(process: u32, (start, end): (u64, u64), request: Request, error: Option<&str>) -> Op {
        let outcome = match error {
            None => Outcome::Ok { out: Reply::default() },
            Some("deadline") => Outcome::Info { err: Failure::default() },
            Some(code) => Outcome::Fail { err: Failure { code: code.into(), ..Failure::default() } },
        };
        Op { id: start, process, node: 0, start, end, request, outcome }
    }

    fn permit(times: (u64, u64), rights: Rights, error: Option<&str>) -> Op {
        op(0, times, Request::Permit("door/0/0/".into(), rights), error)
    }

    fn get(times: (u64, u64), error: Option<&str>) -> Op {
        op(1, times, Request::get("door/0/0/1"), error)
    }

    /// What is wrong when guests may read from 10 to 20 on, and no more from 30 to 40 on.
    fn wrong(tries: &[Op]) -> Vec<String> {
        let changes = [permit((10, 20), READS, None), permit((30, 40), Rights::default(), None)];
        let ops: Vec<Op> = changes.into_iter().chain(tries.iter().cloned()).collect();
        check(&ops).anomalies.into_iter().map(|anomaly| anomaly.name).collect()
    }

    #[test]
    fn a_permission_counts_from_one_answer_to_the_other() {
        let denied = Some(DENIED);
        let cases = [
            ((1, 9), false, true),
            ((12, 15), true, true),
            ((21, 29), true, false),
            ((35, 50), true, true),
            ((41, 50), false, true),
        ];
        for (times, may_be_let_in, may_be_denied) in cases {
            assert_eq!(wrong(&[get(times, None)]).is_empty(), may_be_let_in, "{times:?}");
            assert_eq!(wrong(&[get(times, denied)]).is_empty(), may_be_denied, "{times:?}");
        }
        assert_eq!(wrong(&[get((41, 50), None)]), ["let-in"]);
        assert_eq!(wrong(&[get((21, 29), denied)]), ["turned-away"]);
        assert!(
            wrong(&[get((21, 29), Some("Unauthenticated"))]).is_empty(),
            "a token error is not an authorization decision"
        );
        let write = op(1, (21, 29), Request::put("door/0/0/1", "x"), None);
        assert_eq!(wrong(&[write]), ["let-in"], "the guest has only read access");
    }

    #[test]
    fn who_asks_after_one_who_was_turned_away_is_turned_away_too() {
        let denied = Some(DENIED);
        assert_eq!(wrong(&[get((31, 33), denied), get((34, 36), None)]), ["let-in"]);
        assert!(wrong(&[get((31, 33), None), get((34, 36), denied)]).is_empty());
        assert!(wrong(&[get((31, 35), denied), get((34, 36), None)]).is_empty(), "the requests are concurrent");
    }

    #[test]
    fn a_change_without_an_answer_may_happen_any_time() {
        let judged = |error, tried| {
            let ops = [permit((10, 20), READS, None), permit((30, 40), Rights::default(), error), get((90, 91), tried)];
            check(&ops).anomaly_count
        };
        assert_eq!((judged(Some("deadline"), None), judged(Some("deadline"), Some(DENIED))), (0, 0));
        assert_eq!((judged(Some("Unavailable"), None), judged(Some("Unavailable"), Some(DENIED))), (0, 1));
    }
}
