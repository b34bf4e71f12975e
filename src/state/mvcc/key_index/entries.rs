//! The entries of a leaf, in as few bytes as most of them need: one version. What only some have beside that lies apart.

use std::ops::Range;

use super::blob_table::BlockTable;
use super::list::List;
use super::packed::PackedVersions;
use super::prefetch::prefetch_records;
use super::sparse::{SparseArray, bits_from, is_bit_set, mask, take_exact, with_gap};
use super::versions::{Garbage, PACKED_UNDER_LOCK_MAX, Version, VersionRef, Versions, pack_flushed};
use crate::proto::Record;
use crate::state::mvcc::event::Revision;

/// While a key has further versions on the heap, so many of those that were put away are packed at a time.
const PACK_BATCH: usize = if cfg!(test) { 2 } else { 8 };

/// In key order; at most 64, for each has one bit in a word. Where `blocks` are asked for, they are those of the index.
#[derive(Clone, Debug, Default)]
pub struct Entries {
    newest: Vec<NewestVersion>,
    /// Bit `i` says whether entry `i` exists at the newest revision, so that counting need not look at entries.
    live: u64,
    /// None is empty.
    overflow: SparseArray<Overflow>,
    /// The oldest versions. None is empty.
    packed: SparseArray<PackedVersions>,
}

/// The newest version of a key. Whether it is a tombstone is said by `live`.
#[derive(Clone, Debug)]
struct NewestVersion {
    record: Record,
    packed_revision: PackedRevision,
}

/// A main revision; or, negated bit by bit, one with a sub-revision in its lowest bits. Whoever loads a store does it in transactions.
#[derive(Clone, Copy, Debug)]
struct PackedRevision(i64);

const SUB_BITS: u32 = 16;

impl PackedRevision {
    /// With the sub-revision if there is no room for it here, else with 0.
    fn new(main: i64, sub: u32) -> (Self, u32) {
        debug_assert!(main >= 0, "main revision {main}");
        let fits = sub != 0 && sub >> SUB_BITS == 0 && main <= i64::MAX >> SUB_BITS;
        if fits { (Self(!(main << SUB_BITS | i64::from(sub))), 0) } else { (Self(main), sub) }
    }

    /// Main revision and sub-revision, given what [`When::new`] had left of the latter.
    #[inline]
    fn unpack(self, overflow_sub: u32) -> (i64, u32) {
        if self.0 < 0 { (!self.0 >> SUB_BITS, !self.0 as u32 & ((1 << SUB_BITS) - 1)) } else { (self.0, overflow_sub) }
    }
}

const _: () = assert!(size_of::<NewestVersion>() == 24, "must stay small: there is one per key");

/// What else belongs to an entry.
#[derive(Clone, Debug, Default)]
struct Overflow {
    /// Between the packed versions and the newest. Unless there is none, the record of at least one lies on the heap, or they
    /// were more than are packed at a time.
    loose: List<Version>,
    /// Sub-revision of the newest version, where [`When`] does not have it.
    sub: u32,
    /// Whether the oldest of them was left on the heap while a later one was put away, as a compaction may bring about. Until it goes
    /// there is nothing to pack, and to look would cost a step for each block of the list. So it is done once a block; also while
    /// those that waited behind it are worked off.
    is_blocked: bool,
}

impl Overflow {
    fn is_empty(&self) -> bool {
        self.loose.is_empty() && self.sub == 0
    }
}

impl Entries {
    /// None, with room for so many.
    pub fn with_capacity(len: usize) -> Self {
        Self { newest: Vec::with_capacity(len), ..Self::default() }
    }

    /// How many there are.
    #[inline]
    pub fn len(&self) -> usize {
        self.newest.len()
    }

