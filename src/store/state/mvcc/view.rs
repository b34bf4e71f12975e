//! Lock-free reads of an immutable snapshot of the store. Called by `api::grpc`.

use std::ops::ControlFlow;

use bytes::Bytes;
use kelson_base::proto::Version;
use kelson_base::proto::{Record, RecordRef, etcdserverpb as pb};

use super::event::Revision;
use super::hash::{self, HashKv, HashRange};
use super::key_index::{KeyIndex, KeyRange, NEWEST};
use super::range::{Cursor, Listed, Reader};
use super::read_budget::ReadBudget;
use super::records::Records;
use super::response::{Found, Partial, Reads, ResponseMode};
use super::txn;
use super::write_txn::WriteTxn;
use crate::state::error::Error;

/// One page of a range; see [`View::page`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Page {
    /// The records in key order.
    pub records: Vec<Record>,
    /// The first key of the next page, or `None` on the last page.
    pub next: Option<Bytes>,
}

/// A snapshot of the store. A view is cheap to take, but while it exists the writer copies the
/// nodes it changes. Long reads should therefore take a new view per page, under a
/// [`Hold`](crate::state::Hold).
#[derive(Clone, Debug)]
pub struct View {
    pub(in crate::state) index: KeyIndex,
    pub(in crate::state) records: Records,
    pub(in crate::state) revision: i64,
    pub(in crate::state) compact_revision: i64,
}

impl View {
    /// Returns the version of `key` that was written at exactly `revision`, if the index has it.
    pub fn indexed_version(
        &self,
        key: &[u8],
        revision: kelson_base::proto::Revision,
    ) -> Option<kelson_base::proto::Version> {
        self.index.get(key)?.version_before(revision.successor()).filter(|version| version.revision() == revision)
    }

    /// Returns the view's revision.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the compacted revision when the view was taken, or 0 if never compacted.
    pub fn compact_revision(&self) -> i64 {
        self.compact_revision
    }

    /// Executes a range request and loads all its records. The response has no header. Blocks.
    ///
    /// # Errors
    /// [`Error::Compacted`] or [`Error::FutureRevision`].
    pub fn range(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        Ok(self.reader(None).range(request, usize::MAX)?.response)
    }

    /// Like [`View::range`], but loads only cached records of at most `loaded_bytes_max`. If the budget
    /// is exhausted afterwards, the result must be discarded.
    ///
    /// # Errors
    /// See [`View::range`].
    pub fn range_with_budget(
        &self,
        request: &pb::RangeRequest,
        budget: &ReadBudget,
        loaded_bytes_max: usize,
    ) -> Result<Partial<pb::RangeResponse>, Error> {
        let Listed { response, list } = self.reader(Some(budget)).range(request, loaded_bytes_max)?;
        Ok(Partial { message: response, lists: list.map(|list| (0, list)).into_iter().collect() })
    }

    /// Counts a range, and returns the response without records and a cursor over them. If the budget
    /// is exhausted afterwards, the result must be discarded.
    ///
    /// # Errors
    /// See [`View::range`].
    pub fn open_range(
        &self,
        request: &pb::RangeRequest,
        budget: &ReadBudget,
    ) -> Result<(pb::RangeResponse, Cursor), Error> {
        let reader = self.reader(Some(budget));
        Ok(reader.open(reader.select(request)?))
    }

    /// Executes a transaction that has only ranges, and loads all its records. Blocks.
    ///
    /// # Errors
    /// [`Error::Compacted`] or [`Error::FutureRevision`].
    pub fn txn(&self, request: &pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        Ok(self.execute(request, None, usize::MAX)?.message)
    }

    /// Like [`View::txn`], with the limits of [`View::range_with_budget`].
    ///
    /// # Errors
    /// See [`View::txn`] and [`View::find`].
    pub fn txn_with_budget(
        &self,
        request: &pb::TxnRequest,
        budget: &ReadBudget,
        loaded_bytes_max: usize,
    ) -> Result<Partial<pb::TxnResponse>, Error> {
        self.execute(request, Some(budget), loaded_bytes_max)
    }

