//! The comparisons of transactions: each for itself, and many at once. Called by `txn`.
//!
//! One after the other they take as many walks over their ranges, and a client may send thousands of comparisons with every
//! key there is, while whoever writes waits for the transaction. [`all_at_once`] looks at each key once, however many
//! comparisons name it: what holds for a range holds for its key with the least field and for the one with the greatest,
//! and unequal to something is what equals it nowhere. So the ranges' ends cut the keys into *pieces*, one walk finds for
//! each piece what is least and greatest in it, and a comparison asks the pieces of its range.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{ControlFlow, Range};

use super::key_index::{KeyRange, NEWEST};
use super::range::Reader;
use super::read_budget::compare_steps;
use crate::base::mutants::{Mutant, planted};
use crate::proto::etcdserverpb as pb;
use crate::proto::{Fields, Record};
use pb::compare::{CompareResult, CompareTarget, TargetUnion};

/// Every target of a comparison.
const TARGETS: [CompareTarget; 5] =
    [CompareTarget::Version, CompareTarget::Create, CompareTarget::Mod, CompareTarget::Value, CompareTarget::Lease];

/// What is compared. The same target always gives the same kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Compared<'a> {
    Number(i64),
    Value(&'a [u8]),
}

impl Compared<'_> {
    /// The same without what is behind so many bytes of a value.
    fn cut(self, bytes_max: usize) -> Self {
        match self {
            Self::Number(_) => self,
            Self::Value(value) => Self::Value(&value[..value.len().min(bytes_max)]),
        }
    }
}

/// Whether a comparison holds for every key it names; for none at all it is asked of a key of zeros, but a value never
/// compares then.
pub fn holds(reader: Reader<'_>, compare: &pb::Compare) -> bool {
    let mut any = false;
    let range = KeyRange::new(&compare.key, &compare.range_end);
    if !reader.reaches(range, NEWEST) {
        return false;
    }
    let end = reader.index.scan(range, NEWEST, |entry| {
        let Some(record) = entry.live() else { return goes_on(reader.afford(1)) };
        any = true;
        if !reader.afford(compare_steps(record.size().min(wanted_bytes(compare)))) {
            return ControlFlow::Break(());
        }
        goes_on(accepts(compare, order(compare, record)))
    });
    if any { end.is_continue() } else { holds_for_none(compare) }
}

/// How long the value is that something is compared with; all else is small.
pub fn wanted_bytes(compare: &pb::Compare) -> usize {
    match &compare.target_union {
        Some(TargetUnion::Value(wanted)) if compare.target == CompareTarget::Value as i32 => wanted.len(),
        _ => 0,
    }
}

/// Keys that are looked at in the time that it takes to compare all of a range with something so long.
pub fn looks(reader: Reader<'_>, range: KeyRange<'_>, wanted_bytes: usize) -> u64 {
    let each = compare_steps(wanted_bytes);
    match range {
        KeyRange::One(_) => 1,
        KeyRange::Span { .. } if each == 1 => reader.index.count(range, NEWEST),
        KeyRange::Span { .. } => {
            // Of a short value there is no more to compare than it has.
            let (keys, bytes) = reader.index.sum(range);
            keys.saturating_mul(each).min(keys.saturating_add(compare_steps(bytes as usize)))
        }
    }
}

/// As [`holds`] of each, in their order; what it costs grows with the keys that they name together, and hardly with how
/// many there are.
pub fn all_at_once(reader: Reader<'_>, compares: &[&pb::Compare]) -> Vec<bool> {
    let pieces = Pieces::new(compares);
    let found = pieces.look(reader, compares);
    compares.iter().map(|compare| found.holds(reader, &pieces, compare)).collect()
}

fn goes_on(goes_on: bool) -> ControlFlow<()> {
    if goes_on { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
}

fn holds_for_none(compare: &pb::Compare) -> bool {
    compare.target != CompareTarget::Value as i32 && accepts(compare, order(compare, &Record::default()))
}

/// How a key's field lies to what it is compared with.
fn order(compare: &pb::Compare, record: &Record) -> Ordering {
    match CompareTarget::try_from(compare.target) {
        Ok(target) => compared(target, record, &record.fields()).cmp(&wanted(target, compare)),
        Err(_) => Ordering::Equal,
    }
}

fn compared<'a>(target: CompareTarget, record: &'a Record, fields: &Fields) -> Compared<'a> {
    match target {
        CompareTarget::Version => Compared::Number(fields.version),
        CompareTarget::Create => Compared::Number(fields.create_revision),
        CompareTarget::Mod => Compared::Number(fields.mod_revision),
        CompareTarget::Lease => Compared::Number(fields.lease),
        CompareTarget::Value => Compared::Value(&record.as_bytes()[fields.value.clone()]),
    }
}

