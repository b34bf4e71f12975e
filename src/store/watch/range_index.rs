//! Finds the watched ranges that contain a key.
//!
//! As in etcd's `watcherGroup`, single keys are in a hash map and ranges are in an interval tree. A
//! lookup costs O(log ranges + matches), whatever else is watched. The values are the hub's group
//! keys; this module knows nothing about watchers. Only the hub calls it, under its lock.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::HashMap;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::{Index, IndexMut};

use slab::Slab;
use triomphe::ThinArc;

/// An exclusive range end in the etcd API's encoding. A single zero byte is unbounded and sorts
/// last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RangeEnd<'a>(&'a [u8]);

impl RangeEnd<'_> {
    fn is_unbounded(&self) -> bool {
        matches!(self.0, [0])
    }

    fn is_after(&self, key: &[u8]) -> bool {
        key < self.0 || self.is_unbounded()
    }
}

impl Ord for RangeEnd<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.is_unbounded().cmp(&other.is_unbounded()).then_with(|| self.0.cmp(other.0))
    }
}

impl PartialOrd for RangeEnd<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// The keys that a watch selects: a single key or a half-open range. It is one word wide, and
/// clones share the bytes. Ordered by start and then by end.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct KeyRange(
    /// The header is the key's length. The slice is the key followed by `range_end`, which is empty
    /// for a single key.
    ThinArc<usize, u8>,
);

/// The error for a range whose end is not after its start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EmptyRange;

impl KeyRange {
    /// Interprets a watch request's `key` and `range_end` as etcd does. An empty key is the
    /// smallest key, an empty end selects a single key, and an end of one zero byte is unbounded.
    /// The bytes are copied, because they are slices of a much larger receive buffer.
    ///
    /// # Errors
    /// Returns [`EmptyRange`] if the end is not after the key.
    pub fn new(key: &[u8], range_end: &[u8]) -> Result<Self, EmptyRange> {
        let key: &[u8] = if key.is_empty() { &[0] } else { key };
        if !range_end.is_empty() && !RangeEnd(range_end).is_after(key) {
            return Err(EmptyRange);
        }
        Ok(Self(ThinArc::from_header_and_slice(key.len(), &[key, range_end].concat())))
    }

    /// Returns `(key, range_end)` in the etcd API's encoding.
    pub(crate) fn to_request(&self) -> (&[u8], &[u8]) {
        self.0.slice.split_at(self.0.header.header)
    }

    /// Returns true if the range contains `key`.
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        match self.to_request() {
            (start, []) => key == start,
            (start, end) => key >= start && RangeEnd(end).is_after(key),
        }
    }

    fn is_single_key(&self) -> bool {
        self.to_request().1.is_empty()
    }

    fn start(&self) -> &[u8] {
        self.to_request().0
    }

    fn end(&self) -> RangeEnd<'_> {
        RangeEnd(self.to_request().1)
    }
}

impl Ord for KeyRange {
    fn cmp(&self, other: &Self) -> Ordering {
        (self.start(), self.end()).cmp(&(other.start(), other.end()))
    }
}

impl PartialOrd for KeyRange {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Debug for KeyRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"..\"{}\"", self.start().escape_ascii(), self.end().0.escape_ascii())
    }
}

/// A single-key range that hashes and compares as its key, so that it can be looked up by `&[u8]`.
#[derive(Debug)]
struct SingleKey(KeyRange);

impl Borrow<[u8]> for SingleKey {
    fn borrow(&self) -> &[u8] {
        self.0.start()
    }
}

impl PartialEq for SingleKey {
    fn eq(&self, other: &Self) -> bool {
        self.0.start() == other.0.start()
    }
}

impl Eq for SingleKey {}

impl Hash for SingleKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.start().hash(state);
    }
}

/// Maps ranges to values below 2³², and finds the values of all ranges that contain a key.
#[derive(Debug, Default)]
pub(crate) struct RangeIndex {
    keys: HashMap<SingleKey, u32>,
    ranges: IntervalTree,
}

impl RangeIndex {
    /// Returns the value for exactly this range.
    pub(crate) fn get(&self, range: &KeyRange) -> Option<usize> {
        let value = if range.is_single_key() { self.keys.get(range.start()).copied() } else { self.ranges.get(range) };
        value.map(|value| value as usize)
    }

    /// Adds a range, which must not be present yet.
    pub(crate) fn insert(&mut self, range: &KeyRange, value: usize) {
        let value = value as u32;
        if range.is_single_key() {
            let previous = self.keys.insert(SingleKey(range.clone()), value);
            assert!(previous.is_none(), "watched key {range:?} inserted twice");
        } else {
            self.ranges.insert(range, value);
        }
    }

    /// Removes a range if it is present.
    pub(crate) fn remove(&mut self, range: &KeyRange) {
        if range.is_single_key() {
            self.keys.remove(range.start());
        } else {
            self.ranges.remove(range);
        }
    }

