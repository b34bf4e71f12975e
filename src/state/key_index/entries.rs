//! The entries of a leaf, in as few bytes as most of them need: one version. What only some have beside that lies apart.

use std::ops::Range;

use super::fetch::fetch;
use super::list::List;
use super::versions::{Entry, Garbage, Version, VersionRef, Versions};
use crate::proto::Record;
use crate::state::event::Revision;

/// In key order; at most 64, for each has one bit in a word.
#[derive(Clone, Debug, Default)]
pub struct Entries {
    newest: Vec<Newest>,
    /// Bit `i` says whether entry `i` exists at the newest revision, so that counting need not look at entries.
    live: u64,
    /// Bit `i` says whether entry `i` has something in `rest`.
    has_rest: u64,
    /// In the order of their entries.
    rest: Vec<Rest>,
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
    older: List<Version>,
    /// Sub-revision of the newest version, where [`When`] does not have it.
    sub: u32,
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

    /// What they take in memory, but for older versions and records.
    pub fn bytes(&self) -> usize {
        self.newest.capacity() * size_of::<Newest>() + self.rest.capacity() * size_of::<Rest>()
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

    /// One of them.
    #[inline]
    pub fn get(&self, at: usize) -> Entry<'_> {
        let Newest { record, when } = &self.newest[at];
        let rest = has(self.has_rest, at).then(|| &self.rest[self.rest_before(at)]);
        let (main, sub) = when.get(rest.map_or(0, |rest| rest.sub));
        let newest = VersionRef::new(record, main, sub, !has(self.live, at));
        Entry::new(newest, rest.map(|rest| &rest.older))
    }

    /// Those at `places`.
    pub fn within(&self, places: Range<usize>) -> impl DoubleEndedIterator<Item = Entry<'_>> {
        places.map(|at| self.get(at))
    }

    /// All of them.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = Entry<'_>> {
        self.within(0..self.len())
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
        self.has_rest = with_gap(self.has_rest, at);
        if sub != 0 {
            self.rest_mut(at).sub = sub;
        }
    }

    /// Adds a key behind all others.
    pub fn push(&mut self, versions: Versions) {
        let Versions { newest: Version { record, main, sub, tombstone }, older } = versions;
        let at = self.len();
        let (when, sub) = When::new(main, sub);
        self.newest.push(Newest { record, when });
        self.live |= u64::from(!tombstone) << at;
        if sub != 0 || !older.is_empty() {
            self.has_rest |= 1 << at;
            self.rest.push(Rest { older, sub });
        }
    }

    /// Adds the keys of a leaf that lies behind this one.
    pub fn append(&mut self, other: Self) {
        self.newest.reserve_exact(other.len());
        other.into_versions().for_each(|versions| self.push(versions));
    }

    /// Gives a key its newest version.
    pub fn write(&mut self, at: usize, version: Version) {
        debug_assert!(version.revision() > self.get(at).newest().revision(), "{version:?} follows {:?}", self.get(at));
        let Version { record, main, sub, tombstone } = version;
        let was_tombstone = !has(self.live, at);
        self.live = self.live & !(1 << at) | u64::from(!tombstone) << at;
        let (when, sub) = When::new(main, sub);
        let Newest { record, when } = std::mem::replace(&mut self.newest[at], Newest { record, when });
        let rest = self.rest_mut(at);
        let (main, sub) = when.get(std::mem::replace(&mut rest.sub, sub));
        rest.older.push(Version { record, main, sub, tombstone: was_tombstone });
    }

    /// Lets the version of a key that was written at `revision` be read from another place; the bytes are the same. Returns the
    /// record that it had, `None` if there is no such version.
    pub fn settle(&mut self, at: usize, revision: Revision, record: Record) -> Option<Record> {
        let place = if self.get(at).newest().revision() == revision {
            &mut self.newest[at].record
        } else {
            let older = has(self.has_rest, at).then(|| self.rest_before(at))?;
            let newest = self.rest[older].older.newest_of_mut(|version| version.revision() <= revision);
            &mut newest.filter(|version| version.revision() == revision)?.record
        };
        // Not its value, which may have to be read from a disk, while everybody waits.
        debug_assert_eq!((place.key(), place.size()), (record.key(), record.size()), "the same record elsewhere");
        #[cfg(test)]
        assert_eq!(*place, record, "the same record elsewhere");
        Some(std::mem::replace(place, record))
    }

    /// Takes out those from `at` on.
    pub fn split_off(&mut self, at: usize) -> Self {
        let (left, first) = (mask(0..at), self.rest_before(at));
        let behind = |bits: u64| bits.checked_shr(at as u32).unwrap_or(0);
        let (live, has_rest) = (behind(self.live), behind(self.has_rest));
        let right = Self { newest: self.newest.split_off(at), live, has_rest, rest: self.rest.split_off(first) };
        (self.live, self.has_rest) = (self.live & left, self.has_rest & left);
        // Allocators shrink nothing to its half: what stays goes to a place of its own.
        self.newest = moved(&mut self.newest);
        self.rest = moved(&mut self.rest);
        right
    }

    /// Compacts each; see [`Versions::compact`]. Returns one bit for each that there was, set if it is still there.
    pub fn compact(&mut self, at: i64, garbage: &mut Garbage) -> u64 {
        let before = std::mem::take(self);
        let removed = before.iter().filter(|entry| entry.newest().is_past_tombstone(at)).count();
        self.newest.reserve_exact(before.len() - removed);
        let mut kept = 0;
        for (place, mut versions) in before.into_versions().enumerate() {
            if versions.compact(at, garbage) {
                garbage.add_removed(versions);
            } else {
                kept |= 1 << place;
                self.push(versions);
            }
        }
        kept
    }

    fn into_versions(self) -> impl Iterator<Item = Versions> {
        let Self { newest, live, has_rest, rest } = self;
        let mut rest = rest.into_iter();
        newest.into_iter().enumerate().map(move |(at, Newest { record, when })| {
            let rest = if has(has_rest, at) { rest.next() } else { None };
            let Rest { older, sub } = rest.unwrap_or_default();
            let (main, sub) = when.get(sub);
            Versions { newest: Version { record, main, sub, tombstone: !has(live, at) }, older }
        })
    }

    /// How many entries before `at` have something in `rest`: the place there of what belongs to the one at `at`.
    #[inline]
    fn rest_before(&self, at: usize) -> usize {
        (self.has_rest & mask(0..at)).count_ones() as usize
    }

    fn rest_mut(&mut self, at: usize) -> &mut Rest {
        let place = self.rest_before(at);
        if !has(self.has_rest, at) {
            self.has_rest |= 1 << at;
            self.rest.insert(place, Rest::default());
        }
        &mut self.rest[place]
    }

    /// Asserts what holds of them.
    #[cfg(test)]
    pub fn check(&self) {
        assert!(self.newest.is_sorted_by(|a, b| a.record.key() < b.record.key()));
        assert_eq!((self.live | self.has_rest) & !mask(0..self.len()), 0, "bits of no entry");
        assert_eq!(self.has_rest.count_ones() as usize, self.rest.len());
    }
}

