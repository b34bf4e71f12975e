//! Backing storage for a record: its own heap allocation, or a range of a shared [`Block`].

use std::num::NonZeroU32;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use triomphe::ThinArc;

use super::block_checksum::BlockChecksums;
use crate::base::{member_scope, mmap};

/// A buffer or memory-mapped file that holds many records. It is released when the last reference
/// to any of them is dropped.
#[derive(Debug)]
pub struct Block {
    bytes: Bytes,
    /// The total size of the records that are marked live.
    live_bytes: AtomicU64,
    /// Set if the block is backed by a file.
    checksums: OnceLock<BlockChecksums>,
}

/// The bytes of one record. Kept to two words, because there is one per version of each key.
#[derive(Clone)]
pub(super) enum RecordBuf {
    Heap(ThinArc<(), u8>),
    Block { block: Arc<Block>, start: u32, len: NonZeroU32 },
}

const _: () = assert!(size_of::<RecordBuf>() == 16, "a record buffer must be two words");

impl Block {
    /// Creates a block with no live records.
    ///
    /// # Panics
    /// Panics if `bytes` is 4 GiB or larger.
    pub fn new(bytes: Bytes) -> Arc<Self> {
        assert!(u32::try_from(bytes.len()).is_ok(), "block too large: {} bytes", bytes.len());
        Arc::new(Self { bytes, live_bytes: AtomicU64::new(0), checksums: OnceLock::new() })
    }

    /// Makes all later [reads](Block::read) verify their bytes against `checksums`.
    ///
    /// # Panics
    /// Panics if checksums are already set.
    pub fn set_checksums(&self, checksums: BlockChecksums) {
        assert!(self.checksums.set(checksums).is_ok(), "block checksums are already set");
    }

    /// Returns the block's checksums, if set.
    pub fn checksums(&self) -> Option<&BlockChecksums> {
        self.checksums.get()
    }

    /// Returns the verified bytes at `range`. A checksum mismatch is
    /// [fatal](member_scope::fatal), because there is no correct data to serve or apply.
    #[inline]
    pub fn read(&self, range: Range<usize>) -> &[u8] {
        if let Some(checksums) = self.checksums.get()
            && !checksums.is_verified(&range, mmap::checksum_epoch())
        {
            self.verify(checksums, range.clone());
        }
        &self.bytes[range]
    }

    /// Returns all bytes without verifying them. Use this for the block's address and length, not
    /// its content.
    pub fn unverified_bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Starts readahead of `range`.
    pub fn prefetch(&self, range: Range<usize>) {
        mmap::prefetch(&self.bytes[range]);
    }

    /// Evicts the block's pages if it is a mapped file. The next read faults them in again.
    pub fn evict(&self) {
        mmap::evict(&self.bytes);
    }

    #[cold]
    #[inline(never)]
    fn verify(&self, checksums: &BlockChecksums, range: Range<usize>) {
        mmap::record_access(&self.bytes[range.clone()]);
        // Load the epoch first. Oversubscription sets its flag before advancing the epoch, so a
        // thread that sees the new epoch also sees the flag.
        let (epoch, cache_result) = (mmap::checksum_epoch(), !mmap::is_oversubscribed());
        if let Err(at) = checksums.verify(&self.bytes, &range, epoch, cache_result) {
            tracing::error!(
                at,
                file_bytes = self.bytes.len(),
                "checksum mismatch in a blob file; exiting. The next start rebuilds the state without this file."
            );
            mmap::mark_corrupt(&self.bytes);
            member_scope::fatal("checksum mismatch in a blob file");
        }
    }

    /// Returns the total size of the records that were [marked live](super::Record::mark_live) and
    /// not yet [marked dead](super::Record::mark_dead).
    pub fn live_bytes(&self) -> u64 {
        self.live_bytes.load(Ordering::Relaxed)
    }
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

    /// Refers to `range` in `block`. Returns `None` if the range is empty.
    pub(super) fn from_block(block: &Arc<Block>, range: Range<usize>) -> Option<Self> {
        let len = NonZeroU32::new(block.bytes[range.clone()].len() as u32)?;
        Some(Self::Block { block: block.clone(), start: range.start as u32, len })
    }

    #[inline]
    pub(super) fn as_bytes(&self) -> &[u8] {
        match self {
            Self::Heap(bytes) => &bytes.slice,
            Self::Block { block, start, len } => block.read(*start as usize..*start as usize + len.get() as usize),
        }
    }

    /// Like [`Block::read`], with `range` relative to the record. Requires
    /// `range.end <= self.size()`.
    #[inline]
    pub(super) fn read(&self, range: Range<usize>) -> &[u8] {
        match self {
            Self::Heap(bytes) => &bytes.slice[range],
            Self::Block { block, start, .. } => block.read(*start as usize + range.start..*start as usize + range.end),
        }
    }

    /// See [`Block::unverified_bytes`].
    #[inline]
    pub(super) fn unverified_bytes(&self) -> &[u8] {
        match self {
            Self::Heap(bytes) => &bytes.slice,
            Self::Block { block, start, len } => &block.bytes[*start as usize..][..len.get() as usize],
        }
    }

    #[inline]
    pub(super) fn size(&self) -> usize {
        match self {
            Self::Heap(bytes) => bytes.slice.len(),
            Self::Block { len, .. } => len.get() as usize,
        }
    }

    pub(super) fn block_range(&self) -> Option<(&Arc<Block>, Range<usize>)> {
        match self {
            Self::Heap(_) => None,
            Self::Block { block, start, len } => Some((block, *start as usize..*start as usize + len.get() as usize)),
        }
    }

    /// Returns true if the bytes can be read without disk I/O.
    pub(super) fn is_resident(&self) -> bool {
        self.block().is_none() || mmap::is_resident(self.unverified_bytes())
    }

    pub(super) fn mark_live(&self) {
        if let Self::Block { block, len, .. } = self {
            block.live_bytes.fetch_add(len.get().into(), Ordering::Relaxed);
        }
    }

    pub(super) fn mark_dead(&self) {
        if let Self::Block { block, len, .. } = self {
            block.live_bytes.fetch_sub(len.get().into(), Ordering::Relaxed);
        }
    }

    pub(super) fn block(&self) -> Option<&Arc<Block>> {
        match self {
            Self::Heap(_) => None,
            Self::Block { block, .. } => Some(block),
        }
    }
}
