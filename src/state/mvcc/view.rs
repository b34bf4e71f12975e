//! Lock-free reads of an immutable snapshot of the store. Called by `api::grpc`.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::hash::{self, HashKv, HashRange};
use super::key_index::{KeyIndex, KeyRange, NEWEST};
use super::range::Reader;
use super::read_budget::ReadBudget;
use super::records::Records;
use super::txn;
use super::write_txn::WriteTxn;
use crate::proto::Version;
use crate::proto::{Record, etcdserverpb as pb};
use crate::state::error::Error;
use crate::state::event::Revision;

/// One page of a range; see [`View::page`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Page {
    /// The records in key order.
    pub records: Vec<Record>,
    /// The first key of the next page, or `None` on the last page.
    pub next: Option<Bytes>,
}

/// A snapshot of the store. A view is cheap to take, but while it exists the writer copies the
/// nodes it changes. Long reads should therefore take a new view per page.
#[derive(Clone, Debug)]
pub struct View {
    pub(in crate::state) index: KeyIndex,
    pub(in crate::state) records: Records,
    pub(in crate::state) revision: i64,
    pub(in crate::state) compact_revision: i64,
}

impl View {
    /// Returns the view's revision.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the compacted revision when the view was taken, or 0 if never compacted.
    pub fn compact_revision(&self) -> i64 {
        self.compact_revision
    }

    /// Executes a range request. The response has no header.
    ///
    /// # Errors
    /// [`Error::Compacted`] or [`Error::FutureRevision`].
    pub fn range(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        self.reader(None).range(request)
    }

    /// Like [`View::range`], within `budget`. If the budget is exhausted afterwards, the response
    /// must be discarded.
    ///
    /// # Errors
    /// See [`View::range`].
    pub fn range_with_budget(
        &self,
        request: &pb::RangeRequest,
        budget: &ReadBudget,
    ) -> Result<pb::RangeResponse, Error> {
        self.reader(Some(budget)).range(request)
    }

    /// Executes a read-only transaction. Any writes are discarded.
    ///
    /// # Errors
    /// [`Error::Compacted`] or [`Error::FutureRevision`].
    pub fn txn(&self, request: &pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        self.execute(request, None)
    }

    /// Like [`View::txn`], within `budget`. If the budget is exhausted afterwards, the response
    /// must be discarded.
    ///
    /// # Errors
    /// See [`View::txn`].
    pub fn txn_with_budget(&self, request: &pb::TxnRequest, budget: &ReadBudget) -> Result<pb::TxnResponse, Error> {
        self.execute(request, Some(budget))
    }

    fn execute(&self, request: &pb::TxnRequest, budget: Option<&ReadBudget>) -> Result<pb::TxnResponse, Error> {
        let mut index = self.index.clone();
        let write_txn = WriteTxn::new(&mut index, &self.records, self.revision, self.compact_revision, None);
        txn::execute(&mut write_txn.with_budget(budget), request)
    }

    /// Counts the keys in a range at the view's revision.
    pub fn count(&self, key: &[u8], range_end: &[u8]) -> i64 {
        self.index.count(KeyRange::new(key, range_end), NEWEST) as i64
    }

    /// Returns the first page of a request's range at its revision: at most `keys_max` records and
    /// about `bytes_max` bytes, but at least one record. The request's sort order, limit and
    /// filters are ignored. If the budget is exhausted afterwards, the page must be discarded.
    ///
    /// # Errors
    /// [`Error::Compacted`] or [`Error::FutureRevision`].
    pub fn page(
        &self,
        request: &pb::RangeRequest,
        keys_max: usize,
        bytes_max: usize,
        budget: Option<&ReadBudget>,
    ) -> Result<Page, Error> {
        let reader = self.reader(budget);
        let at_rev = reader.resolve_revision(request.revision)?;
        let mut page = Page::default();
        let mut bytes = 0;
        let range = KeyRange::new(&request.key, &request.range_end);

        let flow = self.index.scan(range, at_rev, |entry| {
            if !reader.charge(1) {
                return ControlFlow::Break(Bytes::new());
            }
            let Some(version) = entry.live_at(at_rev) else { return ControlFlow::Continue(()) };
            if !page.records.is_empty() && (page.records.len() >= keys_max || bytes >= bytes_max) {
                return ControlFlow::Break(entry.key().into());
            }
            let record = reader.response_record(request, version, || entry.key());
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
            .map(|version| (version.revision(), version.is_tombstone, self.records.get(version).must_load()))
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

    fn reader<'a>(&'a self, budget: Option<&'a ReadBudget>) -> Reader<'a> {
        let Self { index, records, revision, compact_revision } = self;
        Reader { index, records, pending: &[], revision: *revision, compact_revision: *compact_revision, budget }
    }
}
