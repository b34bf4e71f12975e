//! The recursive B+tree operations of the key index.
//!
//! Nodes are reference-counted and modified through `Arc::make_mut`: in place if unshared, and
//! otherwise on a copy that shares all its children. All leaves are at the same depth, so recursion
//! is bounded by the tree's height.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use super::block_table::BlockTable;
use super::branch::{BRANCH_MAX, Branch, merged_branch_max};
use super::entries::Entries;
use super::entry::Entry;
use super::leaf::{Leaf, merged_leaf_max};
use super::prefetch::{PREFETCH_BATCH, prefetch_records};
use super::separators::{Separators, shortest_separator};
use super::sparse::mask;
use super::stats::{Bounds, EntryStats, Stats, StatsDelta};
use super::versions::{Garbage, IndexMemory, Version};
use crate::proto::Record;
use crate::state::event::Revision;
use crate::state::image_codec::{ImageReader, ImageWriter};

/// A node with its statistics. All `blocks` parameters must be the owning index's table.
#[derive(Clone, Debug)]
pub struct Subtree {
    /// Totals over all entries in the subtree.
    pub stats: Stats,
    node: Arc<Node>,
}

/// The result of splitting an overfull node.
pub struct Split {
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
    pub fn empty() -> Self {
        Self::from_node(Node::Leaf(Leaf::default()))
    }

    /// Creates a leaf from at most [`super::leaf::LEAF_MAX`] sorted entries. See [`Stats`] for
    /// `count_changed_at`.
    pub fn leaf(entries: Entries, count_changed_at: i64) -> Self {
        let mut subtree = Self::from_node(Node::Leaf(Leaf::new(entries)));
        subtree.stats.count_changed_at = count_changed_at;
        subtree
    }

    /// Creates a branch from 1 to [`BRANCH_MAX`] sorted subtrees of equal height.
    pub fn branch(children: Vec<Subtree>) -> Self {
        let separators: Vec<Box<[u8]>> = children
            .windows(2)
            .map(|pair| {
                shortest_separator(pair[0].last_key().unwrap_or_default(), pair[1].first_key().unwrap_or_default())
                    .into()
            })
            .collect();
        let separators = Arc::new(Separators::new(separators.iter().map(|key| &**key)));
        Self::from_node(Node::Branch(Branch { separators, children }))
    }

    /// Writes the subtree, without its records, to an index image. Stops early if the write has
    /// failed.
    pub fn write_to(&self, blocks: &BlockTable, output: &mut ImageWriter<'_>) {
        output.write_varint(self.stats.count_changed_at as u64);
        match &*self.node {
            Node::Leaf(leaf) => {
                output.write_varint(0);
                leaf.write_to(blocks, output);
            }
            Node::Branch(branch) => {
                output.write_varint(branch.children.len() as u64);
                branch.separators.write_to(output);
                for child in &branch.children {
                    if !output.flush_if_full() {
                        return;
                    }
                    child.write_to(blocks, output);
                }
            }
        }
    }

    /// Reads the output of [`Subtree::write_to`]. Returns `None` if it is malformed or higher than
    /// `height_max`.
    pub fn read_from(input: &mut ImageReader<'_>, blocks: &mut BlockTable, height_max: usize) -> Option<Self> {
        let (count_changed_at, width) = (input.read_varint()? as i64, input.read_count()?);
        let node = if width == 0 {
            Node::Leaf(Leaf::read_from(input, blocks)?)
        } else {
            let height_max = height_max.checked_sub(1).filter(|_| width <= BRANCH_MAX.get())?;
            let separators = Arc::new(Separators::read_from(input).filter(|separators| separators.len() + 1 == width)?);
            let mut children = Vec::with_capacity(width);
            for _ in 0..width {
                children.push(Self::read_from(input, blocks, height_max)?);
            }
            Node::Branch(Branch { separators, children })
        };
        let mut subtree = Self::from_node(node);
        subtree.stats.count_changed_at = count_changed_at;
        Some(subtree)
    }

    /// Creates a new root above the two halves of a split root.
    pub fn grow(self, split: Split) -> Self {
        let separators = Arc::new(Separators::new(std::iter::once(&*split.separator)));
        Self::from_node(Node::Branch(Branch { separators, children: vec![self, split.right] }))
    }

