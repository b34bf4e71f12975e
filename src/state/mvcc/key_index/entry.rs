//! A key with its versions, as it is read where it lies in the index.
//!
//! Its versions are, from newer to older: the newest, those that are *loose* in a list, and those that are [packed](super::packed).
//! Nothing but the newest is looked at unless it is asked for.

use std::borrow::Cow;
use std::ops::Range;

use super::blob_table::BlockTable;
use super::entries::Entries;
use super::list::List;
use super::packed::PackedVersions;
use super::versions::{IndexMemory, Version, VersionRef};
use crate::proto::Record;
use crate::state::mvcc::event::Revision;
use crate::state::mvcc::image_codec::ImageWriter;

/// See the module. The key's bytes are those in its newest record.
#[derive(Clone, Copy, Debug)]
pub struct Entry<'a> {
    entries: &'a Entries,
    pos: usize,
    blocks: &'a BlockTable,
}

impl Entries {
    /// One of them.
    #[inline]
    pub fn get<'a>(&'a self, pos: usize, blocks: &'a BlockTable) -> Entry<'a> {
        Entry { entries: self, pos, blocks }
    }

    /// Those at `places`.
    pub fn range<'a>(
        &'a self,
        positions: Range<usize>,
        blocks: &'a BlockTable,
    ) -> impl DoubleEndedIterator<Item = Entry<'a>> {
        positions.map(move |pos| self.get(pos, blocks))
    }

    /// All of them.
    pub fn iter<'a>(&'a self, blocks: &'a BlockTable) -> impl DoubleEndedIterator<Item = Entry<'a>> {
        self.range(0..self.len(), blocks)
    }
}

impl<'a> Entry<'a> {
    /// Writes all versions, but not their records.
    pub fn write_to(self, output: &mut ImageWriter<'_>) {
        self.newest().write_to(output);
        let older: Vec<VersionRef<'_>> = if self.is_stale() { self.versions().skip(1).collect() } else { Vec::new() };
        output.write_varint(older.len() as u64);
        older.into_iter().rev().for_each(|version| version.write_to(output));
    }

    /// Adds what it takes beside its place in the leaf.
    pub fn measure(self, size: &mut IndexMemory) {
        size.index += self.loose().map_or(0, List::bytes) + self.packed().map_or(0, PackedVersions::bytes);
        let loose = self.loose().into_iter().flat_map(List::iter).map(Version::record);
        size.records += loose.chain([self.newest_record()]).map(Record::heap_bytes).sum::<usize>();
    }

    /// The key.
    #[inline]
    pub fn key(self) -> &'a [u8] {
        self.newest_record().key()
    }

    /// The newest version.
    #[inline]
    pub fn newest(self) -> VersionRef<'a> {
        self.entries.newest(self.pos)
    }

    /// Its record, be it a tombstone.
    #[inline]
    pub fn newest_record(self) -> &'a Record {
        self.entries.record(self.pos)
    }

    /// The newest record, if the key exists.
    #[inline]
    pub fn live(self) -> Option<&'a Record> {
        self.entries.is_live(self.pos).then(|| self.newest_record())
    }

    /// Bytes of that record.
    #[inline]
    pub fn live_bytes(self) -> u64 {
        self.live().map_or(0, |record| record.size() as u64)
    }

    /// The record at main revision `at`, if the key existed then.
    #[inline]
    pub fn live_at(self, at_rev: i64) -> Option<Cow<'a, Record>> {
        if self.entries.main_revision(self.pos) <= at_rev {
            return self.live().map(Cow::Borrowed);
        }
        self.older_at(at_rev).filter(|version| !version.is_tombstone()).map(VersionRef::record)
    }

    /// Whether the key existed at main revision `at`.
    #[inline]
    pub fn exists_at(self, at_rev: i64) -> bool {
        if self.entries.main_revision(self.pos) <= at_rev {
            return self.entries.is_live(self.pos);
        }
        self.older_at(at_rev).is_some_and(|version| !version.is_tombstone())
    }

    /// The newest version at main revision `at`, which may be a tombstone.
    #[inline]
    pub fn version_at(self, at_rev: i64) -> Option<VersionRef<'a>> {
        if self.entries.main_revision(self.pos) <= at_rev { Some(self.newest()) } else { self.older_at(at_rev) }
    }

    /// The newest version from before `revision`.
    pub fn version_before(self, revision: Revision) -> Option<VersionRef<'a>> {
        Some(self.newest())
            .filter(|newest| newest.revision() < revision)
            .or_else(|| self.find_older(|other| other < revision))
    }

    /// The version written at `revision`, if there is one.
    pub fn written_at(self, revision: Revision) -> Option<VersionRef<'a>> {
        self.version_before(Revision { sub: revision.sub + 1, ..revision })
            .filter(|version| version.revision() == revision)
    }

    /// Whether compaction may have something to do here.
    #[inline]
    pub fn is_stale(self) -> bool {
        self.entries.is_stale(self.pos)
    }

    /// All versions, newest first.
    pub fn versions(self) -> impl Iterator<Item = VersionRef<'a>> {
        std::iter::once(self.newest()).chain(self.iter_older(|_| true))
    }

    /// The same for a walk over millions of keys, of which most have one version: an iterator over none costs more than the rest.
    #[inline]
    pub fn for_each_version(self, mut visit: impl FnMut(VersionRef<'a>)) {
        visit(self.newest());
        if self.is_stale() {
            self.iter_older(|_| true).for_each(visit);
        }
    }

    /// The same of some revisions; few others are unpacked.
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

    /// Whether [`Versions::compact`](super::versions::Versions::compact) would drop anything.
    pub fn has_garbage(self, at_rev: i64) -> bool {
        // The newest version at or before `at` stays, unless it is a past tombstone; what is older goes.
        let has_older = |survivor: VersionRef<'_>| self.version_before(survivor.revision()).is_some();
        self.is_stale()
            && self
                .version_at(at_rev)
                .is_some_and(|survivor| survivor.is_tombstone_before(at_rev) || has_older(survivor))
    }

    /// Not inlined: it would stand in the way of those who read what is current.
    #[inline(never)]
    fn older_at(self, at_rev: i64) -> Option<VersionRef<'a>> {
        self.find_older(|revision| revision.main <= at_rev)
    }

    /// The newest superseded version for which `is_old` holds, as it does for all before one of them.
    fn find_older(self, is_old: impl Fn(Revision) -> bool) -> Option<VersionRef<'a>> {
        let loose = self.loose().and_then(|loose| loose.find_newest(|version| is_old(version.revision())));
        loose
            .map(Version::as_ref)
            .or_else(|| Some(VersionRef::unpack(self.packed()?.find_newest(is_old)?, self.blocks)))
    }

    /// All of these, newest first.
    fn iter_older(self, is_old: impl Fn(Revision) -> bool + Copy) -> impl Iterator<Item = VersionRef<'a>> {
        let loose = self.loose().into_iter().flat_map(List::iter).skip_while(move |loose| !is_old(loose.revision()));
        let packed = self.packed().into_iter().flat_map(move |packed| packed.iter(is_old));
        loose.map(Version::as_ref).chain(packed.map(move |item| VersionRef::unpack(item, self.blocks)))
    }

    fn loose(self) -> Option<&'a List<Version>> {
        self.entries.loose(self.pos)
    }

    /// Its packed versions, if there are any.
    pub(super) fn packed(self) -> Option<&'a PackedVersions> {
        self.entries.packed(self.pos)
    }
}
