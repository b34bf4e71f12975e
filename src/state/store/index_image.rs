//! The store's part of an index image: everything except the records, laid out as it is used in
//! memory. Loading it therefore reads no records and compares no keys. Called by
//! `persist::index_image`, whose format version covers these bytes.
//!
//! ```text
//! store := leases blob_file* history sizes index
//! ```

use std::sync::Arc;

use bytes::Bytes;

use super::flush::prepare_heap_versions;
use super::{Sizes, Store, StoreData};
use crate::proto::{Block, Record};
use crate::state::alarm::Alarms;
use crate::state::auth::Auth;
use crate::state::event::Revision;
use crate::state::image_codec::{ImageReader, ImageWriter, Sink, Source};
use crate::state::lease::Leases;
use crate::state::meta::Meta;
use crate::state::mvcc::blob_file::{BlobBuilder, BlobFile};
use crate::state::mvcc::history::History;
use crate::state::mvcc::key_index::KeyIndex;

/// A point-in-time copy of a store. As with a view, the writer copies the nodes it changes while
/// the image exists.
pub struct StoreImage {
    meta: Meta,
    /// The keys attached to leases, already encoded.
    lease_keys: Vec<u8>,
    blob_files: Vec<BlobFile>,
    /// The flushed part of the history.
    history: History,
    sizes: Sizes,
    index: KeyIndex,
    /// Blob file copies of the records that `index` holds on the heap, sorted by revision.
    copies: Vec<(Revision, Record)>,
}

impl Store {
    /// Returns the number of keys attached to leases. Copying them is the only expensive part of
    /// [`Store::image`].
    pub fn attached_key_count(&self) -> usize {
        self.leases.read().attached_key_count()
    }

    /// Captures the current state. The caller must ensure that no command is applied during the
    /// call.
    pub fn image(&self) -> StoreImage {
        let meta = self.meta();
        let _writer = self.writer.lock();
        let mut lease_keys = Vec::new();
        let mut sink = |bytes: &[u8]| {
            lease_keys.extend_from_slice(bytes);
            true
        };
        let mut output = ImageWriter::new(&mut sink, std::iter::empty(), &[]);
        self.leases.read().write_to(&mut output);
        output.finish();
        let data = self.data.read();
        StoreImage {
            meta,
            lease_keys,
            blob_files: data.blob_files.clone(),
            history: data.history.without_batches(),
            sizes: data.sizes,
            index: data.index.clone(),
            copies: Vec::new(),
        }
    }

    /// Loads a store from an image. `mappings` holds the bytes of its blob files. Returns `None` if
    /// the image is malformed.
    pub fn from_image(meta: Meta, mappings: Vec<Bytes>, source: Source<'_>) -> Option<Self> {
        let blocks: Vec<Arc<Block>> = mappings.into_iter().map(Block::new).collect();
        let mut input = ImageReader::new(source, &blocks);
        let leases = Leases::read_from(&meta.leases, &mut input)?;
        let blob_files: Vec<BlobFile> =
            blocks.iter().map(|block| BlobFile::read_from(block, &mut input)).collect::<Option<_>>()?;
        let history = History::read_from(&blob_files, &mut input)?;
        let (live_bytes, history_bytes) = (input.read_varint()?, input.read_varint()?);
        let index = KeyIndex::read_from(&mut input)?;
        let data = StoreData {
            index,
            revision: meta.revision.max(1),
            compact_revision: meta.compact_revision.max(0),
            history,
            sizes: Sizes { live_bytes, history_bytes, ..Sizes::default() },
            alarms: Alarms::new(&meta.alarms),
            members: meta.members.into_iter().map(|member| (member.id, member)).collect(),
            downgrade: meta.downgrade,
            generation: 0,
            blob_files,
        };
        Some(Self::from_parts(leases, data, Auth::new(meta.auth)))
    }
}

impl StoreImage {
    /// Copies the image's heap records into files of about `blob_file_bytes`, which `flush` writes.
    /// `pending` yields the files that already hold the oldest history and are waiting to be
    /// [installed](Store::install_flushed).
    ///
    /// Since [`Store::image`], the store may have been written to, but not physically compacted,
    /// flushed or replaced.
    ///
    /// # Errors
    /// Propagates errors from `flush`.
    pub fn flush_heap_records<'a, E>(
        &mut self,
        store: &Store,
        pending: impl Iterator<Item = &'a BlobFile>,
        blob_file_bytes: usize,
        flush: &mut dyn FnMut(BlobBuilder) -> Result<BlobFile, E>,
    ) -> Result<(), E> {
        let mut pending = pending.cloned().map(Ok);
        let (mut after, up_to) = (0, self.meta.revision);
        loop {
            let prepare =
                || Some(store.prepare_flush_after(after, up_to, blob_file_bytes)).filter(|builder| !builder.is_empty());
            let Some(blob_file) = pending.next().or_else(|| prepare().map(&mut *flush)).transpose()? else { break };
            after = blob_file.last_revision();
            self.history.install(&blob_file);
            self.add_blob_file(blob_file);
        }
        let is_uncopied = |revision| self.copies.binary_search_by_key(&revision, |(copied, _)| *copied).is_err();
        for builder in prepare_heap_versions(&self.index, &is_uncopied, blob_file_bytes) {
            self.add_blob_file(flush(builder)?);
        }
        self.copies.sort_by_key(|(revision, _)| *revision);
        Ok(())
    }

    fn add_blob_file(&mut self, blob_file: BlobFile) {
        self.copies.extend(blob_file.items(0).map(|item| (item.revision, item.record)));
        blob_file.block().evict();
        self.blob_files.push(blob_file);
    }

    /// See [`Store::meta`].
    pub fn meta(&self) -> &Meta {
        &self.meta
    }

    /// Returns the blob files that hold the image's records.
    pub fn blob_files(&self) -> &[BlobFile] {
        &self.blob_files
    }

    /// Writes the image, excluding its metadata and the blob files' content. History newer than
    /// main revision `after` is included even if it was compacted, because it may still be read.
    ///
    /// Returns false if the sink aborts or a record is in none of the blob files.
    pub fn write(&self, after: i64, sink: Sink<'_>) -> bool {
        if !sink(&self.lease_keys) {
            return false;
        }
        let mut output = ImageWriter::new(sink, self.blob_files.iter().map(BlobFile::block), &self.copies);
        self.blob_files.iter().for_each(|blob_file| blob_file.write_to(&mut output));
        self.history.write_to(self.meta.compact_revision.min(after + 1), &mut output);
        output.write_varint(self.sizes.live_bytes);
        output.write_varint(self.sizes.history_bytes);
        self.index.write_to(&mut output);
        output.finish()
    }
}
