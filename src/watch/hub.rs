//! The meeting place of the writer and all watch streams.
//!
//! One lock (the registry) guards who watches what; the writer holds it while it hands out one log entry's batches,
//! streams only to add and remove watchers. Delivering to clients never takes it.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::task::Waker;

use futures_util::Stream;
use parking_lot::{Mutex, MutexGuard};
use slab::Slab;
use tonic::Status;

use super::group::{Counters, Entry, Group, Inbox};
use super::range_index::{KeyRange, RangeIndex};
use super::{History, Options, WatchStream};
use crate::base::mutants::{Mutant, planted};
use crate::proto::etcdserverpb as pb;
use crate::state::EventBatch;

/// Makes a response header of a revision.
type HeaderFn = dyn Fn(i64) -> pb::ResponseHeader + Send + Sync;

/// How many groups a closing stream leaves before it lets the writer have the registry again.
const UNSUBSCRIBES_PER_LOCK: usize = 64;
/// Groups that are looked at before the writer may have the registry.
const VISITS_PER_LOCK: usize = 1024;

/// What a request of a stream may change about it.
#[derive(Clone, Copy, Debug, Default)]
pub struct StreamOptions {
    /// The client sent `hasleader: true`: the stream ends when the member has no leader.
    pub require_leader: bool,
}

/// Decides what the client of one stream may watch.
pub trait AccessPolicy: Send + Sync {
    /// A number that changes whenever an answer of [`Guard::refusal`] may change. Streams look at it with each event.
    fn change_counter(&self) -> Arc<AtomicU64>;

    /// Why the client may not watch a range, written as in a request, in words for him; `None` if he may.
    fn denial_reason(&self, key: &[u8], range_end: &[u8]) -> Option<String>;

    /// Returns the reason to cancel an existing watch on a range, or `None` if it may continue.
    fn revocation_reason(&self, key: &[u8], range_end: &[u8]) -> Option<String>;
}

/// All watches of a member. Shared as `Arc<Hub>`; every method may be called from any thread.
pub struct Hub {
    pub(super) history: Arc<dyn History>,
    pub(super) header: Box<HeaderFn>,
    pub(super) options: Options,
    pub(super) counters: Arc<Counters>,
    /// Every batch up to here is in the groups. Written under the registry's lock, after the groups and inboxes were,
    /// so that a stream that reads it and then finds its inbox empty has missed nothing up to it.
    published: AtomicI64,
    registry: Mutex<Registry>,
}

#[derive(Debug, Default)]
struct Registry {
    index: RangeIndex,
    groups: Slab<GroupEntry>,
    window: Window,
    streams: Slab<StreamEntry>,
    /// Streams to nudge when the published revision gets to a number, though no event may come for them.
    revision_waiters: BTreeMap<(i64, usize), Arc<Inbox>>,
    /// Ends every new stream once the hub is closed.
    closed: Option<Status>,
    leader_lost: bool,
    hits: Hits,
}

#[derive(Debug)]
struct StreamEntry {
    inbox: Arc<Inbox>,
    require_leader: bool,
}

#[derive(Debug)]
struct GroupEntry {
    /// Nobody needs a weak reference, so that there is no count of them.
    group: triomphe::Arc<Group>,
    /// Its number among the hits of the batch at hand; [`NOT_HIT`] in between.
    hit: u32,
}

const NOT_HIT: u32 = u32::MAX;

/// The groups in whose ranges changes of the batch at hand lie. Between batches there are none, and only the room for them stays.
#[derive(Debug, Default)]
struct Hits {
    groups: Vec<usize>,
    /// For each of these, and for as many as there ever were, the places of its changes.
    ranges: Vec<Vec<Range<u32>>>,
}

impl Hits {
    /// Adds a group that is not there yet; gives back its number.
    fn add(&mut self, group: usize) -> usize {
        self.groups.push(group);
        if self.ranges.len() < self.groups.len() {
            self.ranges.push(Vec::new());
        }
        self.groups.len() - 1
    }
}

/// The most recent batches that anybody watched, by weight: groups keep nothing older. It bounds what stuck streams can
/// hold in memory, whatever the number of groups and streams.
#[derive(Debug, Default)]
struct Window {
    /// (revision, bytes, number of its groups), oldest first.
    batches: VecDeque<(i64, usize, usize)>,
    /// The groups of those batches, in the same order.
    groups: VecDeque<usize>,
    bytes: usize,
}

