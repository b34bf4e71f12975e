//! Limits the memory held by unsent responses, across all connections.
//!
//! The budget counts the frames that wait to be sent. No read waits for it. Over the limit, responses
//! use small frames instead, and `net::send_limit` allows each stream only one.

use std::sync::Arc;

use bytes::Bytes;
use kelson_base::charge::{Account, Charge};
use kelson_base::memory_budget;
use kelson_store::response_cache::ResponseCache;

/// The records that a response encodes at once.
const FRAME_BYTES: usize = 64 << 10;
/// Replaces [`FRAME_BYTES`] while the budget is exhausted.
const SMALL_FRAME_BYTES: usize = 8 << 10;
/// A long list reads up to 1/N of the budget at once, and at most [`BATCH_BYTES_MAX`].
const BATCH_DIVISOR: usize = 8;
const BATCH_BYTES_MAX: usize = 4 << 20;

/// Memory budget for responses. Clones share state.
#[derive(Clone, Debug)]
pub struct ResponseBudget(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    account: Account,
    cache: ResponseCache,
    turns: ResponseCache,
}

struct ChargedBytes {
    bytes: Bytes,
    _charge: Charge,
}

impl AsRef<[u8]> for ChargedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl ResponseBudget {
    /// Creates a budget of `bytes_max`.
    pub fn new(bytes_max: usize) -> Self {
        let [cache, turns] = [(); 2].map(|()| ResponseCache::new(memory_budget::RESPONSE_CACHE.bytes()));
        Self(Arc::new(Shared { account: Account::new(bytes_max), cache, turns }))
    }

    /// Charges `bytes`, even if that exceeds the limit.
    pub(crate) fn charge(&self, bytes: usize) -> Charge {
        self.0.account.charge(bytes)
    }

    /// Returns the bytes currently charged.
    pub fn bytes(&self) -> usize {
        self.0.account.bytes()
    }

    /// Charges `bytes` until the result and all its slices are dropped. A connection charges the frames
    /// that reach it, so this is for those that may wait on the way there.
    pub(crate) fn attach_charge(&self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(ChargedBytes { _charge: self.charge(bytes.len()), bytes })
    }

    /// Returns the cache for what responses keep between two frames. A new response needs no turn
    /// for it, so a fast client finishes whatever the slow ones do.
    pub(crate) fn cache(&self) -> &ResponseCache {
        &self.0.cache
    }

    /// Returns the cache in which responses wait for turns. No new response evicts them from it.
    pub(crate) fn turns(&self) -> &ResponseCache {
        &self.0.turns
    }

    /// Returns the memory of both caches.
    pub(crate) fn cached_bytes(&self) -> usize {
        self.0.cache.bytes() + self.0.turns.bytes()
    }

    /// Returns the size up to which a response should encode records at once.
    pub(crate) fn frame_bytes(&self) -> usize {
        if self.is_full() { SMALL_FRAME_BYTES } else { FRAME_BYTES }
    }

    /// Returns the size up to which a long list may read records at once, if there is room.
    pub(crate) fn batch_bytes(&self) -> usize {
        (self.0.account.bytes_max() / BATCH_DIVISOR).min(BATCH_BYTES_MAX)
    }

    /// Returns true if a frame of `bytes` is affordable, although it exceeds [`Self::frame_bytes`]. Such
    /// frames get half of the budget, so that a few of them cannot shrink those of other clients.
    pub(crate) fn has_room_for(&self, bytes: usize) -> bool {
        self.bytes().saturating_add(bytes) <= self.0.account.bytes_max() / 2
    }

    /// Returns true if responses hold enough to matter in a memory shortage: a quarter of the budget.
    pub(crate) fn is_significant(&self) -> bool {
        self.bytes() >= self.0.account.bytes_max() / 4
    }

    /// Returns true if the budget is exhausted.
    pub(crate) fn is_full(&self) -> bool {
        self.0.account.is_full()
    }

    /// Waits until usage is below the limit.
    pub(crate) async fn wait_for_capacity(&self) {
        self.0.account.wait_for_capacity().await;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn releasing_a_charge_wakes_waiters() {
        let budget = ResponseBudget::new(100);
        let (first, second) = (budget.charge(90), budget.charge(90));
        assert!(budget.is_full());
        assert!(tokio::time::timeout(Duration::from_millis(1), budget.wait_for_capacity()).await.is_err());
        let waiting = tokio::spawn({
            let budget = budget.clone();
            async move { budget.wait_for_capacity().await }
        });
        tokio::task::yield_now().await;
        drop(first);
        waiting.await.unwrap();
        drop(second);
        assert!(!budget.is_full());
    }
}
