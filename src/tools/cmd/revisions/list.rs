//! Prints the versions that `history` finds.

use std::collections::{HashMap, HashSet};

use kelson_base::proto::Record;
use kelson_server::backup::timestamp;
use serde_json::{Value, json};

use super::readable::{Readable, changed_lines, indent};
use super::{INCOMPLETE, Output, base64, record_json};
use crate::args::ExitError;
use crate::common::plural;

/// Limit on the YAML that is kept for comparison. Beyond it, a key's next version is printed in full.
const PREVIOUS_BYTES_MAX: usize = 64 << 20;

/// The time of a change, in Unix milliseconds.
#[derive(Clone, Copy)]
pub(super) enum Time {
    /// The first time mark after the change.
    At(u64),
    /// The time of a state that includes the change.
    Before(u64),
}

/// The receiver of the versions that a search finds, oldest first.
pub(super) trait Versions {
    /// Takes a version, or a deletion if `record` is `None`.
    fn add(&mut self, revision: i64, key: &[u8], record: Option<&Record>) -> Result<(), ExitError>;

    /// Takes a watch event, which the watch may repeat after a reconnection.
    fn add_event(&mut self, record: &Record) -> Result<(), ExitError> {
        self.add(record.mod_revision(), record.key(), (record.version() != 0).then_some(record))
    }

    /// Sets the time of the versions that are added next.
    fn set_time(&mut self, _: Option<Time>) {}
}

/// The revisions that a search has covered.
pub(super) struct Searched {
    pub first: i64,
    pub last: i64,
    /// Descriptions of the revisions that it had to leave out.
    pub gaps: Vec<String>,
}

pub(super) struct List {
    output: Output,
    readable: Option<Readable>,
    is_prefix: bool,
    /// The time of the versions that are added next.
    time: Option<Time>,
    /// The revision of the last event, and its keys so far.
    event_revision: i64,
    event_keys: HashSet<Vec<u8>>,
    /// The YAML of each key's last version.
    previous: HashMap<Vec<u8>, String>,
    previous_bytes: usize,
    count: u64,
}

impl List {
    pub(crate) fn new(output: Output, readable: Option<Readable>, is_prefix: bool) -> Self {
        Self {
            output,
            readable,
            is_prefix,
            time: None,
            event_revision: 0,
            event_keys: HashSet::new(),
            previous: HashMap::new(),
            previous_bytes: 0,
            count: 0,
        }
    }
}

impl Versions for List {
    fn add_event(&mut self, record: &Record) -> Result<(), ExitError> {
        let revision = record.mod_revision();
        if revision > self.event_revision {
            self.event_revision = revision;
            self.event_keys = HashSet::new();
        }
        if revision < self.event_revision || !self.event_keys.insert(record.key().to_vec()) {
            return Ok(());
        }
        self.add(revision, record.key(), (record.version() != 0).then_some(record))
    }

    fn add(&mut self, revision: i64, key: &[u8], record: Option<&Record>) -> Result<(), ExitError> {
        self.count += 1;
        let text = if self.output.is_json { String::new() } else { self.text(revision, key, record) };
        self.output.print(|| text, || self.json(revision, key, record))
    }

    fn set_time(&mut self, time: Option<Time>) {
        self.time = time;
    }
}

impl List {
    fn text(&mut self, revision: i64, key: &[u8], record: Option<&Record>) -> String {
        // Programs parse the plain list of one key, so it has no column for the time.
        let time = match self.time.filter(|_| self.is_prefix || self.readable.is_some()) {
            Some(Time::At(millis)) => format!("  {}", timestamp::format(millis)),
            Some(Time::Before(millis)) => format!("  before {}", timestamp::format(millis)),
            None => String::new(),
        };
        let name = if self.is_prefix { format!("  {}", self.output.quote(key)) } else { String::new() };
        let heading = format!("revision {revision}{time}{name}");
        let before = self.previous.remove(key);
        self.previous_bytes -= before.as_ref().map_or(0, |yaml| key.len() + yaml.len());
        let Some(record) = record else { return format!("{heading}  deleted") };
        let heading = format!("{heading}  version {}", record.version());
        let Some(yaml) = self.readable.as_ref().and_then(|readable| readable.yaml(record)) else {
            return format!("{heading}  {}", self.output.value_and_lease(record));
        };
        let body = before.map_or_else(|| indent("   ", &yaml), |before| changed_lines(&before, &yaml));
        if self.previous_bytes < PREVIOUS_BYTES_MAX {
            self.previous_bytes += key.len() + yaml.len();
            self.previous.insert(key.to_vec(), yaml);
        }
        heading + &body
    }

    fn json(&self, revision: i64, key: &[u8], record: Option<&Record>) -> Value {
        let mut line = match record {
            Some(record) => json!({ "type": "put", "revision": revision, "kv": record_json(record) }),
            None => json!({ "type": "delete", "revision": revision }),
        };
        if self.is_prefix {
            line["key"] = base64(key).into();
            match self.time {
                Some(Time::At(millis)) => line["time"] = timestamp::format(millis).into(),
                Some(Time::Before(millis)) => line["before"] = timestamp::format(millis).into(),
                None => {}
            }
        }
        line
    }

    /// Prints the summary.
    pub(crate) fn finish(self, Searched { first, last, gaps }: Searched) -> Result<(), ExitError> {
        let Self { output, count, .. } = self;
        let is_complete = gaps.is_empty();
        output.print(
            || format!("Searched revisions {first} to {last}: {}", plural(count, "change")),
            || json!({ "type": "summary", "from": first, "to": last, "changes": count, "complete": is_complete }),
        )?;
        if is_complete {
            Ok(())
        } else {
            Err(ExitError::new(INCOMPLETE, format!("the list may lack versions: {}", gaps.join("; "))))
        }
    }
}
