//! Read-only access to the data directory of a stopped member, for `inspect`, `verify`, `export`
//! and `recover`. Nothing is written there, so the directory may be on a read-only mount.
//!
//! The checkpoint's backend cannot be opened without writing. It is copied to a temporary
//! directory, which also holds the blob files needed to load a large state.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;

use crate::base::clock::Clock;
use crate::bootstrap::recover::{self, Probe, Purpose, Survey};
use crate::bootstrap::{Error, etcd_lineage};
use crate::config::Encryption;
use crate::persist::applied_state::LoadedState;
use crate::persist::flush_policy::blob_sink;
use crate::persist::index_image::{self, VerifyMode};
use crate::persist::{checkpoint, snapshot};
use crate::raft::force_new_cluster;
use crate::storage::backend::open;
use crate::storage::blob_store::BlobStore;
use crate::storage::data_dir::DataDir;
use crate::storage::fs::{Disk, ReadOnlyDisk, RealDisk, encrypted};
use crate::storage::temp_dir::ScratchDir;
use crate::storage::wal::{self, Wal, WalOptions};

/// Returns a view of the real disk that rejects all writes.
pub(super) fn read_only_disk() -> Arc<dyn Disk> {
    Arc::new(ReadOnlyDisk(Arc::new(RealDisk)))
}

/// A stopped member. No member can start on its directory while this exists.
pub(super) struct StoppedMember {
    pub dir: DataDir,
    temp_dir: ScratchDir,
}

/// The state of a stopped member at the end of its WAL.
pub(super) struct ReplayedState {
    pub state: LoadedState,
    pub wal: Arc<Wal>,
    /// The last entry of the newest snapshot.
    pub snapshot_index: u64,
    /// The last entry of the stored state on which the WAL was replayed.
    pub stored_index: u64,
}

impl StoppedMember {
    /// Opens a data directory. Temporary files go to the system's temporary directory.
    pub fn open(dir: &Path, wal_dir: Option<&Path>, encryption: &Encryption) -> Result<Self, String> {
        let dir = DataDir::open_read_only(read_only_disk(), dir, wal_dir);
        let dir = dir.and_then(|dir| dir.unlock(&encryption.for_reading())).map_err(|error| error.to_string())?;
        etcd_lineage::check(&dir).map_err(|error| error.to_string())?;
        let temp_dir = ScratchDir::create().map_err(|error| {
            format!("cannot create a directory in {}: {error}; set TMPDIR", std::env::temp_dir().display())
        })?;
        Ok(Self::new(dir, temp_dir))
    }

    /// Wraps a directory that is already open read-only. Temporary files go to `temp_dir`.
    pub fn new(dir: DataDir, temp_dir: ScratchDir) -> Self {
        Self { dir, temp_dir }
    }

    /// Returns the options for scanning the WAL. With `indexed_scan_min_bytes`, the scan matches
    /// that of startup.
    pub fn wal_options(&self, indexed_scan_min_bytes: Option<u64>) -> WalOptions {
        WalOptions {
            must_exist: true,
            indexed_scan_min_bytes,
            watermark: Some(recover::watermark_path(&self.dir)),
            cipher: self.dir.cipher().cloned(),
            ..WalOptions::new(Clock::system())
        }
    }

    /// Runs the read-only checks of startup recovery.
    pub fn survey(&self, purpose: Purpose) -> Result<Survey, Error> {
        let probe =
            Probe { checkpoint: recover::backend_options(&self.dir), temp_dir: self.temp_dir.path().join("probe") };
        recover::survey(&self.dir, self.wal_options(Some(wal::INDEXED_SCAN_MIN_BYTES)), Some(&probe), purpose)
    }

    /// Loads the state and applies the whole WAL, including entries not known to be committed.
    pub fn replay(&self) -> Result<ReplayedState, String> {
        let mut survey = self.survey(Purpose::LastCopy).map_err(|error| error.to_string())?;
        let mut state = match survey.image.take() {
            Some(image) => image.loaded,
            None => self.load_without_image(&survey)?,
        };
        let stored_index = state.applied_state.log_id.map_or(0, |id| id.index);
        force_new_cluster::replay(&survey.wal, &state.store, &mut state.applied_state)
            .map_err(|error| error.to_string())?;
        Ok(ReplayedState { state, wal: survey.wal, snapshot_index: survey.snapshot_index, stored_index })
    }

