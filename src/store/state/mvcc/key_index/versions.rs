//! The superseded versions of one key. They are rarely read, but make up most of an index that is
//! rarely compacted, so they stay encoded: in *runs* of versions, newest first.

use kelson_base::proto::{Revision, Version};
use kelson_base::tunable::Tunable;
use triomphe::ThinArc;

use super::list::{List, RemovedItems};

/// The length at which a run is full. Runs are decoded from the start and copied on every change.
const RUN_BYTES: Tunable<usize> = Tunable::new(256, 16);

/// An immutable, non-empty run.
type Run = ThinArc<(), u8>;

/// A key's superseded versions. Clones share the runs.
///
/// Every `is_old` predicate must be monotonic: if it holds for a revision, it holds for all older
/// ones.
#[derive(Clone, Debug, Default)]
pub(crate) struct OlderVersions {
    /// `None` only if there are no versions.
    newest: Option<Run>,
    full: List<FullRun>,
    /// The total size of the versions' records.
    record_bytes: u64,
}

/// A full run with its oldest revision and its records' size, so that it is skipped or dropped
/// without decoding.
#[derive(Clone, Debug)]
struct FullRun {
    oldest: Revision,
    record_bytes: u64,
    run: Run,
}

/// The versions that compaction removed from the index, to be counted and freed outside any lock.
#[derive(Debug, Default)]
pub(crate) struct Garbage {
    pub(super) versions: Vec<Version>,
    runs: Vec<RemovedItems<FullRun>>,
}

impl OlderVersions {
    /// Returns true if there are no versions.
    pub(crate) fn is_empty(&self) -> bool {
        debug_assert!(self.newest.is_some() || self.full.is_empty(), "the newest run is removed last");
        self.newest.is_none()
    }

    /// Returns the heap memory used.
    pub(crate) fn bytes(&self) -> usize {
        let runs = self.newest.iter().chain(self.full.iter().map(|full| &full.run));
        self.full.bytes() + runs.map(|run| size_of::<[usize; 2]>() + run.slice.len()).sum::<usize>()
    }

    /// Returns the total size of the versions' records.
    pub(crate) fn record_bytes(&self) -> u64 {
        self.record_bytes
    }

    /// Adds an encoded version that is newer than all others.
    pub(crate) fn push(&mut self, encoded: &[u8]) {
        self.record_bytes += u64::from(Version::decode(&mut &*encoded).expect("a leaf is well-formed").size);
        if let Some(run) = self.newest.take_if(|run| run.slice.len() >= RUN_BYTES.get()) {
            self.full.push(FullRun::new(run));
        }
        let older = self.newest.as_ref().map_or(&[][..], |run| &run.slice);
        self.newest = Some(ThinArc::from_header_and_slice((), &[encoded, older].concat()));
    }

    /// Iterates over the versions that satisfy `is_old`, newest first.
    pub(crate) fn iter(&self, is_old: impl Fn(Revision) -> bool + Copy) -> impl Iterator<Item = Version> {
        let full = self.full.iter().skip_while(move |full| !is_old(full.oldest)).map(|full| &full.run);
        self.newest.iter().chain(full).flat_map(decode).skip_while(move |version| !is_old(version.revision()))
    }

    /// Returns the newest version that satisfies `is_old`. Decodes at most two runs.
    pub(crate) fn find_newest(&self, is_old: impl Fn(Revision) -> bool) -> Option<Version> {
        let find = |run| decode(run).find(|version| is_old(version.revision()));
        find(self.newest.as_ref()?).or_else(|| find(&self.full.find_newest(|full| is_old(full.oldest))?.run))
    }

    /// Moves the versions before revision `end` into `garbage`.
    pub(crate) fn remove_before(&mut self, end: Revision, garbage: &mut Garbage) {
        let truncated_before = garbage.versions.len();
        self.newest = self.newest.as_ref().and_then(|run| garbage.truncate(run, end));
        // Truncate the run that straddles `end`. After that, a run with an old version has no other.
        if let Some((runs, pos)) = self.full.find_newest_mut(|full| full.oldest < end)
            && decode(&runs[pos].run).any(|version| version.revision() >= end)
            && let Some(run) = garbage.truncate(&runs[pos].run, end)
        {
            runs[pos] = FullRun::new(run);
        }
        let runs = self.full.remove_old(|full| full.oldest < end, |_| false);
        self.record_bytes -= total_size(garbage.versions[truncated_before..].iter().copied());
        self.record_bytes -= runs.iter().map(|full| full.record_bytes).sum::<u64>();
        garbage.runs.extend(Some(runs).filter(|runs| !runs.is_empty()));
    }
}

impl FullRun {
    fn new(run: Run) -> Self {
        let oldest = decode(&run).last().expect("a run is never empty").revision();
        Self { oldest, record_bytes: total_size(decode(&run)), run }
    }
}

impl Garbage {
    /// Iterates over all dropped versions, in no particular order.
    pub(crate) fn versions(&self) -> impl Iterator<Item = Version> {
        let runs = self.runs.iter().flat_map(RemovedItems::iter);
        self.versions.iter().copied().chain(runs.flat_map(|full| decode(&full.run)))
    }

    /// Takes the versions of `run` before `end`, and returns the others, if there are any.
    fn truncate(&mut self, run: &Run, end: Revision) -> Option<Run> {
        let mut kept = Vec::new();
        for version in decode(run) {
            if version.revision() < end { self.versions.push(version) } else { version.encode(&mut kept) }
        }
        (!kept.is_empty()).then(|| ThinArc::from_header_and_slice((), &kept))
    }
}

fn total_size(versions: impl Iterator<Item = Version>) -> u64 {
    versions.map(|version| u64::from(version.size)).sum()
}

fn decode(run: &Run) -> impl Iterator<Item = Version> {
    let mut rest = &run.slice;
    std::iter::from_fn(move || (!rest.is_empty()).then(|| Version::decode(&mut rest).expect("a run is well-formed")))
}
