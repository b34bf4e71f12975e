//! Volumes that need no root: a member's directory is a symbolic link, and a mount redirects it.
//!
//! As with a real mount, the change is atomic, and open files stay where they were.

use std::io;
use std::path::{Path, PathBuf};

pub use crate::operator::instance::DATA;

pub const WAL: &str = "wal";

/// Volumes, each with the name of its mount point: [`DATA`] or [`WAL`].
pub struct Volumes(pub Vec<(&'static str, PathBuf)>);

impl Volumes {
    /// Creates empty volumes in `parent`.
    pub fn create(parent: &Path, names: &[&'static str]) -> io::Result<Self> {
        let create = |name| Ok((name, tempfile::Builder::new().prefix(&format!("{name}-")).tempdir_in(parent)?.keep()));
        names.iter().copied().map(create).collect::<io::Result<_>>().map(Self)
    }

    /// Returns the volumes that are mounted below a member's `root`.
    pub fn mounted(root: &Path, names: &[&'static str]) -> io::Result<Self> {
        names.iter().map(|name| Ok((*name, root.join(name).read_link()?))).collect::<io::Result<_>>().map(Self)
    }

    pub fn mount(&self, root: &Path) -> io::Result<()> {
        self.0.iter().try_for_each(|(name, volume)| {
            let link = root.join("link");
            std::os::unix::fs::symlink(volume, &link)?;
            std::fs::rename(link, root.join(name))
        })
    }
}

/// Returns true if the file system of `inner` is mounted below that of `outer`. To a member, a link
/// that changes from `inner` to `outer` then looks like a real mount point without its volume.
pub fn is_mounted_below(inner: &Path, outer: &Path) -> bool {
    let Ok(table) = std::fs::read_to_string("/proc/self/mounts") else { return false };
    let mount_point = |path: &Path| {
        let path = path.canonicalize().ok()?;
        table.lines().filter_map(|line| line.split(' ').nth(1)).map(Path::new).filter(|at| path.starts_with(at)).max()
    };
    mount_point(inner).zip(mount_point(outer)).is_some_and(|(inner, outer)| inner != outer && inner.starts_with(outer))
}