    fn load_without_image(&self, survey: &Survey) -> Result<LoadedState, String> {
        let blobs = recover::uses_blob_files(&self.dir).then(|| self.temp_blob_store()).transpose()?;
        // As at startup, a corrupt checkpoint is ignored if a snapshot and the WAL hold all the
        // data.
        let checkpoint = self.load_checkpoint(blobs.clone())?.ok().flatten();
        match checkpoint.filter(|loaded| survey.can_resume_from(&loaded.applied_state)) {
            Some(loaded) => Ok(loaded),
            None => survey.load_snapshot(&self.dir, blobs).map_err(|error| error.to_string()),
        }
    }

    fn temp_blob_store(&self) -> Result<Arc<BlobStore>, String> {
        let dir = self.temp_dir.path().join("records");
        let blobs = RealDisk.create_dir_all(&dir).and_then(|()| BlobStore::open(Arc::new(RealDisk), dir));
        blobs.map(Arc::new).map_err(|error| self.temp_copy_error(&error))
    }

    fn temp_copy_error(&self, error: &dyn std::fmt::Display) -> String {
        let parent = self.temp_dir.path().parent().unwrap_or(self.temp_dir.path()).display();
        format!("cannot read the checkpoint through a temporary copy in {parent}: {error}")
    }

    /// Loads a copy of the checkpoint; `None` if it is missing or empty. The inner error is
    /// corruption, and the outer one a failure to make or open the copy.
    fn load_checkpoint(&self, blobs: Option<Arc<BlobStore>>) -> Result<Result<Option<LoadedState>, String>, String> {
        let (original, copy_dir) = (recover::backend_options(&self.dir), self.temp_dir.path().join("checkpoint"));
        if !original.dir.exists() {
            return Ok(Ok(None));
        }
        let copy = open::copy(&original, &copy_dir, u64::MAX).map_err(|error| self.temp_copy_error(&error))?;
        let (sender, loaded) = sync_channel(1);
        let examined = open::examine(copy, move |backend| {
            let loaded = checkpoint::load(backend, blobs.as_ref()).map_err(|error| error.to_string())?;
            sender.send(loaded).map_err(|error| error.to_string())
        });
        let examined = examined.map_err(|error| self.temp_copy_error(&error))?;
        let [copy_dir, original] = [copy_dir, original.dir].map(|dir| dir.display().to_string());
        Ok(examined.map(|()| loaded.recv().ok().flatten()).map_err(|reason| reason.replace(&copy_dir, &original)))
    }

    /// Loads and verifies every stored state in turn: the snapshots, the checkpoint and the index
    /// image. Calls `visit` with each name and result.
    pub fn for_each_state(
        &self,
        mut visit: impl FnMut(String, Result<Option<LoadedState>, String>),
    ) -> Result<(), String> {
        let dir = &self.dir;
        for name in dir.disk().read_dir(&dir.snapshot_dir()).unwrap_or_default() {
            if name.ends_with(".db") {
                let disk = encrypted::wrap(dir.disk().clone(), dir.cipher());
                let loaded = snapshot::load(&*disk, &dir.snapshot_dir().join(&name), blob_sink(None));
                visit(format!("snapshot {name}"), loaded.map(Some).map_err(|error| error.to_string()));
            }
        }
        if dir.checkpoint_dir().exists() {
            visit("checkpoint".to_owned(), self.load_checkpoint(None)?);
        }
        let image = recover::open_blobs(dir).and_then(|blobs| index_image::read(&blobs, VerifyMode::All));
        // Startup ignores an image in an unknown format.
        let is_known =
            |image: &io::Result<_>| !image.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::Unsupported);
        if let Some(image) = image.transpose().filter(is_known) {
            visit("index image".to_owned(), image.map(|image| Some(image.loaded)).map_err(|error| error.to_string()));
        }
        Ok(())
    }
}
