//! Serves unsynced watchers from the MVCC history. A watcher is unsynced when it needs revisions
//! that its group no longer buffers. Driven by `watch::stream`.
//!
//! Watchers are served round-robin. A slice of history is read for the watcher at the head of the
//! queue and then offered to the others, so watchers that start at the same old revision share one
//! read. A slice is bounded in revisions and bytes, and is the only history that a stream holds for
//! its unsynced watchers.

use std::collections::VecDeque;
use std::sync::Arc;

use super::group::CursorStatus;
use super::hub::Hub;
use super::watch_set::WatchSet;
use super::{CompactedAt, SLICE_REVISIONS_MAX};
use crate::base::mmap;
use crate::base::mutants::{Mutant, planted};
use crate::proto::mvccpb::Event;
use crate::state::EventBatch;

/// Cost multiplier for a change whose previous record may have to be read from disk.
const COLD_CHANGE_COST: usize = 300;

/// Number of stale queue entries that is too small to justify pruning.
const STALE_MIN: usize = 64;

/// Round-robin queue of a stream's unsynced watchers.
#[derive(Debug, Default)]
pub(super) struct UnsyncedQueue {
    /// `(watch ID, serial)` in service order. An entry is stale, and skipped, if its watcher has
    /// been removed or is synced.
    queue: VecDeque<(i64, u32)>,
    slice: Option<Slice>,
}

/// A contiguous range of revisions read from the history.
#[derive(Debug)]
struct Slice {
    /// `batches` is complete for revisions in `from..=to`.
    from: i64,
    to: i64,
    /// The hub's published revision when the slice was read.
    published_revision: i64,
    batches: Vec<Arc<EventBatch>>,
    changes: usize,
    /// The compacted revision when the slice was read.
    compacted: i64,
    /// Number of queue entries that have not yet been offered this slice.
    remaining: usize,
}

/// Outcome of [`UnsyncedQueue::step`].
#[derive(Debug)]
pub(super) enum Step {
    /// There are no unsynced watchers.
    Idle,
    /// The step produced no events. The value is its cost, in changes scanned.
    Advanced(usize),
    /// Events for the watcher at `position`. `revision` is a published revision.
    Events { position: (usize, usize), events: Vec<Event>, revision: i64, changes: usize },
    /// The watcher's next revision has been compacted, so the watcher must be cancelled.
    Compacted { id: i64, compacted: CompactedAt },
}

impl UnsyncedQueue {
    /// Appends a watcher to the queue.
    pub fn push(&mut self, id: i64, serial: u32) {
        self.queue.push_back((id, serial));
    }

    /// Drops stale entries once they outnumber live entries, so that create/cancel churn cannot
    /// grow the queue without bound.
    pub fn prune(&mut self, set: &WatchSet) {
        if self.queue.len() > 2 * set.unsynced_count() + STALE_MIN {
            self.queue.retain(|&(id, serial)| is_waiting(set, id, serial));
        }
    }

    /// Returns the number of queue entries.
    #[cfg(test)]
    pub fn len(&self) -> usize {
        self.queue.len()
    }

    /// Serves the next watcher. If the watcher becomes synced and its group has events for it, its
    /// subscription ID is appended to `pending`.
    pub fn step(&mut self, hub: &Hub, set: &mut WatchSet, pending: &mut VecDeque<usize>) -> Step {
        match &mut self.slice {
            Some(slice) if slice.remaining > 0 => slice.remaining -= 1,
            _ => match self.read_slice(hub, set) {
                Ok(true) => {}
                Ok(false) => return if self.queue.is_empty() { Step::Idle } else { Step::Advanced(1) },
                Err((id, compacted)) => {
                    self.queue.pop_front();
                    return Step::Compacted { id, compacted };
                }
            },
        }
        let (Some(slice), Some((id, serial))) = (&self.slice, self.queue.pop_front()) else { return Step::Advanced(1) };
        let Some((subscription_id, index)) = set.position(id) else { return Step::Advanced(1) };
        let subscription = &mut set.subscriptions[subscription_id];
        let watcher = &mut subscription.watchers[index];
        if watcher.serial != serial || watcher.synced {
            return Step::Advanced(1);
        }
        let mut events = Vec::new();
        let mut changes = 1;
        if (slice.from..=slice.to).contains(&watcher.next_revision) {
            let first = slice.batches.partition_point(|batch| batch.revision < watcher.next_revision);
            for batch in &slice.batches[first..] {
                watcher.collect_events(
                    batch,
                    slice.compacted,
                    |key| subscription.group.range.contains(key),
                    &mut events,
                );
            }
            changes += slice.changes;
            watcher.next_revision = slice.to + 1;
            if planted(Mutant::DuplicateEvent) && watcher.progress_from == slice.from && slice.from < slice.to {
                watcher.next_revision = slice.to;
            }
        }
        let revision = slice.published_revision;
        let status = if watcher.next_revision > slice.published_revision {
            subscription.group.sync_cursor(subscription.slot, watcher.next_revision)
        } else {
            CursorStatus::Unsynced
        };
        if status == CursorStatus::Unsynced {
            self.queue.push_back((id, serial));
        } else {
            watcher.synced = true;
            if status == CursorStatus::Pending {
                subscription.taken_revision = subscription.taken_revision.min(watcher.next_revision - 1);
                pending.push_back(subscription_id);
            }
            set.record_synced(1);
        }
        if events.is_empty() {
            Step::Advanced(changes)
        } else {
            Step::Events { position: (subscription_id, index), events, revision, changes }
        }
    }

    /// Reads the slice needed by the head of the queue. Returns false if the queue is empty, or if
    /// the head was stale and has been dropped.
    fn read_slice(&mut self, hub: &Hub, set: &WatchSet) -> Result<bool, (i64, CompactedAt)> {
        self.slice = None;
        let Some(&(id, serial)) = self.queue.front() else {
            // Most streams never use the queue again.
            self.queue.shrink_to_fit();
            return Ok(false);
        };
        let Some(watcher) = set.get(id).filter(|_| is_waiting(set, id, serial)) else {
            self.queue.pop_front();
            return Ok(false);
        };
        let published_revision = hub.published();
        let compacted = hub.history.compact_revision();
        let from = watcher.next_revision;
        let batches = if from > published_revision {
            Vec::new()
        } else {
            hub.history
                .history(from - 1, published_revision, SLICE_REVISIONS_MAX, hub.options.slice_bytes_max)
                .or_else(|compacted| if planted(Mutant::SlowSkips) { Ok(Vec::new()) } else { Err(compacted) })
                .map_err(|compacted| (id, compacted))?
        };
        let to = batches.last().map_or(published_revision, |last| last.revision);
        // Yield sooner if previous records may have to be read from disk.
        let cost = if mmap::is_oversubscribed() { COLD_CHANGE_COST } else { 1 };
        let changes = cost * batches.iter().map(|batch| batch.changes.len()).sum::<usize>();
        self.slice =
            Some(Slice { from, to, published_revision, batches, changes, compacted, remaining: self.queue.len() - 1 });
        Ok(true)
    }
}

/// Returns true if the queue entry `(id, serial)` is not stale.
fn is_waiting(set: &WatchSet, id: i64, serial: u32) -> bool {
    set.get(id).is_some_and(|watcher| watcher.serial == serial && !watcher.synced)
}
