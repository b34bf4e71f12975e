//! Evaluates transaction comparisons, singly or as a batch. Called by `txn`.
//!
//! Evaluated singly, each comparison scans its range. A client can send thousands of comparisons
//! over the whole keyspace, and all writes wait for that transaction. [`evaluate_batch`] instead
//! visits each key once. It relies on two facts:
//!
//! - `<`, `>` and `==` hold for a range if they hold for its minimum and its maximum.
//! - `!=` holds for a range if no key in it equals the operand.
//!
//! The endpoints of all ranges split the keyspace into *intervals*. One scan finds each interval's
//! minimum and maximum, and each comparison then queries the intervals of its range.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{ControlFlow, Range};

use pb::compare::{CompareResult, CompareTarget, TargetUnion};

use super::key_index::{KeyRange, NEWEST};
use super::range::Reader;
use super::read_budget::compare_steps;
use crate::proto::{Fields, Record, etcdserverpb as pb};

/// All comparison targets.
const TARGETS: [CompareTarget; 5] =
    [CompareTarget::Version, CompareTarget::Create, CompareTarget::Mod, CompareTarget::Value, CompareTarget::Lease];

/// One side of a comparison. A given target always yields the same variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Operand<'a> {
    Number(i64),
    Value(&'a [u8]),
}

impl Operand<'_> {
    /// Truncates a value to `bytes_max` bytes. Numbers are unchanged.
    fn truncate(self, bytes_max: usize) -> Self {
        match self {
            Self::Number(_) => self,
            Self::Value(value) => Self::Value(&value[..value.len().min(bytes_max)]),
        }
    }
}

/// Returns true if the comparison holds for every key in its range. If the range has no keys,
/// compares against an all-zero record, except that a value comparison then always fails.
pub fn evaluate(reader: Reader<'_>, compare: &pb::Compare) -> bool {
    let mut has_keys = false;
    let range = KeyRange::new(&compare.key, &compare.range_end);
    if !reader.check_residency(range, NEWEST) {
        return false;
    }
    let flow = reader.index.scan(range, NEWEST, |entry| {
        let Some(record) = entry.live() else { return condition(reader.charge(1)) };
        has_keys = true;
        if !reader.charge(compare_steps(record.size().min(operand_bytes(compare)))) {
            return ControlFlow::Break(());
        }
        condition(accepts(compare, compare_record(compare, record)))
    });
    if has_keys { flow.is_continue() } else { evaluate_missing(compare) }
}

/// Returns the operand's length for a value comparison, and 0 for other targets.
pub fn operand_bytes(compare: &pb::Compare) -> usize {
    match &compare.target_union {
        Some(TargetUnion::Value(operand)) if compare.target == CompareTarget::Value as i32 => operand.len(),
        _ => 0,
    }
}

/// Estimates the read budget steps needed to compare every key in `range` with an operand of
/// `operand_bytes`.
pub fn estimate_steps(reader: Reader<'_>, range: KeyRange<'_>, operand_bytes: usize) -> u64 {
    let steps_per_key = compare_steps(operand_bytes);
    match range {
        KeyRange::One(_) => 1,
        KeyRange::Span { .. } if steps_per_key == 1 => reader.index.count(range, NEWEST),
        KeyRange::Span { .. } => {
            // A comparison reads no more than the stored value, however long the operand is.
            let (keys, bytes) = reader.index.count_and_bytes(range);
            keys.saturating_mul(steps_per_key).min(keys.saturating_add(compare_steps(bytes as usize)))
        }
    }
}

/// Returns the result of [`evaluate`] for each comparison, in order. The cost depends on the number
/// of keys in the union of the ranges, and hardly at all on the number of comparisons.
pub fn evaluate_batch(reader: Reader<'_>, compares: &[&pb::Compare]) -> Vec<bool> {
    let intervals = Intervals::new(compares);
    let summary = intervals.summarize(reader, compares);
    compares.iter().map(|compare| summary.evaluate(reader, &intervals, compare)).collect()
}

