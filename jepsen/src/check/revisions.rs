//! The `revisions` checker: decides linearizability of any KV history from its revisions. It is
//! exact and needs no search, so a million operations take seconds.
//!
//! Each request is evaluated on the state that the revision log says it must have seen. A history
//! is linearizable if and only if:
//!
//! - every response matches that evaluation;
//! - revisions and writes correspond one to one;
//! - failed requests had no effect;
//! - positions agree with real time (see [`order`](super::order)).
//!
//! Revisions without an acknowledged write are assigned to indeterminate requests by bipartite
//! matching.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::finding::Finding;
use super::order::{self, Placed};
use super::watch::max_possible_compaction;
use crate::client::NO_SPACE;
use crate::decoded::first_difference;
use crate::history::op::{Failure, Kv, Op, Outcome, Reply, Request};
use crate::history::store::Store;
use crate::history::stream::{Entry, Event, Log, show, without_previous};

/// Text common to etcd's errors for compacted and future revisions.
const REVISION_ERROR: &str = "required revision";

/// Checks all KV requests in a history against the revision log.
pub fn check(ops: &[Op], log: &Log) -> Finding {
    let mut run = Run { finding: Finding::new("revisions"), store: Store::new(log.base), log, placed: Vec::new() };
    let has_versions = super::support::has_versions(log.entries.values());
    for entry in log.entries.values() {
        run.check_fields(entry, has_versions);
        run.store.commit(entry.rev, &entry.events);
    }
    let mut owners: HashMap<i64, u64> = HashMap::new();
    for op in ops.iter().filter(|op| is_kv(&op.request)) {
        if let Some(reply) = op.reply() {
            run.finding.checked += 1;
            run.check_response(op, reply, &mut owners);
        }
    }
    run.check_rejected(ops);
    run.check_rejections(ops);
    run.check_compacted(ops);
    run.match_unknown(ops, &owners);
    run.check_order(ops);
    run.finding
}

/// Runs the checks that hold for any subset of the acknowledged KV requests up to the log's head.
/// `store` must match the log, and is left unchanged.
pub(super) fn check_responses(ops: &[Op], log: &Log, store: &mut Store) -> Finding {
    let borrowed = std::mem::replace(store, Store::new(log.base));
    let mut run = Run { finding: Finding::new("revisions"), store: borrowed, log, placed: Vec::new() };
    let mut owners = HashMap::new();
    for (op, reply) in ops.iter().filter_map(|op| Some((op, op.reply()?))) {
        run.check_response(op, reply, &mut owners);
    }
    run.check_order(ops);
    *store = run.store;
    run.finding
}

/// Resolves indeterminate "database space exceeded" errors. Only the write that exhausted the quota
/// can have been applied, so writes whose values appear in no event are marked as failed. That many
/// indeterminate operations would overwhelm the search-based checkers.
pub fn resolve_rejections(ops: &mut [Op], entries: &[Entry]) {
    let is_open = |op: &Op| {
        let is_told = matches!(&op.outcome, Outcome::Info { err } if err.msg.contains(NO_SPACE));
        // A delete leaves no value by which to identify it.
        is_told && op.request.may_put() && !deletes(&op.request)
    };
    if !ops.iter().any(is_open) {
        return;
    }
    let puts_there = entries.iter().flat_map(|entry| &entry.events).filter(|event| !event.deleted);
    let there: HashSet<(&str, &str)> =
        puts_there.map(|event| (event.kv.key.as_str(), event.kv.value.as_str())).collect();
    for op in ops.iter_mut().filter(|op| is_open(op)) {
        let mut happened = false;
        puts(&op.request, &mut |key, value| happened |= there.contains(&(key, value)));
        if !happened && let Outcome::Info { err } = &op.outcome {
            op.outcome = Outcome::Fail { err: Failure { definite: true, ..err.clone() } };
        }
    }
}

