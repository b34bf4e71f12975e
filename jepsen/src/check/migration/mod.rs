//! Checks the history of `jepsen migrate`. The usual checkers treat both sides as one store. The
//! `migration` checker adds that no resumed watch skips a write, and requires proof of a cutover
//! under load.

mod failover;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use super::finding::Finding;
use super::visible::Visible;
use super::{lease, liveness, reflector, revisions, watch};
use crate::history::files::{Fault, History};
use crate::history::op::{Failure, Op, Outcome, Range, Request, prefix_end};
use crate::history::stream::{Log, Message, Stream};
use crate::nemesis::PROBE_KEY;

/// The workload name in the plan of a migration run.
pub const WORKLOAD: &str = "migrate";
/// The fault window in which the clients change sides, and no write may be lost.
pub const CUTOVER: &str = "cutover";
/// The fault window in which a standby replaces its lost source. Its effect is the revision that
/// the standby had reported. The last read of [`all_keys`] in it shows the standby's first state.
pub const FAILOVER: &str = "failover";
/// The fault window from the first `--finish --fence` to the end of the source.
pub const FENCED: &str = "fenced";

/// Number of acknowledged writes that a cutover needs both before and after it.
const WRITES_MIN: usize = 10;
/// The reasons with which a fenced source cancels the watch of an anonymous client.
const FENCE_REASONS: [&str; 2] = ["user name is empty", "permission denied"];

/// Returns a read of every key that a run writes. A `revision` of 0 means the current one.
pub fn all_keys(revision: i64) -> Range {
    Range { key: PROBE_KEY.into(), end: Some(prefix_end("")), revision, ..Range::default() }
}

/// Runs all checkers that apply to a migration.
pub fn judge(history: &History) -> Vec<Finding> {
    let mut migration = Finding::new("migration");
    check_cutovers(&mut migration, history);
    check_resumed_watches(&mut migration, history);
    let mut findings = match history.faults.iter().find(|fault| fault.name == FAILOVER) {
        Some(window) => failover::check(&mut migration, history, window),
        None => {
            let (log, disagreements) = history.log();
            check_timeline(&excuse_fence(history), &log, disagreements)
        }
    };
    for finding in findings.iter_mut().filter(|finding| finding.checked == 0) {
        finding.undecided("the history contains nothing for this checker");
    }
    findings.push(liveness::check(&history.ops, &history.faults, &history.plan));
    findings.push(migration);
    findings
}

/// Runs the checkers that compare a history with one revision log.
fn check_timeline(history: &History, log: &Log, disagreements: Vec<String>) -> Vec<Finding> {
    let mut order = Finding::new("order");
    order.checked = history.entries.len() as u64;
    disagreements.into_iter().for_each(|text| order.add_anomaly("members-disagree", text, []));
    let mut watches = watch::check(&history.streams, &history.ops, log);
    watch::check_lagging(&mut watches, &history.streams, &history.plan);
    vec![
        order,
        revisions::check(&history.ops, log),
        watches,
        reflector::check(&history.streams, log),
        lease::check(&history.ops, log, &history.faults),
    ]
}

/// Removes the two documented effects of `--fence`: the source refuses new watches, and it
/// acknowledges keep-alives that never reach the target.
fn excuse_fence(history: &History) -> History {
    let mut excused = history.clone();
    for window in history.faults.iter().filter(|fault| fault.name == FENCED) {
        for stream in excused.streams.iter_mut().filter(|stream| stream.opened < window.end) {
            let is_refusal = |message: &Message| FENCE_REASONS.iter().any(|reason| message.reason.contains(reason));
            stream.messages.retain(|message| message.t < window.start || !is_refusal(message));
        }
        for op in excused.ops.iter_mut().filter(|op| (window.start..window.end).contains(&op.start)) {
            if matches!(op.request, Request::KeepAlive(_)) && op.reply().is_some_and(|reply| reply.ttl > 0) {
                op.outcome = Outcome::Info { err: Failure::default() };
            }
        }
    }
    excused
}

/// Returns the revision after which a client resumes, if `message` advances it.
fn position(message: &Message) -> Option<i64> {
    message.events.last().map(|event| event.kv.mod_revision).or_else(|| message.is_progress().then_some(message.rev))
}

/// Makes the result unknown unless there is a cutover, and each one has tested something.
fn check_cutovers(finding: &mut Finding, history: &History) {
    let is_cutover = |fault: &&Fault| fault.name == CUTOVER || fault.name == FAILOVER;
    let cutovers: Vec<&Fault> = history.faults.iter().filter(is_cutover).collect();
    if cutovers.is_empty() {
        finding.undecided("no migration took place");
    }
    for (index, cutover) in cutovers.iter().enumerate() {
        let before = cutovers[..index].last().map_or(0, |previous| previous.end)..cutover.start;
        let after = cutover.end..cutovers.get(index + 1).map_or(u64::MAX, |next| next.start);
        let writes = |times: &std::ops::Range<u64>| {
            let is_write = |op: &&Op| op.request.may_put() && op.reply().is_some();
            history.ops.iter().filter(is_write).filter(|op| times.contains(&op.start)).count()
        };
        let is_resumed = |stream: &Stream| {
            let is_served = stream.messages.iter().any(|message| after.contains(&message.t));
            stream.resumes.is_some() && stream.opened > cutover.start && is_served
        };
        let requirements = [
            (writes(&before) >= WRITES_MIN, "too few writes were acknowledged before"),
            (writes(&after) >= WRITES_MIN, "too few writes were acknowledged after"),
            (history.streams.iter().any(is_resumed), "no watch resumed after"),
        ];
        for (_, text) in requirements.iter().filter(|(is_met, _)| !is_met) {
            finding.undecided(format!("{text} cutover {}", index + 1));
        }
    }
}

/// Detects a put whose revision a watcher had passed before the put was sent, if the watcher then
/// resumed beyond that revision without an error. This check needs no revision log.
fn check_resumed_watches(finding: &mut Finding, history: &History) {
    let mut readers: BTreeMap<u32, Vec<&Stream>> = BTreeMap::new();
    for stream in &history.streams {
        readers.entry(stream.process).or_default().push(stream);
    }
    for streams in readers.values() {
        let messages = streams.iter().flat_map(|stream| &stream.messages);
        let passed = Visible::new(messages.filter_map(|message| Some((position(message)?, message.t))));
        for op in &history.ops {
            let (Request::Put(put), Some(reply)) = (&op.request, op.reply()) else { continue };
            if streams[0].watch.no_put || !streams[0].watch.covers(&put.key) {
                continue;
            }
            finding.checked += 1;
            if passed.by(reply.rev, u64::MAX) >= op.start {
                continue;
            }
            let is_served = |message: &Message| message.t > op.start && position(message).is_some();
            if let Some(stream) = streams.iter().find(|stream| stream.messages.iter().any(is_served))
                && stream.resumes.is_some()
                && stream.watch.start_revision > reply.rev
            {
                let text = format!(
                    "stream {} resumed at revision {} without an error, but a later put of {} got revision {}",
                    stream.id, stream.watch.start_revision, put.key, reply.rev
                );
                finding.add_anomaly("skipped-write", text, [op.id]);
            }
        }
    }
}
