//! The entries of a leaf, in as few bytes as most of them need: one version. What only some have beside that lies apart.

use std::ops::Range;

use super::blob_table::Blocks;
use super::list::List;
use super::packed::Packed;
use super::prefetch::fetch;
use super::sparse::{Sparse, behind, has, mask, moved, with_gap};
use super::versions::{Garbage, PACKED_UNDER_LOCK_MAX, Version, VersionRef, Versions, pack};
use crate::proto::Record;
use crate::state::mvcc::event::Revision;

/// While a key has further versions on the heap, so many of those that were put away are packed at a time.
const PACKED_TOGETHER: usize = if cfg!(test) { 2 } else { 8 };

/// In key order; at most 64, for each has one bit in a word. Where `blocks` are asked for, they are those of the index.
#[derive(Clone, Debug, Default)]
pub struct Entries {
    newest: Vec<Newest>,
    /// Bit `i` says whether entry `i` exists at the newest revision, so that counting need not look at entries.
    live: u64,
    /// None is empty.
    rest: Sparse<Rest>,
    /// The oldest versions. None is empty.
    packed: Sparse<Packed>,
}

/// The newest version of a key. Whether it is a tombstone is said by `live`.
#[derive(Clone, Debug)]
struct Newest {
    record: Record,
    when: When,
}

/// A main revision; or, negated bit by bit, one with a sub-revision in its lowest bits. Whoever loads a store does it in transactions.
#[derive(Clone, Copy, Debug)]
struct When(i64);

const SUB_BITS: u32 = 16;

impl When {
    /// With the sub-revision if there is no room for it here, else with 0.
    fn new(main: i64, sub: u32) -> (Self, u32) {
        debug_assert!(main >= 0, "main revision {main}");
        let fits = sub != 0 && sub >> SUB_BITS == 0 && main <= i64::MAX >> SUB_BITS;
        if fits { (Self(!(main << SUB_BITS | i64::from(sub))), 0) } else { (Self(main), sub) }
    }

    /// Main revision and sub-revision, given what [`When::new`] had left of the latter.
    #[inline]
    fn get(self, left: u32) -> (i64, u32) {
        if self.0 < 0 { (!self.0 >> SUB_BITS, !self.0 as u32 & ((1 << SUB_BITS) - 1)) } else { (self.0, left) }
    }
}

const _: () = assert!(size_of::<Newest>() == 24, "there is one for each key");

/// What else belongs to an entry.
#[derive(Clone, Debug, Default)]
struct Rest {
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

impl Rest {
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
    pub fn reserve_exact(&mut self, more: usize) {
        self.newest.reserve_exact(more);
    }

    /// What they take in memory, but for records and for older versions that lie elsewhere.
    pub fn bytes(&self) -> usize {
        self.newest.capacity() * size_of::<Newest>() + self.rest.bytes() + self.packed.bytes()
    }

    /// One bit for each, set if it exists at the newest revision.
    #[inline]
    pub fn live(&self) -> u64 {
        self.live
    }

    /// The key of one.
    #[inline]
    pub fn key(&self, at: usize) -> &[u8] {
        self.newest[at].record.key()
    }

    /// The newest record of one.
    #[inline]
    pub fn record(&self, at: usize) -> &Record {
        &self.newest[at].record
    }

    /// Its main revision.
    #[inline]
    pub fn main(&self, at: usize) -> i64 {
        self.newest[at].when.get(0).0
    }

    /// Whether it is no tombstone.
    #[inline]
    pub fn is_live(&self, at: usize) -> bool {
        has(self.live, at)
    }

    /// The newest version of one.
    #[inline]
    pub fn newest(&self, at: usize) -> VersionRef<'_> {
        let Newest { record, when } = &self.newest[at];
        let (main, sub) = when.get(self.rest.get(at).map_or(0, |rest| rest.sub));
        VersionRef::new(record, main, sub, !self.is_live(at))
    }

    /// Its loose versions, if there are any.
    #[inline]
    pub fn loose(&self, at: usize) -> Option<&List<Version>> {
        self.rest.get(at).map(|rest| &rest.loose).filter(|loose| !loose.is_empty())
    }

    /// Its packed versions, if there are any.
    #[inline]
    pub fn packed(&self, at: usize) -> Option<&Packed> {
        self.packed.get(at)
    }

    /// Whether compaction may have something to do with one.
    #[inline]
    pub fn is_stale(&self, at: usize) -> bool {
        has(!self.live | self.packed.bits(), at) || self.loose(at).is_some()
    }

    /// Bytes of the newest records of those at `places` that exist.
    pub fn live_bytes(&self, places: Range<usize>) -> u64 {
        places.filter(|at| self.is_live(*at)).map(|at| self.record(at).size() as u64).sum()
    }

