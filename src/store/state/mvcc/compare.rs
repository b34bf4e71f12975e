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

use kelson_base::proto::Version;
use kelson_base::proto::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};

use super::key_index::{KeyRange, NEWEST, Space};
use super::range::Reader;
use super::read_budget::compare_steps;

/// All comparison targets.
const TARGETS: [CompareTarget; 5] =
    [CompareTarget::Version, CompareTarget::Create, CompareTarget::Mod, CompareTarget::Value, CompareTarget::Lease];

/// Returns true if the comparison holds for every key in its range. If the range has no keys,
/// compares against an all-zero record, except that a value comparison then always fails.
pub(crate) fn evaluate(reader: Reader<'_>, compare: &pb::Compare) -> bool {
    let mut has_keys = false;
    let range = KeyRange::new(&compare.key, &compare.range_end);

    let flow = reader.index.scan(range, NEWEST, |entry| {
        let Some(version) = entry.live() else { return condition(reader.charge(1)) };
        has_keys = true;
        if !reader.charge(compare_steps((version.size as usize).min(operand_bytes(compare)))) {
            return ControlFlow::Break(());
        }
        let order = match compare.target == CompareTarget::Value as i32 {
            true => reader.load(version).map(|record| record.value().cmp(value_operand(compare))),
            false => Some(compare_number(compare, &version)),
        };
        condition(order.is_some_and(|order| accepts(compare, order)))
    });
    if has_keys { flow.is_continue() } else { evaluate_missing(compare) }
}

/// Returns the operand's length for a value comparison, and 0 for other targets.
pub(crate) fn operand_bytes(compare: &pb::Compare) -> usize {
    value_operand(compare).len()
}

/// Returns the operand of a value comparison. One that is missing or of another type counts as empty.
fn value_operand(compare: &pb::Compare) -> &[u8] {
    match &compare.target_union {
        Some(TargetUnion::Value(operand)) if compare.target == CompareTarget::Value as i32 => operand,
        _ => &[],
    }
}

/// Estimates the read budget steps needed to compare every key in `range` with an operand of
/// `operand_bytes`.
pub(crate) fn estimate_steps(reader: Reader<'_>, range: KeyRange<'_>, operand_bytes: usize) -> u64 {
    let steps_per_key = compare_steps(operand_bytes);
    match range {
        KeyRange::One(_) => 1,
        KeyRange::Span { .. } if steps_per_key == 1 => reader.index.count(range, NEWEST),
        KeyRange::Span { .. } => {
            // A comparison reads no more than the stored value, however long the operand is.
            let Space { keys, live_bytes: bytes, .. } = reader.index.space(range);
            keys.saturating_mul(steps_per_key).min(keys.saturating_add(compare_steps(bytes as usize)))
        }
    }
}

/// Returns the result of [`evaluate`] for each comparison, in order. The cost depends on the number
/// of keys in the union of the ranges, and hardly at all on the number of comparisons.
pub(crate) fn evaluate_batch(reader: Reader<'_>, compares: &[&pb::Compare]) -> Vec<bool> {
    let intervals = Intervals::new(compares);
    let summary = intervals.summarize(reader, compares);
    compares.iter().map(|compare| summary.evaluate(reader, &intervals, compare)).collect()
}

