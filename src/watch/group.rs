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
    has_rung: AtomicBool,
    // Guards a list that is swapped and a waker; held for nanoseconds.
    news: Mutex<News>,
}

impl Default for Inbox {
    fn default() -> Self {
        // Nobody has looked yet.
        Self { has_rung: AtomicBool::new(true), news: Mutex::default() }
    }
}

impl Wake for Inbox {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.has_rung.store(true, Ordering::Release);
        // Whoever falls asleep has either seen that, or left a waker before.
        let waker = self.news.lock().waker.take();
        waker.into_iter().for_each(Waker::wake);
    }
}

#[derive(Debug, Default)]
struct News {
    /// The stream's numbers of groups with news, each at most once between two takes. Mostly there is one, for which no other memory
    /// is touched; `others` is empty without it.
    first: Option<usize>,
    others: Vec<usize>,
    /// Set while the stream sleeps; taken by the first news, so that one publish wakes a stream once.
    waker: Option<Waker>,
    end: Option<Status>,
}

impl Inbox {
    /// Whether there may be a request since the last call.
    pub fn take_ring(&self) -> bool {
        self.has_rung.load(Ordering::Relaxed) && self.has_rung.swap(false, Ordering::Acquire)
    }

    /// Says that there may be more requests.
    pub fn ring(&self) {
        self.has_rung.store(true, Ordering::Relaxed);
    }

    fn add(&self, number: usize, wakers: &mut Vec<Waker>) {
        let mut news = self.news.lock();
        match news.first {
            None => news.first = Some(number),
            Some(_) => news.others.push(number),
        }
        wakers.extend(news.waker.take());
    }

    /// Makes the stream look again.
    pub fn nudge(&self, wakers: &mut Vec<Waker>) {
        wakers.extend(self.news.lock().waker.take());
    }

    /// Ends the stream with a status; the first one counts.
    pub fn end(&self, status: Status, wakers: &mut Vec<Waker>) {
        let mut news = self.news.lock();
        news.end.get_or_insert(status);
        wakers.extend(news.waker.take());
    }

    /// Gives the number of the first group with news, and moves those of the others to `into`.
    ///
    /// # Errors
    /// The status the stream has to end with.
    pub fn take(&self, into: &mut VecDeque<usize>) -> Result<Option<usize>, Status> {
        let mut news = self.news.lock();
        if let Some(status) = &news.end {
            return Err(status.clone());
        }
        if !news.others.is_empty() {
            into.extend(news.others.drain(..));
        }
        Ok(news.first.take())
    }

