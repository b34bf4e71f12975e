//! Records put away: a [`Volume`] holds those of many revisions, one behind the other, in one block of bytes. The block may be
//! a file that is mapped into memory, so that what nobody reads takes none.
//!
//! Index and history both live on volumes: a version of a key is a place in one, and the batches of old revisions are made
//! anew from them when somebody asks. Who writes the block is `raft`'s checkpoint; here is no I/O.
//!
//! ```text
//! volume := item*                                             ascending by revision
//! item   := main:i64le  sub:u32le  bytes:u32le  record        the highest bit of `bytes` says that it is a tombstone
//! ```

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::event::{Revision, SharedBatch};
use super::image_codec::{Input, Output};
use crate::proto::{Block, Record, Sums};

/// Items between two that can be found without reading those before.
const ITEMS_PER_OFFSET: usize = if cfg!(test) { 3 } else { 128 };

const HEAD_BYTES: usize = 16;
const TOMBSTONE: u32 = 1 << 31;

/// Records of many revisions in one block. Clones share it.
#[derive(Clone, Debug)]
pub struct Volume {
    block: Arc<Block>,
    contents: Arc<Contents>,
}

/// Where what lies in a volume.
#[derive(Clone, Debug, Default)]
struct Contents {
    /// Main revision and place of some items, each the first of its main revision.
    offsets: Vec<(i64, usize)>,
    /// Main revision of the last item.
    last: i64,
    record_bytes: u64,
    /// Whether there is no file behind the block.
    is_in_memory: bool,
}

/// A volume being written.
#[derive(Debug, Default)]
pub struct Packing {
    bytes: Vec<u8>,
    listing: Listing,
}

/// Contents while items are added to them.
#[derive(Debug, Default)]
struct Listing {
    contents: Contents,
    items_since_offset: usize,
}

/// A record at its place in MVCC time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item {
    /// When it was written.
    pub revision: Revision,
    /// Whether it says that its key was removed.
    pub is_tombstone: bool,
    /// The record, in the volume's block.
    pub record: Record,
}

impl Contents {
    /// How long the records of a volume of so many bytes are, on average.
    fn mean_record_bytes(&self, volume_bytes: usize) -> usize {
        let record_bytes = self.record_bytes as usize;
        record_bytes * HEAD_BYTES / (volume_bytes - record_bytes).max(HEAD_BYTES)
    }

    /// The sums of a volume whose bytes are as they should be.
    fn sums(&self, bytes: &[u8]) -> Sums {
        Sums::of(bytes, self.mean_record_bytes(bytes.len()))
    }
}

impl Listing {
    /// Notes a record of so many bytes, whose item begins at `at`, behind those before.
    fn add(&mut self, main: i64, at: usize, bytes: usize) {
        let Contents { offsets, last, record_bytes, .. } = &mut self.contents;
        if offsets.is_empty() || self.items_since_offset >= ITEMS_PER_OFFSET && main > *last {
            offsets.push((main, at));
            self.items_since_offset = 0;
        }
        self.items_since_offset += 1;
        *last = main;
        *record_bytes += bytes as u64;
    }

    fn finish(mut self) -> Arc<Contents> {
        self.contents.offsets.shrink_to_fit();
        Arc::new(self.contents)
    }
}

impl Packing {
    /// Of all records of some revisions.
    pub fn of(batches: &[SharedBatch]) -> Self {
        let mut packing = Self::default();
        for (revision, is_tombstone, record) in batches.iter().flat_map(|batch| batch.records()) {
            packing.push(revision, is_tombstone, record);
        }
        packing
    }

    /// Makes room for so many bytes.
    pub fn reserve(&mut self, bytes: usize) {
        self.bytes.reserve(bytes);
    }

    /// Adds a record behind those before.
    pub fn push(&mut self, revision: Revision, is_tombstone: bool, record: &Record) {
        let record = record.as_bytes();
        self.listing.add(revision.main, self.bytes.len(), record.len());
        let flag = if is_tombstone { TOMBSTONE } else { 0 };
        self.bytes.reserve(HEAD_BYTES + record.len());
        self.bytes.extend_from_slice(&revision.main.to_le_bytes());
        self.bytes.extend_from_slice(&(revision.sub as u32).to_le_bytes());
        self.bytes.extend_from_slice(&(record.len() as u32 | flag).to_le_bytes());
        self.bytes.extend_from_slice(record);
    }

    /// Revisions, whether each is a tombstone, and where its record lies in the bytes.
    pub fn places(&self) -> impl Iterator<Item = (Revision, bool, Range<usize>)> {
        places(|place| self.bytes.get(place), 0)
    }