pub(super) fn is_kv(request: &Request) -> bool {
    matches!(request, Request::Range(_) | Request::Put(_) | Request::Delete(_) | Request::Txn(_))
}

struct Run<'a> {
    finding: Finding,
    store: Store,
    log: &'a Log,
    placed: Vec<Placed>,
}

impl Run<'_> {
    /// Checks that create revision and version follow from the previous state, and that deleted
    /// keys existed.
    fn check_fields(&mut self, entry: &Entry, has_versions: bool) {
        for (index, event) in entry.events.iter().enumerate() {
            let kv = &event.kv;
            let earlier = entry.events[..index].iter().rev().find(|earlier| earlier.kv.key == kv.key);
            let before = match earlier {
                Some(earlier) if earlier.deleted => None,
                Some(earlier) => Some(earlier.kv.clone()),
                None => self.store.get(&kv.key, entry.rev - 1),
            };
            let expected = match event.deleted {
                true => Kv { key: kv.key.clone(), mod_revision: entry.rev, ..Kv::default() },
                false => Kv {
                    create_revision: before.as_ref().map_or(entry.rev, |old| old.create_revision),
                    mod_revision: entry.rev,
                    version: if has_versions { before.as_ref().map_or(1, |old| old.version + 1) } else { 0 },
                    ..kv.clone()
                },
            };
            if event.deleted && before.is_none() {
                let text = format!("revision {} deleted {}, which did not exist", entry.rev, kv.key);
                self.finding.add_anomaly("wrong-fields", text, []);
            } else if *kv != expected {
                let name = if event.deleted { "wrong-delete-event" } else { "wrong-fields" };
                let difference = first_difference("kv", kv, &expected);
                self.finding.add_anomaly(
                    name,
                    format!("the event for {} at revision {}: {difference}", kv.key, entry.rev),
                    [],
                );
            }
        }
    }

    /// Checks a response against the model. A write must also be in the log, at a revision that no
    /// other write claims.
    fn check_response(&mut self, op: &Op, reply: &Reply, owners: &mut HashMap<i64, u64>) {
        let rev = reply.rev;
        if rev < self.log.base || rev > self.log.head() {
            let text = format!(
                "acknowledged at revision {rev}, but the observed revisions are {}..={}",
                self.log.base,
                self.log.head()
            );
            return self.finding.add_anomaly("lost-write", text, [op.id]);
        }
        let changes = wrote(&op.request, reply);
        if changes && rev <= self.log.base {
            return self.finding.add_anomaly(
                "revision-reused",
                format!("a write was acknowledged at revision {rev}, which predates the run"),
                [op.id],
            );
        }
        let base = if changes { rev - 1 } else { rev };
        let effect = self.store.evaluate(&op.request, base);
        self.placed.push(placed(op, rev, changes));
        if !same(&effect.reply, reply, &op.request) {
            let name = if changes { "wrong-answer" } else { "wrong-read" };
            let difference = first_difference("response", &without_headers(reply), &without_headers(&effect.reply));
            let text = format!("{} at revision {rev}: {difference}", op.request.name());
            self.finding.add_anomaly(name, text, [op.id]);
        }
        if !changes {
            return;
        }
        if let Some(other) = owners.insert(rev, op.id) {
            self.finding.add_anomaly(
                "revision-reused",
                format!("two writes were acknowledged at revision {rev}"),
                [other, op.id],
            );
        }
        let events = self.log.entries.get(&rev).map_or(&[][..], |entry| &entry.events);
        if !same_changes(&effect.events, events) {
            let name = match common(&effect.events, events) {
                0 => "lost-write",
                _ => "half-transaction",
            };
            let text = format!(
                "revision {rev}: {}",
                first_difference("events", &without_previous(events), &without_previous(&effect.events))
            );
            self.finding.add_anomaly(name, text, [op.id]);
        }
    }

    /// Detects failed writes whose value appears in the log.
    fn check_rejected(&mut self, ops: &[Op]) {
        let mut refused: HashMap<(&str, &str), u64> = HashMap::new();
        for op in ops.iter().filter(|op| op.is_rejected()) {
            puts(&op.request, &mut |key, value| {
                refused.insert((key, value), op.id);
            });
        }
        for op in ops.iter().filter(|op| !op.is_rejected()) {
            // Ignore values that another request may have written.
            puts(&op.request, &mut |key, value| {
                refused.remove(&(key, value));
            });
        }
        if refused.is_empty() {
            return;
        }
        for event in self.log.entries.values().flat_map(|entry| &entry.events).filter(|event| !event.deleted) {
            if let Some(id) = refused.get(&(event.kv.key.as_str(), event.kv.value.as_str())) {
                let text = format!("the write failed but was applied at revision {}", event.kv.mod_revision);
                self.finding.add_anomaly("refused-but-applied", text, [*id]);
            }
        }
    }

    /// Checks that no linearizable read was rejected for a revision that was already observed and
    /// cannot have been compacted.
    fn check_rejections(&mut self, ops: &[Op]) {
        let compactions: Vec<Op> = ops.iter().filter(|op| matches!(op.request, Request::Compact(_))).cloned().collect();
        let mut floor = None;
        for op in ops {
            let (Request::Range(range), Outcome::Fail { err }) = (&op.request, &op.outcome) else { continue };
            if range.revision <= 0 || range.serializable || !err.msg.contains(REVISION_ERROR) {
                continue;
            }
            self.finding.checked += 1;
            let newest = floor.get_or_insert_with(|| Floor::new(&self.placed)).before(op.start) / 2;
            // The compact revision itself stays readable. Compactions before the run are unknown.
            let compacted = max_possible_compaction(&compactions, op.end).max(self.log.base);
            if range.revision <= newest && range.revision >= compacted {
                let text = format!(
                    "a read at revision {} was rejected ({}), but revisions {compacted}..={newest} were available",
                    range.revision, err.msg
                );
                self.finding.add_anomaly("wrong-refusal", text, [op.id]);
            }
        }
    }

    /// Checks that a linearizable read of an already compacted revision fails. Even a correct
    /// result is an anomaly, because a member that lost the compaction may have discarded part of
    /// that history.
    fn check_compacted(&mut self, ops: &[Op]) {
        let compaction = |op: &Op| match op.request {
            Request::Compact(revision) if op.reply().is_some() => Some((revision, op.end, op.id)),
            _ => None,
        };
        let compactions: Vec<(i64, u64, u64)> = ops.iter().filter_map(compaction).collect();
        for op in ops.iter().filter(|op| op.reply().is_some()) {
            let Request::Range(range) = &op.request else { continue };
            let before = |(revision, end, _): &&(i64, u64, u64)| *revision > range.revision && *end < op.start;
            if range.revision > 0
                && !range.serializable
                && let Some((revision, _, id)) = compactions.iter().find(before)
            {
                let text = format!(
                    "a read at revision {} succeeded after the compaction to revision {revision}",
                    range.revision
                );
                self.finding.add_anomaly("read-compacted", text, [*id, op.id]);
            }
        }
    }

    /// Attributes each unclaimed revision to an indeterminate request, a revoke or a lease expiry.
    /// An indeterminate request never completes, so only operations that completed before its
    /// invocation constrain it.
    fn match_unknown(&mut self, ops: &[Op], owners: &HashMap<i64, u64>) {
        let open: Vec<&Op> =
            ops.iter().filter(|op| op.is_unknown() && op.request.may_write() && is_kv(&op.request)).collect();
        let mut by_value: HashMap<(&str, &str), Vec<usize>> = HashMap::new();
        let mut deleting = Vec::new();
        for (index, op) in open.iter().enumerate() {
            puts(&op.request, &mut |key, value| by_value.entry((key, value)).or_default().push(index));
            if deletes(&op.request) {
                deleting.push(index);
            }
        }
        let floor = Floor::new(&self.placed);
        let mut wanted: Vec<(i64, Vec<usize>)> = Vec::new();
        for entry in self.log.entries.values().filter(|entry| !owners.contains_key(&entry.rev)) {
            // A lease expiry needs no request, even if some request would have the same effect.
            if self.is_lease_expiry(entry) {
                continue;
            }
            let candidates = match entry.events.iter().find(|event| !event.deleted) {
                Some(put) => by_value.get(&(put.kv.key.as_str(), put.kv.value.as_str())),
                None => Some(&deleting),
            };
            let mut fitting = Vec::new();
            for &index in candidates.into_iter().flatten() {
                let effect = self.store.evaluate(&open[index].request, entry.rev - 1);
                let in_time = floor.before(open[index].start) < entry.rev * 2;
                if in_time && same_changes(&effect.events, &entry.events) && !fitting.contains(&index) {
                    fitting.push(index);
                }
            }
            wanted.push((entry.rev, fitting));
        }
        let taken = assign(&wanted, open.len());
        for (rev, fitting) in &wanted {
            match taken.get(rev) {
                Some(index) => self.placed.push(Placed { end: None, ..placed(open[*index], *rev, true) }),
                None => {
                    let entry = &self.log.entries[rev];
                    let text = format!("no operation explains revision {rev}: {}", show(&entry.events));
                    self.finding.add_anomaly("phantom", text, fitting.iter().map(|index| open[*index].id));
                }
            }
        }
    }

    fn is_lease_expiry(&self, entry: &Entry) -> bool {
        let lease = |event: &Event| self.store.get(&event.kv.key, entry.rev - 1).map_or(0, |kv| kv.lease);
        let Some(id) = entry.events.first().map(lease).filter(|id| *id != 0) else { return false };
        same_changes(&self.store.lease_deletions(id, entry.rev - 1, entry.rev), &entry.events)
    }

    fn check_order(&mut self, ops: &[Op]) {
        let placed = std::mem::take(&mut self.placed);
        let broken = order::violations(&placed);
        if broken.is_empty() {
            return;
        }
        let by_id: HashMap<u64, &Op> = ops.iter().map(|op| (op.id, op)).collect();
        for (later, earlier) in broken {
            let name = if later.changes { "write-out-of-order" } else { "stale-read" };
            let text = format!(
                "{} at revision {} was invoked after {} at revision {} completed",
                by_id[&later.id].request.name(),
                later.revision,
                by_id[&earlier.id].request.name(),
                earlier.revision
            );
            self.finding.add_anomaly(name, text, [earlier.id, later.id]);
        }
    }
}