/// A value to compare with that is absent, or of another kind than the target, counts as 0 or empty.
fn wanted(target: CompareTarget, compare: &pb::Compare) -> Compared<'_> {
    match (target, &compare.target_union) {
        (CompareTarget::Value, Some(TargetUnion::Value(wanted))) => Compared::Value(wanted),
        (CompareTarget::Value, _) => Compared::Value(&[]),
        (CompareTarget::Version, Some(TargetUnion::Version(wanted)))
        | (CompareTarget::Create, Some(TargetUnion::CreateRevision(wanted)))
        | (CompareTarget::Mod, Some(TargetUnion::ModRevision(wanted)))
        | (CompareTarget::Lease, Some(TargetUnion::Lease(wanted))) => Compared::Number(*wanted),
        _ => Compared::Number(0),
    }
}

fn accepts(compare: &pb::Compare, order: Ordering) -> bool {
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt() || planted(Mutant::GreaterOrEqual) && order.is_eq(),
        Ok(CompareResult::Less) => order.is_lt(),
        Err(_) => true,
    }
}

/// A comparison's span of keys; `None` for a single key, which needs no walk.
fn span(compare: &pb::Compare) -> Option<(&[u8], Option<&[u8]>)> {
    match KeyRange::new(&compare.key, &compare.range_end) {
        KeyRange::One(_) => None,
        KeyRange::Span { start, end } => Some((start, end)),
    }
}

/// The keys, cut wherever a span begins or ends: piece `i` is `cuts[i] <= key < cuts[i + 1]`, the last one has no end.
struct Pieces<'a> {
    cuts: Vec<&'a [u8]>,
}

/// What a walk has found.
struct Found<'a> {
    /// By target, for those that are asked for; empty for others.
    extremes: [Extremes<'a>; TARGETS.len()],
    /// The pieces, in order, in which a key has just what some comparison wants to be unequal to.
    equals: BTreeMap<(usize, Compared<'a>), Vec<usize>>,
}

/// The least and the greatest value of each piece, as a tree over the pieces: leaves are the second half of the nodes, and
/// node `i` covers nodes `2 i` and `2 i + 1`.
#[derive(Default)]
struct Extremes<'a> {
    nodes: Vec<Option<(Compared<'a>, Compared<'a>)>>,
}