    /// The newest records of those at `places`.
    pub fn records(&self, places: Range<usize>) -> impl Iterator<Item = &Record> + Clone {
        self.newest[places].iter().map(|newest| &newest.record)
    }

    /// Fetches those of these records that lie alone, which have their count of references beside them.
    pub fn fetch_alone(&self, places: Range<usize>) {
        fetch(self.records(places).filter(|record| record.block().is_none()));
    }

    /// Adds a key with one version before what is at `at` now.
    pub fn insert(&mut self, at: usize, version: Version) {
        let Version { record, main, sub, tombstone } = version;
        let (when, sub) = When::new(main, sub);
        self.newest.insert(at, Newest { record, when });
        self.live = with_gap(self.live, at) | u64::from(!tombstone) << at;
        self.rest.make_gap(at);
        self.packed.make_gap(at);
        if sub != 0 {
            self.rest.get_or_default(at).sub = sub;
        }
    }

    /// Adds a key behind all others.
    pub fn push(&mut self, versions: Versions) {
        let Versions { newest: Version { record, main, sub, tombstone }, loose, packed } = versions;
        let at = self.len();
        let (when, sub) = When::new(main, sub);
        self.newest.push(Newest { record, when });
        self.live |= u64::from(!tombstone) << at;
        if sub != 0 || !loose.is_empty() {
            *self.rest.get_or_default(at) = Rest { loose, sub, is_blocked: false };
        }
        if !packed.is_empty() {
            *self.packed.get_or_default(at) = packed;
        }
    }

    /// Adds the keys of a leaf that lies behind this one.
    pub fn append(&mut self, other: Self) {
        self.newest.reserve_exact(other.len());
        other.into_versions().for_each(|versions| self.push(versions));
    }

    /// Gives a key its newest version.
    pub fn write(&mut self, at: usize, version: Version, blocks: &mut Blocks) {
        debug_assert!(version.revision() > self.newest(at).revision(), "{version:?} follows {:?}", self.record(at));
        let Version { record, main, sub, tombstone } = version;
        let was_tombstone = !self.is_live(at);
        self.live = self.live & !(1 << at) | u64::from(!tombstone) << at;
        let (when, left) = When::new(main, sub);
        let Newest { record, when } = std::mem::replace(&mut self.newest[at], Newest { record, when });
        let (main, sub) = when.get(self.rest.get_mut(at).map_or(0, |rest| std::mem::take(&mut rest.sub)));
        let superseded = Version { record, main, sub, tombstone: was_tombstone };
        match if self.loose(at).is_none() { superseded.pack(blocks) } else { None } {
            Some(item) => self.packed.get_or_default(at).extend([item]),
            None => self.rest.get_or_default(at).loose.push(superseded),
        }
        if left != 0 {
            self.rest.get_or_default(at).sub = left;
        }
        self.rest.remove_if(at, Rest::is_empty);
    }

    /// Lets the version of a key that was written at `revision` be read from a block where the same bytes lie. Returns the record
    /// that is of no more use: the one that it had, or this one if there is no such version.
    pub fn settle(&mut self, at: usize, revision: Revision, record: Record, blocks: &mut Blocks) -> Record {
        if self.newest(at).revision() == revision {
            return moved_to(&mut self.newest[at].record, record);
        }
        let is_old = |version: &Version| version.revision() <= revision;
        let Some(Rest { loose, is_blocked, .. }) = self.rest.get_mut(at) else {
            return self.settle_packed(at, revision, record, blocks);
        };
        let Some((versions, place)) = loose.newest_of_mut(is_old) else {
            return self.settle_packed(at, revision, record, blocks);
        };
        if versions[place].revision() != revision {
            return record;
        }
        let before = moved_to(&mut versions[place].record, record);
        // It may wait only for one whose turn is still to come.
        let may_wait = versions.get(place + 1).is_some_and(|next| next.record.block().is_none());
        let is_due = if *is_blocked { place == 0 } else { !may_wait || (place + 1).is_multiple_of(PACKED_TOGETHER) };
        if is_due {
            pack(loose, self.packed.get_or_default(at), blocks, PACKED_UNDER_LOCK_MAX);
            *is_blocked = loose.newest_of(is_old).is_some();
            self.packed.remove_if(at, Packed::is_empty);
            self.rest.remove_if(at, Rest::is_empty);
        }
        before
    }

    fn settle_packed(&mut self, at: usize, revision: Revision, record: Record, blocks: &mut Blocks) -> Record {
        let Some(packed) = self.packed.get_mut(at) else { return record };
        let found = packed.newest_of(|other| other <= revision).filter(|item| item.revision() == revision);
        let Some(found) = found else { return record };
        let mut version =
            Version::new(VersionRef::unpack(found, blocks).record().into_owned(), revision, found.tombstone);
        let before = moved_to(&mut version.record, record);
        let replaced = packed.replace(version.pack(blocks).expect("records settle in blocks"));
        assert_eq!(replaced, Some(found), "it was found just now");
        before
    }

