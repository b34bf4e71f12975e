//! Serves unsynced watchers from the MVCC history. A watcher is unsynced when it needs revisions
//! that its group no longer buffers. Driven by `watch::stream`.
//!
//! Watchers are served round-robin, one slice at a time. A stream holds only its latest slice,
//! which consecutive watchers with the same query share.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use kelson_base::file_reads::{self, ReadKind};
use kelson_base::proto::unreadable_status;
use tokio::sync::oneshot;

use super::CompactedAt;
use super::events::Events;
use super::group::CursorStatus;
use super::hub::Hub;
use super::query::{Query, Slice};
use super::slice;
use super::unclaimed::Slot;
use super::watch_set::WatchSet;
use super::watcher::{Payload, Watcher};

/// Number of stale queue entries that is too small to justify pruning.
const STALE_MIN: usize = 64;

/// Round-robin queue of a stream's unsynced watchers.
#[derive(Default)]
pub(super) struct UnsyncedQueue {
    /// `(watch ID, serial)` in service order. An entry is stale, and skipped, if its watcher has
    /// been removed or is synced.
    queue: VecDeque<(i64, u32)>,
    slice: Option<Slice>,
    /// The read of the first watcher's slice, if it needs the data files.
    reading: Option<oneshot::Receiver<Arc<Slot>>>,
}

/// Outcome of [`UnsyncedQueue::step`].
#[derive(Debug)]
pub(super) enum Step {
    /// There are no unsynced watchers.
    Idle,
    /// The step produced no events. The value is its cost, in changes scanned.
    Advanced(usize),
    /// Events for the watcher at `position`. `revision` is a published revision.
    Events { position: (usize, usize), payload: Payload, revision: i64, changes: usize },
    /// The watcher's next revision has been compacted, so the watcher must be cancelled.
    Compacted { id: i64, compacted: CompactedAt },
}

impl UnsyncedQueue {
    /// Appends a watcher to the queue.
    pub(crate) fn push(&mut self, id: i64, serial: u32) {
        self.queue.push_back((id, serial));
    }

    /// Drops stale entries once they outnumber live entries, so that create/cancel churn cannot
    /// grow the queue without bound.
    pub(crate) fn prune(&mut self, set: &WatchSet) {
        if self.queue.len() > 2 * set.unsynced_count() + STALE_MIN {
            self.queue.retain(|&(id, serial)| is_waiting(set, id, serial));
        }
    }

    /// Returns true while a read of the data files is in flight.
    #[cfg(test)]
    pub(crate) fn is_reading(&self) -> bool {
        self.reading.is_some()
    }

    /// Returns the number of queue entries.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.queue.len()
    }

    /// Waits for the read that the last step has started, if any.
    ///
    /// # Errors
    /// Fails if a data file is unreadable, which stops the member.
    pub(crate) fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), tonic::Status>> {
        if let Some(reading) = &mut self.reading {
            let result = ready!(Pin::new(reading).poll(cx));
            self.reading = None;
            self.slice = result.map_err(|_| unreadable_status())?.lock().take();
        }
        Poll::Ready(Ok(()))
    }

    /// Serves the next watcher. If the watcher becomes synced and its group has events for it, its
    /// subscription ID is appended to `pending`.
    pub(crate) fn step(&mut self, hub: &Arc<Hub>, set: &mut WatchSet, pending: &mut VecDeque<usize>) -> Step {
        let Some((id, serial)) = self.queue.pop_front() else {
            // Most streams never use the queue again.
            *self = Self::default();
            return Step::Idle;
        };
        let Some((subscription_id, index)) = set.position(id) else { return Step::Advanced(1) };
        let subscription = &mut set.subscriptions[subscription_id];
        let watcher = &mut subscription.watchers[index];
        if watcher.serial != serial || watcher.synced {
            return Step::Advanced(1);
        }
        let (range, from) = (&subscription.group.range, watcher.next_revision);
        let compacted = hub.history.compact_revision();
        let query = Query { range: range.clone(), from, prev_kv: watcher.flags.wants_prev_kv(), compacted };
        let mut changes = 1;
        // A slice that covers no revision would never advance the watcher.
        let shared = self.slice.take().filter(|slice| slice.query == query && slice.to >= from);
        if shared.is_none() && from >= compacted && !hub.history.is_in_memory(from - 1) {
            let hub = hub.clone();
            // After a concurrent compaction, the next step reports the error.
            let read = move || hub.unclaimed.insert(slice::read(&hub, query, &mut 0).ok().flatten());
            self.reading = Some(file_reads::read(ReadKind::History, read));
            self.queue.push_front((id, serial));
            return Step::Advanced(changes);
        }
        let slice = match shared.map_or_else(|| slice::read(hub, query, &mut changes), |slice| Ok(Some(slice))) {
            Ok(Some(slice)) => &*self.slice.insert(slice),
            Ok(None) => {
                self.queue.push_back((id, serial));
                return Step::Advanced(changes);
            }
            Err(compacted) => return Step::Compacted { id, compacted },
        };
        changes += slice.batches.iter().map(|batch| batch.changes.len()).sum::<usize>();
        let payload = advance(hub, watcher, slice);
        let revision = slice.published_revision;
        if self.queue.is_empty() {
            // No other watcher can share the slice, and the client may be slow to take the events.
            self.slice = None;
        }
        let status = if watcher.next_revision > revision {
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
        match payload {
            None => Step::Advanced(changes),
            Some(payload) => Step::Events { position: (subscription_id, index), payload, revision, changes },
        }
    }
}

/// Returns the first events of `slice` that fit one response, and moves the watcher past them.
fn advance(hub: &Hub, watcher: &mut Watcher, slice: &Slice) -> Option<Payload> {
    let mut events = Events::default();
    watcher.next_revision = slice.to + 1;
    for batch in &slice.batches {
        let earlier_events = events.list.len();
        let changes = batch.changes.iter().filter(|change| slice.query.range.contains(change.record.key()));
        // Events at the compacted revision have no `prev_kv`, as in etcd, which would have to read it
        // from the preceding revision.
        watcher.collect_events(batch, changes, batch.revision > slice.query.compacted, &mut events);
        if batch.is_placeholder() || events.pushed_bytes > hub.limit_bytes(hub.options.response_bytes_max) {
            if earlier_events == 0 {
                watcher.next_revision = batch.revision + 1;
                return Some(Payload::Large {
                    revision: batch.revision,
                    held: hub.history.clone().hold(batch.revision),
                });
            }
            watcher.next_revision = batch.revision;
            events.truncate(earlier_events);
            break;
        }
    }
    (!events.list.is_empty()).then_some(Payload::Events(events))
}

/// Returns true if the queue entry `(id, serial)` is not stale.
fn is_waiting(set: &WatchSet, id: i64, serial: u32) -> bool {
    set.get(id).is_some_and(|watcher| watcher.serial == serial && !watcher.synced)
}
