//! One watch: a cursor, what its client asked for, and the responses made of it.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};

use prost::Message;

use super::group::Entry;
use crate::base::mutants::{Mutant, planted};
use crate::proto::Record;
use crate::proto::etcdserverpb as pb;
use crate::proto::etcdserverpb::watch_create_request::FilterType;
use crate::proto::mvccpb::Event;
use crate::proto::mvccpb::event::EventType;
use crate::state::{Change, ChangeKind, EventBatch};

/// One watch of one stream.
#[derive(Debug)]
pub(super) struct Watcher {
    pub id: i64,
    /// Tells this watcher from an earlier one with the same id. Begins again after four billion, when nobody remembers that one.
    pub serial: u32,
    /// Every event of its range before this revision was sent or is not wanted; none from it on was sent.
    pub next_revision: i64,
    /// The group keeps, or will be given, all from `next` on. Otherwise the watcher stands in the stream's catch-up.
    pub synced: bool,
    /// No progress below this revision is told to it: the start asked for, or what the created response said.
    pub progress_from: i64,
    pub progress: Progress,
    /// What its client asked for: [`PREV_KV`], [`FRAGMENT`], [`NO_PUT`], [`NO_DELETE`].
    flags: u8,
}

const PREV_KV: u8 = 1;
const FRAGMENT: u8 = 1 << 1;
const NO_PUT: u8 = 1 << 2;
const NO_DELETE: u8 = 1 << 3;

/// The watchers of one range on one stream. Mostly there is one, for which nothing is allocated.
#[derive(Debug)]
pub(super) enum Watchers {
    One(Watcher),
    Many(Vec<Watcher>),
}

const _: () = assert!(size_of::<Watchers>() == 32, "both variants fit in four words");

/// Whether a watcher is told of progress at the next tick.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    /// It did not ask for it.
    Never,
    /// It did.
    Due,
    /// It did, but had events since the last tick.
    Skipped,
}

impl Watcher {
    pub fn new(request: &pb::WatchCreateRequest, id: i64, serial: u32, revision: i64) -> Self {
        let (next_revision, progress_from) = match request.start_revision {
            0 => (revision + 1, revision),
            start => (start, start),
        };
        let filtered = |filter: FilterType| request.filters.contains(&i32::from(filter));
        let flags = [
            (request.prev_kv, PREV_KV),
            (request.fragment, FRAGMENT),
            (filtered(FilterType::Noput), NO_PUT),
            (filtered(FilterType::Nodelete), NO_DELETE),
        ];
        Self {
            id,
            serial,
            next_revision,
            synced: next_revision > revision,
            progress_from,
            progress: if request.progress_notify { Progress::Due } else { Progress::Never },
            flags: flags.into_iter().map(|(is_set, flag)| if is_set { flag } else { 0 }).sum(),
        }
    }