    /// Bytes written so far.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The greatest main revision in it.
    pub fn last(&self) -> i64 {
        self.listing.contents.last
    }

    /// How long its records are, on average.
    pub fn mean_record_bytes(&self) -> usize {
        self.listing.contents.mean_record_bytes(self.bytes.len())
    }

    /// Whether nothing was added.
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// The volume, where these bytes now lie elsewhere.
    pub fn at(self, bytes: Bytes) -> Volume {
        assert_eq!(bytes.len(), self.bytes.len(), "the bytes of another volume");
        let block = Block::new(bytes);
        block.guard(self.listing.contents.sums(&self.bytes));
        Volume { block, contents: self.listing.finish() }
    }

    /// The volume, in memory.
    pub fn in_memory(mut self) -> Volume {
        let bytes = std::mem::take(&mut self.bytes);
        self.listing.contents.is_in_memory = true;
        Volume { block: Block::new(bytes.into()), contents: self.listing.finish() }
    }
}

impl Volume {
    /// What an earlier process wrote to these bytes, from main revision `first` on; `None` if that is no volume. They are guarded
    /// as they are now: the caller has yet to see whether the records that he wants are right.
    pub fn found(bytes: Bytes, first: i64) -> Option<Self> {
        let mut listing = Listing::default();
        let (mut end, mut before) = (0, None);
        for (revision, _, range) in places(|place| bytes.get(place), 0) {
            if before.is_some_and(|before| revision <= before) || range.is_empty() {
                return None;
            }
            if revision.main >= first {
                listing.add(revision.main, end, range.len());
            }
            (end, before) = (range.end, Some(revision));
        }
        let is_whole = end == bytes.len() && !listing.contents.offsets.is_empty();
        is_whole.then(|| {
            let block = Block::new(bytes);
            block.guard(listing.contents.sums(block.unread()));
            Self { block, contents: listing.finish() }
        })
    }

    /// Writes where what lies here, and its sums.
    pub fn write_to(&self, output: &mut Output<'_>) {
        let Contents { offsets, last, record_bytes, .. } = &*self.contents;
        output.number(*last as u64);
        output.number(*record_bytes);
        output.number(offsets.len() as u64);
        let (mut main_before, mut at_before) = (0, 0);
        for (main, at) in offsets {
            output.number((main - main_before) as u64);
            output.number((at - at_before) as u64);
            (main_before, at_before) = (*main, *at);
        }
        // What is in memory here is a file to whoever reads this.
        let sums = self.block.sums().map_or_else(|| self.contents.sums(self.block.unread()).encode(), Sums::encode);
        output.bytes(&sums);
    }

    /// The volume of which that was written; its block is guarded from now on.
    pub fn read_from(block: &Arc<Block>, input: &mut Input<'_>) -> Option<Self> {
        let (last, record_bytes) = (input.number()? as i64, input.number()?);
        let mut offsets = Vec::with_capacity(input.count()?);
        let (mut main, mut at) = (0_i64, 0_usize);
        for _ in 0..offsets.capacity() {
            main = main.checked_add_unsigned(input.number()?)?;
            at = at.checked_add(usize::try_from(input.number()?).ok()?)?;
            offsets.push((main, at));
        }
        block.guard(Sums::decode(input.bytes()?, block.unread().len())?);
        let contents = Contents { offsets, last, record_bytes, is_in_memory: false };
        Some(Self { block: block.clone(), contents: Arc::new(contents) })
    }

    /// Where the records lie.
    pub fn block(&self) -> &Arc<Block> {
        &self.block
    }

    /// The least main revision in it.
    pub fn first(&self) -> i64 {
        self.contents.offsets.first().map_or(0, |(main, _)| *main)
    }

    /// The greatest main revision in it.
    pub fn last(&self) -> i64 {
        self.contents.last
    }

    /// Bytes of all records in it.
    pub fn record_bytes(&self) -> u64 {
        self.contents.record_bytes
    }

    /// What it takes on the heap: nothing, if the system can take its memory back.
    pub fn heap_bytes(&self) -> u64 {
        if self.contents.is_in_memory { self.block.unread().len() as u64 } else { 0 }
    }

    /// What its checksums take there.
    pub fn sum_bytes(&self) -> u64 {
        self.block.sums().map_or(0, Sums::heap_bytes) as u64
    }

    /// Bytes of records in it that the index has.
    pub fn live_bytes(&self) -> u64 {
        self.block.live_bytes()
    }

    /// Whether a record lies here.
    pub fn holds(&self, record: &Record) -> bool {
        record.block().is_some_and(|block| Arc::ptr_eq(block, &self.block))
    }

