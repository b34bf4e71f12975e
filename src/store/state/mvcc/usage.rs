//! Finds the keys and prefixes that take the space and the writes. Every report of usage comes from
//! [`View::usage`].
//!
//! The index knows the size of any range, so no report reads all keys. Lay the keys out in order,
//! each as long as its size. Whatever holds a hundredth of the total then covers one of a hundred
//! evenly spaced points, so only the keys at those points and their prefixes can matter. The same
//! holds for history and for recent writes.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::{ControlFlow, Range};

use kelson_base::proto::{Record, Revision, prefix_end};

use super::key_index::{Entry, KeyRange, Space};
use super::view::View;
use crate::state::auth::RangeSet;

/// The number of points per measure. [`Grouping::Causes`] reports shares down to one in this many.
const POINTS: u64 = 100;
/// The threshold of [`Grouping::Causes`] rises up to this share, until the rows are few enough.
const SHARE_MIN_MAX: f64 = 0.5;
/// Deeper path segments do not start a prefix of their own.
const SEGMENTS_MAX: usize = 16;
/// A longer prefix or key has no row of its own. That bounds the memory of a report.
const NAME_BYTES_MAX: usize = 4096;
/// While listing groups, one first segment may take this fraction of the visits.
const VISITS_PER_SEGMENT_DIVISOR: usize = 8;

/// How keys are grouped into rows. Path segments are counted after the query's prefix.
#[derive(Clone, Copy, Debug)]
pub enum Grouping {
    /// The most specific keys and prefixes with a notable share of the size, history or writes.
    Causes,
    /// By this many segments. A key that has no more segments is a row of its own.
    Depth(usize),
    /// By this many segments, but never by the last one of a key.
    Directories(usize),
}

/// What to report.
#[derive(Clone, Copy, Debug)]
pub struct Query<'a> {
    /// Only keys with this prefix count.
    pub prefix: &'a [u8],
    /// Only these keys count, unless it is `None`.
    pub readable: Option<&'a RangeSet>,
    /// How keys are grouped.
    pub grouping: Grouping,
    /// The writes after this revision are counted, as far as they have not been compacted.
    pub after_revision: i64,
    /// The most rows. Those with the largest share of the size, history or writes are kept.
    pub rows_max: usize,
    /// With a fixed depth, the most steps spent on finding small groups.
    pub visits_max: usize,
}

/// The space and the recent writes of a set of keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The space that the keys take.
    pub space: Space,
    /// The number of puts and deletions.
    pub writes: u64,
    /// The size of their records.
    pub written_bytes: u64,
}

/// A key or a prefix. A prefix sorts before everything under it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name {
    /// The key, or the prefix with its final slash.
    pub bytes: Vec<u8>,
    /// True for a single key.
    pub is_key: bool,
}

/// The answer to a [`Query`].
#[derive(Clone, Debug)]
pub struct Breakdown {
    /// The usage of all keys that count.
    pub total: Usage,
    /// The usage of each name, without that of the names under it.
    pub rows: BTreeMap<Name, Usage>,
    /// The usage that no row has.
    pub other: Usage,
    prefix_len: usize,
}

impl Usage {
    fn plus(self, other: Self) -> Self {
        let (writes, written_bytes) = (self.writes + other.writes, self.written_bytes + other.written_bytes);
        Self { space: self.space + other.space, writes, written_bytes }
    }

    fn minus(self, other: Self) -> Self {
        let (writes, written_bytes) = (self.writes - other.writes, self.written_bytes - other.written_bytes);
        Self { space: self.space - other.space, writes, written_bytes }
    }

    /// Returns the largest of its shares of the size, the history and the writes.
    fn share_of(&self, total: &Self) -> f64 {
        let share = |part: u64, whole: u64| part as f64 / whole.max(1) as f64;
        share(self.space.bytes(), total.space.bytes())
            .max(share(self.space.history_bytes, total.space.history_bytes))
            .max(share(self.writes, total.writes))
    }
}

