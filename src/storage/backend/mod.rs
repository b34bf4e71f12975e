//! The backend: the key-value store that holds the on-disk index. This module defines the
//! [`Backend`] trait, its [`WriteBatch`], and the key layout ([`RevisionKey`], [`meta_key`]).
//!
//! The backend is not on the request path. A lost backend is rebuilt from the data files. The only
//! writer is the index thread.
//!
//! ```text
//! meta     := 00 00 00 00 00 00 00 00  'm'  name
//! reserved := 00 00 00 00 00 00 00 00  [ff ...]               internal, see is_reserved
//! revision := main:u64be  '_'  sub:u64be  ['t' = tombstone]   main >= 1, as in etcd's mvcc
//! ```
//!
//! Revision keys sort last and only increase, so a B-tree inserts only at its right edge. The few
//! meta keys, which change in every batch, are clustered at the left edge.

pub mod memory;
pub mod open;
#[cfg_attr(not(feature = "full"), path = "sled/absent.rs")]
pub mod sled;

use std::ops::{ControlFlow, Range};
use std::path::PathBuf;

/// A backend failure. Any error other than [`Error::Visitor`] and [`Error::NoRoom`] poisons the
/// backend: its content is unknown, and every call returns [`Error::Failed`] until the owner
/// reopens it.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file system call failed.
    #[error("{what} {path}: {source}", path = path.display())]
    Io {
        /// The failed operation, as a verb.
        what: &'static str,
        /// The affected file or directory.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// Stored data failed validation.
    #[error("{path}: {reason}", path = path.display())]
    Corrupt {
        /// The corrupt file or directory.
        path: PathBuf,
        /// A description of the corruption.
        reason: String,
    },
    /// The underlying storage library panicked.
    #[error("the backend panicked during {what}: {message}")]
    Panicked {
        /// The failed operation, as a verb.
        what: &'static str,
        /// The panic message.
        message: String,
    },
    /// The backend did not respond in time.
    #[error("{path}: timed out after {seconds} s", path = path.display())]
    Deadline {
        /// The backend directory.
        path: PathBuf,
        /// The timeout that expired.
        seconds: u64,
    },
    /// The operation was abandoned because the member is shutting down.
    #[error("the member is shutting down")]
    Ending,
    /// An earlier call failed.
    #[error("the backend is unusable after an earlier error")]
    Failed,
    /// There is too little free disk space. Nothing was written, and the backend remains usable.
    #[error("disk full: the file system of {path} has {free} bytes left, {needed} are needed", path = path.display())]
    NoRoom {
        /// The backend directory.
        path: PathBuf,
        /// Available space in bytes.
        free: u64,
        /// Required space in bytes.
        needed: u64,
    },
    /// A scan's visitor returned its own error. The backend remains usable.
    #[error("{0}")]
    Visitor(#[source] Box<dyn std::error::Error + Send + Sync>),
}

impl Error {
    /// Returns true if the disk is full, whether the free-space check or the operating system
    /// reported it.
    pub fn is_disk_full(&self) -> bool {
        matches!(self, Self::NoRoom { .. })
            || matches!(self, Self::Io { source, .. } if source.kind() == std::io::ErrorKind::StorageFull)
    }
}

/// Callback that [`Backend::scan`] invokes with each key and value. Returns `Break` to stop the
/// scan.
pub type Visitor<'a> = dyn FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, Error> + 'a;

/// An ordered key-value store with a single writer.
///
/// # Contract
/// - **Ordering.** Keys compare as bytes. Callers never write an empty key or a key for which
///   [`is_reserved`] is true.
/// - **Atomicity.** After a crash, a [`WriteBatch`] is present entirely or not at all. If a batch
///   is present, so are all earlier batches.
/// - **Durability.** Once [`Backend::flush`] returns `Ok`, all earlier batches survive a power
///   failure. Unflushed batches may also survive, because a backend is free to flush early.
/// - **Visibility.** [`Backend::get`] and [`Backend::scan`] see a batch once `write` returns.
/// - **Integrity.** Either flushed data reads back as written, or the next open fails. A backend
///   never silently rolls back.
/// - **Threading.** There is one caller at a time. Backends are `Send` but need not be `Sync`.
pub trait Backend: Send {
    /// Returns the value of `key`.
    ///
    /// # Errors
    /// A failed read returns an [`Error`], never `None`.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error>;

    /// Visits the keys in `from..to` in ascending order.
    ///
    /// # Errors
    /// Fails if a read fails or the visitor returns an error.
    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<(), Error>;

    /// Applies a batch atomically, in memory.
    ///
    /// # Errors
    /// After an error, the batch may or may not be present when the backend is reopened.
    fn write(&mut self, batch: &WriteBatch) -> Result<(), Error>;

    /// Makes all batches written so far durable.
    ///
    /// # Errors
    /// After an error, any unflushed batch may or may not be durable.
    fn flush(&mut self) -> Result<(), Error>;

    /// Returns the ID of the data key that encrypts values, or 0 if they are unencrypted.
    fn key_id(&self) -> u64 {
        0
    }

    /// Returns true if the backend's encryption differs from the current configuration.
    /// [`Backend::write`] keeps using the old key, so the backend should be replaced before further
    /// writes.
    fn has_outdated_key(&self) -> bool {
        false
    }

    /// Returns an estimate of the memory that the backend retains from reads and writes.
    fn cached_bytes(&self) -> u64 {
        0
    }

    /// Releases the memory counted by [`Backend::cached_bytes`] if it exceeds the given limit. May
    /// be slow.
    ///
    /// # Errors
    /// Fails if the backend cannot be flushed or reopened.
    fn trim_cache(&mut self, _cached_bytes_max: u64) -> Result<(), Error> {
        Ok(())
    }

    /// Returns the total size of the backend's files in bytes, or 0 for an in-memory backend.
    ///
    /// # Errors
    /// Fails if the files cannot be listed.
    fn size_on_disk(&self) -> Result<u64, Error>;
}

/// Puts and deletes that a backend applies atomically. Keys and values are copied into a single
/// buffer, which [`WriteBatch::clear`] retains for reuse.
#[derive(Clone, Debug, Default)]
pub struct WriteBatch {
    bytes: Vec<u8>,
    changes: Vec<(Range<usize>, Option<Range<usize>>)>,
}

impl WriteBatch {
    /// Adds a put. The last change to a key wins.
    pub fn put(&mut self, key: &[u8], value: &[u8]) {
        let key = self.append(key);
        let value = self.append(value);
        self.changes.push((key, Some(value)));
    }

    /// Adds a delete. Deleting a missing key is not an error.
    pub fn delete(&mut self, key: &[u8]) {
        let key = self.append(key);
        self.changes.push((key, None));
    }

    /// Returns the number of changes.
    pub fn len(&self) -> usize {
        self.changes.len()
    }

    /// Returns true if the batch has no changes.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Returns the total size of the keys and values.
    pub fn bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Empties the batch but keeps its allocations.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.changes.clear();
    }

    /// Returns the net changes in key order: each key once, with its new value or `None` for
    /// a delete.
    pub fn changes(&self) -> Vec<(&[u8], Option<&[u8]>)> {
        let slice = |range: &Range<usize>| &self.bytes[range.clone()];
        let mut sorted: Vec<_> =
            self.changes.iter().map(|(key, value)| (slice(key), value.as_ref().map(slice))).collect();
        sorted.sort_by_key(|(key, _)| *key);
        // The sort is stable, so the last entry for a key is its latest change.
        sorted.dedup_by(|later, kept| {
            let same = later.0 == kept.0;
            if same {
                *kept = *later;
            }
            same
        });
        sorted
    }

    fn append(&mut self, bytes: &[u8]) -> Range<usize> {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(bytes);
        start..self.bytes.len()
    }
}

