//! A leaf: entries in key order, found by their heads.

use std::ops::Range;

use super::blob_table::Blocks;
use super::entries::Entries;
use super::entry::Entry;
use super::search::{find, head, shared_prefix};
use super::separators::separator;
use super::stats::{Bounds, Delta, Share, Stats};
use super::versions::{Garbage, Version, Versions};
use crate::state::mvcc::event::Revision;
use crate::state::mvcc::image_codec::{Input, Output};

/// Entries of a leaf at most. Tests take small nodes, so that a few keys make a high tree.
pub const LEAF_MAX: usize = if cfg!(test) { 8 } else { 64 };
const _: () = assert!(LEAF_MAX <= u64::BITS as usize, "a leaf has one bit for each entry");

/// Neighbours are merged when together they fill no more than three quarters of a leaf, so that the next insert does not
/// split it again.
pub const MERGED_LEAF_MAX: usize = LEAF_MAX / 4 * 3;

/// Entries, or children, by which a node's memory grows.
pub const GROWTH: usize = 8;

/// Among no more entries than these a version is sought by its revision.
const SOUGHT_BY_REVISION_MAX: usize = LEAF_MAX / 4;

/// The right half of a node that was split, after the separator before it.
pub type Half<N> = (Box<[u8]>, N);

/// Entries in key order.
#[derive(Debug, Default)]
pub struct Leaf {
    /// Bytes that all keys share.
    pub skip: usize,
    /// `heads[i]` belongs to entry `i`.
    pub heads: Vec<u64>,
    /// By key.
    pub entries: Entries,
}

impl Leaf {
    /// Of sorted entries.
    pub fn new(entries: Entries) -> Self {
        let skip = match entries.len().checked_sub(1) {
            Some(last) => shared_prefix(entries.key(0), entries.key(last)),
            None => 0,
        };
        // Both grow together.
        let mut heads = Vec::with_capacity(entries.capacity());
        heads.extend(entries.records(0..entries.len()).map(|record| head(record.key(), skip)));
        Self { skip, heads, entries }
    }

    /// Writes it without its records.
    pub fn write_to(&self, blocks: &Blocks, output: &mut Output<'_>) {
        output.number(self.skip as u64);
        output.number(self.entries.len() as u64);
        self.heads.iter().for_each(|head| output.word(*head));
        self.entries.iter(blocks).for_each(|entry| entry.write_to(output));
    }

    /// The leaf that was written; no record is looked at.
    pub fn read_from(input: &mut Input<'_>, blocks: &mut Blocks) -> Option<Self> {
        let skip = usize::try_from(input.number()?).ok()?;
        let len = input.count().filter(|len| *len <= LEAF_MAX)?;
        let (mut heads, mut entries) = (Vec::with_capacity(len), Entries::with_capacity(len));
        for _ in 0..len {
            heads.push(input.word()?);
        }
        for _ in 0..len {
            entries.push(Versions::read_from(input, blocks)?);
        }
        Some(Self { skip, heads, entries })
    }

    /// `Ok` with the place of a key, or `Err` with the place it would take.
    #[inline]
    pub fn find(&self, key: &[u8]) -> Result<usize, usize> {
        find(&self.heads, self.skip, |at| self.entries.key(at), key)
    }

    /// The only place that may have what was written to a key at a revision. Mostly no record is looked at: the newest ones of all the
    /// keys in an old volume lie in all the others.
    pub fn place_of_written(&self, key: &[u8], revision: Revision, blocks: &Blocks) -> Option<usize> {
        let mut places = self.compared(key);
        match places.len() {
            0 | 1 => places.next(),
            len if len <= SOUGHT_BY_REVISION_MAX => {
                places.find(|at| self.entries.get(*at, blocks).written_at(revision).is_some())
            }
            _ => self.find(key).ok(),
        }
    }

    /// Places of the entries whose keys are looked at to write this one: all, where a new key splits a full leaf.
    pub fn compared_to_write(&self, key: &[u8]) -> Range<usize> {
        let wanted = head(key, self.skip);
        let is_split =
            self.entries.len() == LEAF_MAX && self.heads.last() > Some(&wanted) && !self.heads.contains(&wanted);
        if is_split { 0..self.entries.len() } else { self.compared(key) }
    }

    /// Places of the entries whose keys are looked at to find this one.
    pub fn compared(&self, key: &[u8]) -> Range<usize> {
        let wanted = head(key, self.skip);
        let first = self.heads.partition_point(|head| *head < wanted).min(self.heads.len().saturating_sub(1));
        // Without an equal head, one key shows whether this one shares the prefix.
        let equal = self.heads[first..].iter().take_while(|head| **head == wanted).count().max(1);
        first..self.entries.len().min(first + equal)
    }

