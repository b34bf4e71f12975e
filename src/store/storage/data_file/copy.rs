//! Copies the live records of a data file, for garbage collection. Everything here blocks, and fails
//! on an I/O error or a corrupt live record.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use super::file_builder::FileBuilder;
use super::format::COMPRESSED_ITEMS;
use super::garbage::is_dead;
use super::reader::Blocking;
use super::record_block::RecordBlock;
use super::{DataFile, DataFiles, Writer};

impl DataFile {
    /// Appends the live records to `writer`, which encodes them again.
    pub(crate) fn write_live(&self, writer: &mut Writer) -> io::Result<()> {
        let dead = self.dead();
        for number in self.live_blocks(&dead) {
            for (ordinal, (version, record)) in self.index.ordinals(number).zip(self.read_records(number)?) {
                if !is_dead(&dead, ordinal) {
                    writer.push(version.revision(), version.is_tombstone, &record)?;
                }
            }
        }
        Ok(())
    }

    /// Copies the live records to a new file in `dir`, or returns `None` if there are none. They keep
    /// their encoding and their dictionary, so the copy takes no more space than they do here.
    pub(crate) fn copy_live(&self, dir: &Arc<DataFiles>) -> io::Result<Option<Arc<Self>>> {
        let dead = self.dead();
        let dictionary = self.read_dictionary(Blocking::Allowed)?.unwrap_or_default();
        let mut entry_blocks = self.entry_blocks();
        let mut entries = VecDeque::new();
        let mut copy = None;
        for number in self.live_blocks(&dead) {
            let stored = self.read_block(number)?;
            let block = RecordBlock::parse(&stored).ok_or_else(|| self.corrupt_block(number))?;
            let ordinals = self.index.ordinals(number);
            let cells = ordinals.clone().zip(self.cells(number, &block)?);
            let live: Vec<_> = cells.filter(|(ordinal, _)| !is_dead(&dead, *ordinal)).map(|(_, cell)| cell).collect();
            while entries.len() < live.len() {
                let (entry_block, ..) = entry_blocks.next().expect("the entry blocks cover every record");
                entries.extend(self.entries(entry_block, None, &dead)?);
            }
            let copy = match &mut copy {
                Some(copy) => copy,
                none => none.insert(FileBuilder::create(dir, &entries[0].1, &dictionary)?),
            };
            entries.drain(..live.len()).for_each(|(key, version)| copy.push_entry(&key, &version));
            let subset = (live.len() < ordinals.len()).then(|| block.encode_subset(&live)).transpose()?;
            let copied = subset.as_deref().unwrap_or(&stored);
            copy.is_compressed |= copied[0] == COMPRESSED_ITEMS || live.iter().any(|cell| cell.is_compressed);
            copy.push_records(copied)?;
        }
        let Some(mut copy) = copy else { return Ok(None) };
        copy.has_stale_dictionary = self.has_stale_dictionary();
        copy.finish().map(Some)
    }

    /// Returns true if the file's dictionary may hold fragments of compacted records.
    pub(crate) fn has_stale_dictionary(&self) -> bool {
        self.has_dictionary() && (self.meta().has_stale_dictionary || self.live_record_count() < self.record_count())
    }
}
