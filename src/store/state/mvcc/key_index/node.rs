//! The recursive B+tree operations of the key index.
//!
//! Nodes are reference-counted and modified through `Arc::make_mut`: in place if unshared, and
//! otherwise on a copy that shares all its children. All leaves are at the same depth, so recursion
//! is bounded by the tree's height.

use std::ops::ControlFlow;
use std::sync::Arc;

use kelson_base::proto::{Revision, Version};

use super::branch::{Branch, merged_branch_max};
use super::leaf::{Entry, Leaf};
use super::separators::Separators;
use super::sparse::mask;
use super::stats::{Bounds, Space, Stats, StatsDelta};
use super::versions::Garbage;

/// A node with its statistics.
#[derive(Clone, Debug)]
pub(crate) struct Subtree {
    /// Totals over all entries in the subtree.
    pub stats: Stats,
    node: Arc<Node>,
}

/// The result of splitting an overfull node.
pub(crate) struct Split {
    /// Greater than every key on the left, and at most the first key on the right.
    pub separator: Box<[u8]>,
    /// The new right sibling.
    pub right: Subtree,
}

#[derive(Clone, Debug)]
enum Node {
    Leaf(Leaf),
    Branch(Branch),
}

impl Subtree {
    /// Creates an empty leaf.
    pub(crate) fn empty() -> Self {
        Self::from_node(Node::Leaf(Leaf::default()))
    }

    /// Creates a new root above the two halves of a split root.
    pub(crate) fn grow(self, split: Split) -> Self {
        let separators = Arc::new(Separators::new(std::iter::once(&*split.separator)));
        Self::from_node(Node::Branch(Branch { separators, children: vec![self, split.right] }))
    }

    /// Returns the child of a branch that has exactly one. Used to collapse the root.
    pub(crate) fn only_child(&self) -> Option<Self> {
        match &*self.node {
            Node::Branch(branch) if branch.children.len() == 1 => Some(branch.children[0].clone()),
            _ => None,
        }
    }

    fn from_node(node: Node) -> Self {
        Self { stats: node.stats(), node: Arc::new(node) }
    }

    /// Returns the subtree's memory usage, extrapolating from every `step`-th leaf.
    pub(crate) fn measure(&self, step: usize) -> usize {
        size_of::<Node>()
            + match &*self.node {
                Node::Leaf(leaf) => leaf.bytes(),
                Node::Branch(Branch { separators, children }) => {
                    let has_leaves = children.first().is_some_and(|child| matches!(*child.node, Node::Leaf(_)));
                    let sample = children.iter().step_by(if has_leaves { step } else { 1 });
                    let sampled: usize = sample.clone().map(|child| child.measure(step)).sum();
                    separators.bytes()
                        + children.capacity() * size_of::<Self>()
                        + sampled * children.len() / sample.len().max(1)
                }
            }
    }