/// Prefix that sorts before every revision key. Main revision 0 never occurs.
pub(super) const MAIN_ZERO: [u8; 8] = [0; 8];
/// Prefix of all reserved keys other than [`MAIN_ZERO`] itself.
pub(super) const RESERVED: [u8; 9] = [0, 0, 0, 0, 0, 0, 0, 0, 0xff];
const META: u8 = b'm';
const TOMBSTONE: u8 = b't';

/// Returns true if `key` is internal to the backend. Batches must not contain such keys, and `get`
/// and `scan` hide them.
pub fn is_reserved(key: &[u8]) -> bool {
    key == MAIN_ZERO || key.starts_with(&RESERVED)
}

/// Inclusive lower bound of the meta keys.
pub const META_START: &[u8] = &[0, 0, 0, 0, 0, 0, 0, 0, META];
/// Exclusive upper bound of the meta keys.
pub const META_END: &[u8] = &[0, 0, 0, 0, 0, 0, 0, 0, META + 1];
/// Inclusive lower bound of the revision keys.
pub const REVISIONS_START: &[u8] = &[0, 0, 0, 0, 0, 0, 0, 1];
/// Exclusive upper bound of the revision keys. A main revision is a positive `i64`, so its top bit
/// is clear.
pub const REVISIONS_END: &[u8] = &[0x80];

