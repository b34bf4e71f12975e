//! The watch hub, which fans out the writer's event batches to all watch streams.
//!
//! One lock, the registry, guards all subscriptions. The writer holds it while publishing a log
//! entry's batches. Streams take it only to add and remove watchers, never to deliver events.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::task::Waker;

use futures_util::Stream;
use kelson_base::memory_budget;
use kelson_base::proto::etcdserverpb as pb;
use parking_lot::{Mutex, MutexGuard};
use slab::Slab;
use tonic::Status;

use super::group::{Counters, Entry, Group, Inbox};
use super::page_cache::PageCache;
use super::range_index::{KeyRange, RangeIndex};
use super::unclaimed::UnclaimedSlices;
use super::{History, Options, WatchStream};
use crate::response_cache::ResponseCache;
use crate::state::{BulkDeletes, Change, EventBatch};

/// Builds the response header for a revision.
type HeaderFn = dyn Fn(i64) -> pb::ResponseHeader + Send + Sync;

/// The groups that a closing stream leaves before it releases the registry to the writer.
const UNSUBSCRIBES_PER_LOCK: usize = 64;
/// The groups that [`Hub::for_each_range`] visits before it releases the registry to the writer.
const VISITS_PER_LOCK: usize = 1024;
/// The size of a slice, a response in memory and a chunk while the hub is congested.
const CONGESTED_BYTES: usize = 8 << 10;

/// Per-stream options from the request's metadata.
#[derive(Clone, Copy, Debug, Default)]
pub struct StreamOptions {
    /// True if the client sent `hasleader: true`. The stream is then closed when the member has no
    /// leader.
    pub require_leader: bool,
}

/// Decides which ranges a stream's client may watch.
pub trait AccessPolicy: Send + Sync {
    /// Returns a counter that advances whenever the result of [`AccessPolicy::denial_reason`] may
    /// change. Streams check it on every event.
    fn change_counter(&self) -> Arc<AtomicU64>;

    /// Returns the client-facing reason to reject a new watch on a range, or `None` if it is
    /// permitted. `range_end` follows the etcd API's convention.
    fn denial_reason(&self, key: &[u8], range_end: &[u8]) -> Option<String>;

    /// Returns the reason to cancel an existing watch on a range, or `None` if it may continue.
    fn revocation_reason(&self, key: &[u8], range_end: &[u8]) -> Option<String>;
}

/// All watches of a member. Shared as `Arc<Hub>`; every method may be called from any thread.
pub struct Hub {
    pub(super) history: Arc<dyn History>,
    pub(super) header: Box<HeaderFn>,
    pub(super) options: Options,
    pub(super) unclaimed: UnclaimedSlices,
    pub(super) page_cache: PageCache,
    /// The large events whose pages were evicted while cursors were sending them.
    pub(super) large_events: ResponseCache,
    pub(super) counters: Arc<Counters>,
    /// Every batch up to this revision has been pushed to the groups. It is written under the
    /// registry lock, after the groups and inboxes. A stream that reads it and then finds its inbox
    /// empty has therefore missed nothing up to it.
    published: AtomicI64,
    is_congested: AtomicBool,
    registry: Mutex<Registry>,
}

#[derive(Debug, Default)]
struct Registry {
    index: RangeIndex,
    groups: Slab<GroupEntry>,
    window: Window,
    streams: Slab<StreamEntry>,
    /// Streams to wake when a revision is published, even if it has no events for them. Keyed by
    /// revision and stream ID.
    revision_waiters: BTreeMap<(i64, usize), Arc<Inbox>>,
    /// Set once the hub is closed. New streams terminate with this status.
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
    /// A `triomphe::Arc` saves the weak count, which is not needed.
    group: triomphe::Arc<Group>,
    /// The group's index in [`Hits`] while a batch is being pushed, and otherwise [`NOT_HIT`].
    hit: u32,
}

const NOT_HIT: u32 = u32::MAX;

/// Scratch space for the groups that match the current batch. It is empty between batches, but
/// keeps its allocations.
#[derive(Debug, Default)]
struct Hits {
    groups: Vec<usize>,
    /// The index ranges of the changes that match each group. Surplus vectors are kept for reuse.
    ranges: Vec<Vec<Range<u32>>>,
}

impl Hits {
    /// Adds a group that is not yet listed, and returns its index.
    fn add(&mut self, group: usize) -> usize {
        self.groups.push(group);
        if self.ranges.len() < self.groups.len() {
            self.ranges.push(Vec::new());
        }
        self.groups.len() - 1
    }
}

