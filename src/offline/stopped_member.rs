//! Read-only access to the data directory of a stopped member, for `inspect`, `verify`, `export`
//! and `recover`. Nothing is written there, so the directory may be on a read-only mount.
//!
//! The checkpoint's backend cannot be opened without writing. It is copied to a scratch directory,
//! which also takes the blob files that loading a large state needs.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;

use crate::base::clock::Clock;
use crate::bootstrap::etcd_lineage;
use crate::bootstrap::recover::{self, Probe, Purpose, Survey};
use crate::config::Encryption;
use crate::embed::Error;
use crate::persist::applied_state::LoadedState;
use crate::persist::flush_policy::keep_on;
use crate::persist::index_image::{self, Verify};
use crate::persist::{checkpoint, snapshot};
use crate::raft::force_new_cluster;
use crate::storage::backend::open;
use crate::storage::blob_store::Shelf;
use crate::storage::data_dir::DataDir;
use crate::storage::fs::encrypted;
use crate::storage::fs::{Disk, ReadOnlyDisk, RealDisk};
use crate::storage::temp_dir::Scratch;
use crate::storage::wal::{self, Log, LogOptions};

/// The machine's disk, on which every change fails.
pub(super) fn read_only_disk() -> Arc<dyn Disk> {
    Arc::new(ReadOnlyDisk(Arc::new(RealDisk)))
}

/// A stopped member. No member can start on its directory while this exists.
pub(super) struct Stopped {
    pub dir: DataDir,
    scratch: Scratch,
}

/// The state of a stopped member at the end of its WAL.
pub(super) struct Replayed {
    pub state: LoadedState,
    pub log: Arc<Log>,
    /// The last entry of the newest snapshot.
    pub snapshot_index: u64,
    /// The last entry of the stored state on which the WAL was replayed.
    pub stored_index: u64,
}

impl Stopped {
    /// Opens a data directory, with the scratch directory among the system's temporary files.
    pub fn open(dir: &Path, wal_dir: Option<&Path>, encryption: &Encryption) -> Result<Self, String> {
        let dir = DataDir::open_to_read(read_only_disk(), dir, wal_dir);
        let dir = dir.and_then(|dir| dir.unlock(&encryption.for_reading())).map_err(|error| error.to_string())?;
        etcd_lineage::check(&dir).map_err(|error| error.to_string())?;
        let scratch = Scratch::make().map_err(|error| {
            format!("cannot create a directory in {}: {error}; set TMPDIR", std::env::temp_dir().display())
        })?;
        Ok(Self::new(dir, scratch))
    }

    pub fn new(dir: DataDir, scratch: Scratch) -> Self {
        Self { dir, scratch }
    }

    /// The options with which the WAL is scanned. With `long_bytes` it is read as a start reads it.
    pub fn log_options(&self, long_bytes: Option<u64>) -> LogOptions {
        LogOptions {
            must_exist: true,
            long_bytes,
            watermark: Some(recover::watermark_path(&self.dir)),
            cipher: self.dir.cipher().cloned(),
            ..LogOptions::new(Clock::system())
        }
    }

    /// Applies the checks of a start.
    pub fn survey(&self, purpose: Purpose) -> Result<Survey, Error> {
        let probe =
            Probe { checkpoint: recover::engine_options(&self.dir), scratch: self.scratch.path().join("probe") };
        recover::survey(&self.dir, self.log_options(Some(wal::LONG_BYTES)), Some(&probe), purpose)
    }

    /// Loads the state and applies the whole WAL, including entries not known to be committed.
    pub fn replay(&self) -> Result<Replayed, String> {
        let mut survey = self.survey(Purpose::LastCopy).map_err(|error| error.to_string())?;
        let mut state = match survey.image.take() {
            Some(image) => image.loaded,
            None => self.load_without_image(&survey)?,
        };
        let stored_index = state.applied_state.log_id.map_or(0, |id| id.index);
        force_new_cluster::replay(&survey.log, &state.store, &mut state.applied_state)
            .map_err(|error| error.to_string())?;
        Ok(Replayed { state, log: survey.log, snapshot_index: survey.snapshot_index, stored_index })
    }

