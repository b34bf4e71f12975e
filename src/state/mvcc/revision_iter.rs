//! Versions in the order of their revisions, as snapshots, hashes and the checkpoint want them, from an index that has them by key.
//!
//! To sort all at once takes as much memory again as the index does. So they are gathered a *run* of revisions at a time, each by a walk
//! over the whole index; a sample says where runs end.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use super::event::Revision;
use super::evict_behind::Trail;
use super::key_index::{Entry, FETCH, KeyIndex, VersionRef, fetch};
use crate::proto::{Block, Record};

/// A run has about so many versions, at 32 bytes each, …
const RUN_VERSIONS: usize = if cfg!(test) { 6 } else { 1 << 19 };
/// … or more, where there would be more runs than this: the time grows no faster than the index, and the memory is 2 bytes a version.
const RUNS_MAX: usize = 16;
/// One version in so many is in the sample. A prime, so that it does not keep step with how keys were written.
const SAMPLED_ONE_IN: usize = if cfg!(test) { 3 } else { 1021 };
/// When memory is short, the disk is asked for so many bytes of records at a time, while those before are read.
const CALLED_BYTES: usize = 2 << 20;
/// Records that lie no further apart than this are asked for as one.
const GAP_BYTES_MAX: usize = 16 << 10;

/// A record at its place in MVCC time; the flag says whether it is a tombstone.
pub type Placed<'a> = (Revision, bool, Cow<'a, Record>);

/// What is done with the records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Use {
    /// They are read, and so are fetched ahead, and given back behind.
    Bytes,
    /// Only their lengths count, and the keys of tombstones.
    Sizes,
}

/// The versions for which holds what `select` gives for their entry, oldest first.
pub fn in_order<'a, F: Fn(VersionRef<'a>) -> bool>(
    index: &'a KeyIndex,
    wanted: Use,
    select: impl Fn(Entry<'a>) -> F,
) -> impl Iterator<Item = Placed<'a>> {
    let (runs, versions_each) = runs(index);
    let mut trail = Trail::default();
    let versions = runs.into_iter().flat_map(move |revisions| {
        let mut versions = Vec::with_capacity(versions_each + versions_each / 8);
        index.for_each(|entry| {
            if entry.newest().revision() < revisions.start {
                return;
            }
            let is_selected = select(entry);
            entry.for_each_version_of(&revisions, |version| {
                if is_selected(version) {
                    versions.push(version);
                }
            });
        });
        versions.sort_unstable_by_key(|version| as_number(version.revision()));
        Run { versions, wanted, next: 0, called: 0, calls_at: 0 }
    });
    versions.map(move |version| {
        if wanted == Use::Bytes || version.is_tombstone() {
            trail.note(version.in_block());
        }
        (version.revision(), version.is_tombstone(), version.record())
    })
}

/// In the same order, and compared without a branch; `0 <= sub`.
#[inline]
fn as_number(revision: Revision) -> i128 {
    i128::from(revision.main) << i64::BITS | i128::from(revision.sub as u64)
}

