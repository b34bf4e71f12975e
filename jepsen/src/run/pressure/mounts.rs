//! Small disks and read-only directories, for the pressure suite. Mounting them needs root.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use rustix::mount::{UnmountFlags, unmount};

/// A mount, which is detached on drop.
pub struct Mount(PathBuf);

impl Mount {
    /// Mounts an empty tmpfs of this size.
    pub fn small_disk(path: &Path, bytes: u64) -> anyhow::Result<Self> {
        Self::new(&["-t", "tmpfs", "-o", &format!("size={bytes}")], OsStr::new("none"), path)
    }

    /// Makes a directory read-only. Files that are already open stay writable.
    pub fn read_only(path: &Path) -> anyhow::Result<Self> {
        Self::new(&["--bind", "-o", "ro"], path.as_os_str(), path)
    }

    fn new(options: &[&str], source: &OsStr, path: &Path) -> anyhow::Result<Self> {
        let output = Command::new("mount").args(options).arg(source).arg(path).output().context("cannot run mount")?;
        anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(Self(path.to_owned()))
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if let Err(error) = unmount(&self.0, UnmountFlags::DETACH) {
            eprintln!("jepsen: cannot unmount {}: {error}", self.0.display());
        }
    }
}
