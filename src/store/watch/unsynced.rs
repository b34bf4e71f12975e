//! Serves unsynced watchers from the MVCC history. A watcher is unsynced when it needs revisions
//! that its group no longer buffers. Driven by `watch::stream`.
//!
//! Watchers are served round-robin, one slice at a time. A stream holds only its latest slice,
//! which consecutive watchers with the same query share, and its latest list of changes. A watcher
//! keeps its turn until it has used up that list.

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
use super::query::{Query, RangeChanges, Slice};
use super::slice::{Failure, Reader};
use super::unclaimed::Slot;
use super::watch_set::{Subscription, WatchSet};
use super::watcher::{Payload, Watcher};

/// Number of stale queue entries that is too small to justify pruning.
const STALE_MIN: usize = 64;

/// Round-robin queue of a stream's unsynced watchers.
#[derive(Default)]
pub(super) struct UnsyncedQueue {
    /// In service order. An entry is stale, and skipped, if its watcher has been removed or is synced.
    queue: VecDeque<Waiting>,
    /// The watchers that have received `slice` and keep their turn.
    served: Vec<Waiting>,
    slice: Option<Slice>,
    changes: Option<RangeChanges>,
    /// The read of the first watcher's slice, if it needs the data files.
    reading: Option<oneshot::Receiver<Arc<Slot>>>,
}

/// An entry of the queue.
#[derive(Clone, Copy)]
struct Waiting {
    id: i64,
    serial: u32,
    /// See [`Query::scan_steps`].
    scan_steps: u32,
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
        self.queue.push_back(Waiting { id, serial, scan_steps: 0 });
    }

    /// Drops stale entries once they outnumber live entries, so that create/cancel churn cannot
    /// grow the queue without bound.
    pub(crate) fn prune(&mut self, set: &WatchSet) {
        if self.queue.len() > 2 * set.unsynced_count() + STALE_MIN {
            self.queue.retain(|waiting| is_waiting(set, waiting.id, waiting.serial));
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
            if let Some((slice, changes)) = result.map_err(|_| unreadable_status())?.lock().take() {
                self.slice = Some(slice);
                self.changes = changes;
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Serves the next watcher. If the watcher becomes synced and its group has events for it, its
    /// subscription ID is appended to `pending`.
    pub(crate) fn step(&mut self, hub: &Arc<Hub>, set: &mut WatchSet, pending: &mut VecDeque<usize>) -> Step {
        let compacted = hub.history.compact_revision();
        if !self.served.is_empty() && !self.next_shares_slice(set, compacted) {
            self.served.drain(..).rev().for_each(|served| self.queue.push_front(served));
        }
        let Some(mut waiting @ Waiting { id, serial, scan_steps }) = self.queue.pop_front() else {
            // Most streams never use the queue again.
            *self = Self::default();
            return Step::Idle;
        };
        let Some((subscription_id, index)) = set.position(id) else { return Step::Advanced(1) };
        let subscription = &mut set.subscriptions[subscription_id];
        let query = next_query(subscription, index, compacted, scan_steps);
        let watcher = &mut subscription.watchers[index];
        if watcher.serial != serial || watcher.synced {
            return Step::Advanced(1);
        }
        let from = query.from;
        let mut changes = 1;
        // A slice that covers no revision would never advance the watcher.
        let shared = self.slice.take().filter(|slice| slice.query == query && slice.to >= from);
        let mut reader = Reader { hub, changes: &mut self.changes, may_block: false, cost: &mut changes };
        let slice = match shared.map_or_else(|| reader.read(query.clone()), Ok) {
            Ok(slice) => &*self.slice.insert(slice),
            Err(Failure::WouldBlock) => {
                self.start_read(hub, query);
                self.queue.push_front(waiting);
                return Step::Advanced(changes);
            }
            Err(Failure::Compacted(compacted)) => return Step::Compacted { id, compacted },
        };
        changes += slice.batches.iter().map(|batch| batch.changes.len()).sum::<usize>();
        waiting.scan_steps = slice.scan_steps;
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
            let range = &subscription.group.range;
            match self.changes.as_ref().is_some_and(|changes| changes.cover(range, watcher.next_revision)) {
                true => self.served.push(waiting),
                false => self.queue.push_back(waiting),
            }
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

    fn next_shares_slice(&self, set: &WatchSet, compacted: i64) -> bool {
        let Some((next, slice)) = self.queue.front().zip(self.slice.as_ref()) else { return false };
        set.position(next.id).is_some_and(|(id, index)| {
            slice.query == next_query(&set.subscriptions[id], index, compacted, next.scan_steps)
        })
    }

    /// Reads the slice of `query` on the blocking pool.
    fn start_read(&mut self, hub: &Arc<Hub>, query: Query) {
        let hub = hub.clone();
        let mut changes = self.changes.clone();
        let read = move || {
            // After a concurrent compaction, the next step reports the error.
            let slice = Reader { hub: &hub, changes: &mut changes, may_block: true, cost: &mut 0 }.read(query).ok();
            hub.unclaimed.insert(slice.map(|slice| (slice, changes)))
        };
        self.reading = Some(file_reads::read(ReadKind::History, read));
    }
}

/// Returns the query for the next events of a subscription's watcher.
fn next_query(subscription: &Subscription, index: usize, compacted: i64, scan_steps: u32) -> Query {
    let Watcher { next_revision: from, flags, .. } = subscription.watchers[index];
    Query { range: subscription.group.range.clone(), from, prev_kv: flags.wants_prev_kv(), compacted, scan_steps }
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