impl Name {
    fn contains(&self, other: &Self) -> bool {
        !self.is_key && other.bytes.starts_with(&self.bytes)
    }

    /// Returns the first key after all that it covers.
    fn end(&self) -> Option<Vec<u8>> {
        if self.is_key { Some([&self.bytes[..], &[0]].concat()) } else { prefix_end(&self.bytes) }
    }
}

impl Breakdown {
    /// Returns the row that counts `key`.
    pub fn row_of(&self, key: &[u8]) -> Option<&Name> {
        names_of(key, self.prefix_len).rev().find_map(|name| Some(self.rows.get_key_value(&name)?.0))
    }
}

impl Query<'_> {
    /// Returns the names under which `key` may be counted, the most specific last.
    fn names(&self, key: &[u8]) -> Vec<Name> {
        let names = names_of(key, self.prefix.len());
        match self.grouping {
            Grouping::Causes => names.collect(),
            Grouping::Depth(depth) => names.take(depth).collect(),
            Grouping::Directories(depth) => names.take(depth).filter(|name| !name.is_key).collect(),
        }
    }

    /// Returns the parts of a range that count.
    fn spans<'a>(&'a self, start: &'a [u8], end: Option<&'a [u8]>) -> Vec<(&'a [u8], Option<&'a [u8]>)> {
        let Some(readable) = self.readable.map(RangeSet::spans) else { return vec![(start, end)] };
        let first = readable.partition_point(|(_, until)| until.as_ref().is_some_and(|until| **until <= *start));
        let overlapping = readable[first..].iter().take_while(|(from, _)| end.is_none_or(|end| **from < *end));
        overlapping.map(|(from, until)| (start.max(from), end.into_iter().chain(until.as_deref()).min())).collect()
    }
}

/// Iterates over the prefixes of `key` that end with a slash after offset `from`, and then over the
/// key itself. A leading slash ends no segment.
fn names_of(key: &[u8], from: usize) -> impl DoubleEndedIterator<Item = Name> {
    let slashes = (from.max(1)..key.len().min(NAME_BYTES_MAX)).filter(|pos| key[*pos] == b'/').take(SEGMENTS_MAX);
    let prefixes: Vec<_> = slashes.map(|pos| (pos + 1, false)).collect();
    let names = prefixes.into_iter().chain((key.len() <= NAME_BYTES_MAX).then_some((key.len(), true)));
    names.map(|(len, is_key)| Name { bytes: key[..len].to_vec(), is_key })
}

/// Returns the points that divide `total` evenly.
fn points(total: u64) -> impl Iterator<Item = u64> {
    (0..total).step_by(usize::try_from(total / POINTS).unwrap_or(usize::MAX).max(1))
}

/// Gives each name that `keep` accepts its usage without that of the accepted names under it.
/// Also returns the sum of those rows.
fn attribute(all: &BTreeMap<Name, Usage>, keep: impl Fn(&Name, &Usage) -> bool) -> (BTreeMap<Name, Usage>, Usage) {
    let mut rows = BTreeMap::new();
    // The accepted names with no accepted prefix so far. Those under a prefix are at the end.
    let mut outermost: Vec<(&Name, Usage)> = Vec::new();
    for (name, whole) in all.iter().rev() {
        let first = outermost.partition_point(|(other, _)| !name.contains(other));
        let own = outermost[first..].iter().fold(*whole, |own, (_, part)| own.minus(*part));
        if keep(name, &own) {
            rows.insert(name.clone(), own);
            outermost.truncate(first);
            outermost.push((name, *whole));
        }
    }
    (rows, outermost.iter().fold(Usage::default(), |sum, (_, part)| sum.plus(*part)))
}

