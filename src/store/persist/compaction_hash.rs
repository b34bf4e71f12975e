//! Compaction hashes: the hash of the store at each compact revision, taken before any version is
//! dropped.
//!
//! Clients that compare members request these hashes, because the same revision hashes differently
//! once its history is gone. As in etcd, they are kept only in memory. A member that has restarted
//! no longer has them and responds with a different `compact_revision`.

use std::collections::VecDeque;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::state::{HashKv, Scan};

/// Number of hashes retained. Matches etcd's `hashStorageMaxSize`.
const HASHES_MAX: usize = 10;
/// Maximum number of compactions waiting for a hash. Further compactions get none.
const PENDING_MAX: usize = 4;
/// etcd's log message for a compaction without a hash, because the previous one was still running
/// or was interrupted by a restart.
pub const NO_HASH_MESSAGE: &str = "previous compaction was interrupted, skip storing compaction hash value";

/// The hashes of the newest compactions.
#[derive(Default)]
pub struct CompactionHashes {
    // Held only briefly. The applier takes it once per compaction.
    state: Mutex<HashState>,
    /// Notified when a compaction is queued and when its hash is ready.
    changed: Notify,
}

#[derive(Default)]
struct HashState {
    /// Finished hashes, in revision order.
    hashes: VecDeque<HashKv>,
    /// Queued compactions with their compact revisions.
    pending: VecDeque<(PendingCompaction, i64)>,
    /// True once a task takes the pending compactions.
    has_hasher: bool,
}

/// A compaction that has not been hashed and logged yet.
#[derive(Clone)]
pub enum PendingCompaction {
    /// Applied by this process. Its versions stay in the index until the scan is dropped.
    Applied(Scan),
    /// Started by an earlier process that exited before finishing it.
    Resumed,
}

impl CompactionHashes {
    /// Queues a compaction for hashing. `before` began just before the compaction.
    pub fn enqueue(&self, before: Scan, revision: i64) {
        let mut state = self.state.lock();
        if state.pending.len() < PENDING_MAX {
            // Nothing would end the scan during the replay of the WAL, which must compact as it goes.
            let compaction =
                if state.has_hasher { PendingCompaction::Applied(before) } else { PendingCompaction::Resumed };
            state.pending.push_back((compaction, revision));
            drop(state);
            self.changed.notify_waiters();
        } else {
            drop(state);
            tracing::info!(revision, "{NO_HASH_MESSAGE}");
        }
    }

    /// Queues a compaction that an earlier process left unfinished.
    pub(crate) fn resume(&self, revision: i64) {
        tracing::info!("scheduled-compact-revision" = revision, "resume scheduled compaction");
        self.state.lock().pending.push_back((PendingCompaction::Resumed, revision));
        self.changed.notify_waiters();
    }

    /// Waits for the next pending compaction.
    pub async fn next(&self) -> (PendingCompaction, i64) {
        loop {
            let changed = self.changed.notified();
            if let Some(next) = self.try_next() {
                return next;
            }
            changed.await;
        }
    }

    /// Returns the next pending compaction, if there is one.
    pub(crate) fn try_next(&self) -> Option<(PendingCompaction, i64)> {
        let mut state = self.state.lock();
        state.has_hasher = true;
        state.pending.front().cloned()
    }

    /// Completes the compaction returned by [`CompactionHashes::next`] and stores its hash.
    pub fn finish(&self, hash: Option<HashKv>) {
        let mut state = self.state.lock();
        state.pending.pop_front();
        state.hashes.extend(hash);
        debug_assert!(state.hashes.iter().is_sorted_by_key(|hash| hash.revision), "the hashes are in revision order");
        if state.hashes.len() > HASHES_MAX {
            state.hashes.pop_front();
        }
        drop(state);
        self.changed.notify_waiters();
    }

    /// Waits until the compaction at `revision` is no longer pending.
    pub async fn wait_hashed(&self, revision: i64) {
        self.hash(revision).await;
    }

    /// Returns the hash of the compaction at `revision`, waiting for it if it is pending. Returns
    /// `None` if no hash is stored.
    pub async fn hash(&self, revision: i64) -> Option<HashKv> {
        loop {
            let changed = self.changed.notified();
            {
                let state = self.state.lock();
                if state.pending.iter().all(|(_, pending)| *pending != revision) {
                    return state.hashes.iter().find(|hash| hash.revision == revision).copied();
                }
            }
            changed.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Store;

    #[tokio::test]
    async fn last_ten_hashes_are_kept_and_pending_ones_are_awaited() {
        let compactions = CompactionHashes::default();
        let hash = |revision| HashKv { hash: revision as u32, compact_revision: revision - 1, revision };
        for revision in 1..=12 {
            compactions.enqueue(Store::new().begin_scan(), revision);
            let early = futures_util::future::join(compactions.hash(revision), async {
                let (_, next) = compactions.next().await;
                compactions.finish(Some(hash(next)));
            });
            assert_eq!(early.await.0, Some(hash(revision)));
        }
        assert_eq!(compactions.hash(2).await, None);
        assert_eq!(compactions.hash(3).await, Some(hash(3)));
    }
}
