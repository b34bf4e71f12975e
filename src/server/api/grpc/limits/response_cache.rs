//! Holds what a response needs again for its next frame and could also compute again: the next keys
//! of a sorted list, or a large record that is sent in pieces.
//!
//! A response parks such a value between two frames. The cache evicts the values that have waited
//! longest, which are those of stalled clients. Such clients therefore cost a bounded amount in total.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The rate at which evicted records are read again. It takes a fraction of one core.
const RELOAD_BYTES_PER_SECOND: f64 = 128e6;
const RELOAD_DELAY_MAX: Duration = Duration::from_secs(2);

/// The cache. Clones share state.
#[derive(Clone, Debug)]
pub(crate) struct ResponseCache(Arc<Mutex<Entries>>);

#[derive(Debug, Default)]
struct Entries {
    bytes_max: usize,
    bytes: usize,
    next_id: u64,
    /// The values by ID, and so oldest first.
    values: BTreeMap<u64, Bytes>,
    next_reload: Option<Instant>,
}

/// A claim to a value in the cache. Dropping it frees the value.
#[derive(Debug)]
pub(crate) struct Parked {
    cache: ResponseCache,
    id: u64,
}

impl ResponseCache {
    /// Creates a cache that holds `bytes_max`, or one larger value.
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self(Arc::new(Mutex::new(Entries { bytes_max, ..Entries::default() })))
    }

    /// Returns the size of the parked values.
    pub(crate) fn bytes(&self) -> usize {
        self.0.lock().bytes
    }

    /// Waits for a turn to read an evicted record of `bytes` again. Without turns, active responses that
    /// outnumber the cache's values would evict each other after every frame.
    pub(crate) async fn wait_to_reload(&self, bytes: usize) {
        let now = Instant::now();
        let turn = self.reserve_turn(bytes, now);
        if turn > now {
            tokio::time::sleep_until(turn).await;
        }
    }

    fn reserve_turn(&self, bytes: usize, now: Instant) -> Instant {
        let mut entries = self.0.lock();
        let turn = entries.next_reload.unwrap_or(now).clamp(now, now + RELOAD_DELAY_MAX);
        entries.next_reload = Some(turn + Duration::from_secs_f64(bytes as f64 / RELOAD_BYTES_PER_SECOND));
        turn
    }

    /// Parks `value`, which must not be a slice of a larger buffer.
    pub(crate) fn park(&self, value: Bytes) -> Parked {
        let mut entries = self.0.lock();
        entries.bytes += value.len();
        while entries.bytes > entries.bytes_max
            && let Some((_, oldest)) = entries.values.pop_first()
        {
            entries.bytes -= oldest.len();
        }
        let id = entries.next_id;
        entries.next_id += 1;
        entries.values.insert(id, value);
        Parked { cache: self.clone(), id }
    }
}

impl Parked {
    /// Returns the value, unless it was evicted.
    pub(crate) fn take(self) -> Option<Bytes> {
        self.remove()
    }

    fn remove(&self) -> Option<Bytes> {
        let mut entries = self.cache.0.lock();
        let value = entries.values.remove(&self.id)?;
        entries.bytes -= value.len();
        Some(value)
    }
}

impl Drop for Parked {
    fn drop(&mut self) {
        self.remove();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reloads_take_turns_with_a_bounded_delay() {
        let cache = ResponseCache::new(10);
        let now = Instant::now();
        let delays = [(); 4].map(|()| cache.reserve_turn(RELOAD_BYTES_PER_SECOND as usize, now) - now);
        assert_eq!(delays, [0, 1, 2, 2].map(Duration::from_secs));
    }

    #[test]
    fn the_value_that_waited_longest_is_evicted() {
        let cache = ResponseCache::new(10);
        let active = cache.park("1234".into());
        let stalled = cache.park("1234".into());
        let active = cache.park(active.take().unwrap());
        let new = cache.park("1234".into());
        assert_eq!((stalled.take(), active.take()), (None, Some("1234".into())));
        drop(new);
        assert_eq!(cache.bytes(), 0);
        assert!(cache.park("larger than the cache".into()).take().is_some());
    }
}
