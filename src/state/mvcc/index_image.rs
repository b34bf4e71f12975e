//! The store's part of an index image: everything but the records, in the form in which it is
//! used, so that loading it reads no record and compares no key. Called by `raft::image`, whose
//! format number covers these bytes.
//!
//! ```text
//! store := leases volume* history sizes index
//! ```

use std::sync::Arc;

use bytes::Bytes;

use super::blob_file::{BlobBuilder, BlobFile};
use super::event::Revision;
use super::flush::prepare_heap_versions;
use super::history::History;
use super::image_codec::{ImageReader, ImageWriter, Sink, Source};
use super::key_index::KeyIndex;
use super::store::{Sizes, Store, StoreData};
use crate::proto::{Block, Record};
use crate::state::alarm::Alarms;
use crate::state::auth::Auth;
use crate::state::lease::Leases;
use crate::state::meta::Meta;

/// A store at one instant. While it lives, the writer copies what it changes, as for a view.
pub struct StoreImage {
    meta: Meta,
    /// The keys that are attached to leases, as they are written.
    lease_keys: Vec<u8>,
    blob_files: Vec<BlobFile>,
    /// Without the batches on the heap.
    history: History,
    sizes: Sizes,
    index: KeyIndex,
    /// Where copies lie of records that the index has on the heap, by revision.
    copies: Vec<(Revision, Record)>,
}

impl Store {
    /// How many keys are attached to leases: [`Store::image`] copies them, and nothing else that takes long.
    pub fn attached_key_count(&self) -> usize {
        self.leases.read().attached_key_count()
    }

    /// The store as it is now. The caller sees to it that no command is applied during this call.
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

    /// The store that was written; `None` when these are not the bytes of one. `found` are its volumes' bytes.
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
    /// Copies the records on the heap into volumes of about `volume_bytes`, which `flush` stores.
    /// The oldest history is already in the volumes that are `waiting` to be
    /// [settled](Store::settle). Since [`Store::image`], the store may have been written to, but
    /// not compacted physically, flushed or replaced.
    ///
    /// # Errors
    /// Those of `flush`.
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

    /// The volumes in which its records lie.
    pub fn blob_files(&self) -> &[BlobFile] {
        &self.blob_files
    }

    /// Writes what belongs to its meta and its volumes; `false` when that was not written to its end, or a record lies in none of them.
    /// Somebody may still ask for the history behind main revision `after`, though it was compacted.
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
