//! Branch (internal) nodes of the key index: child subtrees with separator keys between them.

use std::sync::Arc;

use kelson_base::tunable::Tunable;

use super::leaf::{GROWTH_STEP, RightHalf};
use super::node::{Split, Subtree};
use super::separators::Separators;
use super::sparse::take_exact;
use super::stats::{Bounds, Stats};

/// The most children per branch. Small in tests, like the leaf size.
pub(crate) const BRANCH_MAX: Tunable<usize> = Tunable::new(64, 4);

/// As with leaves, siblings are merged if the result is at most three quarters full.
pub(crate) fn merged_branch_max() -> usize {
    BRANCH_MAX.get() / 4 * 3
}

/// Subtrees of one height, in key order, with separators between them.
#[derive(Clone, Debug)]
pub(crate) struct Branch {
    /// One fewer than there are children.
    pub(crate) separators: Arc<Separators>,
    /// Never empty, except temporarily during compaction.
    pub children: Vec<Subtree>,
}

impl Branch {
    /// Returns the sum of the children's statistics.
    pub(crate) fn stats(&self) -> Stats {
        self.children.iter().fold(Stats::default(), |sum, child| sum.plus(&child.stats))
    }

    /// Yields the position of each child that may hold keys in `bounds`, with the bounds that still
    /// apply to that child.
    pub(crate) fn positions<'a>(
        &self,
        bounds: Bounds<'a>,
    ) -> impl DoubleEndedIterator<Item = (usize, Bounds<'a>)> + use<'a> {
        let first = bounds.lower.map_or(0, |key| self.separators.child_position(key));
        let last =
            bounds.upper.map_or(self.children.len().saturating_sub(1), |key| self.separators.child_position(key));
        let end = if self.children.is_empty() { first } else { last + 1 };
        (first..end).map(move |pos| {
            let lower = bounds.lower.filter(|_| pos == first);
            let upper = bounds.upper.filter(|_| pos == last);
            (pos, Bounds { lower, upper })
        })
    }

    /// Like [`Branch::positions`], but yields the children.
    pub(crate) fn children_in<'s, 'b>(
        &'s self,
        bounds: Bounds<'b>,
    ) -> impl DoubleEndedIterator<Item = (&'s Subtree, Bounds<'b>)> + use<'s, 'b> {
        self.positions(bounds).map(|(pos, bounds)| (&self.children[pos], bounds))
    }

    /// Inserts the right half of the split child `pos`. If this branch then overflows, splits it
    /// too and returns its right half.
    pub(crate) fn insert(&mut self, pos: usize, split: Split) -> Option<RightHalf<Self>> {
        self.separators = Arc::new(self.separators.with_inserted(pos, &split.separator));
        if self.children.len() == self.children.capacity() {
            self.children.reserve_exact(GROWTH_STEP);
        }
        self.children.insert(pos + 1, split.right);
        debug_assert_eq!(self.separators.len() + 1, self.children.len(), "separators stand between the children");
        if self.children.len() <= BRANCH_MAX.get() {
            return None;
        }
        let middle = self.children.len() / 2;
        let children = self.children.split_off(middle);
        self.children = take_exact(&mut self.children);
        let separator = self.separators.get(middle - 1).into();
        let right = Self { separators: Arc::new(self.separators.slice(middle..self.separators.len())), children };
        self.separators = Arc::new(self.separators.slice(0..middle - 1));
        Some((separator, right))
    }

    /// Drops empty children and merges small siblings. May leave the branch empty.
    pub(crate) fn merge_small_children(&mut self) {
        let can_merge = |pair: &[Subtree]| pair[0].can_merge_with(&pair[1]);
        if !self.children.iter().any(Subtree::is_empty) && !self.children.windows(2).any(can_merge) {
            return;
        }
        let separators = Arc::clone(&self.separators);
        let mut kept: Vec<Subtree> = Vec::with_capacity(self.children.len());
        let mut kept_separators: Vec<&[u8]> = Vec::with_capacity(self.children.len());
        for (pos, child) in self.children.drain(..).enumerate() {
            if child.is_empty() {
                continue;
            }
            // Any separator between two kept children is valid. Use the one just before the right
            // child.
            let separator = if pos == 0 { &[][..] } else { separators.get(pos - 1) };
            match kept.last_mut() {
                Some(left) if left.can_merge_with(&child) => left.merge(separator, child),
                Some(_) => {
                    kept_separators.push(separator);
                    kept.push(child);
                }
                None => kept.push(child),
            }
        }
        self.separators = Arc::new(Separators::new(kept_separators.into_iter()));
        self.children = kept;
    }
}
