//! Residency management for memory-mapped files: accounting, prefetching and eviction.
//!
//! When the mapped files exceed the available memory, reading a record can block on a major page
//! fault. Latency-sensitive threads then check first that the bytes are resident, and leave paging
//! them in to another thread. While all files fit, these checks are skipped.
//!
//! Limits and sizes are those of the [current member](member_scope). The registry of files and the
//! checksum epoch are shared: a new epoch only makes other members verify their records sooner.
//!
//! Called by `proto` for records in mapped files, and by the code that reads such records.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;

use super::member_scope::{self, MemberScope};
use super::os;

pub use super::os::memory::{ResidentSet, prefetch};

/// The smallest page size on any platform.
const PAGE_BYTES_MIN: usize = 4096;
/// Thirds of the memory limit available to mapped files. The rest is for other files and anonymous
/// memory.
const HOT_THIRDS: u64 = 2;
/// The window that one page fault maps, including neighbouring pages.
const FAULT_AROUND_BYTES: usize = 64 << 10;
/// Fault-around windows accessed between two checks of the resident set size (RSS).
const WINDOWS_PER_RSS_CHECK: usize = 32;
/// Files evicted between two checks of the RSS.
const EVICTIONS_PER_RSS_CHECK: usize = 4;
/// The most files that a reader evicts inline, which takes under a millisecond.
const INLINE_EVICTIONS_MAX: usize = 64;

/// See [`set_resident_bytes_max`].
static RESIDENT_BYTES_MAX: AtomicU64 = AtomicU64::new(u64::MAX);
/// Windows accessed since the last RSS check.
static WINDOWS_ACCESSED: AtomicUsize = AtomicUsize::new(0);
/// The start address of the file that was evicted last.
static EVICTION_CURSOR: AtomicUsize = AtomicUsize::new(0);
/// See [`checksum_epoch`]. Never 0, which marks data that has never been verified.
static CHECKSUM_EPOCH: AtomicU32 = AtomicU32::new(1);

// The eviction hook of every `MappedRegion`, by start address. Locked only for an insert, lookup or
// removal.
static FILES: Mutex<BTreeMap<usize, EvictHook>> = Mutex::new(BTreeMap::new());
// The corruption hooks of the regions that have one, keyed and locked like `FILES`.
static CORRUPTION_HOOKS: Mutex<BTreeMap<usize, CorruptionHook>> = Mutex::new(BTreeMap::new());

thread_local! {
    /// The window in which this thread's last access ended.
    static LAST_WINDOW: Cell<usize> = const { Cell::new(0) };
}

/// Evicts a file's pages; the next access faults them in again. The hook keeps the mapping alive.
pub type EvictHook = Arc<dyn Fn() + Send + Sync>;

/// Marks a file as corrupt, so that no later process reads it.
pub type CorruptionHook = Arc<dyn Fn() + Send + Sync>;

/// Registers a mapped file for accounting and for [`evict`] until dropped.
#[derive(Debug)]
pub struct MappedRegion {
    address: usize,
    bytes: u64,
    scope: MemberScope,
}

impl MappedRegion {
    /// Registers the file that is mapped at `bytes`.
    pub fn new(bytes: &[u8], evict_hook: EvictHook) -> Self {
        // Count this as an access, because startup scans many files right after mapping them.
        record_access(bytes);
        let (address, bytes) = (bytes.as_ptr().addr(), bytes.len() as u64);
        let scope = MemberScope::current();
        scope.memory().mapped_bytes.fetch_add(bytes, Ordering::Relaxed);
        FILES.lock().insert(address, evict_hook);
        Self { address, bytes, scope }
    }

    /// Adds the hook that [`mark_corrupt`] calls for this file.
    #[must_use]
    pub fn with_corruption_hook(self, hook: CorruptionHook) -> Self {
        CORRUPTION_HOOKS.lock().insert(self.address, hook);
        self
    }
}

impl Drop for MappedRegion {
    fn drop(&mut self) {
        self.scope.memory().mapped_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        CORRUPTION_HOOKS.lock().remove(&self.address);
        let evict_hook = FILES.lock().remove(&self.address);
        // Drop outside the lock, because this may unmap and delete the file.
        drop(evict_hook);
    }
}

/// Evicts the file whose mapping starts at `bytes`, if there is one. Its pages leave the resident
/// set but stay in the page cache.
pub fn evict(bytes: &[u8]) {
    let evict_hook = FILES.lock().get(&bytes.as_ptr().addr()).cloned();
    if let Some(evict_hook) = evict_hook {
        evict_hook();
    }
}

/// Reports corruption to the owner of the file whose mapping starts at `bytes`, if there is one.
pub fn mark_corrupt(bytes: &[u8]) {
    let hook = CORRUPTION_HOOKS.lock().get(&bytes.as_ptr().addr()).cloned();
    if let Some(hook) = hook {
        hook();
    }
}

/// Allows or forbids mapping files.
pub fn set_enabled(is_enabled: bool) {
    member_scope::with(|scope| scope.memory().maps_files.store(is_enabled, Ordering::Relaxed));
}

/// Returns true if the member may map files. An embedded member survives a checksum mismatch by
/// unwinding, so it maps none in a program that is built with `panic = "abort"`.
pub fn is_enabled() -> bool {
    member_scope::with(|scope| scope.memory().maps_files.load(Ordering::Relaxed))
        && (cfg!(panic = "unwind") || !member_scope::is_embedded())
}

/// Sets the memory limit, which includes file-backed pages. There is none until this call.
pub fn set_memory_limit(bytes: u64) {
    member_scope::with(|scope| scope.memory().limit_bytes.store(bytes, Ordering::Relaxed));
}

