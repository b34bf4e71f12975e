//! The watchers of one range, and the recent batches that touched it.
//!
//! A group keeps a batch only until every stream with a watcher here has taken it; what streams take late, the hub's
//! window takes back (see `hub`), and the late ones read history. Locks are taken in the order hub registry, group,
//! inbox, and none is held while a client is served.

use std::collections::VecDeque;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
use std::task::{Wake, Waker};

use parking_lot::Mutex;
use slab::Slab;
use tonic::Status;

use super::range_index::KeyRange;
use crate::state::EventBatch;

/// What the metrics show. Only ever added to and subtracted from, so relaxed order is enough.
#[derive(Debug, Default)]
pub(super) struct Counters {
    pub watchers: AtomicUsize,
    pub unsynced: AtomicUsize,
    pub pending: AtomicI64,
    pub events_sent: AtomicUsize,
}

/// A batch as one group sees it.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub batch: Arc<EventBatch>,
    /// Where the changes within the range stand, ascending; `None` means all of them.
    pub matched: Option<Arc<[Range<u32>]>>,
    /// What the batch holds in memory.
    pub bytes: usize,
}

/// Where the hub leaves news for one stream, and where its client's requests ring: it is the waker with which the stream waits for
/// those, so that it need not ask for requests with each event.
#[derive(Debug)]
pub(super) struct Inbox {
    /// Whether there may be a request.
    may_have_request: AtomicBool,
    // Guards a list that is swapped and a waker; held for nanoseconds.
    state: Mutex<InboxState>,
}

impl Default for Inbox {
    fn default() -> Self {
        // Nobody has looked yet.
        Self { may_have_request: AtomicBool::new(true), state: Mutex::default() }
    }
}

impl Wake for Inbox {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.may_have_request.store(true, Ordering::Release);
        // Whoever falls asleep has either seen that, or left a waker before.
        let waker = self.state.lock().waker.take();
        waker.into_iter().for_each(Waker::wake);
    }
}

#[derive(Debug, Default)]
struct InboxState {
    /// The stream's numbers of groups with news, each at most once between two takes. Mostly there is one, for which no other memory
    /// is touched; `others` is empty without it.
    first_ready: Option<usize>,
    other_ready: Vec<usize>,
    /// Set while the stream sleeps; taken by the first news, so that one publish wakes a stream once.
    waker: Option<Waker>,
    close_status: Option<Status>,
}

impl Inbox {
    /// Whether there may be a request since the last call.
    pub fn take_request_signal(&self) -> bool {
        self.may_have_request.load(Ordering::Relaxed) && self.may_have_request.swap(false, Ordering::Acquire)
    }

    /// Says that there may be more requests.
    pub fn signal_request(&self) {
        self.may_have_request.store(true, Ordering::Relaxed);
    }

    fn mark_ready(&self, group_id: usize, wakers: &mut Vec<Waker>) {
        let mut state = self.state.lock();
        match state.first_ready {
            None => state.first_ready = Some(group_id),
            Some(_) => state.other_ready.push(group_id),
        }
        wakers.extend(state.waker.take());
    }

    /// Makes the stream look again.
    pub fn notify(&self, wakers: &mut Vec<Waker>) {
        wakers.extend(self.state.lock().waker.take());
    }

    /// Ends the stream with a status; the first one counts.
    pub fn close(&self, status: Status, wakers: &mut Vec<Waker>) {
        let mut state = self.state.lock();
        state.close_status.get_or_insert(status);
        wakers.extend(state.waker.take());
    }

    /// Gives the number of the first group with news, and moves those of the others to `into`.
    ///
    /// # Errors
    /// The status the stream has to end with.
    pub fn take_ready(&self, into: &mut VecDeque<usize>) -> Result<Option<usize>, Status> {
        let mut state = self.state.lock();
        if let Some(status) = &state.close_status {
            return Err(status.clone());
        }
        if !state.other_ready.is_empty() {
            into.extend(state.other_ready.drain(..));
        }
        Ok(state.first_ready.take())
    }

    /// Asks for `waker` to be woken by the next news or request; false when there are some already.
    pub fn register_waker(&self, waker: &Waker) -> bool {
        let mut state = self.state.lock();
        if state.first_ready.is_some() || state.close_status.is_some() || self.may_have_request.load(Ordering::Acquire)
        {
            return false;
        }
        match &mut state.waker {
            Some(existing) => existing.clone_from(waker),
            unset => *unset = Some(waker.clone()),
        }
        true
    }
}

/// All watchers of one range, on whatever stream.
#[derive(Debug)]
pub(super) struct Group {
    pub range: KeyRange,
    /// Guards everything below; the writer holds it to append one entry and mark the members, a stream to take entries.
    state: Mutex<GroupState>,
}