    /// Its first key.
    pub fn first_key(&self) -> Option<&[u8]> {
        (!self.entries.is_empty()).then(|| self.entries.key(0))
    }

    /// Its last key.
    pub fn last_key(&self) -> Option<&[u8]> {
        self.entries.len().checked_sub(1).map(|last| self.entries.key(last))
    }

    /// Places of the entries in `bounds`.
    pub fn within(&self, bounds: Bounds<'_>) -> Range<usize> {
        let place = |key| self.find(key).unwrap_or_else(|place| place);
        let start = bounds.lower.map_or(0, place);
        let end = bounds.upper.map_or(self.entries.len(), place);
        start..end.max(start)
    }

    /// Exact, but for `reshaped`, which entries do not tell.
    pub fn stats(&self) -> Stats {
        Stats {
            live: u64::from(self.entries.live().count_ones()),
            bytes: self.entries.live_bytes(0..self.entries.len()),
            stale: (0..self.entries.len()).filter(|at| self.entries.is_stale(*at)).count() as u64,
            reshaped: 0,
        }
    }

    /// Gives a key the version that `make` makes of its entry so far; may split the leaf.
    pub fn write(
        &mut self,
        key: &[u8],
        blocks: &mut Blocks,
        make: impl FnOnce(Option<Entry<'_>>) -> Version,
    ) -> (Delta, Option<Half<Self>>) {
        match self.find(key) {
            Ok(at) => {
                let entry = self.entries.get(at, blocks);
                let before = Share::of(entry);
                let version = make(Some(entry));
                self.entries.write(at, version, blocks);
                (Delta::between(before, self.entries.get(at, blocks)), None)
            }
            Err(at) => {
                let version = make(None);
                debug_assert_eq!(version.record().key(), key, "the version is of the key");
                let delta = Delta::of_first(&version);
                if self.entries.len() < LEAF_MAX {
                    self.insert(at, version);
                    return (delta, None);
                }
                (delta, Some(self.insert_and_split(at, version)))
            }
        }
    }

    fn insert(&mut self, at: usize, version: Version) {
        let (key, len) = (version.record().key(), self.entries.len());
        // Between two keys that share the prefix a key shares it too; at the ends it may share less.
        let shared = match at {
            _ if len == 0 => key.len(),
            0 => shared_prefix(self.entries.key(0), key).min(self.skip),
            _ if at == len => shared_prefix(self.entries.key(at - 1), key).min(self.skip),
            _ => self.skip,
        };
        if shared != self.skip {
            self.skip = shared;
            for (head_of, record) in self.heads.iter_mut().zip(self.entries.records(0..len)) {
                *head_of = head(record.key(), shared);
            }
        }
        if len == self.entries.capacity() {
            let more = GROWTH.min(LEAF_MAX - len);
            self.heads.reserve_exact(more);
            self.entries.reserve_exact(more);
        }
        self.heads.insert(at, head(key, shared));
        self.entries.insert(at, version);
    }

    /// Inserts into a full leaf; moves the right half out. Keys that come in order leave full leaves behind them, also where others lie
    /// behind theirs: then it is split where they come.
    fn insert_and_split(&mut self, at: usize, version: Version) -> Half<Self> {
        let middle = self.entries.len() / 2;
        let mut right = Self::default();
        if at == self.entries.len() {
            right.insert(0, version);
        } else {
            let is_in_order = at > middle && self.came_last(at - 1);
            right = Self::new(self.entries.split_off(if is_in_order { at } else { middle }));
            *self = Self::new(std::mem::take(&mut self.entries));
            if at < middle || is_in_order {
                self.insert(at, version);
            } else {
                right.insert(at - middle, version);
            }
        }
        let separator = separator(self.last_key().unwrap_or_default(), right.entries.key(0)).into();
        (separator, right)
    }

    /// Whether the key at `at` was created by the last write here. One that is written again and again says nothing of those behind it.
    fn came_last(&self, at: usize) -> bool {
        let newest = self.entries.newest(at).revision();
        (0..self.entries.len()).all(|other| self.entries.newest(other).revision() <= newest)
            && self.entries.record(at).version() == 1
    }

    /// Compacts every entry; see [`Versions::compact`].
    pub fn compact(&mut self, at: i64, blocks: &mut Blocks, garbage: &mut Garbage) {
        let kept = self.entries.compact(at, blocks, garbage);
        let mut heads = Vec::with_capacity(self.entries.capacity());
        heads.extend(self.heads.iter().enumerate().filter(|(place, _)| kept >> place & 1 == 1).map(|(_, head)| *head));
        self.heads = heads;
    }
}

/// Copied only while a view holds it.
impl Clone for Leaf {
    fn clone(&self) -> Self {
        self.entries.fetch_alone(0..self.entries.len());
        Self { skip: self.skip, heads: self.heads.clone(), entries: self.entries.clone() }
    }
}
