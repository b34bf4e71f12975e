//! Read-only access to the data directory of a stopped member, for `inspect`, `verify`, `export`,
//! `recover` and `cluster_restore`. Nothing is written there, so the directory may be on a read-only mount.
//!
//! The records of the replayed WAL, and the converted state of an earlier release, go to a temporary
//! directory. The index is never opened.

use std::io;
use std::path::Path;
use std::sync::Arc;

use kelson_base::clock::Clock;
use kelson_base::config::Encryption;
use kelson_store::persist::applied_state::LoadedState;
use kelson_store::persist::manifest::Manifest;
use kelson_store::persist::replay;
use kelson_store::persist::snapshot::Snapshots;
use kelson_store::persist::upgrade::{self, Checkpoint, OldState};
use kelson_store::storage::data_dir::DataDir;
use kelson_store::storage::data_file::{DataFile, DataFiles, invalid};
use kelson_store::storage::fs::{Disk, ReadOnlyDisk, RealDisk};
use kelson_store::storage::wal::{self, Wal, WalOptions};

use super::{Base, Purpose, Survey, SurveyOptions};
use crate::bootstrap::{Error, etcd_lineage};

/// Returns a view of the real disk that rejects all writes.
pub(crate) fn read_only_disk() -> Arc<dyn Disk> {
    Arc::new(ReadOnlyDisk(Arc::new(RealDisk)))
}

/// A stopped member. No member can start on its directory while this exists.
pub(crate) struct StoppedMember {
    pub dir: DataDir,
    /// The temporary files. The states that use them keep them alive.
    pub files: Arc<DataFiles>,
}

/// The state of a stopped member at the end of its WAL.
pub(crate) struct ReplayedState {
    pub state: LoadedState,
    pub wal: Arc<Wal>,
    /// The last entry of the stored state on which the WAL was replayed.
    pub(crate) stored_index: u64,
}

impl StoppedMember {
    /// Opens a data directory. Temporary files go to the system's temporary directory.
    pub(crate) fn open(dir: &Path, wal_dir: Option<&Path>, encryption: &Encryption) -> Result<Self, String> {
        Self::open_in(&std::env::temp_dir(), dir, wal_dir, encryption)
    }

    /// Like [`StoppedMember::open`], with the temporary files in `temp_dir`.
    pub(crate) fn open_in(
        temp_dir: &Path,
        dir: &Path,
        wal_dir: Option<&Path>,
        encryption: &Encryption,
    ) -> Result<Self, String> {
        let dir = DataDir::open_read_only(read_only_disk(), dir, wal_dir);
        let dir = dir.and_then(|dir| dir.unlock(&encryption.for_reading())).map_err(|error| error.to_string())?;
        etcd_lineage::check(&dir).map_err(|error| error.to_string())?;
        let files = DataFiles::temporary_in(temp_dir)
            .map_err(|error| format!("cannot create a directory in {}: {error}; set TMPDIR", temp_dir.display()))?;
        Ok(Self { dir, files })
    }

    /// Returns the options for scanning the WAL. With `indexed_scan_min_bytes`, the scan matches
    /// that of startup.
    pub(crate) fn wal_options(&self, indexed_scan_min_bytes: Option<u64>) -> WalOptions {
        WalOptions {
            must_exist: true,
            indexed_scan_min_bytes,
            watermark: Some(super::watermark_path(&self.dir)),
            cipher: self.dir.cipher().cloned(),
            ..WalOptions::new(Clock::system())
        }
    }

    /// Runs the read-only checks of startup recovery.
    pub(crate) fn survey(&self, purpose: Purpose) -> Result<Survey, Error> {
        let options = SurveyOptions { purpose, temp_dir: self.files.path(), compresses_encrypted: false };
        super::survey(&self.dir, self.wal_options(Some(wal::INDEXED_SCAN_MIN_BYTES)), options)
    }

    /// Loads the state and applies the whole WAL, including entries not known to be committed.
    pub(crate) fn replay(&self) -> Result<ReplayedState, String> {
        let Survey { wal, base, .. } = self.survey(Purpose::LastCopy).map_err(|error| error.to_string())?;
        let state = match base {
            Base::Manifest(manifest) => load_verified(&manifest),
            Base::Old(old) => self.load_old(&old),
            Base::Empty => Ok(LoadedState::default()),
        };
        let mut state = state.map_err(|error| error.to_string())?;
        let stored_index = state.applied_state.index();
        replay::wal(&wal, &state.store, &mut state.applied_state, &self.files).map_err(|error| error.to_string())?;
        Ok(ReplayedState { state, wal, stored_index })
    }

    fn load_old(&self, old: &OldState) -> io::Result<LoadedState> {
        old.convert(&self.files)?.load()
    }

    /// Loads and verifies every stored state in turn: the manifest's, and those of an earlier release.
    /// Calls `visit` with each name and result, and with each corrupt file.
    pub(crate) fn for_each_state(&self, mut visit: impl FnMut(String, io::Result<LoadedState>)) -> io::Result<()> {
        let (dir, (snapshots, copies)) = (&self.dir, Snapshots::scan_member(&self.dir, false)?);
        copies.errors.into_iter().for_each(|error| visit("manifest".to_owned(), Err(invalid(error))));
        if let Some(stored) = copies.newest {
            let mut is_intact = true;
            for meta in stored.files.iter().map(|file| file.meta) {
                if let Err(error) = DataFile::open(snapshots.dir(), meta).and_then(|file| file.verify()) {
                    visit(format!("data file {}", meta.name()), Err(error));
                    is_intact = false;
                }
            }
            let loaded = Manifest::open(snapshots.dir(), stored).and_then(|manifest| load_verified(&manifest));
            if is_intact || loaded.is_ok() {
                visit("data files".to_owned(), loaded);
            }
        }
        for path in upgrade::snapshot_paths(dir)? {
            let name = format!("snapshot {}", path.file_name().unwrap_or_default().display());
            visit(name, OldState::from_snapshot(dir, &path).and_then(|old| self.load_old(&old)));
        }
        if dir.checkpoint_dir().exists() {
            let checkpoint = Checkpoint::new(dir, self.files.path());
            if let Some(old) = OldState::from_checkpoint(checkpoint).transpose() {
                visit("checkpoint".to_owned(), old.and_then(|old| self.load_old(&old)));
            }
        }
        Ok(())
    }
}

/// Verifies every live record first, because a later read could only abort the tool.
fn load_verified(manifest: &Manifest) -> io::Result<LoadedState> {
    manifest.files.iter().try_for_each(|file| file.verify_live())?;
    manifest.load()
}