    /// Takes out those from `at` on.
    pub fn split_off(&mut self, at: usize) -> Self {
        let (rest, packed) = (self.rest.split_off(at), self.packed.split_off(at));
        let right = Self { newest: self.newest.split_off(at), live: behind(self.live, at), rest, packed };
        self.live &= mask(0..at);
        self.newest = moved(&mut self.newest);
        right
    }

    /// Compacts each; see [`Versions::compact`]. Returns one bit for each that there was, set if it is still there.
    pub fn compact(&mut self, at: i64, blocks: &mut Blocks, garbage: &mut Garbage) -> u64 {
        let before = std::mem::take(self);
        let removed = (0..before.len()).filter(|place| before.newest(*place).is_past_tombstone(at)).count();
        self.newest.reserve_exact(before.len() - removed);
        let mut kept = 0;
        for (place, mut versions) in before.into_versions().enumerate() {
            if versions.compact(at, blocks, garbage) {
                garbage.add_removed(versions);
            } else {
                kept |= 1 << place;
                self.push(versions);
            }
        }
        kept
    }

    fn into_versions(self) -> impl Iterator<Item = Versions> {
        let Self { newest, live, rest, packed } = self;
        let each = newest.into_iter().zip(rest.into_each().zip(packed.into_each())).enumerate();
        each.map(move |(at, (Newest { record, when }, (Rest { loose, sub, .. }, packed)))| {
            let (main, sub) = when.get(sub);
            Versions { newest: Version { record, main, sub, tombstone: !has(live, at) }, loose, packed }
        })
    }

    /// Asserts what holds of them.
    #[cfg(test)]
    pub fn check(&self) {
        assert!(self.newest.is_sorted_by(|a, b| a.record.key() < b.record.key()));
        assert_eq!((self.live | self.rest.bits() | self.packed.bits()) & !mask(0..self.len()), 0, "bits of no entry");
        for at in 0..self.len() {
            assert!(!self.rest.get(at).is_some_and(Rest::is_empty) && !self.packed(at).is_some_and(Packed::is_empty));
            let waits = |loose: &List<Version>| loose.iter().any(|version| version.record.block().is_none());
            assert!(self.loose(at).is_none_or(waits), "versions that nobody will pack");
        }
    }
}