    fn execute(
        &self,
        request: &pb::TxnRequest,
        budget: Option<&ReadBudget>,
        loaded_bytes_max: usize,
    ) -> Result<Partial<pb::TxnResponse>, Error> {
        let mut index = self.index.clone();
        let write_txn = WriteTxn::new(&mut index, &self.records, self.revision, self.compact_revision, None);
        let mut reads = Reads::new(ResponseMode::Deferred);
        let response = txn::execute(&mut write_txn.with_budget(budget), &mut reads, request)?;
        Ok(self.find(&reads, budget, loaded_bytes_max)?.fill(response))
    }

    /// Finds the records of a response, with the limits of [`View::range_with_budget`]. Without a budget,
    /// it waits for the disk. The view must have the revisions that the operations saw.
    ///
    /// # Errors
    /// [`Error::ResponseTooLarge`].
    pub fn find(&self, reads: &Reads, budget: Option<&ReadBudget>, loaded_bytes_max: usize) -> Result<Found, Error> {
        reads.find(self.reader(budget), loaded_bytes_max)
    }

    /// Finds the record of a version that this view has. Reads no file.
    pub fn locate(&self, version: Version) -> RecordRef {
        self.records.locate(version)
    }

    /// Counts the keys in a range at the view's revision.
    pub fn count(&self, key: &[u8], range_end: &[u8]) -> i64 {
        self.index.count(KeyRange::new(key, range_end), NEWEST) as i64
    }

    /// Returns the first page of a request's range at its revision: at most `keys_max` records and
    /// about `bytes_max` bytes, but at least one record. The request's sort order, limit and
    /// filters are ignored. Blocks.
    ///
    /// # Errors
    /// [`Error::Compacted`] or [`Error::FutureRevision`].
    pub fn page(&self, request: &pb::RangeRequest, keys_max: usize, bytes_max: usize) -> Result<Page, Error> {
        let at_rev = self.reader(None).resolve_revision(request.revision)?;
        let mut page = Page::default();
        let mut bytes = 0;
        let range = KeyRange::new(&request.key, &request.range_end);

        let flow = self.index.scan(range, at_rev, |entry| {
            let Some(version) = entry.live_at(at_rev) else { return ControlFlow::Continue(()) };
            if !page.records.is_empty() && (page.records.len() >= keys_max || bytes >= bytes_max) {
                return ControlFlow::Break(entry.key().into());
            }
            let record =
                if request.keys_only { version.without_value(&entry.key()) } else { self.locate(version).must_load() };
            bytes += record.size();
            page.records.push(record);
            ControlFlow::Continue(())
        });
        page.next = flow.break_value();

        Ok(page)
    }

    /// Iterates over a snapshot's content: all retained versions, including tombstones, in revision
    /// order. The result does not depend on the progress of physical compaction. Reads no file.
    pub fn versions(&self) -> impl Iterator<Item = Version> {
        hash::retained_versions(&self.index, self.compact_revision, self.revision)
    }

    /// Like [`View::versions`], with the records. Blocks, and yields an error for an unreadable one.
    pub fn read_records(&self) -> impl Iterator<Item = std::io::Result<(Version, Record)>> {
        self.records.read_all(self.versions())
    }

    /// Collects the records of [`View::versions`]. Intended for tests.
    pub fn records(&self) -> Vec<(Revision, bool, Record)> {
        self.versions()
            .map(|version| (version.revision(), version.is_tombstone, self.locate(version).must_load()))
            .collect()
    }

    /// Computes etcd's `HashKV` up to `revision`, where 0 means the view's revision.
    ///
    /// # Errors
    /// [`Error::Compacted`] or [`Error::FutureRevision`].
    pub fn hash_kv(&self, revision: i64) -> Result<HashKv, Error> {
        Ok(self.hash_range(revision)?.hash(&self.index))
    }

    pub(in crate::state) fn hash_range(&self, revision: i64) -> Result<HashRange, Error> {
        // etcd takes a negative revision literally, so the hash covers no records.
        let at_rev =
            if revision < 0 { revision } else { self.reader(None).resolve_revision(revision)?.min(self.revision) };
        Ok(HashRange::of_request(&self.index, self.compact_revision, at_rev))
    }

    pub(super) fn reader<'a>(&'a self, budget: Option<&'a ReadBudget>) -> Reader<'a> {
        let Self { index, records, revision, compact_revision } = self;
        Reader { index, records, revision: *revision, compact_revision: *compact_revision, budget }
    }
}
