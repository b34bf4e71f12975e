//! Executes range requests against the index, with etcd's rules for limits, sorting and filters.
//! Called by `view`, and by `write_txn` for ranges inside a transaction.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use pb::range_request::{SortOrder, SortTarget};

use super::key_index::Entry;
use super::key_index::{KeyIndex, KeyRange, NEWEST};
use super::read_budget::{self, LOOKUP_STEPS, ReadBudget};
use super::records::Records;
use crate::base::tunable::Tunable;
use crate::proto::Version;
use crate::proto::{Record, etcdserverpb as pb};
use crate::state::Change;
use crate::state::error::Error;

/// Budget steps for reading a record from a cached file: a fixed part, and one per so many bytes.
const LOAD_STEPS: u64 = 64;
const LOADED_BYTES_PER_STEP: u64 = 32;
/// A sort by value holds this much of the values' beginnings, and reads values again to break ties.
const SORTED_PREFIX_BYTES: Tunable<usize> = Tunable::new(16 << 20, 8);

/// The state that a read runs against.
#[derive(Clone, Copy, Debug)]
pub struct Reader<'a> {
    /// The key index.
    pub index: &'a KeyIndex,
    /// The records of published revisions.
    pub records: &'a Records,
    /// The changes of revision `revision`, while a transaction is still making them.
    pub pending: &'a [Change],
    /// The newest revision.
    pub revision: i64,
    /// The compacted revision.
    pub compact_revision: i64,
    /// Limits the cost of reads; `None` is unlimited. If the budget is exhausted, the result is
    /// incomplete and must be discarded.
    pub budget: Option<&'a ReadBudget>,
}

