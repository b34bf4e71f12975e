//! Watch groups and stream inboxes. A group holds the streams that watch one key range, and the
//! recent batches that matched it.
//!
//! A group buffers a batch until every subscribed stream has taken it. If a stream is too slow, the
//! hub's window evicts the batch (see `hub`) and the stream reads the history instead.
//!
//! The lock order is hub registry, group, inbox. No lock is held while sending to a client.

use std::collections::VecDeque;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
use std::task::{Wake, Waker};

use parking_lot::Mutex;
use slab::Slab;
use tonic::Status;

use super::held_revision::HeldRevision;
use super::range_index::KeyRange;
use crate::state::EventBatch;

/// Counters for the metrics. They synchronize nothing, so relaxed ordering suffices.
#[derive(Debug, Default)]
pub(super) struct Counters {
    /// Watchers across all streams.
    pub watchers: AtomicUsize,
    /// Watchers that are reading the history.
    pub(crate) unsynced: AtomicUsize,
    /// Batches buffered in groups.
    pub pending: AtomicI64,
    /// Events sent since the hub was created.
    pub events_sent: AtomicUsize,
}

/// A batch buffered in a group.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    /// The whole batch, including changes outside the range, or the placeholder of a large one.
    pub batch: Arc<EventBatch>,
    /// The ascending index ranges of the changes that match the group, or `None` if all match.
    pub matched: Option<Arc<[Range<u32>]>>,
    /// Keeps the revision of a placeholder readable.
    pub held: Option<Arc<dyn HeldRevision>>,
    /// The memory that the batch retains. A placeholder counts as a full slice, so it is taken alone.
    pub bytes: usize,
}

/// A stream's mailbox, in which the hub lists the groups that have new events.
///
/// The inbox is also the waker for the client's request stream, so that the stream need not poll
/// for requests on every event.
#[derive(Debug)]
pub(super) struct Inbox {
    /// True if the request stream should be polled.
    may_have_request: AtomicBool,
    // Held only to move the ready list or the waker, which takes nanoseconds.
    state: Mutex<InboxState>,
}

impl Default for Inbox {
    fn default() -> Self {
        // The request stream has not been polled yet.
        Self { may_have_request: AtomicBool::new(true), state: Mutex::default() }
    }
}

impl Wake for Inbox {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.may_have_request.store(true, Ordering::Release);
        // No wakeup is lost: `register_waker` either sees the flag or has already stored its waker.
        let waker = self.state.lock().waker.take();
        waker.into_iter().for_each(Waker::wake);
    }
}

#[derive(Debug, Default)]
struct InboxState {
    /// The stream-local IDs of the groups with new events, each listed at most once between two
    /// takes. There is usually only one, so the first is stored inline. `other_ready` is empty
    /// while this is `None`.
    first_ready: Option<usize>,
    other_ready: Vec<usize>,
    /// Set while the stream is parked. The first notification takes it, so that one publish wakes a
    /// stream only once.
    waker: Option<Waker>,
    close_status: Option<Status>,
}

impl Inbox {
    /// Returns true if a request may have arrived since the last call.
    pub(crate) fn take_request_signal(&self) -> bool {
        self.may_have_request.load(Ordering::Relaxed) && self.may_have_request.swap(false, Ordering::Acquire)
    }

