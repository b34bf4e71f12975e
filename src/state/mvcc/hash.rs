//! etcd's `HashKV`: a checksum of the retained versions. For the same content, it is equal on every
//! member and equal to etcd's.

use super::crc_combine::combine;
use super::key_index::{KeyIndex, KeyRange};
use super::revision_iter::iter_by_revision;
use crate::proto::Version;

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

/// Computes a CRC-32C over the bucket name `key`, followed by the bucket key and encoded `KeyValue`
/// of each retained version up to `at_rev`, in revision order.
///
/// A version at or before the compacted revision is included only if it is visible at `at_rev` and
/// is not a tombstone, because etcd releases differ in whether they keep a tombstone at the
/// compacted revision. If no key exists at `at_rev`, etcd treats its empty keep set as no filter,
/// so everything that the compaction retained is included.
pub fn hash_kv(index: &KeyIndex, compact_revision: i64, at_rev: i64) -> u32 {
    let is_empty = index.count(KeyRange::new(&[], &[0]), at_rev) == 0;
    hash(index, compact_revision, at_rev, if is_empty { compact_revision } else { at_rev })
}

/// Computes the hash that etcd records while compacting to `at_rev`. The keep set is then that of
/// this compaction. It is never empty, because it includes the last change even if that is a
/// deletion.
pub fn hash_before_compaction(index: &KeyIndex, compact_revision: i64, at_rev: i64) -> u32 {
    hash(index, compact_revision, at_rev, at_rev)
}

fn hash(index: &KeyIndex, compact_revision: i64, at_rev: i64, visible_at: i64) -> u32 {
    let versions = iter_by_revision(index, |entry| {
        let current = entry.version_at(visible_at).map(|version| version.revision());
        move |version: Version| {
            let revision = version.revision();
            let is_retained = revision.main > compact_revision || (Some(revision) == current && !version.is_tombstone);
            revision.main <= at_rev && is_retained
        }
    });
    versions.fold(crc32c::crc32c(b"key"), |hash, version| {
        combine(hash, version.checksum, version.checksummed_bytes() as u32)
    })
}

/// Iterates in revision order over the versions up to `at_rev` that survive a compaction at
/// `compact_revision`.
pub fn retained_versions(index: &KeyIndex, compact_revision: i64, at_rev: i64) -> impl Iterator<Item = Version> {
    iter_by_revision(index, move |entry| {
        let survivor = entry
            .version_at(compact_revision)
            .filter(|version| !version.is_tombstone || version.revision().main == compact_revision)
            .map(|version| version.revision());
        move |version: Version| {
            let revision = version.revision();
            revision.main <= at_rev && (revision.main > compact_revision || Some(revision) == survivor)
        }
    })
}
