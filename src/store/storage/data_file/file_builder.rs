//! Assembles one data file around its record blocks: the dictionary, the entry blocks and the block
//! index. Called by `writer` and `copy`.

use std::io;
use std::sync::Arc;

use kelson_base::proto::{Revision, Version};

use super::block_index::BlockIndex;
use super::compression::compress_block;
use super::format::{self, BLOCK_BYTES, COMPRESSED_DICTIONARY, DICTIONARY, ENTRIES, FORMAT};
use super::{BlockWriter, DataFile, DataFiles, FileMeta};

/// A file that is being written.
pub(super) struct FileBuilder {
    blocks: BlockWriter,
    index: BlockIndex,
    /// The block with the second copy of the dictionary.
    dictionary_copy: Option<Vec<u8>>,
    /// The entry blocks, each with the ordinal after its last entry.
    entries: Vec<(Vec<u8>, usize)>,
    entry_bytes: usize,
    last_key: Vec<u8>,
    record_bytes: u64,
    /// See [`FileMeta::is_compressed`].
    pub is_compressed: bool,
    /// See [`FileMeta::has_stale_dictionary`].
    pub(crate) has_stale_dictionary: bool,
}

impl FileBuilder {
    /// Creates a file whose records start with `first`. An empty `dictionary` stands for none.
    pub(crate) fn create(dir: &Arc<DataFiles>, first: &Version, dictionary: &[u8]) -> io::Result<Self> {
        let mut file = Self {
            blocks: BlockWriter::create(dir, Some(FORMAT), |number| number << 32 | u64::from(first.checksum))?,
            index: BlockIndex::new(first.main),
            dictionary_copy: None,
            entries: Vec::new(),
            entry_bytes: 0,
            last_key: Vec::new(),
            record_bytes: 0,
            is_compressed: !dictionary.is_empty(),
            has_stale_dictionary: false,
        };
        if !dictionary.is_empty() {
            // Reads use the first copy, which they need not decompress.
            file.push_block(&[&[DICTIONARY], dictionary].concat(), 0)?;
            file.dictionary_copy = Some(compress_block(COMPRESSED_DICTIONARY, dictionary)?);
        }
        Ok(file)
    }

    /// Returns the size of the blocks and entries so far.
    pub(crate) fn bytes(&self) -> u64 {
        u64::from(self.blocks.meta.block_bytes) + self.entry_bytes as u64
    }

    /// Returns false if `revision` is too far from the file's first.
    pub(crate) fn can_hold(&self, revision: Revision) -> bool {
        self.index.pack(revision).is_some()
    }

    /// Describes the next record.
    pub(crate) fn push_entry(&mut self, key: &[u8], version: &Version) {
        self.index.push_revision(version.revision()).expect("the revision follows the others and fits the file");
        if self.entries.last().is_none_or(|(block, _)| block.len() >= BLOCK_BYTES.get()) {
            self.entries.push((vec![ENTRIES], 0));
            self.last_key.clear();
        }
        let (block, end_ordinal) = self.entries.last_mut().expect("added above");
        let before = block.len();
        format::encode_entry(&self.last_key, key, version, block);
        self.entry_bytes += block.len() - before;
        *end_ordinal = self.index.record_count();
        self.record_bytes += u64::from(version.size);
        key.clone_into(&mut self.last_key);
    }

    /// Appends the block with the records that were described since the last one.
    pub(crate) fn push_records(&mut self, block: &[u8]) -> io::Result<()> {
        self.push_block(block, self.index.record_count())
    }

    fn push_block(&mut self, block: &[u8], end_ordinal: usize) -> io::Result<()> {
        self.index
            .push_block(block.len() as u64, crc32fast::hash(block), end_ordinal)
            .ok_or(io::ErrorKind::FileTooLarge)?;
        self.blocks.push(block)
    }

    pub(crate) fn finish(mut self) -> io::Result<Arc<DataFile>> {
        if let Some(block) = self.dictionary_copy.take() {
            self.push_block(&block, self.index.record_count())?;
        }
        self.index.record_blocks = self.index.block_count();
        for (block, end_ordinal) in std::mem::take(&mut self.entries) {
            self.push_block(&block, end_ordinal)?;
        }
        let index = self.index.encode();
        self.blocks.push(&index)?;
        let meta = FileMeta {
            index_bytes: index.len() as u32,
            checksum: crc32fast::hash(&index),
            first_revision: self.index.revision(0).main,
            last_revision: self.index.revision(self.index.record_count() - 1).main,
            is_compressed: self.is_compressed,
            record_bytes: self.record_bytes,
            has_stale_dictionary: self.has_stale_dictionary,
            ..self.blocks.meta
        };
        self.blocks.finish(meta)
    }
}
