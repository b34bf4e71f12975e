//! Checks a history in which a standby replaces its lost source. The history has two timelines: the
//! source's, and the standby's, which continues a prefix of it.

use super::{all_keys, check_timeline, position};
use crate::check::finding::Finding;
use crate::history::files::{Fault, History};
use crate::history::op::{Failure, Op, Outcome, Reply, Request};
use crate::history::store::Store;
use crate::history::stream::{Log, Stream};

/// Checks both timelines, and adds the anomalies of the failover itself to `migration`.
pub fn check(migration: &mut Finding, history: &History, window: &Fault) -> Vec<Finding> {
    let first_state = history.ops.iter().rev().filter(|op| op.end <= window.end).find_map(|op| match &op.request {
        Request::Range(range) if *range == all_keys(range.revision) => Some((op, range, op.reply()?)),
        _ => None,
    });
    let Some((read, range, state)) = first_state else {
        migration.undecided("the standby's first state was not read");
        return Vec::new();
    };
    let (mut source, mut standby) = split(history, window.end);
    source.ops.retain(|op| op.start < window.start);
    let (mut log, disagreements) = source.log();
    truncate(&mut source, log.head());
    let mut findings = check_timeline(&source, &log, disagreements);

    let store = Store::of(&log);
    let reported = window.effect as i64;
    let is_copy = |at: &i64| store.range(&range.key, range.end.as_deref(), *at) == state.kvs;
    let Some(copied) = (reported..=log.head()).find(is_copy) else {
        let text = format!("the standby matches no state of the source from its reported revision {reported} on");
        migration.add_anomaly("not-a-prefix", text, [read.id]);
        return findings;
    };
    check_lost_positions(migration, &source.streams, &standby.streams, copied);

    let first = range.revision;
    truncate(&mut source, copied);
    // Leases and compactions have no revision, so the standby may have lost any of them.
    for op in source.ops.iter_mut().filter(|op| matches!(op.request, Request::Grant(..) | Request::Compact(_))) {
        op.outcome = Outcome::Info { err: Failure::default() };
    }
    standby.ops.splice(..0, source.ops);
    if first > log.head() {
        let outcome = Outcome::Ok { out: Reply::default() };
        standby.ops.push(Op { request: Request::Compact(first), outcome, ..read.clone() });
    }
    for stream in &mut standby.streams {
        stream.listing.take_if(|listing| listing.rev < first);
    }
    standby.entries.retain(|entry| entry.rev > first);
    let (continuation, disagreements) = Log::merge(first, &standby.entries);
    log.entries.retain(|revision, _| *revision <= copied);
    log.entries.extend(continuation.entries);
    for (finding, later) in findings.iter_mut().zip(check_timeline(&standby, &log, disagreements)) {
        finding.merge(later);
    }
    findings
}

/// Divides a history into the responses that arrived before and after `moment`.
fn split(history: &History, moment: u64) -> (History, History) {
    let part = |is_after: bool| {
        let belongs = |time: u64| (time > moment) == is_after;
        let mut part = history.clone();
        part.ops.retain(|op| belongs(op.end));
        part.entries.retain(|entry| belongs(entry.t));
        part.streams.retain(|stream| belongs(stream.messages.first().map_or(stream.opened, |message| message.t)));
        part
    };
    (part(false), part(true))
}

/// Discards the responses beyond revision `head`. Their requests become indeterminate.
fn truncate(history: &mut History, head: i64) {
    for op in history.ops.iter_mut().filter(|op| op.reply().is_some_and(|reply| reply.rev > head)) {
        op.outcome = Outcome::Info { err: Failure::default() };
    }
    for stream in &mut history.streams {
        stream.messages.retain(|message| position(message).is_none_or(|position| position <= head));
        stream.listing.take_if(|listing| listing.rev > head);
    }
}

/// Checks that the standby cancels each watch that resumes after a lost revision.
fn check_lost_positions(migration: &mut Finding, source: &[Stream], standby: &[Stream], copied: i64) {
    let seen = source.iter().map(Stream::shown).max().unwrap_or(0);
    let mut is_tested = false;
    for stream in standby.iter().filter(|stream| stream.resumes.is_some()) {
        let last = stream.watch.start_revision - 1;
        if last <= copied || last > seen {
            continue;
        }
        if stream.shown() > 0 {
            let text = format!("the watch resumed after revision {last}, but the standby had only revision {copied}");
            migration.add_stream_anomaly("resumed-after-loss", text, stream.id);
        }
        is_tested |= stream.shown() > 0 || stream.messages.iter().any(|message| message.canceled);
    }
    if !is_tested {
        migration.undecided("no watch resumed after a lost revision");
    }
}
