//! Sorts a range by version, revision or value in bounded memory, for `cursor`.
//!
//! One scan of the range selects a *window*: the first records after the cursor's position. The size
//! of a window is proportional to the memory limit, and so is the number of keys that a member can
//! hold. The largest range therefore takes a few dozen scans, and most ranges take one.
//!
//! ```text
//! window := (ordinal:varint  version  key_length:varint  key)*     a key only with `keys_only`
//! ```

use std::cmp::Ordering;
use std::ops::Range;

use bytes::Bytes;
use kelson_base::memory_budget;
use kelson_base::proto::{Record, Version, etcdserverpb as pb, take_varint};
use kelson_base::tunable::Tunable;
use pb::range_request::{SortOrder, SortTarget};
use prost::encoding::encode_varint;

use super::{Reader, Selection};
use crate::state::mvcc::key_index::Entry;
use crate::state::mvcc::read_budget::{compare_steps, sort_steps};

/// The number of windows that fit into the cache of responses.
const WINDOWS_PER_CACHE: usize = 8;
/// Lets tests use many windows for a few keys.
const WINDOW_BYTES_MAX: Tunable<usize> = Tunable::new(usize::MAX, 32);
/// The approximate size of a window's item without a key.
const ITEM_BYTES: usize = 16;
/// The fewest candidates that are collected between two sorts.
const BATCH_MIN: Tunable<usize> = Tunable::new(64, 1);
/// The slices of values that are compared at once take this many times the size of a window.
const SLICE_BYTES_PER_WINDOW_BYTE: Tunable<usize> = Tunable::new(4, 0);

/// Identifies a record's place in the order.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Position {
    /// The number of selected keys before it in key order. It breaks ties, as etcd's stable sort does.
    ordinal: u64,
    /// The record's version.
    pub version: Version,
}

/// Everything that decides a record's place.
struct SortKey {
    /// The sort target, or the first eight bytes of the value.
    rank: u64,
    /// Set if the target is the value.
    record: Option<Record>,
    ordinal: u64,
}

/// A record that may belong to the window.
struct Candidate<'a> {
    entry: Entry<'a>,
    rank: u64,
    ordinal: u64,
    /// The location of a slice of its value, while [`Sorter::sort_by_slice`] runs.
    slice: Range<u32>,
}

/// Methods return `None` if the reader's budget runs out.
struct Sorter<'a> {
    reader: Reader<'a>,
    selection: &'a Selection,
    is_descending: bool,
    window_bytes: usize,
}

/// Returns the size at which a window ends.
pub(crate) fn window_bytes() -> usize {
    (memory_budget::RESPONSE_CACHE.bytes() / WINDOWS_PER_CACHE).min(WINDOW_BYTES_MAX.get())
}

/// Returns the window after `position`, with at least one and at most `records_max` records. Returns
/// `None` if the budget runs out.
pub(crate) fn window(
    reader: Reader<'_>,
    selection: &Selection,
    position: Option<Position>,
    records_max: u64,
) -> Option<Bytes> {
    let window_bytes = window_bytes();
    let sorter = Sorter { reader, selection, is_descending: selection.is_descending(), window_bytes };
    let wanted = records_max.min((window_bytes / ITEM_BYTES) as u64) as usize;
    let mut window = Vec::new();
    for candidate in sorter.select(position, wanted)? {
        let key = if selection.request.keys_only { candidate.entry.key() } else { Vec::new() };
        encode_varint(candidate.ordinal, &mut window);
        sorter.position(&candidate).version.encode(&mut window);
        encode_varint(key.len() as u64, &mut window);
        window.extend_from_slice(&key);
        if window.len() >= window_bytes {
            break;
        }
    }
    assert!(!window.is_empty(), "every view of a revision has the records that were counted");
    Some(Bytes::copy_from_slice(&window))
}

/// Takes the first item and its key from a window. Returns `None` at its end.
pub(crate) fn take_item<'a>(window: &mut &'a [u8]) -> Option<(Position, &'a [u8])> {
    let ordinal = take_varint(window)?;
    let version = Version::decode(window)?;
    let key_len = take_varint(window)? as usize;
    Some((Position { ordinal, version }, window.split_off(..key_len)?))
}