    /// Whether there is none.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.newest.is_empty()
    }

    /// For how many there is room.
    #[inline]
    pub fn capacity(&self) -> usize {
        self.newest.capacity()
    }

    /// Makes room for so many more, and for no others.
    pub fn reserve_exact(&mut self, additional: usize) {
        self.newest.reserve_exact(additional);
    }

    /// What they take in memory, but for records and for older versions that lie elsewhere.
    pub fn bytes(&self) -> usize {
        self.newest.capacity() * size_of::<NewestVersion>() + self.overflow.bytes() + self.packed.bytes()
    }

    /// One bit for each, set if it exists at the newest revision.
    #[inline]
    pub fn live_bitmap(&self) -> u64 {
        self.live
    }

    /// The key of one.
    #[inline]
    pub fn key(&self, pos: usize) -> &[u8] {
        self.newest[pos].record.key()
    }

    /// The newest record of one.
    #[inline]
    pub fn record(&self, pos: usize) -> &Record {
        &self.newest[pos].record
    }

    /// Its main revision.
    #[inline]
    pub fn main_revision(&self, pos: usize) -> i64 {
        self.newest[pos].packed_revision.unpack(0).0
    }

    /// Whether it is no tombstone.
    #[inline]
    pub fn is_live(&self, pos: usize) -> bool {
        is_bit_set(self.live, pos)
    }

    /// The newest version of one.
    #[inline]
    pub fn newest(&self, pos: usize) -> VersionRef<'_> {
        let NewestVersion { record, packed_revision } = &self.newest[pos];
        let (main, sub) = packed_revision.unpack(self.overflow.get(pos).map_or(0, |overflow| overflow.sub));
        VersionRef::new(record, main, sub, !self.is_live(pos))
    }

    /// Its loose versions, if there are any.
    #[inline]
    pub fn loose(&self, pos: usize) -> Option<&List<Version>> {
        self.overflow.get(pos).map(|overflow| &overflow.loose).filter(|loose| !loose.is_empty())
    }

    /// Its packed versions, if there are any.
    #[inline]
    pub fn packed(&self, pos: usize) -> Option<&PackedVersions> {
        self.packed.get(pos)
    }

    /// Whether compaction may have something to do with one.
    #[inline]
    pub fn is_stale(&self, pos: usize) -> bool {
        is_bit_set(!self.live | self.packed.bits(), pos) || self.loose(pos).is_some()
    }

    /// Bytes of the newest records of those at `places` that exist.
    pub fn live_bytes(&self, positions: Range<usize>) -> u64 {
        positions.filter(|pos| self.is_live(*pos)).map(|pos| self.record(pos).size() as u64).sum()
    }

    /// The newest records of those at `places`.
    pub fn records(&self, positions: Range<usize>) -> impl Iterator<Item = &Record> + Clone {
        self.newest[positions].iter().map(|newest| &newest.record)
    }

    /// Fetches those of these records that lie alone, which have their count of references beside them.
    pub fn prefetch_heap_records(&self, positions: Range<usize>) {
        prefetch_records(self.records(positions).filter(|record| record.block().is_none()));
    }

    /// Adds a key with one version before what is at `at` now.
    pub fn insert(&mut self, pos: usize, version: Version) {
        let Version { record, main, sub, tombstone } = version;
        let (packed_revision, sub) = PackedRevision::new(main, sub);
        self.newest.insert(pos, NewestVersion { record, packed_revision });
        self.live = with_gap(self.live, pos) | u64::from(!tombstone) << pos;
        self.overflow.insert_gap(pos);
        self.packed.insert_gap(pos);
        if sub != 0 {
            self.overflow.get_or_default(pos).sub = sub;
        }
    }

    /// Adds a key behind all others.
    pub fn push(&mut self, versions: Versions) {
        let Versions { newest: Version { record, main, sub, tombstone }, loose, packed } = versions;
        let pos = self.len();
        let (packed_revision, sub) = PackedRevision::new(main, sub);
        self.newest.push(NewestVersion { record, packed_revision });
        self.live |= u64::from(!tombstone) << pos;
        if sub != 0 || !loose.is_empty() {
            *self.overflow.get_or_default(pos) = Overflow { loose, sub, is_blocked: false };
        }
        if !packed.is_empty() {
            *self.packed.get_or_default(pos) = packed;
        }
    }

    /// Adds the keys of a leaf that lies behind this one.
    pub fn append(&mut self, other: Self) {
        self.newest.reserve_exact(other.len());
        other.into_versions().for_each(|versions| self.push(versions));
    }

    /// Gives a key its newest version.
    pub fn write(&mut self, pos: usize, version: Version, blocks: &mut BlockTable) {
        debug_assert!(version.revision() > self.newest(pos).revision(), "{version:?} follows {:?}", self.record(pos));
        let Version { record, main, sub, tombstone } = version;
        let was_tombstone = !self.is_live(pos);
        self.live = self.live & !(1 << pos) | u64::from(!tombstone) << pos;
        let (packed_revision, overflow_sub) = PackedRevision::new(main, sub);
        let NewestVersion { record, packed_revision } =
            std::mem::replace(&mut self.newest[pos], NewestVersion { record, packed_revision });
        let (main, sub) =
            packed_revision.unpack(self.overflow.get_mut(pos).map_or(0, |overflow| std::mem::take(&mut overflow.sub)));
        let superseded = Version { record, main, sub, tombstone: was_tombstone };
        match if self.loose(pos).is_none() { superseded.pack(blocks) } else { None } {
            Some(item) => self.packed.get_or_default(pos).extend([item]),
            None => self.overflow.get_or_default(pos).loose.push(superseded),
        }
        if overflow_sub != 0 {
            self.overflow.get_or_default(pos).sub = overflow_sub;
        }
        self.overflow.remove_if(pos, Overflow::is_empty);
    }

    /// Lets the version of a key that was written at `revision` be read from a block where the same bytes lie. Returns the record
    /// that is of no more use: the one that it had, or this one if there is no such version.
    pub fn relocate(&mut self, pos: usize, revision: Revision, record: Record, blocks: &mut BlockTable) -> Record {
        if self.newest(pos).revision() == revision {
            return replace_record(&mut self.newest[pos].record, record);
        }
        let is_old = |version: &Version| version.revision() <= revision;
        let Some(Overflow { loose, is_blocked, .. }) = self.overflow.get_mut(pos) else {
            return self.relocate_packed(pos, revision, record, blocks);
        };
        let Some((versions, offset)) = loose.find_newest_mut(is_old) else {
            return self.relocate_packed(pos, revision, record, blocks);
        };
        if versions[offset].revision() != revision {
            return record;
        }
        let old = replace_record(&mut versions[offset].record, record);
        // It may wait only for one whose turn is still to come.
        let can_defer = versions.get(offset + 1).is_some_and(|next| next.record.block().is_none());
        let is_due = if *is_blocked { offset == 0 } else { !can_defer || (offset + 1).is_multiple_of(PACK_BATCH) };
        if is_due {
            pack_flushed(loose, self.packed.get_or_default(pos), blocks, PACKED_UNDER_LOCK_MAX);
            *is_blocked = loose.find_newest(is_old).is_some();
            self.packed.remove_if(pos, PackedVersions::is_empty);
            self.overflow.remove_if(pos, Overflow::is_empty);
        }
        old
    }

    fn relocate_packed(&mut self, pos: usize, revision: Revision, record: Record, blocks: &mut BlockTable) -> Record {
        let Some(packed) = self.packed.get_mut(pos) else { return record };
        let found = packed.find_newest(|other| other <= revision).filter(|item| item.revision() == revision);
        let Some(found) = found else { return record };
        let mut version =
            Version::new(VersionRef::unpack(found, blocks).record().into_owned(), revision, found.tombstone);
        let old = replace_record(&mut version.record, record);
        let replaced = packed.replace(version.pack(blocks).expect("a relocated record is stored in a block"));
        assert_eq!(replaced, Some(found), "the version was found above");
        old
    }

    /// Takes out those from `at` on.
    pub fn split_off(&mut self, pos: usize) -> Self {
        let (overflow, packed) = (self.overflow.split_off(pos), self.packed.split_off(pos));
        let right = Self { newest: self.newest.split_off(pos), live: bits_from(self.live, pos), overflow, packed };
        self.live &= mask(0..pos);
        self.newest = take_exact(&mut self.newest);
        right
    }

    /// Compacts each; see [`Versions::compact`]. Returns one bit for each that there was, set if it is still there.
    pub fn compact(&mut self, at_rev: i64, blocks: &mut BlockTable, garbage: &mut Garbage) -> u64 {
        let old = std::mem::take(self);
        let removed = (0..old.len()).filter(|pos| old.newest(*pos).is_tombstone_before(at_rev)).count();
        self.newest.reserve_exact(old.len() - removed);
        let mut kept = 0;
        for (pos, mut versions) in old.into_versions().enumerate() {
            if versions.compact(at_rev, blocks, garbage) {
                garbage.add_removed(versions);
            } else {
                kept |= 1 << pos;
                self.push(versions);
            }
        }
        kept
    }

    fn into_versions(self) -> impl Iterator<Item = Versions> {
        let Self { newest, live, overflow, packed } = self;
        let parts = newest.into_iter().zip(overflow.into_dense().zip(packed.into_dense())).enumerate();
        parts.map(move |(pos, (NewestVersion { record, packed_revision }, (Overflow { loose, sub, .. }, packed)))| {
            let (main, sub) = packed_revision.unpack(sub);
            Versions { newest: Version { record, main, sub, tombstone: !is_bit_set(live, pos) }, loose, packed }
        })
    }

    /// Asserts what holds of them.
    #[cfg(test)]
    pub fn check_invariants(&self) {
        assert!(self.newest.is_sorted_by(|a, b| a.record.key() < b.record.key()));
        assert_eq!(
            (self.live | self.overflow.bits() | self.packed.bits()) & !mask(0..self.len()),
            0,
            "bits are set beyond the last entry"
        );
        for pos in 0..self.len() {
            assert!(
                !self.overflow.get(pos).is_some_and(Overflow::is_empty)
                    && !self.packed(pos).is_some_and(PackedVersions::is_empty)
            );
            let has_heap_record = |loose: &List<Version>| loose.iter().any(|version| version.record.block().is_none());
            assert!(self.loose(pos).is_none_or(has_heap_record), "flushed versions will never be packed");
        }
    }
}

