//! Reads what is left of a corrupt data file, for `kelson recover` and for a repair at a start.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use kelson_base::proto::{Record, Version};
use prost::Message;

use super::compression::Dictionary;
use super::garbage::is_dead;
use super::reader::Frames;
use super::record_block::RecordBlock;
use super::{DataFile, DataFiles, FileMeta, dictionary, format, is_data_loss};

/// A live record of a file that may be corrupt.
pub enum Salvaged {
    /// The record is intact.
    Record(Version, Record),
    /// The value is lost, but the key and its metadata are known.
    Entry(Version, Vec<u8>),
    /// Nothing is known about the changes from the first to the second main revision.
    Unknown(i64, i64),
}

type Visitor<'a> = &'a mut dyn FnMut(Salvaged) -> io::Result<()>;

impl DataFile {
    /// Visits the records of a file that are not in the bitmap `dead`, in order.
    ///
    /// # Errors
    /// Fails if `visit` does, or on an error that does not show data loss.
    pub fn salvage(dir: &Arc<DataFiles>, meta: FileMeta, dead: &[u8], visit: Visitor<'_>) -> io::Result<()> {
        let Some(file) = open_despite_header(dir, meta)? else { return salvage_prefix(dir, meta, dead, visit) };
        let mut entries = BTreeMap::new();
        for (number, ..) in file.entry_blocks() {
            let found = unless_lost(file.entries(number, None, dead))?.into_iter().flatten();
            entries.extend(found.map(|(key, version)| (version.revision(), Salvaged::Entry(version, key))));
        }
        for number in file.index.blocks_with_records() {
            let records = unless_lost(file.read_records(number))?;
            let mut records = records.into_iter().flatten().map(|(version, record)| Salvaged::Record(version, record));
            for ordinal in file.index.ordinals(number) {
                let revision = file.index.revision(ordinal);
                let found = records.next().or_else(|| entries.remove(&revision));
                if !is_dead(dead, ordinal) {
                    visit(found.unwrap_or(Salvaged::Unknown(revision.main, revision.main)))?;
                }
            }
        }
        Ok(())
    }
}

/// Opens a file whose block index is intact. A corrupt header most likely held the current key, and
/// the checksum of the block index shows whether it did.
fn open_despite_header(dir: &Arc<DataFiles>, meta: FileMeta) -> io::Result<Option<Arc<DataFile>>> {
    let frames = unless_lost(Frames::open(dir, meta))?.unwrap_or_else(|| {
        let key = dir.key();
        let key_bytes = key.as_ref().map_or(0, |key| key.wrapped().encoded_len());
        Frames { dir: dir.clone(), meta, key, start: (format::PREAMBLE_BYTES + format::FRAME_BYTES + key_bytes) as u64 }
    });
    unless_lost(DataFile::from_frames(frames))
}

/// Follows the frames of a file without a block index, up to the first that is corrupt.
fn salvage_prefix(dir: &Arc<DataFiles>, meta: FileMeta, dead: &[u8], visit: Visitor<'_>) -> io::Result<()> {
    // Without a header, the blocks are readable if they are unencrypted.
    let start = (format::PREAMBLE_BYTES + format::FRAME_BYTES) as u64;
    let frames = unless_lost(Frames::open(dir, meta))?.unwrap_or(Frames { dir: dir.clone(), meta, key: None, start });
    let mut offset = frames.start;
    let mut ordinal = 0;
    let mut reached = meta.first_revision;
    let mut dictionary = None;
    for number in 0..meta.blocks {
        let Some(frame) = unless_lost(frames.read_frame_at(offset))? else { break };
        let Some(block) = frames.framing().decode(number, &frame) else { break };
        offset += frame.len() as u64;
        if ordinal > 0 && matches!(block.first(), Some(&(format::COMPRESSED_DICTIONARY | format::ENTRIES))) {
            return Ok(());
        }
        if let Some(bytes) = dictionary::parse_block(&block) {
            dictionary = Dictionary::try_create(&bytes);
            continue;
        }
        let Some(block) = RecordBlock::parse(&block) else { break };
        let Some(cells) = block.cells() else { break };
        let is_in_file =
            |(version, _): &(Version, Record)| (meta.first_revision..=meta.last_revision).contains(&version.main);
        let records: Option<Vec<_>> =
            cells.iter().map(|cell| cell.decode(dictionary.as_ref()).filter(is_in_file)).collect();
        let Some(records) = records.filter(|records| !records.is_empty()) else { break };
        for (version, record) in records {
            if !is_dead(dead, ordinal) {
                visit(Salvaged::Record(version, record))?;
            }
            ordinal += 1;
            reached = version.main;
        }
    }
    visit(Salvaged::Unknown(reached, meta.last_revision))
}

pub(super) fn unless_lost<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if is_data_loss(&error) => Ok(None),
        result => result.map(Some),
    }
}