/// A size-bounded window over the most recent watched batches. Groups buffer nothing older, which
/// limits the memory that stalled streams can retain, however many groups and streams there are.
#[derive(Debug, Default)]
struct Window {
    /// `(revision, bytes, group count)` for each batch, oldest first.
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
    /// Creates a hub. `header` builds response headers with the cluster ID, member ID and Raft
    /// term.
    pub fn new(
        history: Arc<dyn History>,
        header: impl Fn(i64) -> pb::ResponseHeader + Send + Sync + 'static,
        options: Options,
    ) -> Self {
        let published = AtomicI64::new(history.revision());
        Self {
            history,
            header: Box::new(header),
            options,
            unclaimed: UnclaimedSlices::default(),
            page_cache: PageCache::default(),
            large_events: ResponseCache::new(memory_budget::RESPONSE_CACHE.bytes()),
            counters: Arc::default(),
            published,
            is_congested: AtomicBool::new(false),
            registry: Mutex::default(),
        }
    }

    /// Publishes the batches of one log entry. `revision` is the store's revision after that entry.
    /// If it is beyond the last batch, as after installing a snapshot, watchers read the gap from
    /// the history.
    ///
    /// Only the writer may call this, in log order, after the changes become visible and before any
    /// proposer gets its response. Batches that were already published are skipped.
    pub fn publish(&self, batches: &[Arc<EventBatch>], revision: i64) {
        let mut wakers = Vec::new();
        let mut registry = self.registry.lock();
        let mut published = self.published.load(Ordering::Relaxed);
        for batch in batches {
            if batch.revision <= published {
                continue;
            }
            if batch.revision > published + 1 {
                registry.reset(&(published + 1..=batch.revision - 1), &self.counters, &mut wakers);
            }
            registry.push(batch, self, &mut wakers);
            published = batch.revision;
            // A key can match very many ranges. Yield the lock, so that a new watch waits for at
            // most one batch.
            self.published.fetch_max(published, Ordering::Release);
            MutexGuard::bump(&mut registry);
        }
        if revision > published {
            registry.reset(&(published + 1..=revision), &self.counters, &mut wakers);
            published = revision;
        }
        self.published.store(published, Ordering::Release);
        registry.notify_revision_waiters(published, &mut wakers);
        drop(registry);
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Returns true if `keys` match more than `ranges_max` watched ranges in total. A range counts
    /// once for each key that it contains.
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

    /// Serves one gRPC stream, whose requests arrive on `inbound`. The result must be polled inside
    /// a tokio runtime.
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

    /// Terminates all current and future streams with `status`.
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

    /// Terminates the streams that require a leader, and rejects new ones until
    /// [`Hub::leader_found`].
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

    /// Wakes every stream to recheck its [`AccessPolicy`].
    pub fn permissions_changed(&self) {
        let mut wakers = Vec::new();
        let registry = self.registry.lock();
        registry.streams.iter().for_each(|(_, stream)| stream.inbox.notify(&mut wakers));
        drop(registry);
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Resumes accepting streams that require a leader.
    pub fn leader_found(&self) {
        self.registry.lock().leader_lost = false;
    }

    /// Records whether unread responses have used up their budget. While they have, streams produce
    /// small frames, so that each further stalled stream costs little.
    pub fn set_congested(&self, is_congested: bool) {
        // Every stream calls this, and a store would move the cache line between their threads.
        if self.is_congested.load(Ordering::Relaxed) != is_congested {
            self.is_congested.store(is_congested, Ordering::Relaxed);
        }
    }

    /// Returns `bytes_max`, or less while the hub is congested.
    pub fn limit_bytes(&self, bytes_max: usize) -> usize {
        if self.is_congested.load(Ordering::Relaxed) { bytes_max.min(CONGESTED_BYTES) } else { bytes_max }
    }

    /// Returns the highest published revision.
    pub fn published(&self) -> i64 {
        self.published.load(Ordering::Acquire)
    }

    /// Returns the number of open watch streams.
    pub fn streams(&self) -> usize {
        self.registry.lock().streams.len()
    }

    /// Returns the number of watchers across all streams.
    pub fn watchers(&self) -> usize {
        self.counters.watchers.load(Ordering::Relaxed)
    }

    /// Returns the number of watchers that are catching up from the history.
    pub fn unsynced_watchers(&self) -> usize {
        self.counters.unsynced.load(Ordering::Relaxed)
    }

    /// Returns the memory of the large events that are being sent.
    pub fn large_event_bytes(&self) -> usize {
        self.large_events.bytes()
    }

    /// Returns the number of batches buffered in groups.
    pub fn pending_batches(&self) -> usize {
        usize::try_from(self.counters.pending.load(Ordering::Relaxed)).unwrap_or(0)
    }

    /// Returns the number of events sent since the hub was created.
    pub fn events_sent(&self) -> usize {
        self.counters.events_sent.load(Ordering::Relaxed)
    }

    /// Calls `visit` with the `key`, `range_end` and stream count of every watched range. Releases
    /// the registry periodically, so that the writer can proceed.
    pub fn for_each_range(&self, mut visit: impl FnMut((&[u8], &[u8]), usize)) {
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
            chunk.iter().for_each(|(group, subscribers)| visit(group.range.to_request(), *subscribers));
        }
    }

    /// Subscribes a stream to `range` for its first watcher on that range. Returns the group and
    /// the stream's slot in it.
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

    /// Unsubscribes a stream from each `(group, slot)`, and removes groups that become empty.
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
            // Otherwise the next batch would overtake `publish`.
            MutexGuard::unlock_fair(registry);
        }
    }

    /// Unregisters a dropped stream.
    pub(super) fn remove_stream(&self, stream_id: usize, awaited: Option<i64>) {
        let mut registry = self.registry.lock();
        registry.streams.remove(stream_id);
        if let Some(revision) = awaited {
            registry.revision_waiters.remove(&(revision, stream_id));
        }
    }

    /// Arranges to wake a stream when `revision` is published, replacing its wait for `previous`.
    /// Returns false if `revision` is already published.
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
    /// Adds the groups that match `changes` to `hits`.
    fn match_changes(&mut self, changes: &[Change]) {
        let Self { index, groups, hits, .. } = self;
        if changes.len() > groups.len() && changes.is_sorted_by(|a, b| a.record.key() < b.record.key()) {
            // Fast path for a large range delete: the keys are sorted, so each group matches one
            // contiguous run.
            for (group_key, GroupEntry { group, hit }) in groups {
                let start = changes.partition_point(|change| change.record.key() < group.range.to_request().0);
                let len = changes[start..].partition_point(|change| group.range.contains(change.record.key()));
                if len > 0 {
                    *hit = hits.add(group_key) as u32;
                    hits.ranges[*hit as usize].push(start as u32..(start + len) as u32);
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
    }

    /// Adds the groups that match `bulk` to `hits`, without their changes.
    fn match_bulk(&mut self, bulk: &BulkDeletes) {
        let Self { index, groups, hits, .. } = self;
        let mut add = |group_key, entry: &mut GroupEntry| {
            if entry.hit == NOT_HIT {
                entry.hit = hits.add(group_key) as u32;
            }
        };
        if groups.len().saturating_mul(bulk.seek_cost()) < bulk.count() as usize {
            for (group_key, entry) in groups {
                let range = &entry.group.range;
                if bulk.seek(range.to_request().0).is_some_and(|key| range.contains(&key)) {
                    add(group_key, entry);
                }
            }
        } else {
            for (_, key) in bulk.iter_from(0) {
                index.for_each_match(&key, |group_key| add(group_key, &mut groups[group_key]));
            }
        }
    }

    fn push(&mut self, batch: &Arc<EventBatch>, hub: &Hub, wakers: &mut Vec<Waker>) {
        if self.index.is_empty() {
            return;
        }
        self.match_changes(&batch.changes);
        if let Some(bulk) = &batch.bulk {
            self.match_bulk(bulk);
        }
        let Self { groups, hits, window, .. } = self;
        if hits.groups.is_empty() {
            return;
        }
        let Hub { options, counters, history, .. } = hub;
        let mut entry = Entry { batch: batch.clone(), matched: None, held: None, bytes: retained_bytes(batch) };
        let is_large = batch.bulk.is_some() || entry.bytes > hub.limit_bytes(options.response_bytes_max);
        if is_large {
            entry.batch = Arc::new(EventBatch::placeholder(batch.revision));
            entry.held = history.clone().hold(batch.revision);
            entry.bytes = options.slice_bytes_max;
        }
        let mut matched_bytes = 0;
        for (&group_key, ranges) in hits.groups.iter().zip(&mut hits.ranges) {
            let GroupEntry { group, hit } = &mut groups[group_key];
            let matches_all = ranges.first().is_some_and(|run| run.len() == batch.changes.len());
            let matched = (!matches_all && !is_large).then(|| Arc::from(&ranges[..]));
            matched_bytes += size_of::<Entry>() + if matched.is_some() { size_of_val(&ranges[..]) } else { 0 };
            ranges.clear();
            *hit = NOT_HIT;
            group.push(Entry { matched, ..entry.clone() }, counters, wakers);
        }
        window.push(batch.revision, entry.bytes + matched_bytes, &hits.groups);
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

    /// Evicts the oldest batch and calls `trim` for each of its groups.
    fn pop(&mut self, mut trim: impl FnMut(usize, i64)) {
        let (revision, bytes, groups) = self.batches.pop_front().expect("a window with bytes has a batch");
        self.bytes -= bytes;
        // A removed group's key may have been reused. Trimming the wrong group is harmless, because
        // its streams can read dropped batches from the history.
        self.groups.drain(..groups).for_each(|group_key| trim(group_key, revision));
    }
}

/// Estimates the memory that a batch retains.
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
