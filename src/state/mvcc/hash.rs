//! etcd's `HashKV`: a checksum of the retained versions. For the same content, it is equal on every
//! member and equal to etcd's.

use super::key_index::{KeyIndex, KeyRange, VersionRef};
use super::revision_iter::{RecordAccess, VersionedRecord, iter_by_revision};
use crate::proto::Record;
use crate::state::event::Revision;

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
    let versions = iter_by_revision(index, RecordAccess::Bytes, |entry| {
        let current = entry.version_at(visible_at).map(VersionRef::revision);
        move |version: VersionRef<'_>| {
            let revision = version.revision();
            let is_retained =
                revision.main > compact_revision || (Some(revision) == current && !version.is_tombstone());
            revision.main <= at_rev && is_retained
        }
    });
    versions.fold(crc32c::crc32c(b"key"), |hash, (revision, tombstone, record)| {
        hash_version(hash, revision, tombstone, &record)
    })
}

fn hash_version(hash: u32, revision: Revision, tombstone: bool, record: &Record) -> u32 {
    let bucket_key = bucket_key(revision, tombstone);
    if tombstone {
        // etcd stores a tombstone as a `KeyValue` with only the key set.
        let key_only = Record::tombstone(record.key(), 0);
        return crc32c::crc32c_append(crc32c::crc32c_append(hash, &bucket_key), key_only.as_bytes());
    }
    crc32c::crc32c_append(crc32c::crc32c_append(hash, &bucket_key[..17]), record.as_bytes())
}

/// Iterates in revision order over the versions up to `at_rev` that survive a compaction at
/// `compact_revision`.
pub fn retained_versions(
    index: &KeyIndex,
    compact_revision: i64,
    at_rev: i64,
    access: RecordAccess,
) -> impl Iterator<Item = VersionedRecord<'_>> {
    iter_by_revision(index, access, move |entry| {
        let survivor = entry
            .version_at(compact_revision)
            .filter(|version| !version.is_tombstone() || version.revision().main == compact_revision)
            .map(VersionRef::revision);
        move |version: VersionRef<'_>| {
            let revision = version.revision();
            revision.main <= at_rev && (revision.main > compact_revision || Some(revision) == survivor)
        }
    })
}

/// Encodes a revision as a key of etcd's `key` bucket: big-endian main revision, `_`, big-endian
/// sub-revision, and `t` for a tombstone.
fn bucket_key(revision: Revision, tombstone: bool) -> [u8; 18] {
    let mut key = [b'_'; 18];
    key[..8].copy_from_slice(&revision.main.to_be_bytes());
    key[9..17].copy_from_slice(&revision.sub.to_be_bytes());
    key[17] = if tombstone { b't' } else { 0 };
    key
}
