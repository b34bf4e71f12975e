//! Small disks and read-only directories. They are mounted in a private namespace, so they
//! disappear even if the harness is killed.

use std::ffi::OsStr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use rustix::mount::{UnmountFlags, unmount};

use crate::cluster::namespaces::tool;

/// Environment variable that marks the re-executed process.
const IN_NAMESPACE_VARIABLE: &str = "JEPSEN_IN_MOUNT_NAMESPACE";

fn is_in_namespace() -> bool {
    std::env::var_os(IN_NAMESPACE_VARIABLE).is_some()
}

/// Re-executes the harness in a new mount namespace. Returns if it is already in one, or lacks the
/// privilege. Each run reports the latter.
pub fn enter_mount_namespace() -> anyhow::Result<()> {
    if is_in_namespace() || tool("unshare", &["--mount", "true"], "").is_err() {
        return Ok(());
    }
    let mut command = Command::new("unshare");
    command.args(["--mount", "--"]).arg(std::env::current_exe()?).args(std::env::args_os().skip(1));
    Err(command.env(IN_NAMESPACE_VARIABLE, "1").exec()).context("cannot create a mount namespace")
}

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
        anyhow::ensure!(is_in_namespace(), "a mount needs root and `unshare --mount`");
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