impl fmt::Debug for Hub {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hub")
            .field("published", &self.published)
            .field("counters", &self.counters)
            .finish_non_exhaustive()
    }
}

impl Hub {
    /// A hub over a state; `header` fills in ids and term.
    pub fn new(
        history: Arc<dyn History>,
        header: impl Fn(i64) -> pb::ResponseHeader + Send + Sync + 'static,
        options: Options,
    ) -> Self {
        let published = AtomicI64::new(history.revision());
        let counters = Arc::default();
        Self { history, header: Box::new(header), options, counters, published, registry: Mutex::default() }
    }

    /// Hands out what one log entry changed. `revision` is the state's revision after it; when it is ahead of what the
    /// batches lead to (a snapshot was installed), watchers read the difference from the history.
    ///
    /// Called by the writer alone, in order, after the state shows the changes and before anybody is answered. Batches
    /// handed out before are skipped.
    pub fn publish(&self, batches: &[Arc<EventBatch>], revision: i64) {
        let mut wakers = Vec::new();
        let mut registry = self.registry.lock();
        let mut published = self.published.load(Ordering::Relaxed);
        if planted(Mutant::PublishedEarly) {
            self.published.store(revision, Ordering::Release);
        }
        for batch in batches {
            if batch.revision <= published {
                continue;
            }
            if batch.revision > published + 1 {
                registry.reset(&(published + 1..=batch.revision - 1), &self.counters, &mut wakers);
            }
            registry.push(batch, &self.options, &self.counters, &mut wakers);
            published = batch.revision;
            // Very many ranges may hold a key; who opens a watch meanwhile waits for one batch.
            self.published.fetch_max(published, Ordering::Release);
            MutexGuard::bump(&mut registry);
        }
        if revision > published {
            registry.reset(&(published + 1..=revision), &self.counters, &mut wakers);
            published = revision + i64::from(planted(Mutant::InstallSkips));
        }
        self.published.store(published, Ordering::Release);
        registry.notify_revision_waiters(published, &mut wakers);
        drop(registry);
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Whether changes of these keys are told to more than `ranges_max` ranges that are watched, a range counting for each.
    pub fn fan_out_exceeds<'a>(&self, ranges_max: usize, keys: impl ExactSizeIterator<Item = &'a [u8]>) -> bool {
        let registry = self.registry.lock();
        if registry.groups.len().saturating_mul(keys.len()) <= ranges_max {
            return false;
        }
        let mut matched = 0;
        keys.into_iter().any(|key| {
            registry.index.for_each_match(key, |_| matched += 1);
            matched > ranges_max
        })
    }

    /// Serves one gRPC stream; `inbound` are the client's requests. The stream must be polled inside a tokio runtime.
    pub fn stream<S>(self: &Arc<Self>, inbound: S, options: StreamOptions) -> WatchStream<S>
    where
        S: Stream<Item = Result<pb::WatchRequest, Status>> + Unpin,
    {
        let inbox = Arc::new(Inbox::default());
        let mut registry = self.registry.lock();
        let mut wakers = Vec::new();
        if let Some(status) = registry.closed.clone() {
            inbox.close(status, &mut wakers);
        } else if options.require_leader && registry.leader_lost {
            inbox.close(no_leader(), &mut wakers);
        }
        let stream_id =
            registry.streams.insert(StreamEntry { inbox: inbox.clone(), require_leader: options.require_leader });
        drop(registry);
        WatchStream::new(self.clone(), stream_id, inbox, inbound)
    }