impl<'a> Sorter<'a> {
    /// Returns the first `wanted` records after `position`, in order.
    fn select(&self, position: Option<Position>, wanted: usize) -> Option<Vec<Candidate<'a>>> {
        let selection = self.selection;
        // Without a sort order, etcd applies the limit first but still sorts afterwards.
        let is_limited_first = selection.request.sort_order() == SortOrder::None && !selection.has_filters();
        let last_ordinal = if is_limited_first { selection.limit() } else { u64::MAX };
        let after = match position {
            Some(position) => Some(self.sort_key(position)?),
            None => None,
        };
        let candidates_max = wanted + wanted.max(BATCH_MIN.get());
        let mut candidates = Vec::new();
        let mut cutoff = None;
        let mut consider = |entry, position| {
            let key = self.sort_key(position)?;
            let is_unread = after.as_ref().is_none_or(|after| self.compare(after, &key).is_lt());
            if is_unread && cutoff.as_ref().is_none_or(|cutoff| self.compare(&key, cutoff).is_lt()) {
                candidates.push(Candidate { entry, rank: key.rank, ordinal: key.ordinal, slice: 0..0 });
            }
            if candidates.len() == candidates_max {
                self.keep_first(&mut candidates, wanted)?;
                cutoff = Some(self.sort_key(self.position(&candidates[wanted - 1]))?);
            }
            Some(())
        };
        let mut ordinal = 0;
        selection.scan(self.reader, |entry, version| {
            let has_budget = consider(entry, Position { ordinal, version }).is_some();
            ordinal += 1;
            has_budget && ordinal <= last_ordinal
        });
        self.sort(&mut candidates)?;
        candidates.truncate(wanted);
        Some(candidates)
    }

    fn position(&self, candidate: &Candidate<'_>) -> Position {
        let version = self.selection.version(candidate.entry).expect("a candidate is selected");
        Position { ordinal: candidate.ordinal, version }
    }

    fn sort_key(&self, Position { ordinal, version }: Position) -> Option<SortKey> {
        let number = match self.selection.request.sort_target() {
            SortTarget::Key => 0,
            SortTarget::Version => version.number,
            SortTarget::Create => version.create_revision,
            SortTarget::Mod => version.main,
            SortTarget::Value => {
                let record = self.load(version)?;
                let mut first = [0; size_of::<u64>()];
                first.iter_mut().zip(record.value()).for_each(|(to, from)| *to = *from);
                return Some(SortKey { rank: u64::from_be_bytes(first), record: Some(record), ordinal });
            }
        };
        Some(SortKey { rank: number.abs_diff(i64::MIN), record: None, ordinal })
    }

    fn load(&self, version: Version) -> Option<Record> {
        self.reader.charge(compare_steps(version.size as usize)).then(|| self.reader.load(version))?
    }

    fn directed(&self, order: Ordering) -> Ordering {
        if self.is_descending { order.reverse() } else { order }
    }

    fn compare(&self, a: &SortKey, b: &SortKey) -> Ordering {
        let by_value = || a.record.as_ref().map(Record::value).cmp(&b.record.as_ref().map(Record::value));
        self.directed(a.rank.cmp(&b.rank).then_with(by_value)).then(a.ordinal.cmp(&b.ordinal))
    }

    fn compare_ranks(&self, a: &Candidate<'_>, b: &Candidate<'_>) -> Ordering {
        self.directed(a.rank.cmp(&b.rank)).then(a.ordinal.cmp(&b.ordinal))
    }

    /// Keeps the first `wanted` candidates. Only the last of them is sure to be in its place.
    fn keep_first(&self, candidates: &mut Vec<Candidate<'_>>, wanted: usize) -> Option<()> {
        if self.selection.request.sort_target() == SortTarget::Value {
            self.sort(candidates)?;
        } else {
            self.reader.charge(sort_steps(candidates.len(), 0)).then_some(())?;
            candidates.select_nth_unstable_by(wanted - 1, |a, b| self.compare_ranks(a, b));
        }
        candidates.truncate(wanted);
        Some(())
    }

    /// Puts `candidates` into the order of [`Sorter::compare`]. Values that begin alike are compared
    /// one slice at a time, as in an MSD radix sort.
    fn sort(&self, candidates: &mut [Candidate<'_>]) -> Option<()> {
        self.reader.charge(sort_steps(candidates.len(), 0)).then_some(())?;
        candidates.sort_unstable_by(|a, b| self.compare_ranks(a, b));
        if self.selection.request.sort_target() != SortTarget::Value {
            return Some(());
        }
        for group in candidates.chunk_by_mut(|a, b| a.rank == b.rank).filter(|group| group.len() > 1) {
            let mut ties = vec![(group, 0)];
            while let Some((group, offset)) = ties.pop() {
                ties.extend(self.sort_by_slice(group, offset)?);
            }
        }
        Some(())
    }

    /// Sorts candidates whose values are equal up to `offset` by their next bytes. Returns the groups
    /// that are still undecided, each with the offset up to which its values are equal.
    fn sort_by_slice<'g, 'e>(
        &self,
        group: &'g mut [Candidate<'e>],
        offset: usize,
    ) -> Option<Vec<(&'g mut [Candidate<'e>], usize)>> {
        let width = (SLICE_BYTES_PER_WINDOW_BYTE.get() * self.window_bytes / group.len()).max(1);
        let first = self.load(self.position(&group[0]).version)?;
        let mut common = &first.value()[offset..];
        let mut slices = Vec::new();
        for candidate in group.iter_mut() {
            let record = self.load(self.position(candidate).version)?;
            let rest = &record.value()[offset..];
            if !rest.starts_with(common) {
                common = &common[..common.iter().zip(rest).take_while(|(a, b)| a == b).count()];
            }
            let start = slices.len() as u32;
            slices.extend_from_slice(&rest[..width.min(rest.len())]);
            candidate.slice = start..slices.len() as u32;
        }
        self.reader.charge(sort_steps(group.len(), slices.len())).then_some(())?;
        let slice = |candidate: &Candidate<'_>| &slices[candidate.slice.start as usize..candidate.slice.end as usize];
        group.sort_unstable_by(|a, b| self.directed(slice(a).cmp(slice(b))).then(a.ordinal.cmp(&b.ordinal)));
        let next_offset = offset + width.max(common.len());
        // A short slice is the end of its value, so such a tie is final.
        let ties = group.chunk_by_mut(|a, b| slice(a) == slice(b));
        Some(ties.filter(|tie| tie.len() > 1 && tie[0].slice.len() == width).map(|tie| (tie, next_offset)).collect())
    }
}
