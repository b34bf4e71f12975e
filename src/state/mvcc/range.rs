//! Executes range requests against the index, with etcd's rules for limits, sorting and filters.
//! Called by `view`, and by `write_txn` for ranges inside a transaction.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::ops::ControlFlow;

use pb::range_request::{SortOrder, SortTarget};

use super::key_index::{KeyIndex, KeyRange, NEWEST};
use super::read_budget::{self, LOOKUP_STEPS, ReadBudget};
use crate::proto::{Record, etcdserverpb as pb};
use crate::state::error::Error;

/// The records paged in between two cancellation checks, and the budget steps charged for such a
/// batch.
const PAGE_IN_BATCH: usize = 64;
const STEPS_PER_PAGE_IN: u64 = 10_000;

/// The state that a read runs against.
#[derive(Clone, Copy, Debug)]
pub struct Reader<'a> {
    /// The key index.
    pub index: &'a KeyIndex,
    /// The newest revision.
    pub revision: i64,
    /// The compacted revision.
    pub compact_revision: i64,
    /// Limits the cost of reads; `None` is unlimited. If the budget is exhausted, the result is
    /// incomplete and must be discarded.
    pub budget: Option<&'a ReadBudget>,
}

impl Reader<'_> {
    /// Validates a requested revision and returns the revision to read the index at. A
    /// `revision <= 0` means [`NEWEST`].
    ///
    /// # Errors
    /// [`Error::Compacted`] or [`Error::FutureRevision`].
    pub fn resolve_revision(&self, revision: i64) -> Result<i64, Error> {
        match revision {
            ..=0 => Ok(NEWEST),
            revision if revision > self.revision => Err(Error::FutureRevision),
            revision if revision < self.compact_revision => Err(Error::Compacted),
            revision if revision == self.revision => Ok(NEWEST),
            revision => Ok(revision),
        }
    }

    /// Validates the revision of a range inside a transaction, where only 0 means the latest. As in
    /// etcd, a negative revision is compared with the compacted revision, which is -1 before the
    /// first compaction.
    ///
    /// # Errors
    /// See [`Reader::resolve_revision`].
    pub fn check_txn_revision(&self, revision: i64) -> Result<(), Error> {
        let compacted = if self.compact_revision == 0 { -1 } else { self.compact_revision };
        if revision != 0 && revision < compacted {
            return Err(Error::Compacted);
        }
        self.resolve_revision(revision).map(drop)
    }

    /// Estimates an upper bound on the keys that a range request reads. Overestimates where a
    /// precise figure is expensive. Sorting counts as extra keys, because it costs more than the
    /// scan.
    pub fn estimate_keys_read(&self, request: &pb::RangeRequest) -> u64 {
        let range @ KeyRange::Span { .. } = KeyRange::new(&request.key, &request.range_end) else { return 1 };
        // At an older revision, even counting may need a scan.
        if request.revision > 0 && request.revision < self.revision {
            return u64::MAX;
        }
        let is_in_key_order = request.sort_target == SortTarget::Key as i32;
        match u64::try_from(request.limit) {
            _ if request.count_only => 1,
            Ok(limit @ 1..) if is_in_key_order && !has_filters(request) => limit.min(self.index.count(range, NEWEST)),
            _ if is_in_key_order => self.index.count(range, NEWEST),
            _ if request.sort_target == SortTarget::Value as i32 => {
                let (keys, bytes) = self.index.count_and_bytes(range);
                sort_cost(keys, bytes)
            }
            _ => sort_cost(self.index.count(range, NEWEST), 0),
        }
    }

    /// Executes a range request. The response has no header.
    ///
    /// # Errors
    /// See [`Reader::resolve_revision`].
    pub fn range(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        let response = self.execute(request)?;
        if let Some(budget) = self.budget {
            budget.charge_records(response.kvs.len());
            if budget.may_block() && Record::may_be_paged_out() {
                // Page the records in here, because the thread that sends the response must not
                // block.
                let mut batches = response.kvs.chunks(PAGE_IN_BATCH);
                batches.by_ref().take_while(|_| self.charge(STEPS_PER_PAGE_IN)).for_each(Record::page_in);
            }
        }
        Ok(response)
    }

    fn execute(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        let at_rev = self.resolve_revision(request.revision)?;
        let range = KeyRange::new(&request.key, &request.range_end);
        if !self.charge(LOOKUP_STEPS) {
            return Ok(pb::RangeResponse::default());
        }
        let is_count_only = request.count_only && matches!(range, KeyRange::Span { .. });
        if !is_count_only && !self.check_residency(range, at_rev) {
            return Ok(pb::RangeResponse::default());
        }
        if let KeyRange::One(key) = range {
            let found = self.index.get(key).and_then(|entry| entry.live_at(at_rev));
            let count = i64::from(found.is_some());
            let kvs = found.filter(|_| !request.count_only).filter(|record| matches_filters(request, record));
            let kvs = kvs.map(|record| response_record(record, request.keys_only)).into_iter().collect();
            return Ok(pb::RangeResponse { header: None, kvs, more: false, count });
        }
        if !self.charge(self.index.count_steps(at_rev, self.budget.map_or(0, ReadBudget::remaining))) {
            return Ok(pb::RangeResponse::default());
        }
        let count = self.index.count(range, at_rev);
        let mut response = pb::RangeResponse { header: None, kvs: Vec::new(), more: false, count: count as i64 };
        if request.count_only || count == 0 {
            return Ok(response);
        }
        // A limit of 0 or less means no limit.
        let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
        let order = SortOrder::try_from(request.sort_order).unwrap_or(SortOrder::None);
        let target = SortTarget::try_from(request.sort_target).unwrap_or(SortTarget::Key);
        if target == SortTarget::Key {
            let descending = order == SortOrder::Descend;
            (response.kvs, response.more) = self.collect_in_key_order(request, range, at_rev, count, limit, descending);
            return Ok(response);
        }
        // Without a sort order, etcd applies the limit first but still sorts afterwards.
        let fetch_limit =
            if order == SortOrder::None && !has_filters(request) { limit.saturating_add(1) } else { usize::MAX };
        let mut records = self.collect(request, range, at_rev, count, fetch_limit);
        let bytes = if target == SortTarget::Value { records.iter().map(|record| record.size()).sum() } else { 0 };
        if !self.charge(read_budget::sort_steps(records.len(), bytes)) {
            return Ok(response);
        }
        sort(&mut records, target, order == SortOrder::Descend);
        response.more = records.len() > limit;
        records.truncate(limit);
        if request.keys_only {
            records.iter_mut().for_each(|record| *record = record.without_value());
        }
        response.kvs = records;
        Ok(response)
    }

    /// Returns up to `limit` records from either end of the range, and whether more remain.
    fn collect_in_key_order(
        &self,
        request: &pb::RangeRequest,
        range: KeyRange<'_>,
        at_rev: i64,
        count: u64,
        limit: usize,
        descending: bool,
    ) -> (Vec<Record>, bool) {
        let capacity = initial_capacity(request, count, limit);
        if !self.require_budget(capacity) {
            return (Vec::new(), false);
        }
        let mut records = Vec::with_capacity(capacity);
        let filtered = has_filters(request);
        let visit = |entry: super::key_index::Entry<'_>| {
            if !self.charge(1) {
                return ControlFlow::Break(());
            }
            let Some(record) = entry.live_at(at_rev).filter(|record| !filtered || matches_filters(request, record))
            else {
                return ControlFlow::Continue(());
            };
            if records.len() == limit {
                return ControlFlow::Break(());
            }
            records.push(response_record(record, request.keys_only));
            // Without filters the count already says whether more remain.
            if !filtered && records.len() == limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        let flow = if descending {
            self.index.scan_reverse(range, at_rev, visit)
        } else {
            self.index.scan(range, at_rev, visit)
        };
        let more = if filtered { flow.is_break() } else { count > records.len() as u64 };
        (records, more)
    }

    /// Returns up to `fetch_limit` records in key order, including their values.
    fn collect(
        &self,
        request: &pb::RangeRequest,
        range: KeyRange<'_>,
        at_rev: i64,
        count: u64,
        fetch_limit: usize,
    ) -> Vec<Record> {
        let capacity = initial_capacity(request, count, fetch_limit);
        if !self.require_budget(capacity) {
            return Vec::new();
        }
        let mut records = Vec::with_capacity(capacity);
        let flow = self.index.scan(range, at_rev, |entry| {
            if !self.charge(1) {
                return ControlFlow::Break(());
            }
            records
                .extend(entry.live_at(at_rev).filter(|record| matches_filters(request, record)).map(Cow::into_owned));
            if records.len() >= fetch_limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        let is_exhausted = self.budget.is_some_and(ReadBudget::is_exhausted);
        debug_assert!(
            flow.is_continue() || records.len() == fetch_limit || is_exhausted,
            "only a limit or the budget stops the scan"
        );
        records
    }

    /// Returns true if the read may proceed. If it must not block and the records may be paged out,
    /// exhausts the budget and returns false.
    pub fn check_residency(&self, range: KeyRange<'_>, at_rev: i64) -> bool {
        let Some(budget) = self.budget.filter(|budget| Record::may_be_paged_out() && !budget.may_block()) else {
            return true;
        };
        let is_resident = match range {
            KeyRange::One(key) => self.index.records_needed_to_read(key, at_rev).all(|record| record.is_resident()),
            // Checking every record costs more than retrying the read on the blocking pool.
            KeyRange::Span { .. } => false,
        };
        if !is_resident {
            budget.exhaust();
        }
        is_resident
    }

    /// Charges `steps` to the budget. Returns false if it is exhausted.
    pub fn charge(&self, steps: u64) -> bool {
        self.budget.is_none_or(|budget| budget.charge(steps))
    }

    /// Returns true if the budget has `steps` left, and exhausts it otherwise. The steps are
    /// charged later, as the work is done.
    fn require_budget(&self, steps: usize) -> bool {
        self.budget.is_none_or(|budget| budget.remaining() >= steps as u64 || budget.charge(steps as u64))
    }
}

/// Returns the cost, in key reads, of sorting `keys` records by fields that total `bytes`.
fn sort_cost(keys: u64, bytes: u64) -> u64 {
    if keys > 1 { read_budget::sort_steps(keys as usize, bytes as usize) } else { keys }
}

/// Returns the number of records to allocate for: the exact number without filters, and 0 with
/// them.
fn initial_capacity(request: &pb::RangeRequest, count: u64, limit: usize) -> usize {
    if has_filters(request) { 0 } else { usize::try_from(count).unwrap_or(usize::MAX).min(limit) }
}

fn response_record(record: Cow<'_, Record>, keys_only: bool) -> Record {
    if keys_only { record.without_value() } else { record.into_owned() }
}

fn has_filters(request: &pb::RangeRequest) -> bool {
    request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
}

fn matches_filters(request: &pb::RangeRequest, record: &Record) -> bool {
    if !has_filters(request) {
        return true;
    }
    let fields = record.fields();
    let within = |value: i64, min: i64, max: i64| (min == 0 || value >= min) && (max == 0 || value <= max);
    within(fields.mod_revision, request.min_mod_revision, request.max_mod_revision)
        && within(fields.create_revision, request.min_create_revision, request.max_create_revision)
}

/// Sorts by a target other than the key. The sort is stable, so ties stay in key order.
fn sort(records: &mut [Record], target: SortTarget, descend: bool) {
    let directed = |order: Ordering| if descend { order.reverse() } else { order };
    let field: fn(&Record) -> i64 = match target {
        SortTarget::Key => return,
        SortTarget::Value => return records.sort_by(|a, b| directed(a.value().cmp(b.value()))),
        SortTarget::Version => Record::version,
        SortTarget::Create => Record::create_revision,
        SortTarget::Mod => Record::mod_revision,
    };
    records.sort_by(|a, b| directed(field(a).cmp(&field(b))));
}
