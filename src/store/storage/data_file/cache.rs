//! A bounded cache with CLOCK eviction, for blocks, dictionaries and open files.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;

/// Values with a total weight of at most `capacity`.
pub(super) struct Cache<K, V> {
    slots: HashMap<K, Slot<V>>,
    /// The keys of `slots`, with the next candidate for eviction first.
    clock: VecDeque<K>,
    weight: usize,
    capacity: usize,
}

struct Slot<V> {
    value: V,
    weight: usize,
    was_used: bool,
}

impl<K: Copy + Eq + Hash, V: Clone> Cache<K, V> {
    pub(crate) fn new(capacity: usize) -> Self {
        Self { slots: HashMap::new(), clock: VecDeque::new(), weight: 0, capacity }
    }

    /// Evicts values until their weight is at most `capacity`, and keeps it there.
    pub(crate) fn set_capacity(&mut self, capacity: usize) {
        self.capacity = capacity;
        while self.weight > capacity {
            self.evict();
        }
    }

    pub(crate) fn capacity(&self) -> usize {
        self.capacity
    }

    pub(crate) fn weight(&self) -> usize {
        self.weight
    }

    pub(crate) fn get(&mut self, key: K) -> Option<V> {
        let slot = self.slots.get_mut(&key)?;
        slot.was_used = true;
        Some(slot.value.clone())
    }

    /// Adds or replaces a value, unless it exceeds the whole capacity.
    pub(crate) fn insert(&mut self, key: K, value: V, weight: usize) {
        if weight > self.capacity {
            return;
        }
        while self.weight + weight > self.capacity {
            self.evict();
        }
        match self.slots.insert(key, Slot { value, weight, was_used: false }) {
            Some(replaced) => self.weight -= replaced.weight,
            None => self.clock.push_back(key),
        }
        self.weight += weight;
        debug_assert!(self.weight <= self.capacity, "the cache stays within its capacity");
        debug_assert_eq!(self.clock.len(), self.slots.len(), "the clock holds the keys of the slots");
    }

    /// Evicts one value, if there is any.
    pub(crate) fn evict(&mut self) {
        while let Some(key) = self.clock.pop_front() {
            let slot = self.slots.get_mut(&key).expect("the clock holds the keys of the slots");
            if !std::mem::take(&mut slot.was_used) {
                self.weight -= slot.weight;
                self.slots.remove(&key);
                return;
            }
            self.clock.push_back(key);
        }
    }

    /// Removes a value, in time proportional to the size of the cache.
    pub(crate) fn remove(&mut self, key: K) -> Option<V> {
        let slot = self.slots.remove(&key)?;
        self.clock.retain(|other| *other != key);
        self.weight -= slot.weight;
        Some(slot.value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicts_unused_values_to_stay_within_its_capacity() {
        let mut cache = Cache::new(10);
        for key in 0..100 {
            cache.insert(key, key, 3);
            assert_eq!(cache.get(0), Some(0));
            assert!(cache.weight() <= 10);
        }
        cache.insert(100, 100, 11);
        assert_eq!([1, 99, 100].map(|key| cache.get(key)), [None, Some(99), None]);
        assert_eq!((cache.remove(0), cache.weight()), (Some(0), 6));
        cache.insert(99, 0, 1);
        assert_eq!((cache.get(99), cache.weight()), (Some(0), 4));
        cache.insert(99, 99, 3);
        for (capacity, weight) in [(4, 3), (10, 9)] {
            cache.set_capacity(capacity);
            assert!(cache.weight() <= weight);
            (0..10).for_each(|key| cache.insert(key, key, 3));
            assert_eq!(cache.weight(), weight);
        }
    }
}
