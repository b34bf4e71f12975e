//! Log deduplication, which keeps a recurring message from filling the disk. The first occurrence
//! is written; repeats are summarized once per minute, with a count.
//!
//! kelson's messages are duplicates if they have the same callsite and string fields; numeric
//! fields are ignored. Libraries format numbers into their text, so their messages are compared by
//! callsite alone. Debug messages are never suppressed.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::Value;
use tracing::callsite::Identifier;
use tracing::{Level, Metadata};

use super::{Fields, LogLine};

/// Time for which repeats of a written message are suppressed.
const INTERVAL: Duration = Duration::from_secs(60);
/// Distinct messages per callsite and interval. Further ones share one counter, unless they are
/// errors.
const DISTINCT_MAX: usize = 12;
/// Limit on tracked messages across all callsites.
const TRACKED_MAX: usize = 1000;
/// Name of the field that holds the repeat count.
const REPEATED_FIELD: &str = "repeated";

/// A monotonic clock with an arbitrary origin.
pub(crate) type NowFn = Box<dyn Fn() -> Duration + Send + Sync>;

/// Tracks recent messages and suppresses their repeats.
pub(crate) struct RepeatFilter {
    now: NowFn,
    // Locked briefly by each thread that logs.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    messages: HashMap<MessageKey, TrackedMessage>,
    /// Number of tracked messages per callsite.
    distinct: HashMap<Identifier, usize>,
    last_sweep: Duration,
}

/// A callsite and the message's text. `None` is the callsite's overflow bucket.
type MessageKey = (Identifier, Option<String>);

struct TrackedMessage {
    line: LogLine,
    last_written: Duration,
    repeated: u64,
}

impl RepeatFilter {
    /// Creates a filter that reads the time from `now`.
    pub(crate) fn new(now: NowFn) -> Self {
        Self { now, state: Mutex::default() }
    }

    /// Returns the lines to write for a new event: any summaries that are due, and the event itself
    /// unless it is a repeat.
    pub(crate) fn filter(&self, metadata: &Metadata<'_>, line: LogLine) -> Vec<LogLine> {
        if *metadata.level() > Level::INFO {
            return vec![line];
        }
        let now = (self.now)();
        let mut state = self.state.lock();
        let mut lines = state.sweep(now);
        let site = metadata.callsite();
        let text = if metadata.target().starts_with("kelson") { line.fields.dedup_text() } else { String::new() };
        let mut key = (site.clone(), Some(text));
        if !state.messages.contains_key(&key) {
            let distinct = state.distinct.get(&site).copied().unwrap_or(0);
            let is_error = *metadata.level() == Level::ERROR;
            if state.messages.len() >= TRACKED_MAX || (distinct >= DISTINCT_MAX && !is_error) {
                key.1 = None;
            }
        }
        if let Some(message) = state.messages.get_mut(&key) {
            message.repeated += 1;
            message.line = line;
            if now.saturating_sub(message.last_written) >= INTERVAL {
                lines.push(message.take_summary(now));
            }
            return lines;
        }
        *state.distinct.entry(site).or_default() += 1;
        lines.push(line.clone());
        state.messages.insert(key, TrackedMessage { line, last_written: now, repeated: 0 });
        lines
    }
}

impl State {
    /// Once per interval, expires idle messages and returns summaries of those that have repeated.
    fn sweep(&mut self, now: Duration) -> Vec<LogLine> {
        let mut lines = Vec::new();
        if now.saturating_sub(self.last_sweep) < INTERVAL {
            return lines;
        }
        self.last_sweep = now;
        self.messages.retain(|(site, _), message| {
            let is_old = now.saturating_sub(message.last_written) >= INTERVAL;
            if is_old && message.repeated > 0 {
                lines.push(message.take_summary(now));
            } else if is_old {
                let distinct = self.distinct.get_mut(site).expect("every tracked message is counted");
                *distinct -= 1;
                return false;
            }
            true
        });
        self.distinct.retain(|_, distinct| *distinct > 0);
        lines
    }
}

impl TrackedMessage {
    /// Returns the latest occurrence with its repeat count, and starts a new interval.
    fn take_summary(&mut self, now: Duration) -> LogLine {
        let mut line = self.line.clone();
        line.fields.extra.push((REPEATED_FIELD.to_owned(), Value::from(self.repeated)));
        (self.last_written, self.repeated) = (now, 0);
        line
    }
}

impl Fields {
    /// Joins the message and its string fields, which identify it.
    fn dedup_text(&self) -> String {
        let others = self.extra.iter().filter_map(|(_, value)| value.as_str());
        std::iter::once(&*self.message).chain(others).collect::<Vec<_>>().join("\n")
    }
}
