//! The records that members exchange to repair their data files. `raft::resync::records` carries
//! them, and `repair` and `rebuild` use them.
//!
//! Members have different files and keys, but the same record at each revision. A request therefore
//! names a range of revisions, and the response is a [`RecordRun`].

use std::io;
use std::ops::Range;

use kelson_base::proto::{Record, Revision, Version};

use super::format::Item;

/// A run ends with the record that takes it to this size.
const RUN_BYTES: usize = 256 << 10;
/// The most records that one request is made for.
pub(super) const WANTED_MAX: usize = 4096;

/// The result of asking peers for records.
pub type Fetched = Result<Vec<(Version, Record)>, Unfetched>;

/// The reason why a peer has not supplied a record. Of several peers' reasons, the greatest counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Unfetched {
    /// The peer's copy is corrupt or different, or its release does not serve records.
    #[error("no peer supplies an intact copy")]
    Lacking,
    /// The peer is down, busy or behind.
    #[error("a peer that may have a copy is unavailable")]
    Unavailable,
    /// The peer has compacted the record, so this member will too.
    #[error("the peers have compacted the record")]
    Compacted,
    /// This member cannot call its peers now.
    #[error("the member is starting or stopping")]
    Offline,
}

impl Unfetched {
    /// Returns the reason that `error` was made from, if any.
    pub fn of(error: &io::Error) -> Option<Self> {
        error.get_ref()?.downcast_ref().copied()
    }
}

impl From<Unfetched> for io::Error {
    fn from(reason: Unfetched) -> Self {
        // This kind says nothing about the local disk.
        Self::new(io::ErrorKind::Interrupted, reason)
    }
}

/// The peers of a running member.
pub trait RecordPeers: Send + Sync {
    /// Returns the records of a non-empty prefix of `wanted`, which ascends. Each matches this
    /// member's key index. Asks each peer at most once. Blocks.
    ///
    /// # Errors
    /// Fails if no peer supplies the first record.
    fn fetch(&self, wanted: &[Revision]) -> Fetched;
}

/// All of a member's live records in a range of revisions.
#[derive(Clone)]
pub struct RecordRun {
    /// A prefix of the requested range. It is empty if the member cannot read the first record.
    pub range: Range<Revision>,
    /// The encoded records.
    pub items: Vec<u8>,
    /// The member's last compaction.
    pub compaction: Compaction,
}

/// The progress of a member's last compaction.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Compaction {
    /// The compacted revision. No later record is dead.
    pub revision: i64,
    /// True if it is known to have dropped all its records.
    pub is_done: bool,
}

impl Compaction {
    /// Returns true if two members have the same live records from the main revision `first` on.
    pub(super) fn agrees_from(self, other: Self, first: i64) -> bool {
        first > self.revision.max(other.revision) || self.is_done && self == other
    }
}

impl RecordRun {
    /// Creates a run without records.
    pub fn new(range: Range<Revision>) -> Self {
        Self { range, items: Vec::new(), compaction: Compaction::default() }
    }

    /// Appends a record if it is in the range.
    pub(super) fn push(&mut self, version: &Version, record: &Record) {
        let revision = version.revision();
        if self.range.contains(&revision) {
            Item { revision, is_tombstone: version.is_tombstone, record: record.as_bytes() }.encode(&mut self.items);
            if self.items.len() >= RUN_BYTES {
                self.range.end = revision.successor();
            }
        }
    }

    /// Ends the run before the unreadable revisions `lost`, if it overlaps them.
    pub(super) fn exclude(&mut self, lost: &Range<Revision>) {
        if lost.end > self.range.start {
            self.range.end = self.range.end.min(lost.start.max(self.range.start));
        }
    }

    /// Returns the records, or an error if one is malformed or misplaced.
    pub(super) fn records(&self) -> Fetched {
        let parse = |item: Item<'_>| item.parse().filter(|_| self.range.contains(&item.revision));
        let records: Option<Vec<_>> = Item::iter(&self.items).map(parse).collect();
        records
            .filter(|records| records.is_sorted_by(|(a, _), (b, _)| a.revision() < b.revision()))
            .ok_or(Unfetched::Lacking)
    }

    /// Returns the records of the longest prefix of `wanted` that pass `verify`.
    ///
    /// # Errors
    /// Fails if that prefix is empty.
    pub fn select(&self, wanted: &[Revision], verify: impl Fn(&Version, &Record) -> Result<(), Unfetched>) -> Fetched {
        let mut records = self.records()?.into_iter();
        let mut found = wanted.iter().map(|revision| match records.find(|(other, _)| other.revision() == *revision) {
            Some((version, record)) => verify(&version, &record).map(|()| (version, record)),
            None if self.range.contains(revision) && revision.main <= self.compaction.revision => {
                Err(Unfetched::Compacted)
            }
            None => Err(Unfetched::Lacking),
        });
        let first = found.next().unwrap_or(Err(Unfetched::Lacking))?;
        Ok(std::iter::once(first).chain(found.map_while(Result::ok)).collect())
    }
}

/// Returns the range that covers `wanted`, which must ascend and not be empty.
pub fn range_of(wanted: &[Revision]) -> Range<Revision> {
    debug_assert!(wanted.is_sorted(), "the wanted revisions ascend");
    wanted[0]..wanted[wanted.len() - 1].successor()
}

/// Returns the range that covers the main revisions from `first` to `last`.
pub(super) fn main_range(first: i64, last: i64) -> Range<Revision> {
    Revision { main: first, sub: 0 }..Revision { main: last.saturating_add(1), sub: 0 }
}

/// Returns the first success of `attempts`, one for each peer, and makes no further attempt.
///
/// # Errors
/// Returns the greatest reason if all fail.
pub fn first_success<T>(attempts: impl Iterator<Item = Result<T, Unfetched>>) -> Result<T, Unfetched> {
    let mut greatest = Unfetched::Lacking;
    for attempt in attempts {
        match attempt {
            Ok(found) => return Ok(found),
            Err(reason) => greatest = greatest.max(reason),
        }
    }
    Err(greatest)
}
