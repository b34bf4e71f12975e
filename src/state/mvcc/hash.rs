//! etcd's `HashKV`: one number for what is kept, the same on every member and the same as etcd's for the same content.

use super::event::Revision;
use super::key_index::{KeyIndex, KeyRange, VersionRef};
use super::revision_iter::{RecordAccess, VersionedRecord, iter_by_revision};
use crate::base::mutants::{Mutant, planted};
use crate::proto::Record;

/// etcd's hash over what is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashKv {
    /// CRC-32C, computed as etcd does.
    pub hash: u32,
    /// Compacted revision; -1 when the store was never compacted, as etcd reports it.
    pub compact_revision: i64,
    /// The revision up to which was hashed.
    pub revision: i64,
}

/// CRC-32C over `key` and then, in revision order, each kept revision up to `at`: its key in etcd's bucket and its encoded
/// KeyValue. Of what lies at or before the compacted revision only the versions still current at `at` count, and no
/// tombstones, for etcd's versions differ in whether they keep one at the compacted revision. Where no key is left at `at`,
/// etcd takes its empty list of current versions for none at all, and all that the compaction kept counts.
pub fn hash_kv(index: &KeyIndex, compact_revision: i64, at_rev: i64) -> u32 {
    let is_empty = index.count(KeyRange::new(&[], &[0]), at_rev) == 0 && !planted(Mutant::HashOfEmpty);
    hash(index, compact_revision, at_rev, if is_empty { compact_revision } else { at_rev })
}

/// The same as etcd computes it while it compacts to `at`. The list is that of what this compaction keeps then, which has the last
/// change, were it a deletion, and is never empty.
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
            (revision.main <= at_rev || planted(Mutant::HashOfLater)) && is_retained
        }
    });
    versions.fold(crc32c::crc32c(b"key"), |hash, (revision, tombstone, record)| {
        hash_version(hash, revision, tombstone, &record)
    })
}

fn hash_version(hash: u32, revision: Revision, tombstone: bool, record: &Record) -> u32 {
    let bucket_key = bucket_key(revision, tombstone);
    if tombstone {
        // etcd's own record of a deletion is the bare key.
        let key_only = Record::tombstone(record.key(), 0);
        return crc32c::crc32c_append(crc32c::crc32c_append(hash, &bucket_key), key_only.as_bytes());
    }
    crc32c::crc32c_append(crc32c::crc32c_append(hash, &bucket_key[..17]), record.as_bytes())
}

/// The versions that compaction at `compact_revision` keeps, up to `at`, in revision order.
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

/// A revision as a key of etcd's bucket: main and sub as big-endian numbers with `_` between them, `t` behind a
/// tombstone's.
fn bucket_key(revision: Revision, tombstone: bool) -> [u8; 18] {
    let mut key = [b'_'; 18];
    key[..8].copy_from_slice(&revision.main.to_be_bytes());
    key[9..17].copy_from_slice(&revision.sub.to_be_bytes());
    key[17] = if tombstone { b't' } else { 0 };
    key
}
