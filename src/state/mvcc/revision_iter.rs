//! Iterates over versions in revision order, which snapshots, hashes and the checkpoint need. The
//! index itself is ordered by key.
//!
//! Sorting all versions at once would need as much memory again as the index. They are instead
//! collected and sorted one *run* of revisions at a time, with a full index scan per run. A sample
//! determines the run boundaries.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use super::evict_behind::EvictBehind;
use super::key_index::{Entry, KeyIndex, PREFETCH_BATCH, VersionRef, prefetch_records};
use crate::base::tunable::Tunable;
use crate::proto::{Block, Record};
use crate::state::event::Revision;

/// The target number of versions per run, at 32 bytes each.
const RUN_VERSIONS: Tunable<usize> = Tunable::new(1 << 19, 6);
/// The most runs. Beyond this, runs grow instead, so that the time stays linear in the index size
/// and the memory is 2 bytes per version.
const RUNS_MAX: usize = 16;
/// One version in this many is sampled. It is prime, to avoid aliasing with periodic write
/// patterns.
const SAMPLE_INTERVAL: Tunable<usize> = Tunable::new(1021, 3);
/// Record bytes prefetched from disk at a time while memory is oversubscribed. The I/O overlaps
/// with reading the previous records.
const READAHEAD_BYTES: usize = 2 << 20;
/// Records at most this far apart are prefetched as one range.
const GAP_BYTES_MAX: usize = 16 << 10;

/// A revision, a tombstone flag and the record.
pub type VersionedRecord<'a> = (Revision, bool, Cow<'a, Record>);

/// Declares which parts of the records the caller will read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordAccess {
    /// The full content. Records are prefetched before use and evicted afterwards.
    Bytes,
    /// Only the sizes, and the keys of tombstones.
    Sizes,
}

/// Iterates over versions, oldest first. `select` returns the filter for each entry's versions.
pub fn iter_by_revision<'a, F: Fn(VersionRef<'a>) -> bool>(
    index: &'a KeyIndex,
    access: RecordAccess,
    select: impl Fn(Entry<'a>) -> F,
) -> impl Iterator<Item = VersionedRecord<'a>> {
    let (runs, versions_per_run) = plan_runs(index);
    let mut evictor = EvictBehind::default();
    let versions = runs.into_iter().flat_map(move |revisions| {
        let mut versions = Vec::with_capacity(versions_per_run + versions_per_run / 8);
        index.for_each(|entry| {
            if entry.newest().revision() < revisions.start {
                return;
            }
            let is_selected = select(entry);
            entry.for_each_version_in(&revisions, |version| {
                if is_selected(version) {
                    versions.push(version);
                }
            });
        });
        versions.sort_unstable_by_key(|version| sort_key(version.revision()));
        Run { versions, access, next: 0, prefetched_end: 0, next_prefetch_at: 0 }
    });
    versions.map(move |version| {
        if access == RecordAccess::Bytes || version.is_tombstone() {
            evictor.record_access(version.block_range());
        }
        (version.revision(), version.is_tombstone(), version.record())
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
fn plan_runs(index: &KeyIndex) -> (Vec<Range<Revision>>, usize) {
    let (mut sample, mut versions) = (Vec::new(), 0_usize);
    index.for_each(|entry| {
        entry.for_each_version(|version| {
            versions += 1;
            if versions.is_multiple_of(SAMPLE_INTERVAL.get()) {
                sample.push(version.revision());
            }
        });
    });
    sample.sort_unstable();
    let runs = versions.div_ceil(RUN_VERSIONS.get()).clamp(1, RUNS_MAX);
    let ends = (1..runs).map(|run| sample[run * sample.len() / runs]);
    let [first, last] = [i64::MIN, i64::MAX].map(|bound| Revision { main: bound, sub: bound });
    let bounds: Vec<Revision> = std::iter::once(first).chain(ends).chain([last]).collect();
    (bounds.windows(2).map(|pair| pair[0]..pair[1]).collect(), versions / runs)
}

/// An iterator over the sorted versions of one run.
struct Run<'a> {
    versions: Vec<VersionRef<'a>>,
    access: RecordAccess,
    next: usize,
    /// Readahead has been started for the versions before this position.
    prefetched_end: usize,
    /// The position that triggers the next readahead.
    next_prefetch_at: usize,
}

impl<'a> Iterator for Run<'a> {
    type Item = VersionRef<'a>;

    fn next(&mut self) -> Option<VersionRef<'a>> {
        let version = *self.versions.get(self.next)?;
        if self.access == RecordAccess::Bytes {
            self.prefetch();
        }
        self.next += 1;
        Some(version)
    }
}

impl Run<'_> {
    fn prefetch(&mut self) {
        if self.next.is_multiple_of(PREFETCH_BATCH) {
            // Only heap records need this. Blocks are read sequentially, which the hardware
            // prefetcher handles.
            prefetch_records(
                self.versions[self.next..].iter().take(PREFETCH_BATCH).filter_map(|version| version.heap_record()),
            );
        }
        if self.next >= self.next_prefetch_at && Record::may_be_paged_out() {
            self.next_prefetch_at = self.prefetched_end.max(self.next);
            self.prefetched_end = self.next_prefetch_at + start_readahead(&self.versions[self.next_prefetch_at..]);
        }
    }
}

