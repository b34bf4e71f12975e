//! The process's memory: huge pages once it has grown, small ones before, and back to the system what it no longer uses.
//!
//! Huge pages saved a busy member a seventh of its CPU a put when it held half a gigabyte, and nothing that could be measured
//! with 90 or 150 MB (benches/HISTORY.md). They cost memory: the allocator's first ones hold mostly nothing, 24 MB in a member that
//! has no data, and the system makes huge pages of what has been given back in between. So they are off until the process has
//! used [`SMALL_BYTES`]; whatever it uses from then on comes in huge pages, unless it has little more than that.

use std::time::Duration;

use kelson::reserve::memory;

/// Below this their gain is too small to see; files that the process reads do not count.
const SMALL_BYTES: u64 = 512 << 20;
/// They are off again when the process uses this part of what it may have.
const USED_ONE_IN: u64 = 4;
const INTERVAL: Duration = Duration::from_secs(1);
/// By then a member has started and opened its checkpoint's engine for the first time, or it waits for others.
const START: Duration = Duration::from_secs(10);
/// The allocator's option for the milliseconds after which it gives back what is free, and their number. Its own default, a
/// second, is rarely reached before the next call comes, and after a burst there may be none: it would keep fifty megabytes.
const PURGE_DELAY: libmimalloc_sys::mi_option_t = 15;
const PURGE_DELAY_MS: std::ffi::c_long = 10;

/// Runs before the allocator starts, whose first two pages would be huge ones: three megabytes of nothing.
#[used]
#[expect(unsafe_code, reason = "nothing else runs before the first allocation")]
#[unsafe(link_section = ".init_array.00099")]
static BEFORE_ALL: extern "C" fn() = {
    extern "C" fn start() {
        allow(false);
    }
    start
};

/// To be called before anything large is allocated.
#[expect(unsafe_code, reason = "the allocator is written in C")]
pub fn start_small() {
    // SAFETY: no other thread runs yet.
    unsafe { libmimalloc_sys::mi_option_set(PURGE_DELAY, PURGE_DELAY_MS) }
}

/// For a command that holds a whole store and soon ends: its memory comes in huge pages, and nothing is given back. To be called
/// before it begins.
#[expect(unsafe_code, reason = "the allocator is written in C")]
pub fn start_large() {
    allow(true);
    // SAFETY: no other thread runs yet.
    unsafe { libmimalloc_sys::mi_option_set(PURGE_DELAY, -1) }
}

/// Allows huge pages while the process is large, and far from its limit.
pub async fn grow() {
    tokio::time::sleep(START).await;
    if let Err(error) = forget_start() {
        tracing::debug!(%error, "the program's pages stay in memory");
    }
    let mut is_allowed = false;
    // A member that takes over etcd's data, or looks for others, knows its limit only afterwards.
    while let Some(bytes) = memory::used_bytes().filter(|bytes| *bytes < memory::allowed_bytes() / USED_ONE_IN) {
        if bytes >= SMALL_BYTES && !std::mem::replace(&mut is_allowed, true) {
            allow(true);
        }
        tokio::time::sleep(INTERVAL).await;
    }
    allow(false);
}

/// Lets go of the program's own pages, most of which only the start needed: ten megabytes. What is called again is still in the
/// system's cache.
#[expect(unsafe_code, reason = "memory is taken away")]
fn forget_start() -> std::io::Result<()> {
    let program = std::fs::read_link("/proc/self/exe")?;
    let maps = std::fs::read_to_string("/proc/self/maps")?;
    for (start, end) in maps.lines().filter_map(|line| unchanged_part(line, &program)) {
        let start = std::ptr::with_exposed_provenance_mut(start);
        // SAFETY: the pages are as they are in the file, and are read from there again.
        unsafe { rustix::mm::madvise(start, end - start.addr(), rustix::mm::Advice::LinuxDontNeed)? }
    }
    Ok(())
}

/// Where a line of the process's map has code or constants of the program. What the loader may have written to, also if nobody may
/// any more, is none of these: it begins further on in the file.
fn unchanged_part(line: &str, program: &std::path::Path) -> Option<(usize, usize)> {
    let mut fields = line.split_ascii_whitespace();
    let (range, rights, offset, path) = (fields.next()?, fields.next()?, fields.next()?, fields.nth(2)?);
    let is_constant = rights == "r-xp" || rights == "r--p" && offset.bytes().all(|digit| digit == b'0');
    let (start, end) = range.split_once('-')?;
    let address = |text| usize::from_str_radix(text, 16).ok();
    (is_constant && std::path::Path::new(path) == program).then_some((address(start)?, address(end)?))
}

fn allow(is_allowed: bool) {
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(!is_allowed) {
        tracing::debug!(%error, "huge pages stay as they are");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn code_and_constants_are_let_go_of_and_nothing_else() {
        let program = std::path::Path::new("/bin/k");
        let part = |line| unchanged_part(line, program);
        assert_eq!(part("1000-3000 r--p 00000000 fe:00 7                          /bin/k"), Some((0x1000, 0x3000)));
        assert_eq!(part("3000-4000 r-xp 00002000 fe:00 7                          /bin/k"), Some((0x3000, 0x4000)));
        for other in [
            "4000-5000 r--p 00003000 fe:00 7   /bin/k",
            "5000-6000 rw-p 00004000 fe:00 7   /bin/k",
            "7000-8000 r-xp 00000000 fe:00 8   /lib/c",
            "8000-9000 rw-p 00000000 00:00 0",
        ] {
            assert_eq!(part(other), None, "{other}");
        }
        forget_start().unwrap();
    }
}
