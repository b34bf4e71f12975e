//! Stores the list of wrapped data keys. There are two copies, because no encrypted data can be
//! read without the list.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kelson_base::config::Encryption;
use parking_lot::Mutex;

use super::error::io_error;
use super::{DataDir, Error, MEMBER, kind};
use crate::storage::encryption::{self, Cipher};
use crate::storage::fs::{self, Disk};

/// File names of the two copies, under `member/`.
pub(super) const KEY_FILES: [&str; 2] = ["keys", "keys.copy"];
/// Appended to the names of corrupt copies.
const QUARANTINE_SUFFIX: &str = ".damaged";

/// Buffers a changed key list until startup is committed. Clones share the buffer.
#[derive(Clone)]
pub(super) struct DeferredKeys(Arc<Mutex<DeferredState>>);

struct DeferredState {
    is_deferring: bool,
    list: Option<Vec<u8>>,
}

impl DeferredKeys {
    pub(super) fn new(is_deferring: bool) -> Self {
        Self(Arc::new(Mutex::new(DeferredState { is_deferring, list: None })))
    }
}

impl DataDir {
    /// Loads the member's encryption keys, creating a data key if necessary. Blocks, because it may
    /// call a KMS.
    ///
    /// After [`DataDir::open`] on an existing member, a new data key is durable only once
    /// [`DataDir::commit`] has returned. No WAL segment or index may be written before that.
    ///
    /// # Errors
    /// Returns [`Error::Encryption`], which names the missing key.
    pub fn unlock(self, encryption: &Encryption) -> Result<Self, Error> {
        let list = self.read_key_list()?;
        let (disk, paths) = (self.disk.clone(), self.key_files());
        let (write_gate, deferred) = (self.write_gate.clone(), self.deferred_keys.clone());
        let persist = move |list: &[u8]| {
            let _guard = write_gate.enter()?;
            let mut deferred = deferred.0.lock();
            if deferred.is_deferring {
                deferred.list = Some(list.to_vec());
                return Ok(());
            }
            write_list(&*disk, &paths, list)
        };
        self.unlock_with(encryption, list.as_deref(), Box::new(persist))
    }

    /// Writes the list that [`DataDir::unlock`] deferred, and repairs a missing or corrupt copy.
    pub(super) fn write_deferred_keys(&self) -> Result<(), Error> {
        let (paths, mut deferred) = (self.key_files(), self.deferred_keys.0.lock());
        if let Some(list) = &deferred.list {
            write_list(&*self.disk, &paths, list).map_err(io_error("write", &paths[0]))?;
        }
        *deferred = DeferredState { is_deferring: false, list: None };
        self.repair_key_copies()
    }

    fn key_files(&self) -> [PathBuf; 2] {
        KEY_FILES.map(|name| self.paths.member.join(name))
    }

    /// Restores redundancy by rewriting any copy of the key list that is corrupt, stale or missing.
    fn repair_key_copies(&self) -> Result<(), Error> {
        let Some(list) = self.read_key_list()?.filter(|list| encryption::is_valid_key_list(list)) else {
            return Ok(());
        };
        for path in self.key_files() {
            if fs::read(&*self.disk, &path).is_ok_and(|copy| copy == list) {
                continue;
            }
            match fs::replace(&*self.disk, &path, &list) {
                Ok(()) => tracing::info!(path = %path.display(), "repaired a copy of the data key list"),
                // The disk may be full. The next startup retries.
                Err(error) => {
                    tracing::warn!(
                        path = %path.display(),
                        %error,
                        "cannot repair a copy of the data key list; only one copy remains"
                    );
                }
            }
        }
        Ok(())
    }

    /// Like [`DataDir::unlock`], for salvaging a corrupt member. Writes nothing. A corrupt key list
    /// is treated as absent, because data files embed their own wrapped key.
    ///
    /// # Errors
    /// See [`DataDir::unlock`].
    pub fn unlock_read_only(self, encryption: &Encryption) -> Result<Self, Error> {
        let list = self.read_key_list()?.filter(|list| encryption::is_valid_key_list(list));
        self.unlock_with(encryption, list.as_deref(), Box::new(|_| Ok(())))
    }

    /// Renames both copies of the key list if neither is intact, so that a new list can be created.
    /// Local data that depends on the old list is lost.
    pub fn quarantine_corrupt_keys(&self) -> Result<(), Error> {
        if self.read_key_list()?.is_none_or(|list| encryption::is_valid_key_list(&list)) {
            return Ok(());
        }
        for path in self.key_files() {
            if kind(&*self.disk, &path)?.is_some() {
                let mut quarantined = path.clone().into_os_string();
                quarantined.push(QUARANTINE_SUFFIX);
                self.disk.rename(&path, Path::new(&quarantined)).map_err(io_error("rename", &path))?;
            }
        }
        self.disk.sync_dir(&self.paths.member).map_err(io_error("sync", &self.paths.member))
    }

    fn read_key_list(&self) -> Result<Option<Vec<u8>>, Error> {
        read_list(&*self.disk, &self.paths.member)
    }

    fn unlock_with(
        mut self,
        encryption: &Encryption,
        list: Option<&[u8]>,
        persist: encryption::PersistKeys,
    ) -> Result<Self, Error> {
        let opened = Cipher::open(encryption, list, persist);
        self.cipher = opened.map_err(|source| Error::Encryption { data_dir: self.paths.root.clone(), source })?;
        Ok(self)
    }
}

/// Checks that `encryption` is valid, and that it has the keys of the member in `data_dir`, if there
/// is one. Takes no lock and calls no KMS.
///
/// # Errors
/// See [`DataDir::unlock`].
pub fn check_keys(disk: &dyn Disk, data_dir: &Path, has_member: bool, encryption: &Encryption) -> Result<(), Error> {
    let list = if has_member { read_list(disk, &data_dir.join(MEMBER))? } else { None };
    Cipher::check_offline(encryption, list.as_deref())
        .map_err(|source| Error::Encryption { data_dir: data_dir.to_owned(), source })
}

/// Returns the first intact copy of the key list, or a corrupt copy if neither is intact.
fn read_list(disk: &dyn Disk, member: &Path) -> Result<Option<Vec<u8>>, Error> {
    let is_intact = |list: Option<&[u8]>| list.is_some_and(encryption::is_valid_key_list);
    let (mut list, mut unreadable): (Option<Vec<u8>>, _) = (None, None);
    for path in KEY_FILES.map(|name| member.join(name)) {
        if is_intact(list.as_deref()) || kind(disk, &path)?.is_none() {
            continue;
        }
        match fs::read(disk, &path) {
            Ok(bytes) => list = Some(bytes),
            Err(error) => unreadable = Some(io_error("read", &path)(error)),
        }
    }
    match unreadable {
        Some(error) if !is_intact(list.as_deref()) => Err(error),
        Some(_) | None => Ok(list),
    }
}

/// Replaces both copies durably; an empty list removes them.
fn write_list(disk: &dyn Disk, paths: &[PathBuf], list: &[u8]) -> io::Result<()> {
    for path in paths {
        if !list.is_empty() {
            fs::replace(disk, path, list)?;
        } else if disk.exists(path)? {
            disk.remove(path)?;
            disk.sync_dir(fs::parent_of(path))?;
        }
    }
    Ok(())
}
