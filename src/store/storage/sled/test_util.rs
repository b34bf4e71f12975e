//! Writes the checkpoint of release 0.1.0, for the unit tests of this crate and of the server.

use std::fs;
use std::path::Path;
use std::time::Duration;

use super::checkpoint::{CHECKSUM_KEY, Checksum};
use super::{Entry, write};

/// Long enough for a busy machine.
pub(super) const TIMEOUT: Duration = Duration::from_secs(300);

/// Writes a checkpoint with the raw `entries`.
pub fn write_checkpoint(dir: &Path, mut entries: Vec<Entry>) {
    let mut checksum = Checksum { batches: 1, ..Checksum::default() };
    entries.iter().for_each(|(key, entry)| checksum.add(key, entry));
    let checksum = [checksum.batches, checksum.entries, checksum.hash].map(u64::to_le_bytes).concat();
    let manifest = [&b"KELSONCK\x01\0\0\0\x01\0\0\0"[..], &checksum].concat();
    entries.push((CHECKSUM_KEY.to_vec(), checksum));
    write(&dir.join("sled-1"), entries, TIMEOUT).unwrap();
    fs::write(dir.join("MANIFEST"), [&manifest[..], &crc32fast::hash(&manifest).to_le_bytes()].concat()).unwrap();
}
