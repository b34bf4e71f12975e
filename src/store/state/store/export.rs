//! The content of a snapshot download or a base backup, which may take minutes to write.
//!
//! It does not keep the key index. One scan marks the retained versions in a bitmap for each data
//! file, and the files' entry blocks then supply them in revision order.

use std::collections::BTreeMap;
use std::io;

use kelson_base::charge::Charge;
use kelson_base::memory_budget;
use kelson_base::proto::{Record, Revision, Version};

use super::Store;
use super::scan::Scan;
use crate::state::View;
use crate::state::mvcc::hash::retained_filter;
use crate::state::mvcc::records::Records;
use crate::state::mvcc::revision_iter::Entries;

/// All retained versions of one state, including tombstones. Iterating blocks, and yields an error
/// if a file is unreadable.
pub trait Exportable {
    /// Iterates over the versions in revision order.
    fn versions(&self) -> impl Iterator<Item = io::Result<Version>>;

    /// Visits the versions and their records in revision order.
    ///
    /// # Errors
    /// Fails if a read or `visit` fails.
    fn for_each_record(&self, visit: impl FnMut(Version, Record) -> io::Result<()>) -> io::Result<()>;
}

/// For a store that does not change meanwhile.
impl Exportable for View {
    fn versions(&self) -> impl Iterator<Item = io::Result<Version>> {
        Self::versions(self).map(Ok)
    }

    fn for_each_record(&self, mut visit: impl FnMut(Version, Record) -> io::Result<()>) -> io::Result<()> {
        self.read_records().try_for_each(|item| item.and_then(|(version, record)| visit(version, record)))
    }
}

/// An export whose state is fixed, but whose versions are not selected yet.
pub struct PendingExport {
    scan: Scan,
    records: Records,
    revision: i64,
    compact_revision: i64,
}

/// The versions of one state, independent of the store.
pub struct Export {
    records: Records,
    /// For each file, one bit per record that is set unless the state has it.
    omitted: Vec<Vec<u8>>,
    /// The versions after the last file.
    unflushed: RevisionSet,
    _reader_bytes: Charge,
}

/// A sparse bitmap of revisions, because one revision may delete millions of keys.
#[derive(Default)]
struct RevisionSet(BTreeMap<(i64, i64), u64>);

impl RevisionSet {
    fn insert(&mut self, Revision { main, sub }: Revision) {
        *self.0.entry((main, sub / 64)).or_default() |= 1 << (sub % 64);
    }

    fn contains(&self, Revision { main, sub }: Revision) -> bool {
        self.0.get(&(main, sub / 64)).is_some_and(|bits| bits >> (sub % 64) & 1 == 1)
    }

    /// Yields each main revision once, in order.
    fn mains(&self) -> impl Iterator<Item = i64> {
        let mut previous = None;
        self.0.keys().map(|(main, _)| *main).filter(move |main| previous.replace(*main) != Some(*main))
    }
}

impl Store {
    /// Fixes the current state for an export. This is quick, so the caller can hold up the writer.
    pub(crate) fn begin_export(&self) -> PendingExport {
        let scan = self.begin_scan();
        let View { records, revision, compact_revision, .. } = self.view();
        PendingExport { scan, records, revision, compact_revision }
    }
}

impl PendingExport {
    /// Scans the index of `store`. Returns `None` if its state has been replaced. Blocks.
    pub(crate) fn select(self, store: &Store) -> Option<Export> {
        let files = self.records.files();
        let mut omitted: Vec<_> = files.iter().map(|file| vec![u8::MAX; file.record_count().div_ceil(8)]).collect();
        let last_revisions: Vec<_> = files.iter().map(|file| file.last_revision()).collect();
        let mut unflushed = RevisionSet::default();
        store.for_each(|entry| {
            let is_retained = retained_filter(entry, self.compact_revision, self.revision);
            for version in entry.versions().filter(|version| is_retained(*version)) {
                let pos = last_revisions.partition_point(|last| *last < version.revision());
                match files.get(pos).map(|file| file.ordinal(version.revision())) {
                    Some(Some(ordinal)) => omitted[pos][ordinal / 8] &= !(1 << (ordinal % 8)),
                    Some(None) => assert!(!self.scan.is_valid(store), "a flushed version is in its file"),
                    None => unflushed.insert(version.revision()),
                }
            }
        });
        self.scan.is_valid(store).then(|| Export::new(self.records, omitted, unflushed))
    }
}

impl Export {
    fn new(records: Records, omitted: Vec<Vec<u8>>, unflushed: RevisionSet) -> Self {
        let bitmap_bytes: usize = omitted.iter().map(Vec::len).sum();
        let bytes = records.heap_bytes() as usize + bitmap_bytes;
        Self { records, omitted, unflushed, _reader_bytes: memory_budget::charge_reader(bytes) }
    }
}

impl Exportable for Export {
    fn versions(&self) -> impl Iterator<Item = io::Result<Version>> {
        let files = self.records.files().iter().zip(&self.omitted);
        let blocks = files.flat_map(|(file, omitted)| {
            file.entry_blocks().map(move |(number, ..)| file.read_versions(number, omitted))
        });
        let flushed = blocks.flat_map(|block| match block {
            Ok(versions) => versions.into_iter().map(Ok).collect(),
            Err(error) => vec![Err(error)],
        });
        let unflushed = self
            .unflushed
            .mains()
            .flat_map(|main| self.records.batch(main).expect("an unflushed batch is on the heap").records())
            .filter(|(revision, ..)| self.unflushed.contains(*revision))
            .map(|(revision, is_tombstone, record)| Ok(Version::of(revision, is_tombstone, &record)));
        flushed.chain(unflushed)
    }

    fn for_each_record(&self, mut visit: impl FnMut(Version, Record) -> io::Result<()>) -> io::Result<()> {
        let mut result = Ok(());
        let versions = self.versions().map_while(|version| version.map_err(|error| result = Err(error)).ok());
        self.records
            .read_all(versions)
            .try_for_each(|item| item.and_then(|(version, record)| visit(version, record)))?;
        result
    }
}
