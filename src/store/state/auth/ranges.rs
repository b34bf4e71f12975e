//! A set of key ranges that holds a user's effective permissions. Adjacent and overlapping ranges
//! are merged, so one lookup decides whether a request is covered.

use bytes::Bytes;

/// Sorted half-open ranges, with a gap of at least one key between neighbours. An end of `None` is
/// unbounded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeSet(Vec<(Bytes, Option<Bytes>)>);

impl RangeSet {
    /// Builds the union of `(key, range_end)` pairs. As in a request, an empty end means a single
    /// key, and a zero byte means all keys from `key` on.
    pub(crate) fn union<'a>(ranges: impl Iterator<Item = (&'a Bytes, &'a Bytes)>) -> Self {
        let mut ranges: Vec<_> = ranges
            .map(|(key, range_end)| {
                let end = match &range_end[..] {
                    [] => Some([key, &[0][..]].concat().into()),
                    [0] => None,
                    _ => Some(range_end.clone()),
                };
                (key.clone(), end)
            })
            .collect();
        ranges.sort();
        let mut merged: Vec<(Bytes, Option<Bytes>)> = Vec::new();
        for (start, end) in ranges {
            match merged.last_mut() {
                Some((_, last_end)) if extends_to(last_end, &start) => {
                    if last_end.is_some() && end.as_ref().is_none_or(|end| ends_before(last_end, end)) {
                        *last_end = end;
                    }
                }
                _ => merged.push((start, end)),
            }
        }
        debug_assert!(merged.is_sorted_by(|(_, end), (start, _)| ends_before(end, start)), "neighbours have a gap");
        Self(merged)
    }

    /// Returns the ranges in order, each as its first key and its exclusive end, if it has one.
    pub fn spans(&self) -> &[(Bytes, Option<Bytes>)] {
        &self.0
    }

    /// Returns true if the set contains every key of a requested range.
    ///
    /// A range that ends before it starts is empty, and counts as covered if its start key is. etcd
    /// does the same for a user with one permission, but misses some cases for a user with several.
    pub fn covers(&self, key: &[u8], range_end: &[u8]) -> bool {
        let Some(end) = self.containing_range_end(key) else { return false };
        match (range_end, end) {
            ([], _) | (_, None) => true,
            ([0], Some(_)) => false,
            (range_end, Some(end)) => end >= range_end,
        }
    }

    /// Returns true if the set contains every key of a collection. `seek` returns the collection's
    /// first key at or after its argument. It is called at most once per range plus once more,
    /// however large the collection is.
    pub(crate) fn covers_all<'a>(&self, seek: impl Fn(&[u8]) -> Option<&'a [u8]>) -> bool {
        let mut from: &[u8] = &[];
        while let Some(key) = seek(from) {
            match self.containing_range_end(key) {
                None => return false,
                Some(None) => return true,
                Some(Some(end)) => from = end,
            }
        }
        true
    }

    /// Returns the end of the range that contains `key`.
    fn containing_range_end(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        let after = self.0.partition_point(|(start, _)| start <= key);
        let (_, end) = self.0[..after].last()?;
        let end = end.as_deref();
        end.is_none_or(|end| key < end).then_some(end)
    }
}

/// Returns true if there is no gap between a range's `end` and `key`.
fn extends_to(end: &Option<Bytes>, key: &Bytes) -> bool {
    end.as_ref().is_none_or(|end| end >= key)
}

