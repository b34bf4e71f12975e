//! The global allocator: mimalloc plus a sampled estimate of live heap bytes.
//!
//! The estimate lets the memory report separate live allocations from free heap and non-heap
//! memory.

use std::alloc::{GlobalAlloc, Layout};
use std::sync::atomic::{AtomicUsize, Ordering};

use kelson_base::os;
use mimalloc::MiMalloc;

/// One in this many small blocks is counted, with a corresponding weight. The choice depends only
/// on the address, so allocation and deallocation agree.
const BLOCKS_PER_SAMPLE: usize = 64;
/// Largest block size that is sampled. Larger blocks are rare and are counted exactly.
const SMALL_BYTES_MAX: usize = 4095;
/// A zeroed allocation of at least this size, other than a byte buffer, is assumed to be a sparsely
/// used table. sled allocates ten or more of 512 KiB each.
const TABLE_BYTES_MIN: usize = 256 << 10;

static ALLOCATED_BYTES: AtomicUsize = AtomicUsize::new(0);

// mimalloc's first two pages would otherwise be huge, wasting 3 MB.
kelson_base::disable_huge_pages_before_main!();

/// Wraps mimalloc, which scales across threads. glibc's allocator would return large buffers to the
/// kernel after every page of a range response.
pub struct CountingAllocator;

/// Returns an estimate of the live heap bytes.
pub fn allocated_bytes() -> usize {
    ALLOCATED_BYTES.load(Ordering::Relaxed)
}

/// Returns a block's contribution to the estimate.
#[inline]
fn weight(block: usize, bytes: usize) -> usize {
    if bytes > SMALL_BYTES_MAX {
        bytes
    } else if is_sampled(block) {
        bytes * BLOCKS_PER_SAMPLE
    } else {
        0
    }
}

/// Returns true if the block at this address is in the sample. Block addresses have regular
/// strides, so Fibonacci hashing spreads them evenly.
#[inline]
fn is_sampled(block: usize) -> bool {
    (block as u64 >> 4).wrapping_mul(0x9e37_79b9_7f4a_7c15) < u64::MAX / BLOCKS_PER_SAMPLE as u64
}

#[inline]
fn record_alloc(block: *mut u8, bytes: usize) {
    let weight = weight(block.addr(), bytes);
    if weight > 0 && !block.is_null() {
        ALLOCATED_BYTES.fetch_add(weight, Ordering::Relaxed);
    }
}

#[inline]
fn record_free(block: usize, bytes: usize) {
    let weight = weight(block, bytes);
    if weight > 0 {
        ALLOCATED_BYTES.fetch_sub(weight, Ordering::Relaxed);
    }
}

// SAFETY: every call is forwarded to mimalloc, which provides the requested size and alignment.
#[expect(unsafe_code, reason = "GlobalAlloc is an unsafe trait")]
unsafe impl GlobalAlloc for CountingAllocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc`.
        let block = unsafe { MiMalloc.alloc(layout) };
        record_alloc(block, layout.size());
        block
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc_zeroed`.
        let block = unsafe { MiMalloc.alloc_zeroed(layout) };
        if layout.size() >= TABLE_BYTES_MIN && layout.align() > 1 && !block.is_null() {
            // mimalloc clears a reused block by writing it, which leaves every page resident.
            // SAFETY: the block is zeroed and has not been handed out yet.
            unsafe { os::memory::discard_zeroed_pages(block, layout.size()) }
        }
        record_alloc(block, layout.size());
        block
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        record_free(block.addr(), layout.size());
        // SAFETY: the caller upholds the contract of `GlobalAlloc::dealloc`.
        unsafe { MiMalloc.dealloc(block, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_bytes: usize) -> *mut u8 {
        let old_addr = block.addr();
        // SAFETY: the caller upholds the contract of `GlobalAlloc::realloc`.
        let block = unsafe { MiMalloc.realloc(block, layout, new_bytes) };
        if !block.is_null() {
            record_free(old_addr, layout.size());
            record_alloc(block, new_bytes);
        }
        block
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sampling_rate_is_independent_of_block_size() {
        const BLOCKS: usize = 500 * BLOCKS_PER_SAMPLE;
        for bytes in [16, 48, 64, 80, 112, 256, 512, 1024, 1536, 3584] {
            let blocks = (0..BLOCKS).map(|block| 0x7f3a_1234_0100 + block * bytes);
            let sampled = blocks.filter(|block| is_sampled(*block)).count();
            assert!((400..600).contains(&sampled), "{sampled} of {BLOCKS} with {bytes} bytes");
        }
    }

    #[test]
    #[cfg(target_os = "linux")]
    #[expect(unsafe_code, reason = "calls mincore")]
    fn zeroed_table_in_reused_block_is_not_resident() {
        let (page_bytes, len) = (rustix::param::page_size(), TABLE_BYTES_MIN / size_of::<u64>());
        for _ in 0..16 {
            let mut table = std::hint::black_box(vec![0_u64; len]);
            let first = table.as_ptr().addr().next_multiple_of(page_bytes);
            let mut pages = vec![0_u8; TABLE_BYTES_MIN / page_bytes - 1];
            // SAFETY: `pages` has one byte for each page queried.
            let status = unsafe {
                libc::mincore(std::ptr::without_provenance_mut(first), pages.len() * page_bytes, pages.as_mut_ptr())
            };
            assert!(status == 0 && pages.iter().all(|page| page & 1 == 0), "{pages:?}");
            assert!(table.iter().all(|number| *number == 0));
            table.fill(u64::MAX);
            std::hint::black_box(table);
        }
    }

    /// A key index leaf exactly fills a size class. The next class would use up to 25% more memory.
    #[test]
    #[expect(unsafe_code, reason = "calls mi_usable_size")]
    fn exact_size_class_is_not_rounded_up() {
        for bytes in [768, 1536, 5120] {
            let blocks = vec![vec![1_u64; bytes / size_of::<u64>()]; 200];
            // SAFETY: mimalloc allocated these blocks.
            let usable_sizes =
                blocks.iter().map(|block| unsafe { libmimalloc_sys::mi_usable_size(block.as_ptr().cast()) });
            assert_eq!(usable_sizes.max(), Some(bytes));
        }
    }

    #[test]
    fn estimate_tracks_realloc_and_cross_thread_free() {
        // Large enough to dominate the allocations of concurrent tests.
        const BYTES: usize = 1 << 28;
        let threshold = allocated_bytes() + BYTES / 2;
        let mut buffer = vec![0_u8; 16];
        buffer.reserve_exact(BYTES);
        assert!(allocated_bytes() > threshold);
        buffer.shrink_to_fit();
        assert!(allocated_bytes() < threshold);
        buffer.reserve_exact(BYTES);
        assert!(allocated_bytes() > threshold);
        std::thread::spawn(move || drop(buffer)).join().unwrap();
        assert!(allocated_bytes() < threshold);
    }
}