    /// Ends every stream, and each one made later, with `status`.
    pub fn close(&self, status: Status) {
        let mut wakers = Vec::new();
        let mut registry = self.registry.lock();
        for (_, stream) in &registry.streams {
            stream.inbox.close(status.clone(), &mut wakers);
        }
        registry.closed = Some(status);
        drop(registry);
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Ends the streams that asked for a leader, and refuses such streams until [`Hub::leader_found`].
    pub fn leader_lost(&self) {
        let mut wakers = Vec::new();
        let mut registry = self.registry.lock();
        for (_, stream) in &registry.streams {
            if stream.require_leader {
                stream.inbox.close(no_leader(), &mut wakers);
            }
        }
        registry.leader_lost = true;
        drop(registry);
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Has every stream ask its [`Guard`] again.
    pub fn permissions_changed(&self) {
        let mut wakers = Vec::new();
        let registry = self.registry.lock();
        registry.streams.iter().for_each(|(_, stream)| stream.inbox.notify(&mut wakers));
        drop(registry);
        wakers.into_iter().for_each(Waker::wake);
    }

    /// The member knows a leader again.
    pub fn leader_found(&self) {
        self.registry.lock().leader_lost = false;
    }

    /// Everything up to this revision was handed out.
    pub fn published(&self) -> i64 {
        self.published.load(Ordering::Acquire)
    }

    /// Open watch streams.
    pub fn streams(&self) -> usize {
        self.registry.lock().streams.len()
    }

    /// Watchers on all streams.
    pub fn watchers(&self) -> usize {
        self.counters.watchers.load(Ordering::Relaxed)
    }

    /// Watchers that are reading history.
    pub fn unsynced_watchers(&self) -> usize {
        self.counters.unsynced.load(Ordering::Relaxed)
    }

    /// Batches that groups keep for streams that have not taken them yet.
    pub fn pending_batches(&self) -> usize {
        usize::try_from(self.counters.pending.load(Ordering::Relaxed)).unwrap_or(0)
    }

    /// Events sent since the hub was made.
    pub fn events_sent(&self) -> usize {
        self.counters.events_sent.load(Ordering::Relaxed)
    }

    /// Visits the first key of every watched range, with the number of streams that watch it. The writer is let in between.
    pub fn for_each_range(&self, mut visit: impl FnMut(&[u8], usize)) {
        let mut from = 0;
        loop {
            let chunk: Vec<(triomphe::Arc<Group>, usize)> = {
                let registry = self.registry.lock();
                if from >= registry.groups.capacity() {
                    return;
                }
                let keys = from..from + VISITS_PER_LOCK;
                from = keys.end;
                let groups = keys.filter_map(|group_key| registry.groups.get(group_key));
                groups.map(|entry| (entry.group.clone(), entry.group.subscriber_count())).collect()
            };
            chunk.iter().for_each(|(group, subscribers)| visit(group.range.to_request().0, *subscribers));
        }
    }

    /// Enters a stream's first watcher of a range; gives back the group and the stream's place in it.
    pub(super) fn join(&self, range: &KeyRange, inbox: &Arc<Inbox>, group_id: usize) -> (triomphe::Arc<Group>, u32) {
        let mut registry = self.registry.lock();
        let group = match registry.index.get(range) {
            Some(group_key) => registry.groups[group_key].group.clone(),
            None => {
                let published = self.published.load(Ordering::Relaxed);
                let group = triomphe::Arc::new(Group::new(range.clone(), published));
                let group_key = registry.groups.insert(GroupEntry { group: group.clone(), hit: NOT_HIT });
                registry.index.insert(range, group_key);
                group
            }
        };
        let slot = group.join(inbox.clone(), group_id);
        (group, slot)
    }

    /// Takes a stream out of groups, given with its places in them; a group that nobody is left in goes.
    pub(super) fn leave(&self, subscriptions: impl IntoIterator<Item = (triomphe::Arc<Group>, u32)>) {
        let mut subscriptions = subscriptions.into_iter().peekable();
        while subscriptions.peek().is_some() {
            let mut registry = self.registry.lock();
            for (group, slot) in subscriptions.by_ref().take(UNSUBSCRIBES_PER_LOCK) {
                if group.leave(slot, &self.counters)
                    && let Some(group_key) = registry.index.get(&group.range)
                {
                    registry.index.remove(&group.range);
                    registry.groups.remove(group_key);
                }
            }
        }
    }

    /// Forgets a stream that was dropped.
    pub(super) fn remove_stream(&self, stream_id: usize, awaited: Option<i64>) {
        let mut registry = self.registry.lock();
        registry.streams.remove(stream_id);
        if let Some(revision) = awaited {
            registry.revision_waiters.remove(&(revision, stream_id));
        }
    }

    /// Has a stream nudged when `revision` is published, in place of what it awaited before; false when it is already.
    pub(super) fn notify_at_revision(&self, revision: i64, stream_id: usize, previous: Option<i64>) -> bool {
        let mut registry = self.registry.lock();
        if let Some(previous) = previous {
            registry.revision_waiters.remove(&(previous, stream_id));
        }
        if self.published.load(Ordering::Relaxed) >= revision {
            return false;
        }
        let inbox = registry.streams[stream_id].inbox.clone();
        registry.revision_waiters.insert((revision, stream_id), inbox);
        true
    }
}

impl Registry {
    fn push(&mut self, batch: &Arc<EventBatch>, options: &Options, counters: &Counters, wakers: &mut Vec<Waker>) {
        if self.index.is_empty() {
            return;
        }
        let Self { index, groups, hits, window, .. } = self;
        let changes = &batch.changes;
        if changes.len() > groups.len() && changes.is_sorted_by(|a, b| a.record.key() < b.record.key()) {
            // A deletion of many keys, of which each range holds one run.
            for (group_key, GroupEntry { group, .. }) in &*groups {
                let start = changes.partition_point(|change| change.record.key() < group.range.to_request().0);
                let len = changes[start..].partition_point(|change| group.range.contains(change.record.key()));
                if len > 0 {
                    let hit = hits.add(group_key);
                    hits.ranges[hit].push(start as u32..(start + len) as u32);
                }
            }
        } else {
            for (pos, change) in (0..).zip(changes) {
                index.for_each_match(change.record.key(), |group_key| {
                    let hit = &mut groups[group_key].hit;
                    if *hit == NOT_HIT {
                        *hit = hits.add(group_key) as u32;
                    }
                    let ranges = &mut hits.ranges[*hit as usize];
                    match ranges.last_mut() {
                        Some(run) if run.end == pos => run.end += 1,
                        _ => ranges.push(pos..pos + 1),
                    }
                });
            }
        }
        if hits.groups.is_empty() {
            return;
        }
        let bytes = retained_bytes(batch);
        let mut matched_bytes = 0;
        for (&group_key, ranges) in hits.groups.iter().zip(&mut hits.ranges) {
            let GroupEntry { group, hit } = &mut groups[group_key];
            let matches_all = ranges.first().is_some_and(|run| run.len() == batch.changes.len());
            let matched = (!matches_all).then(|| Arc::from(&ranges[..]));
            matched_bytes += size_of::<Entry>() + if matched.is_some() { size_of_val(&ranges[..]) } else { 0 };
            ranges.clear();
            *hit = NOT_HIT;
            group.push(Entry { batch: batch.clone(), matched, bytes }, counters, wakers);
        }
        window.push(batch.revision, bytes + matched_bytes, &hits.groups);
        hits.groups.clear();
        while window.bytes > options.window_bytes_max {
            window.pop(|group_key, revision| {
                if let Some(entry) = groups.get(group_key) {
                    entry.group.trim(revision, counters);
                }
            });
        }
    }

    fn reset(&mut self, missed: &RangeInclusive<i64>, counters: &Counters, wakers: &mut Vec<Waker>) {
        for (_, entry) in &self.groups {
            entry.group.reset(missed, counters, wakers);
        }
        self.window = Window::default();
    }

    fn notify_revision_waiters(&mut self, revision: i64, wakers: &mut Vec<Waker>) {
        while let Some(first) = self.revision_waiters.first_entry()
            && first.key().0 <= revision
        {
            first.remove().notify(wakers);
        }
    }
}

impl Window {
    fn push(&mut self, revision: i64, bytes: usize, groups: &[usize]) {
        self.batches.push_back((revision, bytes, groups.len()));
        self.groups.extend(groups);
        self.bytes += bytes;
    }

    /// Drops the oldest batch, telling its groups.
    fn pop(&mut self, mut trim: impl FnMut(usize, i64)) {
        let (revision, bytes, groups) = self.batches.pop_front().expect("a window with bytes has a batch");
        self.bytes -= bytes;
        // A group that went meanwhile may have left its number to another, which has to forget that much no more than
        // any: what it drops is read from the history.
        self.groups.drain(..groups).for_each(|group_key| trim(group_key, revision));
    }
}

/// What a batch holds in memory, roughly.
fn retained_bytes(batch: &EventBatch) -> usize {
    let records = batch.changes.iter().map(|change| {
        let previous = change.previous.as_ref().map_or(0, |record| record.size());
        size_of_val(change) + change.record.size() + previous
    });
    size_of::<EventBatch>() + records.sum::<usize>()
}

fn no_leader() -> Status {
    Status::unavailable("etcdserver: no leader")
}
