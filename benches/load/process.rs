//! Reads the CPU time and memory usage of processes from `/proc`.

use std::fs;
use std::io;
use std::time::Duration;

/// Cumulative CPU time of one or more processes, including threads that have exited.
#[derive(Clone, Copy, Debug, Default)]
pub struct CpuTime {
    /// Time in user mode.
    pub user: Duration,
    /// Time in kernel mode.
    pub system: Duration,
}

impl CpuTime {
    /// Returns the total CPU time of `pids`.
    ///
    /// # Errors
    /// Fails if a process has exited or `/proc` cannot be read.
    pub fn of(pids: &[u32]) -> io::Result<Self> {
        let mut sum = Self::default();
        for pid in pids {
            let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
            let (user, system) = ticks(&stat).ok_or_else(|| bad_proc(*pid, "stat"))?;
            sum.user += from_ticks(user);
            sum.system += from_ticks(system);
        }
        Ok(sum)
    }

    /// Returns the CPU time used since `earlier`.
    pub fn since(self, earlier: Self) -> Self {
        Self { user: self.user.saturating_sub(earlier.user), system: self.system.saturating_sub(earlier.system) }
    }

    /// Returns the sum of user and system time.
    pub fn total(self) -> Duration {
        self.user + self.system
    }
}

/// Returns current and peak RSS in bytes, summed over `pids`.
///
/// # Errors
/// Fails if a process has exited or `/proc` cannot be read.
pub fn memory_bytes(pids: &[u32]) -> io::Result<(u64, u64)> {
    let (mut now, mut peak) = (0, 0);
    for pid in pids {
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        now += status_kib(&status, "VmRSS:").ok_or_else(|| bad_proc(*pid, "status"))? * 1024;
        peak += status_kib(&status, "VmHWM:").ok_or_else(|| bad_proc(*pid, "status"))? * 1024;
    }
    Ok((now, peak))
}

/// Parses `utime` and `stime`, fields 14 and 15. Field 2 is a parenthesised name that may contain
/// spaces.
fn ticks(stat: &str) -> Option<(u64, u64)> {
    let mut fields = stat.rsplit_once(')')?.1.split_ascii_whitespace().skip(11);
    Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
}

fn from_ticks(ticks: u64) -> Duration {
    Duration::from_nanos(ticks * (1_000_000_000 / rustix::param::clock_ticks_per_second()))
}

fn status_kib(status: &str, name: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_ascii_whitespace().next()?.parse().ok()
}

fn bad_proc(pid: u32, file: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("/proc/{pid}/{file} is not as expected"))
}
