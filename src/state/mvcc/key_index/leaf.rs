//! Leaf nodes of the key index: entries in key order, searched by their [heads](super::search).

use std::ops::Range;

use super::block_table::BlockTable;
use super::entries::Entries;
use super::entry::Entry;
use super::search::{common_prefix_len, find, head};
use super::separators::shortest_separator;
use super::stats::{Bounds, EntryStats, Stats, StatsDelta};
use super::versions::{Garbage, Version, Versions};
use crate::base::tunable::Tunable;
use crate::state::event::Revision;
use crate::state::image_codec::{ImageReader, ImageWriter};

/// The most entries per leaf. Tests use small nodes, so that a few keys make a deep tree.
pub const LEAF_MAX: Tunable<usize> = Tunable::new(64, 8);
const _: () = assert!(LEAF_MAX.production() <= u64::BITS as usize, "a leaf has one bit for each entry");

/// Siblings are merged if the result is at most three quarters full, so that the next insert does
/// not split it again.
pub fn merged_leaf_max() -> usize {
    LEAF_MAX.get() / 4 * 3
}

/// The number of entries or children by which a node's capacity grows.
pub const GROWTH_STEP: usize = 8;

/// The most candidate entries among which a version is searched by revision rather than by key.
fn revision_search_max() -> usize {
    LEAF_MAX.get() / 4
}

/// The separator and the right half of a split node.
pub type RightHalf<N> = (Box<[u8]>, N);

/// A leaf node.
#[derive(Debug, Default)]
pub struct Leaf {
    /// The length of a prefix that all keys share.
    pub prefix_len: usize,
    /// `heads[i]` is the head of entry `i`'s key.
    pub heads: Vec<u64>,
    /// The entries in key order.
    pub entries: Entries,
}

impl Leaf {
    /// Creates a leaf from sorted entries.
    pub fn new(entries: Entries) -> Self {
        let prefix_len = match entries.len().checked_sub(1) {
            Some(last) => common_prefix_len(entries.key(0), entries.key(last)),
            None => 0,
        };
        // `heads` and `entries` grow together, so give them the same capacity.
        let mut heads = Vec::with_capacity(entries.capacity());
        heads.extend(entries.records(0..entries.len()).map(|record| head(record.key(), prefix_len)));
        Self { prefix_len, heads, entries }
    }

    /// Writes the leaf, without its records, to an index image.
    pub fn write_to(&self, blocks: &BlockTable, output: &mut ImageWriter<'_>) {
        output.write_varint(self.prefix_len as u64);
        output.write_varint(self.entries.len() as u64);
        self.heads.iter().for_each(|head| output.write_word(*head));
        self.entries.iter(blocks).for_each(|entry| entry.write_to(output));
    }

    /// Reads the output of [`Leaf::write_to`] without touching any record.
    pub fn read_from(input: &mut ImageReader<'_>, blocks: &mut BlockTable) -> Option<Self> {
        let prefix_len = usize::try_from(input.read_varint()?).ok()?;
        let len = input.read_count().filter(|len| *len <= LEAF_MAX.get())?;
        let (mut heads, mut entries) = (Vec::with_capacity(len), Entries::with_capacity(len));
        for _ in 0..len {
            heads.push(input.read_word()?);
        }
        for _ in 0..len {
            entries.push(Versions::read_from(input, blocks)?);
        }
        Some(Self { prefix_len, heads, entries })
    }

    /// Returns `Ok` with the position of `key`, or `Err` with its insertion point.
    #[inline]
    pub fn find(&self, key: &[u8]) -> Result<usize, usize> {
        find(&self.heads, self.prefix_len, |pos| self.entries.key(pos), key)
    }

    /// Returns the only position that can hold the version of `key` written at `revision`.
    ///
    /// This usually reads no record. Comparing keys would read their newest records, and for the
    /// keys of one old blob file those are scattered over all other files.
    pub fn position_of_version(&self, key: &[u8], revision: Revision, blocks: &BlockTable) -> Option<usize> {
        let mut positions = self.candidates(key);
        match positions.len() {
            0 | 1 => positions.next(),
            len if len <= revision_search_max() => {
                positions.find(|pos| self.entries.get(*pos, blocks).written_at(revision).is_some())
            }
            _ => self.find(key).ok(),
        }
    }

    /// Returns the positions whose keys are read when writing `key`. That is all of them if a new
    /// key splits a full leaf.
    pub fn write_candidates(&self, key: &[u8]) -> Range<usize> {
        let key_head = head(key, self.prefix_len);
        let will_split = self.entries.len() == LEAF_MAX.get()
            && self.heads.last() > Some(&key_head)
            && !self.heads.contains(&key_head);
        if will_split { 0..self.entries.len() } else { self.candidates(key) }
    }

    /// Returns the positions whose keys are read when searching for `key`.
    pub fn candidates(&self, key: &[u8]) -> Range<usize> {
        let key_head = head(key, self.prefix_len);
        let first = self.heads.partition_point(|head| *head < key_head).min(self.heads.len().saturating_sub(1));
        // If no head matches, one key is still read to check the shared prefix.
        let equal = self.heads[first..].iter().take_while(|head| **head == key_head).count().max(1);
        first..self.entries.len().min(first + equal)
    }

    /// Returns the smallest key.
    pub fn first_key(&self) -> Option<&[u8]> {
        (!self.entries.is_empty()).then(|| self.entries.key(0))
    }

