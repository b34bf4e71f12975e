//! The `lease` checker. A lease must expire neither early nor very late, its keys must be deleted
//! in one revision, and its remaining TTL must decrease between keep-alives.
//!
//! All times come from the client's clock. A lease lasts at least its TTL from the invocation of
//! its last acknowledged renewal. An event happened before a watch delivered it, and before any
//! response at the same or a later revision.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::finding::Finding;
use super::visible::Visible;
use crate::history::files::Fault;
use crate::history::op::{Op, Reply, Request};
use crate::history::store::Store;
use crate::history::stream::Log;

const SECOND: u64 = 1_000_000_000;
/// Allowed expiry delay in the absence of faults. etcd checks for expiry every 500 ms and
/// rate-limits revocations.
const EXPIRY_DELAY_MAX: u64 = 3 * SECOND;
/// A lease that outlives its latest possible expiry by this much is considered immortal.
const NEVER_EXPIRED_AFTER: u64 = 10 * SECOND;
/// A write slower than this is assumed to have waited for a stalled disk.
const SLOW: u64 = SECOND;
/// Servers report TTLs in whole seconds.
const RESOLUTION: i64 = 1;

/// The observed lifetime of one lease.
#[derive(Default)]
struct LeaseLifetime<'a> {
    ttl: i64,
    granted: Option<&'a Op>,
    /// Invocation and completion times of acknowledged grants and keep-alives.
    renewals: Vec<(u64, u64)>,
    /// True if an indeterminate keep-alive may have extended the lease.
    may_be_renewed: bool,
    /// Completion time of the last request that may have renewed the lease.
    asked: u64,
    revokes: Vec<&'a Op>,
    /// The earliest time by which the lease was known to be gone, from the deletion of its keys, a
    /// revoke or a TTL response.
    gone: Option<u64>,
}

impl LeaseLifetime<'_> {
    /// Returns the earliest time at which the lease may expire.
    fn earliest_expiry(&self) -> u64 {
        self.renewals.iter().map(|(start, _)| start + self.ttl as u64 * SECOND).max().unwrap_or(0)
    }

    /// Returns the time by which the lease must expire, excluding the allowed delay.
    fn latest_expiry(&self) -> Option<u64> {
        let last = self.renewals.iter().map(|(_, end)| end + self.ttl as u64 * SECOND).max()?;
        (!self.may_be_renewed).then_some(last)
    }

    fn is_gone_by(&mut self, moment: u64) {
        self.gone = Some(self.gone.map_or(moment, |gone| gone.min(moment)));
    }

    fn revoked_before(&self, moment: u64) -> bool {
        self.revokes.iter().any(|op| !op.is_rejected() && op.start <= moment)
    }
}

/// Checks every lease in the history.
pub fn check(ops: &[Op], log: &Log, faults: &[Fault]) -> Finding {
    let store = Store::of(log);
    let faults = [faults, &leader_changes(ops)].concat();
    let mut run = Run { finding: Finding::new("lease"), lifetimes: lifetimes(ops), ops, log, store, faults: &faults };
    run.check_expiries();
    run.check_orphaned_keys();
    run.check_overdue_keys();
    run.check_revokes();
    run.check_responses();
    run.finding
}

/// Returns implicit fault windows: periods in which a member had no leader or saw a leader change,
/// for any reason, including overload. A new leader may reset every lease to its full TTL.
fn leader_changes(ops: &[Op]) -> Vec<Fault> {
    let mut last: HashMap<u32, (&Op, bool, (u64, &str))> = HashMap::new();
    let mut times = Vec::new();
    for op in ops.iter().filter(|op| matches!(op.request, Request::Status)) {
        let Some(member) = op.reply().and_then(|reply| reply.member.as_deref()) else { continue };
        let (is_led, leader) = (member.leader != "0", (member.term, member.leader.as_str()));
        if let Some((before, was_led, old)) = last.insert(op.node, (op, is_led, leader))
            && !(was_led && is_led && old == leader)
        {
            let (name, nodes) = ("no leader".to_owned(), vec![op.node]);
            times.push(Fault { name, nodes, start: before.start, end: op.end, ..Fault::default() });
        }
    }
    // A slow write indicates a disk stall, which also delays lease expiry.
    let writes = |op: &&Op| matches!(op.request, Request::Put(_) | Request::Grant(..) | Request::Revoke(_));
    for op in ops.iter().filter(writes).filter(|op| op.end - op.start > SLOW) {
        times.push(Fault { name: "slow disk".to_owned(), start: op.start, end: op.end, ..Fault::default() });
    }
    times
}

