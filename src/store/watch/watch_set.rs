//! The watchers of one stream, indexed by watch ID and grouped by key range. Owned by
//! `watch::stream`.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use kelson_base::task;
use slab::Slab;

use super::group::{Group, Inbox};
use super::hub::Hub;
use super::range_index::KeyRange;
use super::watcher::{Watcher, Watchers};

/// A stream's subscription to a group, with the stream's watchers on that key range.
#[derive(Debug)]
pub(super) struct Subscription {
    /// Distinguishes this subscription from earlier ones that had the same ID.
    pub serial: u32,
    /// The stream's subscriber slot in the group.
    pub slot: u32,
    /// The group of the key range.
    pub group: triomphe::Arc<Group>,
    /// Entries through this revision have already been taken from the group.
    pub(crate) taken_revision: i64,
    /// The stream's watchers on the key range.
    pub watchers: Watchers,
}

const _: () = assert!(size_of::<Subscription>() == 56, "a subscription is seven words, including its inline watcher");

/// Number of groups that a closed stream leaves between yields.
const LEAVE_BATCH_SIZE: usize = 4096;

/// The requested watch ID is already in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DuplicateId;

/// All watchers of a stream.
#[derive(Debug)]
pub(super) struct WatchSet {
    hub: Arc<Hub>,
    /// One subscription per watched range. Its slab key is the subscription ID, which the group and
    /// the inbox call `group_id`.
    pub(crate) subscriptions: Slab<Subscription>,
    subscription_ids: HashMap<KeyRange, u32>,
    /// Maps a watch ID to `(subscription ID, index in the subscription's watchers)`.
    positions: HashMap<i64, (u32, u32)>,
    /// IDs of watchers that the server terminated, for example on compaction. As in etcd, they stay
    /// reserved until the client cancels them.
    terminated: HashSet<i64>,
    /// Next candidate for an auto-assigned ID.
    next_id: i64,
    next_serial: u32,
    /// Number of unsynced watchers.
    unsynced: usize,
    /// Number of watchers for each value of [`Watcher::progress_from`].
    progress_from: BTreeMap<i64, usize>,
}

impl WatchSet {
    /// Creates an empty set whose watchers subscribe through `hub`.
    pub(crate) fn new(hub: Arc<Hub>) -> Self {
        Self {
            hub,
            subscriptions: Slab::new(),
            subscription_ids: HashMap::new(),
            positions: HashMap::new(),
            terminated: HashSet::new(),
            next_id: 0,
            next_serial: 0,
            unsynced: 0,
            progress_from: BTreeMap::new(),
        }
    }

    /// Returns the number of watch IDs in use.
    pub(crate) fn id_count(&self) -> usize {
        self.positions.len() + self.terminated.len()
    }

    /// Returns true if there are no watchers. Terminated IDs do not count.
    pub(crate) fn is_empty(&self) -> bool {
        self.positions.is_empty()
    }

    /// Returns the number of unsynced watchers.
    pub(crate) fn unsynced_count(&self) -> usize {
        self.unsynced
    }

    /// Returns true if every watcher is synced.
    pub(crate) fn is_synced(&self) -> bool {
        self.unsynced == 0
    }

    /// Returns the lowest revision at which progress may be reported to all watchers.
    pub(crate) fn progress_from(&self) -> i64 {
        self.progress_from.last_key_value().map_or(0, |(revision, _)| *revision)
    }