    /// Returns the largest key.
    pub fn last_key(&self) -> Option<&[u8]> {
        self.entries.len().checked_sub(1).map(|last| self.entries.key(last))
    }

    /// Returns the positions of the entries in `bounds`.
    pub fn positions_in(&self, bounds: Bounds<'_>) -> Range<usize> {
        let pos = |key| self.find(key).unwrap_or_else(|pos| pos);
        let start = bounds.lower.map_or(0, pos);
        let end = bounds.upper.map_or(self.entries.len(), pos);
        start..end.max(start)
    }

    /// Computes the leaf's statistics. `count_changed_at` is 0, because it cannot be derived from
    /// the entries.
    pub fn stats(&self) -> Stats {
        Stats {
            live: u64::from(self.entries.live_bitmap().count_ones()),
            bytes: self.entries.live_bytes(0..self.entries.len()),
            stale: (0..self.entries.len()).filter(|pos| self.entries.is_stale(*pos)).count() as u64,
            count_changed_at: 0,
        }
    }

    /// Adds a version to `key`. `make_version` builds it from the key's existing entry, if any.
    /// Returns the change in statistics and, if the leaf split, its right half.
    pub fn write(
        &mut self,
        key: &[u8],
        blocks: &mut BlockTable,
        make_version: impl FnOnce(Option<Entry<'_>>) -> Version,
    ) -> (StatsDelta, Option<RightHalf<Self>>) {
        match self.find(key) {
            Ok(pos) => {
                let entry = self.entries.get(pos, blocks);
                let before = EntryStats::of(entry);
                let version = make_version(Some(entry));
                self.entries.write(pos, version, blocks);
                (StatsDelta::between(before, self.entries.get(pos, blocks)), None)
            }
            Err(pos) => {
                let version = make_version(None);
                debug_assert_eq!(version.record().key(), key, "the version must belong to the key");
                let delta = StatsDelta::for_new_entry(&version);
                if self.entries.len() < LEAF_MAX.get() {
                    self.insert(pos, version);
                    return (delta, None);
                }
                (delta, Some(self.insert_and_split(pos, version)))
            }
        }
    }

    fn insert(&mut self, pos: usize, version: Version) {
        let (key, len) = (version.record().key(), self.entries.len());
        // A key inserted between two others shares their prefix. A new first or last key may
        // shorten it.
        let shared = match pos {
            _ if len == 0 => key.len(),
            0 => common_prefix_len(self.entries.key(0), key).min(self.prefix_len),
            _ if pos == len => common_prefix_len(self.entries.key(pos - 1), key).min(self.prefix_len),
            _ => self.prefix_len,
        };
        if shared != self.prefix_len {
            self.prefix_len = shared;
            for (slot, record) in self.heads.iter_mut().zip(self.entries.records(0..len)) {
                *slot = head(record.key(), shared);
            }
        }
        if len == self.entries.capacity() {
            let additional = GROWTH_STEP.min(LEAF_MAX.get() - len);
            self.heads.reserve_exact(additional);
            self.entries.reserve_exact(additional);
        }
        self.heads.insert(pos, head(key, shared));
        self.entries.insert(pos, version);
    }

    /// Inserts into a full leaf and returns the right half. Sequential inserts split at the
    /// insertion point rather than in the middle, so that they leave full leaves even when other
    /// keys sort after them.
    fn insert_and_split(&mut self, pos: usize, version: Version) -> RightHalf<Self> {
        let middle = self.entries.len() / 2;
        let mut right = Self::default();
        if pos == self.entries.len() {
            right.insert(0, version);
        } else {
            let is_sequential = pos > middle && self.is_latest_insert(pos - 1);
            right = Self::new(self.entries.split_off(if is_sequential { pos } else { middle }));
            *self = Self::new(std::mem::take(&mut self.entries));
            if pos < middle || is_sequential {
                self.insert(pos, version);
            } else {
                right.insert(pos - middle, version);
            }
        }
        let separator = shortest_separator(self.last_key().unwrap_or_default(), right.entries.key(0)).into();
        (separator, right)
    }

    /// Returns true if the most recent write to this leaf created the key at `pos`. An update does
    /// not count, because a hot key is no sign of sequential inserts.
    fn is_latest_insert(&self, pos: usize) -> bool {
        let newest = self.entries.newest(pos).revision();
        (0..self.entries.len()).all(|other| self.entries.newest(other).revision() <= newest)
            && self.entries.record(pos).version() == 1
    }

    /// Compacts every entry; see [`Versions::compact`].
    pub fn compact(&mut self, at_rev: i64, blocks: &mut BlockTable, garbage: &mut Garbage) {
        let kept = self.entries.compact(at_rev, blocks, garbage);
        let mut heads = Vec::with_capacity(self.entries.capacity());
        heads.extend(self.heads.iter().enumerate().filter(|(pos, _)| kept >> pos & 1 == 1).map(|(_, head)| *head));
        self.heads = heads;
    }
}

/// A leaf is only cloned when it is modified while a view shares it.
impl Clone for Leaf {
    fn clone(&self) -> Self {
        self.entries.prefetch_heap_records(0..self.entries.len());
        Self { prefix_len: self.prefix_len, heads: self.heads.clone(), entries: self.entries.clone() }
    }
}