/// Puts the same record from elsewhere in a record's place; returns the one that was there.
fn replace_record(slot: &mut Record, record: Record) -> Record {
    // Not its value, which may have to be read from a disk, while everybody waits.
    debug_assert_eq!((slot.key(), slot.size()), (record.key(), record.size()), "a relocated record must be identical");
    #[cfg(test)]
    assert_eq!(*slot, record, "a relocated record must be identical");
    std::mem::replace(slot, record)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::state::mvcc::key_index::Entry;
    use crate::state::mvcc::key_index::tests::copy_to_block;

    /// More than nodes have in tests: as many as there are bits.
    const KEYS: usize = 64;

    /// Revisions of a key's versions, newest first, and whether each is a tombstone.
    type VersionLog = Vec<(Revision, bool)>;

    fn key_bytes(key: usize) -> Vec<u8> {
        format!("{key:02}").into_bytes()
    }

    fn version(key: usize, revision: Revision, tombstone: bool) -> Version {
        Version::new(Record::tombstone(&key_bytes(key), revision.main), revision, tombstone)
    }

    fn history_of(entry: Entry<'_>) -> VersionLog {
        entry.versions().map(|version| (version.revision(), version.is_tombstone())).collect()
    }

    fn is_same(a: &Record, b: &Record) -> bool {
        std::ptr::eq(a.unverified_bytes(), b.unverified_bytes())
    }

    /// What compaction is to leave of a key.
    fn compact(history: &mut VersionLog, at_rev: i64) {
        if let Some(survivor) = history.iter().position(|(revision, _)| revision.main <= at_rev) {
            let (revision, tombstone) = history[survivor];
            history.truncate(if tombstone && revision.main < at_rev { survivor } else { survivor + 1 });
        }
    }

    #[test]
    fn small_sub_revision_uses_no_extra_memory() {
        let bytes = |sub| {
            let mut entries = Entries::default();
            entries.insert(0, version(0, Revision { main: 9, sub }, false));
            entries.bytes()
        };
        assert_eq!([bytes(1), bytes(65_535)], [bytes(0); 2]);
    }

    #[test]
    fn blocked_versions_are_packed_once_the_blocker_is_flushed() {
        let (mut entries, mut blocks) = (Entries::default(), BlockTable::default());
        let version_at = |main| version(0, Revision { main, sub: 0 }, false);
        entries.insert(0, version_at(1));
        (2..=40).for_each(|main| entries.write(0, version_at(main), &mut blocks));
        let mut relocate = |entries: &mut Entries, main| {
            entries.relocate(0, Revision { main, sub: 0 }, copy_to_block(version_at(main).record()), &mut blocks);
            entries.check_invariants();
        };
        (1..=40).filter(|main| *main != 4).for_each(|main| relocate(&mut entries, main));
        assert!(
            entries.overflow.get(0).is_some_and(|overflow| overflow.is_blocked && overflow.loose.iter().count() == 36)
        );
        relocate(&mut entries, 4);
        assert!(entries.loose(0).is_none());
        assert_eq!(history_of(entries.get(0, &blocks)).len(), 40);
    }

    #[test]
    fn large_backlog_is_packed_incrementally() {
        const BLOCKED: i64 = 4 * PACKED_UNDER_LOCK_MAX as i64;
        let (mut entries, mut blocks) = (Entries::default(), BlockTable::default());
        let version_at = |main| version(0, Revision { main, sub: 0 }, false);
        entries.insert(0, version_at(1));
        (2..=3 * BLOCKED).for_each(|main| entries.write(0, version_at(main), &mut blocks));
        let loose = |entries: &Entries| entries.loose(0).map_or(0, |loose| loose.iter().count());
        for main in (2..=BLOCKED).chain([1]).chain(BLOCKED + 1..=3 * BLOCKED) {
            let old = loose(&entries);
            entries.relocate(0, Revision { main, sub: 0 }, copy_to_block(version_at(main).record()), &mut blocks);
            assert!(old - loose(&entries) <= PACKED_UNDER_LOCK_MAX, "at {main}");
        }
        assert_eq!(loose(&entries), 0);
        let mains = history_of(entries.get(0, &blocks)).into_iter().map(|(revision, _)| revision.main);
        assert!(mains.eq((1..=3 * BLOCKED).rev()));
    }

    proptest! {
        #[test]
        fn entries_match_the_model(
            ops in proptest::collection::vec((prop_oneof![0..KEYS, KEYS - 2..KEYS], 0..5_usize, any::<bool>(), 0..10_u8), 1..60),
            first in prop_oneof![Just(2), Just((i64::MAX >> SUB_BITS) - 20)],
        ) {
            let (mut entries, mut blocks) = (Entries::default(), BlockTable::default());
            let mut model: BTreeMap<usize, VersionLog> = BTreeMap::new();
            for key in 0..KEYS {
                let revision = Revision { main: 1, sub: key as i64 % 2 };
                entries.push(Versions::new(version(key, revision, false)));
                model.insert(key, vec![(revision, false)]);
            }
            for (main, (key, sub, tombstone, op_kind)) in (first..).zip(ops) {
                let revision = Revision { main, sub: [0, 1, 65_535, 65_536, u32::MAX.into()][sub] };
                let pos = model.range(..key).count();
                match op_kind {
                    0 => {
                        let right = entries.split_off(pos);
                        right.check_invariants();
                        prop_assert_eq!((entries.len(), right.len()), (pos, model.len() - pos));
                        entries.append(right);
                    }
                    1 => {
                        let kept = entries.compact(main - 10, &mut blocks, &mut Garbage::default());
                        model.values_mut().for_each(|history| compact(history, main - 10));
                        let expected =
                            model.values().rev().fold(0_u64, |bits, history| bits << 1 | u64::from(!history.is_empty()));
                        prop_assert_eq!(kept, expected);
                        model.retain(|_, history| !history.is_empty());
                    }
                    2 | 3 => {
                        // All of them or some, and the newest first, which is not how they are packed.
                        for (revision, _) in model.get(&key).into_iter().flatten().step_by(1 + sub / 3) {
                            let record = copy_to_block(version(key, *revision, false).record());
                            let old = entries.relocate(pos, *revision, record.clone(), &mut blocks);
                            let current = entries.get(pos, &blocks).written_at(*revision).unwrap().record();
                            prop_assert!(is_same(&current, &record) && !is_same(&old, &record));
                        }
                        if model.contains_key(&key) {
                            let record = copy_to_block(version(key, revision, false).record());
                            prop_assert!(is_same(&entries.relocate(pos, revision, record.clone(), &mut blocks), &record));
                        }
                    }
                    _ => {
                        let history = model.entry(key).or_default();
                        if history.is_empty() {
                            entries.insert(pos, version(key, revision, tombstone));
                        } else {
                            entries.write(pos, version(key, revision, tombstone), &mut blocks);
                        }
                        history.insert(0, (revision, tombstone));
                    }
                }
                entries.check_invariants();
                let actual: Vec<_> = entries.iter(&blocks).map(|entry| (entry.key().to_vec(), history_of(entry))).collect();
                let expected: Vec<_> = model.iter().map(|(key, history)| (key_bytes(*key), history.clone())).collect();
                prop_assert_eq!(actual, expected);
                let live = model.values().rev().fold(0_u64, |bits, history| bits << 1 | u64::from(!history[0].1));
                prop_assert_eq!(entries.live_bitmap(), live);
            }
        }
    }
}
