//! Watch streams as recorded in a history, and the revision log built from their events.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Key;
use super::op::Kv;
use crate::decoded::first_difference;

/// A watch event.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Event {
    /// The key-value pair after the event. A delete has only the key and mod revision.
    pub kv: Kv,
    /// True for a delete.
    #[serde(rename = "del", skip_serializing_if = "std::ops::Not::not")]
    pub deleted: bool,
    /// The previous key-value pair, if it existed and the watch set `prev_kv`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prev: Option<Kv>,
}

/// The parameters of a watch create request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Watch {
    /// The key, or the start of the range.
    pub key: Key,
    /// The exclusive end of the range, or `None` for a single key.
    pub end: Option<Key>,
    /// The first revision to deliver, or 0 for future events only.
    pub start_revision: i64,
    /// Includes the previous key-value pair in each event.
    pub prev_kv: bool,
    /// Allows the server to split large responses.
    pub fragment: bool,
    /// Requests periodic progress notifications.
    pub progress_notify: bool,
    /// Filters out put events.
    pub no_put: bool,
    /// Filters out delete events.
    pub no_delete: bool,
}

impl Watch {
    /// Returns true if `key` is in the watched range.
    pub fn covers(&self, key: &str) -> bool {
        match &self.end {
            None => key == self.key,
            Some(end) => key >= self.key.as_str() && key < end.as_str(),
        }
    }

    /// Returns true if `event` matches the range and filters.
    pub fn wants(&self, event: &Event) -> bool {
        let filtered = if event.deleted { self.no_delete } else { self.no_put };
        !filtered && self.covers(&event.kv.key)
    }
}

/// A watch response.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Message {
    /// Arrival time, in nanoseconds since the start of the run.
    pub t: u64,
    /// The header's revision.
    pub rev: i64,
    /// True in the response to the create request.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub created: bool,
    /// True if the server cancelled the watcher.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub canceled: bool,
    /// The compact revision that caused the cancellation, or 0.
    #[serde(skip_serializing_if = "is_zero")]
    pub compact_revision: i64,
    /// The cancel reason.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// True if more fragments of this response follow.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub fragment: bool,
    /// The events. A response with no events and no flags is a progress notification.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub events: Vec<Event>,
}

impl Message {
    /// Returns true for a progress notification, which states that all events up to `rev` were
    /// sent.
    pub fn is_progress(&self) -> bool {
        self.events.is_empty() && !self.created && !self.canceled && !self.fragment
    }
}

/// The paginated list that initialized a reflector's cache.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    /// The revision at which all pages were read.
    pub rev: i64,
    /// The key-value pairs from all pages.
    pub kvs: Vec<Kv>,
}

/// The reason why a stream terminated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Ended {
    /// The client closed the stream.
    #[default]
    Closed,
    /// The server cancelled the watcher.
    Canceled,
    /// The connection failed or the server closed the stream.
    Broken(String),
    /// The stream had not caught up by the end of the run. Holds the milliseconds since it last
    /// made progress.
    Behind(u64),
}

/// The full record of one watcher.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stream {
    /// An ID that is unique within the history.
    pub id: u64,
    /// The reader. Each has one stream open at a time.
    pub process: u32,
    /// The member that served the watch.
    pub node: u32,
    /// The time of the create request, in nanoseconds since the start of the run.
    pub opened: u64,
    /// The create request.
    pub watch: Watch,
    /// The reader's earlier stream that this one resumes, starting after its last delivered
    /// revision.
    pub resumes: Option<u64>,
    /// For a reflector, the list that initialized the cache.
    pub listing: Option<Listing>,
    /// All responses, in order.
    pub messages: Vec<Message>,
    /// The revision that the stream caught up to at the end of the run, through events or a
    /// progress notification. `None` if the reader did not wait or timed out.
    pub settled: Option<i64>,
    /// The reason why the stream terminated.
    pub ended: Ended,
}

impl Stream {
    /// Returns the highest revision in any event or progress notification.
    pub fn shown(&self) -> i64 {
        let of = |message: &Message| match message.events.last() {
            Some(event) => event.kv.mod_revision,
            None if message.is_progress() => message.rev,
            None => 0,
        };
        self.messages.iter().map(of).max().unwrap_or(0)
    }
}

/// The events of one revision, as collected from one member. No events means that the member
/// skipped this revision and delivered later ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The member that delivered the revision.
    pub node: u32,
    /// The revision.
    pub rev: i64,
    /// Arrival time, in nanoseconds since the start of the run. Merging keeps the earliest across
    /// members.
    pub t: u64,
    /// The events, in order.
    pub events: Vec<Event>,
}

