//! Read access to one key and its versions in the index.
//!
//! Versions are stored in three tiers, from newest to oldest: the newest version, a list of *loose*
//! versions, and the [packed](super::packed) versions. The older tiers are only read on demand.

use std::borrow::Cow;
use std::ops::Range;

use super::block_table::BlockTable;
use super::entries::Entries;
use super::list::List;
use super::packed::PackedVersions;
use super::versions::{IndexMemory, Version, VersionRef};
use crate::proto::Record;
use crate::state::event::Revision;
use crate::state::image_codec::ImageWriter;

/// A borrowed index entry. The key is not stored separately, but read from the newest record.
#[derive(Clone, Copy, Debug)]
pub struct Entry<'a> {
    entries: &'a Entries,
    pos: usize,
    blocks: &'a BlockTable,
}

impl Entries {
    /// Returns entry `pos`.
    #[inline]
    pub fn get<'a>(&'a self, pos: usize, blocks: &'a BlockTable) -> Entry<'a> {
        Entry { entries: self, pos, blocks }
    }

    /// Iterates over the entries at `positions`.
    pub fn range<'a>(
        &'a self,
        positions: Range<usize>,
        blocks: &'a BlockTable,
    ) -> impl DoubleEndedIterator<Item = Entry<'a>> {
        positions.map(move |pos| self.get(pos, blocks))
    }

    /// Iterates over all entries.
    pub fn iter<'a>(&'a self, blocks: &'a BlockTable) -> impl DoubleEndedIterator<Item = Entry<'a>> {
        self.range(0..self.len(), blocks)
    }
}

impl<'a> Entry<'a> {
    /// Writes all versions, without their records, to an index image.
    pub fn write_to(self, output: &mut ImageWriter<'_>) {
        self.newest().write_to(output);
        let older: Vec<VersionRef<'_>> = if self.is_stale() { self.versions().skip(1).collect() } else { Vec::new() };
        output.write_varint(older.len() as u64);
        older.into_iter().rev().for_each(|version| version.write_to(output));
    }

    /// Adds the memory that the entry uses outside its leaf to `size`.
    pub fn measure(self, size: &mut IndexMemory) {
        size.index += self.loose().map_or(0, List::bytes) + self.packed().map_or(0, PackedVersions::bytes);
        let loose = self.loose().into_iter().flat_map(List::iter).map(Version::record);
        size.records += loose.chain([self.newest_record()]).map(Record::heap_bytes).sum::<usize>();
    }