    /// What lies here of main revisions after `after`, in order.
    pub fn items(&self, after: i64) -> impl Iterator<Item = Item> {
        let offsets = &self.contents.offsets;
        let nearest = offsets.partition_point(|(main, _)| *main <= after + 1).saturating_sub(1);
        let at = offsets.get(nearest).map_or(0, |(_, at)| *at);
        let block = &self.block;
        if Record::may_be_far() {
            // One after the other is how they are read.
            block.call_for(at..block.unread().len());
        }
        let items = places(|place| (place.end <= block.unread().len()).then(|| block.read(place)), at);
        items.skip_while(move |(revision, ..)| revision.main <= after).map(|(revision, is_tombstone, range)| Item {
            revision,
            is_tombstone,
            record: Record::within(block, range),
        })
    }
}

/// Revisions in a block from the item at `at` on, whether each is a tombstone, and where its record lies. `read` gives the bytes of a
/// place, if the block has them.
fn places<'a>(
    read: impl Fn(Range<usize>) -> Option<&'a [u8]>,
    mut at: usize,
) -> impl Iterator<Item = (Revision, bool, Range<usize>)> {
    std::iter::from_fn(move || {
        let head = read(at..at + HEAD_BYTES)?;
        let (main, rest) = head.split_first_chunk::<8>()?;
        let (sub, len) = rest.split_first_chunk::<4>()?;
        let (main, sub) = (i64::from_le_bytes(*main), u32::from_le_bytes(*sub).into());
        let len = u32::from_le_bytes(*len.first_chunk::<4>()?);
        let start = at + HEAD_BYTES;
        at = start + (len & !TOMBSTONE) as usize;
        Some((Revision { main, sub }, len & TOMBSTONE != 0, start..at))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::Put;

    #[test]
    fn a_volume_is_read_from_any_revision_on() {
        let mut packing = Packing::default();
        let mut all = Vec::new();
        // Some revisions are missing, some have several changes.
        for main in (2..60).filter(|main| main % 7 != 0) {
            for sub in 0..=(main % 5) {
                let (revision, is_tombstone) = (Revision { main, sub }, sub == 2);
                let key = format!("{main}/{sub}");
                let record = Record::put(Put { key: key.as_bytes(), mod_revision: main, ..Put::default() });
                packing.push(revision, is_tombstone, &record);
                all.push(Item { revision, is_tombstone, record });
            }
        }
        let bytes = Bytes::copy_from_slice(packing.as_bytes());
        let volume = packing.at(bytes);
        assert_eq!((volume.first(), volume.last()), (2, 59));
        for after in 0..70 {
            let expected = all.iter().filter(|item| item.revision.main > after);
            assert!(volume.items(after).eq(expected.cloned()), "after {after}");
        }
    }

    #[test]
    fn a_volume_is_found_again_in_its_bytes_or_in_none() {
        let mut packing = Packing::default();
        for main in 2..40 {
            for sub in 0..2 {
                packing.push(Revision { main, sub }, false, &Record::tombstone(format!("{main}").as_bytes(), main));
            }
        }
        let bytes = Bytes::copy_from_slice(packing.as_bytes());
        let volume = packing.in_memory();
        for first in [0, 2, 9, 39] {
            let found = Volume::found(bytes.clone(), first).unwrap();
            assert_eq!((found.first(), found.last()), (first.max(2), 39));
            assert!(found.items(0).eq(volume.items(first - 1)), "from {first} on");
        }
        assert!(Volume::found(bytes.clone(), 40).is_none());
        assert!(Volume::found(bytes.slice(..bytes.len() - 1), 0).is_none());
        assert!(Volume::found([&bytes[..], &bytes[..]].concat().into(), 0).is_none());
    }

    #[test]
    fn a_volume_knows_what_is_live_in_it() {
        let mut packing = Packing::default();
        let records = ["a", "bcd"].map(|key| Record::tombstone(key.as_bytes(), 2));
        for (record, sub) in records.iter().zip(0..) {
            packing.push(Revision { main: 2, sub }, true, record);
        }
        let volume = packing.in_memory();
        let [a, b] = [0, 1].map(|at| volume.items(0).nth(at).unwrap().record);
        assert!(volume.holds(&a) && !volume.holds(&records[0]));
        assert_eq!((&a, &b), (&records[0], &records[1]));
        a.count_in();
        b.count_in();
        assert_eq!(volume.live_bytes(), (a.as_bytes().len() + b.as_bytes().len()) as u64);
        a.count_out();
        assert_eq!(volume.live_bytes(), b.as_bytes().len() as u64);
    }
}
