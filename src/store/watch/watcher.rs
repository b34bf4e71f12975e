//! A single watcher: its revision cursor, its options, and the conversion of changes into watch
//! responses. Used by both the synced and the unsynced delivery paths.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use kelson_base::proto::etcdserverpb as pb;
use kelson_base::proto::etcdserverpb::watch_create_request::FilterType;
use kelson_base::proto::mvccpb::Event;
use prost::Message;

use super::events::{EVENTS_TAG, Events};
use super::group::Entry;
use super::held_revision::HeldRevision;
use crate::state::{Change, ChangeKind, EventBatch, Previous};

/// One watch on one stream.
#[derive(Debug)]
pub(super) struct Watcher {
    /// The watch ID, unique within the stream.
    pub id: i64,
    /// Distinguishes this watcher from earlier ones that had the same ID. Wraps after 2^32
    /// watchers, long after any stale reference is gone.
    pub serial: u32,
    /// The cursor. Every matching event before this revision has been sent or filtered out. No
    /// event at or after it has been sent.
    pub(crate) next_revision: i64,
    /// True if the group has, or will receive, every batch from `next_revision` on. Otherwise the
    /// watcher is in the stream's unsynced queue.
    pub synced: bool,
    /// Lowest revision that may be reported as progress: the requested start revision, or else the
    /// revision of the created response.
    pub(crate) progress_from: i64,
    /// The state of periodic progress notifications.
    pub progress: Progress,
    /// The options of the create request.
    pub flags: Flags,
}

/// The next events for a watcher.
#[derive(Debug)]
pub(super) enum Payload {
    /// The events of one response. Never empty.
    Events(Events),
    /// A revision to send from a cursor, which may find no event in it. `held` is `None` if the
    /// revision was already compacted.
    Large { revision: i64, held: Option<Arc<dyn HeldRevision>> },
}

/// Bit set of request options: [`PREV_KV`], [`FRAGMENT`], [`NO_PUT`], [`NO_DELETE`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Flags(u8);

const PREV_KV: u8 = 1;
const FRAGMENT: u8 = 1 << 1;
const NO_PUT: u8 = 1 << 2;
const NO_DELETE: u8 = 1 << 3;

impl Flags {
    /// Returns true if the client asked for previous values.
    pub(crate) fn wants_prev_kv(self) -> bool {
        self.has_flag(PREV_KV)
    }

    /// Returns the flags for a revision whose previous values are compacted.
    pub(crate) fn without_prev_kv(self) -> Self {
        Self(self.0 & !PREV_KV)
    }

    /// Returns true if a large response may be split.
    pub(crate) fn wants_fragments(self) -> bool {
        self.has_flag(FRAGMENT)
    }

    /// Returns true unless a filter removes changes of this kind.
    pub(crate) fn accepts(self, kind: ChangeKind) -> bool {
        !self.has_flag(if kind == ChangeKind::Put { NO_PUT } else { NO_DELETE })
    }

    fn has_flag(self, flag: u8) -> bool {
        self.0 & flag != 0
    }
}

/// A stream's watchers on one key range. The common case of a single watcher needs no allocation.
#[derive(Debug)]
pub(super) enum Watchers {
    One(Watcher),
    Many(Vec<Watcher>),
}

const _: () = assert!(size_of::<Watchers>() == 32, "both variants fit in four words");

/// A watcher's state for periodic progress notifications.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    /// The client did not set `progress_notify`.
    Never,
    /// The next tick sends a notification.
    Due,
    /// The next tick is skipped because the watcher has received events since the last tick.
    Skipped,
}

