//! Iterates over versions in revision order, which snapshots and hashes need. The
//! index itself is ordered by key.
//!
//! Sorting all versions at once would need as much memory again as the index. They are instead
//! collected and sorted one *run* of revisions at a time, with a full index scan per run. A sample
//! determines the run boundaries.

use std::ops::Range;

use kelson_base::memory_budget;
use kelson_base::proto::{Revision, Version};
use kelson_base::tunable::Tunable;

use super::key_index::{Entry, KeyIndex};

/// The target number of versions per run, at 48 bytes each.
const RUN_VERSIONS: Tunable<usize> = Tunable::new(1 << 18, 6);
/// The most runs. Beyond this, runs grow instead, so that the time stays linear in the index size.
/// Only the memory budget can make them more numerous.
const RUNS_MAX: usize = 16;
/// One version in this many is sampled. It is prime, to avoid aliasing with periodic write
/// patterns.
const SAMPLE_INTERVAL: Tunable<usize> = Tunable::new(1021, 3);

/// A source of index entries that can be scanned repeatedly.
pub(crate) trait Entries {
    /// Visits every entry, including deleted keys.
    fn for_each(&self, visit: impl FnMut(Entry<'_>));
}

impl Entries for KeyIndex {
    fn for_each(&self, mut visit: impl FnMut(Entry<'_>)) {
        Self::for_each(self, &mut visit);
    }
}

/// Iterates over versions, oldest first. `select` returns the filter for each entry's versions.
pub(crate) fn iter_by_revision<F: Fn(Version) -> bool>(
    index: &impl Entries,
    select: impl Fn(Entry<'_>) -> F,
) -> impl Iterator<Item = Version> {
    let (runs, versions_per_run) = plan_runs(index);
    let reader_bytes = memory_budget::charge_reader(versions_per_run * size_of::<Version>());
    runs.into_iter().flat_map(move |revisions| {
        // The iterator owns the charge.
        let _charge = &reader_bytes;
        let mut versions = Vec::with_capacity(versions_per_run + versions_per_run / 8);
        index.for_each(|entry| {
            if entry.newest_revision() < revisions.start {
                return;
            }
            // Most entries have no version in this run, and their filter may be expensive.
            let mut is_selected = None;
            entry.versions_in(revisions.clone()).for_each(|version| {
                if is_selected.get_or_insert_with(|| select(entry))(version) {
                    versions.push(version);
                }
            });
        });
        versions.sort_unstable_by_key(|version| sort_key(version.revision()));
        versions
    })
}

/// Maps a revision to an integer with the same order, for branch-free comparison. Requires
/// `sub >= 0`.
#[inline]
fn sort_key(revision: Revision) -> i128 {
    i128::from(revision.main) << i64::BITS | i128::from(revision.sub as u64)
}

/// Returns the contiguous revision ranges of the runs, and the approximate number of versions per
/// run.
fn plan_runs(index: &impl Entries) -> (Vec<Range<Revision>>, usize) {
    let (mut sample, mut versions) = (Vec::new(), 0_usize);
    index.for_each(|entry| {
        entry.versions().for_each(|version| {
            versions += 1;
            if versions.is_multiple_of(SAMPLE_INTERVAL.get()) {
                sample.push(version.revision());
            }
        });
    });
    sample.sort_unstable();
    let runs = versions.div_ceil(RUN_VERSIONS.get()).clamp(1, RUNS_MAX);
    let runs = runs.max((versions * size_of::<Version>()).div_ceil(memory_budget::SORTED_VERSIONS.bytes()));
    let ends = (1..runs).map(|run| sample[run * sample.len() / runs]);
    let [first, last] = [i64::MIN, i64::MAX].map(|bound| Revision { main: bound, sub: bound });
    let bounds: Vec<Revision> = std::iter::once(first).chain(ends).chain([last]).collect();
    (bounds.windows(2).map(|pair| pair[0]..pair[1]).collect(), versions / runs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revisions_stay_ordered_across_runs() {
        let (mut index, revisions) = (KeyIndex::default(), 1..=RUN_VERSIONS.get() as i64 + 1);
        for main in revisions.clone() {
            index.write(&(main * 7919 % 1009).to_be_bytes(), |_| Version { main, ..Version::default() });
        }
        assert_eq!(plan_runs(&index).0.len(), 2);
        assert!(iter_by_revision(&index, |_| |_| true).map(|version| version.main).eq(revisions));
    }
}
