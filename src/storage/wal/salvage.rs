//! What a damaged log still says, for a member that has nobody else to ask. Nothing is changed, and nothing promised: who wants
//! to go on with the log opens it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use bytes::Bytes;

use super::segment::{self, FIRST_OFFSET, LOG, Segment};
use super::watermark::Watermark;
use super::{Error, LogEntry, at};
use crate::storage::encryption::Cipher;
use crate::storage::fs::{Disk, Open, PAGE_BYTES};
use crate::storage::wal::format::{
    Kind, RECORD_ALIGN, RECORD_HEADER_BYTES, Record, SEGMENT_HEADER_BYTES, SegmentHeader, StreamState,
};

/// What was found.
#[derive(Default)]
pub struct Salvaged {
    /// Entries by their index, in which there may be gaps.
    pub entries: BTreeMap<u64, LogEntry>,
    /// Those that were there, and cannot be decrypted.
    pub sealed: BTreeSet<u64>,
    /// Places that cannot be read, though the log went on behind them.
    pub damage: Vec<String>,
}

/// Reads all entries from `from` on that are whole; blocks.
///
/// # Errors
/// The disk's.
pub fn salvage(disk: &dyn Disk, dir: &Path, from: u64, cipher: Option<&Cipher>) -> Result<Salvaged, Error> {
    let mut found = Salvaged::default();
    let mut numbers: Vec<u32> =
        disk.read_dir(dir).map_err(at("list", dir))?.iter().filter_map(|name| number(name)).collect();
    numbers.sort_unstable();
    for number in numbers {
        let path = segment::path(dir, number, LOG);
        let file = disk.open(&path, Open::Read).map_err(at("open", &path))?;
        let mut bytes = vec![0; file.len().map_err(at("read", &path))? as usize];
        for (offset, page) in (0_u64..).step_by(PAGE_BYTES).zip(bytes.chunks_mut(PAGE_BYTES)) {
            // What the disk cannot read any more is as good as damaged; the rest is still wanted.
            if let Err(error) = file.read_at(offset, page) {
                page.fill(0);
                found.damage.push(format!("{}: byte {offset}: {error}", path.display()));
            }
        }
        match SegmentHeader::decode(&bytes[..bytes.len().min(SEGMENT_HEADER_BYTES)]) {
            Ok(header) => {
                let key = cipher.and_then(|cipher| cipher.key(header.key));
                found.read_segment(&Segment { header, path, file, key }, bytes, from);
            }
            Err(error) => found.damage.push(format!("{}: {error}", path.display())),
        }
    }
    Ok(found)
}

/// The last entry that a WAL once held durably, according to its watermark file.
///
/// # Errors
/// A transient error of the disk.
pub fn last_synced(disk: &dyn Disk, watermark: &Path) -> Result<Option<u64>, Error> {
    let watermark = Watermark::read(disk, watermark).map_err(at("read", watermark))?;
    Ok(watermark.and_then(|watermark| watermark.next_index.checked_sub(1)))
}

fn number(name: &str) -> Option<u32> {
    segment::parse_name(name).filter(|(_, extension)| *extension == LOG).map(|(number, _)| number)
}

impl Salvaged {
    fn read_segment(&mut self, segment: &Segment, mut bytes: Vec<u8>, from: u64) {
        let Segment { header, path, .. } = segment;
        // They hold the last pages, which are not written to their place yet.
        header.place_stubs(&mut bytes);
        bytes.truncate(header.records_end() as usize);
        let mut offset = FIRST_OFFSET as usize;
        let mut damaged_at = None;
        while offset + RECORD_HEADER_BYTES <= bytes.len() {
            let Some((record, _)) = Record::decode(&bytes[offset..], header.epoch) else {
                damaged_at.get_or_insert(offset);
                offset += RECORD_ALIGN;
                continue;
            };
            if let Some(begin) = damaged_at.take() {
                self.damage.push(format!("{}: bytes {begin} to {}", path.display(), offset - 1));
            }
            if let Err(reason) = self.take(segment, &record, from) {
                // Without a key it is the same of every entry.
                let reason = format!("{}: {reason}", path.display());
                if self.damage.last() != Some(&reason) {
                    self.damage.push(reason);
                }
            }
            offset = header.next_offset(offset + record.bytes());
        }
    }

    fn take(&mut self, segment: &Segment, record: &Record<'_>, from: u64) -> Result<(), String> {
        match record.kind {
            Kind::Entry => {
                // Another entry stood there, and the record that took it and all behind it away is damaged.
                if self.entries.get(&record.index).is_some_and(|before| before.term != record.term) {
                    self.truncate(record.index);
                }
                if record.index >= from {
                    let decrypted = segment.decrypt(record).inspect_err(|_| {
                        self.sealed.insert(record.index);
                    })?;
                    let payload = decrypted.map_or_else(|| Bytes::copy_from_slice(record.payload), Bytes::from);
                    let entry = LogEntry { index: record.index, term: record.term, kind: record.tag, payload };
                    self.entries.insert(record.index, entry);
                }
            }
            Kind::Truncate => self.truncate(record.index),
            // Where a segment is missing, what was truncated in it is told by where the next one goes on.
            Kind::Start => {
                if let Some(start) = StreamState::decode(record) {
                    self.truncate(start.next_index);
                }
            }
            Kind::Vote | Kind::Committed | Kind::Purge | Kind::Durable | Kind::Stub => {}
        }
        Ok(())
    }

    fn truncate(&mut self, from: u64) {
        self.entries.split_off(&from);
        self.sealed.split_off(&from);
    }
}