impl<'a> Reader<'a> {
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
        }
        Ok(response)
    }

    fn execute(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        let at_rev = self.resolve_revision(request.revision)?;
        let range = KeyRange::new(&request.key, &request.range_end);
        if !self.charge(LOOKUP_STEPS) {
            return Ok(pb::RangeResponse::default());
        }

        if let KeyRange::One(key) = range {
            let found = self.index.get(key).and_then(|entry| entry.live_at(at_rev));
            let count = i64::from(found.is_some());
            let kvs = found.filter(|_| !request.count_only).filter(|version| matches_filters(request, version));
            let kvs = kvs.map(|version| self.response_record(request, version, || key.to_vec())).into_iter().collect();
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
        let mut found = self.collect(request, range, at_rev, count, fetch_limit);
        let bytes =
            if target == SortTarget::Value { found.iter().map(|(_, version)| version.size as usize).sum() } else { 0 };
        if !self.charge(read_budget::sort_steps(found.len(), bytes)) {
            return Ok(response);
        }
        self.sort(&mut found, target, order == SortOrder::Descend);
        response.more = found.len() > limit;
        response.kvs = found
            .iter()
            .take(limit)
            .map(|(entry, version)| self.response_record(request, *version, || entry.key()))
            .collect();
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
        let visit = |entry: Entry<'_>| {
            if !self.charge(1) {
                return ControlFlow::Break(());
            }
            let Some(version) = entry.live_at(at_rev).filter(|version| !filtered || matches_filters(request, version))
            else {
                return ControlFlow::Continue(());
            };
            if records.len() == limit {
                return ControlFlow::Break(());
            }
            records.push(self.response_record(request, version, || entry.key()));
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

    /// Returns up to `fetch_limit` versions in key order.
    fn collect(
        &self,
        request: &pb::RangeRequest,
        range: KeyRange<'_>,
        at_rev: i64,
        count: u64,
        fetch_limit: usize,
    ) -> Vec<(Entry<'a>, Version)> {
        let capacity = initial_capacity(request, count, fetch_limit);
        if !self.require_budget(capacity) {
            return Vec::new();
        }
        let mut records = Vec::with_capacity(capacity);
        let flow = self.index.scan(range, at_rev, |entry| {
            if !self.charge(1) {
                return ControlFlow::Break(());
            }
            records.extend(
                entry
                    .live_at(at_rev)
                    .filter(|version| matches_filters(request, version))
                    .map(|version| (entry, version)),
            );
            if records.len() >= fetch_limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        let is_exhausted = self.budget.is_some_and(ReadBudget::is_exhausted);
        debug_assert!(
            flow.is_continue() || records.len() == fetch_limit || is_exhausted,
            "only a limit or the budget stops the scan"
        );
        records
    }

    /// Returns the record of a version in the index. Reads no file, so it may be [stored](Record::stored).
    pub fn record(&self, version: Version) -> Record {
        match self.pending.get(version.sub as usize).filter(|_| version.main == self.revision) {
            Some(change) => change.record.clone(),
            None => self.records.get(version),
        }
    }

    /// Returns the record of a version as `request` wants it. With `keys_only`, that is from the index.
    pub fn response_record(
        &self,
        request: &pb::RangeRequest,
        version: Version,
        key: impl FnOnce() -> Vec<u8>,
    ) -> Record {
        if request.keys_only { version.without_value(&key()) } else { self.record(version) }
    }

    /// Returns the record of a version on the heap, or `None` if the budget is exhausted. A wait for
    /// the disk exhausts a budget that must not block.
    pub fn load(&self, version: Version) -> Option<Record> {
        let record = self.record(version);
        if record.is_stored() && !self.charge(LOAD_STEPS + u64::from(version.size) / LOADED_BYTES_PER_STEP) {
            return None;
        }
        let Some(budget) = self.budget.filter(|budget| !budget.may_block()) else { return Some(record.must_load()) };
        let loaded = record.try_load();
        if loaded.is_none() {
            budget.exhaust();
        }
        loaded
    }

    /// Sorts by a target other than the key. The sort is stable, so ties stay in key order.
    fn sort(&self, found: &mut Vec<(Entry<'a>, Version)>, target: SortTarget, descend: bool) {
        let directed = |order: Ordering| if descend { order.reverse() } else { order };
        let field: fn(&Version) -> i64 = match target {
            SortTarget::Key => return,
            SortTarget::Value => return self.sort_by_value(found, directed),
            SortTarget::Version => |version| version.number,
            SortTarget::Create => |version| version.create_revision,
            SortTarget::Mod => |version| version.main,
        };
        found.sort_by(|(_, a), (_, b)| directed(field(a).cmp(&field(b))));
    }

    fn sort_by_value(&self, found: &mut Vec<(Entry<'a>, Version)>, directed: impl Fn(Ordering) -> Ordering) {
        if found.len() < 2 {
            return;
        }
        let prefix_bytes = SORTED_PREFIX_BYTES.get() / found.len();
        let with_prefix = |(entry, version)| {
            let record = self.load(version)?;
            Some((record.value()[..prefix_bytes.min(record.value().len())].to_vec(), entry, version))
        };
        let Some(mut items) = found.drain(..).map(with_prefix).collect::<Option<Vec<_>>>() else { return };
        let load = |version: &Version| self.record(*version).must_load();
        items.sort_by(|(prefix, _, a), (other, _, b)| match prefix.cmp(other) {
            Ordering::Equal if prefix.len() == prefix_bytes => directed(load(a).value().cmp(load(b).value())),
            order => directed(order),
        });
        found.extend(items.into_iter().map(|(_, entry, version)| (entry, version)));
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

fn has_filters(request: &pb::RangeRequest) -> bool {
    request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
}

fn matches_filters(request: &pb::RangeRequest, version: &Version) -> bool {
    let within = |value: i64, min: i64, max: i64| (min == 0 || value >= min) && (max == 0 || value <= max);
    within(version.main, request.min_mod_revision, request.max_mod_revision)
        && within(version.create_revision, request.min_create_revision, request.max_create_revision)
}
