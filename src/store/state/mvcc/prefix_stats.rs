//! Key counts and sizes per key prefix, such as `/registry/pods`. They are computed on demand by
//! skipping through the index with its subtree statistics, so writes pay nothing for them.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::key_index::{KeyRange, NEWEST};
use super::view::View;

/// The most sub-prefixes and single keys visited under one top-level prefix. The remainder is
/// attributed to the top-level prefix.
const VISITS_PER_PREFIX_MAX: u32 = 512;
/// The most visits in total. The remainder is attributed to the empty prefix.
const VISITS_MAX: u32 = 4096;

/// Totals for the keys under one prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PrefixStats {
    /// The prefix, without a trailing slash. Empty for keys that have no prefix and for those
    /// beyond the visit limit.
    pub name: Bytes,
    /// The number of live keys.
    pub keys: u64,
    /// The total size of their records.
    pub bytes: u64,
}

/// Returns the prefix that `key` is counted under: at most its first two path segments, and never
/// its last.
pub fn prefix_of(key: &[u8]) -> &[u8] {
    let (outer, inner) = split_prefixes(key);
    inner.unwrap_or(outer)
}

fn split_prefixes(key: &[u8]) -> (&[u8], Option<&[u8]>) {
    // A leading slash does not end a segment.
    let mut ends = (1..key.len()).filter(|&pos| key[pos] == b'/');
    let outer = ends.next().unwrap_or(0);
    (&key[..outer], ends.next().map(|end| &key[..end]))
}

/// Returns the first key after all keys under `prefix`, or `None` for the empty prefix.
fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    (!prefix.is_empty()).then(|| [prefix, &[b'/' + 1]].concat())
}

impl View {
    /// Returns the totals of every prefix, sorted by name.
    pub fn prefix_stats(&self) -> Vec<PrefixStats> {
        let mut totals = BTreeMap::<Vec<u8>, (u64, u64)>::new();
        let mut visits = BTreeMap::<Vec<u8>, u32>::new();
        let mut next = Some(Vec::new());
        let mut total_visits = 0;
        while let Some(from) = next.take() {
            // Add up the keys directly under a top-level prefix while scanning. Stop at a
            // sub-prefix, to sum it and skip over it.
            let stop = self.index.scan(KeyRange::Span { start: &from, end: None }, NEWEST, |entry| {
                if !entry.is_live() {
                    return ControlFlow::Continue(());
                }
                let key = entry.key();
                let (outer, inner) = split_prefixes(&key);
                let visit_count = get_or_insert_default(&mut visits, outer);
                (*visit_count, total_visits) = (*visit_count + 1, total_visits + 1);
                let (name, end) = match inner {
                    _ if total_visits > VISITS_MAX => (&[][..], None),
                    _ if *visit_count > VISITS_PER_PREFIX_MAX => (outer, prefix_end(outer)),
                    Some(inner) => (inner, prefix_end(inner)),
                    None => {
                        let sum = get_or_insert_default(&mut totals, outer);
                        *sum = (sum.0 + 1, sum.1 + entry.live_bytes());
                        return ControlFlow::Continue(());
                    }
                };
                ControlFlow::Break((name.to_vec(), key, end))
            });
            let ControlFlow::Break((name, first, end)) = stop else { break };
            let (keys, bytes) = self.index.count_and_bytes(KeyRange::Span { start: &first, end: end.as_deref() });
            let sum = get_or_insert_default(&mut totals, &name);
            *sum = (sum.0 + keys, sum.1 + bytes);
            next = end;
        }
        totals.into_iter().map(|(name, (keys, bytes))| PrefixStats { name: name.into(), keys, bytes }).collect()
    }
}

/// Like `entry(name).or_default()`, but copies `name` only if it is new.
fn get_or_insert_default<'a, V: Default>(values: &'a mut BTreeMap<Vec<u8>, V>, name: &[u8]) -> &'a mut V {
    if !values.contains_key(name) {
        values.insert(name.to_vec(), V::default());
    }
    values.get_mut(name).expect("inserted above")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Command, Store};
    use kelson_base::proto::etcdserverpb as pb;

    fn put(store: &Store, key: &str) {
        let request = pb::PutRequest { key: key.to_owned().into(), value: "v".into(), ..Default::default() };
        assert!(store.apply(&Command::Put(request)).0.response.is_ok());
    }

    fn keys(store: &Store) -> Vec<(String, u64)> {
        let prefix_stats = store.view().prefix_stats();
        let bytes: u64 = prefix_stats.iter().map(|prefix| prefix.bytes).sum();
        assert_eq!(bytes, store.sizes().live_bytes);
        let name = |prefix: &PrefixStats| String::from_utf8(prefix.name.to_vec()).unwrap();
        prefix_stats.iter().map(|prefix| (name(prefix), prefix.keys)).collect()
    }

    #[test]
    fn keys_are_grouped_by_their_first_two_segments() {
        let store = Store::new();
        for key in ["/registry/pods/a/1", "/registry/pods/b/2", "/registry/pods-x/c", "/registry/k", "plain", "a/b/c/d"]
        {
            put(&store, key);
        }
        put(&store, "/registry/gone/x");
        let delete = pb::DeleteRangeRequest { key: "/registry/gone/x".into(), ..Default::default() };
        assert!(store.apply(&Command::DeleteRange(delete)).0.response.is_ok());
        let expected = [("", 1), ("/registry", 1), ("/registry/pods", 2), ("/registry/pods-x", 1), ("a/b", 1)];
        assert_eq!(keys(&store), expected.map(|(name, count)| (name.to_owned(), count)));
        assert_eq!(prefix_of(b"/registry/pods/a/1"), b"/registry/pods");
    }

    #[test]
    fn excess_sub_prefixes_are_attributed_to_their_parent() {
        let store = Store::new();
        (0..2000).for_each(|n| put(&store, &format!("/many/{n:04}/x")));
        put(&store, "/other/a/b");
        let keys = keys(&store);
        assert_eq!(keys.len(), VISITS_PER_PREFIX_MAX as usize + 2);
        assert_eq!(keys[0], ("/many".to_owned(), 2000 - u64::from(VISITS_PER_PREFIX_MAX)));
        assert_eq!(keys.last().unwrap(), &("/other/a".to_owned(), 1));
    }
}