/// The revision log: the total order of all writes, on which the revision-based checkers rely.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Log {
    /// Every revision from the first to the last.
    pub entries: BTreeMap<i64, Entry>,
    /// The revision of the empty store before the first entry.
    pub base: i64,
}

impl Log {
    /// Returns the highest revision.
    pub fn head(&self) -> i64 {
        self.entries.last_key_value().map_or(self.base, |(rev, _)| *rev)
    }

    /// Merges the revisions collected from all members. Also describes each revision that differs
    /// between members, or that one or all of them skipped.
    pub fn merge(base: i64, entries: &[Entry]) -> (Self, Vec<String>) {
        let mut log = Self { base, ..Self::default() };
        let mut wrong = Vec::new();
        let (shown, left_out): (Vec<&Entry>, Vec<&Entry>) = entries.iter().partition(|entry| !entry.events.is_empty());
        for entry in shown {
            match log.entries.get_mut(&entry.rev) {
                None => {
                    log.entries.insert(entry.rev, entry.clone());
                }
                Some(known) if known.events == entry.events => known.t = known.t.min(entry.t),
                Some(known) => wrong.push(format!(
                    "revision {} on node {} differs from node {}: {}",
                    entry.rev,
                    entry.node,
                    known.node,
                    first_difference("events", &entry.events, &known.events)
                )),
            }
        }
        for entry in left_out {
            if let Some(known) = log.entries.get(&entry.rev) {
                let (rev, node, events) = (entry.rev, known.node, show(&known.events));
                wrong.push(format!("node {} skipped revision {rev}, which is {events} on node {node}", entry.node));
            }
        }
        let mut expected = base + 1;
        for rev in log.entries.keys() {
            if *rev > expected {
                wrong.push(format!("no member has events for revisions {expected}..{rev}"));
            }
            expected = rev + 1;
        }
        (log, wrong)
    }
}

/// Returns the first revision in `base + 1..=head` that no member delivered.
pub fn first_gap(base: i64, head: i64, entries: &[Entry]) -> Option<i64> {
    let shown = entries.iter().filter(|entry| !entry.events.is_empty());
    let seen: std::collections::BTreeSet<i64> = shown.map(|entry| entry.rev).collect();
    (base + 1..=head).find(|rev| !seen.contains(rev))
}

/// Formats the first few events for a message.
pub fn show(events: &[Event]) -> String {
    let one = |event: &Event| match event.deleted {
        true => format!("delete {}", event.kv.key),
        false => format!("put {} = {} (version {})", event.kv.key, event.kv.value, event.kv.version),
    };
    match events {
        [] => "nothing".into(),
        _ => events.iter().take(4).map(one).collect::<Vec<_>>().join(", "),
    }
}

/// Returns the events without their previous key-value pairs.
pub fn without_previous<'a>(events: impl IntoIterator<Item = &'a Event>) -> Vec<Event> {
    events.into_iter().map(|event| Event { prev: None, ..event.clone() }).collect()
}

fn is_zero(number: &i64) -> bool {
    *number == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(node: u32, rev: i64, key: &str) -> Entry {
        let kv = Kv { key: key.into(), mod_revision: rev, ..Kv::default() };
        Entry { node, rev, t: u64::from(node), events: vec![Event { kv, ..Event::default() }] }
    }

    #[test]
    fn merge_reports_disagreements_and_gaps() {
        let (log, wrong) = Log::merge(1, &[entry(1, 2, "a"), entry(0, 2, "a"), entry(0, 3, "b")]);
        assert_eq!((log.head(), log.entries[&2].t, wrong.len()), (3, 0, 0));
        assert_eq!(Log::merge(1, &[entry(0, 2, "a"), entry(1, 2, "b")]).1.len(), 1);
        assert_eq!(Log::merge(1, &[entry(0, 2, "a"), entry(1, 4, "b")]).1.len(), 1);
    }

    #[test]
    fn merge_reports_revision_skipped_by_one_member() {
        let left_out = Entry { node: 1, rev: 3, ..Entry::default() };
        let shown = [entry(1, 2, "a"), left_out.clone(), entry(1, 4, "c"), entry(0, 2, "a"), entry(0, 3, "b")];
        let (log, wrong) = Log::merge(1, &shown);
        assert_eq!((log.head(), log.entries[&3].node, wrong.len()), (4, 0, 1), "{wrong:?}");
        assert!(wrong[0].starts_with("node 1 skipped revision 3"), "{wrong:?}");
        let with_gap = [entry(0, 2, "a"), left_out, entry(1, 4, "c")];
        assert_eq!((first_gap(1, 4, &with_gap), Log::merge(1, &with_gap).1.len()), (Some(3), 1));
    }
}