fn placed(op: &Op, revision: i64, changes: bool) -> Placed {
    let may_be_stale = op.request.may_be_stale();
    Placed { id: op.id, start: op.start, end: Some(op.end), revision, changes, may_be_stale }
}

/// Maps a time to the highest position among the operations that completed before it.
struct Floor(BTreeMap<u64, i64>);

impl Floor {
    fn new(placed: &[Placed]) -> Self {
        let mut ended: Vec<(u64, i64)> =
            placed.iter().filter_map(|one| Some((one.end?, one.revision * 2 + i64::from(!one.changes)))).collect();
        ended.sort_unstable();
        let mut highest = i64::MIN;
        let rising = ended.into_iter().filter(|(_, position)| {
            let higher = *position > highest;
            highest = highest.max(*position);
            higher
        });
        Self(rising.collect())
    }

    fn before(&self, moment: u64) -> i64 {
        self.0.range(..moment).next_back().map_or(i64::MIN, |(_, position)| *position)
    }
}

/// Finds a maximum bipartite matching of revisions to candidate operations, using augmenting paths.
fn assign(wanted: &[(i64, Vec<usize>)], candidates: usize) -> HashMap<i64, usize> {
    fn augment(
        at: usize,
        wanted: &[(i64, Vec<usize>)],
        tried: &mut HashSet<usize>,
        owner: &mut [Option<usize>],
    ) -> bool {
        for &candidate in &wanted[at].1 {
            if tried.insert(candidate) && owner[candidate].is_none_or(|other| augment(other, wanted, tried, owner)) {
                owner[candidate] = Some(at);
                return true;
            }
        }
        false
    }
    let mut owner = vec![None; candidates];
    for at in 0..wanted.len() {
        augment(at, wanted, &mut HashSet::new(), &mut owner);
    }
    owner.iter().enumerate().filter_map(|(candidate, at)| Some((wanted[(*at)?].0, candidate))).collect()
}

