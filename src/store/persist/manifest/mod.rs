//! The manifest: the list of data files, with all applied state that is not a record.
//!
//! Replacing it is the only commit point. [`Committer::commit`] first makes the files durable, then
//! replaces both copies, and only then releases the files that it no longer names. After a crash at
//! any step, each copy describes a complete state that the WAL continues.

mod format;

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use prost::Message;

pub use self::format::{Copies, NAMES, StoredFile, StoredManifest};
use kelson_base::member_scope::check_cancelled;

use super::applied_state::{AppliedState, LoadedState};
use crate::state::{Meta, Store};
use crate::storage::data_file::{DataFile, DataFiles, EntryBlocks, invalid};

/// The state at one log index. Its files are not deleted while it exists.
pub struct Manifest {
    /// The Raft metadata.
    pub applied_state: AppliedState,
    /// The encoded form, in which `files` corresponds to the field below.
    pub stored: StoredManifest,
    /// The open files.
    pub files: Vec<Arc<DataFile>>,
}

impl Manifest {
    /// Describes a state whose records are all in `files`, with the dead records as marked now.
    pub fn new(applied_state: AppliedState, meta: &Meta, files: Vec<Arc<DataFile>>) -> Self {
        let stored = StoredManifest {
            sequence: 0,
            incarnation: None,
            is_compaction_done: false,
            applied_state: applied_state.encode().into(),
            meta: meta.encode(),
            files: files.iter().map(|file| StoredFile { meta: *file.meta(), dead: file.dead().into() }).collect(),
        };
        Self { applied_state, stored, files }
    }

    /// Opens the files of `stored`. Blocks.
    ///
    /// # Errors
    /// Fails if a file is missing, or its header or block index is unreadable.
    pub fn open(dir: &Arc<DataFiles>, stored: StoredManifest) -> io::Result<Self> {
        let open = |file: &StoredFile| check_cancelled().and_then(|()| DataFile::open(dir, file.meta));
        let files = stored.files.iter().map(open).collect::<io::Result<_>>()?;
        Self::with_files(stored, files)
    }

    /// Combines `stored` with this member's copies of its files.
    ///
    /// # Errors
    /// Fails if the applied state is malformed.
    pub(crate) fn with_files(mut stored: StoredManifest, files: Vec<Arc<DataFile>>) -> io::Result<Self> {
        for (described, file) in stored.files.iter_mut().zip(&files) {
            described.meta = *file.meta();
            file.set_dead(&described.dead);
        }
        Ok(Self { applied_state: AppliedState::decode(&stored.applied_state)?, stored, files })
    }

    /// Returns the size of one copy.
    pub fn bytes(&self) -> u64 {
        self.stored.encoded_len() as u64
    }

    /// Returns the total size of the data files.
    pub fn file_bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes()).sum()
    }

    /// Builds the store from the entries in the data files. Blocks.
    ///
    /// # Errors
    /// Fails if the metadata is malformed or a file is unreadable.
    pub fn load(&self) -> io::Result<LoadedState> {
        Ok(self.load_with(EntryBlocks::new())?.0)
    }

    /// Like [`Manifest::load`], but prefers the entries in `index`. Also returns the number of entry
    /// blocks that it lacked.
    ///
    /// # Errors
    /// See [`Manifest::load`].
    pub fn load_with(&self, index: EntryBlocks) -> io::Result<(LoadedState, usize)> {
        let (store, missing) = Store::load(self.meta()?, self.files_with_dead(), index)?;
        Ok((LoadedState { store, applied_state: self.applied_state.clone() }, missing))
    }

    /// Fails if [`Manifest::load`] would, but builds no store. Blocks.
    pub(super) fn check_loadable(&self) -> io::Result<()> {
        Store::check_loadable(&self.meta()?, self.files_with_dead())
    }

    /// Decodes the store's metadata.
    pub fn meta(&self) -> io::Result<Meta> {
        Meta::decode(&self.stored.meta).map_err(|error| invalid(error.to_string()))
    }

    fn files_with_dead(&self) -> impl Iterator<Item = (&Arc<DataFile>, &[u8])> {
        self.files.iter().zip(self.stored.files.iter().map(|file| &file.dead[..]))
    }
}

/// Replaces the manifest of one directory.
#[derive(Default)]
pub struct Committer {
    /// The sequence number of the last attempt.
    pub sequence: u64,
    /// The incarnation of the member, if known.
    pub(crate) incarnation: Option<u64>,
    /// The data key of both copies, or `None` if they may differ or be corrupt.
    pub key_id: Option<u64>,
    /// The files that either copy may name. After a failed commit, those of both manifests.
    pub files: Vec<Arc<DataFile>>,
}

impl Committer {
    /// Makes `manifest`, whose files must be synced, the durable state of `dir`. Blocks.
    ///
    /// # Errors
    /// Fails on an I/O error. The disk then holds this manifest or the previous one.
    pub(crate) fn commit(&mut self, dir: &DataFiles, manifest: &Manifest) -> io::Result<()> {
        let _guard = dir.enter()?;
        dir.disk().sync_dir(dir.path())?;
        let addresses = |files: &[Arc<DataFile>]| files.iter().map(Arc::as_ptr).collect::<BTreeSet<_>>();
        let (old, new) = (addresses(&self.files), addresses(&manifest.files));
        for file in manifest.files.iter().filter(|file| !old.contains(&Arc::as_ptr(file))) {
            file.set_committed(true);
            self.files.push(file.clone());
        }
        self.sequence = self.sequence.saturating_add(1);
        self.key_id = None;
        let stored =
            StoredManifest { sequence: self.sequence, incarnation: self.incarnation, ..manifest.stored.clone() };
        self.key_id = Some(stored.write(dir)?);
        self.files.extract_if(.., |file| !new.contains(&Arc::as_ptr(file))).for_each(|file| file.set_committed(false));
        Ok(())
    }
}
