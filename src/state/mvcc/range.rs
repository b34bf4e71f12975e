//! Range requests on an index: etcd's rules for limits, sorting and filters. Called by `view`, and by `draft` for the
//! ranges inside a transaction.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::ops::ControlFlow;

use super::key_index::{KeyIndex, KeyRange, NEWEST};
use super::read_budget::{self, LOOKUP_STEPS, ReadBudget};
use crate::base::mutants::{Mutant, planted};
use crate::proto::Record;
use crate::proto::etcdserverpb as pb;
use crate::state::error::Error;
use pb::range_request::{SortOrder, SortTarget};

/// Records that are brought before it is looked again whether somebody still waits for them, and what that costs.
const PAGE_IN_BATCH: usize = 64;
const STEPS_PER_PAGE_IN: u64 = 10_000;

/// What a read sees.
#[derive(Clone, Copy, Debug)]
pub struct Reader<'a> {
    /// The keys.
    pub index: &'a KeyIndex,
    /// The newest revision.
    pub revision: i64,
    /// The compacted revision.
    pub compact_revision: i64,
    /// What the reads may cost, `None` whatever they cost. What is answered when it is spent is worth nothing.
    pub budget: Option<&'a ReadBudget>,
}

impl Reader<'_> {
    /// The revision for the index: [`NEWEST`] for `revision <= 0`.
    ///
    /// # Errors
    /// [`Error::Compacted`], [`Error::FutureRevision`].
    pub fn resolve_revision(&self, revision: i64) -> Result<i64, Error> {
        match revision {
            ..=0 => Ok(NEWEST),
            revision if revision > self.revision => Err(Error::FutureRevision),
            revision if revision < self.compact_revision => Err(Error::Compacted),
            revision if revision == self.revision || planted(Mutant::PageMoves) => Ok(NEWEST),
            revision => Ok(revision),
        }
    }

    /// Checks the revision of a range inside a transaction. Only 0 stands for the newest there: a negative one is
    /// taken as it is and lies before the compacted revision, which etcd has at -1 before the first compaction.
    ///
    /// # Errors
    /// As [`Reader::at`].
    pub fn check_txn_revision(&self, revision: i64) -> Result<(), Error> {
        let compacted = if self.compact_revision == 0 { -1 } else { self.compact_revision };
        if revision != 0 && revision < compacted {
            return Err(Error::Compacted);
        }
        self.resolve_revision(revision).map(drop)
    }

    /// Keys that answering a range request looks at, at most about; more where it is not worth finding out, and where they
    /// are sorted, which takes longer than to find them.
    pub fn estimate_keys_read(&self, request: &pb::RangeRequest) -> u64 {
        let range @ KeyRange::Span { .. } = KeyRange::new(&request.key, &request.range_end) else { return 1 };
        // Even the count of an older revision may take a walk.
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

    /// Answers a range request; the header is absent.
    ///
    /// # Errors
    /// As [`Reader::at`].
    pub fn range(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        let response = self.execute(request)?;
        if let Some(budget) = self.budget {
            budget.charge_records(response.kvs.len());
            if budget.may_block() && Record::may_be_paged_out() {
                // Whoever sends them may not wait.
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
        // 0 and less mean no limit.
        let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
        let order = SortOrder::try_from(request.sort_order).unwrap_or(SortOrder::None);
        let target = SortTarget::try_from(request.sort_target).unwrap_or(SortTarget::Key);
        if target == SortTarget::Key {
            let descending = order == SortOrder::Descend;
            (response.kvs, response.more) = self.collect_in_key_order(request, range, at_rev, count, limit, descending);
            return Ok(response);
        }
        // etcd takes the limit before it sorts when no order is named, though it then sorts all the same.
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

    /// Up to `limit` records from either end of the range, and whether more remain.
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

    /// Up to `fetch` records of the range in key order, values included.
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

    /// Whether the records of a range can be read at once. If not, and whoever asks may not wait for a disk, the budget is spent.
    pub fn check_residency(&self, range: KeyRange<'_>, at_rev: i64) -> bool {
        let Some(budget) = self.budget.filter(|budget| Record::may_be_paged_out() && !budget.may_block()) else {
            return true;
        };
        let is_resident = match range {
            KeyRange::One(key) => self.index.records_needed_to_read(key, at_rev).all(|record| record.is_resident()),
            // To ask for each takes longer than to let somebody else read them.
            KeyRange::Span { .. } => false,
        };
        if !is_resident {
            budget.exhaust();
        }
        is_resident
    }

    /// Takes steps from the budget; returns whether it goes on.
    pub fn charge(&self, steps: u64) -> bool {
        self.budget.is_none_or(|budget| budget.charge(steps))
    }

    /// Whether the budget has so many steps left; it is spent if not. They are taken as they are done.
    fn require_budget(&self, steps: usize) -> bool {
        self.budget.is_none_or(|budget| budget.remaining() >= steps as u64 || budget.charge(steps as u64))
    }
}

/// As many keys as can be looked at while so many are sorted, by so many bytes.
fn sort_cost(keys: u64, bytes: u64) -> u64 {
    if keys > 1 { read_budget::sort_steps(keys as usize, bytes as usize) } else { keys }
}

/// How many records to make room for: exact without filters, as few as possible with.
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

/// Sorts by anything but the key; what is equal stays in key order.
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