    fn has_flag(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// The events of a group's entries from `next` on; moves the cursor behind `last`, up to which they are complete.
    pub fn advance(&mut self, entries: &[Entry], last: i64) -> Vec<Event> {
        let mut events = Vec::new();
        let first = entries.partition_point(|entry| entry.batch.revision < self.next_revision);
        for Entry { batch, matched, .. } in &entries[first..] {
            let mut prev_kvs = PrevKvCache::default();
            let mut event = |change| self.build_event(batch, change, true, &mut prev_kvs);
            match matched {
                None => events.extend(batch.changes.iter().filter_map(&mut event)),
                Some(runs) => {
                    let changes = runs.iter().flat_map(|run| &batch.changes[run.start as usize..run.end as usize]);
                    events.extend(changes.filter_map(&mut event));
                }
            }
        }
        self.next_revision = self.next_revision.max(last + 1);
        events
    }

    /// The events among a batch of the history that `wanted` picks. At the compacted revision there are no previous values,
    /// as in etcd, where they would have to be read one revision earlier.
    pub fn collect_events(
        &self,
        batch: &EventBatch,
        compacted: i64,
        matches_key: impl Fn(&[u8]) -> bool,
        events: &mut Vec<Event>,
    ) {
        let changes = batch.changes.iter().filter(|change| matches_key(change.record.key()));
        let mut prev_kvs = PrevKvCache::default();
        events.extend(
            changes.filter_map(|change| self.build_event(batch, change, batch.revision > compacted, &mut prev_kvs)),
        );
    }

    fn build_event<'a>(
        &self,
        batch: &'a EventBatch,
        change: &'a Change,
        prev_kv_available: bool,
        prev_kvs: &mut PrevKvCache<'a>,
    ) -> Option<Event> {
        let kind = match change.kind {
            ChangeKind::Put if self.has_flag(NO_PUT) && !planted(Mutant::FilterForgotten) => return None,
            ChangeKind::Delete if self.has_flag(NO_DELETE) && !planted(Mutant::FilterForgotten) => return None,
            ChangeKind::Put => EventType::Put,
            ChangeKind::Delete => EventType::Delete,
        };
        let previous = change.previous.as_ref().filter(|_| self.has_flag(PREV_KV) && prev_kv_available);
        let previous = previous.and_then(|previous| prev_kvs.resolve(batch, previous));
        let prev_kv =
            previous.map(|previous| if planted(Mutant::WrongPrev) { &change.record } else { previous }).cloned();
        Some(Event { r#type: kind.into(), kv: Some(change.record.clone()), prev_kv })
    }

    /// Makes a response of events, or several for a watcher that asked for fragments, each below `fragment_bytes`
    /// where events allow it. Gives the last one back and the others to `before`.
    pub fn respond(
        &self,
        header: pb::ResponseHeader,
        events: Vec<Event>,
        fragment_bytes: usize,
        mut emit: impl FnMut(pb::WatchResponse),
    ) -> pb::WatchResponse {
        let mut response =
            pb::WatchResponse { header: Some(header), watch_id: self.id, events, ..pb::WatchResponse::default() };
        if !self.has_flag(FRAGMENT) || response.events.len() < 2 || response.encoded_len() < fragment_bytes {
            return response;
        }
        let events = std::mem::take(&mut response.events);
        response.fragment = true;
        let envelope_bytes = response.encoded_len();
        let mut bytes = envelope_bytes;
        for event in events {
            let event_bytes = prost::encoding::message::encoded_len(EVENTS_TAG, &event);
            if !response.events.is_empty() && bytes + event_bytes >= fragment_bytes {
                let rest =
                    pb::WatchResponse { header: Some(header), watch_id: self.id, fragment: true, ..Default::default() };
                emit(std::mem::replace(&mut response, rest));
                bytes = envelope_bytes;
            }
            bytes += event_bytes;
            response.events.push(event);
        }
        response.fragment = false;
        response
    }
}

impl Default for Watchers {
    fn default() -> Self {
        Self::Many(Vec::new())
    }
}

impl Deref for Watchers {
    type Target = [Watcher];

    fn deref(&self) -> &[Watcher] {
        match self {
            Self::One(watcher) => std::slice::from_ref(watcher),
            Self::Many(watchers) => watchers,
        }
    }
}

impl DerefMut for Watchers {
    fn deref_mut(&mut self) -> &mut [Watcher] {
        match self {
            Self::One(watcher) => std::slice::from_mut(watcher),
            Self::Many(watchers) => watchers,
        }
    }
}

impl Watchers {
    /// Adds a watcher behind the others.
    pub fn push(&mut self, watcher: Watcher) {
        *self = match std::mem::take(self) {
            Self::One(first) => Self::Many(vec![first, watcher]),
            Self::Many(empty) if empty.is_empty() => Self::One(watcher),
            Self::Many(mut watchers) => {
                watchers.push(watcher);
                Self::Many(watchers)
            }
        };
    }

    /// Takes one out, whose place the last one takes.
    pub fn swap_remove(&mut self, index: usize) -> Watcher {
        match std::mem::take(self) {
            Self::One(watcher) => watcher,
            Self::Many(mut watchers) => {
                let watcher = watchers.swap_remove(index);
                *self = Self::Many(watchers);
                watcher
            }
        }
    }
}

/// The field number of `WatchResponse.events`.
const EVENTS_TAG: u32 = 11;

/// What the keys of one batch had before it: a transaction may have written a key twice, and etcd looks one revision earlier
/// for each change. Filled when it is first needed, which is seldom.
#[derive(Default)]
struct PrevKvCache<'a>(BTreeMap<&'a [u8], Option<&'a Record>>);

impl<'a> PrevKvCache<'a> {
    /// For a change that found `previous`.
    fn resolve(&mut self, batch: &'a EventBatch, previous: &'a Record) -> Option<&'a Record> {
        if previous.mod_revision() < batch.revision {
            return Some(previous);
        }
        if self.0.is_empty() {
            // Backwards, so that the first change of a key is what stays.
            self.0.extend(batch.changes.iter().rev().map(|change| (change.record.key(), change.previous.as_ref())));
        }
        self.0.get(previous.key()).copied().flatten()
    }
}
