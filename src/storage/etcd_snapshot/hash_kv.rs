//! etcd's `HashKV` of a file: record by record as it stands there, without a state being made of it. So it also tells whether
//! the state that was made of a file is the one that etcd had.

use std::collections::{HashMap, HashSet};

use super::{Bucket, Error, SnapshotReader};
use crate::proto::Fields;
use crate::storage::backend::RevisionKey;

/// What etcd says of a member's keys and their history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashKv {
    /// CRC-32C.
    pub hash: u32,
    /// The revision up to which was hashed.
    pub revision: i64,
    /// The compacted revision; -1 without one.
    pub compact_revision: i64,
}

/// Why a file has no such hash. The texts of the last two are etcd's.
#[derive(Debug, thiserror::Error)]
pub enum HashError {
    /// It cannot be read.
    #[error(transparent)]
    File(#[from] Error),
    /// There is no such revision yet.
    #[error("mvcc: required revision is a future revision")]
    Future,
    /// There is no such revision any more.
    #[error("mvcc: required revision has been compacted")]
    Compacted,
}

impl SnapshotReader {
    /// Hashes what is kept up to `revision` (0 = the newest) as etcd does (`mvcc/hash.go`).
    ///
    /// # Errors
    /// [`HashError`]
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
        self.for_each_revision(|key, bytes, value| {
            // Where no key is left, etcd takes the empty list for none.
            let is_dropped = key.main <= compact_revision && !live.is_empty() && !live.contains(&(key.main, key.sub));
            // Its versions differ in whether compaction keeps a tombstone at the compacted revision.
            let is_boundary_tombstone = key.main == compact_revision && key.tombstone;
            if key.main <= revision && !is_dropped && !is_boundary_tombstone {
                hash = crc32c::crc32c_append(crc32c::crc32c_append(hash, bytes), value);
            }
            Ok(())
        })?;
        Ok(HashKv { hash, revision, compact_revision })
    }

    /// The newest revision of all, and the newest of each key at `revision`, of those that exist then. Without a
    /// compacted revision nobody asks for the latter.
    fn live_revisions_at(&self, revision: i64, compact_revision: i64) -> Result<(i64, HashSet<(i64, i64)>), Error> {
        if compact_revision < 0 {
            let newest =
                |key: Vec<u8>| RevisionKey::decode(&key).map(|key| key.main).ok_or_else(|| self.bad_revision(&key));
            return Ok((self.last_key(Bucket::Key)?.map_or(Ok(0), newest)?, HashSet::new()));
        }
        let mut newest = 0;
        let mut live: HashMap<Box<[u8]>, (i64, i64)> = HashMap::new();
        self.for_each_revision(|key, bytes, value| {
            newest = key.main;
            if key.main > revision {
                return Ok(());
            }
            let name = &value[Fields::parse(value).map_err(|_| self.bad_revision(bytes))?.key];
            if key.tombstone {
                live.remove(name);
            } else if let Some(latest) = live.get_mut(name) {
                *latest = (key.main, key.sub);
            } else {
                live.insert(name.into(), (key.main, key.sub));
            }
            Ok(())
        })?;
        Ok((newest, live.into_values().collect()))
    }

    /// Visits each revision's key, decoded and as it stands, and its record.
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
