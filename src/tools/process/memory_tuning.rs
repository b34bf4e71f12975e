//! Process memory tuning: when to use transparent huge pages, and when to return free memory to the
//! OS. Called at startup.
//!
//! Huge pages save about 14% of the CPU time of a put with a 500 MB heap, and nothing measurable at
//! 90 or 150 MB. They also cost memory: the allocator's first huge pages are mostly empty (24 MB in
//! a member without data), and the kernel collapses released ranges back into huge pages. They
//! therefore stay disabled until the process uses [`HUGE_PAGES_BYTES_MIN`], and are enabled only
//! while it is well below its memory limit.
//!
//! Free memory is normally purged almost immediately. [Under heavy writes](tune_purge_delay) it is
//! retained: records pass through the heap constantly, and having the kernel zero fresh pages for
//! them costs about 10% of a put.

use std::time::Duration;

use kelson_base::os::memory::{set_huge_pages, trim_malloc, use_one_malloc_arena};
use kelson_server::maintenance::space_alarm::memory;

/// Memory use, excluding file-backed pages, below which huge pages have no measurable benefit.
const HUGE_PAGES_BYTES_MIN: u64 = 512 << 20;
/// Huge pages and delayed purging are disabled once memory use reaches the limit divided by this
/// number.
const LIMIT_DIVISOR: u64 = 4;
const INTERVAL: Duration = Duration::from_secs(1);
/// Time by which a member has normally started and opened its backend, or is waiting for its peers.
const STARTUP_DELAY: Duration = Duration::from_secs(10);
/// The delay before free memory is returned to the OS. mimalloc's default of one second rarely
/// elapses between calls, and after a burst no call may follow to trigger the purge, which would
/// retain about 50 MB.
const PURGE_DELAY_MS: std::ffi::c_long = 10;
/// Intervals between explicit purges under heavy writes. mimalloc would otherwise purge on the next
/// thread that frees memory, which may be running Raft.
const BUSY_PURGE_INTERVALS: u32 = 10;
const BUSY_PURGE_DELAY_MS: std::ffi::c_long = 60_000;
/// Bytes of records written in one [`INTERVAL`] that make the member busy. Below this rate, the
/// retained memory would be a quarter of a member's, to save little CPU time.
const BUSY_BYTES_MIN: u64 = 4 << 20;
/// Number of intervals for which the member stays busy after heavy writes.
const BUSY_INTERVALS: u32 = 3;

/// Configures the allocators for a small footprint. Must be called before any large allocation or
/// thread spawn.
pub(crate) fn tune_for_footprint() {
    purge_eagerly();
    set_purge_delay(PURGE_DELAY_MS);
    // zstd uses glibc's malloc, which trims the top of its main arena only.
    use_one_malloc_arena();
    kelson_base::blocking::set_trim_hook(purge);
}

/// Makes mimalloc purge free ranges of any size after the configured delay. By default it waits four
/// times as long, and keeps every range that would split a huge page, even while those are disabled.
#[expect(unsafe_code, reason = "the allocator is written in C")]
fn purge_eagerly() {
    const ALLOW_SPLITTING: std::ffi::c_long = 1;
    // SAFETY: as in `set_purge_delay`.
    unsafe { libmimalloc_sys::mi_option_set(libmimalloc_sys::mi_option_allow_thp, ALLOW_SPLITTING) };
    // SAFETY: as in `set_purge_delay`.
    unsafe { libmimalloc_sys::mi_option_set(libmimalloc_sys::mi_option_arena_purge_mult, 1) };
}

/// Returns to the OS the memory freed by this thread and by zstd contexts, which is several
/// megabytes after a flush.
#[expect(unsafe_code, reason = "the allocator is written in C")]
fn purge() {
    // SAFETY: the function is thread-safe and touches only free memory.
    unsafe { libmimalloc_sys::mi_collect(true) };
    trim_malloc();
}

/// Enables huge pages and disables purging. Called at the start of a short-lived command that loads
/// an entire store.
pub(crate) fn tune_for_throughput() {
    set_huge_pages(true);
    set_purge_delay(-1);
}

#[expect(unsafe_code, reason = "the allocator is written in C")]
fn set_purge_delay(milliseconds: std::ffi::c_long) {
    // SAFETY: only one thread sets the option. It is an aligned word that other threads reload on
    // each free, and both the old and the new value are valid.
    unsafe { libmimalloc_sys::mi_option_set(libmimalloc_sys::mi_option_purge_delay, milliseconds) }
}