fn lifetimes(ops: &[Op]) -> BTreeMap<i64, LeaseLifetime<'_>> {
    let mut lifetimes: BTreeMap<i64, LeaseLifetime> = BTreeMap::new();
    for op in ops {
        if let Request::Grant(id, _) | Request::KeepAlive(id) = &op.request
            && !op.is_rejected()
        {
            let lifetime = lifetimes.entry(*id).or_default();
            lifetime.asked = lifetime.asked.max(op.end);
        }
        match (&op.request, op.reply()) {
            (Request::Grant(id, _), Some(reply)) => {
                let lifetime = lifetimes.entry(*id).or_default();
                lifetime.ttl = reply.ttl;
                lifetime.granted = Some(op);
                lifetime.renewals.push((op.start, op.end));
            }
            (Request::KeepAlive(id), Some(reply)) if reply.ttl > 0 => {
                lifetimes.entry(*id).or_default().renewals.push((op.start, op.end));
            }
            (Request::KeepAlive(id), None) if op.is_unknown() => {
                lifetimes.entry(*id).or_default().may_be_renewed = true
            }
            (Request::Revoke(id), _) => lifetimes.entry(*id).or_default().revokes.push(op),
            _ => {}
        }
    }
    lifetimes.retain(|_, lifetime| lifetime.granted.is_some());
    lifetimes
}

struct Run<'a> {
    finding: Finding,
    lifetimes: BTreeMap<i64, LeaseLifetime<'a>>,
    ops: &'a [Op],
    log: &'a Log,
    store: Store,
    faults: &'a [Fault],
}

