//! Memory that is files, when there is more of it than the process may have at once. Then a look at a record may take as long as a
//! disk does: whoever others wait for asks first whether its bytes are here, and has them brought by somebody else.
//!
//! Called by `proto`, for records that lie in a mapped file, and by all who read them. As long as everything fits, nobody asks.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::mem::MaybeUninit;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;
use rustix::param::page_size;

/// No system has smaller pages.
const PAGE_BYTES_MIN: usize = 4096;
/// Pages that are asked about at a time.
const MINCORE_PAGES: usize = 64;
/// The system begins to read no more than its usual read-ahead with one call.
const PREFETCH_CHUNK_BYTES: usize = 128 << 10;
/// What other files, and what is no file, leave of the memory for those that are mapped: so many thirds.
const HOT_THIRDS: u64 = 2;
/// What one look brings, with the pages around it.
const FAULT_AROUND_BYTES: usize = 64 << 10;
/// After so many of these the system is asked what the process has, …
const WINDOWS_PER_RSS_CHECK: usize = 32;
/// … and again after so many files were given back, …
const EVICTIONS_PER_RSS_CHECK: usize = 4;
/// … and no reader gives back more than these, in less than a millisecond.
const INLINE_EVICTIONS_MAX: usize = 64;

/// What the process may have; without a server nobody says so, and it is enough.
static MEMORY_LIMIT_BYTES: AtomicU64 = AtomicU64::new(u64::MAX);
/// What records may take of it, if that is less than their thirds.
static HOT_BYTES_MAX: AtomicU64 = AtomicU64::new(u64::MAX);
static MAPPED_BYTES: AtomicU64 = AtomicU64::new(0);
/// See [`set_resident_bytes_max`].
static RESIDENT_BYTES_MAX: AtomicU64 = AtomicU64::new(u64::MAX);
/// Looked at since the system was last asked.
static WINDOWS_ACCESSED: AtomicUsize = AtomicUsize::new(0);
/// Where the file begins whose turn it was last.
static EVICTION_CURSOR: AtomicUsize = AtomicUsize::new(0);
/// As of the last [`judge`].
static IS_OVERSUBSCRIBED: AtomicBool = AtomicBool::new(false);
/// Never 0, which is the age of what was never compared.
static CHECKSUM_EPOCH: AtomicU32 = AtomicU32::new(1);

// Guards the files that are `Mapped`, by the address where each begins; held to add, find or remove one.
static FILES: Mutex<BTreeMap<usize, EvictHook>> = Mutex::new(BTreeMap::new());
// The same for those whose owners want to hear of damage.
static CORRUPTION_HOOKS: Mutex<BTreeMap<usize, CorruptionHook>> = Mutex::new(BTreeMap::new());

thread_local! {
    /// In which this thread's last look ended.
    static LAST_WINDOW: Cell<usize> = const { Cell::new(0) };
}

/// Gives back the memory of a file's pages, which the next look brings again. It keeps the file mapped where it is.
pub type EvictHook = Arc<dyn Fn() + Send + Sync>;

/// Sees to it that no other process reads a file.
pub type CorruptionHook = Arc<dyn Fn() + Send + Sync>;

/// Counts a mapped file for as long as it is there, and lets [`give_back`] find it.
#[derive(Debug)]
pub struct MappedRegion {
    address: usize,
    bytes: u64,
}

impl MappedRegion {
    /// The file that lies in these bytes.
    pub fn new(bytes: &[u8], evict_hook: EvictHook) -> Self {
        // A start reads many files through, each when it has mapped it.
        record_access(bytes);
        let (address, bytes) = (bytes.as_ptr().addr(), bytes.len() as u64);
        MAPPED_BYTES.fetch_add(bytes, Ordering::Relaxed);
        FILES.lock().insert(address, evict_hook);
        Self { address, bytes }
    }

    /// The same, and [`condemn`] finds it.
    #[must_use]
    pub fn with_corruption_hook(self, hook: CorruptionHook) -> Self {
        CORRUPTION_HOOKS.lock().insert(self.address, hook);
        self
    }
}

