//! Memory accounting, paging advice and allocator settings. The page size is read at run time,
//! because it is 16 KiB on Apple silicon.

use rustix::param::page_size;

pub use super::memory_limit::{limit_bytes, machine_bytes};
use super::{is_linux, read_kernel_file};

/// The process's resident set size, by kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResidentSet {
    /// Anonymous memory, which the kernel cannot reclaim.
    pub anon_bytes: u64,
    /// Pages of mapped files, including the binary.
    pub file_bytes: u64,
}

impl ResidentSet {
    /// Reads the current values. Returns `None` if the system does not report them.
    pub fn current() -> Option<Self> {
        #[cfg(target_os = "macos")]
        if let Some(memory) = super::macos::memory() {
            let anon_bytes = memory.footprint_bytes;
            return Some(Self { anon_bytes, file_bytes: memory.resident_bytes.saturating_sub(anon_bytes) });
        }
        Self::parse(&read_kernel_file("/proc/self/statm")?)
    }

    fn parse(statm: &str) -> Option<Self> {
        let mut fields = statm.split(' ').skip(1).map(|pages| Some(pages.parse::<u64>().ok()? * page_size() as u64));
        let (total_bytes, file_bytes) = (fields.next()??, fields.next()??);
        Some(Self { anon_bytes: total_bytes.saturating_sub(file_bytes), file_bytes })
    }
}

/// Returns the text of `/proc/self/status`. The fallback returns `None`.
pub fn status() -> Option<String> {
    read_kernel_file("/proc/self/status")
}

/// Returns the full pages within a zeroed range to the kernel, which zero-fills them on demand. The
/// fallback leaves them resident.
///
/// # Safety
/// The caller must own the range, and every byte in it must be zero.
#[cold]
#[expect(unsafe_code, reason = "madvise discards pages")]
pub unsafe fn discard_zeroed_pages(zeroes: *mut u8, bytes: usize) {
    if !is_linux() {
        return;
    }
    let offset = zeroes.addr().next_multiple_of(page_size()) - zeroes.addr();
    let aligned_bytes = bytes.saturating_sub(offset) / page_size() * page_size();
    // SAFETY: the range still reads as zero afterwards, even if the call fails, as it does for
    // locked memory.
    unsafe { libc::madvise(zeroes.wrapping_add(offset).cast(), aligned_bytes, libc::MADV_DONTNEED) };
}

/// Allows or forbids transparent huge pages in this process. The fallback does nothing.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables, reason = "the fallback does nothing"))]
pub fn set_huge_pages(is_enabled: bool) {
    #[cfg(target_os = "linux")]
    if is_linux()
        && let Err(error) = rustix::thread::disable_transparent_huge_pages(!is_enabled)
    {
        tracing::debug!(%error, "failed to change the transparent huge page setting");
    }
}

/// Disables huge pages before the allocator initializes. It is a macro so that the constructor ends
/// up in kelson's binary only, and not in programs that embed the library.
#[doc(hidden)]
#[macro_export]
macro_rules! disable_huge_pages_before_main {
    () => {
        #[cfg(target_os = "linux")]
        #[used]
        #[allow(unsafe_code, reason = "only an .init_array entry runs before the first allocation")]
        #[unsafe(link_section = ".init_array.00099")]
        static EARLY_INIT: extern "C" fn() = {
            extern "C" fn start() {
                $crate::os::memory::set_huge_pages(false);
            }
            start
        };
    };
}

/// Limits glibc's `malloc` to its main arena. Call it before starting threads.
#[cfg_attr(target_env = "gnu", expect(unsafe_code, reason = "the allocator is written in C"))]
pub fn use_one_malloc_arena() {
    #[cfg(target_env = "gnu")]
    if is_linux() {
        // SAFETY: the call takes no pointers, and sets one word under the main arena's lock.
        unsafe { libc::mallopt(libc::M_ARENA_MAX, 1) };
    }
}

/// Returns the free memory of glibc's `malloc` to the kernel.
#[cfg_attr(target_env = "gnu", expect(unsafe_code, reason = "the allocator is written in C"))]
pub fn trim_malloc() {
    #[cfg(target_env = "gnu")]
    if is_linux() {
        // SAFETY: the call is thread-safe and touches only free memory.
        unsafe { libc::malloc_trim(0) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resident_set_is_parsed_from_statm() {
        let page = page_size() as u64;
        let expected = ResidentSet { anon_bytes: 20 * page, file_bytes: 10 * page };
        assert_eq!(ResidentSet::parse("100 30 10 1 0 50 0\n"), Some(expected));
        assert_eq!(ResidentSet::parse("100"), None);
    }
}