    /// Calls `on_match` once with the value of each range that contains `key`.
    pub(crate) fn for_each_match(&self, key: &[u8], mut on_match: impl FnMut(usize)) {
        if !self.keys.is_empty()
            && let Some(&value) = self.keys.get(key)
        {
            on_match(value as usize);
        }
        self.ranges.stab(key, &mut on_match);
    }

    /// Returns true if no range is watched.
    pub(crate) fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.ranges.root == NIL
    }
}

/// The node ID of a missing child.
const NIL: u32 = u32::MAX;

/// An AVL tree ordered by start and end, with each node augmented by the greatest end in its
/// subtree. Clients choose the ranges, so balancing is deterministic rather than randomized: no
/// request order can make the tree deep.
#[derive(Debug)]
struct IntervalTree {
    nodes: Slab<Node>,
    root: u32,
}

#[derive(Debug)]
struct Node {
    range: KeyRange,
    /// A range with the greatest end in this subtree, including this node.
    max_end: KeyRange,
    value: u32,
    left: u32,
    right: u32,
    /// 1 for a leaf. Invariant: the children's heights differ by at most one.
    height: u8,
}

const _: () = assert!(size_of::<Node>() == 32, "two nodes must fit in a cache line");

impl Default for IntervalTree {
    fn default() -> Self {
        Self { nodes: Slab::new(), root: NIL }
    }
}

impl Index<u32> for IntervalTree {
    type Output = Node;

    fn index(&self, id: u32) -> &Node {
        &self.nodes[id as usize]
    }
}

impl IndexMut<u32> for IntervalTree {
    fn index_mut(&mut self, id: u32) -> &mut Node {
        &mut self.nodes[id as usize]
    }
}

impl IntervalTree {
    fn get(&self, range: &KeyRange) -> Option<u32> {
        let mut id = self.root;
        while id != NIL {
            let node = &self[id];
            match range.cmp(&node.range) {
                Ordering::Less => id = node.left,
                Ordering::Greater => id = node.right,
                Ordering::Equal => return Some(node.value),
            }
        }
        None
    }

    fn insert(&mut self, range: &KeyRange, value: u32) {
        let (range, max_end) = (range.clone(), range.clone());
        let new = self.nodes.insert(Node { range, max_end, value, left: NIL, right: NIL, height: 1 });
        self.root = self.insert_into(self.root, new as u32);
    }

    fn remove(&mut self, range: &KeyRange) {
        self.root = self.remove_from(self.root, range);
    }

    /// Visits every range with `start <= key < end`, skipping subtrees that end at or before `key`.
    fn stab(&self, key: &[u8], on_match: &mut impl FnMut(usize)) {
        self.stab_subtree(self.root, key, on_match);
    }

    fn stab_subtree(&self, id: u32, key: &[u8], on_match: &mut impl FnMut(usize)) {
        let mut id = id;
        while id != NIL {
            let node = &self[id];
            if !node.max_end.end().is_after(key) {
                return;
            }
            self.stab_subtree(node.left, key, on_match);
            let (start, end) = node.range.to_request();
            if key < start {
                return;
            }
            if RangeEnd(end).is_after(key) {
                on_match(node.value as usize);
            }
            id = node.right;
        }
    }

    fn insert_into(&mut self, id: u32, new: u32) -> u32 {
        if id == NIL {
            return new;
        }
        match self[new].range.cmp(&self[id].range) {
            Ordering::Less => self[id].left = self.insert_into(self[id].left, new),
            Ordering::Greater => self[id].right = self.insert_into(self[id].right, new),
            Ordering::Equal => panic!("watched range {:?} inserted twice", self[new].range),
        }
        self.rebalance(id)
    }

    fn remove_from(&mut self, id: u32, range: &KeyRange) -> u32 {
        if id == NIL {
            return NIL;
        }
        match range.cmp(&self[id].range) {
            Ordering::Less => self[id].left = self.remove_from(self[id].left, range),
            Ordering::Greater => self[id].right = self.remove_from(self[id].right, range),
            Ordering::Equal => {
                let Node { left, right, .. } = self.nodes.remove(id as usize);
                if right == NIL {
                    return left;
                }
                let (rest, successor) = self.remove_first(right);
                self[successor].left = left;
                self[successor].right = rest;
                return self.rebalance(successor);
            }
        }
        self.rebalance(id)
    }

    /// Detaches the leftmost node of a subtree. Returns the new subtree root and the detached node.
    fn remove_first(&mut self, id: u32) -> (u32, u32) {
        let left = self[id].left;
        if left == NIL {
            return (self[id].right, id);
        }
        let (rest, first) = self.remove_first(left);
        self[id].left = rest;
        (self.rebalance(id), first)
    }

    /// Rebalances a node whose children changed, and updates its height and `max_end`. Returns the
    /// new subtree root.
    fn rebalance(&mut self, id: u32) -> u32 {
        let Node { left, right, .. } = self[id];
        let new_root = if self.height(left) > self.height(right) + 1 {
            if self.height(self[left].left) < self.height(self[left].right) {
                self[id].left = self.rotate_left(left);
            }
            self.rotate_right(id)
        } else if self.height(right) > self.height(left) + 1 {
            if self.height(self[right].right) < self.height(self[right].left) {
                self[id].right = self.rotate_right(right);
            }
            self.rotate_left(id)
        } else {
            id
        };
        self.refresh(new_root);
        new_root
    }

