//! Direct I/O, non-blocking reads, preallocation and file system properties. Called by `storage`.
//!
//! # Durability
//! On macOS, `fsync` leaves data in the drive's cache, and only `F_FULLFSYNC` flushes it. The
//! standard library issues `F_FULLFSYNC` for both [`File::sync_all`] and [`File::sync_data`], on
//! files and directories alike. Kelson and sled sync only through these two methods, and
//! `tests/tidy` rejects the raw calls. A file system without `F_FULLFSYNC` fails the sync; nothing
//! falls back to a weaker one.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::io::Errno;

use super::optional::Call;
use super::read_kernel_file;

/// `TMPFS_MAGIC` and `RAMFS_MAGIC` of statfs(2).
#[cfg(target_os = "linux")]
const MEMORY_FILE_SYSTEMS: [u32; 2] = [0x0102_1994, 0x8584_58f6];

/// Returns the available and the total bytes of the file system that holds `dir`.
///
/// # Errors
/// Returns the OS error.
pub fn space(dir: &Path) -> io::Result<[u64; 2]> {
    let (blocks, block_bytes) = if super::is_linux() {
        let stats = rustix::fs::statvfs(dir)?;
        ([stats.f_bavail, stats.f_blocks], stats.f_frsize)
    } else {
        // On macOS, `statvfs` has 32-bit block counts, which overflow at 16 TiB.
        let stats = rustix::fs::statfs(dir)?;
        ([stats.f_bavail, stats.f_blocks], stats.f_bsize as u64)
    };
    Ok(blocks.map(|count| count.saturating_mul(block_bytes)))
}

/// Returns true if the file system or a seccomp filter does not offer the call that failed. Use it
/// only for calls that have a fallback, and never for a sync.
pub fn is_refused(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidInput, PermissionDenied, Unsupported};
    // `ENOTSUP` differs from `EOPNOTSUPP` on macOS.
    let refusals = [Errno::OPNOTSUPP, Errno::NOTSUP, Errno::NODEV, Errno::NOTTY];
    matches!(error.kind(), InvalidInput | PermissionDenied | Unsupported)
        || Errno::from_io_error(error).is_some_and(|errno| refusals.contains(&errno))
}

/// Returns true if `flock` failed because the file system does not offer locks on that path. NFS
/// reports `ENOLCK` without a lock daemon, and `EBADF` for a descriptor that is not open for writing.
/// A denied permission does not count, because another process may still hold the lock.
pub fn is_lock_unsupported(error: &io::Error) -> bool {
    let unsupported = [Errno::NOLCK, Errno::BADF, Errno::OPNOTSUPP, Errno::NOTSUP, Errno::NOSYS, Errno::INVAL];
    Errno::from_io_error(error).is_some_and(|errno| unsupported.contains(&errno))
}

/// Changes the owner of `path`, without following a symbolic link.
///
/// # Errors
/// Returns the OS error, or `Unsupported` if a seccomp filter may forbid the call.
pub fn set_owner(path: &Path, user: u32, group: u32) -> io::Result<()> {
    if !Call::Lchown.is_safe() {
        return Err(io::ErrorKind::Unsupported.into());
    }
    std::os::unix::fs::lchown(path, Some(user), Some(group))
}

/// Returns the `open` flag that bypasses the page cache.
///
/// # Errors
/// The fallback returns `Unsupported`. macOS's `F_NOCACHE` is no substitute: it still reads cached
/// pages, and WAL recovery uses direct reads to learn what is on the disk.
pub fn direct_io_flag() -> io::Result<i32> {
    #[cfg(target_os = "linux")]
    if super::is_linux() {
        return Ok(libc::O_DIRECT);
    }
    Err(io::ErrorKind::Unsupported.into())
}

/// Evicts the clean pages of `file` from the page cache. The fallback does nothing.
///
/// # Errors
/// Returns the OS error.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables, reason = "the fallback does nothing"))]
pub fn evict_pages(file: &File) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    if super::is_linux() {
        rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed)?;
    }
    Ok(())
}

/// Returns true if the device or the file system reports unreadable or corrupt blocks.
pub fn is_media_error(error: &io::Error) -> bool {
    match Errno::from_io_error(error) {
        // Linux reports a bad sector as `ENODATA` to direct reads, and bad metadata as `EUCLEAN`.
        #[cfg(target_os = "linux")]
        Some(Errno::NODATA | Errno::UCLEAN) => true,
        errno => matches!(errno, Some(Errno::IO | Errno::BADMSG)),
    }
}

