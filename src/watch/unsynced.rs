//! Watchers behind what their groups keep, served from the history.
//!
//! They take turns. A slice of the history is read for the one whose turn it is, and serves every other one that is
//! within it, so that many watchers opened at the same old revision read the history once. A slice is bounded in
//! revisions and bytes, and is the only thing a stream holds for all of them.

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

/// How many changes a change counts for whose previous record may have to come from a disk.
const COLD_CHANGE_COST: usize = 300;

/// Stale entries that are not worth a pass over the queue.
const STALE_MIN: usize = 64;

/// A stream's watchers that read history.
#[derive(Debug, Default)]
pub(super) struct UnsyncedQueue {
    /// (id, serial), whose turn it is first. An entry whose watcher is gone or synced is stale and skipped.
    queue: VecDeque<(i64, u32)>,
    slice: Option<Slice>,
}

/// A stretch of the history.
#[derive(Debug)]
struct Slice {
    /// `batches` is complete for revisions in `from..=to`.
    from: i64,
    to: i64,
    /// What was published when it was read.
    published_revision: i64,
    batches: Vec<Arc<EventBatch>>,
    changes: usize,
    /// The compacted revision when it was read.
    compacted: i64,
    /// Entries of the queue that have not been offered it.
    remaining: usize,
}

/// What one step of catching up came to.
#[derive(Debug)]
pub(super) enum Step {
    /// Nobody needs it.
    Idle,
    /// It moved on, at a cost in changes looked at.
    Advanced(usize),
    /// These events go to the watcher at this place; `revision` was published.
    Events { position: (usize, usize), events: Vec<Event>, revision: i64, changes: usize },
    /// The history a watcher needs is gone; it has to be cancelled.
    Compacted { id: i64, compacted: CompactedAt },
}

impl UnsyncedQueue {
    /// Gives a watcher its turns, from now on.
    pub fn push(&mut self, id: i64, serial: u32) {
        self.queue.push_back((id, serial));
    }

    /// Drops stale entries when they outnumber the others, so that watches opened and cancelled in turn do not pile up.
    pub fn prune(&mut self, set: &WatchSet) {
        if self.queue.len() > 2 * set.unsynced_count() + STALE_MIN {
            self.queue.retain(|&(id, serial)| is_waiting(set, id, serial));
        }
    }

    /// How many entries stand in the queue.
    #[cfg(test)]
    pub fn len(&self) -> usize {
        self.queue.len()
    }

    /// Serves the next in turn. Numbers of subscriptions whose group holds news for a watcher that caught up go to
    /// `news`.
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

    /// Reads the slice that the first in the queue needs; false when that one is stale, and was dropped, or there is none.
    fn read_slice(&mut self, hub: &Hub, set: &WatchSet) -> Result<bool, (i64, CompactedAt)> {
        self.slice = None;
        let Some(&(id, serial)) = self.queue.front() else {
            // Most never need it again.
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
        // Where the previous records may have to come from a disk, others have their turn sooner.
        let cost = if mmap::is_oversubscribed() { COLD_CHANGE_COST } else { 1 };
        let changes = cost * batches.iter().map(|batch| batch.changes.len()).sum::<usize>();
        self.slice =
            Some(Slice { from, to, published_revision, batches, changes, compacted, remaining: self.queue.len() - 1 });
        Ok(true)
    }
}

/// Whether an entry of the queue is not stale.
fn is_waiting(set: &WatchSet, id: i64, serial: u32) -> bool {
    set.get(id).is_some_and(|watcher| watcher.serial == serial && !watcher.synced)
}
