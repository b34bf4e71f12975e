//! The tombstones of a leaf, as bitmaps. A tombstone's version follows from its key and its revision,
//! and a delete numbers its keys in order. Deleting a range therefore adds one run to each leaf, and
//! leaves the stored versions alone, so that the index before and after it shares them.

use kelson_base::proto::Revision;

use super::sparse::{is_bit_set, mask, with_gap};

/// The entries of a leaf whose newest stored version is followed by a tombstone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tombstones(Box<[Run]>);

/// Entries that one revision deleted with consecutive sub-revisions, in key order.
#[derive(Clone, Copy, Debug)]
struct Run {
    /// Invariant: not zero, and disjoint from the other runs.
    positions: u64,
    first: Revision,
}

impl Run {
    /// Returns the revision that entry `pos` has, or would have, in this run.
    fn revision_at(&self, pos: usize) -> Revision {
        let rank = (self.positions & mask(0..pos)).count_ones();
        Revision { main: self.first.main, sub: self.first.sub + i64::from(rank) }
    }
}

impl Tombstones {
    /// Returns the heap memory used.
    pub(crate) fn bytes(&self) -> usize {
        size_of_val(&*self.0)
    }

    /// Returns the revision of the tombstone of entry `pos`.
    #[inline]
    pub(crate) fn get(&self, pos: usize) -> Option<Revision> {
        self.0.iter().find(|run| is_bit_set(run.positions, pos)).map(|run| run.revision_at(pos))
    }

    /// Adds a tombstone to entry `pos`, which must have none.
    pub(crate) fn insert(&mut self, pos: usize, revision: Revision) {
        debug_assert_eq!(self.get(pos), None);
        match self.0.iter_mut().rfind(|run| run.positions >> pos == 0 && run.revision_at(pos) == revision) {
            Some(run) => run.positions |= 1 << pos,
            None => self.0 = [&self.0[..], &[Run { positions: 1 << pos, first: revision }]].concat().into(),
        }
    }

    /// Removes the tombstone of entry `pos`, if it has one.
    pub(crate) fn remove(&mut self, pos: usize) {
        let Some(index) = self.0.iter().position(|run| is_bit_set(run.positions, pos)) else { return };
        let run = self.0[index];
        let below = Run { positions: run.positions & mask(0..pos), ..run };
        let above = Run { positions: run.positions & !mask(0..pos + 1), first: run.revision_at(pos + 1) };
        match (below.positions, above.positions) {
            (0, 0) => self.0 = [&self.0[..index], &self.0[index + 1..]].concat().into(),
            (0, _) => self.0[index] = above,
            (_, 0) => self.0[index] = below,
            _ => self.0 = [&self.0[..index], &[below, above], &self.0[index + 1..]].concat().into(),
        }
    }

    /// Shifts the entries from `pos` on up by one position.
    pub(crate) fn insert_gap(&mut self, pos: usize) {
        for run in &mut self.0 {
            debug_assert_ne!(run.positions, 0, "no run is empty");
            run.positions = with_gap(run.positions, pos);
        }
    }
}
