//! The entries of a leaf. The layout is optimized for the common case of one version per key; older
//! versions are kept in sparse side arrays.

use std::ops::Range;

use super::block_table::BlockTable;
use super::list::List;
use super::packed::PackedVersions;
use super::prefetch::prefetch_records;
use super::sparse::{SparseArray, bits_from, is_bit_set, mask, take_exact, with_gap};
use super::versions::{Garbage, PACKED_UNDER_LOCK_MAX, Version, VersionRef, Versions, pack_flushed};
use crate::base::tunable::Tunable;
use crate::proto::Record;
use crate::state::event::Revision;

/// While a key has more versions on the heap, its flushed versions are packed in batches of this
/// size.
const PACK_BATCH: Tunable<usize> = Tunable::new(8, 2);

/// A leaf's entries in key order. There are at most 64, because each has one bit in the bitmaps.
/// All `blocks` parameters must be the owning index's table.
#[derive(Clone, Debug, Default)]
pub struct Entries {
    newest: Vec<NewestVersion>,
    /// Bit `i` is set if entry `i` exists at the latest revision, so that counting is a popcount.
    live: u64,
    /// Invariant: no element is empty.
    overflow: SparseArray<Overflow>,
    /// Each key's oldest versions. Invariant: no element is empty.
    packed: SparseArray<PackedVersions>,
}

/// The newest version of a key. The `live` bitmap says whether it is a tombstone.
#[derive(Clone, Debug)]
struct NewestVersion {
    record: Record,
    packed_revision: PackedRevision,
}

/// A revision in one word. A non-negative value is just the main revision. A negative value is the
/// bitwise complement of `main << SUB_BITS | sub`. Non-zero sub-revisions are common, because bulk
/// loads use transactions.
#[derive(Clone, Copy, Debug)]
struct PackedRevision(i64);

const SUB_BITS: u32 = 16;

impl PackedRevision {
    /// Packs a revision. Also returns the sub-revision if it does not fit, and 0 otherwise.
    fn new(main: i64, sub: u32) -> (Self, u32) {
        debug_assert!(main >= 0, "main revision {main}");
        let fits = sub != 0 && sub >> SUB_BITS == 0 && main <= i64::MAX >> SUB_BITS;
        if fits { (Self(!(main << SUB_BITS | i64::from(sub))), 0) } else { (Self(main), sub) }
    }

    /// Returns the main revision and the sub-revision. `overflow_sub` is the second result of
    /// [`PackedRevision::new`].
    #[inline]
    fn unpack(self, overflow_sub: u32) -> (i64, u32) {
        if self.0 < 0 { (!self.0 >> SUB_BITS, !self.0 as u32 & ((1 << SUB_BITS) - 1)) } else { (self.0, overflow_sub) }
    }
}

const _: () = assert!(size_of::<NewestVersion>() == 24, "must stay small: there is one per key");

/// The fields that most entries do not need.
#[derive(Clone, Debug, Default)]
struct Overflow {
    /// The versions between the packed ones and the newest. If there are any, either one of their
    /// records is on the heap, or there were too many to pack at once.
    loose: List<Version>,
    /// The newest version's sub-revision, if it does not fit in [`PackedRevision`].
    sub: u32,
    /// True if the oldest loose version stayed on the heap while a later one was flushed, which a
    /// compaction can cause. Nothing can be packed until that version goes, and each attempt walks
    /// every chunk of the list. Packing is therefore tried only once per chunk, until the backlog
    /// is cleared.
    is_blocked: bool,
}

impl Overflow {
    fn is_empty(&self) -> bool {
        self.loose.is_empty() && self.sub == 0
    }
}

impl Entries {
    /// Creates an empty collection with capacity for `len` entries.
    pub fn with_capacity(len: usize) -> Self {
        Self { newest: Vec::with_capacity(len), ..Self::default() }
    }

    /// Returns the number of entries.
    #[inline]
    pub fn len(&self) -> usize {
        self.newest.len()
    }