fn condition(should_continue: bool) -> ControlFlow<()> {
    if should_continue { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
}

fn evaluate_missing(compare: &pb::Compare) -> bool {
    compare.target != CompareTarget::Value as i32 && accepts(compare, compare_number(compare, &Version::default()))
}

/// Orders the version's target field, which is not the value, relative to the comparison's operand.
fn compare_number(compare: &pb::Compare, version: &Version) -> Ordering {
    CompareTarget::try_from(compare.target)
        .ok()
        .and_then(|target| Some(number(target, version)?.cmp(&number_operand(target, compare))))
        .unwrap_or(Ordering::Equal)
}

/// Returns the version's target field, or `None` for the value.
fn number(target: CompareTarget, version: &Version) -> Option<i64> {
    match target {
        CompareTarget::Version => Some(version.number),
        CompareTarget::Create => Some(version.create_revision),
        CompareTarget::Mod => Some(version.main),
        CompareTarget::Lease => Some(version.lease),
        CompareTarget::Value => None,
    }
}

/// Returns the comparison's operand. One that is missing or does not match the target counts as 0.
fn number_operand(target: CompareTarget, compare: &pb::Compare) -> i64 {
    match (target, &compare.target_union) {
        (CompareTarget::Version, Some(TargetUnion::Version(operand)))
        | (CompareTarget::Create, Some(TargetUnion::CreateRevision(operand)))
        | (CompareTarget::Mod, Some(TargetUnion::ModRevision(operand)))
        | (CompareTarget::Lease, Some(TargetUnion::Lease(operand))) => *operand,
        _ => 0,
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
    /// The distinct value operands, sorted.
    values: Vec<&'a [u8]>,
    /// One tree per target. The tree is empty if no comparison uses that target.
    extremes: [MinMaxTree; TARGETS.len()],
    /// For each target and operand of a `!=` comparison, the sorted intervals in which some key
    /// equals the operand.
    equals: BTreeMap<(usize, i64), Vec<usize>>,
}

/// A segment tree of each interval's minimum and maximum. The leaves are the second half of
/// `nodes`, and node `i` covers nodes `2 * i` and `2 * i + 1`.
#[derive(Default)]
struct MinMaxTree {
    nodes: Vec<Option<(i64, i64)>>,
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
        let values: BTreeSet<_> = compares.iter().map(|compare| value_operand(compare)).collect();
        let mut summary =
            ScanSummary { values: values.into_iter().collect(), extremes: Default::default(), equals: BTreeMap::new() };
        for compare in compares.iter().filter(|compare| span(compare).is_some()) {
            let Some(target_index) = TARGETS.iter().position(|target| *target as i32 == compare.target) else {
                continue;
            };
            summary.extremes[target_index].nodes.resize(2 * self.boundaries.len(), None);
            if compare.result == CompareResult::NotEqual as i32 {
                summary.equals.entry((target_index, summary.operand(TARGETS[target_index], compare))).or_default();
            }
        }

        let used_targets: Vec<usize> =
            (0..TARGETS.len()).filter(|target_index| !summary.extremes[*target_index].nodes.is_empty()).collect();
        for run in self.covered(compares) {
            let mut interval = run.start;
            let range =
                KeyRange::Span { start: self.boundaries[run.start], end: self.boundaries.get(run.end).copied() };
            let flow = reader.index.scan(range, NEWEST, |entry| {
                let Some(version) = entry.live() else { return ControlFlow::Continue(()) };
                while self.boundaries.get(interval + 1).is_some_and(|boundary| **boundary <= *entry.key()) {
                    interval += 1;
                }

                for &target_index in &used_targets {
                    let rank = || summary.rank(reader.records.locate(version).must_load().value());
                    summary.observe(
                        target_index,
                        interval,
                        number(TARGETS[target_index], &version).unwrap_or_else(rank),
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

impl ScanSummary<'_> {
    /// Maps a value to a number that has the same order relative to every operand, so that the scan
    /// keeps no value in memory.
    fn rank(&self, value: &[u8]) -> i64 {
        self.values.binary_search(&value).map_or_else(|next| 2 * next, |equal| 2 * equal + 1) as i64
    }

    fn operand(&self, target: CompareTarget, compare: &pb::Compare) -> i64 {
        if target == CompareTarget::Value { self.rank(value_operand(compare)) } else { number_operand(target, compare) }
    }

    fn observe(&mut self, target_index: usize, interval: usize, value: i64) {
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
        let operand = self.operand(TARGETS[target_index], compare);
        let has_equal = self.equals.get(&(target_index, operand)).is_some_and(|matching| {
            let first = matching.partition_point(|interval| *interval < range.start);
            matching.get(first).is_some_and(|interval| *interval < range.end)
        });
        accepts(compare, min.cmp(&operand))
            && accepts(compare, max.cmp(&operand))
            && (!has_equal || accepts(compare, Ordering::Equal))
    }
}

impl MinMaxTree {
    fn widen(node: &mut Option<(i64, i64)>, (min, max): (i64, i64)) {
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
    fn query(&self, intervals: Range<usize>) -> Option<(i64, i64)> {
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
