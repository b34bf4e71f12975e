//! Revocable handles to data files, for a transfer that may take any time. A slow receiver must not
//! keep replaced files on a disk that needs their space.

use std::io;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::{DataFile, DataFiles};

/// Keeps a file from being deleted until [`DataFiles::revoke_pins`]. After that, the file is readable
/// for as long as the store uses it.
pub(crate) struct FilePin {
    file: Weak<DataFile>,
    strong: Mutex<Option<Arc<DataFile>>>,
}

impl FilePin {
    /// Pins `file`.
    pub(crate) fn new(file: &Arc<DataFile>) -> Arc<Self> {
        let pin = Arc::new(Self { file: Arc::downgrade(file), strong: Mutex::new(Some(file.clone())) });
        let mut pins = file.frames.dir.pins.lock();
        if pins.len() == pins.capacity() {
            pins.retain(|pin| pin.strong_count() > 0);
        }
        pins.push(Arc::downgrade(&pin));
        pin
    }

    /// Returns the file for one read.
    ///
    /// # Errors
    /// Fails if the pin was revoked and the file has been replaced.
    pub(crate) fn get(&self) -> io::Result<Arc<DataFile>> {
        self.file
            .upgrade()
            .ok_or_else(|| io::Error::other("a data file of this transfer was deleted to free disk space"))
    }
}

impl DataFiles {
    /// Lets the files go that only pins still use.
    pub fn revoke_pins(&self) {
        let pins = std::mem::take(&mut *self.pins.lock());
        for pin in pins.iter().filter_map(Weak::upgrade) {
            *pin.strong.lock() = None;
        }
    }
}
