//! The versions of one key: the newest in the leaf itself, older ones *loose* in a list while their records lie on the heap, and
//! [packed](super::packed) from then on.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use super::blob_table::Blocks;
use super::list::{Cut, Dated, List};
use super::packed::{Dropped, Item, Packed};
use crate::base::mutants::{Mutant, planted};
use crate::proto::{Block, Record};
use crate::state::mvcc::event::Revision;
use crate::state::mvcc::image_codec::{Input, Output};

/// Versions of one key that are packed at a time while others wait. One that was left on the heap may have had millions wait behind it;
/// these follow with the key's further versions, faster than those come, for this is twice a block of their list.
pub const PACKED_UNDER_LOCK_MAX: usize = 512;

/// Bytes of memory.
#[derive(Clone, Copy, Debug, Default)]
pub struct Size {
    /// Nodes, entries and lists of versions.
    pub index: usize,
    /// Records on the heap.
    pub records: usize,
}

/// One version of a key.
#[derive(Clone, Debug)]
pub struct Version {
    /// Key and value; for a tombstone the key.
    pub record: Record,
    /// Main revision.
    pub main: i64,
    /// Sub-revision.
    pub sub: u32,
    /// Whether it says that the key was removed.
    pub tombstone: bool,
}

/// One version of a key where it lies in the index.
#[derive(Clone, Copy, Debug)]
pub struct VersionRef<'a> {
    record: Held<'a>,
    main: i64,
    sub: u32,
    tombstone: bool,
}

const _: () = assert!(size_of::<VersionRef<'_>>() == 32, "millions are sorted");

/// How the index has a record.
#[derive(Clone, Copy, Debug)]
enum Held<'a> {
    Whole(&'a Record),
    Packed { block: &'a Arc<Block>, start: u32, len: u32 },
}

/// All versions of a key, on their way into a leaf or out of one.
#[derive(Clone, Debug)]
pub struct Versions {
    /// The newest.
    pub newest: Version,
    /// Those before it.
    pub(super) loose: List<Version>,
    /// Those before these.
    pub(super) packed: Packed,
}

/// What compaction took out of the index, to be counted and freed outside any lock.
#[derive(Debug, Default)]
pub struct Garbage {
    removed: Vec<Version>,
    cuts: Vec<Cut<Version>>,
    packed: Dropped,
    /// Those of the index, which forgets none while something in it counts as live.
    pub(super) blocks: Blocks,
}

impl Version {
    /// A version written at `revision`; its sub-revision must fit 32 bits.
    pub fn new(record: Record, revision: Revision, tombstone: bool) -> Self {
        let sub = u32::try_from(revision.sub).expect("one command changes less than 2^32 keys");
        Self { record, main: revision.main, sub, tombstone }
    }

    /// Counts its record as live.
    fn read_from(input: &mut Input<'_>) -> Option<Self> {
        let ((record, main), rest) = (input.place()?, input.number()?);
        record.count_in();
        Some(Self { record, main, sub: u32::try_from(rest >> 1).ok()?, tombstone: rest & 1 == 1 })
    }

    /// To be read where it lies.
    #[inline]
    pub fn as_ref(&self) -> VersionRef<'_> {
        let Self { record, main, sub, tombstone } = self;
        VersionRef::new(record, *main, *sub, *tombstone)
    }

    /// To be packed; `None` while its record lies on the heap.
    pub(super) fn pack(&self, blocks: &mut Blocks) -> Option<Item> {
        let Self { main, sub, tombstone, .. } = *self;
        let (block, place) = self.record.in_block()?;
        // No block has 4 GiB.
        let (start, len) = (place.start as u32, place.len() as u32);
        Some(Item { main, sub, tombstone, block: blocks.number(block), start, len })
    }

    /// Its record.
    #[inline]
    pub fn record(&self) -> &Record {
        &self.record
    }

    /// When it was written.
    #[inline]
    pub fn revision(&self) -> Revision {
        self.as_ref().revision()
    }

    /// Whether it says that the key was removed.
    #[inline]
    pub fn is_tombstone(&self) -> bool {
        self.tombstone
    }
}

impl<'a> VersionRef<'a> {
    /// A version of which the parts lie apart.
    #[inline]
    pub fn new(record: &'a Record, main: i64, sub: u32, tombstone: bool) -> Self {
        Self { record: Held::Whole(record), main, sub, tombstone }
    }

    /// One that is packed, in the index that has these blocks.
    #[inline]
    pub(super) fn unpack(item: Item, blocks: &'a Blocks) -> Self {
        let Item { main, sub, tombstone, block, start, len } = item;
        Self { record: Held::Packed { block: blocks.get(block), start, len }, main, sub, tombstone }
    }

    /// Writes it without its record.
    pub(super) fn write_to(self, output: &mut Output<'_>) {
        output.place(&self.record(), self.revision());
        output.number(u64::from(self.sub) << 1 | u64::from(self.tombstone));
    }

    /// Its record. That of a packed version is made for the caller, which costs as much as a clone.
    #[inline]
    pub fn record(self) -> Cow<'a, Record> {
        match self.record {
            Held::Whole(record) => Cow::Borrowed(record),
            Held::Packed { block, start, len } => Cow::Owned(Record::within(block, place(start, len))),
        }
    }

    /// Its record, if that lies alone on the heap.
    #[inline]
    pub fn alone(self) -> Option<&'a Record> {
        match self.record {
            Held::Whole(record) => record.block().is_none().then_some(record),
            Held::Packed { .. } => None,
        }
    }

    /// As [`Record::in_block`].
    #[inline]
    pub fn in_block(self) -> Option<(&'a Arc<Block>, Range<usize>)> {
        match self.record {
            Held::Whole(record) => record.in_block(),
            Held::Packed { block, start, len } => Some((block, place(start, len))),
        }
    }

    /// As [`Record::size`].
    #[inline]
    pub fn size(self) -> usize {
        match self.record {
            Held::Whole(record) => record.size(),
            Held::Packed { len, .. } => len as usize,
        }
    }

    /// When it was written.
    #[inline]
    pub fn revision(self) -> Revision {
        Revision { main: self.main, sub: i64::from(self.sub) }
    }

    /// Whether it says that the key was removed.
    #[inline]
    pub fn is_tombstone(self) -> bool {
        self.tombstone
    }

    /// A tombstone from before `at`. One at `at` itself counts as younger, because a watcher may start there.
    pub fn is_past_tombstone(self, at: i64) -> bool {
        self.tombstone && self.main < at
    }
}