    /// Returns the entry for `key`.
    pub(crate) fn get<'a>(&'a self, key: &[u8]) -> Option<Entry<'a>> {
        let leaf = self.find_leaf(key);
        leaf.keys.find(key).ok().map(|pos| leaf.get(pos))
    }

    /// Returns the leaf that holds or would hold `key`.
    pub(crate) fn find_leaf(&self, key: &[u8]) -> &Leaf {
        let mut node = &*self.node;
        loop {
            match node {
                Node::Leaf(leaf) => return leaf,
                Node::Branch(branch) => node = &branch.children[branch.separators.child_position(key)].node,
            }
        }
    }

    /// Counts the live keys in `bounds`.
    pub(crate) fn count(&self, bounds: Bounds<'_>) -> u64 {
        if bounds.is_unbounded() {
            return self.stats.live;
        }
        match &*self.node {
            Node::Leaf(leaf) => u64::from((leaf.live & mask(leaf.positions_in(bounds))).count_ones()),
            Node::Branch(branch) => branch.children_in(bounds).map(|(child, bounds)| child.count(bounds)).sum(),
        }
    }

    /// Returns the space that the keys in `bounds` take.
    pub(crate) fn space(&self, bounds: Bounds<'_>) -> Space {
        if bounds.is_unbounded() {
            return self.stats.space();
        }
        match &*self.node {
            Node::Leaf(leaf) => leaf.range(leaf.positions_in(bounds)).map(Entry::space).sum(),
            Node::Branch(branch) => branch.children_in(bounds).map(|(child, bounds)| child.space(bounds)).sum(),
        }
    }

    /// Returns the entry that covers `offset`, if all entries are laid out in key order with the
    /// lengths that `weight` gives them.
    pub(crate) fn entry_at(&self, mut offset: u64, weight: fn(&Space) -> u64) -> Option<Entry<'_>> {
        let mut covers = |space: Space| offset.checked_sub(weight(&space)).inspect(|rest| offset = *rest).is_none();
        match &*self.node {
            Node::Leaf(leaf) => leaf.iter().find(|entry| covers(entry.space())),
            Node::Branch(branch) => {
                branch.children.iter().find(|child| covers(child.stats.space()))?.entry_at(offset, weight)
            }
        }
    }

    /// Counts the keys in `bounds` that existed at `at_rev`, by scanning the leaves where keys have
    /// since been created or deleted. Returns `None` if there are more than `leaves_max` such
    /// leaves.
    pub(crate) fn count_at(&self, bounds: Bounds<'_>, at_rev: i64, leaves_max: &mut usize) -> Option<u64> {
        if self.stats.count_changed_at <= at_rev {
            return Some(self.count(bounds));
        }
        match &*self.node {
            Node::Leaf(leaf) => {
                *leaves_max = leaves_max.checked_sub(1)?;
                let entries = leaf.range(leaf.positions_in(bounds));
                Some(entries.filter(|entry| entry.exists_at(at_rev)).count() as u64)
            }
            Node::Branch(branch) => {
                branch.children_in(bounds).map(|(child, bounds)| child.count_at(bounds, at_rev, leaves_max)).sum()
            }
        }
    }

    /// Visits every entry in key order.
    pub(crate) fn for_each<'a>(&'a self, visit: &mut impl FnMut(Entry<'a>)) {
        match &*self.node {
            Node::Leaf(leaf) => leaf.iter().for_each(visit),
            Node::Branch(branch) => branch.children.iter().for_each(|child| child.for_each(visit)),
        }
    }

    /// Visits the entries in `bounds` in key order, omitting subtrees for which `skip` returns
    /// true.
    pub(crate) fn scan<'a, B>(
        &'a self,
        bounds: Bounds<'_>,
        skip: &impl Fn(&Stats) -> bool,
        visit: &mut impl FnMut(Entry<'a>) -> ControlFlow<B>,
    ) -> ControlFlow<B> {
        if skip(&self.stats) {
            return ControlFlow::Continue(());
        }
        match &*self.node {
            Node::Leaf(leaf) => leaf.range(leaf.positions_in(bounds)).try_for_each(visit),
            Node::Branch(branch) => {
                branch.children_in(bounds).try_for_each(|(child, bounds)| child.scan(bounds, skip, visit))
            }
        }
    }

    /// Like [`Subtree::scan`], in descending key order.
    pub(crate) fn scan_reverse<'a, B>(
        &'a self,
        bounds: Bounds<'_>,
        skip: &impl Fn(&Stats) -> bool,
        visit: &mut impl FnMut(Entry<'a>) -> ControlFlow<B>,
    ) -> ControlFlow<B> {
        if skip(&self.stats) {
            return ControlFlow::Continue(());
        }
        match &*self.node {
            Node::Leaf(leaf) => leaf.range(leaf.positions_in(bounds)).rev().try_for_each(visit),
            Node::Branch(branch) => {
                branch.children_in(bounds).rev().try_for_each(|(child, bounds)| child.scan_reverse(bounds, skip, visit))
            }
        }
    }

    /// Adds a version to `key`. `make_version` builds it from the key's existing entry, if any.
    /// Returns the split if this node overflowed.
    pub(crate) fn write(
        &mut self,
        key: &[u8],
        make_version: impl FnOnce(Option<Entry<'_>>) -> Version,
    ) -> Option<Split> {
        self.write_recursive(key, make_version).1
    }

    fn write_recursive(
        &mut self,
        key: &[u8],
        make_version: impl FnOnce(Option<Entry<'_>>) -> Version,
    ) -> (StatsDelta, Option<Split>) {
        let (delta, right) = match Arc::make_mut(&mut self.node) {
            Node::Leaf(leaf) => {
                let (delta, half) = leaf.write(key, make_version);
                (delta, half.map(|(key, half)| (key, Node::Leaf(half))))
            }
            Node::Branch(branch) => {
                let pos = branch.separators.child_position(key);
                let (delta, split) = branch.children[pos].write_recursive(key, make_version);
                (delta, split.and_then(|split| branch.insert(pos, split)).map(|(key, half)| (key, Node::Branch(half))))
            }
        };
        self.stats.apply(delta);
        let split = right.map(|(separator, node)| {
            self.stats = self.node.stats().with_revisions_of(&self.stats);
            let mut right = Self::from_node(node);
            right.stats = right.stats.with_revisions_of(&self.stats);
            Split { separator, right }
        });
        (delta, split)
    }

    /// Like [`Subtree::delete_range`], for one key, which must be live.
    pub(crate) fn delete(&mut self, key: &[u8], on_delete: impl FnOnce(Entry<'_>) -> Revision) -> StatsDelta {
        let delta = match Arc::make_mut(&mut self.node) {
            Node::Leaf(leaf) => {
                let pos = leaf.keys.find(key).expect("the key is live");
                leaf.delete(pos, on_delete(leaf.get(pos)))
            }
            Node::Branch(branch) => branch.children[branch.separators.child_position(key)].delete(key, on_delete),
        };
        self.stats.apply(delta);
        delta
    }

    /// Deletes every live key in `bounds`, in key order, at the revision that `on_delete` returns.
    pub(crate) fn delete_range(&mut self, bounds: Bounds<'_>, on_delete: &mut impl FnMut(Entry<'_>) -> Revision) {
        if self.count(bounds) == 0 {
            return;
        }
        match Arc::make_mut(&mut self.node) {
            Node::Leaf(leaf) => {
                for pos in leaf.positions_in(bounds) {
                    let entry = leaf.get(pos);
                    if entry.is_live() {
                        let revision = on_delete(entry);
                        self.stats.apply(leaf.delete(pos, revision));
                    }
                }
            }
            Node::Branch(branch) => {
                for (pos, bounds) in branch.positions(bounds) {
                    branch.children[pos].delete_range(bounds, on_delete);
                }
                self.stats = branch.stats();
            }
        }
    }

    /// Compacts whole leaves from key `lower` on, until at least `budget` entries have been
    /// visited; see [`Leaf::compact`]. Returns the key to
    /// resume from, or `None` when finished.
    pub(crate) fn compact(
        &mut self,
        lower: Option<&[u8]>,
        at_rev: i64,
        budget: &mut usize,
        garbage: &mut Garbage,
    ) -> Option<Vec<u8>> {
        if self.stats.stale == 0 {
            return None;
        }
        if matches!(*self.node, Node::Leaf(_)) {
            return self.compact_leaf(lower, at_rev, budget, garbage);
        }
        // A shared branch is only copied if it has stale entries, and most such branches do change.
        let Node::Branch(branch) = Arc::make_mut(&mut self.node) else { return None };
        let mut next = None;
        for (position, bounds) in branch.positions(Bounds { lower, upper: None }) {
            next = branch.children[position].compact(bounds.lower, at_rev, budget, garbage);
            if next.is_some() {
                break;
            }
        }
        branch.merge_small_children();
        self.stats = branch.stats();
        next
    }

    fn compact_leaf(
        &mut self,
        lower: Option<&[u8]>,
        at_rev: i64,
        budget: &mut usize,
        garbage: &mut Garbage,
    ) -> Option<Vec<u8>> {
        let Node::Leaf(leaf) = &*self.node else { return None };
        if leaf.positions_in(Bounds { lower, upper: None }).is_empty() {
            return None;
        }
        *budget = budget.saturating_sub(leaf.len());
        let next = (*budget == 0).then(|| [&leaf.keys.get(leaf.len() - 1)[..], &[0]].concat());
        if leaf.iter().any(|entry| entry.garbage_end(at_rev).is_some())
            && let Node::Leaf(leaf) = Arc::make_mut(&mut self.node)
        {
            leaf.compact(at_rev, garbage);
            self.stats = leaf.stats().with_revisions_of(&self.stats);
        }
        next
    }

    /// Returns true if the subtree has no entries.
    pub(crate) fn is_empty(&self) -> bool {
        match &*self.node {
            Node::Leaf(leaf) => leaf.len() == 0,
            Node::Branch(branch) => branch.children.is_empty(),
        }
    }

    /// Returns true if this node and its right sibling fit in one node with space to spare.
    pub(crate) fn can_merge_with(&self, right: &Self) -> bool {
        match (&*self.node, &*right.node) {
            (Node::Leaf(left), Node::Leaf(right)) => left.can_merge_with(right),
            (Node::Branch(left), Node::Branch(right)) => {
                left.children.len() + right.children.len() <= merged_branch_max()
            }
            _ => unreachable!("siblings have equal height"),
        }
    }

    /// Merges the right sibling into this node. `separator` is the key between them in the parent.
    pub(crate) fn merge(&mut self, separator: &[u8], right: Self) {
        match (Arc::make_mut(&mut self.node), Arc::unwrap_or_clone(right.node)) {
            (Node::Leaf(left), Node::Leaf(right)) => {
                *left = Leaf::new(left.iter().chain(right.iter()));
            }
            (Node::Branch(left), Node::Branch(right)) => {
                let between = std::iter::once(separator);
                let keys = left.separators.iter().chain(between).chain(right.separators.iter());
                left.separators = Arc::new(Separators::new(keys));
                left.children.extend(right.children);
            }
            _ => unreachable!("siblings have equal height"),
        }
        self.stats = self.stats.plus(&right.stats);
    }

    /// Asserts the subtree's invariants and returns its height.
    #[cfg(test)]
    pub(crate) fn check_invariants(&self, bounds: Bounds<'_>) -> usize {
        let exact = self.node.stats();
        let counts = |stats: &Stats| (stats.space(), stats.stale);
        assert_eq!(counts(&self.stats), counts(&exact), "statistics");
        assert!(
            self.stats.count_changed_at >= exact.count_changed_at,
            "count_changed_at is too low: {:?} < {exact:?}",
            self.stats
        );
        assert!(self.stats.changed_at >= exact.changed_at, "changed_at is too low");
        match &*self.node {
            Node::Leaf(leaf) => {
                assert!(leaf.iter().all(|entry| entry.newest_revision().main <= self.stats.changed_at));
                assert!(leaf.len() <= super::leaf::LEAF_MAX.get());
                assert!(leaf.iter().is_sorted_by(|a, b| a.key() < b.key()));
                assert_eq!(
                    (leaf.live | leaf.versions.older.bits()) & !mask(0..leaf.len()),
                    0,
                    "bits beyond the last entry"
                );
                for entry in leaf.iter() {
                    assert_eq!(leaf.keys.find(&entry.key()), Ok(entry.pos));
                    assert_ne!(entry.is_live(), entry.newest().is_tombstone);
                    assert!(bounds.lower.is_none_or(|lower| *lower <= *entry.key()));
                    assert!(bounds.upper.is_none_or(|upper| *upper > *entry.key()));
                    let versions: Vec<_> = entry.versions().map(|version| version.revision()).collect();
                    assert!(versions.is_sorted_by(|a, b| a > b), "versions {versions:?}");
                    assert_eq!(
                        entry.space().bytes(),
                        entry.versions().map(|version| u64::from(version.size)).sum::<u64>()
                    );
                    assert_eq!(entry.is_stale(), versions.len() > 1 || !entry.is_live());
                }
                1
            }
            Node::Branch(branch) => {
                assert!(branch.children.len() <= super::branch::BRANCH_MAX.get());
                assert_eq!(branch.separators.len() + 1, branch.children.len());
                let last = branch.children.len() - 1;
                let heights = branch.children.iter().enumerate().map(|(pos, child)| {
                    child.check_invariants(Bounds {
                        lower: if pos == 0 { bounds.lower } else { Some(branch.separators.get(pos - 1)) },
                        upper: if pos == last { bounds.upper } else { Some(branch.separators.get(pos)) },
                    })
                });
                let heights: Vec<usize> = heights.collect();
                assert!(heights.iter().all(|height| *height == heights[0]), "all leaves have equal depth");
                heights[0] + 1
            }
        }
    }
}

impl Node {
    /// Computes the node's statistics. A leaf's revisions are 0, because they cannot be
    /// derived from the entries.
    fn stats(&self) -> Stats {
        match self {
            Self::Leaf(leaf) => leaf.stats(),
            Self::Branch(branch) => branch.stats(),
        }
    }
}
