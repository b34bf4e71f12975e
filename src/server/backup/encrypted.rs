//! A backup store wrapper that encrypts objects with the uploading member's keys. Object names are
//! not encrypted, so they reveal times, revisions and log indexes.

use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;

use kelson_base::proto::keys::WrappedKey;
use kelson_store::storage::encryption::{self, Cipher};
use kelson_store::storage::fs::{Disk, RealDisk, compressed, encrypted};

use super::store::{BackupStore, ObjectInfo};

/// Encrypts new objects if there is a current key. Reads both encrypted and unencrypted objects.
/// [`BackupStore::reader`] also decompresses a base backup.
pub(crate) struct EncryptedStore {
    inner: Arc<dyn BackupStore>,
    cipher: Option<Cipher>,
    is_current_key_required: bool,
}

/// The error for an object whose encryption key is not available.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct MissingKey(String);

/// Returns true if an object could not be read because its encryption key is not available. A
/// KMS reports a revoked key and an outage alike, so both count.
pub(crate) fn is_key_error(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|cause| cause.is::<MissingKey>())
}

/// Adds the object's name to an error of decryption, and marks it for [`is_key_error`].
fn decryption_error(name: &str, error: &io::Error) -> io::Error {
    let text = format!("{name}: {error}");
    match error.get_ref().is_some_and(|cause| cause.is::<encryption::Error>()) {
        true => io::Error::new(error.kind(), MissingKey(text)),
        false => io::Error::new(error.kind(), text),
    }
}

impl EncryptedStore {
    /// Wraps `inner`. Without a cipher, reading an encrypted object fails with an error that names
    /// the missing key.
    pub(crate) fn new(inner: Arc<dyn BackupStore>, cipher: Option<Cipher>) -> Self {
        Self { inner, cipher, is_current_key_required: false }
    }

    /// Returns a view that rejects the objects of any other key-encryption key than the current
    /// one, because operators retire the others. With a key, it also rejects unencrypted objects.
    pub(super) fn with_current_key_only(&self) -> Self {
        Self { inner: self.inner.clone(), cipher: self.cipher.clone(), is_current_key_required: true }
    }

    /// Returns the ID of the data key for new objects, or 0 if they are unencrypted.
    pub(super) fn key_id(&self) -> u64 {
        self.cipher.as_ref().map_or(0, Cipher::current_id)
    }

    /// Returns the name of the key-encryption key for new objects, or `None` if they are unencrypted.
    pub(super) fn key_name(&self) -> Option<String> {
        self.cipher.as_ref().and_then(Cipher::current).map(|key| key.wrapped().wrapped_by.clone())
    }

    /// See [`Cipher::check_providers`].
    pub(super) fn check_key(&self) -> Result<(), encryption::Error> {
        self.cipher.as_ref().map_or(Ok(()), Cipher::check_providers)
    }

    fn admit(&self, read_key: impl FnOnce() -> io::Result<Option<WrappedKey>>) -> io::Result<()> {
        if self.is_current_key_required && read_key()?.map(|key| key.wrapped_by) != self.key_name() {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "it was not written with this member's current encryption key",
            ));
        }
        Ok(())
    }
}

impl BackupStore for EncryptedStore {
    fn disk(&self) -> Arc<dyn Disk> {
        encrypted::wrap(Arc::new(RealDisk), self.cipher.as_ref())
    }

    fn list(&self) -> io::Result<Vec<ObjectInfo>> {
        self.inner.list()
    }

    fn unreadable_groups(&self) -> Vec<(String, io::Error)> {
        self.inner.unreadable_groups()
    }

    fn exists(&self, name: &str) -> io::Result<bool> {
        self.inner.exists(name)
    }

    fn get(&self, name: &str) -> io::Result<Vec<u8>> {
        let bytes = self.inner.get(name)?;
        self.admit(|| encrypted::key_of_bytes(&bytes))?;
        encrypted::decode(self.cipher.as_ref(), bytes).map_err(|error| decryption_error(name, &error))
    }

    fn reader<'a>(&'a self, name: &'a str) -> io::Result<Box<dyn Read + 'a>> {
        encrypted::decode_stream(self.cipher.as_ref(), self.inner.reader(name)?, |key| self.admit(|| Ok(key.cloned())))
            .map_err(|error| decryption_error(name, &error))
            .and_then(compressed::decode_stream)
    }

    fn streamed_bytes(&self) -> u64 {
        self.inner.streamed_bytes()
    }

    fn prefetch(&self, objects: Vec<ObjectInfo>) {
        self.inner.prefetch(objects);
    }

    fn local_path(&self, name: &str) -> Option<PathBuf> {
        self.inner.local_path(name).filter(|_| !self.is_current_key_required)
    }

    fn put(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        match self.cipher.as_ref().and_then(Cipher::current) {
            Some(key) => self.inner.put(name, &encrypted::encode(&key, bytes)),
            None => self.inner.put(name, bytes),
        }
    }

    fn put_stream(&self, name: &str, bytes: u64, content: &mut dyn Read) -> io::Result<u64> {
        match self.cipher.as_ref().and_then(Cipher::current) {
            Some(key) => self.inner.put_stream(name, bytes, &mut encrypted::encode_stream(key, content)),
            None => self.inner.put_stream(name, bytes, content),
        }
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.inner.remove(name)
    }

    fn is_metered(&self) -> bool {
        self.inner.is_metered()
    }

    fn fingerprint(&self, name: &str) -> io::Result<Option<String>> {
        self.inner.fingerprint(name)
    }

    fn sweep(&self, group: &str) -> io::Result<()> {
        self.inner.sweep(group)
    }
}