/// Starts readahead for the first [`READAHEAD_BYTES`] of `versions`, and returns how many versions
/// that covers.
fn start_readahead(versions: &[VersionRef<'_>]) -> usize {
    let mut bytes = 0;
    let is_in_window = |version: &&VersionRef<'_>| {
        let has_space = bytes < READAHEAD_BYTES;
        bytes += version.size();
        has_space
    };
    let window = &versions[..versions.iter().take_while(is_in_window).count()];
    for (block, range) in coalesce(window.iter().filter_map(|version| version.block_range())) {
        block.prefetch(range);
    }
    window.len()
}

/// Merges consecutive ranges that are close together in the same block.
fn coalesce<'a>(
    ranges: impl Iterator<Item = (&'a Arc<Block>, Range<usize>)>,
) -> impl Iterator<Item = (&'a Arc<Block>, Range<usize>)> {
    let mut ranges = ranges.peekable();
    std::iter::from_fn(move || {
        let (block, mut range) = ranges.next()?;
        while let Some((_, next)) = ranges.next_if(|(other, next)| {
            Arc::ptr_eq(block, other) && (range.end..=range.end + GAP_BYTES_MAX).contains(&next.start)
        }) {
            range.end = next.end;
        }
        Some((block, range))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::mvcc::key_index::Version;

    /// Builds an index with many versions per key and many keys per revision. Key order and
    /// revision order are unrelated.
    fn index(versions: i64) -> (KeyIndex, Vec<Revision>) {
        let mut index = KeyIndex::default();
        let revisions: Vec<Revision> =
            (0..versions).map(|pos| Revision { main: 2 + pos / 70, sub: pos % 70 }).collect();
        for (revision, pos) in revisions.iter().zip(0_u64..) {
            let key = format!("{}", pos.wrapping_mul(0x9e37_79b9_7f4a_7c15) % 701);
            index.write(key.as_bytes(), |_| Version::new(Record::tombstone(key.as_bytes(), 1), *revision, false));
        }
        (index, revisions)
    }

    #[test]
    fn versions_are_yielded_once_in_revision_order() {
        for versions in [0, 1, 6, 7, 100, 3000] {
            let (index, revisions) = index(versions);
            assert!(
                iter_by_revision(&index, RecordAccess::Bytes, |_| |_| true)
                    .map(|(revision, ..)| revision)
                    .eq(revisions)
            );
        }
    }

    /// For thirty million keys, a single sorted list would be larger than the index.
    #[test]
    fn each_run_holds_a_small_fraction_of_the_versions() {
        let (index, revisions) = index(3000);
        let (runs, _) = plan_runs(&index);
        let lengths = runs.iter().map(|run| revisions.iter().filter(|revision| run.contains(revision)).count());
        let longest = lengths.max().unwrap();
        assert!(runs.len() == RUNS_MAX && longest < 2 * revisions.len() / RUNS_MAX, "{longest} in one of {runs:?}");
    }

    #[test]
    fn nearby_ranges_are_coalesced() {
        let [a, b] = [(); 2].map(|()| Block::new(vec![0; 4 * GAP_BYTES_MAX].into()));
        let far = 2 * GAP_BYTES_MAX;
        let ranges = [(&a, 0..10), (&a, 26..40), (&a, far..far + 5), (&b, far + 9..far + 20), (&b, 0..5)];
        let actual: Vec<_> = coalesce(ranges.into_iter()).map(|(_, range)| range).collect();
        assert_eq!(actual, [0..40, far..far + 5, far + 9..far + 20, 0..5]);
    }

    #[test]
    fn revisions_stay_ordered_across_runs() {
        let (index, revisions) = index(RUN_VERSIONS.get() as i64 + 1);
        assert_eq!(plan_runs(&index).0.len(), 2);
        let versions = iter_by_revision(&index, RecordAccess::Sizes, |_| |_| true);
        assert!(versions.map(|(revision, ..)| revision).eq(revisions));
    }
}
