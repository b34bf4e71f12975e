//! How much memory the process may have, and whether it comes near that: a process that goes beyond is killed, and again
//! when it has read its data.

use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};

use crate::{paging, shares};

/// Where control groups are, and what the limit is called: version 2 and 1. In a container the root is its own group.
const GROUPS: [(&str, &str, &str); 2] =
    [("", "/sys/fs/cgroup", "memory.max"), ("memory", "/sys/fs/cgroup/memory", "memory.limit_in_bytes")];
/// What is assumed where nobody says anything.
const UNKNOWN_BYTES: u64 = 1 << 30;

/// Finds the limit, from which all `shares` follow. `configured` is the operator's, or 0.
pub fn set_limit(configured: u64) {
    let (limit, systems) = (limit_bytes(configured), limit_bytes(0));
    paging::set_memory(limit);
    // Within a limit of its own the system takes pages of files back by itself, and chooses better.
    paging::set_resident_bytes_max(if limit < systems { limit - shares::MARGIN.of(limit) } else { u64::MAX });
}

/// The smallest of all limits: the operator's, unless that is 0, those of the container or service, and the machine's.
fn limit_bytes(configured: u64) -> u64 {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let containers =
        limit_files(&groups).into_iter().filter_map(|path| fs::read_to_string(path).ok()?.trim().parse().ok());
    let machine = fs::read_to_string("/proc/meminfo").ok().and_then(|text| total_bytes(&text));
    let known = containers.chain(machine).chain((configured > 0).then_some(configured));
    known.min().unwrap_or(UNKNOWN_BYTES)
}

/// That limit, as the member that was started last in this process has found it; no limit before.
pub fn allowed_bytes() -> u64 {
    paging::memory_bytes()
}

/// Where the limits are of the control groups that a process is in, and of those around them, by its page in `/proc`.
fn limit_files(groups: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for (controller, root, name) in GROUPS {
        let own = groups.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            controllers.split(',').any(|one| one == controller).then_some(path)
        });
        let around = Path::new(own.unwrap_or("/")).ancestors();
        files.extend(around.map(|group| Path::new(root).join(group.strip_prefix("/").unwrap_or(group)).join(name)));
    }
    files
}

fn total_bytes(meminfo: &str) -> Option<u64> {
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    total.trim().strip_suffix(" kB")?.parse::<u64>().ok().map(|kilobytes| kilobytes * 1024)
}

/// The memory of this process.
pub struct Memory {
    limit_bytes: u64,
    /// As of the last look.
    is_short: bool,
    spare_bytes: u64,
}

/// Too little is left.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortage {
    used_bytes: u64,
    limit_bytes: u64,
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (used, limit) = (self.used_bytes >> 20, self.limit_bytes >> 20);
        write!(
            f,
            "memory full: {used} of {limit} MiB are used (--memory-limit); delete keys and compact, or give it more"
        )
    }
}

impl Memory {
    /// Of a process that may have so much.
    pub fn new(limit_bytes: u64) -> Self {
        Self { limit_bytes, is_short: false, spare_bytes: limit_bytes }
    }

    /// Looks whether the reserve is touched.
    pub fn look(&mut self) -> Option<Shortage> {
        self.judge(used_bytes()?)
    }

    /// How much more the process could take before that, at the last look.
    pub fn spare_bytes(&self) -> u64 {
        self.spare_bytes
    }

    fn judge(&mut self, used_bytes: u64) -> Option<Shortage> {
        // There must be as much again before it counts as whole.
        let reserve = shares::RESERVE.of(self.limit_bytes);
        let allowed_bytes = self.limit_bytes - if self.is_short { 2 * reserve } else { reserve };
        self.is_short = used_bytes > allowed_bytes;
        self.spare_bytes = allowed_bytes.saturating_sub(used_bytes);
        self.is_short.then_some(Shortage { used_bytes, limit_bytes: self.limit_bytes })
    }
}

/// What this process uses; without what the system can take back whenever it likes, such as files that are read. `None` where
/// nobody can tell.
pub fn used_bytes() -> Option<u64> {
    paging::Resident::now().map(|resident| resident.own_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_machines_memory_is_read_from_the_kernels_page() {
        assert_eq!(total_bytes("MemTotal:       24569876 kB\nMemFree:  1 kB\n"), Some(24_569_876 * 1024));
        assert_eq!(total_bytes("nothing"), None);
        assert!(limit_bytes(0) > 1 << 20);
        assert_eq!(limit_bytes(1 << 20), 1 << 20);
    }

    #[test]
    fn limits_are_those_of_all_groups_around_the_process() {
        let files = |groups: &str| -> Vec<String> {
            limit_files(groups).iter().map(|file| file.display().to_string()).collect()
        };
        let [second, first] = ["/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes"];
        assert_eq!(files(""), [second, first]);
        assert_eq!(files("0::/\n"), [second, first]);
        assert_eq!(
            files("0::/system.slice/kelson.service\n"),
            [
                "/sys/fs/cgroup/system.slice/kelson.service/memory.max",
                "/sys/fs/cgroup/system.slice/memory.max",
                second,
                first
            ]
        );
        assert_eq!(
            files("9:cpu,cpuacct:/a\n8:memory:/b\n0::/\n"),
            [second, "/sys/fs/cgroup/memory/b/memory.limit_in_bytes", first]
        );
    }

    #[test]
    fn the_reserve_is_touched_once_and_whole_once_while_memory_goes_to_and_fro() {
        let mut memory = Memory::new(800);
        let used = [700, 701, 690, 601, 600, 690, 701];
        assert_eq!(used.map(|bytes| memory.judge(bytes).is_some()), [false, true, true, true, false, false, true]);
        assert_eq!(memory.spare_bytes(), 0);
        memory.judge(100);
        assert_eq!(memory.spare_bytes(), 500);
        assert!(used_bytes().unwrap() > 100 << 10);
    }
}
