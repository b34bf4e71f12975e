//! Checks a history with wipes and restores against two rules:
//!
//! 1. No client sees an empty or second history.
//! 2. No revision has two contents.
//!
//! Every put of such a history creates a new key, and no client deletes or compacts. A key therefore
//! identifies its write, and a list shows the whole history up to its revision.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use super::finding::Finding;
use super::liveness;
use crate::history::files::{Fault, History};
use crate::history::op::{Kv, Op, Request};
use crate::history::stream::Stream;
use crate::nemesis::HARNESS;

/// The workload name of a history that this module checks.
pub const WORKLOAD: &str = "recovery";
/// The fault window in which members start without their data. It excuses no loss.
pub const WIPE: &str = "wipe";
/// The fault window of a restore. Its `effect` is the restore point: the restore may discard the
/// earlier writes above that revision, and no others.
pub const RESTORE: &str = "restore";

/// A key and the revision that created it.
type Write<'a> = (&'a str, i64);

/// A successful put or list.
struct Observation<'a> {
    op: &'a Op,
    /// The revision of the put, or of the listed state.
    revision: i64,
    writes: BTreeSet<Write<'a>>,
    is_list: bool,
    /// False for a serializable read and for a read of a past revision.
    is_current: bool,
}

impl<'a> Observation<'a> {
    fn of(op: &'a Op) -> Option<Self> {
        let reply = op.reply()?;
        match &op.request {
            Request::Put(put) => {
                let writes = BTreeSet::from([(put.key.as_str(), reply.rev)]);
                Some(Self { op, revision: reply.rev, writes, is_list: false, is_current: true })
            }
            Request::Range(range) => Some(Self {
                op,
                revision: if range.revision == 0 { reply.rev } else { range.revision },
                writes: reply.kvs.iter().map(write_of).collect(),
                is_list: true,
                is_current: range.revision == 0 && !range.serializable,
            }),
            _ => None,
        }
    }
}

fn write_of(kv: &Kv) -> Write<'_> {
    (&kv.key, kv.mod_revision)
}

fn events(stream: &Stream) -> impl Iterator<Item = Write<'_>> {
    stream.messages.iter().flat_map(|message| &message.events).map(|event| write_of(&event.kv))
}

/// Runs all checkers that apply to a recovery.
pub fn judge(history: &History) -> Vec<Finding> {
    vec![check(history), liveness::check_server_failures(&history.faults)]
}

/// Checks both rules. The result is unknown unless every wipe and restore has tested them.
pub fn check(history: &History) -> Finding {
    let mut observations: Vec<_> = history.ops.iter().filter_map(Observation::of).collect();
    observations.sort_by_key(|observation| observation.op.start);
    let mut finding = Finding::new("recovery");
    finding.checked = (observations.len() + history.streams.len()) as u64;
    check_continuity(&mut finding, &observations, &history.faults);
    check_contents(&mut finding, &observations, &history.streams);
    let tested_streams = check_caches(&mut finding, &observations, &history.streams);
    check_coverage(&mut finding, &observations, &tested_streams, &history.faults);
    finding
}

