//! The `permissions` checker: authorization must be linearizable. Once a permission change is
//! acknowledged, every member must enforce it.
//!
//! Each key prefix has one administrator, which makes its changes sequentially. A guest request
//! therefore observes the first n changes. n is at least the number acknowledged before its
//! invocation, and at least the n of any request that had completed by then. It is at most the
//! number invoked before its completion. Some n in that range must explain the result. Choosing the
//! smallest is exact, because it constrains later requests the least.

use std::collections::{BTreeMap, BTreeSet};

use super::finding::Finding;
use crate::history::op::{Op, Outcome, Request, Rights};
use crate::workload::permissions::{is_guest, needs};

/// The only gRPC status code that reveals an authorization decision.
const DENIED: &str = "PermissionDenied";

/// The history of one key prefix.
#[derive(Default)]
struct PrefixPermissions<'a> {
    /// The permission changes that were not rejected, with the resulting guest rights.
    changes: Vec<(&'a Op, Rights)>,
    /// The guest requests, with the rights they require and whether they were allowed.
    tries: Vec<(&'a Op, Rights, bool)>,
}

/// Checks that each guest request was allowed or denied correctly.
pub fn check(ops: &[Op]) -> Finding {
    let mut finding = Finding::new("permissions");
    let mut prefixes: BTreeMap<&str, PrefixPermissions<'_>> = BTreeMap::new();
    for op in ops {
        if let Request::Permit(prefix, rights) = &op.request {
            if !op.is_rejected() {
                prefixes.entry(prefix.as_str()).or_default().changes.push((op, *rights));
            }
            continue;
        }
        let is_let_in = match &op.outcome {
            Outcome::Ok { .. } => true,
            Outcome::Fail { err } if err.code == DENIED => false,
            Outcome::Fail { .. } | Outcome::Info { .. } => continue,
        };
        if let Some((prefix, needed)) = needs(&op.request).filter(|_| is_guest(op.process)) {
            prefixes.entry(prefix).or_default().tries.push((op, needed, is_let_in));
        }
    }
    prefixes.into_values().for_each(|prefix| prefix.judge(&mut finding));
    finding
}

impl PrefixPermissions<'_> {
    fn judge(mut self, finding: &mut Finding) {
        self.changes.sort_by_key(|(op, _)| op.start);
        self.tries.sort_by_key(|(op, ..)| op.start);
        // A guest starts with no rights.
        let rights_after = |seen: usize| seen.checked_sub(1).map(|last| self.changes[last].1).unwrap_or_default();
        // `running` holds in-flight requests as (completion time, changes observed). `known` is the
        // most changes that any completed request observed.
        let mut running: BTreeSet<(u64, usize)> = BTreeSet::new();
        let mut known = 0;
        for (op, needed, is_let_in) in &self.tries {
            finding.checked += 1;
            while let Some((_, seen)) = running.first().copied().filter(|(end, _)| *end < op.start) {
                running.pop_first();
                known = known.max(seen);
            }
            // The last change may be indeterminate, and can then take effect at any time or never.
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
            finding.add_anomaly(name, text, last.into_iter().chain([op.id]));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::op::{Failure, Reply};

    const READS: Rights = Rights { reads: true, writes: false };

    /// Builds a request from the administrator (process 0) or a guest. `error` is the status code
    /// of a failure.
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

    /// Returns the anomalies in `tries`, given that read access is granted during 10..20 and
    /// revoked during 30..40.
    fn anomalies_in(tries: &[Op]) -> Vec<String> {
        let changes = [permit((10, 20), READS, None), permit((30, 40), Rights::default(), None)];
        let ops: Vec<Op> = changes.into_iter().chain(tries.iter().cloned()).collect();
        check(&ops).anomalies.into_iter().map(|anomaly| anomaly.name).collect()
    }

    #[test]
    fn permission_applies_between_grant_and_revoke() {
        let denied = Some(DENIED);
        let cases = [
            ((1, 9), false, true),
            ((12, 15), true, true),
            ((21, 29), true, false),
            ((35, 50), true, true),
            ((41, 50), false, true),
        ];
        for (times, may_be_let_in, may_be_denied) in cases {
            assert_eq!(anomalies_in(&[get(times, None)]).is_empty(), may_be_let_in, "{times:?}");
            assert_eq!(anomalies_in(&[get(times, denied)]).is_empty(), may_be_denied, "{times:?}");
        }
        assert_eq!(anomalies_in(&[get((41, 50), None)]), ["let-in"]);
        assert_eq!(anomalies_in(&[get((21, 29), denied)]), ["turned-away"]);
        assert!(
            anomalies_in(&[get((21, 29), Some("Unauthenticated"))]).is_empty(),
            "a token error is not an authorization decision"
        );
        let write = op(1, (21, 29), Request::put("door/0/0/1", "x"), None);
        assert_eq!(anomalies_in(&[write]), ["let-in"], "the guest has only read access");
    }

    #[test]
    fn observed_revocation_applies_to_later_requests() {
        let denied = Some(DENIED);
        assert_eq!(anomalies_in(&[get((31, 33), denied), get((34, 36), None)]), ["let-in"]);
        assert!(anomalies_in(&[get((31, 33), None), get((34, 36), denied)]).is_empty());
        assert!(anomalies_in(&[get((31, 35), denied), get((34, 36), None)]).is_empty(), "the requests are concurrent");
    }

    #[test]
    fn indeterminate_change_may_apply_at_any_time() {
        let judged = |error, tried| {
            let ops = [permit((10, 20), READS, None), permit((30, 40), Rights::default(), error), get((90, 91), tried)];
            check(&ops).anomaly_count
        };
        assert_eq!((judged(Some("deadline"), None), judged(Some("deadline"), Some(DENIED))), (0, 0));
        assert_eq!((judged(Some("Unavailable"), None), judged(Some("Unavailable"), Some(DENIED))), (0, 1));
    }
}
