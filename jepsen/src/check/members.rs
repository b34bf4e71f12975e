//! The `members` checker. Each term has at most one leader, a running member's term, revision and
//! applied index never decrease, and hashes match at equal revisions.

use std::collections::{BTreeMap, HashMap};

use super::finding::Finding;
use crate::history::files::Fault;
use crate::history::op::{Member, Op, Reply, Request};

/// Faults that restart a member. Its applied index and revision may then be lower until it catches
/// up.
const RESTARTING_FAULTS: [&str; 15] = [
    "kill",
    "power",
    "rolling",
    "disk-full",
    "sync-error",
    "member",
    "ghost",
    "impostor",
    "broken",
    "spare",
    "priority",
    "no-connect",
    "slow-resolver",
    "hung-disk",
    "blocked-log",
];

/// Checks all Status and HashKV responses.
pub fn check(ops: &[Op], faults: &[Fault]) -> Finding {
    let mut finding = Finding::new("members");
    let mut leaders: HashMap<u64, (&str, u64)> = HashMap::new();
    let mut hashes: HashMap<(i64, i64), (u32, u64)> = HashMap::new();
    let mut before: BTreeMap<u32, (&Op, &Reply, &Member)> = BTreeMap::new();
    let mut samples: Vec<&Op> =
        ops.iter().filter(|op| matches!(op.request, Request::Status | Request::HashKv(_))).collect();
    samples.sort_by_key(|op| op.start);
    for op in samples {
        let Some((reply, member)) = op.reply().and_then(|reply| Some((reply, reply.member.as_deref()?))) else {
            continue;
        };
        // A server without Raft has no terms.
        finding.checked += u64::from(member.term > 0 || matches!(op.request, Request::HashKv(_)));
        if let Request::HashKv(_) = op.request {
            let at = (member.hash_revision, member.compact_revision);
            let (hash, other) = *hashes.entry(at).or_insert((member.hash, op.id));
            if hash != member.hash {
                let text = format!(
                    "hashes differ at revision {} (compact revision {}): {hash} and {}",
                    at.0, at.1, member.hash
                );
                finding.add_anomaly("hash-differs", text, [other, op.id]);
            }
            continue;
        }
        // etcd reports a new leader immediately, but the new term only after applying an entry from
        // it. So trust a member's claim to lead only if two samples agree and it applied an entry
        // between them.
        let surely = before.get(&op.node).is_some_and(|(.., old)| {
            (old.term, &old.leader) == (member.term, &member.leader) && old.applied < member.applied
        });
        if member.leader == member.member && surely {
            let (leader, other) = *leaders.entry(member.term).or_insert((&member.leader, op.id));
            if leader != member.leader {
                let text = format!("term {} has two leaders: {leader} and {}", member.term, member.leader);
                finding.add_anomaly("two-leaders", text, [other, op.id]);
            }
        }
        if let Some((earlier, old_reply, old)) = before.get(&op.node).filter(|(earlier, ..)| earlier.end < op.start) {
            let ended = faults.iter().any(|fault| {
                let hit =
                    fault.nodes.contains(&op.node) && RESTARTING_FAULTS.iter().any(|name| fault.name.starts_with(name));
                hit && fault.start <= op.end && fault.end >= earlier.start
            });
            let wiped = faults.iter().any(|fault| {
                matches!(fault.name.as_str(), "member" | "ghost")
                    && fault.nodes.contains(&op.node)
                    && fault.start <= op.end
                    && fault.end >= earlier.start
            });
            // While a spare runs, a partition can get any member replaced, not only the target.
            let replaced = member.member != old.member
                && faults.iter().any(|fault| {
                    let hit = fault.name == "spare" || (fault.name == "wipe" && fault.nodes.contains(&op.node));
                    hit && fault.start <= op.end && fault.end >= earlier.start
                });
            let went_back = match () {
                // A new member has replaced the old one under the same name.
                () if wiped || replaced => None,
                () if member.term < old.term => Some(format!("term regressed to {} from {}", member.term, old.term)),
                () if ended => None,
                () if reply.rev < old_reply.rev => {
                    Some(format!("revision regressed to {} from {}", reply.rev, old_reply.rev))
                }
                () if member.applied < old.applied => {
                    Some(format!("applied index regressed to {} from {}", member.applied, old.applied))
                }
                () => None,
            };
            if let Some(text) = went_back {
                finding.add_anomaly("went-back", format!("node {}: {text}", op.node), [earlier.id, op.id]);
            }
        }
        before.insert(op.node, (op, reply, member));
    }
    finding
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::op::Outcome;

    #[test]
    fn wiped_member_may_regress_only_under_a_new_id() {
        let status = |id: u64, member: &str, term: u64| {
            let member = Some(Box::new(Member { member: member.into(), term, ..Member::default() }));
            let outcome = Outcome::Ok { out: Reply { member, ..Reply::default() } };
            Op { id, process: 1, node: 0, start: 10 * id, end: 10 * id + 1, request: Request::Status, outcome }
        };
        let anomalies = |name: &str, target: u32, member: &str| {
            let fault = Fault { name: name.into(), nodes: vec![target], start: 12, end: 18, ..Fault::default() };
            check(&[status(1, "7", 5), status(2, member, 0)], &[fault]).anomalies.len()
        };
        assert_eq!([anomalies("wipe", 0, "8"), anomalies("spare", 1, "8")], [0, 0]);
        assert_eq!([anomalies("wipe", 0, "7"), anomalies("wipe", 1, "8"), anomalies("kill", 0, "8")], [1, 1, 1]);
    }
}