impl Dated for Version {
    #[inline]
    fn main(&self) -> i64 {
        self.main
    }
}

impl Versions {
    /// A key with one version.
    pub fn new(newest: Version) -> Self {
        Self { newest, loose: List::default(), packed: Packed::default() }
    }

    /// Those that [`Entry::write_to`](super::Entry::write_to) wrote.
    pub(super) fn read_from(input: &mut Input<'_>, blocks: &mut Blocks) -> Option<Self> {
        let mut versions = Self::new(Version::read_from(input)?);
        let (count, mut read) = (input.count()?, 0);
        if count > 0 {
            let older = (0..count).map_while(|_| Version::read_from(input)?.pack(blocks));
            versions.packed.extend(older.inspect(|_| read += 1));
        }
        (read == count).then_some(versions)
    }

    /// Makes `version` the newest.
    pub fn push(&mut self, version: Version) {
        debug_assert!(version.revision() > self.newest.revision(), "{version:?} follows {:?}", self.newest);
        self.loose.push(std::mem::replace(&mut self.newest, version));
    }

    /// Drops what nobody may ask for when nothing before `at` may be read: all but the newest version at or before
    /// `at`, and that one too if it is a tombstone from before `at`; a tombstone at `at` itself stays until the next
    /// compaction. Returns whether the whole entry is to be removed; then only its newest version is left.
    pub(super) fn compact(&mut self, at: i64, blocks: &mut Blocks, garbage: &mut Garbage) -> bool {
        let Self { newest, loose, packed } = self;
        if newest.main <= at {
            garbage.add(Cut::all(std::mem::take(loose)));
            packed.cut(|_| true, &mut garbage.packed);
            return newest.as_ref().is_past_tombstone(at);
        }
        let is_kept = |keeper: VersionRef<'_>| !keeper.is_past_tombstone(at) && !planted(Mutant::CompactionTooMuch);
        if loose.newest_of(|version| version.main <= at).is_some() {
            garbage.add(loose.cut(at, |keeper| is_kept(keeper.as_ref())));
            packed.cut(|_| true, &mut garbage.packed);
            // What kept the others from being packed may be gone.
            pack(loose, packed, blocks, PACKED_UNDER_LOCK_MAX);
        } else if let Some(keeper) = packed.newest_of(|revision| revision.main <= at) {
            let (last, is_kept) = (keeper.revision(), is_kept(VersionRef::unpack(keeper, blocks)));
            packed.cut(|revision| if is_kept { revision < last } else { revision <= last }, &mut garbage.packed);
        }
        false
    }
}

impl Garbage {
    /// Adds the newest version of an entry that was removed.
    pub fn add_removed(&mut self, versions: Versions) {
        self.removed.push(versions.newest);
    }

    /// Everything dropped.
    pub fn versions(&self) -> impl Iterator<Item = VersionRef<'_>> {
        let whole = self.removed.iter().chain(self.cuts.iter().flat_map(Cut::iter)).map(Version::as_ref);
        whole.chain(self.packed.iter().map(|item| VersionRef::unpack(item, &self.blocks)))
    }

    fn add(&mut self, cut: Cut<Version>) {
        if !cut.is_empty() {
            self.cuts.push(cut);
        }
    }
}

/// Packs the oldest loose versions of a key, up to the first whose record lies on the heap, and `count_max` at most.
pub fn pack(loose: &mut List<Version>, packed: &mut Packed, blocks: &mut Blocks, count_max: usize) {
    let mut last = None;
    let items = loose.oldest_first().take(count_max).map_while(|version| version.pack(blocks));
    packed.extend(items.inspect(|item| last = Some(item.revision())));
    if let Some(last) = last {
        drop(loose.cut_where(|version| version.revision() <= last, |_| false));
    }
}

#[inline]
fn place(start: u32, len: u32) -> Range<usize> {
    start as usize..start as usize + len as usize
}
