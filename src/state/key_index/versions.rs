//! The versions of one key: the newest in the leaf itself, older ones in a list.

use super::list::{Cut, Dated, List};
use crate::mutants::{Mutant, planted};
use crate::proto::Record;
use crate::state::dormant::{Input, Output};
use crate::state::event::Revision;

/// Bytes of memory.
#[derive(Clone, Copy, Debug, Default)]
pub struct Size {
    /// Nodes, entries and lists of versions.
    pub index: usize,
    /// Records on the heap.
    pub records: usize,
}

/// One version of a key.
#[derive(Clone, Debug)]
pub struct Version {
    /// Key and value; for a tombstone the key.
    pub record: Record,
    /// Main revision.
    pub main: i64,
    /// Sub-revision.
    pub sub: u32,
    /// Whether it says that the key was removed.
    pub tombstone: bool,
}

/// One version of a key where it lies in the index.
#[derive(Clone, Copy, Debug)]
pub struct VersionRef<'a> {
    record: &'a Record,
    main: i64,
    sub: u32,
    tombstone: bool,
}

/// A key with its versions, where they lie in the index. The key's bytes are those in its newest record.
#[derive(Clone, Copy, Debug)]
pub struct Entry<'a> {
    newest: VersionRef<'a>,
    /// Only when there are any.
    older: Option<&'a List<Version>>,
}

/// All versions of a key, on their way into a leaf or out of one.
#[derive(Clone, Debug)]
pub struct Versions {
    /// The newest.
    pub newest: Version,
    /// All others.
    pub older: List<Version>,
}

/// What compaction took out of the index, to be counted and freed outside any lock.
#[derive(Debug, Default)]
pub struct Garbage {
    removed: Vec<Version>,
    cuts: Vec<Cut<Version>>,
}

impl Version {
    /// A version written at `revision`; its sub-revision must fit 32 bits.
    pub fn new(record: Record, revision: Revision, tombstone: bool) -> Self {
        let sub = u32::try_from(revision.sub).expect("one command changes less than 2^32 keys");
        Self { record, main: revision.main, sub, tombstone }
    }

    /// Counts its record as live.
    fn read_from(input: &mut Input<'_>) -> Option<Self> {
        let ((record, main), rest) = (input.place()?, input.number()?);
        record.count_in();
        Some(Self { record, main, sub: u32::try_from(rest >> 1).ok()?, tombstone: rest & 1 == 1 })
    }

    /// To be read where it lies.
    #[inline]
    pub fn as_ref(&self) -> VersionRef<'_> {
        let Self { record, main, sub, tombstone } = self;
        VersionRef { record, main: *main, sub: *sub, tombstone: *tombstone }
    }

    /// Its record.
    #[inline]
    pub fn record(&self) -> &Record {
        &self.record
    }

    /// When it was written.
    #[inline]
    pub fn revision(&self) -> Revision {
        self.as_ref().revision()
    }

    /// Whether it says that the key was removed.
    #[inline]
    pub fn is_tombstone(&self) -> bool {
        self.tombstone
    }
}

impl<'a> VersionRef<'a> {
    /// A version of which the parts lie apart.
    #[inline]
    pub fn new(record: &'a Record, main: i64, sub: u32, tombstone: bool) -> Self {
        Self { record, main, sub, tombstone }
    }

    fn write_to(self, output: &mut Output<'_>) {
        output.place(self.record, self.revision());
        output.number(u64::from(self.sub) << 1 | u64::from(self.tombstone));
    }

    /// Its record.
    #[inline]
    pub fn record(self) -> &'a Record {
        self.record
    }

    /// When it was written.
    #[inline]
    pub fn revision(self) -> Revision {
        Revision { main: self.main, sub: i64::from(self.sub) }
    }

    /// Whether it says that the key was removed.
    #[inline]
    pub fn is_tombstone(self) -> bool {
        self.tombstone
    }

    /// A tombstone from before `at`. One at `at` itself counts as younger, because a watcher may start there.
    pub fn is_past_tombstone(self, at: i64) -> bool {
        self.tombstone && self.main < at
    }
}

impl Dated for Version {
    #[inline]
    fn main(&self) -> i64 {
        self.main
    }
}

impl<'a> Entry<'a> {
    /// A key with its newest version and the list of the others.
    #[inline]
    pub fn new(newest: VersionRef<'a>, older: Option<&'a List<Version>>) -> Self {
        Self { newest, older: older.filter(|older| !older.is_empty()) }
    }

    /// Writes all versions, but not their records.
    pub fn write_to(self, output: &mut Output<'_>) {
        self.newest.write_to(output);
        let older: Vec<VersionRef<'_>> = self.versions().skip(1).collect();
        output.number(older.len() as u64);
        older.into_iter().rev().for_each(|version| version.write_to(output));
    }

    /// Adds what it takes beside its place in the leaf.
    pub fn measure(self, size: &mut Size) {
        size.index += self.older.map_or(0, List::bytes);
        size.records += self.versions().map(|version| version.record.heap_bytes()).sum::<usize>();
    }

