//! Invariant: a watch on all keys delivers each applied revision exactly once, atomically and in
//! order.

use std::collections::BTreeMap;

use jepsen::history::stream::{Entry, Event, Message};

use super::{InvariantResult, InvariantViolation};

/// Tracks the applied revisions and the position of each watcher.
#[derive(Debug, Default)]
pub struct Watches {
    order: BTreeMap<i64, Entry>,
    /// The next revision that each stream must deliver.
    next: BTreeMap<u64, i64>,
}

fn violation(text: String) -> InvariantViolation {
    InvariantViolation { invariant: "watch", text }
}

impl Watches {
    /// Records the events that a member applied in one revision.
    ///
    /// # Errors
    /// Fails if another member applied different events in that revision.
    pub fn applied(&mut self, entry: Entry) -> InvariantResult {
        let (node, rev) = (entry.node, entry.rev);
        match self.order.get(&rev) {
            Some(known) if known.events == entry.events => Ok(()),
            Some(known) => Err(violation(format!("revision {rev} differs between nodes {node} and {}", known.node))),
            None => {
                self.order.insert(rev, entry);
                Ok(())
            }
        }
    }

    /// Returns the revisions applied so far.
    pub fn order(&self) -> &BTreeMap<i64, Entry> {
        &self.order
    }

    /// Records a new watch on all keys, starting at revision `start`.
    pub fn opened(&mut self, stream: u64, start: i64) {
        self.next.insert(stream, start);
    }

    /// Checks a watch response.
    ///
    /// # Errors
    /// Fails if the events are not the next ones applied, or a progress notification skips events.
    pub fn on_watch_response(&mut self, stream: u64, message: &Message) -> InvariantResult {
        let next = self.next.entry(stream).or_insert(1);
        let mut rest = &message.events[..];
        while let Some(first) = rest.first() {
            let rev = first.kv.mod_revision;
            let (whole, later) = rest.split_at(rest.iter().take_while(|event| event.kv.mod_revision == rev).count());
            rest = later;
            if rev != *next {
                return Err(violation(format!("stream {stream} delivered revision {rev}, expected {next}")));
            }
            let known = self.order.get(&rev).map(|entry| &entry.events);
            if known.is_none_or(|events| !same(events, whole)) {
                return Err(violation(format!(
                    "stream {stream} delivered revision {rev} as {whole:?}, expected {known:?}"
                )));
            }
            *next = rev + 1;
        }
        let is_progress = message.is_progress();
        if is_progress && message.rev >= *next {
            return Err(violation(format!(
                "stream {stream} reported progress to revision {} before delivering revision {next}",
                message.rev
            )));
        }
        Ok(())
    }
}

/// Compares events, ignoring `prev_kv`, which watchers receive only on request.
fn same(applied: &[Event], shown: &[Event]) -> bool {
    applied.len() == shown.len() && applied.iter().zip(shown).all(|(a, b)| a.kv == b.kv && a.deleted == b.deleted)
}

#[cfg(test)]
mod tests {
    use jepsen::history::op::Kv;

    use super::*;

    fn event(key: &str, rev: i64) -> Event {
        Event { kv: Kv { key: key.into(), mod_revision: rev, ..Kv::default() }, ..Event::default() }
    }

    fn message(events: Vec<Event>) -> Message {
        Message { rev: events.last().map_or(0, |event| event.kv.mod_revision), events, ..Message::default() }
    }

    fn watches() -> Watches {
        let mut watches = Watches::default();
        for rev in 2..6 {
            let events = vec![event("a", rev), event("b", rev)];
            watches.applied(Entry { rev, events, ..Entry::default() }).unwrap();
        }
        watches.opened(1, 2);
        watches
    }

    #[test]
    fn complete_watch_is_valid() {
        let mut watches = watches();
        let events = vec![event("a", 2), event("b", 2), event("a", 3), event("b", 3)];
        assert_eq!(watches.on_watch_response(1, &message(events)), Ok(()));
        assert_eq!(watches.on_watch_response(1, &Message { rev: 3, ..Message::default() }), Ok(()), "progress");
    }

    #[test]
    fn detects_gaps_duplicates_partial_revisions_and_false_progress() {
        assert!(watches().on_watch_response(1, &message(vec![event("a", 3), event("b", 3)])).is_err(), "a gap");
        assert!(watches().on_watch_response(1, &message(vec![event("a", 2)])).is_err(), "partial revision");
        assert!(
            watches().on_watch_response(1, &message(vec![event("b", 2), event("a", 2)])).is_err(),
            "reordered events"
        );
        assert!(
            watches().on_watch_response(1, &Message { rev: 2, ..Message::default() }).is_err(),
            "progress past undelivered events"
        );
        let mut twice = watches();
        let both = message(vec![event("a", 2), event("b", 2)]);
        assert_eq!(twice.on_watch_response(1, &both), Ok(()));
        assert!(twice.on_watch_response(1, &both).is_err(), "duplicate revision");
        let other = Entry { rev: 2, events: vec![event("c", 2)], ..Entry::default() };
        assert!(twice.applied(other).is_err(), "diverged members");
    }
}
