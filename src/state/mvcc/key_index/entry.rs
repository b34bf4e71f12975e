//! A key with its versions, as it is read where it lies in the index.
//!
//! Its versions are, from newer to older: the newest, those that are *loose* in a list, and those that are [packed](super::packed).
//! Nothing but the newest is looked at unless it is asked for.

use std::borrow::Cow;
use std::ops::Range;

use super::blob_table::Blocks;
use super::entries::Entries;
use super::list::List;
use super::packed::Packed;
use super::versions::{Size, Version, VersionRef};
use crate::proto::Record;
use crate::state::mvcc::event::Revision;
use crate::state::mvcc::image_codec::Output;

/// See the module. The key's bytes are those in its newest record.
#[derive(Clone, Copy, Debug)]
pub struct Entry<'a> {
    entries: &'a Entries,
    at: usize,
    blocks: &'a Blocks,
}

impl Entries {
    /// One of them.
    #[inline]
    pub fn get<'a>(&'a self, at: usize, blocks: &'a Blocks) -> Entry<'a> {
        Entry { entries: self, at, blocks }
    }

    /// Those at `places`.
    pub fn within<'a>(
        &'a self,
        places: Range<usize>,
        blocks: &'a Blocks,
    ) -> impl DoubleEndedIterator<Item = Entry<'a>> {
        places.map(move |at| self.get(at, blocks))
    }

    /// All of them.
    pub fn iter<'a>(&'a self, blocks: &'a Blocks) -> impl DoubleEndedIterator<Item = Entry<'a>> {
        self.within(0..self.len(), blocks)
    }
}

impl<'a> Entry<'a> {
    /// Writes all versions, but not their records.
    pub fn write_to(self, output: &mut Output<'_>) {
        self.newest().write_to(output);
        let older: Vec<VersionRef<'_>> = if self.is_stale() { self.versions().skip(1).collect() } else { Vec::new() };
        output.number(older.len() as u64);
        older.into_iter().rev().for_each(|version| version.write_to(output));
    }

    /// Adds what it takes beside its place in the leaf.
    pub fn measure(self, size: &mut Size) {
        size.index += self.loose().map_or(0, List::bytes) + self.packed().map_or(0, Packed::bytes);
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
        self.entries.newest(self.at)
    }

    /// Its record, be it a tombstone.
    #[inline]
    pub fn newest_record(self) -> &'a Record {
        self.entries.record(self.at)
    }

    /// The newest record, if the key exists.
    #[inline]
    pub fn live(self) -> Option<&'a Record> {
        self.entries.is_live(self.at).then(|| self.newest_record())
    }

    /// Bytes of that record.
    #[inline]
    pub fn live_bytes(self) -> u64 {
        self.live().map_or(0, |record| record.size() as u64)
    }

    /// The record at main revision `at`, if the key existed then.
    #[inline]
    pub fn live_at(self, at: i64) -> Option<Cow<'a, Record>> {
        if self.entries.main(self.at) <= at {
            return self.live().map(Cow::Borrowed);
        }
        self.older_at(at).filter(|version| !version.is_tombstone()).map(VersionRef::record)
    }

    /// Whether the key existed at main revision `at`.
    #[inline]
    pub fn exists_at(self, at: i64) -> bool {
        if self.entries.main(self.at) <= at {
            return self.entries.is_live(self.at);
        }
        self.older_at(at).is_some_and(|version| !version.is_tombstone())
    }

    /// The newest version at main revision `at`, which may be a tombstone.
    #[inline]
    pub fn current_at(self, at: i64) -> Option<VersionRef<'a>> {
        if self.entries.main(self.at) <= at { Some(self.newest()) } else { self.older_at(at) }
    }

    /// The newest version from before `revision`.
    pub fn before(self, revision: Revision) -> Option<VersionRef<'a>> {
        Some(self.newest()).filter(|newest| newest.revision() < revision).or_else(|| self.older(|at| at < revision))
    }

    /// The version written at `revision`, if there is one.
    pub fn written_at(self, revision: Revision) -> Option<VersionRef<'a>> {
        self.before(Revision { sub: revision.sub + 1, ..revision }).filter(|version| version.revision() == revision)
    }

    /// Whether compaction may have something to do here.
    #[inline]
    pub fn is_stale(self) -> bool {
        self.entries.is_stale(self.at)
    }

    /// All versions, newest first.
    pub fn versions(self) -> impl Iterator<Item = VersionRef<'a>> {
        std::iter::once(self.newest()).chain(self.all_older(|_| true))
    }

    /// The same for a walk over millions of keys, of which most have one version: an iterator over none costs more than the rest.
    #[inline]
    pub fn for_each_version(self, mut visit: impl FnMut(VersionRef<'a>)) {
        visit(self.newest());
        if self.is_stale() {
            self.all_older(|_| true).for_each(visit);
        }
    }

    /// The same of some revisions; few others are unpacked.
    #[inline]
    pub fn for_each_version_of(self, revisions: &Range<Revision>, mut visit: impl FnMut(VersionRef<'a>)) {
        let newest = self.newest();
        if revisions.contains(&newest.revision()) {
            visit(newest);
        }
        if self.is_stale() {
            let older = self.all_older(|revision| revision < revisions.end);
            older.take_while(|version| version.revision() >= revisions.start).for_each(visit);
        }
    }

    /// Whether [`Versions::compact`](super::versions::Versions::compact) would drop anything.
    pub fn has_garbage(self, at: i64) -> bool {
        // The newest version at or before `at` stays, unless it is a past tombstone; what is older goes.
        let is_followed = |keeper: VersionRef<'_>| self.before(keeper.revision()).is_some();
        self.is_stale() && self.current_at(at).is_some_and(|keeper| keeper.is_past_tombstone(at) || is_followed(keeper))
    }

    /// Not inlined: it would stand in the way of those who read what is current.
    #[inline(never)]
    fn older_at(self, at: i64) -> Option<VersionRef<'a>> {
        self.older(|revision| revision.main <= at)
    }

    /// The newest superseded version for which `is_old` holds, as it does for all before one of them.
    fn older(self, is_old: impl Fn(Revision) -> bool) -> Option<VersionRef<'a>> {
        let loose = self.loose().and_then(|loose| loose.newest_of(|version| is_old(version.revision())));
        loose.map(Version::as_ref).or_else(|| Some(VersionRef::unpack(self.packed()?.newest_of(is_old)?, self.blocks)))
    }

    /// All of these, newest first.
    fn all_older(self, is_old: impl Fn(Revision) -> bool + Copy) -> impl Iterator<Item = VersionRef<'a>> {
        let loose = self.loose().into_iter().flat_map(List::iter).skip_while(move |loose| !is_old(loose.revision()));
        let packed = self.packed().into_iter().flat_map(move |packed| packed.iter(is_old));
        loose.map(Version::as_ref).chain(packed.map(move |item| VersionRef::unpack(item, self.blocks)))
    }

    fn loose(self) -> Option<&'a List<Version>> {
        self.entries.loose(self.at)
    }

    /// Its packed versions, if there are any.
    pub(super) fn packed(self) -> Option<&'a Packed> {
        self.entries.packed(self.at)
    }
}
