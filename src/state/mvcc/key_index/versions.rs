//! The versions of one key. The newest is stored in the leaf. Older ones are *loose* in a list
//! while their records are on the heap, and are [packed](super::packed) once flushed.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use super::block_table::BlockTable;
use super::list::{HasRevision, List, RemovedItems};
use super::packed::{DroppedVersions, PackedVersion, PackedVersions};
use crate::proto::{Block, Record};
use crate::state::event::Revision;
use crate::state::image_codec::{ImageReader, ImageWriter};

/// The most versions of one key that are packed at once under the store's lock. A version left on
/// the heap can block millions of later ones. That backlog is packed as further versions are
/// flushed, and it shrinks because this limit is twice the list's chunk size.
pub const PACKED_UNDER_LOCK_MAX: usize = 512;

/// The memory usage of an index, in bytes.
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
    /// The key and value, or only the key for a tombstone.
    pub record: Record,
    /// Main revision.
    pub main: i64,
    /// Sub-revision.
    pub sub: u32,
    /// True if the version marks a deletion.
    pub tombstone: bool,
}

/// A borrowed version of a key in the index.
#[derive(Clone, Copy, Debug)]
pub struct VersionRef<'a> {
    record: RecordRef<'a>,
    main: i64,
    sub: u32,
    tombstone: bool,
}