const _: () = assert!(size_of::<Group>() == 88, "a group and its reference count must fit in twelve words");

#[derive(Debug)]
struct GroupState {
    /// `entries` are all matching batches after this revision.
    base: i64,
    entries: VecDeque<Entry>,
    subscribers: Subscribers,
    /// How many members have yet to take something; at zero nothing needs to be kept.
    pending_subscribers: u32,
}

/// Most groups have one member, for which nothing is allocated: a key that one client watches.
#[derive(Debug, Default)]
enum Subscribers {
    #[default]
    Empty,
    /// Its place is 0.
    One(Subscriber),
    Many(Box<Slab<Subscriber>>),
}

/// A stream with watchers in the group.
#[derive(Debug)]
struct Subscriber {
    inbox: Arc<Inbox>,
    /// Whether there are news that the stream was told of and has not taken all of.
    has_pending: bool,
    /// From which revision on they are; the stream took everything before.
    pending_from: i64,
    /// The stream's own number for this group.
    group_id: u32,
}

/// What a stream took from a group.
#[derive(Debug, Default)]
pub(super) struct GroupSlice {
    /// All matching batches with `after` < revision ≤ `last`.
    pub entries: Vec<Entry>,
    /// The group kept nothing up to here. Not greater than `after`, which is what the taker has seen already, if more.
    pub base: i64,
    pub after: i64,
    pub last: i64,
    /// A synced watcher needs nothing from before this revision.
    pub first: i64,
    /// Limits cut it short.
    pub more: bool,
}

/// How a cursor stands to what a group keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CursorStatus {
    /// Some that it needs may be gone.
    Unsynced,
    /// Nothing is waiting for it.
    UpToDate,
    /// The group holds batches it needs.
    Pending,
}

impl Group {
    /// A group that misses nothing after `revision`.
    pub fn new(range: KeyRange, revision: i64) -> Self {
        let state = GroupState {
            base: revision,
            entries: VecDeque::new(),
            subscribers: Subscribers::Empty,
            pending_subscribers: 0,
        };
        Self { range, state: Mutex::new(state) }
    }

    /// Adds a stream; gives back its place.
    pub fn join(&self, inbox: Arc<Inbox>, group_id: usize) -> u32 {
        let subscriber = Subscriber { inbox, has_pending: false, pending_from: 0, group_id: group_id as u32 };
        self.state.lock().subscribers.insert(subscriber)
    }

    /// Removes a stream; true when it was the last.
    pub fn leave(&self, slot: u32, counters: &Counters) -> bool {
        let mut state = self.state.lock();
        if state.subscribers.remove(slot).has_pending {
            state.finish_pending(counters);
        }
        state.subscribers.len() == 0
    }

    /// Streams with watchers here.
    pub fn subscriber_count(&self) -> usize {
        self.state.lock().subscribers.len()
    }

    /// Adds a batch and tells every stream that does not know of news yet.
    pub fn push(&self, entry: Entry, counters: &Counters, wakers: &mut Vec<Waker>) {
        let mut state = self.state.lock();
        let revision = entry.batch.revision;
        assert!(revision > state.last_revision(), "batch {revision} published after {}", state.last_revision());
        if state.entries.capacity() == 0 {
            // Mostly it is taken before the next one comes.
            state.entries.reserve_exact(1);
        }
        state.entries.push_back(entry);
        counters.pending.fetch_add(1, Ordering::Relaxed);
        state.notify_subscribers(revision, wakers);
    }

    /// Forgets everything up to the end of `missed`, for these batches never came; everybody has to read history.
    pub fn reset(&self, missed: &RangeInclusive<i64>, counters: &Counters, wakers: &mut Vec<Waker>) {
        let mut state = self.state.lock();
        state.clear_up_to(*missed.end(), counters);
        state.notify_subscribers(*missed.start(), wakers);
    }