    fn load_without_image(&self, survey: &Survey) -> Result<LoadedState, String> {
        let blobs = recover::uses_blob_files(&self.dir).then(|| self.scratch_blobs()).transpose()?;
        // As in a start, a corrupt checkpoint is no obstacle if a snapshot and the WAL have everything.
        let checkpoint = self.checkpoint(blobs.clone())?.ok().flatten();
        match checkpoint.filter(|loaded| survey.continues(&loaded.applied_state)) {
            Some(loaded) => Ok(loaded),
            None => survey.load_snapshot(&self.dir, blobs).map_err(|error| error.to_string()),
        }
    }

    fn scratch_blobs(&self) -> Result<Arc<Shelf>, String> {
        let dir = self.scratch.path().join("records");
        let blobs = RealDisk.create_dir_all(&dir).and_then(|()| Shelf::open(Arc::new(RealDisk), dir));
        blobs.map(Arc::new).map_err(|error| self.no_scratch(&error))
    }

    fn no_scratch(&self, error: &dyn std::fmt::Display) -> String {
        let place = self.scratch.path().parent().unwrap_or(self.scratch.path()).display();
        format!("cannot read the checkpoint through a temporary copy in {place}: {error}")
    }

    /// Loads a copy of the checkpoint; `None` if it is missing or empty. The inner error is
    /// corruption, and the outer one a failure to make or open the copy.
    fn checkpoint(&self, blobs: Option<Arc<Shelf>>) -> Result<Result<Option<LoadedState>, String>, String> {
        let (original, to) = (recover::engine_options(&self.dir), self.scratch.path().join("checkpoint"));
        if !original.dir.exists() {
            return Ok(Ok(None));
        }
        let copy = open::copy(&original, &to, u64::MAX).map_err(|error| self.no_scratch(&error))?;
        let (sender, loaded) = sync_channel(1);
        let examined = open::examine(copy, move |engine| {
            let loaded = checkpoint::load(engine, blobs.as_ref()).map_err(|error| error.to_string())?;
            sender.send(loaded).map_err(|error| error.to_string())
        });
        let examined = examined.map_err(|error| self.no_scratch(&error))?;
        let [to, original] = [to, original.dir].map(|dir| dir.display().to_string());
        Ok(examined.map(|()| loaded.recv().ok().flatten()).map_err(|reason| reason.replace(&to, &original)))
    }

    /// Loads and verifies every stored state in turn: the snapshots, the checkpoint and the index
    /// image. `take` gets each one's name, and the state or what is wrong with it.
    pub fn each_state(&self, mut take: impl FnMut(String, Result<Option<LoadedState>, String>)) -> Result<(), String> {
        let dir = &self.dir;
        for name in dir.disk().read_dir(&dir.snapshot_dir()).unwrap_or_default() {
            if name.ends_with(".db") {
                let disk = encrypted::on(dir.disk().clone(), dir.cipher());
                let loaded = snapshot::load(&*disk, &dir.snapshot_dir().join(&name), keep_on(None));
                take(format!("snapshot {name}"), loaded.map(Some).map_err(|error| error.to_string()));
            }
        }
        if dir.checkpoint_dir().exists() {
            take("checkpoint".to_owned(), self.checkpoint(None)?);
        }
        let image = recover::open_blobs(dir).and_then(|blobs| index_image::read(&blobs, Verify::All));
        // A start ignores an image of a format that it does not know.
        let is_known =
            |image: &io::Result<_>| !image.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::Unsupported);
        if let Some(image) = image.transpose().filter(is_known) {
            take("index image".to_owned(), image.map(|image| Some(image.loaded)).map_err(|error| error.to_string()));
        }
        Ok(())
    }
}
