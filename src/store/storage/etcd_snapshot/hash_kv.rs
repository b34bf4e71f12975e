//! Computes etcd's `HashKV` directly from the records of a snapshot file, without building a store.
//! The result is an independent check that a store restored from the file matches etcd's.

use kelson_base::proto::Fields;

use super::{Bucket, Error, LiveKeySummary, LiveKeys, SnapshotReader};
use crate::storage::revision_key::RevisionKey;

/// etcd's hash of the key history, with the revisions that it covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashKv {
    /// CRC-32C.
    pub hash: u32,
    /// The last revision included in the hash.
    pub revision: i64,
    /// The compacted revision, or -1 if there has been no compaction.
    pub compact_revision: i64,
}

/// A failure of [`SnapshotReader::hash_kv`]. The two revision errors use etcd's messages.
#[derive(Debug, thiserror::Error)]
pub enum HashError {
    /// The file is unreadable or corrupt.
    #[error(transparent)]
    File(#[from] Error),
    /// The revision is newer than the snapshot.
    #[error("mvcc: required revision is a future revision")]
    Future,
    /// The revision has been compacted.
    #[error("mvcc: required revision has been compacted")]
    Compacted,
}

impl SnapshotReader {
    /// Hashes the history through `revision` (0 for the latest), following etcd's `mvcc/hash.go`.
    ///
    /// # Errors
    /// Fails if the file cannot be read or the revision is out of range.
    pub fn hash_kv(&self, revision: i64) -> Result<HashKv, HashError> {
        let meta = self.meta()?;
        let compactions = [meta.scheduled_compact, meta.finished_compact];
        let compact_revision = compactions.into_iter().flatten().map(|compaction| compaction.main).max().unwrap_or(-1);
        if revision > 0 && revision < compact_revision {
            return Err(HashError::Compacted);
        }
        let target = if revision > 0 { revision } else { i64::MAX };
        let (newest, live) = self.live_revisions_at(target, compact_revision)?;
        let newest = newest.max(compact_revision).max(1);
        if revision > newest {
            return Err(HashError::Future);
        }
        let revision = target.min(newest);
        let mut hash = crc32c::crc32c(Bucket::Key.name().as_bytes());
        let mut superseded = live.superseded.into_iter();
        self.for_each_revision(|key, bytes, value| {
            let is_live = superseded.next() == Some(false) && !key.tombstone;
            // etcd skips this filter if the set of live revisions is empty.
            let is_dropped = key.main <= compact_revision && live.keys > 0 && !is_live;
            // etcd versions differ in whether compaction keeps a tombstone at the compacted
            // revision, so such tombstones are excluded.
            let is_boundary_tombstone = key.main == compact_revision && key.tombstone;
            if key.main <= revision && !is_dropped && !is_boundary_tombstone {
                hash = crc32c::crc32c_append(crc32c::crc32c_append(hash, bytes), value);
            }
            Ok(())
        })?;
        Ok(HashKv { hash, revision, compact_revision })
    }

    /// Returns the newest revision in the file, and the records that are superseded at `revision`.
    /// The summary is only needed after a compaction, and is empty otherwise.
    fn live_revisions_at(&self, revision: i64, compact_revision: i64) -> Result<(i64, LiveKeySummary), Error> {
        if compact_revision < 0 {
            let newest =
                |key: Vec<u8>| RevisionKey::decode(&key).map(|key| key.main).ok_or_else(|| self.bad_revision(&key));
            return Ok((self.last_key(Bucket::Key)?.map_or(Ok(0), newest)?, LiveKeys::default().finish()));
        }
        let mut newest = 0;
        let mut live = LiveKeys::default();
        self.for_each_revision(|key, bytes, value| {
            newest = key.main;
            if key.main > revision {
                return Ok(());
            }
            let name = &value[Fields::parse(value).map_err(|_| self.bad_revision(bytes))?.key];
            live.add(name, key.tombstone, true);
            Ok(())
        })?;
        Ok((newest, live.finish()))
    }

    /// Calls `visit` with the decoded key, raw key and record of each revision.
    fn for_each_revision(
        &self,
        mut visit: impl FnMut(RevisionKey, &[u8], &[u8]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.for_each_entry(Bucket::Key, |key, value| {
            visit(RevisionKey::decode(key).ok_or_else(|| self.bad_revision(key))?, key, value)
        })
    }

    fn bad_revision(&self, key: &[u8]) -> Error {
        self.corrupt(format!("invalid entry key/{}", key.escape_ascii()))
    }
}
