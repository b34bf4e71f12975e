//! A store that outlives its process: everything but the records is written in the form in which it is used, so that the next
//! process reads neither them nor compares a key. Nobody writes to the store meanwhile, nor afterwards.
//!
//! ```text
//! store := volume* history sizes leases index
//! ```

use std::sync::Arc;

use bytes::Bytes;

use super::alarm::Alarms;
use super::auth::Auth;
use super::dormant::{Input, Output, Sink};
use super::history::History;
use super::key_index::KeyIndex;
use super::lease::Leases;
use super::meta::Meta;
use super::store::{Data, Sizes, Store};
use super::volume::{Packing, Volume};
use crate::proto::Block;

impl Store {
    /// Puts all records away that still lie on the heap, in volumes of about `volume_bytes`; `false` when `keep` gave none.
    pub fn put_all_away(&self, volume_bytes: usize, keep: &mut dyn FnMut(Packing) -> Option<Volume>) -> bool {
        let replacements = self.replacements();
        let mut after = 0;
        loop {
            let packing = self.pack_after(after, i64::MAX, volume_bytes);
            if packing.is_empty() {
                break;
            }
            after = packing.last();
            let Some(volume) = keep(packing) else { return false };
            self.settle(volume, replacements);
        }
        for packing in self.pack_left(i64::MAX, volume_bytes) {
            let Some(volume) = keep(packing) else { return false };
            self.settle_left(volume, replacements);
        }
        true
    }

    /// The volumes in which all records lie.
    pub fn volumes(&self) -> Vec<Volume> {
        self.data.read().volumes.clone()
    }

    /// Writes what belongs to [`Store::meta`] and to these volumes, which are all that there are; `false` when it was not
    /// written to its end. Somebody may still ask for the history behind main revision `after`, though it was compacted.
    pub fn hibernate(&self, volumes: &[Volume], after: i64, sink: Sink<'_>) -> bool {
        let _no_writer = self.writer.lock();
        let leases = self.leases.read();
        let data = self.data.read();
        let mut output = Output::new(sink, volumes.iter().map(Volume::block));
        volumes.iter().for_each(|volume| volume.write_to(&mut output));
        data.history.write_to(data.compact_revision.min(after + 1), &mut output);
        output.number(data.sizes.live_bytes);
        output.number(data.sizes.history_bytes);
        leases.write_to(&mut output);
        data.index.write_to(&mut output);
        output.finish()
    }

    /// The store that was written; `None` when these are not the bytes of one. `found` are its volumes' bytes.
    pub fn awake(meta: Meta, found: Vec<Bytes>, bytes: &[u8]) -> Option<Self> {
        let blocks: Vec<Arc<Block>> = found.into_iter().map(Block::new).collect();
        let mut input = Input::new(bytes, &blocks);
        let volumes: Vec<Volume> =
            blocks.iter().map(|block| Volume::read_from(block, &mut input)).collect::<Option<_>>()?;
        let history = History::read_from(&volumes, &mut input)?;
        let (live_bytes, history_bytes) = (input.number()?, input.number()?);
        let leases = Leases::read_from(&meta.leases, &mut input)?;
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