    /// Drops what is not newer than `revision`, to hold the window's limit.
    pub fn trim(&self, revision: i64, counters: &Counters) {
        let mut state = self.state.lock();
        while let Some(entry) = state.entries.front()
            && entry.batch.revision <= revision
        {
            state.base = entry.batch.revision;
            state.entries.pop_front();
            counters.pending.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Takes batches newer than `seen` for the stream at `place`, at most about `bytes_max` bytes and `count_max` batches.
    pub fn take(&self, slot: u32, seen: i64, count_max: usize, bytes_max: usize, counters: &Counters) -> GroupSlice {
        let mut state = self.state.lock();
        let (base, last) = (state.base, state.last_revision());
        let subscriber = state.subscribers.get_mut(slot);
        let first = if subscriber.has_pending { subscriber.pending_from } else { 0 };
        let mut slice = GroupSlice { base, after: base.max(seen), last, first, ..GroupSlice::default() };
        let start = state.entries.partition_point(|entry| entry.batch.revision <= seen);
        let mut bytes = 0;
        for entry in state.entries.range(start..) {
            if slice.entries.len() == count_max || (bytes > 0 && bytes + entry.bytes > bytes_max) {
                slice.more = true;
                slice.last = slice.entries.last().map_or(slice.after, |last| last.batch.revision);
                return slice;
            }
            bytes += entry.bytes;
            slice.entries.push(entry.clone());
        }
        if std::mem::take(&mut state.subscribers.get_mut(slot).has_pending) {
            state.finish_pending(counters);
        }
        slice
    }

    /// Where a cursor of the stream at `place` stands that needs everything from `next` on. What is here for it stays until the
    /// stream takes it.
    pub fn sync_cursor(&self, slot: u32, next: i64) -> CursorStatus {
        let mut state = self.state.lock();
        let state = &mut *state;
        if next <= state.base {
            CursorStatus::Unsynced
        } else if next <= state.last_revision() {
            let subscriber = state.subscribers.get_mut(slot);
            if subscriber.has_pending {
                subscriber.pending_from = subscriber.pending_from.min(next);
            } else {
                (subscriber.has_pending, subscriber.pending_from) = (true, next);
                state.pending_subscribers += 1;
            }
            CursorStatus::Pending
        } else {
            CursorStatus::UpToDate
        }
    }
}

impl GroupState {
    /// The newest revision that was pushed or forgotten.
    fn last_revision(&self) -> i64 {
        self.entries.back().map_or(self.base, |entry| entry.batch.revision)
    }

    /// Of news from revision `first` on.
    fn notify_subscribers(&mut self, first: i64, wakers: &mut Vec<Waker>) {
        let Self { subscribers, pending_subscribers, .. } = self;
        if *pending_subscribers as usize == subscribers.len() {
            return;
        }
        subscribers.for_each(|subscriber| {
            if !subscriber.has_pending {
                (subscriber.has_pending, subscriber.pending_from) = (true, first);
                *pending_subscribers += 1;
                subscriber.inbox.mark_ready(subscriber.group_id as usize, wakers);
            }
        });
    }

    fn finish_pending(&mut self, counters: &Counters) {
        self.pending_subscribers -= 1;
        if self.pending_subscribers == 0 {
            self.clear_up_to(self.last_revision(), counters);
        }
    }

    /// Drops all entries, none of which is newer than `revision`.
    fn clear_up_to(&mut self, revision: i64, counters: &Counters) {
        counters.pending.fetch_sub(self.entries.len() as i64, Ordering::Relaxed);
        self.entries.clear();
        self.base = revision;
    }
}

impl Subscribers {
    fn len(&self) -> usize {
        match self {
            Self::Empty => 0,
            Self::One(_) => 1,
            Self::Many(subscribers) => subscribers.len(),
        }
    }

    fn get_mut(&mut self, slot: u32) -> &mut Subscriber {
        match self {
            Self::Empty => panic!("no subscriber in slot {slot}"),
            Self::One(subscriber) => subscriber,
            Self::Many(subscribers) => &mut subscribers[slot as usize],
        }
    }

    fn for_each(&mut self, mut visit: impl FnMut(&mut Subscriber)) {
        match self {
            Self::Empty => {}
            Self::One(subscriber) => visit(subscriber),
            Self::Many(subscribers) => subscribers.iter_mut().for_each(|(_, subscriber)| visit(subscriber)),
        }
    }

    /// Gives back the new one's place, which it keeps.
    fn insert(&mut self, subscriber: Subscriber) -> u32 {
        let mut subscribers = match std::mem::take(self) {
            Self::Empty => {
                *self = Self::One(subscriber);
                return 0;
            }
            Self::One(first) => Box::new(Slab::from_iter([(0, first)])),
            Self::Many(subscribers) => subscribers,
        };
        let slot = subscribers.insert(subscriber);
        *self = Self::Many(subscribers);
        slot as u32
    }

    fn remove(&mut self, slot: u32) -> Subscriber {
        match std::mem::take(self) {
            Self::Empty => panic!("no subscriber in slot {slot}"),
            Self::One(subscriber) => subscriber,
            Self::Many(mut subscribers) => {
                let subscriber = subscribers.remove(slot as usize);
                *self = Self::Many(subscribers);
                subscriber
            }
        }
    }
}
