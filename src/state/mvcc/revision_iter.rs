//! Versions in the order of their revisions, as snapshots, hashes and the checkpoint want them, from an index that has them by key.
//!
//! To sort all at once takes as much memory again as the index does. So they are gathered a *run* of revisions at a time, each by a walk
//! over the whole index; a sample says where runs end.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use super::event::Revision;
use super::evict_behind::EvictBehind;
use super::key_index::{Entry, KeyIndex, PREFETCH_BATCH, VersionRef, prefetch_records};
use crate::proto::{Block, Record};

/// A run has about so many versions, at 32 bytes each, …
const RUN_VERSIONS: usize = if cfg!(test) { 6 } else { 1 << 19 };
/// … or more, where there would be more runs than this: the time grows no faster than the index, and the memory is 2 bytes a version.
const RUNS_MAX: usize = 16;
/// One version in so many is in the sample. A prime, so that it does not keep step with how keys were written.
const SAMPLE_INTERVAL: usize = if cfg!(test) { 3 } else { 1021 };
/// When memory is short, the disk is asked for so many bytes of records at a time, while those before are read.
const READAHEAD_BYTES: usize = 2 << 20;
/// Records that lie no further apart than this are asked for as one.
const GAP_BYTES_MAX: usize = 16 << 10;

/// A record at its place in MVCC time; the flag says whether it is a tombstone.
pub type VersionedRecord<'a> = (Revision, bool, Cow<'a, Record>);

/// What is done with the records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordAccess {
    /// They are read, and so are fetched ahead, and given back behind.
    Bytes,
    /// Only their lengths count, and the keys of tombstones.
    Sizes,
}

/// The versions for which holds what `select` gives for their entry, oldest first.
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

/// In the same order, and compared without a branch; `0 <= sub`.
#[inline]
fn sort_key(revision: Revision) -> i128 {
    i128::from(revision.main) << i64::BITS | i128::from(revision.sub as u64)
}

/// The revisions of each run, without gaps, and about how many versions one has.
fn plan_runs(index: &KeyIndex) -> (Vec<Range<Revision>>, usize) {
    let (mut sample, mut versions) = (Vec::new(), 0_usize);
    index.for_each(|entry| {
        entry.for_each_version(|version| {
            versions += 1;
            if versions.is_multiple_of(SAMPLE_INTERVAL) {
                sample.push(version.revision());
            }
        });
    });
    sample.sort_unstable();
    let runs = versions.div_ceil(RUN_VERSIONS).clamp(1, RUNS_MAX);
    let ends = (1..runs).map(|run| sample[run * sample.len() / runs]);
    let [first, last] = [i64::MIN, i64::MAX].map(|bound| Revision { main: bound, sub: bound });
    let bounds: Vec<Revision> = std::iter::once(first).chain(ends).chain([last]).collect();
    (bounds.windows(2).map(|pair| pair[0]..pair[1]).collect(), versions / runs)
}

/// Sorted versions.
struct Run<'a> {
    versions: Vec<VersionRef<'a>>,
    access: RecordAccess,
    next: usize,
    /// The disk was asked for those before this one, …
    prefetched_end: usize,
    /// … and is asked for more when it is the turn of this one.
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
            // In a block one follows the other, which the processor finds out by itself.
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

/// Asks the disk for the first of these; how many that were.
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

/// Places, of which those that follow each other closely are one.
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

    /// Some keys with many versions, and revisions with many keys, which have nothing to do with their order.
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

    /// All were in one list, which for thirty million keys was longer than the index.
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
}
