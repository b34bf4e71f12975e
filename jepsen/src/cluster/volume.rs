//! The disk of one server, for clusters, crash runs and fault scenarios.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context;

use crate::chaosfs::{self, ChaosFs, Directories};
use crate::target::Server;

/// A temporary directory that holds a data directory. Drop its server first.
pub struct Volume {
    // Drop order matters: first the mount, then the mount point.
    /// The chaosfs that is mounted on the directory, or `None` on a real file system.
    pub fs: Option<ChaosFs>,
    dir: tempfile::TempDir,
}

impl Volume {
    /// Creates a volume on chaosfs with this durability model, or else on a real file system.
    pub fn new(directories: Option<Directories>) -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new().prefix("jepsen-").tempdir()?;
        let mount = |directories| ChaosFs::mount(dir.path(), directories).context(chaosfs::MOUNTING);
        let volume = Self { fs: directories.map(mount).transpose()?, dir };
        volume.create_data_dir()?;
        Ok(volume)
    }

    /// Returns the directory that contains the data directory.
    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the server's data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.path().join("data")
    }

    /// Creates the data directory durably. That is the operator's job, not the server's.
    pub fn create_data_dir(&self) -> io::Result<()> {
        std::fs::create_dir(self.data_dir())?;
        std::fs::File::open(self.path())?.sync_all()
    }

    /// Kills the volume's server with SIGKILL, and fails the syncs that would keep it from exiting.
    pub fn kill(&self, server: &mut Server) -> io::Result<()> {
        server.kill(|| {
            if let Some(fs) = &self.fs {
                fs.drop_held_syncs();
            }
        })
    }
}
