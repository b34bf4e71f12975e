//! Delivers events to the synced watchers of one stream, one group at a time. Driven by
//! `watch::stream`.
//!
//! Responses are built one by one, as the client is able to receive them. Between responses the
//! stream holds the entries of a single group, bounded by the slice limits.

use std::collections::VecDeque;

use tonic::Status;

use super::SLICE_REVISIONS_MAX;
use super::group::{GroupSlice, Inbox};
use super::hub::Hub;
use super::unsynced::UnsyncedQueue;
use super::watch_set::WatchSet;
use super::watcher::Payload;

/// Maximum number of watchers that one step scans without finding events to send.
const WATCHERS_PER_STEP: usize = 64;

/// Iterates over the groups that have new events for a stream.
#[derive(Debug, Default)]
pub(super) struct SyncedDispatcher {
    /// IDs of the subscriptions to serve. Stale and duplicate IDs are harmless: they yield no
    /// entries.
    pub pending: VecDeque<usize>,
    delivery: Option<Delivery>,
    /// The hub's published revision when `pending` was last refilled from the inbox.
    published_revision: i64,
    /// Every synced watcher has been sent all its events through this revision.
    delivered_revision: i64,
}

/// Entries taken from one group that are being delivered to a subscription's watchers.
#[derive(Debug)]
struct Delivery {
    subscription_id: usize,
    /// Serial number of the subscription, to detect reuse of its ID.
    serial: u32,
    slice: GroupSlice,
    /// Watchers below this index have not been served yet. Counts down so that a `swap_remove`
    /// between steps cannot cause a watcher to be skipped.
    remaining: usize,
}

/// Outcome of [`SyncedDispatcher::step`].
#[derive(Debug)]
pub(super) enum Step {
    /// No group has new events. Every synced watcher is up to date through this revision.
    Idle(i64),
    /// The step did some work but produced no events.
    Advanced,
    /// Events for the watcher at `position`. `revision` is visible in the store and is no older
    /// than any of the events.
    Events { position: (usize, usize), payload: Payload, revision: i64 },
}

impl SyncedDispatcher {
    /// Returns the revision of the last [`Step::Idle`].
    pub(crate) fn delivered_revision(&self) -> i64 {
        self.delivered_revision
    }

    /// Serves the next watcher.
    ///
    /// # Errors
    /// Returns the status with which the stream must terminate.
    pub(crate) fn step(
        &mut self,
        hub: &Hub,
        inbox: &Inbox,
        set: &mut WatchSet,
        unsynced: &mut UnsyncedQueue,
    ) -> Result<Step, Status> {
        if self.delivery.is_none() {
            let mut next = self.pending.pop_front();
            if next.is_none() {
                // Read the revision first: if the inbox then turns out to be empty, everything
                // through that revision has been sent.
                self.published_revision = hub.published();
                next = inbox.take_ready(&mut self.pending)?;
            }
            let Some(subscription_id) = next else {
                self.delivered_revision = self.published_revision;
                return Ok(Step::Idle(self.delivered_revision));
            };
            self.delivery = Self::begin_delivery(subscription_id, hub, set);
        }
        Ok(self.serve(set, unsynced))
    }

    fn begin_delivery(subscription_id: usize, hub: &Hub, set: &mut WatchSet) -> Option<Delivery> {
        let subscription = set.subscriptions.get_mut(subscription_id)?;
        let (slot, taken_revision, bytes_max) =
            (subscription.slot, subscription.taken_revision, hub.limit_bytes(hub.options.slice_bytes_max));
        let slice = subscription.group.take(slot, taken_revision, SLICE_REVISIONS_MAX, bytes_max, &hub.counters);
        subscription.taken_revision = slice.last;
        Some(Delivery { subscription_id, serial: subscription.serial, slice, remaining: subscription.watchers.len() })
    }

    fn serve(&mut self, set: &mut WatchSet, unsynced: &mut UnsyncedQueue) -> Step {
        let Some(delivery) = &mut self.delivery else { return Step::Advanced };
        let Some(subscription) =
            set.subscriptions.get_mut(delivery.subscription_id).filter(|current| current.serial == delivery.serial)
        else {
            self.delivery = None;
            return Step::Advanced;
        };
        delivery.remaining = delivery.remaining.min(subscription.watchers.len());
        let mut newly_unsynced = 0;
        let mut step = Step::Advanced;
        for _ in 0..WATCHERS_PER_STEP.min(delivery.remaining) {
            delivery.remaining -= 1;
            let watcher = &mut subscription.watchers[delivery.remaining];
            if !watcher.synced {
                continue;
            }
            if watcher.next_revision <= delivery.slice.base {
                watcher.synced = false;
                // Earlier revisions have no events for this watcher and may have been compacted.
                watcher.next_revision = watcher.next_revision.max(delivery.slice.first);
                unsynced.push(watcher.id, watcher.serial);
                newly_unsynced += 1;
                continue;
            }
            if watcher.next_revision <= delivery.slice.after {
                // The watcher became synced after these entries were taken and also needs older
                // entries. It has queued another delivery, which will include both.
                continue;
            }
            if let Some(payload) = watcher.advance(&delivery.slice.entries, delivery.slice.last) {
                let revision = self.published_revision.max(delivery.slice.last);
                step = Step::Events { position: (delivery.subscription_id, delivery.remaining), payload, revision };
                break;
            }
        }
        if newly_unsynced > 0 {
            set.record_unsynced(newly_unsynced);
        }
        if delivery.remaining == 0 {
            if delivery.slice.more {
                self.pending.push_back(delivery.subscription_id);
            }
            self.delivery = None;
        }
        step
    }
}