impl View {
    /// Breaks the usage down by key and prefix. The time depends on the number of rows and of recent
    /// writes, and hardly on the number of keys.
    pub fn usage(&self, query: &Query<'_>) -> Breakdown {
        let root = Name { bytes: query.prefix.to_vec(), is_key: false };
        let total = self.measure(query, &root);
        let end = root.end();
        let spans = query.spans(query.prefix, end.as_deref());
        let mut all = BTreeMap::new();
        let mut add = |entry: Entry<'_>| {
            for name in query.names(&entry.key()) {
                all.entry(name).or_insert_with_key(|name| self.measure(query, name));
            }
        };
        for weight in [Space::bytes, |space: &Space| space.history_bytes] {
            self.sample_space(&spans, weight(&total.space), weight, &mut add);
        }
        self.sample_writes(query, &spans, total.writes, &mut add);
        self.list_groups(query, &spans, &mut add);
        let with_share = |share_min: f64| Vec::from_iter(attribute(&all, |_, own| own.share_of(&total) >= share_min).0);
        let mut notable = match query.grouping {
            // A higher threshold merges many small rows into their prefix, which cutting would lose.
            Grouping::Causes => {
                let thresholds = std::iter::successors(Some(1.0 / POINTS as f64), |share| Some(share * 1.25));
                let mut fitting = thresholds.take_while(|share| *share < SHARE_MIN_MAX).map(with_share);
                fitting.find(|rows| rows.len() <= query.rows_max).unwrap_or_else(|| with_share(SHARE_MIN_MAX))
            }
            Grouping::Depth(_) | Grouping::Directories(_) => with_share(f64::MIN_POSITIVE),
        };
        notable.sort_by(|(_, a), (_, b)| b.share_of(&total).total_cmp(&a.share_of(&total)));
        notable.truncate(query.rows_max);
        let notable = BTreeMap::from_iter(notable);
        let (rows, shown) = attribute(&all, |name, _| notable.contains_key(name));
        Breakdown { total, rows, other: total.minus(shown), prefix_len: query.prefix.len() }
    }

    /// Returns the newest record of the live key that was written last among those of a row, if it
    /// can be read. Blocks.
    pub fn last_record(&self, query: &Query<'_>, breakdown: &Breakdown, name: &Name) -> Option<Record> {
        let end = name.end();
        let is_in_row = |entry: Entry<'_>| entry.is_live() && breakdown.row_of(&entry.key()) == Some(name);
        let spans = query.spans(&name.bytes, end.as_deref()).into_iter();
        let entries =
            spans.filter_map(|(start, end)| self.index.last_changed(KeyRange::Span { start, end }, is_in_row));
        let version = entries.max_by_key(|entry| entry.newest_revision())?.live()?;
        self.records.locate(version).load().ok()
    }

    fn measure(&self, query: &Query<'_>, name: &Name) -> Usage {
        let (end, mut usage) = (name.end(), Usage::default());
        let spans = query.spans(&name.bytes, end.as_deref());
        usage.space = spans.iter().map(|&(start, end)| self.index.space(KeyRange::Span { start, end })).sum();
        self.for_each_changed(query, &spans, |entry, revisions| {
            for version in entry.versions_in(revisions) {
                usage.writes += 1;
                usage.written_bytes += u64::from(version.size);
            }
        });
        usage
    }

    /// Visits the entries that may have writes to count, with the revisions that count.
    fn for_each_changed(
        &self,
        query: &Query<'_>,
        spans: &[(&[u8], Option<&[u8]>)],
        mut visit: impl FnMut(Entry<'_>, Range<Revision>),
    ) {
        let [first, last] = [query.after_revision + 1, i64::MAX].map(|main| Revision { main, sub: 0 });
        for &(start, end) in spans {
            let ControlFlow::<Infallible>::Continue(()) =
                self.index.scan_changed(KeyRange::Span { start, end }, first.main, |entry| {
                    visit(entry, first..last);
                    ControlFlow::Continue(())
                });
        }
    }

    /// Visits the keys at evenly spaced points of `total`, the weight of all `spans`.
    fn sample_space(
        &self,
        spans: &[(&[u8], Option<&[u8]>)],
        total: u64,
        weight: fn(&Space) -> u64,
        mut visit: impl FnMut(Entry<'_>),
    ) {
        let (mut points, mut before) = (points(total).peekable(), 0);
        for &(start, end) in spans {
            let after = before + weight(&self.index.space(KeyRange::Span { start, end }));
            while let Some(point) = points.next_if(|point| *point < after) {
                self.index.entry_at(start, point - before, weight).into_iter().for_each(&mut visit);
            }
            before = after;
        }
    }

    /// Visits the keys at evenly spaced points of the `total` writes.
    fn sample_writes(
        &self,
        query: &Query<'_>,
        spans: &[(&[u8], Option<&[u8]>)],
        total: u64,
        mut visit: impl FnMut(Entry<'_>),
    ) {
        let (mut points, mut writes) = (points(total).peekable(), 0);
        self.for_each_changed(query, spans, |entry, revisions| {
            writes += entry.revisions_in(revisions).count() as u64;
            while points.next_if(|point| *point < writes).is_some() {
                visit(entry);
            }
        });
    }

    /// With a fixed depth, visits one key of each group in key order, until the query's visits are used up.
    fn list_groups(&self, query: &Query<'_>, spans: &[(&[u8], Option<&[u8]>)], mut visit: impl FnMut(Entry<'_>)) {
        let (Grouping::Depth(depth) | Grouping::Directories(depth)) = query.grouping else { return };
        let (mut visits, mut segment, mut segment_visits) = (0, None, 0);
        for &(start, end) in spans {
            let mut next = Some(start.to_vec());
            while let Some(start) = next.filter(|_| visits < query.visits_max)
                && let Some(entry) = self.index.scan_first(KeyRange::Span { start: &start, end })
            {
                visit(entry);
                let key = Name { bytes: entry.key(), is_key: true };
                let names = query.names(&key.bytes);
                if segment.as_ref() != names.first() {
                    (segment, segment_visits) = (names.first().cloned(), 0);
                }
                (visits, segment_visits) = (visits + 1, segment_visits + 1);
                let skipped = match segment_visits > query.visits_max / VISITS_PER_SEGMENT_DIVISOR {
                    true => names.first(),
                    false => names.get(depth.wrapping_sub(1)),
                };
                next = skipped.unwrap_or(&key).end();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kelson_base::proto::etcdserverpb as pb;

    use super::*;
    use crate::state::{Command, Store};

    const ALL: Query<'_> = Query {
        prefix: b"",
        readable: None,
        grouping: Grouping::Causes,
        after_revision: 0,
        rows_max: 20,
        visits_max: 64,
    };

    fn put(store: &Store, key: &str, value_bytes: usize) {
        let request =
            pb::PutRequest { key: key.to_owned().into(), value: vec![0; value_bytes].into(), ..Default::default() };
        store.apply(&Command::Put(request)).0.response.unwrap();
    }

    /// Returns each row's name, keys and writes, after checking that the parts add up.
    fn rows(store: &Store, query: Query<'_>) -> Vec<String> {
        let Breakdown { total, rows, other, .. } = store.view().usage(&query);
        assert_eq!(rows.values().fold(other, |sum, row| sum.plus(*row)), total);
        let row = |(name, usage): (&Name, &Usage)| {
            let (key, star) = (String::from_utf8_lossy(&name.bytes), if name.is_key { "" } else { "*" });
            format!("{key}{star} {} {}", usage.space.keys, usage.writes)
        };
        rows.iter().map(row).collect()
    }

    #[test]
    fn causes_are_the_most_specific_names() {
        let store = Store::new();
        (0..2000).for_each(|n| put(&store, &format!("/r/maps/ci/{n}"), 100));
        (0..3).for_each(|_| put(&store, "/r/maps/argo/old", 0));
        let after_revision = store.revision();
        (0..5).for_each(|_| put(&store, "/r/maps/ci/1000", 0));
        let query = Query { after_revision, ..ALL };
        assert_eq!(rows(&store, query), ["/r/maps/argo/old 1 0", "/r/maps/ci/* 1999 0", "/r/maps/ci/1000 1 5"]);
        assert_eq!(rows(&store, Query { rows_max: 2, ..query }), ["/r/maps/ci/* 1999 0", "/r/maps/ci/1000 1 5"]);

        let (view, prefix) = (store.view(), Name { bytes: b"/r/maps/ci/".to_vec(), is_key: false });
        let last = view.last_record(&query, &view.usage(&query), &prefix).unwrap();
        assert_eq!(last.key(), b"/r/maps/ci/1999", "the busy key has its own row");
    }

    #[test]
    fn too_many_causes_merge_into_their_prefix() {
        let store = Store::new();
        (0..500).for_each(|n| put(&store, &format!("/r/maps/{}/{n}", n % 50), 100));
        put(&store, "/r/secrets/a/b", 4000);
        assert_eq!(rows(&store, ALL), ["/r/maps/* 500 500", "/r/secrets/a/b 1 1"]);
    }

    #[test]
    fn fixed_depth_lists_small_groups_and_deleted_keys() {
        let store = Store::new();
        for key in ["/r/pods/a/1", "/r/pods/b/1", "/r/pods/b/2", "/r/gone/1", "/r/x", "/r/", "plain"] {
            put(&store, key, 0);
        }
        store.apply(&Command::DeleteRange(pb::DeleteRangeRequest { key: "/r/gone/1".into(), ..Default::default() }));
        let by = |prefix, grouping| rows(&store, Query { prefix, grouping, ..ALL });
        assert_eq!(by(b"", Grouping::Directories(2)), ["/r/* 2 2", "/r/gone/* 0 2", "/r/pods/* 3 3"]);
        assert_eq!(by(b"", Grouping::Depth(1)), ["/r/* 5 7", "plain 1 1"]);
        assert_eq!(by(b"/r/pods/", Grouping::Depth(1)), ["/r/pods/a/* 1 1", "/r/pods/b/* 2 2"]);
        assert_eq!(by(b"/r/pods/b", Grouping::Depth(2)), ["/r/pods/b/1 1 1", "/r/pods/b/2 1 1"]);
        assert!(by(b"", Grouping::Depth(0)).is_empty() && by(b"\xff", Grouping::Causes).is_empty());
    }

    #[test]
    fn many_groups_hide_neither_a_large_one_nor_a_later_one() {
        let store = Store::new();
        (0..500).for_each(|n| put(&store, &format!("/many/{n:03}/x"), if n == 400 { 5000 } else { 0 }));
        put(&store, "/other/a/b", 0);
        let rows = rows(&store, Query { grouping: Grouping::Directories(2), rows_max: usize::MAX, ..ALL });
        assert!(["/many/400/* 1 1", "/other/a/* 1 1"].iter().all(|row| rows.contains(&(*row).to_owned())), "{rows:?}");
        assert!(rows.len() < 500);
    }

    #[test]
    fn unreadable_keys_do_not_count() {
        let store = Store::new();
        for key in ["t/a/1", "t/a/2", "t/b/1", "t/c/1", "t/c/2", "u/1"] {
            put(&store, key, if key == "t/b/1" { 10_000 } else { 0 });
        }
        let ranges = [("t/a/", "t/a0"), ("t/c/2", "")].map(|(key, end)| (Bytes::from(key), Bytes::from(end)));
        let readable = RangeSet::union(ranges.iter().map(|(key, end)| (key, end)));
        let query = Query { readable: Some(&readable), ..ALL };
        assert_eq!(rows(&store, query), ["t/a/1 1 1", "t/a/2 1 1", "t/c/2 1 1"]);
        assert_eq!(rows(&store, Query { grouping: Grouping::Depth(1), ..query }), ["t/* 3 3"]);
        assert!(rows(&store, Query { prefix: b"t/b/", ..query }).is_empty());
    }
}
