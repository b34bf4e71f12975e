//! A depot whose objects are encrypted, with the keys of the member that keeps them. Names are not: times, revisions and
//! entries' numbers stand in them.

use std::io;
use std::sync::Arc;

use super::store::{Depot, Item, Local};
use crate::storage::encryption::{self, Cipher};
use crate::storage::fs::encrypted;
use crate::storage::fs::{Disk, RealDisk};

/// Encrypts what is put into the depot below it, if there is a current key, and reads what is there whether it is or not.
pub struct Encrypted {
    depot: Arc<dyn Depot>,
    cipher: Option<Cipher>,
}

/// An object whose key is not to be had here.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Locked(String);

/// Whether an object could not be read because it is encrypted with somebody else's key.
pub fn is_locked(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|cause| cause.is::<Locked>())
}

impl Encrypted {
    /// Over a depot; without a cipher, an encrypted object says which key is missing.
    pub fn new(depot: Arc<dyn Depot>, cipher: Option<Cipher>) -> Self {
        Self { depot, cipher }
    }
}

impl Depot for Encrypted {
    fn disk(&self) -> Arc<dyn Disk> {
        encrypted::on(Arc::new(RealDisk), self.cipher.as_ref())
    }

    fn list(&self) -> io::Result<Vec<Item>> {
        self.depot.list()
    }

    fn unreadable(&self) -> io::Result<Vec<(String, io::Error)>> {
        self.depot.unreadable()
    }

    fn has(&self, name: &str) -> io::Result<bool> {
        self.depot.has(name)
    }

    fn get(&self, name: &str) -> io::Result<Vec<u8>> {
        let bytes = self.depot.get(name)?;
        encrypted::decode(self.cipher.as_ref(), bytes).map_err(|error| {
            let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<encryption::Error>());
            let (kind, text) = (error.kind(), format!("{name}: {error}"));
            match cause.is_some_and(encryption::Error::is_of_key) {
                true => io::Error::new(kind, Locked(text)),
                false => io::Error::new(kind, text),
            }
        })
    }

    fn fetch(&self, name: &str) -> io::Result<Local> {
        self.depot.fetch(name)
    }

    fn put(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        match self.cipher.as_ref().and_then(Cipher::current) {
            Some(key) => self.depot.put(name, &encrypted::encode(&key, bytes)),
            None => self.depot.put(name, bytes),
        }
    }

    fn begin(&self, name: &str, bytes: u64) -> io::Result<Local> {
        self.depot.begin(name, bytes)
    }

    fn keep(&self, name: &str, file: Local) -> io::Result<()> {
        self.depot.keep(name, file)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.depot.remove(name)
    }

    fn sweep(&self, group: &str) -> io::Result<()> {
        self.depot.sweep(group)
    }
}
