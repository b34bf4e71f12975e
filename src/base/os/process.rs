//! Resource usage and limits of this process. Called by the metrics and at startup.

use std::io;
use std::path::Path;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::memory::ResidentSet;
use super::{is_linux, read_kernel_file};

/// macOS's `OPEN_MAX`. It reports no hard limit, but may reject a soft limit above this one.
const PORTABLE_DESCRIPTORS_MAX: u64 = 10_240;

/// Raises the soft limit on open files towards `wanted`, and never lowers it. The usual default is
/// 1,024 on Linux and 256 on macOS.
///
/// # Errors
/// Returns the OS error.
pub fn raise_descriptor_limit(wanted: u64) -> io::Result<()> {
    let limit = getrlimit(Resource::Nofile);
    let wanted = wanted.min(limit.maximum.unwrap_or(u64::MAX));
    let wanted = if is_linux() { wanted } else { wanted.min(PORTABLE_DESCRIPTORS_MAX) };
    if limit.current.is_some_and(|current| current < wanted) {
        setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), ..limit })?;
    }
    Ok(())
}

/// Runs `handler` when `main` returns or any thread calls `process::exit`. Other threads are still
/// running then.
///
/// # Errors
/// Fails if memory is exhausted.
#[expect(unsafe_code, reason = "the standard library has no exit handlers")]
pub(crate) fn at_exit(handler: extern "C" fn()) -> io::Result<()> {
    // SAFETY: the handler is a safe function, which lives as long as the process.
    if unsafe { libc::atexit(handler) } == 0 { Ok(()) } else { Err(io::ErrorKind::OutOfMemory.into()) }
}

/// Returns a path that leads to the running binary even after its file has been deleted.
pub fn running_binary_link() -> Option<&'static Path> {
    is_linux().then(|| Path::new("/proc/self/exe"))
}

/// Returns the number of open file descriptors.
pub(crate) fn open_descriptors() -> Option<usize> {
    let entries = std::fs::read_dir(if is_linux() { "/proc/self/fd" } else { "/dev/fd" }).ok()?;
    // Exclude the descriptor used to read the directory.
    Some(entries.count().saturating_sub(1))
}

/// Returns the IP bytes received and sent in this network namespace. The fallback returns `None`.
pub(crate) fn network_bytes() -> Option<(u64, u64)> {
    parse_netstat(&read_kernel_file("/proc/self/net/netstat")?)
}

/// Resource usage. A count that the system does not report is zero.
#[derive(Debug, Default)]
pub struct Usage {
    /// User and system CPU time.
    pub cpu_seconds: f64,
    /// The resident set size.
    pub resident_bytes: i64,
    /// The size of the address space.
    pub(crate) virtual_bytes: i64,
    /// The number of OS threads.
    pub threads: i64,
    /// The Unix time at which the process started.
    pub(crate) start_time_seconds: Option<f64>,
}

impl Usage {
    /// Reads the current values. The fallback has only CPU time and resident memory.
    pub(crate) fn current() -> Option<Self> {
        if !is_linux() {
            let resident_bytes = ResidentSet::current().map_or(0, |set| (set.anon_bytes + set.file_bytes) as i64);
            return Some(Self { cpu_seconds: cpu_seconds()?, resident_bytes, ..Self::default() });
        }
        let stat = parse_stat(&read_kernel_file("/proc/self/stat")?)?;
        let ticks_per_second = rustix::param::clock_ticks_per_second() as f64;
        Some(Self {
            cpu_seconds: stat.cpu_ticks as f64 / ticks_per_second,
            resident_bytes: stat.resident_pages * rustix::param::page_size() as i64,
            virtual_bytes: stat.virtual_bytes,
            threads: stat.threads,
            start_time_seconds: boot_time_seconds().map(|boot| boot + stat.start_ticks as f64 / ticks_per_second),
        })
    }
}

#[expect(unsafe_code, reason = "the standard library has no CPU clock")]
fn cpu_seconds() -> Option<f64> {
    // SAFETY: a `timespec` holds only integers, and the call writes nothing else.
    let (status, time) = unsafe {
        let mut time: libc::timespec = std::mem::zeroed();
        let status = libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &raw mut time);
        (status, time)
    };
    (status == 0).then_some(time.tv_sec as f64 + time.tv_nsec as f64 / 1e9)
}

/// The exported fields of `/proc/self/stat`.
#[derive(Debug, PartialEq, Eq)]
struct Stat {
    cpu_ticks: u64,
    threads: i64,
    start_ticks: u64,
    virtual_bytes: i64,
    resident_pages: i64,
}

/// Parses `/proc/self/stat`. The command name may contain any character, so fields are counted from
/// the last `)`.
fn parse_stat(text: &str) -> Option<Stat> {
    let (_, after_name) = text.rsplit_once(')')?;
    let fields: Vec<_> = after_name.split_whitespace().collect();
    // proc(5) numbers fields from 1, and `fields` starts at field 3.
    let field = |number: usize| fields.get(number - 3);
    let ticks = |number| field(number)?.parse::<u64>().ok();
    Some(Stat {
        cpu_ticks: ticks(14)? + ticks(15)?,
        threads: field(20)?.parse().ok()?,
        start_ticks: ticks(22)?,
        virtual_bytes: field(23)?.parse().ok()?,
        resident_pages: field(24)?.parse().ok()?,
    })
}

/// Parses `InOctets` and `OutOctets` from the `IpExt` section, which has a line of names and a line
/// of values.
fn parse_netstat(text: &str) -> Option<(u64, u64)> {
    let mut parts = text.lines().filter_map(|line| line.strip_prefix("IpExt:"));
    let (names, values) = (parts.next()?, parts.next()?);
    let value = |wanted: &str| {
        let column = names.split_whitespace().position(|name| name == wanted)?;
        values.split_whitespace().nth(column)?.parse().ok()
    };
    Some((value("InOctets")?, value("OutOctets")?))
}

fn boot_time_seconds() -> Option<f64> {
    let stat = read_kernel_file("/proc/stat")?;
    stat.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parentheses_in_the_command_name_do_not_shift_fields() {
        let text =
            "7 (a) b (c)) S 1 7 7 0 -1 4194560 100 0 0 0 30 12 0 0 20 0 5 0 900 1000000 250 18446744073709551615";
        let expected =
            Stat { cpu_ticks: 42, threads: 5, start_ticks: 900, virtual_bytes: 1_000_000, resident_pages: 250 };
        assert_eq!(parse_stat(text), Some(expected));
    }

    #[test]
    fn netstat_columns_are_found_by_name() {
        let text = "TcpExt: SyncookiesSent\nTcpExt: 1\nIpExt: InNoRoutes InOctets OutOctets\nIpExt: 0 52 7\n";
        assert_eq!(parse_netstat(text), Some((52, 7)));
        assert_eq!(parse_netstat("IpExt: InOctets\n"), None);
    }

    #[test]
    fn truncated_stat_is_rejected() {
        assert_eq!(parse_stat("7 (a) S 1 7"), None);
    }
}
