//! chaosfs: an in-memory FUSE file system that loses unsynced writes on a simulated power cut. The
//! [`disk`] module holds the model.
//!
//! It requires only root and `/dev/fuse`. Each mount serves one server process. The harness kills
//! the process, cuts the power, and restarts the server on the surviving data. The kernel handles
//! `flock` and POSIX locks.
//!
//! Not modelled: extended attributes, the loss of modes and timestamps in a power cut, and
//! `sync_file_range`, which never reaches FUSE and so persists nothing.

mod content;
pub mod disk;
pub mod faults;
mod fuse;
mod held;
mod model;
mod namespace;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use fuser::{Config, MountOption, Session};
use rustix::mount::UnmountFlags;

pub use content::{PAGE, SECTOR};
pub use disk::{Counters, Cut, Directories};
use disk::{Disk, Kind, ROOT};
pub use faults::Faults;
use fuse::Fuse;
use held::{Held, SyncWriters};
pub use model::{TornPages, describe_model};
pub use namespace::enter_mount_namespace;
use parking_lot::Mutex;

use crate::rng::Rng;

/// User-facing context for errors from [`ChaosFs::mount`].
pub const MOUNTING: &str = "cannot mount chaosfs (requires root and /dev/fuse; run `jepsen doctor`)";
/// Unmount timeout. Exceeding it means that a live process is still using the mount.
const UNMOUNT_MAX: Duration = Duration::from_secs(20);

/// State shared by the mount's threads.
struct Shared {
    /// One lock guards the whole model. Requests are short, and serializing them makes a power cut
    /// atomic.
    disk: Mutex<Disk>,
    /// Slow and held syncs.
    held: Held,
    /// Locked briefly, and never together with another lock.
    sync_writers: SyncWriters,
}

/// A mounted chaosfs. Dropping it unmounts the file system and discards its contents.
pub struct ChaosFs {
    shared: Arc<Shared>,
    mountpoint: PathBuf,
    session: Option<JoinHandle<io::Result<()>>>,
    timer: Option<JoinHandle<()>>,
}

impl ChaosFs {
    /// Mounts an empty disk on an existing directory. Fails without root or `/dev/fuse`.
    pub fn mount(mountpoint: &Path, directories: Directories) -> io::Result<Self> {
        let shared = Arc::new(Shared {
            disk: Mutex::new(Disk::new(directories)),
            held: Held::default(),
            sync_writers: SyncWriters::default(),
        });
        let timer = std::thread::Builder::new().name("chaosfs-timer".into()).spawn({
            let shared = shared.clone();
            move || shared.held.run(&shared.disk, &shared.sync_writers)
        })?;
        let mut mounted = Self { shared, mountpoint: mountpoint.to_owned(), session: None, timer: Some(timer) };
        mounted.attach()?;
        Ok(mounted)
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.mountpoint
    }

    /// Blocks all syncs and synchronous writes until the next power cut. This exposes a server that
    /// acknowledges a write before its sync completes.
    pub fn hold_syncs(&self) {
        self.shared.held.hold();
    }

    /// Undoes [`ChaosFs::hold_syncs`] without a power cut. The pending syncs succeed.
    pub fn resume_syncs(&self) {
        self.shared.held.release();
    }

    /// Returns the number of held or slow syncs in flight.
    pub fn pending_syncs(&self) -> u64 {
        self.shared.held.pending()
    }

    /// Fails pending syncs with `EIO` without persisting them. Call this after killing the server,
    /// which cannot exit while a sync is pending.
    pub fn drop_held_syncs(&self) {
        self.shared.held.drop_all();
    }

    /// Cuts the power (see [`Disk::power_cut`]) and remounts. All processes using the mount must
    /// have exited.
    pub fn power_cut(&mut self, keep: f64, seed: u64) -> io::Result<Cut> {
        self.shared.held.drop_all();
        self.detach()?;
        let cut = self.shared.disk.lock().power_cut(keep, &mut Rng::new(seed));
        self.shared.held.release();
        self.attach()?;
        Ok(cut)
    }

    /// Updates the active faults.
    pub fn faults(&self, change: impl FnOnce(&mut Faults)) {
        change(&mut self.shared.disk.lock().faults);
    }

    /// Returns the I/O statistics.
    pub fn counters(&self) -> Counters {
        self.shared.disk.lock().counters
    }

    /// Returns the total size of the allocated pages.
    pub fn bytes_used(&self) -> u64 {
        let (capacity, free) = self.shared.disk.lock().space();
        capacity - free
    }

    /// Returns the number of pages that a power cut with `keep` = 0 would lose.
    pub fn pages_dirty(&self) -> u64 {
        self.shared.disk.lock().pages_dirty()
    }

    /// Flips one bit of the file at `path`, relative to the mount point. The file must not be open,
    /// because the page cache would hide the change.
    pub fn flip_bit(&mut self, path: &Path, offset: u64, bit: u8) -> io::Result<()> {
        self.detach()?;
        self.shared.disk.lock().flip_bit(path, offset, bit)?;
        self.attach()
    }

    /// Copies all files to a real directory for debugging.
    pub fn export(&self, to: &Path) -> io::Result<()> {
        export(&mut self.shared.disk.lock(), ROOT, to)
    }

    fn attach(&mut self) -> io::Result<()> {
        // File handle numbers restart with each session.
        self.shared.sync_writers.lock().clear();
        let mut config = Config::default();
        config.mount_options = vec![
            MountOption::FSName("chaosfs".into()),
            MountOption::Subtype("chaosfs".into()),
            MountOption::DefaultPermissions,
            MountOption::NoAtime,
        ];
        let session = Session::new(Fuse::new(self.shared.clone()), &self.mountpoint, &config)?;
        // fuser's own background session cannot be polled for its end.
        self.session = Some(std::thread::Builder::new().name("chaosfs".into()).spawn(move || session.run())?);
        Ok(())
    }

    fn detach(&mut self) -> io::Result<()> {
        let Some(session) = self.session.take() else { return Ok(()) };
        let started = Instant::now();
        rustix::mount::unmount(&self.mountpoint, UnmountFlags::DETACH)?;
        // The session ends when the last open file is closed; the kernel may take a moment after a kill.
        while !session.is_finished() {
            if started.elapsed() > UNMOUNT_MAX {
                return Err(io::Error::other(format!("{} is still in use", self.mountpoint.display())));
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        match session.join().map_err(|_| io::Error::other("the FUSE session panicked"))? {
            // The kernel returns ECONNABORTED instead of ENODEV if the unmount races with a read
            // that has just dequeued a request.
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => Ok(()),
            ended => ended,
        }
    }
}

impl Drop for ChaosFs {
    fn drop(&mut self) {
        self.shared.held.drop_all();
        self.shared.held.stop();
        if let Err(error) = self.detach() {
            eprintln!("chaosfs: cannot unmount {}: {error}", self.mountpoint.display());
        }
        if let Some(timer) = self.timer.take()
            && timer.join().is_err()
        {
            eprintln!("chaosfs: the timer thread panicked");
        }
    }
}

fn export(disk: &mut Disk, from: u64, to: &Path) -> io::Result<()> {
    std::fs::create_dir_all(to)?;
    for (name, ino, kind) in disk.entries(from)?.into_iter().skip(2) {
        let to = to.join(name);
        match kind {
            Kind::Directory => export(disk, ino, &to)?,
            Kind::Symlink => std::os::unix::fs::symlink(disk.target(ino)?, to)?,
            Kind::File => {
                let size = disk.attributes(ino)?.size;
                std::fs::write(to, disk.read(ino, 0, size as usize)?)?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