impl Run<'_> {
    fn quiet(&self, from: u64, to: u64) -> bool {
        self.faults.iter().all(|fault| fault.end < from || fault.start > to)
    }

    /// Returns the revisions of acknowledged requests that could have deleted keys.
    fn owned(&self) -> HashSet<i64> {
        let deleting = |op: &&Op| matches!(op.request, Request::Delete(_) | Request::Txn(_));
        self.ops.iter().filter(deleting).filter_map(|op| op.reply()).map(|reply| reply.rev).collect()
    }

    /// Checks lease expiries, which appear as deletions that no client requested.
    fn check_expiries(&mut self) {
        let owned = self.owned();
        let open: Vec<&Op> = self.ops.iter().filter(|op| op.is_unknown() && op.request.may_write()).collect();
        let visible = Visible::new(self.ops.iter().filter_map(|op| Some((op.reply()?.rev, op.end))));
        for entry in self.log.entries.values().filter(|entry| entry.events.iter().all(|event| event.deleted)) {
            if owned.contains(&entry.rev) {
                continue;
            }
            let lease = |key: &str| self.store.get(key, entry.rev - 1).map_or(0, |kv| kv.lease);
            let Some(id) = entry.events.first().map(|event| lease(&event.kv.key)).filter(|id| *id != 0) else {
                continue;
            };
            let went = visible.by(entry.rev, entry.t);
            // An indeterminate delete may explain this revision.
            let deletes = |op: &&Op| entry.events.iter().any(|event| may_delete(&op.request, &event.kv.key));
            let maybe = open.iter().any(|op| op.start <= went && deletes(op));
            if let Some(lifetime) = self.lifetimes.get_mut(&id).filter(|_| !maybe) {
                lifetime.is_gone_by(entry.t);
            }
            let Some(lifetime) = self.lifetimes.get(&id) else { continue };
            self.finding.checked += 1;
            let granted = lifetime.granted.map(|op| op.id);
            let all = self.store.lease_deletions(id, entry.rev - 1, entry.rev);
            if all.len() != entry.events.len() && !maybe {
                let text = format!(
                    "revision {} deleted {} of the keys of lease {id}, which had {}",
                    entry.rev,
                    entry.events.len(),
                    all.len()
                );
                self.finding.add_anomaly("revoke-in-parts", text, granted);
            }
            if lifetime.revoked_before(went) || maybe {
                continue;
            }
            let seconds = |from: u64, to: u64| to.saturating_sub(from) as f64 / SECOND as f64;
            let earliest = lifetime.earliest_expiry();
            if went < earliest {
                let text =
                    format!("lease {id} expired at revision {}, {:.3} s early", entry.rev, seconds(went, earliest));
                self.finding.add_anomaly("early-end", text, granted);
            }
            if let Some(latest) = lifetime.latest_expiry()
                && entry.t > latest + EXPIRY_DELAY_MAX
                && self.quiet(lifetime.granted.map_or(0, |op| op.start), entry.t)
            {
                let text =
                    format!("lease {id} expired {:.3} s late, at revision {}", seconds(latest, entry.t), entry.rev);
                self.finding.add_anomaly("late-end", text, granted);
            }
        }
    }

    /// Checks that no key of an expired lease remains at the end of the run.
    fn check_orphaned_keys(&mut self) {
        let end = self.ops.iter().map(|op| op.end).max().unwrap_or(0);
        for (id, lifetime) in &self.lifetimes {
            let Some(latest) = lifetime.latest_expiry().filter(|latest| latest + EXPIRY_DELAY_MAX < end) else {
                continue;
            };
            let head = self.log.head();
            let remains = self.store.lease_deletions(*id, head, head + 1);
            // The log proves nothing if its last entry predates the expiry deadline.
            let seen = self.log.entries.values().next_back().map_or(0, |entry| entry.t);
            // A new leader resets the TTL at any time after the last renewal.
            let renewed = latest - lifetime.ttl.unsigned_abs() * SECOND;
            if !remains.is_empty() && seen > latest + EXPIRY_DELAY_MAX && self.quiet(renewed, seen) {
                let text = format!("lease {id} should have expired, but its key {} still exists", remains[0].kv.key);
                self.finding.add_anomaly("late-end", text, lifetime.granted.map(|op| op.id));
            }
        }
    }

    /// Detects reads of keys whose lease must have expired despite any faults. A new leader resets
    /// all TTLs and could lose track of a lease. Without faults, the other checks detect this
    /// sooner.
    fn check_overdue_keys(&mut self) {
        let mut told: HashSet<i64> = HashSet::new();
        for op in self.ops {
            let (Request::Range(range), Some(reply)) = (&op.request, op.reply()) else { continue };
            let is_newest = !range.serializable && range.revision == 0;
            for kv in reply.kvs.iter().filter(|kv| is_newest && kv.lease != 0) {
                let Some(lifetime) = self.lifetimes.get(&kv.lease) else { continue };
                let faults = self.faults.iter().filter(|fault| fault.start < op.start);
                let since = faults.map(|fault| fault.end).fold(lifetime.asked, u64::max);
                let over = since.saturating_add(lifetime.ttl.unsigned_abs() * SECOND);
                self.finding.checked += 1;
                if op.start > over.saturating_add(NEVER_EXPIRED_AFTER) && told.insert(kv.lease) {
                    let late = (op.start - over) / SECOND;
                    let text = format!(
                        "lease {} still holds key {}, {late} s after its latest possible expiry",
                        kv.lease, kv.key
                    );
                    self.finding.add_anomaly(
                        "never-ends",
                        text,
                        lifetime.granted.map(|op| op.id).into_iter().chain([op.id]),
                    );
                }
            }
        }
    }

    /// Checks that an acknowledged revoke deleted all of the lease's keys.
    fn check_revokes(&mut self) {
        for (id, lifetime) in &self.lifetimes {
            for op in &lifetime.revokes {
                let Some(reply) = op.reply() else { continue };
                self.finding.checked += 1;
                if let Some(left) = self.store.lease_deletions(*id, reply.rev.min(self.log.head()), 0).first() {
                    let text =
                        format!("lease {id} was revoked, but its key {} exists at revision {}", left.kv.key, reply.rev);
                    self.finding.add_anomaly("revoke-incomplete", text, [op.id]);
                }
            }
        }
    }

    /// Checks the KeepAlive and TimeToLive responses.
    fn check_responses(&mut self) {
        let mut answers: HashMap<i64, Vec<(&Op, &Reply)>> = HashMap::new();
        for op in self.ops {
            if let (Request::KeepAlive(id) | Request::TimeToLive(id), Some(reply)) = (&op.request, op.reply()) {
                answers.entry(*id).or_default().push((op, reply));
            }
        }
        let faults = self.faults;
        for (id, lifetime) in &mut self.lifetimes {
            let over: Vec<u64> = lifetime.revokes.iter().filter(|op| op.reply().is_some()).map(|op| op.end).collect();
            over.into_iter().for_each(|end| lifetime.is_gone_by(end));
            let told_gone = |(op, reply): &&(&Op, &Reply)| is_gone(op, reply);
            let first = answers.get(id).into_iter().flatten().filter(told_gone).map(|(op, _)| op.end).min();
            if let Some(end) = first.filter(|end| lifetime.granted.is_some_and(|grant| grant.end < *end)) {
                lifetime.is_gone_by(end);
            }
            for (op, reply) in answers.get(id).into_iter().flatten() {
                self.finding.checked += 1;
                let extended = |from: u64| faults.iter().any(|fault| fault.start <= op.end && fault.end >= from);
                if let Some((name, text)) = wrong_response(lifetime, op, reply, extended) {
                    self.finding.add_anomaly(name, format!("lease {id}: {text}"), [op.id]);
                }
            }
        }
    }
}