/// Extends `file` to at least `len` bytes, and reserves their blocks if possible. The fallback
/// leaves a sparse file, so `ENOSPC` surfaces on a later write.
///
/// # Errors
/// Returns the OS error.
pub fn preallocate(file: &File, len: u64) -> io::Result<()> {
    // rustix also has `fallocate` on macOS, but there it truncates a longer file.
    #[cfg(target_os = "linux")]
    if super::is_linux() {
        use rustix::fs::{FallocateFlags, fallocate};
        use rustix::io::retry_on_intr;
        match retry_on_intr(|| fallocate(file, FallocateFlags::empty(), 0, len)) {
            Err(errno) if is_refused(&errno.into()) => {}
            result => return Ok(result?),
        }
    }
    if file.metadata()?.len() < len { file.set_len(len) } else { Ok(()) }
}

/// Returns true if it filled `buffer` from the page cache, without waiting for the disk. The
/// fallback returns false.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables, reason = "the fallback does nothing"))]
pub fn try_read_at(file: &File, offset: u64, buffer: &mut [u8]) -> bool {
    #[cfg(target_os = "linux")]
    if super::is_linux() {
        use rustix::io::{ReadWriteFlags, pread, preadv2};
        let len = buffer.len();
        let is_in_memory =
            || rustix::fs::fstatfs(file).is_ok_and(|stat| MEMORY_FILE_SYSTEMS.contains(&(stat.f_type as u32)));
        let read = preadv2(file, &mut [io::IoSliceMut::new(buffer)], offset, ReadWriteFlags::NOWAIT);
        return match read {
            // tmpfs rejects the flag, but has no disk to wait for.
            Err(Errno::OPNOTSUPP) if is_in_memory() => pread(file, buffer, offset) == Ok(len),
            read => read == Ok(len),
        };
    }
    false
}

/// Returns true if `dir` is on tmpfs or ramfs. The fallback returns false.
///
/// # Errors
/// Fails if `dir` cannot be inspected.
pub fn is_memory_backed(dir: &Path) -> io::Result<bool> {
    #[cfg(target_os = "linux")]
    if super::is_linux() {
        return Ok(MEMORY_FILE_SYSTEMS.contains(&(rustix::fs::statfs(dir)?.f_type as u32)));
    }
    dir.metadata().map(|_| false)
}

/// Returns true if a file system is mounted at the canonical path `dir`. The fallback misses a bind
/// mount from the parent's file system.
pub fn is_mount_point(dir: &Path) -> bool {
    #[cfg(target_os = "linux")]
    if super::is_linux() {
        use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
        if let Ok(stat) = statx(CWD, dir, AtFlags::empty(), StatxFlags::empty())
            && stat.stx_attributes_mask.contains(StatxAttributes::MOUNT_ROOT)
        {
            return stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT);
        }
    }
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    dir.parent().is_none_or(|parent| device(parent) != device(dir))
}

/// Creates a file without a name, in memory. The fallback creates it in the temporary directory.
///
/// # Errors
/// Returns the OS error.
pub fn anonymous_file() -> io::Result<File> {
    #[cfg(target_os = "linux")]
    if super::is_linux()
        && let Ok(file) = rustix::fs::memfd_create("kelson", rustix::fs::MemfdFlags::CLOEXEC)
    {
        return Ok(file.into());
    }
    tempfile::tempfile()
}

/// Returns an identifier that changes when the machine restarts. The fallback returns `None`.
pub fn boot_id() -> Option<String> {
    read_kernel_file("/proc/sys/kernel/random/boot_id")
}

/// Returns true if `path`, or a link on the way to its target, names a descriptor of a process.
pub fn leads_to_descriptor(path: &Path) -> bool {
    /// Linux follows no more links than this.
    const LINKS_MAX: usize = 40;
    let follow = |link: &PathBuf| Some(link.parent()?.join(link.read_link().ok()?));
    std::iter::successors(Some(path.to_owned()), follow).take(LINKS_MAX).any(|mut dir| {
        dir.pop();
        let dir = dir.canonicalize().unwrap_or(dir);
        dir == Path::new("/dev/fd") || dir.starts_with("/proc") && dir.ends_with("fd")
    })
}