impl Watcher {
    /// Creates the watcher for a create request. `revision` is the store's current revision. A
    /// watcher that starts at or before it is unsynced.
    pub(crate) fn new(request: &pb::WatchCreateRequest, id: i64, serial: u32, revision: i64) -> Self {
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
            flags: Flags(flags.into_iter().map(|(is_set, flag)| if is_set { flag } else { 0 }).sum()),
        }
    }

    /// Returns the events in `entries` from the cursor on, and moves the cursor past `last`.
    /// `entries` must be complete through `last`, and a placeholder must be alone.
    pub(crate) fn advance(&mut self, entries: &[Entry], last: i64) -> Option<Payload> {
        let mut events = Events::default();
        let first = entries.partition_point(|entry| entry.batch.revision < self.next_revision);
        self.next_revision = self.next_revision.max(last + 1);
        for Entry { batch, matched, held, .. } in &entries[first..] {
            if batch.is_placeholder() {
                assert_eq!(entries.len(), 1, "a large revision fills a slice");
                return Some(Payload::Large { revision: batch.revision, held: held.clone() });
            }
            match matched {
                None => self.collect_events(batch, batch.changes.iter(), true, &mut events),
                Some(runs) => {
                    let changes = runs.iter().flat_map(|run| &batch.changes[run.start as usize..run.end as usize]);
                    self.collect_events(batch, changes, true, &mut events);
                }
            }
        }
        (!events.list.is_empty()).then_some(Payload::Events(events))
    }

    /// Appends the events for some `changes` of `batch`.
    pub(crate) fn collect_events<'a>(
        &self,
        batch: &'a EventBatch,
        changes: impl Iterator<Item = &'a Change>,
        prev_kv_available: bool,
        events: &mut Events,
    ) {
        let mut prev_kvs = PrevKvCache::default();
        for change in changes.filter(|change| self.flags.accepts(change.kind)) {
            let previous = change.previous.as_ref().filter(|_| self.flags.wants_prev_kv() && prev_kv_available);
            events.push(change, previous.and_then(|previous| prev_kvs.resolve(batch, change.record.key(), previous)));
        }
    }

    /// Builds the response for `events`. If the client enabled fragmentation, the response is split
    /// into fragments below `fragment_bytes`, as far as event sizes allow. Returns the last
    /// response and passes earlier fragments to `emit`.
    pub(crate) fn respond(
        &self,
        header: pb::ResponseHeader,
        events: Vec<Event>,
        fragment_bytes: usize,
        mut emit: impl FnMut(pb::WatchResponse),
    ) -> pb::WatchResponse {
        let mut response =
            pb::WatchResponse { header: Some(header), watch_id: self.id, events, ..pb::WatchResponse::default() };
        if !self.flags.wants_fragments() || response.events.len() < 2 || response.encoded_len() < fragment_bytes {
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
    /// Appends a watcher.
    pub(crate) fn push(&mut self, watcher: Watcher) {
        *self = match std::mem::take(self) {
            Self::One(first) => Self::Many(vec![first, watcher]),
            Self::Many(empty) if empty.is_empty() => Self::One(watcher),
            Self::Many(mut watchers) => {
                watchers.push(watcher);
                Self::Many(watchers)
            }
        };
    }

    /// Removes the watcher at `index` and moves the last watcher into its position.
    pub(crate) fn swap_remove(&mut self, index: usize) -> Watcher {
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

/// Maps each key of a batch to its record before the batch. A transaction can write a key twice,
/// and etcd reads `prev_kv` from the preceding revision for both events. That case is rare, so the
/// map is built lazily.
#[derive(Default)]
struct PrevKvCache<'a>(BTreeMap<&'a [u8], Option<&'a Previous>>);

impl<'a> PrevKvCache<'a> {
    /// Returns the `prev_kv` of a change that replaced `previous`.
    fn resolve(&mut self, batch: &'a EventBatch, key: &[u8], previous: &'a Previous) -> Option<&'a Previous> {
        if previous.mod_revision() < batch.revision {
            return Some(previous);
        }
        if self.0.is_empty() {
            // Iterate in reverse so that the first change to each key wins.
            self.0.extend(batch.changes.iter().rev().map(|change| (change.record.key(), change.previous.as_ref())));
        }
        self.0.get(key).copied().flatten()
    }
}
