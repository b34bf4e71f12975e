//! Synced watchers of one stream: what their groups hold for them is sent, group after group.
//!
//! Responses are made one at a time, when the client has room for one. Meanwhile the stream holds the entries of one
//! group, within the limits of a slice.

use std::collections::VecDeque;

use tonic::Status;

use super::SLICE_REVISIONS_MAX;
use super::group::{GroupSlice, Inbox};
use super::hub::Hub;
use super::unsynced::UnsyncedQueue;
use super::watch_set::WatchSet;
use crate::base::mutants::{Mutant, planted};
use crate::proto::mvccpb::Event;

/// Revisions that a planted bug sends again.
const MUTANT_REPLAY_REVISIONS: i64 = 20;
/// Watchers looked at in one step when none has anything to send.
const WATCHERS_PER_STEP: usize = 64;

/// The walk through a stream's groups with news.
#[derive(Debug, Default)]
pub(super) struct SyncedDispatcher {
    /// Subscriptions to visit; a number may be stale or come twice, then a visit finds nothing.
    pub pending: VecDeque<usize>,
    delivery: Option<Delivery>,
    /// What was published when `todo` was last filled from the inbox.
    published_revision: i64,
    /// Every synced watcher was sent all its events up to this revision.
    delivered_revision: i64,
}

/// Entries taken from one group, on their way to its watchers.
#[derive(Debug)]
struct Delivery {
    subscription_id: usize,
    /// The subscription's.
    serial: u32,
    slice: GroupSlice,
    /// Watchers with a place below this one have not been served. Counted downwards, so that one that is removed, and
    /// replaced by the last, hides nobody.
    remaining: usize,
}

/// What one step came to.
#[derive(Debug)]
pub(super) enum Step {
    /// No group has news; every synced watcher has all up to this revision.
    Idle(i64),
    /// It moved on.
    Advanced,
    /// These events go to the watcher at this place; `revision` is one that the state shows, not before theirs.
    Events { position: (usize, usize), events: Vec<Event>, revision: i64 },
}

impl SyncedDispatcher {
    /// Serves the next watcher.
    ///
    /// # Errors
    /// The status the stream has to end with.
    pub fn step(
        &mut self,
        hub: &Hub,
        inbox: &Inbox,
        set: &mut WatchSet,
        unsynced: &mut UnsyncedQueue,
    ) -> Result<Step, Status> {
        if self.delivery.is_none() {
            let mut next = self.pending.pop_front();
            if next.is_none() {
                // In this order: what was published before the inbox was found empty has been sent.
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
            (subscription.slot, subscription.taken_revision, hub.options.slice_bytes_max);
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
                // What lies before has nothing for it, and may have been compacted.
                watcher.next_revision = watcher.next_revision.max(delivery.slice.first);
                if planted(Mutant::InstallReplays) {
                    watcher.next_revision = (watcher.next_revision - MUTANT_REPLAY_REVISIONS).max(1);
                }
                unsynced.push(watcher.id, watcher.serial);
                newly_unsynced += 1;
                continue;
            }
            if watcher.next_revision <= delivery.slice.after {
                // It caught up since these were taken and needs older ones, too: the visit it asked for brings both.
                continue;
            }
            let events = watcher.advance(&delivery.slice.entries, delivery.slice.last);
            if !events.is_empty() {
                let revision = self.published_revision.max(delivery.slice.last);
                step = Step::Events { position: (delivery.subscription_id, delivery.remaining), events, revision };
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
