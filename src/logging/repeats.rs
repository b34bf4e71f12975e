//! Keeps messages that come again and again from filling the disk: each is written once, and from then on once a minute,
//! with how often it came.
//!
//! Messages are the same when one line of our source says them of the same things, whatever the numbers are. Libraries say
//! theirs in texts full of numbers, so that all from one line are the same. What is logged for debugging is never left out.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::Value;
use tracing::callsite::Identifier;
use tracing::{Level, Metadata};

use super::{Fields, LogLine};
use crate::base::mutants::{Mutant, planted};

/// How long a message that was written speaks for those like it.
const INTERVAL: Duration = Duration::from_secs(60);
/// Things of which one line of the source may speak in an interval; all further ones count as one. Errors are not limited so.
const DISTINCT_MAX: usize = 12;
/// Messages that are remembered at once.
const TRACKED_MAX: usize = 1000;
/// The name of the field that says how often a message came again.
const REPEATED_FIELD: &str = "repeated";

/// The time since whenever.
pub type NowFn = Box<dyn Fn() -> Duration + Send + Sync>;

/// The messages of the last minute.
pub struct RepeatFilter {
    now: NowFn,
    // Guards what was written; loggers on all threads take it for a moment.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    messages: HashMap<MessageKey, TrackedMessage>,
    /// How many messages of each line of the source are remembered.
    distinct: HashMap<Identifier, usize>,
    last_sweep: Duration,
}

/// A line of the source, and of what it speaks; nothing for all that is too much.
type MessageKey = (Identifier, Option<String>);

struct TrackedMessage {
    line: LogLine,
    last_written: Duration,
    repeated: u64,
}

impl RepeatFilter {
    /// Counts by this clock.
    pub fn new(now: NowFn) -> Self {
        Self { now, state: Mutex::default() }
    }

    /// What is to be written when a message has come: it itself, unless it repeats, and what has repeated until a while ago.
    pub fn filter(&self, metadata: &Metadata<'_>, line: LogLine) -> Vec<LogLine> {
        if *metadata.level() > Level::INFO || planted(Mutant::RepeatsWritten) {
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
    /// Forgets old messages; those that have repeated since they were written are written once more.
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
    /// The message with how often it has come since it was written last.
    fn take_summary(&mut self, now: Duration) -> LogLine {
        let mut line = self.line.clone();
        line.fields.extra.push((REPEATED_FIELD.to_owned(), Value::from(self.repeated)));
        (self.last_written, self.repeated) = (now, 0);
        line
    }
}

impl Fields {
    /// What a message is about: all that is no number.
    fn dedup_text(&self) -> String {
        let others = self.extra.iter().filter_map(|(_, value)| value.as_str());
        std::iter::once(&*self.message).chain(others).collect::<Vec<_>>().join("\n")
    }
}
