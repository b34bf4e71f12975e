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

use super::{Fields, Line};
use crate::base::mutants::{Mutant, planted};

/// How long a message that was written speaks for those like it.
const INTERVAL: Duration = Duration::from_secs(60);
/// Things of which one line of the source may speak in an interval; all further ones count as one. Errors are not limited so.
const DISTINCT_MAX: usize = 12;
/// Messages that are remembered at once.
const REMEMBERED_MAX: usize = 1000;
/// The name of the field that says how often a message came again.
const REPEATED: &str = "repeated";

/// The time since whenever.
pub type Now = Box<dyn Fn() -> Duration + Send + Sync>;

/// The messages of the last minute.
pub struct Repeats {
    now: Now,
    // Guards what was written; loggers on all threads take it for a moment.
    said: Mutex<Said>,
}

#[derive(Default)]
struct Said {
    messages: HashMap<Subject, Message>,
    /// How many messages of each line of the source are remembered.
    distinct: HashMap<Identifier, usize>,
    looked_through: Duration,
}

/// A line of the source, and of what it speaks; nothing for all that is too much.
type Subject = (Identifier, Option<String>);

struct Message {
    line: Line,
    written: Duration,
    repeated: u64,
}

impl Repeats {
    /// Counts by this clock.
    pub fn new(now: Now) -> Self {
        Self { now, said: Mutex::default() }
    }

    /// What is to be written when a message has come: it itself, unless it repeats, and what has repeated until a while ago.
    pub fn judge(&self, metadata: &Metadata<'_>, line: Line) -> Vec<Line> {
        if *metadata.level() > Level::INFO || planted(Mutant::RepeatsWritten) {
            return vec![line];
        }
        let now = (self.now)();
        let mut said = self.said.lock();
        let mut lines = said.look_through(now);
        let site = metadata.callsite();
        let about = if metadata.target().starts_with("kelson") { line.fields.texts() } else { String::new() };
        let mut subject = (site.clone(), Some(about));
        if !said.messages.contains_key(&subject) {
            let distinct = said.distinct.get(&site).copied().unwrap_or(0);
            let is_error = *metadata.level() == Level::ERROR;
            if said.messages.len() >= REMEMBERED_MAX || (distinct >= DISTINCT_MAX && !is_error) {
                subject.1 = None;
            }
        }
        if let Some(message) = said.messages.get_mut(&subject) {
            message.repeated += 1;
            message.line = line;
            if now.saturating_sub(message.written) >= INTERVAL {
                lines.push(message.count(now));
            }
            return lines;
        }
        *said.distinct.entry(site).or_default() += 1;
        lines.push(line.clone());
        said.messages.insert(subject, Message { line, written: now, repeated: 0 });
        lines
    }
}

impl Said {
    /// Forgets old messages; those that have repeated since they were written are written once more.
    fn look_through(&mut self, now: Duration) -> Vec<Line> {
        let mut lines = Vec::new();
        if now.saturating_sub(self.looked_through) < INTERVAL {
            return lines;
        }
        self.looked_through = now;
        self.messages.retain(|(site, _), message| {
            let is_old = now.saturating_sub(message.written) >= INTERVAL;
            if is_old && message.repeated > 0 {
                lines.push(message.count(now));
            } else if is_old {
                let distinct = self.distinct.get_mut(site).expect("it was counted when it was written");
                *distinct -= 1;
                return false;
            }
            true
        });
        self.distinct.retain(|_, distinct| *distinct > 0);
        lines
    }
}

impl Message {
    /// The message with how often it has come since it was written last.
    fn count(&mut self, now: Duration) -> Line {
        let mut line = self.line.clone();
        line.fields.others.push((REPEATED.to_owned(), Value::from(self.repeated)));
        (self.written, self.repeated) = (now, 0);
        line
    }
}

impl Fields {
    /// What a message is about: all that is no number.
    fn texts(&self) -> String {
        let others = self.others.iter().filter_map(|(_, value)| value.as_str());
        std::iter::once(&*self.message).chain(others).collect::<Vec<_>>().join("\n")
    }
}
