//! The `watch` checker: verifies etcd's watch guarantees against the revision log.
//!
//! - Events are ordered, unique and complete from the start revision, including on a resumed watch.
//! - Each revision is delivered atomically, and none precedes the start revision.
//! - Key ranges and filters are respected, and `prev_kv` is correct.
//! - Progress notifications are accurate and never go backward, not even from the start revision.
//! - A watcher that needs a compacted revision is cancelled instead of skipping it.

use std::collections::HashMap;
use std::rc::Rc;

use super::finding::Finding;
use crate::decoded::{Value, first_difference};
use crate::history::files::Plan;
use crate::history::op::{Op, Request};
use crate::history::store::Store;
use crate::history::stream::{Ended, Entry, Event, Log, Message, Stream, show, without_previous};

const SECOND: u64 = 1_000_000_000;
/// A stream is stalled if it has pending events but delivers nothing for this long. Dead
/// connections time out sooner.
const STALL_MIN_MS: u64 = 10_000;

/// The fields that select a watch's events: key, range end, `no_put` and `no_delete`.
type WatchSelector<'a> = (&'a str, Option<&'a str>, bool, bool);

/// Checks all watch streams.
pub fn check(streams: &[Stream], ops: &[Op], log: &Log) -> Finding {
    check_on(&Store::of(log), streams, ops, log)
}

/// Like [`check`], but reuses a `store` built from the log across calls.
pub fn check_on(store: &Store, streams: &[Stream], ops: &[Op], log: &Log) -> Finding {
    let mut finding = Finding::new("watch");
    // A reader that resumes often has many streams with the same expected events.
    let mut cached: HashMap<WatchSelector, Rc<Vec<&Entry>>> = HashMap::new();
    for stream in streams {
        let watch = &stream.watch;
        let wanted = |entry: &&Entry| entry.events.iter().any(|event| watch.wants(event));
        let key = (watch.key.as_str(), watch.end.as_deref(), watch.no_put, watch.no_delete);
        let expected = || Rc::new(log.entries.values().filter(wanted).collect());
        let expected = cached.entry(key).or_insert_with(expected).clone();
        Run { stream, ops, log, store, expected, cursor: 0, start: 0, last: 0, promised: 0, finding: &mut finding }
            .judge();
    }
    finding
}

/// Returns true if the stream was stalled at the end of the run and the test machine was not
/// overloaded.
pub fn is_stalled(stream: &Stream, plan: &Plan) -> bool {
    let was_busy = || plan.busy.iter().any(|second| (second + 1) * SECOND > plan.stopped);
    matches!(stream.ended, Ended::Behind(still) if still >= STALL_MIN_MS) && plan.stopped > 0 && !was_busy()
}

/// Checks the streams that had not caught up by the end of the run.
pub fn check_lagging(finding: &mut Finding, streams: &[Stream], plan: &Plan) {
    for stream in streams {
        let Ended::Behind(still) = stream.ended else { continue };
        let shown = stream.shown().max(stream.watch.start_revision - 1);
        let text = format!(
            "the watch on node {} was still at revision {shown} at the end of the run, with no progress for \
                 {still} ms",
            stream.node
        );
        match is_stalled(stream, plan) {
            true => finding.add_stream_anomaly("stands-still", text, stream.id),
            false => finding.undecided(format!("stream {}: {text}", stream.id)),
        }
    }
}

/// Returns the highest compaction that `node` acknowledged before `moment`. Other members may not
/// have applied it yet, and watches are not linearizable.
pub fn compacted_before(ops: &[Op], node: u32, moment: u64) -> i64 {
    let answered = |op: &&Op| op.node == node && op.reply().is_some() && op.end < moment;
    ops.iter().filter(answered).filter_map(compaction).max().unwrap_or(0)
}

/// Returns the highest compaction that may have taken effect before `moment`.
pub fn max_possible_compaction(ops: &[Op], moment: u64) -> i64 {
    ops.iter().filter(|op| !op.is_rejected() && op.start < moment).filter_map(compaction).max().unwrap_or(0)
}

fn compaction(op: &Op) -> Option<i64> {
    match op.request {
        Request::Compact(revision) => Some(revision),
        _ => None,
    }
}