/// Returns the key of a metadata entry, such as the applied state.
pub fn meta_key(name: &str) -> Vec<u8> {
    let mut key = Vec::with_capacity(MAIN_ZERO.len() + 1 + name.len());
    key.extend_from_slice(&MAIN_ZERO);
    key.push(META);
    key.extend_from_slice(name.as_bytes());
    key
}

/// The revision of one change, with a tombstone flag. Encoded like etcd's revision bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RevisionKey {
    /// Main revision, at least 1.
    pub main: i64,
    /// Position within the main revision, starting at 0.
    pub sub: i64,
    /// True if the change deleted its key.
    pub tombstone: bool,
}

impl RevisionKey {
    const SEPARATOR: u8 = b'_';
    /// Encoded length without the tombstone marker.
    const PUT_BYTES: usize = 17;
    const TOMBSTONE_BYTES: usize = Self::PUT_BYTES + 1;

    /// Encodes the key. Byte order matches revision order.
    pub fn encode(&self) -> EncodedKey {
        debug_assert!(self.main >= 1 && self.sub >= 0, "revision {self:?}");
        let mut bytes = [0; Self::TOMBSTONE_BYTES];
        bytes[..8].copy_from_slice(&self.main.to_be_bytes());
        bytes[8] = Self::SEPARATOR;
        bytes[9..17].copy_from_slice(&self.sub.to_be_bytes());
        bytes[17] = TOMBSTONE;
        EncodedKey { bytes, len: if self.tombstone { Self::TOMBSTONE_BYTES } else { Self::PUT_BYTES } }
    }

    /// Decodes a key. Returns `None` if `bytes` is not a revision key.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let tombstone = match bytes.len() {
            Self::PUT_BYTES => false,
            Self::TOMBSTONE_BYTES if bytes[17] == TOMBSTONE => true,
            _ => return None,
        };
        let main = i64::from_be_bytes(bytes[..8].try_into().ok()?);
        let sub = i64::from_be_bytes(bytes[9..17].try_into().ok()?);
        (bytes[8] == Self::SEPARATOR && main >= 1 && sub >= 0).then_some(Self { main, sub, tombstone })
    }
}

/// An encoded [`RevisionKey`], stored inline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EncodedKey {
    bytes: [u8; RevisionKey::TOMBSTONE_BYTES],
    len: usize,
}

impl std::ops::Deref for EncodedKey {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

/// Panics if `key` is empty or reserved, which indicates a bug in the caller.
pub(super) fn assert_key(key: &[u8]) {
    assert!(!key.is_empty() && !is_reserved(key), "empty or reserved key {key:?} in a write batch");
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The disk can fill up between the free-space check and the open. Startup must treat both
    /// cases alike.
    #[test]
    fn enospc_counts_as_disk_full() {
        let failed = |kind: std::io::ErrorKind| Error::Io { what: "open", path: PathBuf::new(), source: kind.into() };
        assert!(failed(std::io::ErrorKind::StorageFull).is_disk_full());
        assert!(!failed(std::io::ErrorKind::PermissionDenied).is_disk_full());
    }

    proptest! {
        #[test]
        fn revision_keys_sort_in_revision_order(a in (1i64.., 0i64.., any::<bool>()), b in (1i64.., 0i64.., any::<bool>())) {
            let key = |(main, sub, tombstone)| RevisionKey { main, sub, tombstone };
            prop_assert_eq!(key(a).cmp(&key(b)), key(a).encode().cmp(&key(b).encode()));
            prop_assert_eq!(RevisionKey::decode(&key(a).encode()), Some(key(a)));
            prop_assert!(*key(a).encode() >= *REVISIONS_START && *key(a).encode() < *REVISIONS_END);
        }

        #[test]
        fn only_canonical_keys_decode(bytes in proptest::collection::vec(any::<u8>(), 0..20)) {
            if let Some(key) = RevisionKey::decode(&bytes) {
                prop_assert_eq!(&*key.encode(), &bytes[..]);
            }
        }
    }

    #[test]
    fn key_order_is_meta_then_reserved_then_revisions() {
        let meta = meta_key("applied");
        assert!(&meta[..] > META_START && &meta[..] < META_END);
        assert!(&MAIN_ZERO[..] < META_START && META_END < &RESERVED[..] && &RESERVED[..] < REVISIONS_START);
    }

    #[test]
    fn last_change_to_a_key_wins() {
        let mut batch = WriteBatch::default();
        batch.put(b"b", b"1");
        batch.put(b"a", b"2");
        batch.delete(b"b");
        batch.put(b"c", b"3");
        batch.put(b"b", b"4");
        batch.delete(b"c");
        assert_eq!(batch.changes(), vec![(&b"a"[..], Some(&b"2"[..])), (b"b", Some(b"4")), (b"c", None)]);
    }
}
