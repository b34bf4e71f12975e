//! The harness's mount namespace, which `main` enters first. See mount_namespaces(7).
//!
//! A new namespace copies its creator's mounts, and a FUSE session lasts until the last copy is
//! unmounted. A mount in the host's namespace could therefore be pinned by any other program, and
//! a power cut would time out. A private mount also disappears if the harness is killed.

use std::io;

use rustix::mount::{MountPropagationFlags, mount_change};
use rustix::thread::UnshareFlags;

/// Moves the calling thread into a new mount namespace, from which no mount propagates. Threads and
/// processes that it starts afterwards share the namespace. Fails without `CAP_SYS_ADMIN`.
pub fn enter_mount_namespace() -> io::Result<()> {
    #[expect(deprecated, reason = "it is unsound only with `UnshareFlags::FILES`")]
    rustix::thread::unshare(UnshareFlags::NEWNS)?;
    // systemd makes all mounts shared, and their copies stay so.
    Ok(mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?)
}
