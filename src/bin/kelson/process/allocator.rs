//! The program's allocator, which knows about how much is allocated: what the process holds beyond that is free, or no heap at all.

use std::alloc::{GlobalAlloc, Layout};
use std::sync::atomic::{AtomicUsize, Ordering};

use libmimalloc_sys::{mi_malloc, mi_zalloc};
use mimalloc::MiMalloc;

/// One block in so many stands for the others. Its address says which, so that whoever frees it finds out the same.
const BLOCKS_PER_COUNTED: usize = 64;
/// Longer blocks are few, and each is counted.
const SHORT_BYTES_MAX: usize = 4095;
/// So many zeroes that are no buffer of bytes are a table of which little may ever be used: sled has ten and more of half a megabyte.
const TABLE_BYTES_MIN: usize = 256 << 10;

static ALLOCATED_BYTES: AtomicUsize = AtomicUsize::new(0);

/// One allocator for many threads; glibc's gives large buffers back to the kernel after every page of answers.
pub struct Counted;

/// About what is allocated.
pub fn allocated_bytes() -> usize {
    ALLOCATED_BYTES.load(Ordering::Relaxed)
}

/// Whether any block is aligned well enough. Asked for an alignment, even this, the allocator adds it to the length: what fills a size of
/// its own exactly, as the leaves of the index do, takes the next one, up to a quarter more.
#[inline]
fn is_plain(layout: Layout) -> bool {
    layout.align() <= align_of::<usize>()
}

/// What a block adds to the count.
#[inline]
fn weight(block: usize, bytes: usize) -> usize {
    if bytes > SHORT_BYTES_MAX {
        bytes
    } else if is_counted(block) {
        bytes * BLOCKS_PER_COUNTED
    } else {
        0
    }
}

/// Addresses of blocks are multiples of many numbers: multiplied by the golden ratio they are spread evenly.
#[inline]
fn is_counted(block: usize) -> bool {
    (block as u64 >> 4).wrapping_mul(0x9e37_79b9_7f4a_7c15) < u64::MAX / BLOCKS_PER_COUNTED as u64
}

#[inline]
fn count_in(block: *mut u8, bytes: usize) {
    let weight = weight(block.addr(), bytes);
    if weight > 0 && !block.is_null() {
        ALLOCATED_BYTES.fetch_add(weight, Ordering::Relaxed);
    }
}

#[inline]
fn count_out(block: usize, bytes: usize) {
    let weight = weight(block, bytes);
    if weight > 0 {
        ALLOCATED_BYTES.fetch_sub(weight, Ordering::Relaxed);
    }
}

/// Gives the whole pages of these bytes back to the system, which has zeroes there for whoever looks. The allocator writes all of a
/// block that was used before, so that it would be resident.
///
/// # Safety
/// They are the caller's, and all zero.
#[cold]
#[expect(unsafe_code, reason = "memory is taken away")]
unsafe fn let_go(zeroes: *mut u8, bytes: usize) {
    let page_bytes = rustix::param::page_size();
    let before = zeroes.addr().next_multiple_of(page_bytes) - zeroes.addr();
    let whole = bytes.saturating_sub(before) / page_bytes * page_bytes;
    // SAFETY: they are zero afterwards, too, also where the system refuses, as it does for memory that is locked.
    let _refused =
        unsafe { rustix::mm::madvise(zeroes.wrapping_add(before).cast(), whole, rustix::mm::Advice::LinuxDontNeed) };
}

// SAFETY: all is done by another allocator, as it is asked for.
#[expect(unsafe_code, reason = "allocators are unsafe to be")]
unsafe impl GlobalAlloc for Counted {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as the caller has promised, here and below.
        let block = unsafe { if is_plain(layout) { mi_malloc(layout.size()).cast() } else { MiMalloc.alloc(layout) } };
        count_in(block, layout.size());
        block
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: see above.
        let block =
            unsafe { if is_plain(layout) { mi_zalloc(layout.size()).cast() } else { MiMalloc.alloc_zeroed(layout) } };
        if layout.size() >= TABLE_BYTES_MIN && layout.align() > 1 && !block.is_null() {
            // SAFETY: nobody else has the block yet.
            unsafe { let_go(block, layout.size()) }
        }
        count_in(block, layout.size());
        block
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        count_out(block.addr(), layout.size());
        // SAFETY: see above.
        unsafe { MiMalloc.dealloc(block, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_bytes: usize) -> *mut u8 {
        let before = block.addr();
        // SAFETY: see above.
        let block = unsafe { MiMalloc.realloc(block, layout, new_bytes) };
        if !block.is_null() {
            count_out(before, layout.size());
            count_in(block, new_bytes);
        }
        block
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_blocks_of_any_length_as_many_are_counted() {
        const BLOCKS: usize = 500 * BLOCKS_PER_COUNTED;
        for bytes in [16, 48, 64, 80, 112, 256, 512, 1024, 1536, 3584] {
            let blocks = (0..BLOCKS).map(|block| 0x7f3a_1234_0100 + block * bytes);
            let counted = blocks.filter(|block| is_counted(*block)).count();
            assert!((400..600).contains(&counted), "{counted} of {BLOCKS} with {bytes} bytes");
        }
    }

    #[test]
    #[expect(unsafe_code, reason = "only the system knows what is resident")]
    fn a_table_of_zeroes_takes_no_memory_though_its_block_was_used_before() {
        let (page_bytes, len) = (rustix::param::page_size(), TABLE_BYTES_MIN / size_of::<u64>());
        for _ in 0..16 {
            let mut table = std::hint::black_box(vec![0_u64; len]);
            let first = table.as_ptr().addr().next_multiple_of(page_bytes);
            let mut pages = vec![0_u8; TABLE_BYTES_MIN / page_bytes - 1];
            // SAFETY: there is a byte for each page.
            let failed = unsafe {
                libc::mincore(std::ptr::without_provenance_mut(first), pages.len() * page_bytes, pages.as_mut_ptr())
            };
            assert!(failed == 0 && pages.iter().all(|page| page & 1 == 0), "{pages:?}");
            assert!(table.iter().all(|number| *number == 0));
            table.fill(u64::MAX);
            std::hint::black_box(table);
        }
    }

    #[test]
    #[expect(unsafe_code, reason = "only the allocator knows how long its blocks are")]
    fn a_block_of_one_of_the_allocators_sizes_takes_no_more() {
        for bytes in [768, 1536, 5120] {
            let blocks = vec![vec![1_u64; bytes / size_of::<u64>()]; 200];
            // SAFETY: it has made them.
            let taken = blocks.iter().map(|block| unsafe { libmimalloc_sys::mi_usable_size(block.as_ptr().cast()) });
            assert_eq!(taken.max(), Some(bytes));
        }
    }

    #[test]
    fn what_is_allocated_is_counted_until_it_is_freed_by_whichever_thread() {
        // More than all other tests have meanwhile.
        const BYTES: usize = 1 << 28;
        let half = allocated_bytes() + BYTES / 2;
        let mut held = vec![0_u8; 16];
        held.reserve_exact(BYTES);
        assert!(allocated_bytes() > half);
        held.shrink_to_fit();
        assert!(allocated_bytes() < half);
        held.reserve_exact(BYTES);
        assert!(allocated_bytes() > half);
        std::thread::spawn(move || drop(held)).join().unwrap();
        assert!(allocated_bytes() < half);
    }
}