/// The bits of `places`.
#[inline]
pub fn mask(places: Range<usize>) -> u64 {
    let below = |end: usize| if end >= 64 { u64::MAX } else { (1 << end) - 1 };
    below(places.end) & !below(places.start)
}

#[inline]
fn has(bits: u64, at: usize) -> bool {
    bits >> at & 1 == 1
}

/// With room for one more bit at `at`.
fn with_gap(bits: u64, at: usize) -> u64 {
    let below = mask(0..at);
    bits & below | (bits & !below) << 1
}

/// The same items, with room for no others.
pub fn moved<T>(items: &mut Vec<T>) -> Vec<T> {
    let mut moved = Vec::with_capacity(items.len());
    moved.append(items);
    moved
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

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

    proptest! {
        #[test]
        fn each_key_keeps_its_versions_whatever_is_done_to_others(
            ops in proptest::collection::vec((0..KEYS, 0..5_usize, any::<bool>(), 0..10_u8), 1..60),
            first in prop_oneof![Just(2), Just((i64::MAX >> SUB_BITS) - 20)],
        ) {
            let mut entries = Entries::default();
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
                        let kept = entries.compact(main - 10, &mut Garbage::default());
                        model.values_mut().for_each(|known| compact(known, main - 10));
                        let expected =
                            model.values().rev().fold(0_u64, |bits, known| bits << 1 | u64::from(!known.is_empty()));
                        prop_assert_eq!(kept, expected);
                        model.retain(|_, known| !known.is_empty());
                    }
                    2 => {
                        for (revision, _) in model.get(&key).into_iter().flatten() {
                            let record = version(key, *revision, false).record().clone();
                            prop_assert_eq!(entries.settle(at, *revision, record.clone()), Some(record));
                        }
                        if model.contains_key(&key) {
                            prop_assert_eq!(entries.settle(at, revision, Record::default()), None);
                        }
                    }
                    _ => {
                        let known = model.entry(key).or_default();
                        if known.is_empty() {
                            entries.insert(at, version(key, revision, tombstone));
                        } else {
                            entries.write(at, version(key, revision, tombstone));
                        }
                        known.insert(0, (revision, tombstone));
                    }
                }
                entries.check();
                let found: Vec<_> = entries.iter().map(|entry| (entry.key().to_vec(), known(entry))).collect();
                let expected: Vec<_> = model.iter().map(|(key, known)| (name(*key), known.clone())).collect();
                prop_assert_eq!(found, expected);
                let live = model.values().rev().fold(0_u64, |bits, known| bits << 1 | u64::from(!known[0].1));
                prop_assert_eq!(entries.live(), live);
            }
        }
    }
}