    /// The key.
    #[inline]
    pub fn key(self) -> &'a [u8] {
        self.newest.record.key()
    }

    /// The newest version.
    #[inline]
    pub fn newest(self) -> VersionRef<'a> {
        self.newest
    }

    /// The newest record, if the key exists.
    #[inline]
    pub fn live(self) -> Option<&'a Record> {
        (!self.newest.tombstone).then_some(self.newest.record)
    }

    /// Bytes of that record.
    #[inline]
    pub fn live_bytes(self) -> u64 {
        self.live().map_or(0, |record| record.size() as u64)
    }

    /// The record at main revision `at`, if the key existed then.
    #[inline]
    pub fn live_at(self, at: i64) -> Option<&'a Record> {
        if self.newest.main <= at {
            return self.live();
        }
        self.older?.newest_at(at).filter(|version| !version.tombstone).map(Version::record)
    }

    /// The newest version from before `revision`.
    pub fn before(self, revision: Revision) -> Option<VersionRef<'a>> {
        if self.newest.revision() < revision {
            return Some(self.newest);
        }
        self.older?.newest_of(|version| version.revision() < revision).map(Version::as_ref)
    }

    /// The version written at `revision`, if there is one.
    pub fn written_at(self, revision: Revision) -> Option<VersionRef<'a>> {
        self.before(Revision { sub: revision.sub + 1, ..revision }).filter(|version| version.revision() == revision)
    }

    /// Whether compaction may have something to do here.
    pub fn is_stale(self) -> bool {
        self.newest.tombstone || self.older.is_some()
    }

    /// All versions, newest first.
    pub fn versions(self) -> impl Iterator<Item = VersionRef<'a>> {
        let older = self.older.into_iter().flat_map(|older| older.iter().map(Version::as_ref));
        std::iter::once(self.newest).chain(older)
    }

    /// The same for a walk over millions of keys, of which most have one version: an iterator over none costs more than the rest.
    #[inline]
    pub fn for_each_version(self, mut visit: impl FnMut(VersionRef<'a>)) {
        visit(self.newest);
        if let Some(older) = self.older {
            older.iter().for_each(|version| visit(version.as_ref()));
        }
    }

    /// The newest version at main revision `at`, which may be a tombstone.
    #[inline]
    pub fn current_at(self, at: i64) -> Option<VersionRef<'a>> {
        if self.newest.main <= at { Some(self.newest) } else { self.older?.newest_at(at).map(Version::as_ref) }
    }

    /// Whether [`Versions::compact`] would drop anything.
    pub fn has_garbage(self, at: i64) -> bool {
        if self.newest.main <= at {
            return self.older.is_some() || self.newest.is_past_tombstone(at);
        }
        // The newest version at or before `at` stays, unless it is a past tombstone; what is older goes.
        let Some(keeper) = self.older.and_then(|older| older.newest_at(at)) else { return false };
        let oldest = self.older.and_then(|older| older.oldest()).unwrap_or(keeper);
        keeper.as_ref().is_past_tombstone(at) || oldest.revision() < keeper.revision()
    }
}

impl Versions {
    /// A key with one version.
    pub fn new(newest: Version) -> Self {
        Self { newest, older: List::default() }
    }

    /// Those that [`Entry::write_to`] wrote.
    pub fn read_from(input: &mut Input<'_>) -> Option<Self> {
        let mut versions = Self::new(Version::read_from(input)?);
        for _ in 0..input.count()? {
            versions.older.push(Version::read_from(input)?);
        }
        Some(versions)
    }

    /// Makes `version` the newest.
    pub fn push(&mut self, version: Version) {
        debug_assert!(version.revision() > self.newest.revision(), "{version:?} follows {:?}", self.newest);
        self.older.push(std::mem::replace(&mut self.newest, version));
    }

    /// Drops what nobody may ask for when nothing before `at` may be read: all but the newest version at or before
    /// `at`, and that one too if it is a tombstone from before `at`; a tombstone at `at` itself stays until the next
    /// compaction. Returns whether the whole entry is to be removed; then only its newest version is left.
    pub fn compact(&mut self, at: i64, garbage: &mut Garbage) -> bool {
        if self.newest.main <= at {
            garbage.add(Cut::all(std::mem::take(&mut self.older)));
            return self.newest.as_ref().is_past_tombstone(at);
        }
        let is_kept = |keeper: &Version| !keeper.as_ref().is_past_tombstone(at) && !planted(Mutant::CompactionTooMuch);
        garbage.add(self.older.cut(at, is_kept));
        false
    }
}

impl Garbage {
    /// Adds the newest version of an entry that was removed.
    pub fn add_removed(&mut self, versions: Versions) {
        self.removed.push(versions.newest);
    }

    /// Everything dropped.
    pub fn versions(&self) -> impl Iterator<Item = &Version> {
        self.removed.iter().chain(self.cuts.iter().flat_map(Cut::iter))
    }

    fn add(&mut self, cut: Cut<Version>) {
        if !cut.is_empty() {
            self.cuts.push(cut);
        }
    }
}