impl<'a> Pieces<'a> {
    fn new(compares: &[&'a pb::Compare]) -> Self {
        let spans = compares.iter().filter_map(|compare| span(compare));
        let cuts: BTreeSet<&[u8]> = spans.flat_map(|(start, end)| std::iter::once(start).chain(end)).collect();
        Self { cuts: cuts.into_iter().collect() }
    }

    /// The pieces of a span, both ends of which are cuts.
    fn of(&self, (start, end): (&[u8], Option<&[u8]>)) -> Range<usize> {
        let at = |key: &[u8]| self.cuts.partition_point(|cut| *cut < key);
        at(start)..end.map_or(self.cuts.len(), at)
    }

    /// Runs of pieces that some span covers.
    fn covered(&self, compares: &[&pb::Compare]) -> Vec<Range<usize>> {
        let mut spans: Vec<_> = compares.iter().filter_map(|compare| span(compare)).map(|span| self.of(span)).collect();
        spans.retain(|pieces| !pieces.is_empty());
        spans.sort_unstable_by_key(|pieces| pieces.start);
        let mut runs: Vec<Range<usize>> = Vec::new();
        for pieces in spans {
            match runs.last_mut() {
                Some(run) if pieces.start <= run.end => run.end = run.end.max(pieces.end),
                _ => runs.push(pieces),
            }
        }
        runs
    }

    /// Looks at every key of the covered pieces once.
    fn look<'b>(&self, reader: Reader<'b>, compares: &[&'b pb::Compare]) -> Found<'b> {
        let mut found = Found { extremes: Default::default(), equals: BTreeMap::new() };
        for compare in compares.iter().filter(|compare| span(compare).is_some()) {
            let Some(at) = TARGETS.iter().position(|target| *target as i32 == compare.target) else { continue };
            found.extremes[at].nodes.resize(2 * self.cuts.len(), None);
            if compare.result == CompareResult::NotEqual as i32 {
                found.equals.entry((at, wanted(TARGETS[at], compare))).or_default();
            }
        }
        // One byte more than the longest that values are compared with tells how they lie to each of these.
        let bytes_max = compares.iter().map(|compare| wanted_bytes(compare)).max().unwrap_or(0) + 1;
        let asked: Vec<usize> = (0..TARGETS.len()).filter(|at| !found.extremes[*at].nodes.is_empty()).collect();
        for run in self.covered(compares) {
            let mut piece = run.start;
            let range = KeyRange::Span { start: self.cuts[run.start], end: self.cuts.get(run.end).copied() };
            let whole = reader.index.scan(range, NEWEST, |entry| {
                let Some(record) = entry.live() else { return ControlFlow::Continue(()) };
                while self.cuts.get(piece + 1).is_some_and(|cut| *cut <= entry.key()) {
                    piece += 1;
                }
                let fields = record.fields();
                for &at in &asked {
                    found.note(at, piece, compared(TARGETS[at], record, &fields).cut(bytes_max));
                }
                ControlFlow::<()>::Continue(())
            });
            debug_assert!(whole.is_continue(), "nothing breaks the walk");
        }
        found.extremes.iter_mut().for_each(Extremes::grow);
        found
    }
}

impl<'a> Found<'a> {
    fn note(&mut self, at: usize, piece: usize, compared: Compared<'a>) {
        let leaf = self.extremes[at].nodes.len() / 2 + piece;
        Extremes::widen(&mut self.extremes[at].nodes[leaf], (compared, compared));
        if let Some(pieces) = self.equals.get_mut(&(at, compared))
            && pieces.last() != Some(&piece)
        {
            pieces.push(piece);
        }
    }

    fn holds(&self, reader: Reader<'_>, pieces: &Pieces<'_>, compare: &pb::Compare) -> bool {
        let Some(span) = span(compare) else { return holds(reader, compare) };
        let Some(at) = TARGETS.iter().position(|target| *target as i32 == compare.target) else {
            // It is the same for every key.
            return holds_for_none(compare);
        };
        let range = pieces.of(span);
        let Some((least, greatest)) = self.extremes[at].of(range.clone()) else { return holds_for_none(compare) };
        let wanted = wanted(TARGETS[at], compare);
        let equals = self.equals.get(&(at, wanted)).is_some_and(|found| {
            let first = found.partition_point(|piece| *piece < range.start);
            found.get(first).is_some_and(|piece| *piece < range.end)
        });
        accepts(compare, least.cmp(&wanted))
            && accepts(compare, greatest.cmp(&wanted))
            && (!equals || accepts(compare, Ordering::Equal))
    }
}

impl<'a> Extremes<'a> {
    fn widen(node: &mut Option<(Compared<'a>, Compared<'a>)>, (least, greatest): (Compared<'a>, Compared<'a>)) {
        *node = Some(node.map_or((least, greatest), |(low, high)| (low.min(least), high.max(greatest))));
    }

    /// Makes the nodes above the leaves.
    fn grow(&mut self) {
        for node in (2..self.nodes.len()).rev() {
            if let Some(extremes) = self.nodes[node] {
                Self::widen(&mut self.nodes[node / 2], extremes);
            }
        }
    }

    /// Those of a range of pieces; `None` when no key is there.
    fn of(&self, pieces: Range<usize>) -> Option<(Compared<'a>, Compared<'a>)> {
        let leaves = self.nodes.len() / 2;
        let (mut low, mut high) = (pieces.start + leaves, pieces.end + leaves);
        let mut found = None;
        let mut add = |node: usize| {
            if let Some(extremes) = self.nodes[node] {
                Self::widen(&mut found, extremes);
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
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Command, Store};

    /// Keys of several versions, one of them removed, some of one lease.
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

    fn wanted_of(target: i32, wanted: i64) -> Option<TargetUnion> {
        match target {
            0 => Some(TargetUnion::Version(wanted)),
            1 => Some(TargetUnion::CreateRevision(wanted)),
            2 => Some(TargetUnion::ModRevision(wanted)),
            3 => Some(TargetUnion::Value(["", "x", "xy", "y", "z"][wanted as usize % 5].into())),
            4 => Some(TargetUnion::Lease(wanted)),
            _ => None,
        }
    }

    #[test]
    fn many_comparisons_at_once_say_what_each_says_for_itself() {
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
                compares.extend((0..10).map(|wanted| pb::Compare {
                    result,
                    target,
                    key: key.into(),
                    range_end: range_end.into(),
                    target_union: wanted_of(target, wanted),
                }));
            }
        }
        let data = store.data.read();
        let each: Vec<bool> = compares.iter().map(|compare| holds(data.reader(), compare)).collect();
        assert!(
            each.iter().filter(|holds| **holds).count() > 1000 && each.iter().filter(|holds| !**holds).count() > 1000
        );
        let all = all_at_once(data.reader(), &compares.iter().collect::<Vec<_>>());
        for ((compare, each), at_once) in compares.iter().zip(each).zip(&all) {
            assert_eq!(each, *at_once, "{compare:?}");
        }
        // With others, the pieces are others.
        for some in compares.chunks(7) {
            let some: Vec<&pb::Compare> = some.iter().collect();
            let each: Vec<bool> = some.iter().map(|compare| holds(data.reader(), compare)).collect();
            assert_eq!(all_at_once(data.reader(), &some), each, "{some:?}");
        }
    }
}