    /// Asks for `waker` to be woken by the next news or request; false when there are some already.
    pub fn sleep(&self, waker: &Waker) -> bool {
        let mut news = self.news.lock();
        if news.first.is_some() || news.end.is_some() || self.has_rung.load(Ordering::Acquire) {
            return false;
        }
        match &mut news.waker {
            Some(known) => known.clone_from(waker),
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
    state: Mutex<State>,
}

const _: () = assert!(size_of::<Group>() == 88, "a group and its count are twelve words");

#[derive(Debug)]
struct State {
    /// `entries` are all matching batches after this revision.
    base: i64,
    entries: VecDeque<Entry>,
    members: Members,
    /// How many members have yet to take something; at zero nothing needs to be kept.
    waiting: u32,
}

/// Most groups have one member, for which nothing is allocated: a key that one client watches.
#[derive(Debug, Default)]
enum Members {
    #[default]
    Nobody,
    /// Its place is 0.
    One(Member),
    Many(Box<Slab<Member>>),
}

/// A stream with watchers in the group.
#[derive(Debug)]
struct Member {
    inbox: Arc<Inbox>,
    /// Whether there are news that the stream was told of and has not taken all of.
    has_news: bool,
    /// From which revision on they are; the stream took everything before.
    news_from: i64,
    /// The stream's own number for this group.
    number: u32,
}

/// What a stream took from a group.
#[derive(Debug, Default)]
pub(super) struct Taken {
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
pub(super) enum Standing {
    /// Some that it needs may be gone.
    Behind,
    /// Nothing is waiting for it.
    Current,
    /// The group holds batches it needs.
    HasNews,
}

impl Group {
    /// A group that misses nothing after `revision`.
    pub fn new(range: KeyRange, revision: i64) -> Self {
        let state = State { base: revision, entries: VecDeque::new(), members: Members::Nobody, waiting: 0 };
        Self { range, state: Mutex::new(state) }
    }

    /// Adds a stream; gives back its place.
    pub fn join(&self, inbox: Arc<Inbox>, number: usize) -> u32 {
        let member = Member { inbox, has_news: false, news_from: 0, number: number as u32 };
        self.state.lock().members.insert(member)
    }

    /// Removes a stream; true when it was the last.
    pub fn leave(&self, place: u32, counters: &Counters) -> bool {
        let mut state = self.state.lock();
        if state.members.remove(place).has_news {
            state.done_waiting(counters);
        }
        state.members.len() == 0
    }

    /// Streams with watchers here.
    pub fn members(&self) -> usize {
        self.state.lock().members.len()
    }

    /// Adds a batch and tells every stream that does not know of news yet.
    pub fn push(&self, entry: Entry, counters: &Counters, wakers: &mut Vec<Waker>) {
        let mut state = self.state.lock();
        let revision = entry.batch.revision;
        assert!(revision > state.last(), "batch {revision} published after {}", state.last());
        if state.entries.capacity() == 0 {
            // Mostly it is taken before the next one comes.
            state.entries.reserve_exact(1);
        }
        state.entries.push_back(entry);
        counters.pending.fetch_add(1, Ordering::Relaxed);
        state.tell_members(revision, wakers);
    }

    /// Forgets everything up to the end of `missed`, for these batches never came; everybody has to read history.
    pub fn reset(&self, missed: &RangeInclusive<i64>, counters: &Counters, wakers: &mut Vec<Waker>) {
        let mut state = self.state.lock();
        state.forget_up_to(*missed.end(), counters);
        state.tell_members(*missed.start(), wakers);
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
    pub fn take(&self, place: u32, seen: i64, count_max: usize, bytes_max: usize, counters: &Counters) -> Taken {
        let mut state = self.state.lock();
        let (base, last) = (state.base, state.last());
        let member = state.members.at(place);
        let first = if member.has_news { member.news_from } else { 0 };
        let mut taken = Taken { base, after: base.max(seen), last, first, ..Taken::default() };
        let first = state.entries.partition_point(|entry| entry.batch.revision <= seen);
        let mut bytes = 0;
        for entry in state.entries.range(first..) {
            if taken.entries.len() == count_max || (bytes > 0 && bytes + entry.bytes > bytes_max) {
                taken.more = true;
                taken.last = taken.entries.last().map_or(taken.after, |last| last.batch.revision);
                return taken;
            }
            bytes += entry.bytes;
            taken.entries.push(entry.clone());
        }
        if std::mem::take(&mut state.members.at(place).has_news) {
            state.done_waiting(counters);
        }
        taken
    }

    /// Where a cursor of the stream at `place` stands that needs everything from `next` on. What is here for it stays until the
    /// stream takes it.
    pub fn standing(&self, place: u32, next: i64) -> Standing {
        let mut state = self.state.lock();
        let state = &mut *state;
        if next <= state.base {
            Standing::Behind
        } else if next <= state.last() {
            let member = state.members.at(place);
            if member.has_news {
                member.news_from = member.news_from.min(next);
            } else {
                (member.has_news, member.news_from) = (true, next);
                state.waiting += 1;
            }
            Standing::HasNews
        } else {
            Standing::Current
        }
    }
}

impl State {
    /// The newest revision that was pushed or forgotten.
    fn last(&self) -> i64 {
        self.entries.back().map_or(self.base, |entry| entry.batch.revision)
    }

    /// Of news from revision `first` on.
    fn tell_members(&mut self, first: i64, wakers: &mut Vec<Waker>) {
        let Self { members, waiting, .. } = self;
        if *waiting as usize == members.len() {
            return;
        }
        members.for_each(|member| {
            if !member.has_news {
                (member.has_news, member.news_from) = (true, first);
                *waiting += 1;
                member.inbox.add(member.number as usize, wakers);
            }
        });
    }

    fn done_waiting(&mut self, counters: &Counters) {
        self.waiting -= 1;
        if self.waiting == 0 {
            self.forget_up_to(self.last(), counters);
        }
    }

    /// Drops all entries, none of which is newer than `revision`.
    fn forget_up_to(&mut self, revision: i64, counters: &Counters) {
        counters.pending.fetch_sub(self.entries.len() as i64, Ordering::Relaxed);
        self.entries.clear();
        self.base = revision;
    }
}

impl Members {
    fn len(&self) -> usize {
        match self {
            Self::Nobody => 0,
            Self::One(_) => 1,
            Self::Many(members) => members.len(),
        }
    }

    fn at(&mut self, place: u32) -> &mut Member {
        match self {
            Self::Nobody => panic!("nobody is at {place}"),
            Self::One(member) => member,
            Self::Many(members) => &mut members[place as usize],
        }
    }

    fn for_each(&mut self, mut visit: impl FnMut(&mut Member)) {
        match self {
            Self::Nobody => {}
            Self::One(member) => visit(member),
            Self::Many(members) => members.iter_mut().for_each(|(_, member)| visit(member)),
        }
    }

    /// Gives back the new one's place, which it keeps.
    fn insert(&mut self, member: Member) -> u32 {
        let mut members = match std::mem::take(self) {
            Self::Nobody => {
                *self = Self::One(member);
                return 0;
            }
            Self::One(first) => Box::new(Slab::from_iter([(0, first)])),
            Self::Many(members) => members,
        };
        let place = members.insert(member);
        *self = Self::Many(members);
        place as u32
    }

    fn remove(&mut self, place: u32) -> Member {
        match std::mem::take(self) {
            Self::Nobody => panic!("nobody is at {place}"),
            Self::One(member) => member,
            Self::Many(mut members) => {
                let member = members.remove(place as usize);
                *self = Self::Many(members);
                member
            }
        }
    }
}