/// Returns true if the response shows that the request modified the store.
fn wrote(request: &Request, reply: &Reply) -> bool {
    match request {
        Request::Put(_) => true,
        Request::Delete(_) => reply.deleted > 0,
        Request::Txn(txn) => {
            let branch = if reply.succeeded { &txn.success } else { &txn.failure };
            branch.iter().zip(&reply.replies).any(|(request, reply)| wrote(request, reply))
        }
        _ => false,
    }
}

fn deletes(request: &Request) -> bool {
    match request {
        Request::Delete(_) => true,
        Request::Txn(txn) => txn.success.iter().chain(&txn.failure).any(deletes),
        _ => false,
    }
}

fn puts<'a>(request: &'a Request, with: &mut impl FnMut(&'a str, &'a str)) {
    match request {
        Request::Put(put) => with(&put.key, &put.value),
        Request::Txn(txn) => {
            for request in txn.success.iter().chain(&txn.failure) {
                // Workloads nest transactions at most one level deep. Recursion would need a boxed
                // closure.
                match request {
                    Request::Put(put) => with(&put.key, &put.value),
                    Request::Txn(inner) => inner.success.iter().chain(&inner.failure).for_each(|request| {
                        if let Request::Put(put) = request {
                            with(&put.key, &put.value);
                        }
                    }),
                    _ => {}
                }
            }
        }
        _ => {}
    }
}