    /// Notes that more requests may be available, without waking the stream.
    pub(crate) fn signal_request(&self) {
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

    /// Adds the stream's waker to `wakers`, so that the stream is polled again.
    pub(crate) fn notify(&self, wakers: &mut Vec<Waker>) {
        wakers.extend(self.state.lock().waker.take());
    }

    /// Terminates the stream with `status`. Only the first status is kept.
    pub(crate) fn close(&self, status: Status, wakers: &mut Vec<Waker>) {
        let mut state = self.state.lock();
        state.close_status.get_or_insert(status);
        wakers.extend(state.waker.take());
    }

    /// Returns the ID of the first ready group, and moves the remaining IDs to `into`.
    ///
    /// # Errors
    /// Returns the stream's final status if it has been closed.
    pub(crate) fn take_ready(&self, into: &mut VecDeque<usize>) -> Result<Option<usize>, Status> {
        let mut state = self.state.lock();
        if let Some(status) = &state.close_status {
            return Err(status.clone());
        }
        if !state.other_ready.is_empty() {
            into.extend(state.other_ready.drain(..));
        }
        Ok(state.first_ready.take())
    }

    /// Registers `waker` for the next event or request. Returns false if there is already work to
    /// do.
    pub(crate) fn register_waker(&self, waker: &Waker) -> bool {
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

/// All watchers of one key range, across streams.
#[derive(Debug)]
pub(super) struct Group {
    /// The watched keys.
    pub range: KeyRange,
    /// The writer locks this to append an entry and notify the subscribers. A stream locks it to
    /// take entries.
    state: Mutex<GroupState>,
}

const _: () = assert!(size_of::<Group>() == 88, "a group and its reference count must fit in twelve words");

#[derive(Debug)]
struct GroupState {
    /// Invariant: `entries` holds every matching batch after this revision.
    base: i64,
    entries: VecDeque<Entry>,
    subscribers: Subscribers,
    /// The number of subscribers with batches still to take. At zero, `entries` is cleared.
    pending_subscribers: u32,
}

/// A group's subscribers. The common case, one client watching one key, needs no allocation.
#[derive(Debug, Default)]
enum Subscribers {
    #[default]
    Empty,
    /// A single subscriber, in slot 0.
    One(Subscriber),
    Many(Box<Slab<Subscriber>>),
}

/// A stream with watchers in the group.
#[derive(Debug)]
struct Subscriber {
    inbox: Arc<Inbox>,
    /// True if the stream has been notified of batches and has not taken them all.
    has_pending: bool,
    /// The first pending revision. The stream has taken everything before it.
    pending_from: i64,
    /// The stream-local ID of this group, which is its subscription ID in the `WatchSet`.
    group_id: u32,
}

/// The batches that a stream took from a group.
#[derive(Debug, Default)]
pub(super) struct GroupSlice {
    /// All matching batches with `after` < revision ≤ `last`.
    pub entries: Vec<Entry>,
    /// The group had nothing buffered up to this revision. `after` is the greater of this and the
    /// last revision that the stream had seen.
    pub base: i64,
    /// The exclusive lower bound of the revisions in `entries`.
    pub after: i64,
    /// The revision through which `entries` is complete.
    pub last: i64,
    /// A synced watcher needs nothing from before this revision.
    pub first: i64,
    /// True if a limit was reached and more batches remain.
    pub more: bool,
}

/// A cursor's position relative to a group's buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CursorStatus {
    /// Batches that the cursor needs may have been dropped.
    Unsynced,
    /// No batches are pending for the cursor.
    UpToDate,
    /// The buffer holds batches that the cursor needs.
    Pending,
}

impl Group {
    /// Creates a group that will receive every matching batch after `revision`.
    pub(crate) fn new(range: KeyRange, revision: i64) -> Self {
        let state = GroupState {
            base: revision,
            entries: VecDeque::new(),
            subscribers: Subscribers::Empty,
            pending_subscribers: 0,
        };
        Self { range, state: Mutex::new(state) }
    }

    /// Subscribes a stream and returns its slot.
    pub(crate) fn join(&self, inbox: Arc<Inbox>, group_id: usize) -> u32 {
        let subscriber = Subscriber { inbox, has_pending: false, pending_from: 0, group_id: group_id as u32 };
        self.state.lock().subscribers.insert(subscriber)
    }

    /// Unsubscribes a stream. Returns true if it was the last subscriber.
    pub(crate) fn leave(&self, slot: u32, counters: &Counters) -> bool {
        let mut state = self.state.lock();
        if state.subscribers.remove(slot).has_pending {
            state.finish_pending(counters);
        }
        state.subscribers.len() == 0
    }

    /// Returns the number of subscribed streams.
    pub(crate) fn subscriber_count(&self) -> usize {
        self.state.lock().subscribers.len()
    }

    /// Buffers a batch and notifies every stream that has no notification pending.
    pub(crate) fn push(&self, entry: Entry, counters: &Counters, wakers: &mut Vec<Waker>) {
        let mut state = self.state.lock();
        let revision = entry.batch.revision;
        assert!(revision > state.last_revision(), "batch {revision} published after {}", state.last_revision());
        if state.entries.capacity() == 0 {
            // An entry is usually taken before the next one arrives.
            state.entries.reserve_exact(1);
        }
        state.entries.push_back(entry);
        counters.pending.fetch_add(1, Ordering::Relaxed);
        state.notify_subscribers(revision, wakers);
    }

    /// Clears the buffer up to the end of `missed`, a range of revisions that was never published.
    /// All subscribers must read it from the history.
    pub(crate) fn reset(&self, missed: &RangeInclusive<i64>, counters: &Counters, wakers: &mut Vec<Waker>) {
        let mut state = self.state.lock();
        state.clear_up_to(*missed.end(), counters);
        state.notify_subscribers(*missed.start(), wakers);
    }

    /// Drops the entries up to `revision`, to enforce the window's limit.
    pub(crate) fn trim(&self, revision: i64, counters: &Counters) {
        let mut state = self.state.lock();
        while let Some(entry) = state.entries.front()
            && entry.batch.revision <= revision
        {
            state.base = entry.batch.revision;
            state.entries.pop_front();
            counters.pending.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Takes batches newer than `seen` for the stream in `slot`: at most `count_max` batches and
    /// about `bytes_max` bytes.
    pub(crate) fn take(
        &self,
        slot: u32,
        seen: i64,
        count_max: usize,
        bytes_max: usize,
        counters: &Counters,
    ) -> GroupSlice {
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

    /// Returns the status of a cursor that needs every revision from `next` on. If the buffer holds
    /// such batches, marks the stream in `slot` as pending, so that they are kept for it.
    pub(crate) fn sync_cursor(&self, slot: u32, next: i64) -> CursorStatus {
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
    /// Returns the newest revision that was buffered or dropped.
    fn last_revision(&self) -> i64 {
        self.entries.back().map_or(self.base, |entry| entry.batch.revision)
    }

    /// Marks every idle subscriber as pending from revision `first`, and notifies it.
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

    /// Adds a subscriber and returns its slot, which never changes.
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