fn condition(should_continue: bool) -> ControlFlow<()> {
    if should_continue { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
}

fn evaluate_missing(compare: &pb::Compare) -> bool {
    compare.target != CompareTarget::Value as i32 && accepts(compare, compare_record(compare, &Record::default()))
}

/// Orders the record's target field relative to the comparison's operand.
fn compare_record(compare: &pb::Compare, record: &Record) -> Ordering {
    match CompareTarget::try_from(compare.target) {
        Ok(target) => record_operand(target, record, &record.fields()).cmp(&request_operand(target, compare)),
        Err(_) => Ordering::Equal,
    }
}

fn record_operand<'a>(target: CompareTarget, record: &'a Record, fields: &Fields) -> Operand<'a> {
    match target {
        CompareTarget::Version => Operand::Number(fields.version),
        CompareTarget::Create => Operand::Number(fields.create_revision),
        CompareTarget::Mod => Operand::Number(fields.mod_revision),
        CompareTarget::Lease => Operand::Number(fields.lease),
        CompareTarget::Value => Operand::Value(&record.as_bytes()[fields.value.clone()]),
    }
}

/// Returns the comparison's operand. An operand that is missing or does not match the target counts
/// as 0 or empty.
fn request_operand(target: CompareTarget, compare: &pb::Compare) -> Operand<'_> {
    match (target, &compare.target_union) {
        (CompareTarget::Value, Some(TargetUnion::Value(operand))) => Operand::Value(operand),
        (CompareTarget::Value, _) => Operand::Value(&[]),
        (CompareTarget::Version, Some(TargetUnion::Version(operand)))
        | (CompareTarget::Create, Some(TargetUnion::CreateRevision(operand)))
        | (CompareTarget::Mod, Some(TargetUnion::ModRevision(operand)))
        | (CompareTarget::Lease, Some(TargetUnion::Lease(operand))) => Operand::Number(*operand),
        _ => Operand::Number(0),
    }
}

fn accepts(compare: &pb::Compare, order: Ordering) -> bool {
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        Err(_) => true,
    }
}

/// Returns the comparison's key span, or `None` for a single key, which needs no scan.
fn span(compare: &pb::Compare) -> Option<(&[u8], Option<&[u8]>)> {
    match KeyRange::new(&compare.key, &compare.range_end) {
        KeyRange::One(_) => None,
        KeyRange::Span { start, end } => Some((start, end)),
    }
}

/// The keyspace, split at every span endpoint. Interval `i` is
/// `boundaries[i] <= key < boundaries[i + 1]`; the last interval is unbounded.
struct Intervals<'a> {
    boundaries: Vec<&'a [u8]>,
}

/// The per-interval results of scanning the keys.
struct ScanSummary<'a> {
    /// One tree per target. The tree is empty if no comparison uses that target.
    extremes: [MinMaxTree<'a>; TARGETS.len()],
    /// For each target and operand of a `!=` comparison, the sorted intervals in which some key
    /// equals the operand.
    equals: BTreeMap<(usize, Operand<'a>), Vec<usize>>,
}

/// A segment tree of each interval's minimum and maximum. The leaves are the second half of
/// `nodes`, and node `i` covers nodes `2 * i` and `2 * i + 1`.
#[derive(Default)]
struct MinMaxTree<'a> {
    nodes: Vec<Option<(Operand<'a>, Operand<'a>)>>,
}

