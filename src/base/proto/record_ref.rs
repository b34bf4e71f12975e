//! References to records that may be in a data file. A [`Record`] is always in memory. A
//! [`RecordRef`] gives no access to the key or the value, so every read of a file is an explicit call.

use std::io;
use std::sync::Arc;

use super::{Record, Version};
use crate::member_scope;

/// A file that holds records.
pub trait RecordSource: Send + Sync {
    /// Returns the record of `version` if it can be read without waiting for the disk.
    fn try_read(&self, version: &Version) -> Option<Record>;

    /// Like [`RecordSource::try_read`], for ascending `versions`. Neighbours may share one read.
    fn try_read_all(&self, versions: &[Version]) -> Vec<Option<Record>> {
        versions.iter().map(|version| self.try_read(version)).collect()
    }

    /// Fills those of the ascending `slots` that need no wait for the disk. This is for long lists, so
    /// it need not cache the records.
    fn try_fill(&self, slots: &mut [RecordSlot<'_>]) {
        fill_from_records(self, slots);
    }

    /// Returns the record of `version`. Blocks.
    ///
    /// # Errors
    /// Fails if the record is unreadable and no peer supplies it, with [`io::ErrorKind::Interrupted`]
    /// if one may later. The source has told its member to stop if the record is lost.
    fn read(&self, version: &Version) -> io::Result<Record>;
}

/// The place of a record in a response.
pub struct RecordSlot<'a> {
    /// The version of the record.
    pub version: Version,
    /// As long as the record.
    pub bytes: &'a mut [u8],
    /// True once `bytes` holds the record.
    pub is_filled: bool,
}

/// Implements [`RecordSource::try_fill`] with [`RecordSource::try_read_all`].
pub fn fill_from_records(source: &(impl RecordSource + ?Sized), slots: &mut [RecordSlot<'_>]) {
    let versions: Vec<_> = slots.iter().map(|slot| slot.version).collect();
    for (slot, record) in slots.iter_mut().zip(source.try_read_all(&versions)) {
        if let Some(record) = record {
            slot.bytes.copy_from_slice(record.as_bytes());
            slot.is_filled = true;
        }
    }
}

/// The location of a record. It keeps a data file from being deleted, so do not hold it while waiting
/// for a client: keep the [`Version`], and locate it again.
#[derive(Clone)]
pub enum RecordRef {
    /// The record is in memory.
    Loaded(Record),
    /// The record of this version is in this file.
    Stored(Arc<dyn RecordSource>, Version),
}

impl RecordRef {
    /// Returns the encoded size of the record.
    #[inline]
    pub fn size(&self) -> usize {
        match self {
            Self::Loaded(record) => record.size(),
            Self::Stored(_, version) => version.size as usize,
        }
    }

    /// Returns true if the record is only in a file.
    #[inline]
    pub fn is_stored(&self) -> bool {
        matches!(self, Self::Stored(..))
    }

    /// Returns the record, unless that needs a wait for the disk.
    #[inline]
    pub fn try_load(&self) -> Option<Record> {
        match self {
            Self::Loaded(record) => Some(record.clone()),
            Self::Stored(source, version) => source.try_read(version),
        }
    }

    /// Loads those of `records` that need no wait for the disk, in the order of their files.
    pub fn try_load_all(records: &mut [Self]) {
        let mut stored = Vec::new();
        for (pos, record) in records.iter().enumerate() {
            if let Self::Stored(source, version) = record {
                stored.push((pos, source, version));
            }
        }
        stored.sort_unstable_by_key(|(.., version)| version.revision());
        let mut loaded = Vec::with_capacity(stored.len());
        for group in stored.chunk_by(|(_, a, _), (_, b, _)| Arc::ptr_eq(a, b)) {
            let (_, source, _) = group[0];
            let versions: Vec<_> = group.iter().map(|(.., version)| **version).collect();
            loaded.extend(group.iter().map(|(pos, ..)| *pos).zip(source.try_read_all(&versions)));
        }
        for (pos, record) in loaded {
            if let Some(record) = record {
                records[pos] = Self::Loaded(record);
            }
        }
    }

    /// Returns the record. Blocks.
    ///
    /// # Errors
    /// See [`RecordSource::read`].
    pub fn load(&self) -> io::Result<Record> {
        match self {
            Self::Loaded(record) => Ok(record.clone()),
            Self::Stored(source, version) => source.read(version),
        }
    }

    /// Like [`RecordRef::load`], for a caller that has no correct result without the record. See
    /// [`must_read`].
    pub fn must_load(&self) -> Record {
        must_read(|| self.load())
    }
}

/// Repeats `read` while a corrupt record awaits a peer; the source paces the attempts. Any other
/// failure is [fatal](member_scope::fatal).
pub fn must_read<T>(mut read: impl FnMut() -> io::Result<T>) -> T {
    loop {
        match read() {
            Ok(found) => return found,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => member_scope::fatal(&error.to_string()),
        }
    }
}
