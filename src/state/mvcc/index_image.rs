//! The store's part of an index image: everything but the records, in the form in which it is
//! used, so that loading it reads no record and compares no key. Called by `raft::image`, whose
//! format number covers these bytes.
//!
//! ```text
//! store := leases volume* history sizes index
//! ```

use std::sync::Arc;

use bytes::Bytes;

use super::blob_file::{Packing, Volume};
use super::event::Revision;
use super::flush::pack_heap;
use super::history::History;
use super::image_codec::{Input, Output, Sink, Source};
use super::key_index::KeyIndex;
use super::store::{Data, Sizes, Store};
use crate::proto::{Block, Record};
use crate::state::alarm::Alarms;
use crate::state::auth::Auth;
use crate::state::lease::Leases;
use crate::state::meta::Meta;

/// A store at one instant. While it lives, the writer copies what it changes, as for a view.
pub struct StoreImage {
    meta: Meta,
    /// The keys that are attached to leases, as they are written.
    attached: Vec<u8>,
    volumes: Vec<Volume>,
    /// Without the batches on the heap.
    history: History,
    sizes: Sizes,
    index: KeyIndex,
    /// Where copies lie of records that the index has on the heap, by revision.
    copies: Vec<(Revision, Record)>,
}

impl Store {
    /// How many keys are attached to leases: [`Store::image`] copies them, and nothing else that takes long.
    pub fn attached_keys(&self) -> usize {
        self.leases.read().attached_keys()
    }

    /// The store as it is now. The caller sees to it that no command is applied during this call.
    pub fn image(&self) -> StoreImage {
        let meta = self.meta();
        let _no_writer = self.writer.lock();
        let mut attached = Vec::new();
        let mut sink = |bytes: &[u8]| {
            attached.extend_from_slice(bytes);
            true
        };
        let mut output = Output::new(&mut sink, std::iter::empty(), &[]);
        self.leases.read().write_to(&mut output);
        output.finish();
        let data = self.data.read();
        StoreImage {
            meta,
            attached,
            volumes: data.volumes.clone(),
            history: data.history.without_batches(),
            sizes: data.sizes,
            index: data.index.clone(),
            copies: Vec::new(),
        }
    }

    /// The store that was written; `None` when these are not the bytes of one. `found` are its volumes' bytes.
    pub fn from_image(meta: Meta, found: Vec<Bytes>, source: Source<'_>) -> Option<Self> {
        let blocks: Vec<Arc<Block>> = found.into_iter().map(Block::new).collect();
        let mut input = Input::new(source, &blocks);
        let leases = Leases::read_from(&meta.leases, &mut input)?;
        let volumes: Vec<Volume> =
            blocks.iter().map(|block| Volume::read_from(block, &mut input)).collect::<Option<_>>()?;
        let history = History::read_from(&volumes, &mut input)?;
        let (live_bytes, history_bytes) = (input.number()?, input.number()?);
        let index = KeyIndex::read_from(&mut input)?;
        let data = Data {
            index,
            revision: meta.revision.max(1),
            compact_revision: meta.compact_revision.max(0),
            history,
            sizes: Sizes { live_bytes, history_bytes, ..Sizes::default() },
            alarms: Alarms::new(&meta.alarms),
            members: meta.members.into_iter().map(|member| (member.id, member)).collect(),
            downgrade: meta.downgrade,
            replacements: 0,
            volumes,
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
    pub fn gather<'a, E>(
        &mut self,
        store: &Store,
        waiting: impl Iterator<Item = &'a Volume>,
        volume_bytes: usize,
        flush: &mut dyn FnMut(Packing) -> Result<Volume, E>,
    ) -> Result<(), E> {
        let mut waiting = waiting.cloned().map(Ok);
        let (mut after, up_to) = (0, self.meta.revision);
        loop {
            let packed = || Some(store.pack_after(after, up_to, volume_bytes)).filter(|packing| !packing.is_empty());
            let Some(volume) = waiting.next().or_else(|| packed().map(&mut *flush)).transpose()? else { break };
            after = volume.last();
            self.history.settle(&volume);
            self.add(volume);
        }
        let is_left = |revision| self.copies.binary_search_by_key(&revision, |(copied, _)| *copied).is_err();
        for packing in pack_heap(&self.index, &is_left, volume_bytes) {
            self.add(flush(packing)?);
        }
        self.copies.sort_by_key(|(revision, _)| *revision);
        Ok(())
    }

    fn add(&mut self, volume: Volume) {
        self.copies.extend(volume.items(0).map(|item| (item.revision, item.record)));
        volume.block().give_back();
        self.volumes.push(volume);
    }

    /// See [`Store::meta`].
    pub fn meta(&self) -> &Meta {
        &self.meta
    }

    /// The volumes in which its records lie.
    pub fn volumes(&self) -> &[Volume] {
        &self.volumes
    }

    /// Writes what belongs to its meta and its volumes; `false` when that was not written to its end, or a record lies in none of them.
    /// Somebody may still ask for the history behind main revision `after`, though it was compacted.
    pub fn write(&self, after: i64, sink: Sink<'_>) -> bool {
        if !sink(&self.attached) {
            return false;
        }
        let mut output = Output::new(sink, self.volumes.iter().map(Volume::block), &self.copies);
        self.volumes.iter().for_each(|volume| volume.write_to(&mut output));
        self.history.write_to(self.meta.compact_revision.min(after + 1), &mut output);
        output.number(self.sizes.live_bytes);
        output.number(self.sizes.history_bytes);
        self.index.write_to(&mut output);
        output.finish()
    }
}
