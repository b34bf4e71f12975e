//! Where the keys are: how many there are, and of how many bytes, below each directory such as `/registry/pods`. Found by
//! jumping through the index, which knows sums; nothing is counted for it when keys are written.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::key_index::{KeyRange, NEWEST};
use super::view::View;

/// Directories and single keys that are looked at in one directory; the rest of it counts as one.
const PLACES_MAX: u32 = 512;
/// The same over all of them.
const PLACES_ALL_MAX: u32 = 4096;

/// Keys that have the beginning of their names in common.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Directory {
    /// Without a slash at its end; empty for keys in no directory, and for what is beyond the limits above.
    pub name: Bytes,
    /// Keys that exist.
    pub keys: u64,
    /// Bytes of their records.
    pub bytes: u64,
}

/// The directory that a key is counted in: the first two parts of its name, or one if that is all there is before the last.
pub fn directory_of(key: &[u8]) -> &[u8] {
    let (outer, inner) = parts_of(key);
    inner.unwrap_or(outer)
}

fn parts_of(key: &[u8]) -> (&[u8], Option<&[u8]>) {
    // A slash at the very beginning ends no part.
    let mut ends = (1..key.len()).filter(|&at| key[at] == b'/');
    let outer = ends.next().unwrap_or(0);
    (&key[..outer], ends.next().map(|end| &key[..end]))
}

/// The first key behind a directory; `None` behind the one that has no name.
fn behind(directory: &[u8]) -> Option<Vec<u8>> {
    (!directory.is_empty()).then(|| [directory, &[b'/' + 1]].concat())
}

impl View {
    /// All directories, by name.
    pub fn directories(&self) -> Vec<Directory> {
        let mut found = BTreeMap::<Vec<u8>, (u64, u64)>::new();
        let mut places = BTreeMap::<Vec<u8>, u32>::new();
        let mut next = Some(Vec::new());
        let mut all = 0;
        while let Some(from) = next.take() {
            // Keys that stand beside each other in one directory are added up on the way; what is below another is jumped over.
            let stop = self.index.scan(KeyRange::Span { start: &from, end: None }, NEWEST, |entry| {
                let Some(record) = entry.live() else { return ControlFlow::Continue(()) };
                let (outer, inner) = parts_of(record.key());
                let looked_at = value_of(&mut places, outer);
                (*looked_at, all) = (*looked_at + 1, all + 1);
                let (name, end) = match inner {
                    _ if all > PLACES_ALL_MAX => (&[][..], None),
                    _ if *looked_at > PLACES_MAX => (outer, behind(outer)),
                    Some(inner) => (inner, behind(inner)),
                    None => {
                        let sum = value_of(&mut found, outer);
                        *sum = (sum.0 + 1, sum.1 + entry.live_bytes());
                        return ControlFlow::Continue(());
                    }
                };
                ControlFlow::Break((record.key(), name, end))
            });
            let ControlFlow::Break((first, name, end)) = stop else { break };
            let (keys, bytes) = self.index.sum(KeyRange::Span { start: first, end: end.as_deref() });
            let sum = value_of(&mut found, name);
            *sum = (sum.0 + keys, sum.1 + bytes);
            next = end;
        }
        found.into_iter().map(|(name, (keys, bytes))| Directory { name: name.into(), keys, bytes }).collect()
    }
}

/// The value of a name, made if it is new; nothing is copied for those that are there.
fn value_of<'a, V: Default>(values: &'a mut BTreeMap<Vec<u8>, V>, name: &[u8]) -> &'a mut V {
    if !values.contains_key(name) {
        values.insert(name.to_vec(), V::default());
    }
    values.get_mut(name).expect("it is there by now")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::etcdserverpb as pb;
    use crate::state::{Command, Store};

    fn put(store: &Store, key: &str) {
        let request = pb::PutRequest { key: key.to_owned().into(), value: "v".into(), ..Default::default() };
        assert!(store.apply(&Command::Put(request)).0.response.is_ok());
    }

    fn keys(store: &Store) -> Vec<(String, u64)> {
        let directories = store.view().directories();
        let bytes: u64 = directories.iter().map(|directory| directory.bytes).sum();
        assert_eq!(bytes, store.sizes().live_bytes);
        let name = |directory: &Directory| String::from_utf8(directory.name.to_vec()).unwrap();
        directories.iter().map(|directory| (name(directory), directory.keys)).collect()
    }

    #[test]
    fn keys_are_counted_below_the_first_two_parts_of_their_names() {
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
        assert_eq!(directory_of(b"/registry/pods/a/1"), b"/registry/pods");
    }

    #[test]
    fn one_directory_with_very_many_others_is_one_from_some_point_on() {
        let store = Store::new();
        (0..2000).for_each(|n| put(&store, &format!("/many/{n:04}/x")));
        put(&store, "/other/a/b");
        let keys = keys(&store);
        assert_eq!(keys.len(), PLACES_MAX as usize + 2);
        assert_eq!(keys[0], ("/many".to_owned(), 2000 - u64::from(PLACES_MAX)));
        assert_eq!(keys.last().unwrap(), &("/other/a".to_owned(), 1));
    }
}