/// Returns true if `request` can delete `key`. Revokes are matched by lease ID instead.
fn may_delete(request: &Request, key: &str) -> bool {
    match request {
        Request::Delete(delete) => match &delete.end {
            None => delete.key == key,
            Some(end) => delete.key.as_str() <= key && key < end.as_str(),
        },
        Request::Txn(txn) => txn.success.iter().chain(&txn.failure).any(|request| may_delete(request, key)),
        _ => false,
    }
}

fn is_gone(op: &Op, reply: &Reply) -> bool {
    if matches!(op.request, Request::TimeToLive(_)) { reply.ttl < 0 && reply.granted == 0 } else { reply.ttl <= 0 }
}

/// Returns the anomaly in a KeepAlive or TimeToLive response, if any. `extended(t)` is true if a
/// leader elected since `t` may have reset leases to their full TTL plus an election timeout, as
/// etcd does.
fn wrong_response(
    lifetime: &LeaseLifetime,
    op: &Op,
    reply: &Reply,
    extended: impl Fn(u64) -> bool,
) -> Option<(&'static str, String)> {
    let asks = matches!(op.request, Request::TimeToLive(_));
    if is_gone(op, reply) {
        let early = op.end < lifetime.earliest_expiry() && op.start > lifetime.granted?.end;
        return (early && !lifetime.revoked_before(op.end))
            .then(|| ("early-end", "reported as not found before its TTL elapsed".into()));
    }
    // etcd's leader reports a negative TTL for a lease that is overdue but not yet revoked. If that
    // leader has been deposed, its successor may have renewed or revoked the lease.
    let is_overdue = asks && reply.ttl < 0;
    if !is_overdue && lifetime.gone.is_some_and(|gone| gone < op.start) {
        return Some(("came-back", format!("reported a TTL of {} s after it expired or was revoked", reply.ttl)));
    }
    if !asks {
        return (reply.ttl != lifetime.ttl)
            .then(|| ("wrong-ttl", format!("granted for {} s but renewed for {} s", lifetime.ttl, reply.ttl)));
    }
    let start = lifetime.granted.map_or(0, |grant| grant.start);
    if reply.granted != lifetime.ttl || (reply.ttl > lifetime.ttl && !extended(start)) {
        return Some((
            "wrong-ttl",
            format!(
                "reported {} s remaining of {} s, but was granted for {} s",
                reply.ttl, reply.granted, lifetime.ttl
            ),
        ));
    }
    let whole = |nanoseconds: u64| (nanoseconds / SECOND) as i64;
    let before = || lifetime.renewals.iter().filter(|(start, _)| *start <= op.end);
    // The last definite renewal gives the lower bound, and the last possible renewal the upper
    // bound.
    let surely = before().filter(|(_, end)| *end <= op.start).map(|(start, _)| *start).max()?;
    let least = lifetime.ttl - whole(op.end.saturating_sub(surely)) - 1 - RESOLUTION;
    if reply.ttl < least {
        return Some(("ttl-too-low", format!("remaining TTL is {} s, expected at least {least} s", reply.ttl)));
    }
    let perhaps = before().map(|(_, end)| *end).max()?;
    let most = lifetime.ttl - whole(op.start.saturating_sub(perhaps)) + RESOLUTION;
    let lives_on = reply.ttl > most.max(RESOLUTION) && !lifetime.may_be_renewed && !extended(start);
    lives_on.then(|| ("ttl-not-falling", format!("remaining TTL is {} s, expected at most {most} s", reply.ttl)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::op::{Delete, Failure, Kv, Outcome, Put};
    use crate::history::stream::{Entry, Event};

    #[test]
    fn indeterminate_delete_explains_only_its_own_keys() {
        let op = |id: u64, start: u64, request: Request, outcome: Outcome| {
            let (start, end) = (start * SECOND, start * SECOND + 1);
            Op { id, process: 1, node: 0, start, end, request, outcome }
        };
        let kv = Kv { key: "k".into(), create_revision: 2, mod_revision: 2, version: 1, lease: 7, ..Kv::default() };
        let put = Event { kv, ..Event::default() };
        let gone = Kv { key: "k".into(), mod_revision: 3, ..Kv::default() };
        let ended = Event { kv: gone, deleted: true, prev: None };
        let entries = [(2, 1, put), (3, 3, ended)]
            .map(|(rev, second, event)| (rev, Entry { node: 0, rev, t: second * SECOND, events: vec![event] }));
        let log = Log { entries: entries.into(), base: 1 };
        let is_early = |key: &str, second: u64| {
            let granted = Outcome::Ok { out: Reply { rev: 1, ttl: 5, ..Reply::default() } };
            let written = Outcome::Ok { out: Reply { rev: 2, ..Reply::default() } };
            let put = Request::Put(Put { key: "k".into(), lease: 7, ..Put::default() });
            let delete = Request::Delete(Delete { key: key.into(), ..Delete::default() });
            let ops = [
                op(1, 0, Request::Grant(7, 5), granted),
                op(2, 1, put, written),
                op(3, second, delete, Outcome::Info { err: Failure::default() }),
            ];
            check(&ops, &log, &[]).has("early-end")
        };
        assert!(is_early("other", 2) && is_early("k", 4));
        assert!(!is_early("k", 2), "the indeterminate delete may have removed the key");
    }

    #[test]
    fn detects_early_expiry_despite_late_watch_event() {
        let op = |id: u64, second: u64, request: Request, rev: i64| {
            let (start, outcome) = (second * SECOND, Outcome::Ok { out: Reply { rev, ttl: 5, ..Reply::default() } });
            Op { id, process: 1, node: 0, start, end: start + 1, request, outcome }
        };
        let kv = Kv { key: "k".into(), create_revision: 2, mod_revision: 2, version: 1, lease: 7, ..Kv::default() };
        let gone = Kv { key: "k".into(), mod_revision: 3, ..Kv::default() };
        let events = [(2, Event { kv, ..Event::default() }), (3, Event { kv: gone, deleted: true, prev: None })];
        let entries = events.map(|(rev, event)| (rev, Entry { node: 0, rev, t: 6 * SECOND, events: vec![event] }));
        let log = Log { entries: entries.into(), base: 1 };
        let is_early = |second, rev| {
            let ops = [op(1, 0, Request::Grant(7, 5), 1), op(2, second, Request::list("other"), rev)];
            check(&ops, &log, &[]).has("early-end")
        };
        assert!(is_early(3, 3));
        assert!(!is_early(3, 2) && !is_early(5, 3));
    }

    #[test]
    fn fault_before_the_deadline_explains_a_remaining_key() {
        let op = |second: u64, request: Request| {
            let outcome = Outcome::Ok { out: Reply { rev: 1, ttl: 10, ..Reply::default() } };
            Op { id: second, process: 1, node: 0, start: second * SECOND, end: second * SECOND, request, outcome }
        };
        let ops = [op(0, Request::Grant(7, 10)), op(15, Request::Status)];
        let kv = Kv { key: "k".into(), lease: 7, ..Kv::default() };
        let entry = Entry { node: 0, rev: 2, t: 15 * SECOND, events: vec![Event { kv, ..Event::default() }] };
        let log = Log { entries: [(2, entry)].into(), base: 1 };
        let kill = Fault { name: "kill".into(), start: 7 * SECOND, end: 8 * SECOND, ..Fault::default() };
        assert!(check(&ops, &log, &[]).has("late-end"));
        assert!(!check(&ops, &log, &[kill]).has("late-end"));
    }

    #[test]
    fn detects_lease_that_never_expires_after_fault() {
        let answer = |out: Reply| Outcome::Ok { out };
        let op = |id: u64, second: u64, request: Request, outcome: Outcome| {
            let (start, end) = (second * SECOND, second * SECOND + 1);
            Op { id, process: 1, node: 0, start, end, request, outcome }
        };
        let kv = Kv { key: "k".into(), create_revision: 2, mod_revision: 2, version: 1, lease: 7, ..Kv::default() };
        let survives = |renewed: u64, read: u64| {
            let ops = [
                op(1, 0, Request::Grant(7, 5), answer(Reply { rev: 1, ttl: 5, ..Reply::default() })),
                op(2, renewed, Request::KeepAlive(7), Outcome::Info { err: Failure::default() }),
                op(3, read, Request::list("k"), answer(Reply { rev: 2, kvs: vec![kv.clone()], ..Reply::default() })),
            ];
            let kill = Fault { name: "kill".into(), start: 2 * SECOND, end: 4 * SECOND, ..Fault::default() };
            check(&ops, &Log { base: 1, ..Log::default() }, &[kill]).has("never-ends")
        };
        assert!(survives(1, 20), "no later keep-alive or fault can have extended the lease");
        assert!(!survives(1, 18), "a new leader may have reset the TTL");
        assert!(!survives(10, 20), "the indeterminate keep-alive may have renewed the lease");
    }
}