/// Puts the same record from elsewhere in a record's place; returns the one that was there.
fn moved_to(place: &mut Record, record: Record) -> Record {
    // Not its value, which may have to be read from a disk, while everybody waits.
    debug_assert_eq!((place.key(), place.size()), (record.key(), record.size()), "the same record elsewhere");
    #[cfg(test)]
    assert_eq!(*place, record, "the same record elsewhere");
    std::mem::replace(place, record)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::state::mvcc::key_index::Entry;
    use crate::state::mvcc::key_index::tests::in_block;

    /// More than nodes have in tests: as many as there are bits.
    const KEYS: usize = 64;

    /// Revisions of a key's versions, newest first, and whether each is a tombstone.
    type Known = Vec<(Revision, bool)>;

    fn name(key: usize) -> Vec<u8> {
        format!("{key:02}").into_bytes()
    }

    fn version(key: usize, revision: Revision, tombstone: bool) -> Version {
        Version::new(Record::tombstone(&name(key), revision.main), revision, tombstone)
    }

    fn known(entry: Entry<'_>) -> Known {
        entry.versions().map(|version| (version.revision(), version.is_tombstone())).collect()
    }

    fn is_same(a: &Record, b: &Record) -> bool {
        std::ptr::eq(a.unread(), b.unread())
    }

    /// What compaction is to leave of a key.
    fn compact(known: &mut Known, at: i64) {
        if let Some(keeper) = known.iter().position(|(revision, _)| revision.main <= at) {
            let (revision, tombstone) = known[keeper];
            known.truncate(if tombstone && revision.main < at { keeper } else { keeper + 1 });
        }
    }

    #[test]
    fn a_key_that_was_written_with_others_takes_no_more_than_one_that_was_written_alone() {
        let bytes = |sub| {
            let mut entries = Entries::default();
            entries.insert(0, version(0, Revision { main: 9, sub }, false));
            entries.bytes()
        };
        assert_eq!([bytes(1), bytes(65_535)], [bytes(0); 2]);
    }

    #[test]
    fn versions_behind_one_that_is_left_on_the_heap_are_packed_when_that_goes() {
        let (mut entries, mut blocks) = (Entries::default(), Blocks::default());
        let of = |main| version(0, Revision { main, sub: 0 }, false);
        entries.insert(0, of(1));
        (2..=40).for_each(|main| entries.write(0, of(main), &mut blocks));
        let mut settle = |entries: &mut Entries, main| {
            entries.settle(0, Revision { main, sub: 0 }, in_block(of(main).record()), &mut blocks);
            entries.check();
        };
        (1..=40).filter(|main| *main != 4).for_each(|main| settle(&mut entries, main));
        assert!(entries.rest.get(0).is_some_and(|rest| rest.is_blocked && rest.loose.iter().count() == 36));
        settle(&mut entries, 4);
        assert!(entries.loose(0).is_none());
        assert_eq!(known(entries.get(0, &blocks)).len(), 40);
    }

    #[test]
    fn many_versions_behind_one_that_was_left_on_the_heap_are_packed_little_by_little() {
        const WAITING: i64 = 4 * PACKED_UNDER_LOCK_MAX as i64;
        let (mut entries, mut blocks) = (Entries::default(), Blocks::default());
        let of = |main| version(0, Revision { main, sub: 0 }, false);
        entries.insert(0, of(1));
        (2..=3 * WAITING).for_each(|main| entries.write(0, of(main), &mut blocks));
        let loose = |entries: &Entries| entries.loose(0).map_or(0, |loose| loose.iter().count());
        for main in (2..=WAITING).chain([1]).chain(WAITING + 1..=3 * WAITING) {
            let before = loose(&entries);
            entries.settle(0, Revision { main, sub: 0 }, in_block(of(main).record()), &mut blocks);
            assert!(before - loose(&entries) <= PACKED_UNDER_LOCK_MAX, "at {main}");
        }
        assert_eq!(loose(&entries), 0);
        let mains = known(entries.get(0, &blocks)).into_iter().map(|(revision, _)| revision.main);
        assert!(mains.eq((1..=3 * WAITING).rev()));
    }

    proptest! {
        #[test]
        fn each_key_keeps_its_versions_whatever_is_done_to_others(
            ops in proptest::collection::vec((prop_oneof![0..KEYS, KEYS - 2..KEYS], 0..5_usize, any::<bool>(), 0..10_u8), 1..60),
            first in prop_oneof![Just(2), Just((i64::MAX >> SUB_BITS) - 20)],
        ) {
            let (mut entries, mut blocks) = (Entries::default(), Blocks::default());
            let mut model: BTreeMap<usize, Known> = BTreeMap::new();
            for key in 0..KEYS {
                let revision = Revision { main: 1, sub: key as i64 % 2 };
                entries.push(Versions::new(version(key, revision, false)));
                model.insert(key, vec![(revision, false)]);
            }
            for (main, (key, sub, tombstone, what)) in (first..).zip(ops) {
                let revision = Revision { main, sub: [0, 1, 65_535, 65_536, u32::MAX.into()][sub] };
                let at = model.range(..key).count();
                match what {
                    0 => {
                        let right = entries.split_off(at);
                        right.check();
                        prop_assert_eq!((entries.len(), right.len()), (at, model.len() - at));
                        entries.append(right);
                    }
                    1 => {
                        let kept = entries.compact(main - 10, &mut blocks, &mut Garbage::default());
                        model.values_mut().for_each(|known| compact(known, main - 10));
                        let expected =
                            model.values().rev().fold(0_u64, |bits, known| bits << 1 | u64::from(!known.is_empty()));
                        prop_assert_eq!(kept, expected);
                        model.retain(|_, known| !known.is_empty());
                    }
                    2 | 3 => {
                        // All of them or some, and the newest first, which is not how they are packed.
                        for (revision, _) in model.get(&key).into_iter().flatten().step_by(1 + sub / 3) {
                            let record = in_block(version(key, *revision, false).record());
                            let before = entries.settle(at, *revision, record.clone(), &mut blocks);
                            let now = entries.get(at, &blocks).written_at(*revision).unwrap().record();
                            prop_assert!(is_same(&now, &record) && !is_same(&before, &record));
                        }
                        if model.contains_key(&key) {
                            let record = in_block(version(key, revision, false).record());
                            prop_assert!(is_same(&entries.settle(at, revision, record.clone(), &mut blocks), &record));
                        }
                    }
                    _ => {
                        let known = model.entry(key).or_default();
                        if known.is_empty() {
                            entries.insert(at, version(key, revision, tombstone));
                        } else {
                            entries.write(at, version(key, revision, tombstone), &mut blocks);
                        }
                        known.insert(0, (revision, tombstone));
                    }
                }
                entries.check();
                let found: Vec<_> = entries.iter(&blocks).map(|entry| (entry.key().to_vec(), known(entry))).collect();
                let expected: Vec<_> = model.iter().map(|(key, known)| (name(*key), known.clone())).collect();
                prop_assert_eq!(found, expected);
                let live = model.values().rev().fold(0_u64, |bits, known| bits << 1 | u64::from(!known[0].1));
                prop_assert_eq!(entries.live(), live);
            }
        }
    }
}