/// Delays purging while writes are heavy and the process is well below its memory limit.
/// `written_bytes` returns the cumulative size of all puts.
pub(crate) async fn tune_purge_delay(written_bytes: impl Fn() -> u64) -> ! {
    let mut activity = WriteActivity { bytes: written_bytes(), intervals_left: 0 };
    let mut intervals_since_purge = 0;
    loop {
        tokio::time::sleep(INTERVAL).await;
        match activity.update(written_bytes(), || used_bytes_if_low().is_some()) {
            Some(true) => set_purge_delay(BUSY_PURGE_DELAY_MS),
            Some(false) => {
                set_purge_delay(PURGE_DELAY_MS);
                purge();
            }
            None => {}
        }
        intervals_since_purge = if activity.intervals_left > 0 { intervals_since_purge + 1 } else { 0 };
        if intervals_since_purge > BUSY_PURGE_INTERVALS {
            intervals_since_purge = 1;
            purge();
        }
    }
}

/// Detects periods of heavy writes.
struct WriteActivity {
    /// Cumulative bytes written at the last sample.
    bytes: u64,
    /// Remaining intervals for which the member counts as busy.
    intervals_left: u32,
}

impl WriteActivity {
    /// Records the cumulative bytes written, once per [`INTERVAL`]. Returns the new busy state if
    /// it changed.
    fn update(&mut self, bytes: u64, has_headroom: impl FnOnce() -> bool) -> Option<bool> {
        let was_busy = self.intervals_left > 0;
        let is_heavy = bytes.saturating_sub(std::mem::replace(&mut self.bytes, bytes)) >= BUSY_BYTES_MIN;
        let left = if is_heavy { BUSY_INTERVALS } else { self.intervals_left.saturating_sub(1) };
        let is_busy = left > 0 && has_headroom();
        self.intervals_left = if is_busy { left } else { 0 };
        (is_busy != was_busy).then_some(is_busy)
    }
}

/// Returns the process's memory use, or `None` unless it is well below the limit.
fn used_bytes_if_low() -> Option<u64> {
    memory::used_bytes().filter(|bytes| *bytes < memory::allowed_bytes() / LIMIT_DIVISOR)
}

/// Enables huge pages once the process is large. Disables them and returns when memory use is no
/// longer well below the limit.
pub(crate) async fn tune_huge_pages() {
    tokio::time::sleep(STARTUP_DELAY).await;
    let mut is_enabled = false;
    // Check the limit each time: a member learns it only after importing etcd's data or discovering
    // its peers.
    while let Some(bytes) = used_bytes_if_low() {
        if bytes >= HUGE_PAGES_BYTES_MIN && !std::mem::replace(&mut is_enabled, true) {
            set_huge_pages(true);
        }
        tokio::time::sleep(INTERVAL).await;
    }
    set_huge_pages(false);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Maps one character per sample to state changes. Input: `w` heavy writes, `!` heavy writes
    /// near the memory limit, `.` light writes. Output: `+` becomes busy, `-` becomes idle.
    fn transitions(samples: &str) -> String {
        let (mut activity, mut bytes) = (WriteActivity { bytes: 0, intervals_left: 0 }, 0);
        let transition = |sample| {
            bytes += if sample == '.' { BUSY_BYTES_MIN - 1 } else { BUSY_BYTES_MIN };
            activity.update(bytes, || sample != '!').map_or(' ', |is_busy| if is_busy { '+' } else { '-' })
        };
        samples.chars().map(transition).collect()
    }

    #[test]
    #[cfg(target_os = "linux")]
    #[expect(unsafe_code, reason = "calls mincore")]
    fn purge_releases_free_ranges_between_live_blocks() {
        purge_eagerly();
        let blocks = (0..64).map(|_| (vec![1_u8; 1 << 20], vec![1_u8; 1 << 20]));
        let (live, freed): (Vec<_>, Vec<_>) = std::hint::black_box(blocks.unzip());
        let page_bytes = rustix::param::page_size();
        let pages: Vec<usize> = freed.iter().map(|block| block.as_ptr().addr().next_multiple_of(page_bytes)).collect();
        drop(freed);
        purge();
        let is_resident = |page: &&usize| {
            let mut state = 0_u8;
            // SAFETY: `state` has one byte for the one page queried.
            let status = unsafe { libc::mincore(std::ptr::without_provenance_mut(**page), page_bytes, &raw mut state) };
            status == 0 && state & 1 == 1
        };
        // Concurrent tests may reuse a few of the blocks.
        let resident = pages.iter().filter(is_resident).count();
        assert!(resident < live.len() / 2, "{resident} of {} freed blocks are resident", live.len());
    }

    #[test]
    fn busy_state_requires_heavy_writes_and_headroom() {
        assert_eq!(transitions("..ww..w....."), "  +      -  ");
        assert_eq!(transitions("!!w!!.w"), "  +-  +");
    }
}
