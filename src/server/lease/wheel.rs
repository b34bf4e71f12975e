//! The lessor's timing wheel, which buckets IDs by the tick at which they are due. The wheel is
//! independent of leases and clocks.
//!
//! Slots live in an ordered map instead of a ring, so a year-long lease needs no hierarchy of
//! wheels. Only occupied ticks have a slot, and an insert or removal costs one map lookup.

use std::collections::BTreeMap;

/// The location of an ID in the wheel: its tick and its index within that tick's slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Position {
    tick: u64,
    index: usize,
}

/// IDs bucketed by due tick.
#[derive(Default)]
pub(super) struct Wheel {
    /// Invariant: no slot is empty.
    slots: BTreeMap<u64, Vec<i64>>,
}

impl Wheel {
    /// Schedules `id` at `tick`. The ID must not already be in the wheel.
    pub(crate) fn insert(&mut self, id: i64, tick: u64) -> Position {
        let slot = self.slots.entry(tick).or_default();
        slot.push(id);
        Position { tick, index: slot.len() - 1 }
    }

    /// Removes the ID at `position`. Returns the ID that was moved into the gap, if any.
    pub(crate) fn remove(&mut self, position: Position) -> Option<i64> {
        let slot = self.slots.get_mut(&position.tick).expect("a position refers to an existing slot");
        slot.swap_remove(position.index);
        let moved = slot.get(position.index).copied();
        if slot.is_empty() {
            self.slots.remove(&position.tick);
        }
        moved
    }

    /// Removes and returns an ID that is due at or before `tick`, earliest tick first.
    pub(crate) fn pop(&mut self, tick: u64) -> Option<i64> {
        let mut slot = self.slots.first_entry().filter(|slot| *slot.key() <= tick)?;
        // Pop from the end so that the other positions stay valid.
        let id = slot.get_mut().pop();
        if slot.get().is_empty() {
            slot.remove();
        }
        id
    }
}
