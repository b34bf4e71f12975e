//! Backing storage for a record: its own heap allocation, or a reference into a data file.
//!
//! A reference lets a response or an event name any number of records without holding their values.
//! The code that sends them loads a few at a time, with a [`Loader`](super::Loader).

use std::io;
use std::sync::{Arc, OnceLock};

use triomphe::ThinArc;

use super::{Record, Version};
use crate::base::member_scope;

/// A file that holds records.
pub trait RecordSource: Send + Sync {
    /// Returns the record of `version` if it can be read without waiting for the disk.
    fn try_read(&self, version: &Version) -> Option<Record>;

    /// Returns the record of `version`. Blocks.
    ///
    /// # Errors
    /// Fails if the record is unreadable or corrupt. The source has then told its member to stop.
    fn read(&self, version: &Version) -> io::Result<Record>;
}

/// The bytes of one record.
#[derive(Clone)]
pub(super) enum RecordBuf {
    Heap(ThinArc<(), u8>),
    Stored(Arc<Stored>),
}

/// A record in a file, which this reference keeps from being deleted.
pub(super) struct Stored {
    source: Arc<dyn RecordSource>,
    pub version: Version,
    /// Set by the first access that borrows the bytes.
    loaded: OnceLock<Record>,
}

impl RecordBuf {
    /// Allocates `len` zeroed bytes on the heap and lets `write` fill them.
    pub(super) fn heap(len: usize, write: impl FnOnce(&mut [u8])) -> Self {
        // Write directly into the final allocation, to avoid copying from a `Vec`. Unoptimised, the
        // iterator would cost several calls per byte, which dominates tests with large values.
        let mut bytes = match cfg!(debug_assertions) {
            false => ThinArc::from_header_and_iter((), std::iter::repeat_n(0, len)),
            true => ThinArc::from_header_and_slice((), &vec![0; len]),
        };
        bytes.with_arc_mut(|bytes| {
            write(triomphe::Arc::get_mut(bytes).expect("a new allocation is not shared").slice_mut());
        });
        Self::Heap(bytes)
    }

    pub(super) fn copy_from_slice(bytes: &[u8]) -> Self {
        Self::Heap(ThinArc::from_header_and_slice((), bytes))
    }
}

impl Record {
    /// The memory that a [stored](Record::stored) record takes.
    pub const STORED_BYTES: usize = size_of::<Self>() + size_of::<[usize; 2]>() + size_of::<Stored>();

    /// Refers to the record of `version` in `source`, without reading it.
    pub fn stored(source: Arc<dyn RecordSource>, version: Version) -> Self {
        Self(RecordBuf::Stored(Arc::new(Stored { source, version, loaded: OnceLock::new() })))
    }

    /// Returns true if the record only refers to a file.
    #[inline]
    pub fn is_stored(&self) -> bool {
        matches!(self.0, RecordBuf::Stored(_))
    }

    /// Returns the record on the heap, unless that needs a wait for the disk.
    pub fn try_load(&self) -> Option<Self> {
        match &self.0 {
            RecordBuf::Heap(_) => Some(self.clone()),
            RecordBuf::Stored(stored) => stored.source.try_read(&stored.version),
        }
    }

    /// Returns the record on the heap. Blocks.
    ///
    /// # Errors
    /// See [`RecordSource::read`].
    pub fn load(&self) -> io::Result<Self> {
        match &self.0 {
            RecordBuf::Heap(_) => Ok(self.clone()),
            RecordBuf::Stored(stored) => stored.source.read(&stored.version),
        }
    }

    /// Like [`Record::load`], for a caller that has no correct result without the record. A failure
    /// is [fatal](member_scope::fatal).
    pub fn must_load(&self) -> Self {
        self.load().unwrap_or_else(|error| member_scope::fatal(&error.to_string()))
    }

    /// Returns the encoded bytes. A stored record is [loaded](Record::must_load) first, and then
    /// stays in memory with this reference.
    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        match &self.0 {
            RecordBuf::Heap(bytes) => &bytes.slice,
            RecordBuf::Stored(stored) => stored.loaded.get_or_init(|| self.must_load()).as_bytes(),
        }
    }

    /// Returns the encoded size. Reads no file.
    #[inline]
    pub fn size(&self) -> usize {
        match &self.0 {
            RecordBuf::Heap(bytes) => bytes.slice.len(),
            RecordBuf::Stored(stored) => stored.version.size as usize,
        }
    }
}
