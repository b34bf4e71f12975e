//! The positions of the WAL's readers outside Raft. They report here, and `maintenance::retention`
//! keeps the entries that they are about to read.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

/// A reader that has not reported for this long is gone.
const EXPIRY: Duration = Duration::from_secs(30);

/// A reader of the WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WalReader {
    /// The backup uploader.
    Backup,
    /// The member with this ID. It fetches a snapshot before it joins Raft, and then needs the entries
    /// after it.
    Transfer(u64),
}

/// The last report of each reader, with its time.
#[derive(Default)]
pub struct WalReaders(Mutex<BTreeMap<WalReader, (u64, Duration)>>);

impl WalReaders {
    /// Records that `reader` needs the entries after `index`.
    pub fn report(&self, reader: WalReader, index: u64, now: Duration) {
        let mut readers = self.0.lock();
        readers.retain(|_, (_, reported_at)| now < *reported_at + EXPIRY);
        readers.insert(reader, (index, now));
    }

    /// Records that `reader` is not about to read anything.
    pub fn remove(&self, reader: WalReader) {
        self.0.lock().remove(&reader);
    }

    /// Returns the index after which `reader` needs the entries.
    pub fn position(&self, reader: WalReader, now: Duration) -> Option<u64> {
        self.0.lock().get(&reader).filter(|(_, reported_at)| now < *reported_at + EXPIRY).map(|(index, _)| *index)
    }
}