impl Drop for MappedRegion {
    fn drop(&mut self) {
        MAPPED_BYTES.fetch_sub(self.bytes, Ordering::Relaxed);
        CORRUPTION_HOOKS.lock().remove(&self.address);
        let evict_hook = FILES.lock().remove(&self.address);
        // The file may go with it, for which nobody is to wait.
        drop(evict_hook);
    }
}

/// Gives back the memory that looks at a file have taken, if one begins at these bytes; its pages stay in the system's cache.
pub fn evict(bytes: &[u8]) {
    let evict_hook = FILES.lock().get(&bytes.as_ptr().addr()).cloned();
    if let Some(evict_hook) = evict_hook {
        evict_hook();
    }
}

/// Tells the owner of the file that begins at these bytes, if one does, that they are not as they were written.
pub fn mark_corrupt(bytes: &[u8]) {
    let hook = CORRUPTION_HOOKS.lock().get(&bytes.as_ptr().addr()).cloned();
    if let Some(hook) = hook {
        hook();
    }
}

/// Says how much memory the process may have, files that it reads included.
pub fn set_memory_limit(bytes: u64) {
    MEMORY_LIMIT_BYTES.store(bytes, Ordering::Relaxed);
}

/// What [`set_memory`] was told.
pub fn memory_limit_bytes() -> u64 {
    MEMORY_LIMIT_BYTES.load(Ordering::Relaxed)
}

/// Says how much of that memory records may take at most.
pub fn set_hot_bytes_max(bytes: u64) {
    HOT_BYTES_MAX.store(bytes, Ordering::Relaxed);
}

/// Bytes of all files that are [`Mapped`].
pub fn mapped_bytes() -> u64 {
    MAPPED_BYTES.load(Ordering::Relaxed)
}

/// How many bytes of records fit into the memory.
pub fn hot_bytes() -> usize {
    let bytes = HOT_BYTES_MAX.load(Ordering::Relaxed).min(MEMORY_LIMIT_BYTES.load(Ordering::Relaxed) / 3 * HOT_THIRDS);
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

/// Finds out whether all mapped files fit into the memory. Not while a member starts, which reads everything in order.
pub fn update_oversubscribed() -> bool {
    let is_oversubscribed = MAPPED_BYTES.load(Ordering::Relaxed) > hot_bytes() as u64;
    if !IS_OVERSUBSCRIBED.swap(is_oversubscribed, Ordering::Relaxed) && is_oversubscribed {
        advance_checksum_epoch();
    }
    is_oversubscribed
}

/// Bytes of a mapped file that were found right are taken to be the same for as long as this is; but not in a crowd, where the system
/// takes pages away all the time.
#[inline]
pub fn checksum_epoch() -> u32 {
    CHECKSUM_EPOCH.load(Ordering::Acquire)
}

/// Has everything compared again before it is read.
pub fn advance_checksum_epoch() {
    CHECKSUM_EPOCH.fetch_add(1, Ordering::Release);
}

/// Whether they did not, when that was last found out.
#[inline]
pub fn is_oversubscribed() -> bool {
    IS_OVERSUBSCRIBED.load(Ordering::Relaxed)
}

/// What counts as this process's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResidentSet {
    /// What the system cannot take back.
    pub anon_bytes: u64,
    /// Of mapped files, the program's among them.
    pub file_bytes: u64,
}

impl ResidentSet {
    /// `None` where nobody tells.
    pub fn current() -> Option<Self> {
        Self::parse(&std::fs::read_to_string("/proc/self/statm").ok()?)
    }

    fn parse(statm: &str) -> Option<Self> {
        let mut fields = statm.split(' ').skip(1).map(|pages| Some(pages.parse::<u64>().ok()? * page_size() as u64));
        let (total_bytes, file_bytes) = (fields.next()??, fields.next()??);
        Some(Self { anon_bytes: total_bytes.saturating_sub(file_bytes), file_bytes })
    }
}