    /// Returns the key.
    #[inline]
    pub fn key(self) -> &'a [u8] {
        self.newest_record().key()
    }

    /// Returns the newest version.
    #[inline]
    pub fn newest(self) -> VersionRef<'a> {
        self.entries.newest(self.pos)
    }

    /// Returns the newest record, which may be a tombstone.
    #[inline]
    pub fn newest_record(self) -> &'a Record {
        self.entries.record(self.pos)
    }

    /// Returns the newest record, unless the key is deleted.
    #[inline]
    pub fn live(self) -> Option<&'a Record> {
        self.entries.is_live(self.pos).then(|| self.newest_record())
    }

    /// Returns the size of the newest record, or 0 if the key is deleted.
    #[inline]
    pub fn live_bytes(self) -> u64 {
        self.live().map_or(0, |record| record.size() as u64)
    }

    /// Returns the record visible at `at_rev`, if the key existed then.
    #[inline]
    pub fn live_at(self, at_rev: i64) -> Option<Cow<'a, Record>> {
        if self.entries.main_revision(self.pos) <= at_rev {
            return self.live().map(Cow::Borrowed);
        }
        self.older_at(at_rev).filter(|version| !version.is_tombstone()).map(VersionRef::record)
    }

    /// Returns true if the key existed at `at_rev`.
    #[inline]
    pub fn exists_at(self, at_rev: i64) -> bool {
        if self.entries.main_revision(self.pos) <= at_rev {
            return self.entries.is_live(self.pos);
        }
        self.older_at(at_rev).is_some_and(|version| !version.is_tombstone())
    }

    /// Returns the newest version at or before `at_rev`, which may be a tombstone.
    #[inline]
    pub fn version_at(self, at_rev: i64) -> Option<VersionRef<'a>> {
        if self.entries.main_revision(self.pos) <= at_rev { Some(self.newest()) } else { self.older_at(at_rev) }
    }

    /// Returns the newest version older than `revision`.
    pub fn version_before(self, revision: Revision) -> Option<VersionRef<'a>> {
        Some(self.newest())
            .filter(|newest| newest.revision() < revision)
            .or_else(|| self.find_older(|other| other < revision))
    }

    /// Returns the version written at exactly `revision`.
    pub fn written_at(self, revision: Revision) -> Option<VersionRef<'a>> {
        self.version_before(Revision { sub: revision.sub + 1, ..revision })
            .filter(|version| version.revision() == revision)
    }

    /// Returns true if the key is deleted or has older versions, so that compaction may reclaim
    /// something.
    #[inline]
    pub fn is_stale(self) -> bool {
        self.entries.is_stale(self.pos)
    }

    /// Iterates over all versions, newest first.
    pub fn versions(self) -> impl Iterator<Item = VersionRef<'a>> {
        std::iter::once(self.newest()).chain(self.iter_older(|_| true))
    }

    /// Visits all versions, newest first. Prefer this to [`Entry::versions`] in large scans: most
    /// keys have one version, and building an empty iterator would dominate the cost.
    #[inline]
    pub fn for_each_version(self, mut visit: impl FnMut(VersionRef<'a>)) {
        visit(self.newest());
        if self.is_stale() {
            self.iter_older(|_| true).for_each(visit);
        }
    }

    /// Visits the versions in `revisions`, newest first, decoding few others.
    #[inline]
    pub fn for_each_version_in(self, revisions: &Range<Revision>, mut visit: impl FnMut(VersionRef<'a>)) {
        let newest = self.newest();
        if revisions.contains(&newest.revision()) {
            visit(newest);
        }
        if self.is_stale() {
            let older = self.iter_older(|revision| revision < revisions.end);
            older.take_while(|version| version.revision() >= revisions.start).for_each(visit);
        }
    }

    /// Returns true if [`Versions::compact`](super::versions::Versions::compact) would drop
    /// anything.
    pub fn has_garbage(self, at_rev: i64) -> bool {
        // Compaction keeps the version visible at `at_rev`, unless it is an earlier tombstone, and
        // drops all older ones.
        let has_older = |survivor: VersionRef<'_>| self.version_before(survivor.revision()).is_some();
        self.is_stale()
            && self
                .version_at(at_rev)
                .is_some_and(|survivor| survivor.is_tombstone_before(at_rev) || has_older(survivor))
    }

    /// Not inlined, to keep the hot path for reads at the latest revision small.
    #[inline(never)]
    fn older_at(self, at_rev: i64) -> Option<VersionRef<'a>> {
        self.find_older(|revision| revision.main <= at_rev)
    }

    /// Returns the newest superseded version that satisfies `is_old`. If `is_old` holds for a
    /// revision, it must hold for all older ones.
    fn find_older(self, is_old: impl Fn(Revision) -> bool) -> Option<VersionRef<'a>> {
        let loose = self.loose().and_then(|loose| loose.find_newest(|version| is_old(version.revision())));
        loose
            .map(Version::as_ref)
            .or_else(|| Some(VersionRef::unpack(self.packed()?.find_newest(is_old)?, self.blocks)))
    }

    /// Iterates over the superseded versions that satisfy `is_old`, newest first.
    fn iter_older(self, is_old: impl Fn(Revision) -> bool + Copy) -> impl Iterator<Item = VersionRef<'a>> {
        let loose = self.loose().into_iter().flat_map(List::iter).skip_while(move |loose| !is_old(loose.revision()));
        let packed = self.packed().into_iter().flat_map(move |packed| packed.iter(is_old));
        loose.map(Version::as_ref).chain(packed.map(move |item| VersionRef::unpack(item, self.blocks)))
    }

    fn loose(self) -> Option<&'a List<Version>> {
        self.entries.loose(self.pos)
    }

    /// Returns the packed versions, if any.
    pub(super) fn packed(self) -> Option<&'a PackedVersions> {
        self.entries.packed(self.pos)
    }
}