    /// Returns true if there are no entries.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.newest.is_empty()
    }

    /// Returns the number of entries that fit without reallocating.
    #[inline]
    pub fn capacity(&self) -> usize {
        self.newest.capacity()
    }

    /// Reserves capacity for exactly `additional` more entries.
    pub fn reserve_exact(&mut self, additional: usize) {
        self.newest.reserve_exact(additional);
    }

    /// Returns the memory used, excluding records and separately allocated older versions.
    pub fn bytes(&self) -> usize {
        self.newest.capacity() * size_of::<NewestVersion>() + self.overflow.bytes() + self.packed.bytes()
    }

    /// Returns a bitmap of the entries that exist at the latest revision.
    #[inline]
    pub fn live_bitmap(&self) -> u64 {
        self.live
    }

    /// Returns the key of entry `pos`.
    #[inline]
    pub fn key(&self, pos: usize) -> &[u8] {
        self.newest[pos].record.key()
    }

    /// Returns the newest record of entry `pos`.
    #[inline]
    pub fn record(&self, pos: usize) -> &Record {
        &self.newest[pos].record
    }

    /// Returns the main revision of the newest version of entry `pos`.
    #[inline]
    pub fn main_revision(&self, pos: usize) -> i64 {
        self.newest[pos].packed_revision.unpack(0).0
    }

    /// Returns true if the newest version of entry `pos` is not a tombstone.
    #[inline]
    pub fn is_live(&self, pos: usize) -> bool {
        is_bit_set(self.live, pos)
    }

    /// Returns the newest version of entry `pos`.
    #[inline]
    pub fn newest(&self, pos: usize) -> VersionRef<'_> {
        let NewestVersion { record, packed_revision } = &self.newest[pos];
        let (main, sub) = packed_revision.unpack(self.overflow.get(pos).map_or(0, |overflow| overflow.sub));
        VersionRef::new(record, main, sub, !self.is_live(pos))
    }

    /// Returns the loose versions of entry `pos`, if any.
    #[inline]
    pub fn loose(&self, pos: usize) -> Option<&List<Version>> {
        self.overflow.get(pos).map(|overflow| &overflow.loose).filter(|loose| !loose.is_empty())
    }

    /// Returns the packed versions of entry `pos`, if any.
    #[inline]
    pub fn packed(&self, pos: usize) -> Option<&PackedVersions> {
        self.packed.get(pos)
    }

    /// Returns true if entry `pos` is deleted or has older versions, so that compaction may reclaim
    /// something.
    #[inline]
    pub fn is_stale(&self, pos: usize) -> bool {
        is_bit_set(!self.live | self.packed.bits(), pos) || self.loose(pos).is_some()
    }

    /// Returns the total size of the live records at `positions`.
    pub fn live_bytes(&self, positions: Range<usize>) -> u64 {
        positions.filter(|pos| self.is_live(*pos)).map(|pos| self.record(pos).size() as u64).sum()
    }

    /// Iterates over the newest records at `positions`.
    pub fn records(&self, positions: Range<usize>) -> impl Iterator<Item = &Record> + Clone {
        self.newest[positions].iter().map(|newest| &newest.record)
    }

    /// Loads the heap records at `positions` into the CPU cache, along with their adjacent
    /// reference counts.
    pub fn prefetch_heap_records(&self, positions: Range<usize>) {
        prefetch_records(self.records(positions).filter(|record| record.block().is_none()));
    }

    /// Inserts a key with a single version at `pos`, shifting later entries.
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

    /// Appends a key, which must sort after all others.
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

    /// Appends the entries of the right sibling.
    pub fn append(&mut self, other: Self) {
        self.newest.reserve_exact(other.len());
        other.into_versions().for_each(|versions| self.push(versions));
    }

    /// Makes `version` the newest version of entry `pos`.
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

    /// Points the version of entry `pos` written at `revision` to `record`, an identical copy in a
    /// block. Returns the record that is no longer needed: the old one, or `record` if there is no
    /// such version.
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
        // Defer packing only if the next version has yet to be flushed, because that flush retries
        // it.
        let can_defer = versions.get(offset + 1).is_some_and(|next| next.record.block().is_none());
        let is_due =
            if *is_blocked { offset == 0 } else { !can_defer || (offset + 1).is_multiple_of(PACK_BATCH.get()) };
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

    /// Removes and returns the entries from `pos` on.
    pub fn split_off(&mut self, pos: usize) -> Self {
        let (overflow, packed) = (self.overflow.split_off(pos), self.packed.split_off(pos));
        let right = Self { newest: self.newest.split_off(pos), live: bits_from(self.live, pos), overflow, packed };
        self.live &= mask(0..pos);
        self.newest = take_exact(&mut self.newest);
        right
    }

    /// Compacts every entry; see [`Versions::compact`]. Returns a bitmap, by old position, of the
    /// entries that remain.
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

    /// Asserts the invariants of the entries.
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

/// Replaces the record in `slot` with an identical copy stored elsewhere, and returns the old one.
fn replace_record(slot: &mut Record, record: Record) -> Record {
    // Do not compare the values, which could cause disk I/O under the store's lock.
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

    /// Uses every bit of the bitmaps, unlike the small leaves of other tests.
    const KEYS: usize = 64;

    /// The revision and tombstone flag of each version of a key, newest first.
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

    /// The reference model of compacting one key.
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
            ops in proptest::collection::vec(
                (prop_oneof![0..KEYS, KEYS - 2..KEYS], 0..5_usize, any::<bool>(), 0..10_u8),
                1..60,
            ),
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
                            model.values().rev()
                                .fold(0_u64, |bits, history| bits << 1 | u64::from(!history.is_empty()));
                        prop_assert_eq!(kept, expected);
                        model.retain(|_, history| !history.is_empty());
                    }
                    2 | 3 => {
                        // Relocate all or some versions, newest first, which is the reverse of the
                        // packing order.
                        for (revision, _) in model.get(&key).into_iter().flatten().step_by(1 + sub / 3) {
                            let record = copy_to_block(version(key, *revision, false).record());
                            let old = entries.relocate(pos, *revision, record.clone(), &mut blocks);
                            let current = entries.get(pos, &blocks).written_at(*revision).unwrap().record();
                            prop_assert!(is_same(&current, &record) && !is_same(&old, &record));
                        }
                        if model.contains_key(&key) {
                            let record = copy_to_block(version(key, revision, false).record());
                            prop_assert!(is_same(
                                &entries.relocate(pos, revision, record.clone(), &mut blocks),
                                &record
                            ));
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
                let actual: Vec<_> =
                    entries.iter(&blocks).map(|entry| (entry.key().to_vec(), history_of(entry))).collect();
                let expected: Vec<_> = model.iter().map(|(key, history)| (key_bytes(*key), history.clone())).collect();
                prop_assert_eq!(actual, expected);
                let live = model.values().rev().fold(0_u64, |bits, history| bits << 1 | u64::from(!history[0].1));
                prop_assert_eq!(entries.live_bitmap(), live);
            }
        }
    }
}