struct Run<'a> {
    stream: &'a Stream,
    ops: &'a [Op],
    log: &'a Log,
    store: &'a Store,
    /// The revisions with events for this stream.
    expected: Rc<Vec<&'a Entry>>,
    /// Index in `expected` of the first undelivered revision.
    cursor: usize,
    start: i64,
    /// The last revision delivered.
    last: i64,
    /// The highest revision in a progress notification.
    promised: i64,
    finding: &'a mut Finding,
}

impl Run<'_> {
    fn judge(mut self) {
        // etcd may send a progress response before the create response, because they use different
        // queues.
        let overtaking = self.stream.messages.iter().take_while(|message| message.is_progress()).count();
        let Some((first, rest)) = self.stream.messages[overtaking..].split_first() else {
            return self.ends();
        };
        if !first.created {
            self.add_anomaly("not-created", format!("expected a create response first, got {}", Value::of(first)));
        }
        self.start = match self.stream.watch.start_revision {
            0 => first.rev + 1,
            start => start,
        };
        self.cursor = self.expected.partition_point(|entry| entry.rev < self.start);
        let mut response: Vec<&Event> = Vec::new();
        // A create response can carry a cancellation but nothing else.
        for message in std::iter::once(first).chain(rest) {
            response.extend(&message.events);
            if message.fragment {
                continue;
            }
            // A progress notification between fragments does not complete their response.
            if message.is_progress() {
                self.progress(message.rev);
            } else if !response.is_empty() {
                self.response(&std::mem::take(&mut response), message);
            }
            if message.canceled {
                self.canceled(message);
            }
        }
        self.ends();
    }

    fn add_anomaly(&mut self, name: &str, text: String) {
        self.finding.add_stream_anomaly(name, text, self.stream.id);
    }

    /// Checks that a reassembled response contains complete revisions in order.
    fn response(&mut self, events: &[&Event], message: &Message) {
        self.finding.checked += events.len() as u64;
        for revision in events.chunk_by(|a, b| a.kv.mod_revision == b.kv.mod_revision) {
            self.revision(revision[0].kv.mod_revision, revision, message);
        }
        if message.rev < self.last {
            self.add_anomaly(
                "old-header",
                format!("a response with events up to revision {} has header revision {}", self.last, message.rev),
            );
        }
    }

    fn revision(&mut self, revision: i64, events: &[&Event], message: &Message) {
        if revision < self.start {
            return self.add_anomaly(
                "early-event",
                format!("received revision {revision}, before the start revision {}", self.start),
            );
        }
        if revision <= self.last {
            let name = if revision == self.last { "duplicate-event" } else { "reordered" };
            return self.add_anomaly(name, format!("received revision {revision} after revision {}", self.last));
        }
        if revision <= self.promised {
            self.add_anomaly(
                "false-progress",
                format!("received revision {revision} after a progress notification for revision {}", self.promised),
            );
        }
        if revision > self.log.head() {
            return self
                .finding
                .undecided(format!("revision {revision} is past the end of the collected revision log"));
        }
        let at = self.expected.partition_point(|entry| entry.rev < revision);
        if at > self.cursor {
            let missed = self.expected[self.cursor].rev;
            self.add_anomaly("skipped-event", format!("received revision {revision} but skipped revision {missed}"));
            if let Some(compacted) =
                self.ops.iter().filter_map(compaction).find(|at| (missed + 1..=revision).contains(at))
            {
                let text =
                    format!("skipped from revision {missed} to {revision}, across the compaction at {compacted}");
                self.add_anomaly("not-canceled", text);
            }
        }
        (self.cursor, self.last) = (at, revision);
        let Some(entry) = self.expected.get(at).filter(|entry| entry.rev == revision) else {
            let sent: Vec<Event> = events.iter().map(|event| (*event).clone()).collect();
            return self.add_anomaly(
                "unwanted-event",
                format!("revision {revision} has no matching events, but the watch received {}", show(&sent)),
            );
        };
        self.cursor = at + 1;
        let wanted: Vec<&Event> = entry.events.iter().filter(|event| self.stream.watch.wants(event)).collect();
        let same = |(a, b): (&&Event, &&Event)| a.kv == b.kv && a.deleted == b.deleted;
        if wanted.len() != events.len() || !wanted.iter().zip(events).all(same) {
            let name = if wanted.len() > events.len() { "torn-revision" } else { "wrong-event" };
            let got = without_previous(events.iter().copied());
            let text = format!("revision {revision}: {}", first_difference("events", &got, &without_previous(wanted)));
            return self.add_anomaly(name, text);
        }
        events.iter().for_each(|event| self.previous(revision, event, message));
    }

    fn previous(&mut self, revision: i64, event: &Event, message: &Message) {
        let before = self.store.get(&event.kv.key, revision - 1);
        let right = match (&event.prev, before.as_ref()) {
            (Some(prev), before) => self.stream.watch.prev_kv && before == Some(prev),
            (None, None) => true,
            // The previous version may have been compacted before the event was sent.
            (None, Some(_)) => !self.stream.watch.prev_kv || max_possible_compaction(self.ops, message.t) >= revision,
        };
        if !right {
            let difference = first_difference("prev_kv", &event.prev, &before.filter(|_| self.stream.watch.prev_kv));
            let text = format!("the event for {} at revision {revision}: {difference}", event.kv.key);
            self.add_anomaly("wrong-prev", text);
        }
    }

    fn progress(&mut self, revision: i64) {
        self.finding.checked += 1;
        if let Some(missed) = self.expected.get(self.cursor).filter(|entry| entry.rev <= revision) {
            let missed = missed.rev;
            self.add_anomaly(
                "false-progress",
                format!("progress notification for revision {revision} arrived before the events of revision {missed}"),
            );
            // Reported once here. `promised` later distinguishes a late revision from a
            // skipped one.
        }
        let start = self.stream.watch.start_revision;
        if revision + 1 < start {
            // A client that resumes after this revision receives events that it did not request.
            let text = format!("progress notification for revision {revision}, before the start revision {start}");
            self.add_anomaly("early-progress", text);
        }
        if revision < self.last {
            self.add_anomaly(
                "progress-went-back",
                format!(
                    "progress notification for revision {revision} arrived after the events of revision {}",
                    self.last
                ),
            );
        }
        self.promised = self.promised.max(revision);
    }

    /// Checks that a cancelled watcher's next revision really was compacted.
    fn canceled(&mut self, message: &Message) {
        self.finding.checked += 1;
        if crate::api::is_unsupported(&message.reason) {
            return;
        }
        let compacted = message.compact_revision;
        if compacted == 0 {
            // The workloads never create an invalid watch or cancel one.
            return self.add_anomaly(
                "false-cancel",
                format!("the watch was cancelled without a compaction: {:?}", message.reason),
            );
        }
        let next = self.last.max(self.promised).max(self.start - 1) + 1;
        if next >= compacted {
            self.add_anomaly(
                "false-cancel",
                format!(
                    "the watch was cancelled with compact revision {compacted}, but its next revision {next} was \
                 available"
                ),
            );
        }
        if compacted > max_possible_compaction(self.ops, message.t) {
            self.add_anomaly(
                "false-cancel",
                format!("the watch was cancelled with compact revision {compacted}, which no client requested"),
            );
        }
    }

    fn ends(&mut self) {
        let stream = self.stream;
        let compacted = compacted_before(self.ops, stream.node, stream.opened);
        let start = stream.watch.start_revision;
        let canceled = stream.messages.iter().any(|message| message.canceled);
        let showed = stream.messages.iter().any(|message| !message.events.is_empty() || message.is_progress());
        if start > 0 && start < compacted && !canceled && (showed || stream.settled.is_some()) {
            self.add_anomaly(
                "not-canceled",
                format!(
                    "the watch was not cancelled, although it starts at revision {start}, below compact revision \
                 {compacted}"
                ),
            );
        }
        if let Some(settled) = stream.settled {
            if let Some(missed) =
                self.expected.get(self.cursor).filter(|entry| entry.rev <= settled && entry.rev >= self.start)
            {
                let missed = missed.rev;
                self.add_anomaly(
                    "missing-event",
                    format!("never received revision {missed}; expected all revisions up to {settled}"),
                );
            }
        } else if let Ended::Broken(why) = &stream.ended
            && why.starts_with("behind")
        {
            // Older stored histories encode `Ended::Behind` this way.
            self.finding.undecided(format!("stream {}: {why}", stream.id));
        }
    }
}
