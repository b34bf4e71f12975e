//! Holds what a response needs again for its next frame and could also compute again: the next keys
//! of a sorted list, or a large record or event that is sent in pieces.
//!
//! The cache bounds what stalled clients cost in total. If active responses could evict each other,
//! each would compute its value again for every frame. A response therefore waits for a *turn* before
//! it computes one again. A turn ends early only if others wait, and its client stalls or is slow.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kelson_base::task;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Turns that end early let values be computed again at up to this rate, which takes a fraction of
/// one core. With the cache's size, it gives the time after which an unused value counts as stalled.
const EVICTED_BYTES_PER_SECOND: f64 = 64e6;
/// A turn lasts at most this many times as long as that.
const STALL_TIMES_PER_TURN: u32 = 4;
/// A response waits this long while no other finishes. That limits the delay from many stalled clients.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// The first response in line looks for a stalled turn this often.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The cache. Clones share state.
#[derive(Clone, Debug)]
pub struct ResponseCache(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    entries: Mutex<Entries>,
    /// Held by the response that is next in line.
    queue: tokio::sync::Mutex<()>,
    finished: Notify,
}

#[derive(Debug, Default)]
struct Entries {
    bytes_max: usize,
    /// The sum of the entries' sizes.
    bytes: usize,
    next_id: u64,
    by_id: BTreeMap<u64, Entry>,
    /// The last time that a response gave up its entry by itself.
    last_finished: Option<Instant>,
}

#[derive(Debug)]
struct Entry {
    /// `None` while the value is being computed.
    value: Option<Bytes>,
    bytes: usize,
    since: Instant,
    last_used: Instant,
}

/// A place in the cache. Dropping it frees the value.
#[derive(Debug)]
pub struct Parked {
    cache: ResponseCache,
    id: u64,
}

impl ResponseCache {
    /// Creates a cache that holds `bytes_max`, or one larger value.
    pub fn new(bytes_max: usize) -> Self {
        let entries = Mutex::new(Entries { bytes_max, ..Entries::default() });
        Self(Arc::new(Shared { entries, queue: tokio::sync::Mutex::default(), finished: Notify::new() }))
    }

    /// Returns the size of the parked values, and of those that are being computed.
    pub fn bytes(&self) -> usize {
        self.0.entries.lock().bytes
    }

    /// Parks a value that is already computed. See [`Parked::put`].
    pub fn park(&self, value: Bytes) -> Parked {
        let parked = self.new_place();
        parked.put(value);
        parked
    }

    /// Waits for a place for a value of `bytes`. Responses get their places in order of arrival.
    pub fn wait_for_turn(&self, bytes: usize) -> impl Future<Output = Parked> + Send + use<> {
        let cache = self.clone();
        async move {
            let arrived = Instant::now();
            let parked = cache.new_place();
            let id = parked.id;
            if cache.0.queue.try_lock().is_ok() && cache.0.entries.lock().reserve(id, bytes, arrived, arrived).is_ok() {
                return parked;
            }
            // A stalled client's response is not polled, so it would block the queue without a task.
            let waiting = task::spawn(parked.wait_in_queue(bytes, arrived)).abort_on_drop();
            // The task fails only if its runtime shuts down.
            waiting.await.unwrap_or_else(|_| cache.new_place())
        }
    }

    fn new_place(&self) -> Parked {
        let mut entries = self.0.entries.lock();
        entries.next_id += 1;
        Parked { cache: self.clone(), id: entries.next_id }
    }
}

impl Entries {
    /// Reserves `bytes` for a response that has waited since `arrived`.
    ///
    /// # Errors
    /// Returns the time at which a turn can be ended.
    fn reserve(&mut self, id: u64, bytes: usize, arrived: Instant, now: Instant) -> Result<(), Instant> {
        let stall_time = Duration::from_secs_f64(self.bytes_max as f64 / EVICTED_BYTES_PER_SECOND);
        let wait_end = self.last_finished.unwrap_or(arrived).max(arrived) + WAIT_MAX;
        while self.bytes + bytes > self.bytes_max
            && let Some((turn_end, other)) =
                self.by_id.iter().map(|(id, entry)| (entry.turn_end(stall_time), *id)).min()
        {
            if now < turn_end.min(wait_end) {
                return Err(turn_end.min(wait_end));
            }
            self.remove(other);
        }
        self.insert(id, Entry { value: None, bytes, since: now, last_used: now });
        Ok(())
    }

    fn put(&mut self, id: u64, value: Bytes, now: Instant) {
        self.remove(id);
        while self.bytes + value.len() > self.bytes_max
            && let Some((_, other)) = self.by_id.iter().map(|(id, entry)| (entry.last_used, *id)).min()
        {
            self.remove(other);
        }
        self.insert(id, Entry { bytes: value.len(), value: Some(value), since: now, last_used: now });
    }

