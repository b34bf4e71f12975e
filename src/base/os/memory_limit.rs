//! Reads the memory limit that the system imposes on this process. Called by the memory guard.

use std::path::{Path, PathBuf};

use super::read_kernel_file;

/// Controller, mount point and limit files of cgroup v2 and v1. Above `memory.high` the kernel
/// throttles the process. In a container, the mount point is the container's own cgroup.
const HIERARCHIES: [(&str, &str, &[&str]); 2] = [
    ("", "/sys/fs/cgroup", &["memory.max", "memory.high"]),
    ("memory", "/sys/fs/cgroup/memory", &["memory.limit_in_bytes"]),
];

/// Returns the smallest of the machine's memory and the limits of the process's cgroup and its
/// ancestors, in bytes. Returns `None` if no limit can be read.
pub fn limit_bytes() -> Option<u64> {
    let cgroups = read_kernel_file("/proc/self/cgroup").unwrap_or_default();
    let limits = limit_files(&cgroups).into_iter().filter_map(|path| read_kernel_file(path)?.trim().parse().ok());
    limits.chain(machine_bytes()).min()
}

/// Returns the machine's memory, if it can be read.
pub fn machine_bytes() -> Option<u64> {
    read_kernel_file("/proc/meminfo").and_then(|text| total_bytes(&text)).or_else(physical_bytes)
}

#[expect(unsafe_code, reason = "sysconf has no safe wrapper")]
fn physical_bytes() -> Option<u64> {
    // SAFETY: `sysconf` takes no pointers and is thread-safe.
    let pages = unsafe { libc::sysconf(libc::_SC_PHYS_PAGES) };
    u64::try_from(pages).ok()?.checked_mul(rustix::param::page_size() as u64)
}

/// Returns the limit files of the cgroups in a `/proc/PID/cgroup`, and of their ancestors.
fn limit_files(cgroups: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for (controller, root, names) in HIERARCHIES {
        let own = cgroups.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            controllers.split(',').any(|one| one == controller).then_some(path)
        });
        for cgroup in Path::new(own.unwrap_or("/")).ancestors() {
            let dir = Path::new(root).join(cgroup.strip_prefix("/").unwrap_or(cgroup));
            files.extend(names.iter().map(|name| dir.join(name)));
        }
    }
    files
}

fn total_bytes(meminfo: &str) -> Option<u64> {
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    total.trim().strip_suffix(" kB")?.parse::<u64>().ok().map(|kilobytes| kilobytes * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_machines_memory_is_read_from_meminfo() {
        assert_eq!(total_bytes("MemTotal:       24569876 kB\nMemFree:  1 kB\n"), Some(24_569_876 * 1024));
        assert_eq!(total_bytes("nothing"), None);
        assert!(limit_bytes().unwrap() > 1 << 20);
    }

    #[test]
    fn the_limits_of_all_ancestor_cgroups_are_read() {
        let files = |cgroups: &str| {
            let name = |file: &PathBuf| file.strip_prefix("/sys/fs/cgroup").unwrap().display().to_string();
            limit_files(cgroups).iter().map(name).collect::<Vec<_>>().join(" ")
        };
        let (v2, v1) = ("memory.max memory.high", "memory/memory.limit_in_bytes");
        assert_eq!(files(""), format!("{v2} {v1}"));
        assert_eq!(files("0::/\n"), format!("{v2} {v1}"));
        assert_eq!(files("0::/a/b\n"), format!("a/b/memory.max a/b/memory.high a/memory.max a/memory.high {v2} {v1}"));
        assert_eq!(files("9:cpu,cpuacct:/a\n8:memory:/b\n0::/\n"), format!("{v2} memory/b/memory.limit_in_bytes {v1}"));
    }
}
