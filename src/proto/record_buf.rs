//! Where a record's bytes lie: alone on the heap, or in a [`Block`] with many others.

use std::num::NonZeroU32;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use triomphe::ThinArc;

use super::block_checksum::BlockChecksums;
use crate::base::mmap;

/// Bytes in which many records lie, in memory or in a file that is mapped there. It goes when the last of them does.
#[derive(Debug)]
pub struct Block {
    bytes: Bytes,
    /// Bytes of records that their owner still counts as his.
    live_bytes: AtomicU64,
    /// What the bytes must be, if they come from a disk.
    checksums: OnceLock<BlockChecksums>,
}

/// Two words, whichever it is: there is one for each version of each key.
#[derive(Clone)]
pub(super) enum RecordBuf {
    Heap(ThinArc<(), u8>),
    Block { block: Arc<Block>, start: u32, len: NonZeroU32 },
}

const _: () = assert!(size_of::<RecordBuf>() == 16, "a record buffer must be two words");

impl Block {
    /// A block of these bytes, none of which counts as live.
    ///
    /// # Panics
    /// When they are 4 GiB or more.
    pub fn new(bytes: Bytes) -> Arc<Self> {
        assert!(u32::try_from(bytes.len()).is_ok(), "block too large: {} bytes", bytes.len());
        Arc::new(Self { bytes, live_bytes: AtomicU64::new(0), checksums: OnceLock::new() })
    }

    /// Has whatever is [read](Block::read) here compared with these sums from now on.
    ///
    /// # Panics
    /// When it has some already.
    pub fn set_checksums(&self, checksums: BlockChecksums) {
        assert!(self.checksums.set(checksums).is_ok(), "block checksums are already set");
    }

    /// What it is guarded with.
    pub fn checksums(&self) -> Option<&BlockChecksums> {
        self.checksums.get()
    }

    /// The bytes of a place. If they are not as they were written the process ends: as with a file that cannot be read, there is nothing
    /// else to answer or to apply.
    #[inline]
    pub fn read(&self, range: Range<usize>) -> &[u8] {
        if let Some(checksums) = self.checksums.get()
            && !checksums.is_verified(&range, mmap::checksum_epoch())
        {
            self.verify_or_abort(checksums, range.clone());
        }
        &self.bytes[range]
    }

    /// All bytes, whether they are as they were written or not: to know where they lie, not to read them.
    pub fn unverified_bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Lets the system begin to read the bytes of a place, should they be on a disk.
    pub fn prefetch(&self, range: Range<usize>) {
        mmap::prefetch(&self.bytes[range]);
    }

    /// Gives back the memory that looks have taken, if this is a file; the next look brings it again.
    pub fn evict(&self) {
        mmap::evict(&self.bytes);
    }

    #[cold]
    #[inline(never)]
    fn verify_or_abort(&self, checksums: &BlockChecksums, range: Range<usize>) {
        mmap::record_access(&self.bytes[range.clone()]);
        // In this order: the age that begins with a crowd is known after the crowd.
        let (epoch, cache_result) = (mmap::checksum_epoch(), !mmap::is_oversubscribed());
        if let Err(at) = checksums.verify(&self.bytes, &range, epoch, cache_result) {
            tracing::error!(
                at,
                file_bytes = self.bytes.len(),
                "checksum mismatch in a blob file; exiting. The next start rebuilds the state without this file."
            );
            mmap::mark_corrupt(&self.bytes);
            std::process::abort();
        }
    }

    /// Bytes of records that are [kept](super::Record::count_in) and not [given up](super::Record::count_out).
    pub fn live_bytes(&self) -> u64 {
        self.live_bytes.load(Ordering::Relaxed)
    }
}

impl RecordBuf {
    /// On the heap; `write` gets the bytes, all zero.
    pub(super) fn heap(len: usize, write: impl FnOnce(&mut [u8])) -> Self {
        // Written where it stays: a vector would be copied.
        let mut bytes = ThinArc::from_header_and_iter((), std::iter::repeat_n(0, len));
        bytes.with_arc_mut(|bytes| {
            write(triomphe::Arc::get_mut(bytes).expect("a new allocation is not shared").slice_mut());
        });
        Self::Heap(bytes)
    }

    pub(super) fn copy_from_slice(bytes: &[u8]) -> Self {
        Self::Heap(ThinArc::from_header_and_slice((), bytes))
    }

    /// `None` where nothing lies.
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

    /// As [`Block::read`], of a part of the bytes; `part.end <= size`.
    #[inline]
    pub(super) fn read(&self, range: Range<usize>) -> &[u8] {
        match self {
            Self::Heap(bytes) => &bytes.slice[range],
            Self::Block { block, start, .. } => block.read(*start as usize + range.start..*start as usize + range.end),
        }
    }

    /// As [`Block::unread`].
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

    /// Whether the bytes can be read without waiting for a disk.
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