/// The revisions of each run, without gaps, and about how many versions one has.
fn runs(index: &KeyIndex) -> (Vec<Range<Revision>>, usize) {
    let (mut sample, mut versions) = (Vec::new(), 0_usize);
    index.for_each(|entry| {
        entry.for_each_version(|version| {
            versions += 1;
            if versions.is_multiple_of(SAMPLED_ONE_IN) {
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
    wanted: Use,
    next: usize,
    /// The disk was asked for those before this one, …
    called: usize,
    /// … and is asked for more when it is the turn of this one.
    calls_at: usize,
}

impl<'a> Iterator for Run<'a> {
    type Item = VersionRef<'a>;

    fn next(&mut self) -> Option<VersionRef<'a>> {
        let version = *self.versions.get(self.next)?;
        if self.wanted == Use::Bytes {
            self.look_ahead();
        }
        self.next += 1;
        Some(version)
    }
}

impl Run<'_> {
    fn look_ahead(&mut self) {
        if self.next.is_multiple_of(FETCH) {
            // In a block one follows the other, which the processor finds out by itself.
            fetch(self.versions[self.next..].iter().take(FETCH).filter_map(|version| version.alone()));
        }
        if self.next >= self.calls_at && Record::may_be_far() {
            self.calls_at = self.called.max(self.next);
            self.called = self.calls_at + call_for_some(&self.versions[self.calls_at..]);
        }
    }
}

/// Asks the disk for the first of these; how many that were.
fn call_for_some(versions: &[VersionRef<'_>]) -> usize {
    let mut bytes = 0;
    let is_called = |version: &&VersionRef<'_>| {
        let is_room = bytes < CALLED_BYTES;
        bytes += version.size();
        is_room
    };
    let some = &versions[..versions.iter().take_while(is_called).count()];
    for (block, place) in joined(some.iter().filter_map(|version| version.in_block())) {
        block.call_for(place);
    }
    some.len()
}

/// Places, of which those that follow each other closely are one.
fn joined<'a>(
    places: impl Iterator<Item = (&'a Arc<Block>, Range<usize>)>,
) -> impl Iterator<Item = (&'a Arc<Block>, Range<usize>)> {
    let mut places = places.peekable();
    std::iter::from_fn(move || {
        let (block, mut place) = places.next()?;
        while let Some((_, next)) = places.next_if(|(other, next)| {
            Arc::ptr_eq(block, other) && (place.end..=place.end + GAP_BYTES_MAX).contains(&next.start)
        }) {
            place.end = next.end;
        }
        Some((block, place))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::mvcc::key_index::Version;

    /// Some keys with many versions, and revisions with many keys, which have nothing to do with their order.
    fn index(versions: i64) -> (KeyIndex, Vec<Revision>) {
        let mut index = KeyIndex::default();
        let revisions: Vec<Revision> = (0..versions).map(|at| Revision { main: 2 + at / 70, sub: at % 70 }).collect();
        for (revision, at) in revisions.iter().zip(0_u64..) {
            let key = format!("{}", at.wrapping_mul(0x9e37_79b9_7f4a_7c15) % 701);
            index.write(key.as_bytes(), |_| Version::new(Record::tombstone(key.as_bytes(), 1), *revision, false));
        }
        (index, revisions)
    }

    #[test]
    fn every_version_comes_once_and_in_its_turn() {
        for versions in [0, 1, 6, 7, 100, 3000] {
            let (index, revisions) = index(versions);
            assert!(in_order(&index, Use::Bytes, |_| |_| true).map(|(revision, ..)| revision).eq(revisions));
        }
    }

    /// All were in one list, which for thirty million keys was longer than the index.
    #[test]
    fn a_small_part_of_many_versions_is_in_memory_at_a_time() {
        let (index, revisions) = index(3000);
        let (runs, _) = runs(&index);
        let lengths = runs.iter().map(|run| revisions.iter().filter(|revision| run.contains(revision)).count());
        let longest = lengths.max().unwrap();
        assert!(runs.len() == RUNS_MAX && longest < 2 * revisions.len() / RUNS_MAX, "{longest} in one of {runs:?}");
    }

    #[test]
    fn neighbours_are_asked_of_the_disk_as_one() {
        let [a, b] = [(); 2].map(|()| Block::new(vec![0; 4 * GAP_BYTES_MAX].into()));
        let far = 2 * GAP_BYTES_MAX;
        let places = [(&a, 0..10), (&a, 26..40), (&a, far..far + 5), (&b, far + 9..far + 20), (&b, 0..5)];
        let found: Vec<_> = joined(places.into_iter()).map(|(_, place)| place).collect();
        assert_eq!(found, [0..40, far..far + 5, far + 9..far + 20, 0..5]);
    }
}