/// Returns the limit set by [`set_memory_limit`].
pub fn memory_limit_bytes() -> u64 {
    member_scope::with(|scope| scope.memory().limit_bytes.load(Ordering::Relaxed))
}

/// Caps the memory available to resident records.
pub fn set_hot_bytes_max(bytes: u64) {
    member_scope::with(|scope| scope.memory().hot_bytes_max.store(bytes, Ordering::Relaxed));
}

/// Returns the total size of the member's [`MappedRegion`]s.
pub fn mapped_bytes() -> u64 {
    member_scope::with(|scope| scope.memory().mapped_bytes.load(Ordering::Relaxed))
}

/// Returns the number of record bytes that fit in memory.
pub fn hot_bytes() -> usize {
    let bytes_max = member_scope::with(|scope| scope.memory().hot_bytes_max.load(Ordering::Relaxed));
    let bytes = bytes_max.min(memory_limit_bytes() / 3 * HOT_THIRDS);
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

/// Recomputes and returns [`is_oversubscribed`]. Not called during startup, which reads all files
/// sequentially.
pub fn update_oversubscribed() -> bool {
    let is_oversubscribed = mapped_bytes() > hot_bytes() as u64;
    let previous =
        member_scope::with(|scope| scope.memory().is_oversubscribed.swap(is_oversubscribed, Ordering::Relaxed));
    if !previous && is_oversubscribed {
        advance_checksum_epoch();
    }
    is_oversubscribed
}

/// Returns the current checksum epoch. Mapped bytes that were verified are trusted until the epoch
/// ends. They are not trusted while memory is oversubscribed, because the kernel then reclaims
/// pages constantly.
#[inline]
pub fn checksum_epoch() -> u32 {
    CHECKSUM_EPOCH.load(Ordering::Acquire)
}

/// Starts a new epoch, so that all mapped bytes are verified again on their next read.
pub fn advance_checksum_epoch() {
    CHECKSUM_EPOCH.fetch_add(1, Ordering::Release);
}

/// Returns true if the mapped files did not fit in memory at the last check.
#[inline]
pub fn is_oversubscribed() -> bool {
    member_scope::with(|scope| scope.memory().is_oversubscribed.load(Ordering::Relaxed))
}

/// Sets the RSS above which mapped files are evicted. `u64::MAX` leaves eviction to the kernel.
/// The RSS is the whole process's, so an embedded member does not call this.
pub fn set_resident_bytes_max(bytes: u64) {
    RESIDENT_BYTES_MAX.store(bytes, Ordering::Relaxed);
}

/// Accounts for an access that may fault in `bytes`, and evicts a few files if the RSS is over its
/// limit. Readers evict inline, because a range scan faults in a gigabyte per second and a
/// background thread would react too late.
#[inline]
pub fn record_access(bytes: &[u8]) {
    if RESIDENT_BYTES_MAX.load(Ordering::Relaxed) == u64::MAX {
        return;
    }
    let start = bytes.as_ptr().addr();
    let (first, last) = (start / FAULT_AROUND_BYTES, (start + bytes.len()) / FAULT_AROUND_BYTES);
    let new_windows = last - first + usize::from(LAST_WINDOW.replace(last) != first);
    if new_windows > 0
        && WINDOWS_ACCESSED.fetch_add(new_windows, Ordering::Relaxed) + new_windows >= WINDOWS_PER_RSS_CHECK
    {
        WINDOWS_ACCESSED.store(0, Ordering::Relaxed);
        trim(INLINE_EVICTIONS_MAX);
    }
}

/// Evicts up to `files_max` files, round-robin, while the RSS exceeds its
/// [limit](set_resident_bytes_max).
pub fn trim(files_max: usize) {
    let bytes_max = RESIDENT_BYTES_MAX.load(Ordering::Relaxed);
    let exceeds_limit = || ResidentSet::current().is_some_and(|rss| rss.anon_bytes + rss.file_bytes > bytes_max);
    if bytes_max == u64::MAX {
        return;
    }
    let files = FILES.lock().len().min(files_max);
    for file in 0..files {
        if file % EVICTIONS_PER_RSS_CHECK == 0 && !exceeds_limit() {
            return;
        }
        let next = {
            let files = FILES.lock();
            let next = files.range(EVICTION_CURSOR.load(Ordering::Relaxed) + 1..).next().or(files.first_key_value());
            let Some((address, evict_hook)) = next else { return };
            EVICTION_CURSOR.store(*address, Ordering::Relaxed);
            evict_hook.clone()
        };
        next();
    }
}

/// Returns true if `bytes` can be read without disk I/O. Returns false if the kernel cannot tell.
pub fn is_resident(bytes: &[u8]) -> bool {
    // Simulated files live on the heap. Report them as paged out to exercise the slow path.
    !cfg!(feature = "simulation") && os::memory::is_resident(bytes)
}

/// Touches every page of `bytes`, blocking on disk I/O if necessary.
pub fn page_in(bytes: &[u8]) {
    let ends = [bytes.first(), bytes.last()];
    let xor = bytes.iter().step_by(PAGE_BYTES_MIN).chain(ends.into_iter().flatten()).fold(0, |acc, byte| acc ^ byte);
    std::hint::black_box(xor);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn freshly_written_memory_is_resident() {
        let bytes: Vec<u8> = (0..3_000_000_u32).map(|number| number as u8).collect();
        for part in [&bytes[..], &bytes[4000..4100], &bytes[5..5]] {
            prefetch(part);
            page_in(part);
            assert!(is_resident(part));
        }
    }
}