impl<'a> Intervals<'a> {
    fn new(compares: &[&'a pb::Compare]) -> Self {
        let spans = compares.iter().filter_map(|compare| span(compare));
        let boundaries: BTreeSet<&[u8]> = spans.flat_map(|(start, end)| std::iter::once(start).chain(end)).collect();
        Self { boundaries: boundaries.into_iter().collect() }
    }

    /// Returns the intervals that make up a span. Both of its endpoints must be boundaries.
    fn indices(&self, (start, end): (&[u8], Option<&[u8]>)) -> Range<usize> {
        let index_of = |key: &[u8]| self.boundaries.partition_point(|boundary| *boundary < key);
        index_of(start)..end.map_or(self.boundaries.len(), index_of)
    }

    /// Returns the runs of consecutive intervals that at least one span covers.
    fn covered(&self, compares: &[&pb::Compare]) -> Vec<Range<usize>> {
        let mut spans: Vec<_> =
            compares.iter().filter_map(|compare| span(compare)).map(|span| self.indices(span)).collect();
        spans.retain(|intervals| !intervals.is_empty());
        spans.sort_unstable_by_key(|intervals| intervals.start);
        let mut runs: Vec<Range<usize>> = Vec::new();
        for intervals in spans {
            match runs.last_mut() {
                Some(run) if intervals.start <= run.end => run.end = run.end.max(intervals.end),
                _ => runs.push(intervals),
            }
        }
        runs
    }

    /// Scans every key in the covered intervals once.
    fn summarize<'b>(&self, reader: Reader<'b>, compares: &[&'b pb::Compare]) -> ScanSummary<'b> {
        let mut summary = ScanSummary { extremes: Default::default(), equals: BTreeMap::new() };
        for compare in compares.iter().filter(|compare| span(compare).is_some()) {
            let Some(target_index) = TARGETS.iter().position(|target| *target as i32 == compare.target) else {
                continue;
            };
            summary.extremes[target_index].nodes.resize(2 * self.boundaries.len(), None);
            if compare.result == CompareResult::NotEqual as i32 {
                summary.equals.entry((target_index, request_operand(TARGETS[target_index], compare))).or_default();
            }
        }
        // One byte beyond the longest operand is enough to order a value against every operand.
        let bytes_max = compares.iter().map(|compare| operand_bytes(compare)).max().unwrap_or(0) + 1;
        let used_targets: Vec<usize> =
            (0..TARGETS.len()).filter(|target_index| !summary.extremes[*target_index].nodes.is_empty()).collect();
        for run in self.covered(compares) {
            let mut interval = run.start;
            let range =
                KeyRange::Span { start: self.boundaries[run.start], end: self.boundaries.get(run.end).copied() };
            let flow = reader.index.scan(range, NEWEST, |entry| {
                let Some(record) = entry.live() else { return ControlFlow::Continue(()) };
                while self.boundaries.get(interval + 1).is_some_and(|boundary| *boundary <= entry.key()) {
                    interval += 1;
                }
                let fields = record.fields();
                for &target_index in &used_targets {
                    summary.observe(
                        target_index,
                        interval,
                        record_operand(TARGETS[target_index], record, &fields).truncate(bytes_max),
                    );
                }
                ControlFlow::<()>::Continue(())
            });
            debug_assert!(flow.is_continue(), "the scan never stops early");
        }
        summary.extremes.iter_mut().for_each(MinMaxTree::build);
        summary
    }
}

impl<'a> ScanSummary<'a> {
    fn observe(&mut self, target_index: usize, interval: usize, value: Operand<'a>) {
        let leaf = self.extremes[target_index].nodes.len() / 2 + interval;
        MinMaxTree::widen(&mut self.extremes[target_index].nodes[leaf], (value, value));
        if let Some(intervals) = self.equals.get_mut(&(target_index, value))
            && intervals.last() != Some(&interval)
        {
            intervals.push(interval);
        }
    }

    fn evaluate(&self, reader: Reader<'_>, intervals: &Intervals<'_>, compare: &pb::Compare) -> bool {
        let Some(span) = span(compare) else { return evaluate(reader, compare) };
        let Some(target_index) = TARGETS.iter().position(|target| *target as i32 == compare.target) else {
            // An unknown target gives the same result for every key.
            return evaluate_missing(compare);
        };
        let range = intervals.indices(span);
        let Some((min, max)) = self.extremes[target_index].query(range.clone()) else {
            return evaluate_missing(compare);
        };
        let operand = request_operand(TARGETS[target_index], compare);
        let has_equal = self.equals.get(&(target_index, operand)).is_some_and(|matching| {
            let first = matching.partition_point(|interval| *interval < range.start);
            matching.get(first).is_some_and(|interval| *interval < range.end)
        });
        accepts(compare, min.cmp(&operand))
            && accepts(compare, max.cmp(&operand))
            && (!has_equal || accepts(compare, Ordering::Equal))
    }
}

impl<'a> MinMaxTree<'a> {
    fn widen(node: &mut Option<(Operand<'a>, Operand<'a>)>, (min, max): (Operand<'a>, Operand<'a>)) {
        *node = Some(node.map_or((min, max), |(low, high)| (low.min(min), high.max(max))));
    }

    /// Computes the inner nodes from the leaves.
    fn build(&mut self) {
        for node in (2..self.nodes.len()).rev() {
            if let Some(extremes) = self.nodes[node] {
                Self::widen(&mut self.nodes[node / 2], extremes);
            }
        }
    }

    /// Returns the minimum and maximum over `intervals`, or `None` if they contain no keys.
    fn query(&self, intervals: Range<usize>) -> Option<(Operand<'a>, Operand<'a>)> {
        let leaves = self.nodes.len() / 2;
        let (mut low, mut high) = (intervals.start + leaves, intervals.end + leaves);
        let mut result = None;
        let mut add = |node: usize| {
            if let Some(extremes) = self.nodes[node] {
                Self::widen(&mut result, extremes);
            }
        };
        while low < high {
            if low % 2 == 1 {
                add(low);
                low += 1;
            }
            if high % 2 == 1 {
                high -= 1;
                add(high);
            }
            (low, high) = (low / 2, high / 2);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Command, Store};

    /// Builds a store with overwritten keys, a deleted key and leased keys.
    fn store() -> Store {
        let store = Store::new();
        let apply = |command| store.apply(&command).0.response.unwrap();
        apply(Command::LeaseGrant(pb::LeaseGrantRequest { id: 3, ttl: 60 }));
        for (key, value, lease) in [
            ("b", "x", 0),
            ("c", "", 3),
            ("e", "xy", 3),
            ("f", "x", 0),
            ("c", "y", 0),
            ("e", "z", 3),
            ("e", "x", 0),
            ("h", "x", 0),
        ] {
            apply(Command::Put(pb::PutRequest { key: key.into(), value: value.into(), lease, ..Default::default() }));
        }
        apply(Command::DeleteRange(pb::DeleteRangeRequest { key: "f".into(), ..Default::default() }));
        store
    }

    fn target_union_for(target: i32, operand: i64) -> Option<TargetUnion> {
        match target {
            0 => Some(TargetUnion::Version(operand)),
            1 => Some(TargetUnion::CreateRevision(operand)),
            2 => Some(TargetUnion::ModRevision(operand)),
            3 => Some(TargetUnion::Value(["", "x", "xy", "y", "z"][operand as usize % 5].into())),
            4 => Some(TargetUnion::Lease(operand)),
            _ => None,
        }
    }

    #[test]
    fn batch_evaluation_matches_single_evaluation() {
        let store = store();
        let keys = ["a", "b", "c", "d", "e", "f", "g", "h", "i"];
        let ends = keys.into_iter().chain(["", "\0"]);
        let ranges: Vec<_> = keys.into_iter().flat_map(|key| ends.clone().map(move |end| (key, end))).collect();
        let mut compares = Vec::new();
        for (key, range_end) in ranges {
            // 9 is neither a target nor a result.
            for (target, result) in
                [0, 1, 2, 3, 4, 9].into_iter().flat_map(|target| [0, 1, 2, 3, 9].map(|result| (target, result)))
            {
                compares.extend((0..10).map(|operand| pb::Compare {
                    result,
                    target,
                    key: key.into(),
                    range_end: range_end.into(),
                    target_union: target_union_for(target, operand),
                }));
            }
        }
        let data = store.data.read();
        let expected: Vec<bool> = compares.iter().map(|compare| evaluate(data.reader(), compare)).collect();
        assert!(
            expected.iter().filter(|holds| **holds).count() > 1000
                && expected.iter().filter(|holds| !**holds).count() > 1000
        );
        let all = evaluate_batch(data.reader(), &compares.iter().collect::<Vec<_>>());
        for ((compare, expected), batched) in compares.iter().zip(expected).zip(&all) {
            assert_eq!(expected, *batched, "{compare:?}");
        }
        // Different subsets produce different intervals.
        for subset in compares.chunks(7) {
            let subset: Vec<&pb::Compare> = subset.iter().collect();
            let expected: Vec<bool> = subset.iter().map(|compare| evaluate(data.reader(), compare)).collect();
            assert_eq!(evaluate_batch(data.reader(), &subset), expected, "{subset:?}");
        }
    }
}