fn ends_before(end: &Option<Bytes>, key: &Bytes) -> bool {
    !extends_to(end, key)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::BTreeSet;

    use super::*;

    fn union(ranges: &[(&'static str, &'static str)]) -> RangeSet {
        let ranges: Vec<(Bytes, Bytes)> = ranges.iter().map(|&(key, end)| (key.into(), end.into())).collect();
        RangeSet::union(ranges.iter().map(|(key, end)| (key, end)))
    }

    #[test]
    fn adjacent_ranges_are_merged() {
        let ranges = union(&[("c", "e"), ("a", "c"), ("b", ""), ("x", "\0"), ("y", "z"), ("k", "")]);
        assert_eq!(ranges.0.len(), 3);
        let covered = [("a", ""), ("a", "e"), ("b", "d"), ("k", ""), ("k", "k\0"), ("x", "\0"), ("zz", "")];
        // The last two ranges are empty.
        for (key, end) in covered.into_iter().chain([("b", "a"), ("b", "0")]) {
            assert!(ranges.covers(key.as_bytes(), end.as_bytes()), "{key}..{end}");
        }
        for (key, end) in [("e", ""), ("a", "f"), ("a", "\0"), ("k", "l"), ("k", "\0"), ("0", "b"), ("0", "")] {
            assert!(!ranges.covers(key.as_bytes(), end.as_bytes()), "{key}..{end}");
        }
        assert!(!RangeSet::default().covers(b"a", b""));
    }

    #[test]
    fn covers_all_seeks_once_per_range() {
        let keys: BTreeSet<String> = (0..1000).flat_map(|n| [format!("a{n}"), format!("c{n}")]).collect();
        let seeks = Cell::new(0);
        let seek = |from: &[u8]| {
            seeks.set(seeks.get() + 1);
            keys.iter().map(String::as_bytes).find(|key| *key >= from)
        };
        for (ranges, are_covered, expected_seeks) in [
            (union(&[("a", "b"), ("c", "d")]), true, 3),
            (union(&[("a", "b"), ("c", "\0")]), true, 2),
            (union(&[("a", "b"), ("c0", "c9")]), false, 3),
            (RangeSet::default(), false, 1),
        ] {
            seeks.set(0);
            assert_eq!((ranges.covers_all(seek), seeks.get()), (are_covered, expected_seeks), "{ranges:?}");
        }
        assert!(RangeSet::default().covers_all(|_| None), "an empty key set needs no permission");
    }

    /// Generates keys of up to `bytes_max` bytes, each byte 0 or 1.
    fn keys(bytes_max: usize) -> impl proptest::strategy::Strategy<Value = Vec<u8>> {
        proptest::collection::vec(0u8..2, 1..=bytes_max)
    }

    fn contains((start, end): &(Bytes, Bytes), key: &[u8]) -> bool {
        match &end[..] {
            [] => key == start,
            [0] => key >= start,
            end => key >= start && key < end,
        }
    }

    proptest::proptest! {
        #[test]
        fn range_is_covered_iff_all_its_keys_are(
            permitted in proptest::collection::vec((keys(3), proptest::option::of(keys(3))), 0..6),
            requested in (keys(3), proptest::option::of(keys(3))),
        ) {
            let to_request =
                |(key, end): (Vec<u8>, Option<Vec<u8>>)| (Bytes::from(key), Bytes::from(end.unwrap_or_default()));
            let permitted: Vec<_> =
                permitted.into_iter().map(to_request).filter(|(key, end)| end.len() < 2 || key < end).collect();
            let ranges = RangeSet::union(permitted.iter().map(|(key, end)| (key, end)));
            let requested = to_request(requested);
            // Every gap starts at a key of at most four bytes.
            let all =
                (1..=4).flat_map(|len| (0..1u8 << len).map(move |bits| (0..len).map(|at| bits >> at & 1).collect()));
            let all: Vec<Vec<u8>> = all.filter(|key: &Vec<u8>| contains(&requested, key)).collect();
            proptest::prop_assume!(!all.is_empty());
            let expected = all.iter().all(|key| permitted.iter().any(|range| contains(range, key)))
                && (requested.1[..] != [0] || permitted.iter().any(|(_, end)| end[..] == [0]));
            proptest::prop_assert_eq!(ranges.covers(&requested.0, &requested.1), expected);
        }
    }
}
