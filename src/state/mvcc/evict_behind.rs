//! Evicts mapped pages that a sequential scan has finished with.
//!
//! Mapped pages count towards the resident set until they are evicted. Evicting as it goes limits a
//! hash or snapshot to a few megabytes, however much it reads. Used by `revision_iter` and
//! `store::flush`.

use std::ops::Range;
use std::sync::Arc;

use crate::proto::Block;

/// The approximate amount that a scan keeps resident. After an eviction, other readers of the same
/// blocks pay one page fault per [`FAULT_AROUND_BYTES`].
const WINDOW_BYTES: usize = 4 << 20;
/// The window that one page fault maps, including neighbouring pages.
const FAULT_AROUND_BYTES: usize = 64 << 10;

/// Tracks the blocks that a scan has touched. Evicts them when the window is full, and on drop.
#[derive(Default)]
pub struct EvictBehind<'a> {
    /// Each touched block with the end offset of its last access. Accesses alternate between blocks
    /// whose revisions interleave. Holds at most `WINDOW_BYTES / FAULT_AROUND_BYTES` entries.
    blocks: Vec<(&'a Block, usize)>,
    bytes: usize,
}

impl<'a> EvictBehind<'a> {
    /// Registers the location of the next record to be read, or `None` for a heap record. The
    /// caller must have finished reading all earlier records.
    #[inline]
    pub fn record_access(&mut self, location: Option<(&'a Arc<Block>, Range<usize>)>) {
        let Some((block, range)) = location else { return };
        if self.bytes >= WINDOW_BYTES {
            self.evict();
        }
        let gap = match self.blocks.iter_mut().rfind(|(tracked, _)| std::ptr::eq(*tracked, &**block)) {
            Some((_, end)) => range.start.abs_diff(std::mem::replace(end, range.end)),
            None => {
                self.blocks.push((block, range.end));
                FAULT_AROUND_BYTES
            }
        };
        self.bytes += gap.min(FAULT_AROUND_BYTES) + range.len();
    }

    fn evict(&mut self) {
        self.blocks.drain(..).for_each(|(block, _)| block.evict());
        self.bytes = 0;
    }
}

impl Drop for EvictBehind<'_> {
    fn drop(&mut self) {
        self.evict();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use bytes::Bytes;

    use super::*;
    use crate::base::mmap::MappedRegion;
    use crate::proto::{Record, etcdserverpb as pb};
    use crate::state::{BlobBuilder, Command, RecordAccess, Store};

    /// Mock mapped files that count their evictions.
    #[derive(Default)]
    struct MockFiles(Vec<(MappedRegion, Arc<AtomicUsize>)>);

    impl MockFiles {
        fn add(&mut self, bytes: &[u8]) -> Bytes {
            let (bytes, count) = (Bytes::copy_from_slice(bytes), Arc::new(AtomicUsize::new(0)));
            let captured = (bytes.clone(), count.clone());
            let evict_hook = move || {
                let (_, count) = &captured;
                count.fetch_add(1, Ordering::Relaxed);
            };
            self.0.push((MappedRegion::new(&bytes, Arc::new(evict_hook)), count));
            bytes
        }

        /// Returns each file's evictions since the last call.
        fn take_eviction_counts(&self) -> Vec<usize> {
            self.0.iter().map(|(_, count)| count.swap(0, Ordering::Relaxed)).collect()
        }
    }

    /// The compaction hash reads every record, and would double a member's memory use without
    /// eviction.
    #[test]
    fn scan_evicts_blocks_it_has_read() {
        let (store, mut files) = (Store::new(), MockFiles::default());
        for key in 0..160 {
            let (key, value) = (format!("{key}").into(), vec![0; WINDOW_BYTES / 64].into());
            store.apply(&Command::Put(pb::PutRequest { key, value, ..Default::default() }));
        }
        let mut flush = |builder: BlobBuilder| {
            let bytes = files.add(builder.as_bytes());
            Some(builder.finish_mapped(bytes))
        };
        assert!(store.flush_all(WINDOW_BYTES / 4, &mut flush));
        assert!(!files.take_eviction_counts().contains(&0), "flushing reads the keys of all records");
        let view = store.view();
        assert_eq!(view.iter_by_revision(RecordAccess::Sizes).count(), 160);
        assert!(files.take_eviction_counts().iter().all(|count| *count == 0), "nothing was read");
        let mut scan = view.iter_by_revision(RecordAccess::Bytes);
        scan.nth(100).unwrap();
        let counts = files.take_eviction_counts();
        assert!(counts.first() > Some(&0) && counts.last() == Some(&0), "{counts:?}");
        drop(scan);
        files.take_eviction_counts();
        view.hash_kv(0).unwrap();
        assert!(files.take_eviction_counts().iter().all(|count| (1..=2).contains(count)));
    }

    #[test]
    fn interleaved_blocks_are_evicted_once() {
        let mut files = MockFiles::default();
        let blocks = [(); 2].map(|()| Block::new(files.add(&vec![0; WINDOW_BYTES / 4])));
        let offsets =
            (0..WINDOW_BYTES / 4).step_by(128).flat_map(|offset| blocks.each_ref().map(|block| (block, offset)));
        let records: Vec<_> = offsets.map(|(block, offset)| Record::from_block(block, offset..offset + 100)).collect();
        let mut evictor = EvictBehind::default();
        records.iter().for_each(|record| evictor.record_access(record.block_range()));
        drop(evictor);
        assert_eq!(files.take_eviction_counts(), [1, 1]);
    }
}