    /// Returns the child of a branch that has exactly one. Used to collapse the root.
    pub fn only_child(&self) -> Option<Self> {
        match &*self.node {
            Node::Branch(branch) if branch.children.len() == 1 => Some(branch.children[0].clone()),
            _ => None,
        }
    }

    fn from_node(node: Node) -> Self {
        Self { stats: node.stats(), node: Arc::new(node) }
    }

    /// Adds the subtree's memory usage to `size`, extrapolating from every `step`-th leaf.
    pub fn measure(&self, blocks: &BlockTable, size: &mut IndexMemory, step: usize) {
        size.index += size_of::<Node>();
        match &*self.node {
            Node::Leaf(leaf) => {
                size.index += leaf.heads.capacity() * size_of::<u64>() + leaf.entries.bytes();
                leaf.entries.iter(blocks).for_each(|entry| entry.measure(size));
            }
            Node::Branch(branch) => {
                size.index += branch.separators.bytes() + branch.children.capacity() * size_of::<Self>();
                let has_leaf_children =
                    branch.children.first().is_some_and(|child| matches!(*child.node, Node::Leaf(_)));
                let (mut sampled, mut sample_count) = (IndexMemory::default(), 0);
                for child in branch.children.iter().step_by(if has_leaf_children { step } else { 1 }) {
                    child.measure(blocks, &mut sampled, step);
                    sample_count += 1;
                }
                let extrapolate = |bytes: usize| bytes * branch.children.len() / sample_count.max(1);
                size.index += extrapolate(sampled.index);
                size.records += extrapolate(sampled.records);
            }
        }
    }

    /// Returns the entry for `key`.
    pub fn get<'a>(&'a self, key: &[u8], blocks: &'a BlockTable) -> Option<Entry<'a>> {
        let leaf = self.find_leaf(key);
        leaf.find(key).ok().map(|pos| leaf.entries.get(pos, blocks))
    }

    /// Returns the leaf that holds or would hold `key`.
    pub fn find_leaf(&self, key: &[u8]) -> &Leaf {
        let mut node = &*self.node;
        loop {
            match node {
                Node::Leaf(leaf) => return leaf,
                Node::Branch(branch) => node = &branch.children[branch.separators.child_position(key)].node,
            }
        }
    }

    /// Counts the live keys in `bounds`.
    pub fn count(&self, bounds: Bounds<'_>) -> u64 {
        if bounds.is_unbounded() {
            return self.stats.live;
        }
        match &*self.node {
            Node::Leaf(leaf) => u64::from((leaf.entries.live_bitmap() & mask(leaf.positions_in(bounds))).count_ones()),
            Node::Branch(branch) => branch.children_in(bounds).map(|(child, bounds)| child.count(bounds)).sum(),
        }
    }

    /// Like [`Subtree::count`], but also returns the total size of the keys' records.
    pub fn count_and_bytes(&self, bounds: Bounds<'_>) -> (u64, u64) {
        if bounds.is_unbounded() {
            return (self.stats.live, self.stats.bytes);
        }
        match &*self.node {
            Node::Leaf(leaf) => {
                let positions = leaf.positions_in(bounds);
                let bytes = leaf.entries.live_bytes(positions.clone());
                (u64::from((leaf.entries.live_bitmap() & mask(positions)).count_ones()), bytes)
            }
            Node::Branch(branch) => {
                let sums = branch.children_in(bounds).map(|(child, bounds)| child.count_and_bytes(bounds));
                sums.fold((0, 0), |(keys, bytes), (more_keys, more_bytes)| (keys + more_keys, bytes + more_bytes))
            }
        }
    }

    /// Counts the keys in `bounds` that existed at `at_rev`, by scanning the leaves where keys have
    /// since been created or deleted. Returns `None` if there are more than `leaves_max` such
    /// leaves.
    pub fn count_at(
        &self,
        bounds: Bounds<'_>,
        at_rev: i64,
        blocks: &BlockTable,
        leaves_max: &mut usize,
    ) -> Option<u64> {
        if self.stats.count_changed_at <= at_rev {
            return Some(self.count(bounds));
        }
        match &*self.node {
            Node::Leaf(leaf) => {
                *leaves_max = leaves_max.checked_sub(1)?;
                let entries = leaf.entries.range(leaf.positions_in(bounds), blocks);
                Some(entries.filter(|entry| entry.exists_at(at_rev)).count() as u64)
            }
            Node::Branch(branch) => branch
                .children_in(bounds)
                .map(|(child, bounds)| child.count_at(bounds, at_rev, blocks, leaves_max))
                .sum(),
        }
    }

