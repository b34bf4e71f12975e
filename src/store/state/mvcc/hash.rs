//! etcd's `HashKV`: a checksum of the retained versions. For the same content, it is equal on every
//! member and equal to etcd's.

use kelson_base::proto::Version;

use super::crc_combine::combine;
use super::key_index::{Entry, KeyIndex, KeyRange};
use super::revision_iter::{Entries, iter_by_revision};

/// The result of a `HashKV` computation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashKv {
    /// CRC-32C, computed as etcd does.
    pub hash: u32,
    /// Compacted revision; -1 when the store was never compacted, as etcd reports it.
    pub compact_revision: i64,
    /// The highest revision included in the hash.
    pub revision: i64,
}

/// The versions that a hash covers: those up to `at_rev`.
///
/// A version at or before the compacted revision is included only if it is visible at `visible_at`
/// and is not a tombstone, because etcd releases differ in whether they keep a tombstone at the
/// compacted revision.
#[derive(Clone, Copy)]
pub struct HashRange {
    compact_revision: i64,
    at_rev: i64,
    visible_at: i64,
}

impl HashRange {
    /// Returns the range of a `HashKV` request. If no key exists at `at_rev`, etcd treats its empty
    /// keep set as no filter, so everything that the compaction retained is included.
    pub(crate) fn of_request(index: &KeyIndex, compact_revision: i64, at_rev: i64) -> Self {
        let is_empty = index.count(KeyRange::new(&[], &[0]), at_rev) == 0;
        Self { compact_revision, at_rev, visible_at: if is_empty { compact_revision } else { at_rev } }
    }

    /// Returns the range that etcd hashes while compacting to `at_rev`. The keep set is then that of
    /// this compaction. It is never empty, because it includes the last change even if that is a
    /// deletion.
    pub(crate) fn of_compaction(compact_revision: i64, at_rev: i64) -> Self {
        Self { compact_revision, at_rev, visible_at: at_rev }
    }

    /// Computes a CRC-32C over the bucket name `key`, followed by the bucket key and encoded
    /// `KeyValue` of each version in the range, in revision order.
    pub(crate) fn hash(self, index: &impl Entries) -> HashKv {
        // etcd reports -1 before the first compaction.
        let compact_revision = if self.compact_revision == 0 { -1 } else { self.compact_revision };
        HashKv { hash: checksum(index, self), compact_revision, revision: self.at_rev }
    }
}

fn checksum(index: &impl Entries, HashRange { compact_revision, at_rev, visible_at }: HashRange) -> u32 {
    let versions = iter_by_revision(index, |entry| {
        let current = entry.live_at(visible_at).map(|version| version.revision());
        move |version: Version| {
            let revision = version.revision();
            let is_retained = revision.main > compact_revision || Some(revision) == current;
            revision.main <= at_rev && is_retained
        }
    });
    versions.fold(crc32c::crc32c(b"key"), |hash, version| {
        combine(hash, version.checksum, version.checksummed_bytes() as u32)
    })
}

/// Iterates in revision order over the versions up to `at_rev` that survive a compaction at
/// `compact_revision`.
pub(crate) fn retained_versions(index: &KeyIndex, compact_revision: i64, at_rev: i64) -> impl Iterator<Item = Version> {
    iter_by_revision(index, move |entry| retained_filter(entry, compact_revision, at_rev))
}

/// Returns the filter that selects [`retained_versions`] among those of `entry`.
pub(crate) fn retained_filter(
    entry: Entry<'_>,
    compact_revision: i64,
    at_rev: i64,
) -> impl Fn(Version) -> bool + use<> {
    let survivor = entry
        .version_at(compact_revision)
        .filter(|version| !version.is_tombstone || version.revision().main == compact_revision)
        .map(|version| version.revision());
    move |version: Version| {
        let revision = version.revision();
        revision.main <= at_rev && (revision.main > compact_revision || Some(revision) == survivor)
    }
}
