//! Derives from a history's responses the time by which each revision must have existed.
//!
//! The lease checkers measure a lease's age at that time. A watch or a later observation may report
//! the deletion of its keys much later, when the TTL has passed anyway.

use std::collections::BTreeMap;

/// Maps each observed revision to the earliest arrival of a response at that revision or a later
/// one.
pub struct Visible(BTreeMap<i64, u64>);

impl Visible {
    /// Builds the map from the revision and arrival time of each response.
    pub fn new(responses: impl IntoIterator<Item = (i64, u64)>) -> Self {
        let mut responses: Vec<(i64, u64)> = responses.into_iter().collect();
        responses.sort_unstable();
        let (mut by_revision, mut earliest) = (BTreeMap::new(), u64::MAX);
        for (revision, arrived) in responses.into_iter().rev() {
            earliest = earliest.min(arrived);
            by_revision.insert(revision, earliest);
        }
        Self(by_revision)
    }

    /// The earliest time by which `revision` is known to have existed; `seen` is one such time.
    pub fn by(&self, revision: i64, seen: u64) -> u64 {
        self.0.range(revision..).next().map_or(seen, |(_, arrived)| seen.min(*arrived))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_revision_implies_earlier_ones() {
        let visible = Visible::new([(4, 90), (7, 50), (2, 10), (7, 60)]);
        assert_eq!([2, 3, 4, 7, 8].map(|revision| visible.by(revision, 100)), [10, 50, 50, 50, 100]);
        assert_eq!(visible.by(3, 20), 20);
    }
}