const _: () = assert!(size_of::<VersionRef<'_>>() == 32, "must stay small: millions are sorted at once");

/// A reference to a record, or a packed version's location in a block.
#[derive(Clone, Copy, Debug)]
enum RecordRef<'a> {
    Direct(&'a Record),
    Packed { block: &'a Arc<Block>, start: u32, len: u32 },
}

/// All versions of a key in owned form, for moving them into or out of a leaf.
#[derive(Clone, Debug)]
pub struct Versions {
    /// The newest version.
    pub newest: Version,
    /// The superseded versions that have not been packed.
    pub(super) loose: List<Version>,
    /// The oldest versions.
    pub(super) packed: PackedVersions,
}

/// The versions that compaction removed from the index, to be counted and freed outside any lock.
#[derive(Debug, Default)]
pub struct Garbage {
    removed: Vec<Version>,
    loose: Vec<RemovedItems<Version>>,
    packed: DroppedVersions,
    /// A clone of the index's table. It resolves all of `packed`, because a block is not released
    /// while it has records marked live.
    pub(super) blocks: BlockTable,
}

impl Version {
    /// Creates a version written at `revision`, whose sub-revision must fit in 32 bits.
    pub fn new(record: Record, revision: Revision, tombstone: bool) -> Self {
        let sub = u32::try_from(revision.sub).expect("one command changes fewer than 2^32 keys");
        Self { record, main: revision.main, sub, tombstone }
    }

    /// Reads a version from an index image and marks its record live.
    fn read_from(input: &mut ImageReader<'_>) -> Option<Self> {
        let ((record, main), sub_and_flag) = (input.read_location()?, input.read_varint()?);
        record.mark_live();
        Some(Self { record, main, sub: u32::try_from(sub_and_flag >> 1).ok()?, tombstone: sub_and_flag & 1 == 1 })
    }

    /// Borrows the version.
    #[inline]
    pub fn as_ref(&self) -> VersionRef<'_> {
        let Self { record, main, sub, tombstone } = self;
        VersionRef::new(record, *main, *sub, *tombstone)
    }

    /// Returns the packed form, or `None` if the record is on the heap.
    pub(super) fn pack(&self, blocks: &mut BlockTable) -> Option<PackedVersion> {
        let Self { main, sub, tombstone, .. } = *self;
        let (block, range) = self.record.block_range()?;
        // Blocks are smaller than 4 GiB, so these casts are lossless.
        let (start, len) = (range.start as u32, range.len() as u32);
        Some(PackedVersion { main, sub, tombstone, block: blocks.intern(block), start, len })
    }

    /// Returns the record.
    #[inline]
    pub fn record(&self) -> &Record {
        &self.record
    }

    /// Returns the revision that wrote this version.
    #[inline]
    pub fn revision(&self) -> Revision {
        self.as_ref().revision()
    }

    /// Returns true if the version marks a deletion.
    #[inline]
    pub fn is_tombstone(&self) -> bool {
        self.tombstone
    }
}

impl<'a> VersionRef<'a> {
    /// Creates a reference from separately stored parts.
    #[inline]
    pub fn new(record: &'a Record, main: i64, sub: u32, tombstone: bool) -> Self {
        Self { record: RecordRef::Direct(record), main, sub, tombstone }
    }

    /// Resolves a packed version against its index's block table.
    #[inline]
    pub(super) fn unpack(item: PackedVersion, blocks: &'a BlockTable) -> Self {
        let PackedVersion { main, sub, tombstone, block, start, len } = item;
        Self { record: RecordRef::Packed { block: blocks.get(block), start, len }, main, sub, tombstone }
    }

    /// Writes the version, without its record, to an index image.
    pub(super) fn write_to(self, output: &mut ImageWriter<'_>) {
        output.write_location(&self.record(), self.revision());
        output.write_varint(u64::from(self.sub) << 1 | u64::from(self.tombstone));
    }

    /// Returns the record. For a packed version this creates a [`Record`], which costs as much as a
    /// clone.
    #[inline]
    pub fn record(self) -> Cow<'a, Record> {
        match self.record {
            RecordRef::Direct(record) => Cow::Borrowed(record),
            RecordRef::Packed { block, start, len } => Cow::Owned(Record::from_block(block, byte_range(start, len))),
        }
    }

    /// Returns the record if it is on the heap.
    #[inline]
    pub fn heap_record(self) -> Option<&'a Record> {
        match self.record {
            RecordRef::Direct(record) => record.block().is_none().then_some(record),
            RecordRef::Packed { .. } => None,
        }
    }

    /// See [`Record::block_range`].
    #[inline]
    pub fn block_range(self) -> Option<(&'a Arc<Block>, Range<usize>)> {
        match self.record {
            RecordRef::Direct(record) => record.block_range(),
            RecordRef::Packed { block, start, len } => Some((block, byte_range(start, len))),
        }
    }

    /// See [`Record::size`].
    #[inline]
    pub fn size(self) -> usize {
        match self.record {
            RecordRef::Direct(record) => record.size(),
            RecordRef::Packed { len, .. } => len as usize,
        }
    }

    /// Returns the revision that wrote this version.
    #[inline]
    pub fn revision(self) -> Revision {
        Revision { main: self.main, sub: i64::from(self.sub) }
    }

    /// Returns true if the version marks a deletion.
    #[inline]
    pub fn is_tombstone(self) -> bool {
        self.tombstone
    }

    /// Returns true for a tombstone strictly before `at_rev`. A tombstone at `at_rev` must survive
    /// compaction, because a watcher may start there.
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
    /// Creates the versions of a new key.
    pub fn new(newest: Version) -> Self {
        Self { newest, loose: List::default(), packed: PackedVersions::default() }
    }

    /// Reads the output of [`Entry::write_to`](super::Entry::write_to).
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

    /// Moves the versions that a compaction at `at_rev` makes unreachable into `garbage`, like
    /// etcd's `keyIndex.compact`.
    ///
    /// Of the versions at or before `at_rev`, only the newest is kept, and not even that if it is a
    /// tombstone before `at_rev`. A tombstone at `at_rev` stays until the next compaction.
    ///
    /// Returns true if the whole entry must be removed. Only its newest version is left in that
    /// case.
    pub(super) fn compact(&mut self, at_rev: i64, blocks: &mut BlockTable, garbage: &mut Garbage) -> bool {
        let Self { newest, loose, packed } = self;
        if newest.main <= at_rev {
            garbage.add_loose(RemovedItems::from_list(std::mem::take(loose)));
            packed.remove_old(|_| true, &mut garbage.packed);
            return newest.as_ref().is_tombstone_before(at_rev);
        }
        let is_kept = |survivor: VersionRef<'_>| !survivor.is_tombstone_before(at_rev);
        if loose.find_newest(|version| version.main <= at_rev).is_some() {
            garbage.add_loose(loose.remove_up_to(at_rev, |survivor| is_kept(survivor.as_ref())));
            packed.remove_old(|_| true, &mut garbage.packed);
            // The heap version that blocked packing may have just been dropped.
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

    /// Iterates over all dropped versions.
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

/// Packs up to `count_max` of a key's oldest loose versions, stopping at the first whose record is
/// on the heap.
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