/// Returns true if two responses to `request` match. Leases are ignored in keys-only ranges, where
/// servers differ.
fn same(expected: &Reply, actual: &Reply, request: &Request) -> bool {
    let keys_only = matches!(request, Request::Range(range) if range.keys_only);
    let kvs = match keys_only {
        true => {
            let without = |kvs: &[Kv]| -> Vec<Kv> { kvs.iter().map(|kv| Kv { lease: 0, ..kv.clone() }).collect() };
            without(&expected.kvs) == without(&actual.kvs)
        }
        false => expected.kvs == actual.kvs,
    };
    let branch = match request {
        Request::Txn(txn) if actual.succeeded => &txn.success[..],
        Request::Txn(txn) => &txn.failure[..],
        _ => &[],
    };
    kvs && expected.count == actual.count
        && expected.more == actual.more
        && expected.deleted == actual.deleted
        && expected.prev == actual.prev
        && expected.succeeded == actual.succeeded
        && expected.replies.len() == actual.replies.len()
        && expected.replies.iter().zip(&actual.replies).zip(branch).all(|((a, b), request)| same(a, b, request))
}

/// Compares events, except for what [`Run::check_fields`] and the watch checker cover.
fn same_changes(a: &[Event], b: &[Event]) -> bool {
    let same_put = |a: &Kv, b: &Kv| a.value == b.value && a.lease == b.lease;
    let same = |(a, b): (&Event, &Event)| {
        a.deleted == b.deleted && a.kv.key == b.kv.key && (a.deleted || same_put(&a.kv, &b.kv))
    };
    a.len() == b.len() && a.iter().zip(b).all(same)
}

fn common(a: &[Event], b: &[Event]) -> usize {
    a.iter()
        .filter(|event| b.iter().any(|other| other.kv.key == event.kv.key && other.kv.value == event.kv.value))
        .count()
}

fn without_headers(reply: &Reply) -> Reply {
    Reply { rev: 0, replies: reply.replies.iter().map(without_headers).collect(), ..reply.clone() }
}