    fn rotate_left(&mut self, id: u32) -> u32 {
        let new_root = self[id].right;
        self[id].right = self[new_root].left;
        self[new_root].left = id;
        self.refresh(id);
        self.refresh(new_root);
        new_root
    }

    fn rotate_right(&mut self, id: u32) -> u32 {
        let new_root = self[id].left;
        self[id].left = self[new_root].right;
        self[new_root].right = id;
        self.refresh(id);
        self.refresh(new_root);
        new_root
    }

    fn refresh(&mut self, id: u32) {
        let node = &self[id];
        let height = 1 + self.height(node.left).max(self.height(node.right));
        let mut max_end = &node.range;
        for child in [node.left, node.right] {
            if child != NIL && self[child].max_end.end() > max_end.end() {
                max_end = &self[child].max_end;
            }
        }
        let max_end = max_end.clone();
        let node = &mut self[id];
        node.height = height;
        node.max_end = max_end;
    }

    fn height(&self, id: u32) -> u8 {
        if id == NIL { 0 } else { self[id].height }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn sorted_matches(index: &RangeIndex, key: &[u8]) -> Vec<usize> {
        let mut values = Vec::new();
        index.for_each_match(key, |value| values.push(value));
        values.sort_unstable();
        values
    }

    /// Asserts a subtree's order, balance and `max_end`, and returns its height.
    fn check(tree: &IntervalTree, id: u32) -> u8 {
        if id == NIL {
            return 0;
        }
        let node = &tree[id];
        let (left, right) = (check(tree, node.left), check(tree, node.right));
        assert!(left.abs_diff(right) <= 1, "balanced");
        assert_eq!(node.height, 1 + left.max(right));
        let mut end_max = node.range.end();
        for (child, side) in [(node.left, Ordering::Less), (node.right, Ordering::Greater)] {
            if child != NIL {
                let child = &tree[child];
                assert_eq!(child.range.cmp(&node.range), side);
                end_max = end_max.max(child.max_end.end());
            }
        }
        assert_eq!(node.max_end.end(), end_max);
        node.height
    }

    #[test]
    fn request_bounds_follow_etcd_conventions() {
        let range = |key: &[u8], end: &[u8]| KeyRange::new(key, end);
        assert!(range(b"a", b"").unwrap().contains(b"a"));
        assert!(!range(b"a", b"").unwrap().contains(b"aa"));
        assert!(range(b"a", b"c").unwrap().contains(b"bzz"));
        assert!(!range(b"a", b"c").unwrap().contains(b"c"));
        assert!(range(b"a", b"\0").unwrap().contains(b"\xff\xff"));
        assert!(!range(b"b", b"\0").unwrap().contains(b"a"));
        assert_eq!(range(b"", b""), range(b"\0", b""), "an empty key is the smallest");
        assert!(range(b"", b"\0").unwrap().contains(b"\0"));
        assert_eq!(range(b"b", b"a"), Err(EmptyRange));
        assert_eq!(range(b"a", b"a"), Err(EmptyRange));
    }

    #[test]
    fn sorted_inserts_keep_the_tree_balanced() {
        let mut index = RangeIndex::default();
        for n in 0..10_000_u32 {
            index.insert(&KeyRange::new(&n.to_be_bytes(), &(n + 1).to_be_bytes()).unwrap(), n as usize);
        }
        assert!(check(&index.ranges, index.ranges.root) <= 18);
        assert_eq!(sorted_matches(&index, &77_u32.to_be_bytes()), [77]);
    }

    proptest! {
        #[test]
        fn matches_agree_with_a_linear_scan(
            steps in prop::collection::vec(
                (any::<bool>(), prop::collection::vec(0_u8..4, 0..3), prop::collection::vec(0_u8..4, 0..3)),
                1..120,
            ),
        ) {
            let mut index = RangeIndex::default();
            let mut list: Vec<(KeyRange, usize)> = Vec::new();
            for (value, (add, key, end)) in steps.into_iter().enumerate() {
                let Ok(range) = KeyRange::new(&key, &end) else { continue };
                let existing = list.iter().position(|(other, _)| *other == range);
                prop_assert_eq!(index.get(&range), existing.map(|pos| list[pos].1));
                match existing {
                    None if add => {
                        index.insert(&range, value);
                        list.push((range, value));
                    }
                    Some(pos) if !add => {
                        index.remove(&range);
                        list.remove(pos);
                    }
                    _ => index.remove(&KeyRange::new(b"never entered", b"").unwrap()),
                }
                check(&index.ranges, index.ranges.root);
                prop_assert_eq!(index.is_empty(), list.is_empty());
                let expected: BTreeSet<usize> =
                    list.iter().filter(|(range, _)| range.contains(&key)).map(|(_, n)| *n).collect();
                prop_assert_eq!(sorted_matches(&index, &key), expected.into_iter().collect::<Vec<_>>());
            }
        }
    }
}