    fn get(&mut self, id: u64, now: Instant) -> Option<Bytes> {
        let entry = self.by_id.get_mut(&id)?;
        entry.last_used = now;
        entry.value.clone()
    }

    fn finish(&mut self, id: u64, now: Instant) {
        if self.remove(id) {
            self.last_finished = Some(now);
        }
    }

    fn insert(&mut self, id: u64, entry: Entry) {
        self.bytes += entry.bytes;
        self.by_id.insert(id, entry);
    }

    fn remove(&mut self, id: u64) -> bool {
        self.by_id.remove(&id).map(|entry| self.bytes -= entry.bytes).is_some()
    }
}

impl Entry {
    fn turn_end(&self, stall_time: Duration) -> Instant {
        let end = self.since + STALL_TIMES_PER_TURN * stall_time;
        if self.value.is_some() { end.min(self.last_used + stall_time) } else { end }
    }
}

impl Parked {
    async fn wait_in_queue(self, bytes: usize, arrived: Instant) -> Self {
        let shared = self.cache.0.clone();
        let _first_in_line = shared.queue.lock().await;
        loop {
            // This sees every later notification, even before it is polled.
            let finished = shared.finished.notified();
            let Err(retry_at) = shared.entries.lock().reserve(self.id, bytes, arrived, Instant::now()) else {
                return self;
            };
            // A value that is being computed may stall long before its turn ends.
            let retry_at = retry_at.min(Instant::now() + RETRY_INTERVAL);
            tokio::time::timeout_at(retry_at, finished).await.ok();
        }
    }

    /// Stores `value`, which must not be a slice of a larger buffer. If the turn has not reserved its
    /// size, the least recently used values are evicted.
    pub fn put(&self, value: Bytes) {
        self.cache.0.entries.lock().put(self.id, value, Instant::now());
    }

    /// Returns the value, unless it was evicted.
    pub fn get(&self) -> Option<Bytes> {
        self.cache.0.entries.lock().get(self.id, Instant::now())
    }
}

impl Drop for Parked {
    fn drop(&mut self) {
        self.cache.0.entries.lock().finish(self.id, Instant::now());
        self.cache.0.finished.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    /// A cache of this size counts a value as stalled after 100 ms, and has room for one value.
    const BYTES: usize = 6_400_000;

    fn millis(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// Returns a full cache whose value has ID 1, and the time at which it was stored.
    fn full(bytes_max: usize) -> (Entries, Instant) {
        let (mut entries, start) = (Entries { bytes_max, ..Entries::default() }, Instant::now());
        entries.put(1, "value".into(), start);
        (entries, start)
    }

    #[test]
    fn turn_ends_when_its_client_stalls() {
        let (mut entries, start) = full(BYTES);
        assert!(entries.get(1, start + millis(90)).is_some());
        assert_eq!(entries.reserve(2, BYTES, start, start + millis(150)), Err(start + millis(190)));
        assert_eq!(entries.reserve(2, BYTES, start, start + millis(190)), Ok(()));
        assert_eq!((entries.get(1, start + millis(190)), entries.bytes), (None, BYTES));
    }

    #[test]
    fn turn_of_a_slow_client_is_limited() {
        let (mut entries, start) = full(BYTES);
        entries.get(1, start + millis(390));
        assert_eq!(entries.reserve(2, BYTES, start, start + millis(390)), Err(start + millis(400)));
    }

    #[test]
    fn wait_is_limited_only_while_no_response_finishes() {
        let (mut entries, start) = full(100 * BYTES);
        assert_eq!(entries.reserve(2, 100 * BYTES, start, start), Err(start + WAIT_MAX));
        entries.put(3, "other".into(), start);
        entries.finish(3, start + millis(500));
        assert_eq!(entries.reserve(2, 100 * BYTES, start, start + WAIT_MAX), Err(start + millis(500) + WAIT_MAX));
        assert_eq!(entries.reserve(2, 100 * BYTES, start, start + millis(500) + WAIT_MAX), Ok(()));
    }

    #[test]
    fn computed_value_evicts_the_least_recently_used() {
        let (mut entries, start) = full(12);
        entries.put(2, "stall".into(), start + millis(1));
        entries.get(1, start + millis(2));
        entries.put(3, "newer".into(), start + millis(3));
        assert_eq!([1, 2, 3].map(|id| entries.get(id, start + millis(4)).is_some()), [true, false, true]);
        entries.put(4, "larger than the cache".into(), start + millis(5));
        assert_eq!(entries.by_id.keys().collect::<Vec<_>>(), [&4]);
    }

    #[tokio::test]
    async fn response_that_is_not_polled_does_not_block_the_queue() {
        let cache = ResponseCache::new(10);
        let first = cache.wait_for_turn(10).await;
        let mut stalled = Box::pin(cache.wait_for_turn(10));
        drop(stalled.as_mut().now_or_never());
        drop((first, cache.wait_for_turn(10).await));
        assert_eq!(cache.bytes(), 0);
    }
}