/// Says beyond how much resident memory pages of files are given back; `u64::MAX` where the system sees to that.
pub fn set_resident_bytes_max(bytes: u64) {
    RESIDENT_BYTES_MAX.store(bytes, Ordering::Relaxed);
}

/// Notes a look at bytes of a file, which may bring their pages. Whoever brings pages makes room for them himself, a few files at a time:
/// a list brings a gigabyte a second, and anybody else would come too late.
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

/// Gives back the pages of at most so many files, each in its turn, while the process has more than it [may](set_resident_bytes_max).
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

/// Whether bytes can be read without waiting for a disk; not, where the system does not tell.
#[expect(unsafe_code, reason = "mincore has no safe wrapper")]
pub fn is_resident(bytes: &[u8]) -> bool {
    if cfg!(feature = "simulation") {
        // Its files are on the heap, and the way for what is far would never be taken.
        return false;
    }
    let (start, len) = page_span(bytes);
    let chunk_bytes = MINCORE_PAGES * page_size();
    (0..len).step_by(chunk_bytes).all(|offset| {
        let mut residency = [1_u8; MINCORE_PAGES];
        let chunk_len = (len - offset).min(chunk_bytes);
        // SAFETY: it reads no memory of ours, and writes a byte for each page of the part, of which there are no more than there is
        // room for.
        let status = unsafe { libc::mincore((start + offset) as *mut libc::c_void, chunk_len, residency.as_mut_ptr()) };
        status == 0 && residency.iter().all(|page| page & 1 == 1)
    })
}

/// Lets the system begin to read bytes of a mapped file that are not here, and does not wait for it.
#[expect(unsafe_code, reason = "madvise is the only way for one thread to read several ranges concurrently")]
pub fn prefetch(bytes: &[u8]) {
    let (start, len) = page_span(bytes);
    for offset in (0..len).step_by(PREFETCH_CHUNK_BYTES) {
        // SAFETY: this advice changes no memory. Where it is not taken, the look itself reads.
        unsafe {
            libc::madvise(
                (start + offset) as *mut libc::c_void,
                PREFETCH_CHUNK_BYTES.min(len - offset),
                libc::MADV_WILLNEED,
            )
        };
    }
}

/// Gives back the memory of the whole pages in a buffer whose bytes nobody needs. They are zero afterwards, or as they were.
#[expect(unsafe_code, reason = "MADV_DONTNEED discards memory contents")]
pub fn discard(buffer: &mut [MaybeUninit<u8>]) {
    let padding = buffer.as_ptr().addr().next_multiple_of(page_size()) - buffer.as_ptr().addr();
    let Some(pages) = buffer.get_mut(padding..) else { return };
    // SAFETY: it is as if these bytes were written, which the caller may do.
    unsafe { libc::madvise(pages.as_mut_ptr().cast(), pages.len() / page_size() * page_size(), libc::MADV_DONTNEED) };
}

/// Reads bytes, and waits for the disk if need be.
pub fn page_in(bytes: &[u8]) {
    let ends = [bytes.first(), bytes.last()];
    let xor = bytes.iter().step_by(PAGE_BYTES_MIN).chain(ends.into_iter().flatten()).fold(0, |acc, byte| acc ^ byte);
    std::hint::black_box(xor);
}

/// Where the pages begin that bytes lie in, and how long they are together.
fn page_span(bytes: &[u8]) -> (usize, usize) {
    let start = bytes.as_ptr().addr() & !(page_size() - 1);
    (start, bytes.as_ptr().addr() + bytes.len() - start)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resident_set_is_parsed_from_statm() {
        let page = page_size() as u64;
        let expected = ResidentSet { anon_bytes: 1000 * page, file_bytes: 200 * page };
        assert_eq!(ResidentSet::parse("5000 1200 200 3 0 900 0\n"), Some(expected));
        assert_eq!(ResidentSet::parse("5000"), None);
    }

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
