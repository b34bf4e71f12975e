//! The versions of one key: the newest in the leaf itself, older ones *loose* in a list while their records lie on the heap, and
//! [packed](super::packed) from then on.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use super::blob_table::BlockTable;
use super::list::{HasRevision, List, RemovedItems};
use super::packed::{DroppedVersions, PackedVersion, PackedVersions};
use crate::base::mutants::{Mutant, planted};
use crate::proto::{Block, Record};
use crate::state::mvcc::event::Revision;
use crate::state::mvcc::image_codec::{ImageReader, ImageWriter};

/// Versions of one key that are packed at a time while others wait. One that was left on the heap may have had millions wait behind it;
/// these follow with the key's further versions, faster than those come, for this is twice a block of their list.
pub const PACKED_UNDER_LOCK_MAX: usize = 512;

/// Bytes of memory.
#[derive(Clone, Copy, Debug, Default)]
pub struct IndexMemory {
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
    record: RecordRef<'a>,
    main: i64,
    sub: u32,
    tombstone: bool,
}

const _: () = assert!(size_of::<VersionRef<'_>>() == 32, "must stay small: millions are sorted at once");

/// How the index has a record.
#[derive(Clone, Copy, Debug)]
enum RecordRef<'a> {
    Direct(&'a Record),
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
    pub(super) packed: PackedVersions,
}

/// What compaction took out of the index, to be counted and freed outside any lock.
#[derive(Debug, Default)]
pub struct Garbage {
    removed: Vec<Version>,
    loose: Vec<RemovedItems<Version>>,
    packed: DroppedVersions,
    /// Those of the index, which forgets none while something in it counts as live.
    pub(super) blocks: BlockTable,
}

impl Version {
    /// A version written at `revision`; its sub-revision must fit 32 bits.
    pub fn new(record: Record, revision: Revision, tombstone: bool) -> Self {
        let sub = u32::try_from(revision.sub).expect("one command changes fewer than 2^32 keys");
        Self { record, main: revision.main, sub, tombstone }
    }

    /// Counts its record as live.
    fn read_from(input: &mut ImageReader<'_>) -> Option<Self> {
        let ((record, main), sub_and_flag) = (input.read_location()?, input.read_varint()?);
        record.mark_live();
        Some(Self { record, main, sub: u32::try_from(sub_and_flag >> 1).ok()?, tombstone: sub_and_flag & 1 == 1 })
    }

    /// To be read where it lies.
    #[inline]
    pub fn as_ref(&self) -> VersionRef<'_> {
        let Self { record, main, sub, tombstone } = self;
        VersionRef::new(record, *main, *sub, *tombstone)
    }

    /// To be packed; `None` while its record lies on the heap.
    pub(super) fn pack(&self, blocks: &mut BlockTable) -> Option<PackedVersion> {
        let Self { main, sub, tombstone, .. } = *self;
        let (block, range) = self.record.block_range()?;
        // No block has 4 GiB.
        let (start, len) = (range.start as u32, range.len() as u32);
        Some(PackedVersion { main, sub, tombstone, block: blocks.intern(block), start, len })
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
        Self { record: RecordRef::Direct(record), main, sub, tombstone }
    }

    /// One that is packed, in the index that has these blocks.
    #[inline]
    pub(super) fn unpack(item: PackedVersion, blocks: &'a BlockTable) -> Self {
        let PackedVersion { main, sub, tombstone, block, start, len } = item;
        Self { record: RecordRef::Packed { block: blocks.get(block), start, len }, main, sub, tombstone }
    }

    /// Writes it without its record.
    pub(super) fn write_to(self, output: &mut ImageWriter<'_>) {
        output.write_location(&self.record(), self.revision());
        output.write_varint(u64::from(self.sub) << 1 | u64::from(self.tombstone));
    }

    /// Its record. That of a packed version is made for the caller, which costs as much as a clone.
    #[inline]
    pub fn record(self) -> Cow<'a, Record> {
        match self.record {
            RecordRef::Direct(record) => Cow::Borrowed(record),
            RecordRef::Packed { block, start, len } => Cow::Owned(Record::from_block(block, byte_range(start, len))),
        }
    }

    /// Its record, if that lies alone on the heap.
    #[inline]
    pub fn heap_record(self) -> Option<&'a Record> {
        match self.record {
            RecordRef::Direct(record) => record.block().is_none().then_some(record),
            RecordRef::Packed { .. } => None,
        }
    }

    /// As [`Record::in_block`].
    #[inline]
    pub fn block_range(self) -> Option<(&'a Arc<Block>, Range<usize>)> {
        match self.record {
            RecordRef::Direct(record) => record.block_range(),
            RecordRef::Packed { block, start, len } => Some((block, byte_range(start, len))),
        }
    }

    /// As [`Record::size`].
    #[inline]
    pub fn size(self) -> usize {
        match self.record {
            RecordRef::Direct(record) => record.size(),
            RecordRef::Packed { len, .. } => len as usize,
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
    pub fn is_tombstone_before(self, at_rev: i64) -> bool {
        self.tombstone && self.main < at_rev
    }
}

impl HasRevision for Version {
    #[inline]
    fn main_revision(&self) -> i64 {
        self.main
    }
}

impl Versions {
    /// A key with one version.
    pub fn new(newest: Version) -> Self {
        Self { newest, loose: List::default(), packed: PackedVersions::default() }
    }

    /// Those that [`Entry::write_to`](super::Entry::write_to) wrote.
    pub(super) fn read_from(input: &mut ImageReader<'_>, blocks: &mut BlockTable) -> Option<Self> {
        let mut versions = Self::new(Version::read_from(input)?);
        let (count, mut read) = (input.read_count()?, 0);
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
    pub(super) fn compact(&mut self, at_rev: i64, blocks: &mut BlockTable, garbage: &mut Garbage) -> bool {
        let Self { newest, loose, packed } = self;
        if newest.main <= at_rev {
            garbage.add_loose(RemovedItems::from_list(std::mem::take(loose)));
            packed.remove_old(|_| true, &mut garbage.packed);
            return newest.as_ref().is_tombstone_before(at_rev);
        }
        let is_kept =
            |survivor: VersionRef<'_>| !survivor.is_tombstone_before(at_rev) && !planted(Mutant::CompactionTooMuch);
        if loose.find_newest(|version| version.main <= at_rev).is_some() {
            garbage.add_loose(loose.remove_up_to(at_rev, |survivor| is_kept(survivor.as_ref())));
            packed.remove_old(|_| true, &mut garbage.packed);
            // What kept the others from being packed may be gone.
            pack_flushed(loose, packed, blocks, PACKED_UNDER_LOCK_MAX);
        } else if let Some(survivor) = packed.find_newest(|revision| revision.main <= at_rev) {
            let (last, is_kept) = (survivor.revision(), is_kept(VersionRef::unpack(survivor, blocks)));
            packed.remove_old(|revision| if is_kept { revision < last } else { revision <= last }, &mut garbage.packed);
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
        let unpacked = self.removed.iter().chain(self.loose.iter().flat_map(RemovedItems::iter)).map(Version::as_ref);
        unpacked.chain(self.packed.iter().map(|item| VersionRef::unpack(item, &self.blocks)))
    }

    fn add_loose(&mut self, removed: RemovedItems<Version>) {
        if !removed.is_empty() {
            self.loose.push(removed);
        }
    }
}

/// Packs the oldest loose versions of a key, up to the first whose record lies on the heap, and `count_max` at most.
pub fn pack_flushed(loose: &mut List<Version>, packed: &mut PackedVersions, blocks: &mut BlockTable, count_max: usize) {
    let mut last = None;
    let items = loose.iter_oldest_first().take(count_max).map_while(|version| version.pack(blocks));
    packed.extend(items.inspect(|item| last = Some(item.revision())));
    if let Some(last) = last {
        drop(loose.remove_old(|version| version.revision() <= last, |_| false));
    }
}

#[inline]
fn byte_range(start: u32, len: u32) -> Range<usize> {
    start as usize..start as usize + len as usize
}
