//! Read access to one key and its versions in the index.

use std::ops::Range;

use kelson_base::proto::{Record, Revision, Version};

use super::leaf::Entry;
use super::sparse::is_bit_set;
use super::stats::Space;
use super::versions::OlderVersions;

impl<'a> Entry<'a> {
    /// Returns a copy of the key.
    pub fn key(self) -> Vec<u8> {
        self.leaf.keys.get(self.pos)
    }

    /// Returns the length of the key.
    #[inline]
    pub(crate) fn key_len(self) -> usize {
        self.leaf.keys.len_of(self.pos)
    }

    /// Returns the newest version, which may be a tombstone. That takes a checksum of the key, so
    /// scans prefer [`Entry::newest_revision`].
    #[inline]
    pub(crate) fn newest(self) -> Version {
        self.deleted_at()
            .map(|revision| self.tombstone(revision))
            .or_else(|| self.newest_stored())
            .expect("an entry has a version")
    }

    /// Returns the revision of the newest version.
    #[inline]
    pub(crate) fn newest_revision(self) -> Revision {
        self.deleted_at().unwrap_or_else(|| self.newest().revision())
    }

    /// Returns the revision of the tombstone that follows the stored versions, if there is one.
    #[inline]
    pub(super) fn deleted_at(self) -> Option<Revision> {
        if self.is_live() { None } else { self.leaf.tombstones.get(self.pos) }
    }

    /// Builds the version that deletes this key at `revision`.
    pub(super) fn tombstone(self, revision: Revision) -> Version {
        Version::of(revision, true, &Record::tombstone(&self.key(), revision.main))
    }

    /// Returns `None` if the entry has only its tombstone.
    #[inline]
    pub(super) fn newest_stored(self) -> Option<Version> {
        let mut encoded = self.leaf.versions.newest.get(self.pos);
        (!encoded.is_empty()).then(|| Version::decode(&mut encoded).expect("a leaf is well-formed"))
    }

    #[inline]
    pub(super) fn older(self) -> Option<&'a OlderVersions> {
        self.leaf.versions.older.get(self.pos)
    }

    /// Returns true unless the key is deleted.
    #[inline]
    pub(crate) fn is_live(self) -> bool {
        is_bit_set(self.leaf.live, self.pos)
    }

    /// Returns the newest version, unless the key is deleted.
    #[inline]
    pub(crate) fn live(self) -> Option<Version> {
        self.is_live().then(|| self.newest_stored())?
    }

    /// Returns the space that the key's versions take.
    pub(crate) fn space(self) -> Space {
        let newest_bytes = self.newest_stored().map_or(0, |version| version.size.into());
        let history_bytes = self.older().map_or(0, OlderVersions::record_bytes);
        if self.is_live() {
            return Space { keys: 1, live_bytes: newest_bytes, history_bytes };
        }
        let tombstone_bytes = self.deleted_at().map_or(0, |at| Record::tombstone_size(self.key_len(), at.main) as u64);
        Space { history_bytes: history_bytes + newest_bytes + tombstone_bytes, ..Space::default() }
    }

    /// Returns the version visible at `at_rev`, if the key existed then.
    #[inline]
    pub(crate) fn live_at(self, at_rev: i64) -> Option<Version> {
        self.live_before(Revision { main: at_rev, sub: i64::MAX })
    }

    /// Returns the version visible just before `revision`, if the key existed then.
    #[inline]
    pub(crate) fn live_before(self, revision: Revision) -> Option<Version> {
        if self.deleted_at().is_some_and(|deleted| deleted < revision) {
            return None;
        }
        self.version_before(revision)?.live()
    }

    /// Returns true if the key existed at `at_rev`.
    pub(crate) fn exists_at(self, at_rev: i64) -> bool {
        self.live_at(at_rev).is_some()
    }

    /// Returns the newest version at or before `at_rev`, which may be a tombstone.
    #[inline]
    pub(crate) fn version_at(self, at_rev: i64) -> Option<Version> {
        self.version_before(Revision { main: at_rev, sub: i64::MAX })
    }

    /// Returns the newest version older than `revision`.
    #[inline]
    pub(crate) fn version_before(self, revision: Revision) -> Option<Version> {
        if let Some(deleted) = self.deleted_at().filter(|deleted| *deleted < revision) {
            return Some(self.tombstone(deleted));
        }
        match self.newest_stored()? {
            newest if newest.revision() < revision => Some(newest),
            _ => self.older()?.find_newest(|other| other < revision),
        }
    }

    /// Returns true if the key is deleted or has older versions, so that compaction may reclaim
    /// something.
    #[inline]
    pub(crate) fn is_stale(self) -> bool {
        is_bit_set(!self.leaf.live | self.leaf.versions.older.bits(), self.pos)
    }

    /// Iterates over all versions, newest first.
    pub(crate) fn versions(self) -> impl Iterator<Item = Version> + use<'a> {
        let tombstone = self.deleted_at().map(|revision| self.tombstone(revision));
        tombstone
            .into_iter()
            .chain(self.newest_stored())
            .chain(self.older().into_iter().flat_map(|older| older.iter(|_| true)))
    }

    /// Iterates over the versions in `revisions`, newest first, decoding few others.
    #[inline]
    pub(crate) fn versions_in(self, revisions: Range<Revision>) -> impl Iterator<Item = Version> + use<'a> {
        let deleted = self.deleted_at().filter(|deleted| revisions.contains(deleted));
        deleted.map(|deleted| self.tombstone(deleted)).into_iter().chain(self.stored_in(revisions))
    }

    /// Like [`Entry::versions_in`], but cheaper, for a caller that needs only the revisions.
    pub(crate) fn revisions_in(self, revisions: Range<Revision>) -> impl Iterator<Item = Revision> + use<'a> {
        let deleted = self.deleted_at().filter(|deleted| revisions.contains(deleted));
        deleted.into_iter().chain(self.stored_in(revisions).map(|version| version.revision()))
    }

    #[inline]
    fn stored_in(self, Range { start, end }: Range<Revision>) -> impl Iterator<Item = Version> + use<'a> {
        let newest = self.newest_stored().filter(|newest| newest.revision() >= start);
        let older =
            newest.and_then(|_| self.older()).into_iter().flat_map(move |older| older.iter(move |old| old < end));
        let older = older.take_while(move |version| version.revision() >= start);
        newest.filter(|newest| newest.revision() < end).into_iter().chain(older)
    }

    /// Returns the revision before which a compaction at `at_rev` drops all versions, or `None` if
    /// it drops none. As in etcd's `keyIndex.compact`, only the newest of the versions at or before
    /// `at_rev` is kept, and not even that if it is a tombstone before `at_rev`.
    pub(crate) fn garbage_end(self, at_rev: i64) -> Option<Revision> {
        let survivor = self.is_stale().then(|| self.version_at(at_rev))??;
        let mut end = survivor.revision();
        end.sub += i64::from(survivor.is_tombstone_before(at_rev));
        self.version_before(end).map(|_| end)
    }
}