    /// Iterates over all watchers in no particular order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Watcher> {
        self.subscriptions.iter().flat_map(|(_, subscription)| subscription.watchers.iter())
    }

    /// Like [`WatchSet::iter`], with mutable access.
    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Watcher> {
        self.subscriptions.iter_mut().flat_map(|(_, subscription)| subscription.watchers.iter_mut())
    }

    /// Returns the watcher with watch ID `id`.
    pub(crate) fn get(&self, id: i64) -> Option<&Watcher> {
        let (subscription_id, index) = self.position(id)?;
        Some(&self.subscriptions[subscription_id].watchers[index])
    }

    /// Returns a watcher's subscription ID and its index within the subscription.
    pub(crate) fn position(&self, id: i64) -> Option<(usize, usize)> {
        self.positions.get(&id).map(|&(subscription_id, index)| (subscription_id as usize, index as usize))
    }

    /// Returns `requested` if that ID is free. As in etcd, 0 selects the next ID that is neither in
    /// use nor previously auto-assigned.
    pub(crate) fn allocate_id(&mut self, requested: i64) -> Result<i64, DuplicateId> {
        let in_use = |id| self.positions.contains_key(&id) || self.terminated.contains(&id);
        if requested != 0 {
            return if in_use(requested) { Err(DuplicateId) } else { Ok(requested) };
        }
        while in_use(self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        Ok(self.next_id - 1)
    }

    /// Inserts the watcher that `make` builds from a serial number. `make` runs after the stream
    /// has joined the group, so every revision that becomes visible later is delivered.
    pub(crate) fn insert(
        &mut self,
        range: &KeyRange,
        inbox: &Arc<Inbox>,
        make: impl FnOnce(u32) -> Watcher,
    ) -> &Watcher {
        self.next_serial = self.next_serial.wrapping_add(1);
        let serial = self.next_serial;
        let subscription_id = match self.subscription_ids.get(range) {
            Some(&subscription_id) => subscription_id as usize,
            None => {
                let entry = self.subscriptions.vacant_entry();
                let subscription_id = entry.key();
                let (group, slot) = self.hub.join(range, inbox, subscription_id);
                // Clone the group's range so that all streams share its allocation.
                self.subscription_ids.insert(group.range.clone(), subscription_id as u32);
                entry.insert(Subscription { serial, slot, group, taken_revision: 0, watchers: Watchers::default() });
                subscription_id
            }
        };
        let watcher = make(serial);
        let watchers = &mut self.subscriptions[subscription_id].watchers;
        let previous = self.positions.insert(watcher.id, (subscription_id as u32, watchers.len() as u32));
        assert!(previous.is_none(), "watch ID {} was allocated twice", watcher.id);
        self.hub.counters.watchers.fetch_add(1, Ordering::Relaxed);
        if !watcher.synced {
            self.record_unsynced(1);
        }
        *self.progress_from.entry(watcher.progress_from).or_default() += 1;
        let watchers = &mut self.subscriptions[subscription_id].watchers;
        watchers.push(watcher);
        &watchers[watchers.len() - 1]
    }

    /// Removes the watcher, if present, and reserves its ID until the client cancels the watch.
    pub(crate) fn terminate(&mut self, id: i64) {
        self.remove(id);
        self.terminated.insert(id);
    }

    /// Cancels a watch at the client's request and frees its ID. Returns false if the ID is not in
    /// use.
    pub(crate) fn cancel(&mut self, id: i64) -> bool {
        self.terminated.remove(&id) || self.remove(id)
    }

    /// Removes a watcher. Returns false if there is no watcher with this ID.
    fn remove(&mut self, id: i64) -> bool {
        let Some((subscription_id, index)) = self.positions.remove(&id) else { return false };
        let subscription = &mut self.subscriptions[subscription_id as usize];
        let watcher = subscription.watchers.swap_remove(index as usize);
        if let Some(moved) = subscription.watchers.get(index as usize) {
            self.positions.insert(moved.id, (subscription_id, index));
        }
        if subscription.watchers.is_empty() {
            let Subscription { group, slot, .. } = self.subscriptions.remove(subscription_id as usize);
            self.subscription_ids.remove(&group.range);
            self.hub.leave([(group, slot)]);
        }
        self.hub.counters.watchers.fetch_sub(1, Ordering::Relaxed);
        if let Some(count) = self.progress_from.get_mut(&watcher.progress_from) {
            *count -= 1;
            if *count == 0 {
                self.progress_from.remove(&watcher.progress_from);
            }
        }
        if !watcher.synced {
            self.record_synced(1);
        }
        true
    }

    /// Records that `watchers` watchers have become unsynced.
    pub(crate) fn record_unsynced(&mut self, watchers: usize) {
        self.unsynced += watchers;
        self.hub.counters.unsynced.fetch_add(watchers, Ordering::Relaxed);
    }

    /// Records that `watchers` watchers are no longer unsynced.
    pub(crate) fn record_synced(&mut self, watchers: usize) {
        self.unsynced -= watchers;
        self.hub.counters.unsynced.fetch_sub(watchers, Ordering::Relaxed);
    }
}

impl Drop for WatchSet {
    fn drop(&mut self) {
        self.hub.counters.watchers.fetch_sub(self.positions.len(), Ordering::Relaxed);
        self.record_synced(self.unsynced);
        let subscriptions = std::mem::take(&mut self.subscriptions);
        let hub = self.hub.clone();
        let count = subscriptions.len();
        let mut remaining = subscriptions.into_iter().map(|(_, subscription)| (subscription.group, subscription.slot));
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) if count > LEAVE_BATCH_SIZE => drop(task::spawn_on(&runtime, async move {
                loop {
                    let batch: Vec<_> = remaining.by_ref().take(LEAVE_BATCH_SIZE).collect();
                    if batch.is_empty() {
                        break;
                    }
                    hub.leave(batch);
                    // Let other tasks run between batches.
                    tokio::task::yield_now().await;
                }
            })),
            Ok(_) | Err(_) => hub.leave(remaining),
        }
    }
}
