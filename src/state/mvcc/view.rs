//! Reads at a pinned state. A view never changes and takes no lock; called by `rpc`.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::event::Revision;
use super::hash::{self, HashKv};
use super::key_index::{KeyIndex, KeyRange, NEWEST};
use super::range::Reader;
use super::read_budget::ReadBudget;
use super::revision_iter::{RecordAccess, VersionedRecord};
use super::txn;
use super::write_txn::WriteTxn;
use crate::proto::Record;
use crate::proto::etcdserverpb as pb;
use crate::state::error::Error;

/// A slice of a range; see [`View::page`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Page {
    /// In key order.
    pub records: Vec<Record>,
    /// Where to go on; `None` at the end.
    pub next: Option<Bytes>,
}

/// The state as it was when the view was taken. It costs little to take, but while it lives the writer copies what it
/// changes: long reads take a view for each slice.
#[derive(Clone, Debug)]
pub struct View {
    pub(in crate::state) index: KeyIndex,
    pub(in crate::state) revision: i64,
    pub(in crate::state) compact_revision: i64,
}

impl View {
    /// The newest revision in the view.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The compacted revision when the view was taken; 0 when never compacted.
    pub fn compact_revision(&self) -> i64 {
        self.compact_revision
    }

    /// Answers a range request; the header is absent.
    ///
    /// # Errors
    /// [`Error::Compacted`], [`Error::FutureRevision`].
    pub fn range(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        self.reader(None).range(request)
    }

    /// The same within a budget: if that is spent then, the answer is worth nothing.
    ///
    /// # Errors
    /// As [`View::range`].
    pub fn range_with_budget(
        &self,
        request: &pb::RangeRequest,
        budget: &ReadBudget,
    ) -> Result<pb::RangeResponse, Error> {
        self.reader(Some(budget)).range(request)
    }

    /// Answers a transaction that only reads; what one would write is not kept.
    ///
    /// # Errors
    /// [`Error::Compacted`], [`Error::FutureRevision`].
    pub fn txn(&self, request: &pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        self.execute(request, None)
    }

    /// The same within a budget: if that is spent then, the answer is worth nothing.
    ///
    /// # Errors
    /// As [`View::txn`].
    pub fn txn_with_budget(&self, request: &pb::TxnRequest, budget: &ReadBudget) -> Result<pb::TxnResponse, Error> {
        self.execute(request, Some(budget))
    }

    fn execute(&self, request: &pb::TxnRequest, budget: Option<&ReadBudget>) -> Result<pb::TxnResponse, Error> {
        let mut index = self.index.clone();
        let write_txn = WriteTxn::new(&mut index, self.revision, self.compact_revision, None);
        txn::execute(&mut write_txn.with_budget(budget), request)
    }

    /// Number of keys in a range at the newest revision.
    pub fn count(&self, key: &[u8], range_end: &[u8]) -> i64 {
        self.index.count(KeyRange::new(key, range_end), NEWEST) as i64
    }

    /// Up to `keys_max` records and about `bytes_max` bytes (at least one record) of a request's range at its revision;
    /// its order, limit and filters are not looked at. If the budget is spent then, the page is worth nothing.
    ///
    /// # Errors
    /// [`Error::Compacted`], [`Error::FutureRevision`].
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
        if !reader.check_residency(range, at_rev) {
            return Ok(page);
        }
        let flow = self.index.scan(range, at_rev, |entry| {
            if !reader.charge(1) {
                return ControlFlow::Break(Bytes::new());
            }
            let Some(record) = entry.live_at(at_rev) else { return ControlFlow::Continue(()) };
            if !page.records.is_empty() && (page.records.len() >= keys_max || bytes >= bytes_max) {
                return ControlFlow::Break(Bytes::copy_from_slice(entry.key()));
            }
            let record = if request.keys_only { record.without_value() } else { record.into_owned() };
            bytes += record.size();
            page.records.push(record);
            ControlFlow::Continue(())
        });
        page.next = flow.break_value();
        if Record::may_be_paged_out() && budget.is_none_or(ReadBudget::may_block) {
            // Whoever sends them may not wait.
            Record::page_in(&page.records);
        }
        Ok(page)
    }

    /// Every record that is kept, tombstones included, in revision order: what a snapshot holds. Independent of how far
    /// physical compaction has come. It takes 19 MB of memory, or 2.3 bytes for each if that is more.
    pub fn iter_by_revision(&self, access: RecordAccess) -> impl Iterator<Item = VersionedRecord<'_>> {
        hash::retained_versions(&self.index, self.compact_revision, self.revision, access)
    }

    /// The same all at once, at 40 bytes each: for tests, which compare them.
    pub fn records(&self) -> Vec<(Revision, bool, Record)> {
        self.iter_by_revision(RecordAccess::Sizes)
            .map(|(revision, tombstone, record)| (revision, tombstone, record.into_owned()))
            .collect()
    }

    /// Hashes what is kept up to `revision` (0 = the view's newest), as etcd does.
    ///
    /// # Errors
    /// [`Error::Compacted`], [`Error::FutureRevision`].
    pub fn hash_kv(&self, revision: i64) -> Result<HashKv, Error> {
        self.hash(revision, hash::hash_kv)
    }

    /// The hash that etcd remembers of a compaction to `revision`, in a view from before it.
    ///
    /// # Errors
    /// As [`View::hash_kv`].
    pub fn hash_before_compaction(&self, revision: i64) -> Result<HashKv, Error> {
        self.hash(revision, hash::hash_before_compaction)
    }

    fn hash(&self, revision: i64, hash: fn(&KeyIndex, i64, i64) -> u32) -> Result<HashKv, Error> {
        // Before a negative revision, which etcd takes as it is, there is nothing to hash.
        let at_rev =
            if revision < 0 { revision } else { self.reader(None).resolve_revision(revision)?.min(self.revision) };
        // etcd's is -1 before the first compaction.
        let compact_revision = if self.compact_revision == 0 { -1 } else { self.compact_revision };
        Ok(HashKv { hash: hash(&self.index, self.compact_revision, at_rev), compact_revision, revision: at_rev })
    }

    fn reader<'a>(&'a self, budget: Option<&'a ReadBudget>) -> Reader<'a> {
        let Self { index, revision, compact_revision } = self;
        Reader { index, revision: *revision, compact_revision: *compact_revision, budget }
    }
}
