//! A backup store wrapper that encrypts objects with the uploading member's keys. Object names are
//! not encrypted, so they reveal times, revisions and log indexes.

use std::io;
use std::sync::Arc;

use super::store::{BackupStore, LocalFile, ObjectInfo};
use crate::storage::encryption::{self, Cipher};
use crate::storage::fs::{Disk, RealDisk, encrypted};

/// Encrypts new objects if there is a current key. Reads both encrypted and unencrypted objects.
pub struct EncryptedStore {
    inner: Arc<dyn BackupStore>,
    cipher: Option<Cipher>,
}

/// The error for an object whose encryption key is not available.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct MissingKey(String);

/// Returns true if an object could not be read because its encryption key is not available.
pub fn is_missing_key(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|cause| cause.is::<MissingKey>())
}

impl EncryptedStore {
    /// Wraps `inner`. Without a cipher, reading an encrypted object fails with an error that names
    /// the missing key.
    pub fn new(inner: Arc<dyn BackupStore>, cipher: Option<Cipher>) -> Self {
        Self { inner, cipher }
    }
}

impl BackupStore for EncryptedStore {
    fn disk(&self) -> Arc<dyn Disk> {
        encrypted::wrap(Arc::new(RealDisk), self.cipher.as_ref())
    }

    fn list(&self) -> io::Result<Vec<ObjectInfo>> {
        self.inner.list()
    }

    fn unreadable_groups(&self) -> io::Result<Vec<(String, io::Error)>> {
        self.inner.unreadable_groups()
    }

    fn exists(&self, name: &str) -> io::Result<bool> {
        self.inner.exists(name)
    }

    fn get(&self, name: &str) -> io::Result<Vec<u8>> {
        let bytes = self.inner.get(name)?;
        encrypted::decode(self.cipher.as_ref(), bytes).map_err(|error| {
            let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<encryption::Error>());
            let (kind, text) = (error.kind(), format!("{name}: {error}"));
            match cause.is_some_and(encryption::Error::is_key_unavailable) {
                true => io::Error::new(kind, MissingKey(text)),
                false => io::Error::new(kind, text),
            }
        })
    }

    fn fetch(&self, name: &str) -> io::Result<LocalFile> {
        self.inner.fetch(name)
    }

    fn put(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        match self.cipher.as_ref().and_then(Cipher::current) {
            Some(key) => self.inner.put(name, &encrypted::encode(&key, bytes)),
            None => self.inner.put(name, bytes),
        }
    }

    fn stage(&self, name: &str, bytes: u64) -> io::Result<LocalFile> {
        self.inner.stage(name, bytes)
    }

    fn commit(&self, name: &str, file: LocalFile) -> io::Result<()> {
        self.inner.commit(name, file)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.inner.remove(name)
    }

    fn sweep(&self, group: &str) -> io::Result<()> {
        self.inner.sweep(group)
    }
}
