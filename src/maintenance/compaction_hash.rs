//! What each compaction found: the hash of everything at its revision, as it was before anything was dropped. Clients who
//! compare members ask for these, for the same revision hashes to something else once the past is gone.
//!
//! They are kept in memory, as etcd does it: a member that has started since does not know them, and says so by another
//! `compact_revision`.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::config::go_parse::byte_size;
use crate::raft::Node;
use crate::state::{HashKv, View};

/// How many compactions are remembered, as etcd's `hashStorageMaxSize`.
const HASHES_MAX: usize = 10;
/// Compactions whose hash is not there yet; what is beyond goes without one.
const PENDING_MAX: usize = 4;
/// What etcd says of a compaction that has no hash, because the one before it was not done when it came or when the member ended.
const NO_HASH_MESSAGE: &str = "previous compaction was interrupted, skip storing compaction hash value";

/// The hashes of the newest compactions.
#[derive(Default)]
pub struct CompactionHashes {
    // Guards both lists for a moment; apply takes it once a compaction.
    state: Mutex<HashState>,
    /// Woken when a compaction was applied, and when its hash is there.
    changed: Notify,
}

#[derive(Default)]
struct HashState {
    /// By revision.
    hashes: VecDeque<HashKv>,
    /// With the revision that each goes to.
    pending: VecDeque<(PendingCompaction, i64)>,
    /// Whether the state of the first of these is being read.
    is_hashing: bool,
}

/// A compaction that is not reported yet.
#[derive(Clone)]
pub(crate) enum PendingCompaction {
    /// With the state as it was before.
    Applied(View),
    /// By an earlier process, which was cut off.
    Resumed,
}

impl CompactionHashes {
    /// Notes that a state was compacted.
    pub(crate) fn enqueue(&self, before: View, revision: i64) {
        let mut state = self.state.lock();
        if state.pending.len() < PENDING_MAX {
            state.pending.push_back((PendingCompaction::Applied(before), revision));
            drop(state);
            self.changed.notify_waiters();
        } else {
            drop(state);
            tracing::info!(revision, "{NO_HASH_MESSAGE}");
        }
    }

    /// Notes that a compaction goes on which an earlier process has begun.
    pub(crate) fn resume(&self, revision: i64) {
        tracing::info!("scheduled-compact-revision" = revision, "resume scheduled compaction");
        self.state.lock().pending.push_back((PendingCompaction::Resumed, revision));
        self.changed.notify_waiters();
    }

    /// The next one to report.
    async fn next(&self) -> (PendingCompaction, i64) {
        loop {
            let changed = self.changed.notified();
            if let Some(next) = self.try_next() {
                return next;
            }
            changed.await;
        }
    }

    /// The same if there is one.
    pub(crate) fn try_next(&self) -> Option<(PendingCompaction, i64)> {
        let mut state = self.state.lock();
        let next = state.pending.front().cloned()?;
        state.is_hashing = matches!(next.0, PendingCompaction::Applied(_));
        Some(next)
    }

    /// Whether a state of before a compaction is being hashed. To drop anything meanwhile would free nothing, for that state has it; and each
    /// leaf of the index would be copied first, while writers wait.
    pub(crate) fn is_hashing(&self) -> bool {
        self.state.lock().is_hashing
    }

    /// Ends what [`Compactions::next`] has begun.
    pub(crate) fn finish(&self, hash: Option<HashKv>) {
        let mut state = self.state.lock();
        let done = state.pending.pop_front();
        state.is_hashing = false;
        state.hashes.extend(hash);
        if state.hashes.len() > HASHES_MAX {
            state.hashes.pop_front();
        }
        drop(state);
        self.changed.notify_waiters();
        // It may hold what nobody else does any more.
        crate::base::blocking::drop_later(done);
    }

    /// Returns when the compaction to a revision is hashed.
    pub(crate) async fn wait_hashed(&self, revision: i64) {
        self.hash(revision).await;
    }

    /// The hash of the compaction to a revision, if there was one and it is remembered.
    async fn hash(&self, revision: i64) -> Option<HashKv> {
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

impl Node {
    /// Hashes the state before each compaction and reports what it did, for ever.
    pub(crate) async fn run_compactions(self: Arc<Self>) {
        loop {
            let (compaction, revision) = self.applier.compactions.next().await;
            let started = self.meter().clock.now();
            let (hash, dropped) = match compaction {
                PendingCompaction::Applied(view) => {
                    let dropped = self.compacted_keys_total();
                    let hash = crate::base::blocking::spawn(move || view.hash_before_compaction(revision)).await;
                    (hash.ok().and_then(Result::ok), dropped)
                }
                // It is the first one of this process.
                PendingCompaction::Resumed => (None, 0),
            };
            if let Some(HashKv { hash, compact_revision, revision }) = hash {
                tracing::info!(hash, revision, "compact-revision" = compact_revision, "storing new hash");
            }
            self.applier.compactions.finish(hash);
            if !self.checkpoint.compaction_done(revision).await {
                return;
            }
            let (file_bytes, bytes) = (self.db_file_bytes(), self.db_bytes());
            tracing::info!(
                "compact-revision" = revision,
                took = ?self.meter().since(started),
                "number-of-keys-compacted" = self.compacted_keys_total().saturating_sub(dropped),
                hash = hash.map(|hash| hash.hash),
                "current-db-size-bytes" = file_bytes,
                "current-db-size" = byte_size(file_bytes),
                "current-db-size-in-use-bytes" = bytes,
                "current-db-size-in-use" = byte_size(bytes),
                "finished scheduled compaction"
            );
            if hash.is_none() {
                tracing::info!(revision, "{NO_HASH_MESSAGE}");
            }
        }
    }

    fn compacted_keys_total(&self) -> u64 {
        self.meter().metrics.mvcc.db_compaction_keys.get()
    }

    /// The hash of everything at a revision that was compacted to, as it was before; `None` when that is not known.
    pub async fn compaction_hash(&self, revision: i64) -> Option<HashKv> {
        self.applier.compactions.hash(revision).await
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
            compactions.enqueue(Store::new().view(), revision);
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
