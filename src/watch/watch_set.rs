//! The watchers of one stream: who has which id, and which of them share a group.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use slab::Slab;

use super::group::{Group, Inbox};
use super::hub::Hub;
use super::range_index::KeyRange;
use super::watcher::{Watcher, Watchers};

/// The stream's watchers of one range.
#[derive(Debug)]
pub(super) struct Subscription {
    /// Tells it from an earlier one with the same number.
    pub serial: u32,
    /// The stream's place in the group.
    pub slot: u32,
    pub group: triomphe::Arc<Group>,
    /// Entries up to this revision were taken from the group already.
    pub taken_revision: i64,
    pub watchers: Watchers,
}

const _: () = assert!(size_of::<Subscription>() == 56, "a subscription is seven words, including its inline watcher");

/// Groups that a stream which ends leaves in one turn.
const LEAVE_BATCH_SIZE: usize = 4096;

/// Why a watch id cannot be given.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DuplicateId;

/// All watchers of a stream.
#[derive(Debug)]
pub(super) struct WatchSet {
    hub: Arc<Hub>,
    pub subscriptions: Slab<Subscription>,
    subscription_ids: HashMap<KeyRange, u32>,
    /// From id to (subscription, place among its watchers).
    positions: HashMap<i64, (u32, u32)>,
    /// Ids of watchers that compaction ended and their client has not cancelled: still in use, as in etcd.
    terminated: HashSet<i64>,
    /// The smallest id never chosen by this side.
    next_id: i64,
    next_serial: u32,
    /// Watchers that are not synced.
    unsynced: usize,
    /// How many watchers begin to know of progress at which revision.
    progress_from: BTreeMap<i64, usize>,
}

impl WatchSet {
    pub fn new(hub: Arc<Hub>) -> Self {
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

    /// Ids in use.
    pub fn id_count(&self) -> usize {
        self.positions.len() + self.terminated.len()
    }

    pub fn is_empty(&self) -> bool {
        self.positions.is_empty()
    }

    /// Watchers that read history.
    pub fn unsynced_count(&self) -> usize {
        self.unsynced
    }

    /// Whether no watcher reads history.
    pub fn is_synced(&self) -> bool {
        self.unsynced == 0
    }

    /// The revision before which some watcher cannot be told of progress.
    pub fn progress_from(&self) -> i64 {
        self.progress_from.last_key_value().map_or(0, |(revision, _)| *revision)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Watcher> {
        self.subscriptions.iter().flat_map(|(_, subscription)| subscription.watchers.iter())
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Watcher> {
        self.subscriptions.iter_mut().flat_map(|(_, subscription)| subscription.watchers.iter_mut())
    }

    pub fn get(&self, id: i64) -> Option<&Watcher> {
        let (subscription_id, index) = self.position(id)?;
        Some(&self.subscriptions[subscription_id].watchers[index])
    }

    /// Where a watcher is: its subscription and its place there.
    pub fn position(&self, id: i64) -> Option<(usize, usize)> {
        self.positions.get(&id).map(|&(subscription_id, index)| (subscription_id as usize, index as usize))
    }

    /// Gives the id asked for; for 0 the next one that was never given by itself and is not in use, as etcd counts.
    pub fn allocate_id(&mut self, requested: i64) -> Result<i64, DuplicateId> {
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

    /// Enters a watcher that `make` creates from a serial number. It runs after the group was joined: what the state
    /// shows only then will be told.
    pub fn insert(&mut self, range: &KeyRange, inbox: &Arc<Inbox>, make: impl FnOnce(u32) -> Watcher) -> &Watcher {
        self.next_serial = self.next_serial.wrapping_add(1);
        let serial = self.next_serial;
        let subscription_id = match self.subscription_ids.get(range) {
            Some(&subscription_id) => subscription_id as usize,
            None => {
                let entry = self.subscriptions.vacant_entry();
                let subscription_id = entry.key();
                let (group, slot) = self.hub.join(range, inbox, subscription_id);
                // All streams share the bytes of the group's range.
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

    /// Takes a watcher out, if it was ever in, and keeps its id in use until the client cancels it.
    pub fn terminate(&mut self, id: i64) {
        self.remove(id);
        self.terminated.insert(id);
    }

    /// Frees an id for the client, who cancelled it; false when it is not in use.
    pub fn cancel(&mut self, id: i64) -> bool {
        self.terminated.remove(&id) || self.remove(id)
    }

    /// Takes a watcher out; false when there is none of this id.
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

    /// Notes that a watcher fell behind what its group keeps.
    pub fn record_unsynced(&mut self, watchers: usize) {
        self.unsynced += watchers;
        self.hub.counters.unsynced.fetch_add(watchers, Ordering::Relaxed);
    }

    /// Notes that a watcher needs no history any more.
    pub fn record_synced(&mut self, watchers: usize) {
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
        let mut remaining = subscriptions.into_iter().map(|(_, remaining)| (remaining.group, remaining.slot));
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) if count > LEAVE_BATCH_SIZE => drop(runtime.spawn(async move {
                loop {
                    let batch: Vec<_> = remaining.by_ref().take(LEAVE_BATCH_SIZE).collect();
                    if batch.is_empty() {
                        break;
                    }
                    hub.leave(batch);
                    // Others have their turns between.
                    tokio::task::yield_now().await;
                }
            })),
            Ok(_) | Err(_) => hub.leave(remaining),
        }
    }
}