/// Checks that each response continues the responses that preceded its request. `observations` is
/// sorted by start.
fn check_continuity(finding: &mut Finding, observations: &[Observation<'_>], faults: &[Fault]) {
    let mut completed: Vec<_> = observations.iter().filter(|observation| observation.is_current).collect();
    completed.sort_by_key(|observation| observation.op.end);
    let mut completed = completed.into_iter().peekable();
    // The last operation that has shown each write, and the one with the highest revision.
    let mut witnesses = BTreeMap::<Write<'_>, &Op>::new();
    let mut highest: Option<&Observation<'_>> = None;
    for Observation { op, revision, writes, is_list, is_current } in observations {
        while let Some(earlier) = completed.next_if(|earlier| earlier.op.end < op.start) {
            witnesses.extend(earlier.writes.iter().map(|write| (*write, earlier.op)));
            highest = highest.filter(|highest| highest.revision >= earlier.revision).or(Some(earlier));
        }
        if let Some(highest) = highest.filter(|highest| *is_current && highest.revision > *revision) {
            let text = format!("member {} is at revision {revision}, after a client saw {}", op.node, highest.revision);
            finding.add_anomaly("revision-went-back", text, [highest.op.id, op.id]);
        }
        // A stale read may lack recent writes, but not all writes.
        if !is_list || !(*is_current || writes.is_empty()) {
            continue;
        }
        let is_discarded = |revision: i64, witness: &Op| {
            let mut restores = faults.iter().filter(|fault| fault.name == RESTORE);
            restores.any(|fault| (witness.start..op.end).contains(&fault.start) && revision > fault.effect as i64)
        };
        let mut missing =
            witnesses.iter().filter(|(write, witness)| !writes.contains(write) && !is_discarded(write.1, witness));
        if let Some(((key, written_at), witness)) = missing.next() {
            let name = if writes.is_empty() { "empty-history" } else { "second-history" };
            let (node, count) = (op.node, missing.count() + 1);
            let text = format!("member {node} lacks {count} known writes, such as {key} of revision {written_at}");
            finding.add_anomaly(name, text, [witness.id, op.id]);
        }
    }
}

/// Checks that each revision has one write and one state.
fn check_contents(finding: &mut Finding, observations: &[Observation<'_>], streams: &[Stream]) {
    let responses = observations.iter().flat_map(|one| one.writes.iter().map(|write| (*write, Some(one.op.id))));
    let mut by_revision = BTreeMap::<i64, BTreeMap<&str, Option<u64>>>::new();
    for ((key, revision), op) in responses.chain(streams.iter().flat_map(events).map(|write| (write, None))) {
        by_revision.entry(revision).or_default().entry(key).or_insert(op);
    }
    for (revision, keys) in by_revision.iter().filter(|(_, keys)| keys.len() > 1) {
        let names = keys.keys().copied().collect::<Vec<_>>().join(" and to ");
        let text = format!("revision {revision} was issued to {names}");
        finding.add_anomaly("reused-revision", text, keys.values().flatten().copied());
    }
    let mut states = BTreeMap::new();
    for list in observations.iter().filter(|observation| observation.is_list) {
        let first = states.entry(list.revision).or_insert(list);
        if let Some((key, _)) = first.writes.symmetric_difference(&list.writes).next() {
            let text = format!("only one of two lists at revision {} has {key}", list.revision);
            finding.add_anomaly("two-states", text, [first.op.id, list.op.id]);
        }
    }
}

/// Compares the cache that each watch has produced with the next list at the same revision. Returns
/// the streams that were compared, or that the server cancelled as compacted.
fn check_caches<'a>(finding: &mut Finding, observations: &[Observation<'_>], streams: &'a [Stream]) -> Vec<&'a Stream> {
    let mut tested = Vec::new();
    for stream in streams {
        let revision = stream.shown();
        let list =
            observations.iter().find(|one| one.is_list && one.revision == revision && one.op.start > stream.opened);
        if list.is_some() || is_compacted(stream) {
            tested.push(stream);
        }
        let Some(list) = list else { continue };
        let cached = stream.listing.iter().flat_map(|listing| &listing.kvs).map(write_of);
        let cache: BTreeSet<_> = cached.chain(events(stream)).collect();
        let start = stream.watch.start_revision;
        for (name, verb, writes) in [
            ("skipped-write", "has skipped", &list.writes - &cache),
            ("stale-cache", "has kept the discarded", &cache - &list.writes),
        ] {
            if let Some((key, _)) = writes.first() {
                let text = format!("the watch from revision {start} {verb} {key}, one of {} writes", writes.len());
                finding.add_stream_anomaly(name, text, stream.id);
            }
        }
    }
    tested
}

fn is_compacted(stream: &Stream) -> bool {
    stream.messages.iter().any(|message| message.compact_revision > 0)
}

/// Makes the result unknown unless the run was completed, and each fault has happened between
/// requests that were served.
fn check_coverage(finding: &mut Finding, observations: &[Observation<'_>], streams: &[&Stream], faults: &[Fault]) {
    for fault in faults.iter().filter(|fault| fault.name.starts_with(HARNESS)) {
        finding.undecided(format!("{}: {}", fault.name, fault.evidence));
    }
    let injected: Vec<_> = faults.iter().filter(|fault| fault.name == WIPE || fault.name == RESTORE).collect();
    if injected.is_empty() {
        finding.undecided("the history has no wipe and no restore");
    }
    for (index, fault) in injected.iter().enumerate() {
        let is_restore = fault.name == RESTORE;
        // After a wipe, the cluster may need a later restore before it serves.
        let until = injected.get(index + 1).filter(|_| is_restore).map_or(u64::MAX, |next| next.start);
        let is_after = |time: u64| (fault.end..until).contains(&time);
        let current = || observations.iter().filter(|one| one.is_current);
        let puts_before: Vec<_> = current().filter(|one| !one.is_list && one.op.end < fault.start).collect();
        let last_put = puts_before.iter().max_by_key(|put| put.revision);
        let has_put = current().any(|one| !one.is_list && is_after(one.op.start));
        let list = current().find(|one| one.is_list && is_after(one.op.start));
        let watch = streams.iter().find(|stream| stream.resumes.is_some() && is_after(stream.opened));
        let has_discarded = last_put.zip(list).is_some_and(|(put, list)| !put.writes.is_subset(&list.writes));
        let requirements = [
            (!fault.evidence.is_empty(), "was not completed"),
            (last_put.is_some(), "followed no acknowledged write"),
            (has_put && list.is_some(), "was not followed by a successful write and read"),
            (!is_restore || watch.is_some(), "was not followed by a resumed watch"),
            (!is_restore || has_discarded || watch.is_some_and(|watch| is_compacted(watch)), "had no visible effect"),
        ];
        if let Some((_, gap)) = requirements.iter().find(|(is_met, _)| !is_met) {
            finding.undecided(format!("fault {}, a {}, {gap}", index + 1, fault.name));
        }
    }
}