    /// Visits every entry in key order. Unlike a scan, this touches no records in blocks.
    pub fn for_each<'a>(&'a self, blocks: &'a BlockTable, visit: &mut impl FnMut(Entry<'a>)) {
        match &*self.node {
            Node::Leaf(leaf) => prefetch_batches(0..leaf.entries.len()).for_each(|positions| {
                leaf.entries.prefetch_heap_records(positions.clone());
                leaf.entries.range(positions, blocks).for_each(&mut *visit);
            }),
            Node::Branch(branch) => branch.children.iter().for_each(|child| child.for_each(blocks, visit)),
        }
    }

    /// Visits the entries in `bounds` in key order, omitting subtrees for which `skip` returns
    /// true.
    pub fn scan<'a, B>(
        &'a self,
        bounds: Bounds<'_>,
        blocks: &'a BlockTable,
        skip: &impl Fn(&Stats) -> bool,
        visit: &mut impl FnMut(Entry<'a>) -> ControlFlow<B>,
    ) -> ControlFlow<B> {
        if skip(&self.stats) {
            return ControlFlow::Continue(());
        }
        match &*self.node {
            Node::Leaf(leaf) => prefetch_batches(leaf.positions_in(bounds)).try_for_each(|positions| {
                prefetch_records(leaf.entries.records(positions.clone()));
                leaf.entries.range(positions, blocks).try_for_each(&mut *visit)
            }),
            Node::Branch(branch) => {
                branch.children_in(bounds).try_for_each(|(child, bounds)| child.scan(bounds, blocks, skip, visit))
            }
        }
    }

    /// Like [`Subtree::scan`], in descending key order.
    pub fn scan_reverse<'a, B>(
        &'a self,
        bounds: Bounds<'_>,
        blocks: &'a BlockTable,
        skip: &impl Fn(&Stats) -> bool,
        visit: &mut impl FnMut(Entry<'a>) -> ControlFlow<B>,
    ) -> ControlFlow<B> {
        if skip(&self.stats) {
            return ControlFlow::Continue(());
        }
        match &*self.node {
            Node::Leaf(leaf) => prefetch_batches(leaf.positions_in(bounds)).rev().try_for_each(|positions| {
                prefetch_records(leaf.entries.records(positions.clone()));
                leaf.entries.range(positions, blocks).rev().try_for_each(&mut *visit)
            }),
            Node::Branch(branch) => branch
                .children_in(bounds)
                .rev()
                .try_for_each(|(child, bounds)| child.scan_reverse(bounds, blocks, skip, visit)),
        }
    }

    /// Adds a version to `key`. `make_version` builds it from the key's existing entry, if any.
    /// Returns the split if this node overflowed.
    pub fn write(
        &mut self,
        key: &[u8],
        blocks: &mut BlockTable,
        make_version: impl FnOnce(Option<Entry<'_>>) -> Version,
    ) -> Option<Split> {
        self.write_recursive(key, blocks, make_version).1
    }

    fn write_recursive(
        &mut self,
        key: &[u8],
        blocks: &mut BlockTable,
        make_version: impl FnOnce(Option<Entry<'_>>) -> Version,
    ) -> (StatsDelta, Option<Split>) {
        let (delta, right) = match Arc::make_mut(&mut self.node) {
            Node::Leaf(leaf) => {
                let (delta, half) = leaf.write(key, blocks, make_version);
                (delta, half.map(|(key, half)| (key, Node::Leaf(half))))
            }
            Node::Branch(branch) => {
                let pos = branch.separators.child_position(key);
                let (delta, split) = branch.children[pos].write_recursive(key, blocks, make_version);
                (delta, split.and_then(|split| branch.insert(pos, split)).map(|(key, half)| (key, Node::Branch(half))))
            }
        };
        self.stats.apply(delta);
        let split = right.map(|(separator, node)| {
            let count_changed_at = self.stats.count_changed_at;
            self.stats = Stats { count_changed_at, ..self.node.stats() };
            let mut right = Self::from_node(node);
            right.stats.count_changed_at = count_changed_at;
            Split { separator, right }
        });
        (delta, split)
    }

    /// Points the version written at `revision` to `record`, an identical copy in a block. Returns
    /// the record that is no longer needed: the old one, or `record` if there is no such version.
    pub fn relocate(&mut self, revision: Revision, record: Record, blocks: &mut BlockTable) -> Record {
        match Arc::make_mut(&mut self.node) {
            Node::Leaf(leaf) => {
                let Some(pos) = leaf.position_of_version(record.key(), revision, blocks) else { return record };
                leaf.entries.relocate(pos, revision, record, blocks)
            }
            Node::Branch(branch) => {
                let pos = branch.separators.child_position(record.key());
                branch.children[pos].relocate(revision, record, blocks)
            }
        }
    }

    /// Adds a tombstone, built by `make_version`, to every live key in `bounds`, in key order.
    pub fn delete_range(
        &mut self,
        bounds: Bounds<'_>,
        blocks: &mut BlockTable,
        make_version: &mut impl FnMut(Entry<'_>) -> Version,
    ) {
        if self.count(bounds) == 0 {
            return;
        }
        match Arc::make_mut(&mut self.node) {
            Node::Leaf(leaf) => {
                for pos in leaf.positions_in(bounds) {
                    let entry = leaf.entries.get(pos, blocks);
                    if entry.live().is_some() {
                        let before = EntryStats::of(entry);
                        let tombstone = make_version(entry);
                        leaf.entries.write(pos, tombstone, blocks);
                        self.stats.apply(StatsDelta::between(before, leaf.entries.get(pos, blocks)));
                    }
                }
            }
            Node::Branch(branch) => {
                for (pos, bounds) in branch.positions(bounds) {
                    branch.children[pos].delete_range(bounds, blocks, make_version);
                }
                self.stats = branch.stats();
            }
        }
    }

    /// Compacts whole leaves from key `lower` on, until at least `budget` entries have been
    /// visited; see [`Versions::compact`](super::versions::Versions::compact). Returns the key to
    /// resume from, or `None` when finished.
    pub fn compact(
        &mut self,
        lower: Option<&[u8]>,
        at_rev: i64,
        budget: &mut usize,
        blocks: &mut BlockTable,
        garbage: &mut Garbage,
    ) -> Option<Vec<u8>> {
        if self.stats.stale == 0 {
            return None;
        }
        if matches!(*self.node, Node::Leaf(_)) {
            return self.compact_leaf(lower, at_rev, budget, blocks, garbage);
        }
        // A shared branch is only copied if it has stale entries, and most such branches do change.
        let Node::Branch(branch) = Arc::make_mut(&mut self.node) else { return None };
        let mut next = None;
        for (position, bounds) in branch.positions(Bounds { lower, upper: None }) {
            next = branch.children[position].compact(bounds.lower, at_rev, budget, blocks, garbage);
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
        blocks: &mut BlockTable,
        garbage: &mut Garbage,
    ) -> Option<Vec<u8>> {
        let Node::Leaf(leaf) = &*self.node else { return None };
        if leaf.entries.is_empty() || lower.is_some_and(|lower| leaf.last_key().is_some_and(|last| last < lower)) {
            return None;
        }
        *budget = budget.saturating_sub(leaf.entries.len());
        // Read the key only when it is needed, because that may cause disk I/O.
        let next = if *budget == 0 { leaf.last_key().map(|last| [last, &[0]].concat()) } else { None };
        if leaf.entries.iter(blocks).any(|entry| entry.has_garbage(at_rev))
            && let Node::Leaf(leaf) = Arc::make_mut(&mut self.node)
        {
            leaf.compact(at_rev, blocks, garbage);
            self.stats = Stats { count_changed_at: self.stats.count_changed_at, ..leaf.stats() };
        }
        next
    }

    /// Returns true if the subtree has no entries.
    pub fn is_empty(&self) -> bool {
        match &*self.node {
            Node::Leaf(leaf) => leaf.entries.is_empty(),
            Node::Branch(branch) => branch.children.is_empty(),
        }
    }

    fn width(&self) -> usize {
        match &*self.node {
            Node::Leaf(leaf) => leaf.entries.len(),
            Node::Branch(branch) => branch.children.len(),
        }
    }

    /// Returns true if this node and its right sibling fit in one node with space to spare.
    pub fn can_merge_with(&self, right: &Self) -> bool {
        let max = if matches!(*self.node, Node::Leaf(_)) { merged_leaf_max() } else { merged_branch_max() };
        self.width() + right.width() <= max
    }

    /// Merges the right sibling into this node. `separator` is the key between them in the parent.
    pub fn merge(&mut self, separator: &[u8], right: Self) {
        match (Arc::make_mut(&mut self.node), Arc::unwrap_or_clone(right.node)) {
            (Node::Leaf(left), Node::Leaf(right)) => {
                left.entries.append(right.entries);
                *left = Leaf::new(std::mem::take(&mut left.entries));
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

    fn first_key(&self) -> Option<&[u8]> {
        match &*self.node {
            Node::Leaf(leaf) => leaf.first_key(),
            Node::Branch(branch) => branch.children.first()?.first_key(),
        }
    }

    fn last_key(&self) -> Option<&[u8]> {
        match &*self.node {
            Node::Leaf(leaf) => leaf.last_key(),
            Node::Branch(branch) => branch.children.last()?.last_key(),
        }
    }

    /// Asserts the subtree's invariants and returns its height.
    #[cfg(test)]
    pub fn check_invariants(&self, blocks: &BlockTable, bounds: Bounds<'_>) -> usize {
        let exact = self.node.stats();
        let counts = |stats: &Stats| (stats.live, stats.bytes, stats.stale);
        assert_eq!(counts(&self.stats), counts(&exact), "statistics");
        assert!(
            self.stats.count_changed_at >= exact.count_changed_at,
            "count_changed_at is too low: {:?} < {exact:?}",
            self.stats
        );
        match &*self.node {
            Node::Leaf(leaf) => {
                assert_eq!(leaf.heads.len(), leaf.entries.len());
                assert!(leaf.entries.len() <= super::leaf::LEAF_MAX.get());
                leaf.entries.check_invariants();
                for (entry, head) in leaf.entries.iter(blocks).zip(&leaf.heads) {
                    assert_eq!(*head, super::search::head(entry.key(), leaf.prefix_len));
                    assert!(bounds.lower.is_none_or(|lower| lower <= entry.key()));
                    assert!(bounds.upper.is_none_or(|upper| upper > entry.key()));
                    let versions: Vec<_> = entry.versions().map(|version| version.revision()).collect();
                    assert!(versions.is_sorted_by(|a, b| a > b), "versions {versions:?}");
                    assert!(entry.versions().all(|version| version.record().key() == entry.key()));
                }
                1
            }
            Node::Branch(branch) => {
                assert!(branch.children.len() <= super::branch::BRANCH_MAX.get());
                assert_eq!(branch.separators.len() + 1, branch.children.len());
                let last = branch.children.len() - 1;
                let heights = branch.children.iter().enumerate().map(|(pos, child)| {
                    child.check_invariants(
                        blocks,
                        Bounds {
                            lower: if pos == 0 { bounds.lower } else { Some(branch.separators.get(pos - 1)) },
                            upper: if pos == last { bounds.upper } else { Some(branch.separators.get(pos)) },
                        },
                    )
                });
                let heights: Vec<usize> = heights.collect();
                assert!(heights.iter().all(|height| *height == heights[0]), "all leaves have equal depth");
                heights[0] + 1
            }
        }
    }
}

impl Node {
    /// Computes the node's statistics. A leaf's `count_changed_at` is 0, because it cannot be
    /// derived from the entries.
    fn stats(&self) -> Stats {
        match self {
            Self::Leaf(leaf) => leaf.stats(),
            Self::Branch(branch) => branch.stats(),
        }
    }
}

/// Splits `positions` into batches whose records are prefetched together.
fn prefetch_batches(positions: Range<usize>) -> impl DoubleEndedIterator<Item = Range<usize>> {
    let end = positions.end;
    positions.step_by(PREFETCH_BATCH).map(move |start| start..end.min(start + PREFETCH_BATCH))
}
