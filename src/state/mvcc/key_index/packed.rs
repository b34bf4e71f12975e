//! A compact encoding, about nine bytes each, for a key's superseded versions whose records are in
//! blocks. These versions are rarely read, but make up most of an index that is rarely compacted.
//! The encoding is only used in memory; an index image does not record which versions were packed.
//!
//! ```text
//! run  := item*                                                     newest first
//! item := main  start:62 has_sub:1 tombstone:1  [sub]  block  len   all varints
//! ```
//!
//! In the first item, `main` is the main revision. In later items it is the distance from the
//! previous item's. `block` is an ID from the [`BlockTable`](super::block_table::BlockTable).
//! Because `len > 0`, no item ends in a zero byte.

use std::sync::Arc;

use bytes::BufMut;
use prost::encoding::{decode_varint, encode_varint};
use triomphe::ThinArc;

use super::list::{List, RemovedItems};
use crate::base::tunable::Tunable;
use crate::state::event::Revision;

/// The longest run that is stored inline. Tests use short runs, so that a few versions exercise
/// every representation.
const INLINE_BYTES: Tunable<usize> = Tunable::new(INLINE_CAPACITY, 6);
const INLINE_CAPACITY: usize = 15;
/// The length at which a run is full. Runs are decoded from the start and copied on every change.
const RUN_BYTES: Tunable<usize> = Tunable::new(RUN_CAPACITY, 9);
const RUN_CAPACITY: usize = 336;
/// The most that one item adds to a run: its own encoding, and the re-encoded `main` of the next
/// item.
const GROWTH_BYTES_MAX: usize = 10 + 4 * 5 + 10;

/// One decoded item of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PackedVersion {
    /// Main revision.
    pub main: i64,
    /// Sub-revision.
    pub sub: u32,
    /// True if the version marks a deletion.
    pub tombstone: bool,
    /// The ID of the block that holds the record.
    pub block: u32,
    /// The record's offset in the block.
    pub start: u32,
    /// The record's size. Never 0.
    pub len: u32,
}

/// A key's packed versions in revision order. Clones share heap-allocated runs.
///
/// Every `is_old` predicate must be monotonic: if it holds for a revision, it holds for all older
/// ones.
#[derive(Clone, Debug)]
pub enum PackedVersions {
    /// A short, zero-padded run, typically of one item. The default is empty.
    Inline([u8; INLINE_CAPACITY]),
    /// A single heap-allocated run.
    One(Run),
    /// Several runs.
    Many(Arc<Runs>),
}

const _: () = assert!(size_of::<PackedVersions>() == 16, "must stay small: there is one per overwritten key");

/// An immutable, non-empty encoded run.
type Run = ThinArc<(), u8>;

/// The runs of a key with many versions.
#[derive(Clone, Debug)]
pub struct Runs {
    newest: Run,
    /// Never empty.
    full: List<FullRun>,
}

/// A full run with its oldest revision, so that a search can skip it without decoding.
#[derive(Clone, Debug)]
struct FullRun {
    oldest: Revision,
    run: Run,
}

/// Versions [removed](PackedVersions::remove_old) by compaction. There may be many, so read and
/// drop them outside any lock.
#[derive(Debug, Default)]
pub struct DroppedVersions {
    items: Vec<PackedVersion>,
    runs: Vec<RemovedItems<FullRun>>,
}

impl PackedVersion {
    /// Returns the revision that wrote this version.
    #[inline]
    pub fn revision(self) -> Revision {
        Revision { main: self.main, sub: i64::from(self.sub) }
    }

    /// Encodes the item. `newer` is the main revision of the previous item in the run, if any.
    fn encode(self, newer: Option<i64>, out: &mut impl BufMut) {
        debug_assert!(self.len > 0, "{self:?}");
        encode_varint(newer.map_or(self.main, |newer| newer.wrapping_sub(self.main)) as u64, out);
        encode_varint(u64::from(self.start) << 2 | u64::from(self.sub != 0) << 1 | u64::from(self.tombstone), out);
        if self.sub != 0 {
            encode_varint(self.sub.into(), out);
        }
        encode_varint(self.block.into(), out);
        encode_varint(self.len.into(), out);
    }
}

impl Default for PackedVersions {
    fn default() -> Self {
        Self::Inline([0; INLINE_CAPACITY])
    }
}

impl PackedVersions {
    /// Returns true if there are no versions.
    pub fn is_empty(&self) -> bool {
        self.newest_run().is_empty()
    }

    /// Returns the heap memory used.
    pub fn bytes(&self) -> usize {
        // Both a run and an `Arc` have a two-word header.
        let run_bytes = |run: &Run| size_of::<[usize; 2]>() + run.slice.len();
        match self {
            Self::Inline(_) => 0,
            Self::One(run) => run_bytes(run),
            Self::Many(runs) => {
                let full: usize = runs.full.iter().map(|full| run_bytes(&full.run)).sum();
                size_of::<[usize; 2]>() + size_of::<Runs>() + run_bytes(&runs.newest) + runs.full.bytes() + full
            }
        }
    }

    /// Iterates over the versions that satisfy `is_old`, newest first.
    pub fn iter(&self, is_old: impl Fn(Revision) -> bool + Copy) -> impl Iterator<Item = PackedVersion> {
        let full = self.full_runs().into_iter().flat_map(List::iter).skip_while(move |full| !is_old(full.oldest));
        let runs = std::iter::once(self.newest_run()).chain(full.map(|full| &full.run.slice));
        runs.flat_map(decode_run).skip_while(move |item| !is_old(item.revision()))
    }

    /// Returns the newest version that satisfies `is_old`. Decodes at most two runs.
    pub fn find_newest(&self, is_old: impl Fn(Revision) -> bool) -> Option<PackedVersion> {
        let find = |run| decode_run(run).find(|item| is_old(item.revision()));
        find(self.newest_run()).or_else(|| find(&self.full_runs()?.find_newest(|full| is_old(full.oldest))?.run.slice))
    }

    /// Adds newer versions, given oldest first, until the iterator first returns `None`. Each run
    /// is copied once, however many items it receives.
    pub fn extend(&mut self, items: impl IntoIterator<Item = PackedVersion>) {
        let mut items = items.into_iter().fuse().peekable();
        while items.peek().is_some() {
            let is_full = self.newest_run().len() >= RUN_BYTES.get();
            let mut run = RunBuilder { bytes: [0; _], start: RUN_CAPACITY + GROWTH_BYTES_MAX };
            run.prepend(if is_full { &[] } else { self.newest_run() });
            while run.as_bytes().len() < RUN_BYTES.get()
                && let Some(item) = items.next()
            {
                run.push(item);
            }
            if is_full { self.begin_run(run.as_bytes()) } else { self.set_newest_run(run.as_bytes()) }
        }
    }

    /// Replaces the version that has `item`'s revision and returns it. Does nothing if there is no
    /// such version.
    pub fn replace(&mut self, item: PackedVersion) -> Option<PackedVersion> {
        let revision = item.revision();
        if let Some((replaced, run)) = replace_in_run(self.newest_run(), item) {
            self.set_newest_run(&run);
            return Some(replaced);
        }
        let Self::Many(runs) = self else { return None };
        let (full, pos) = Arc::make_mut(runs).full.find_newest_mut(|full| full.oldest <= revision)?;
        let (replaced, run) = replace_in_run(&full[pos].run.slice, item)?;
        full[pos].run = alloc_run(&run);
        Some(replaced)
    }

    /// Moves the versions that satisfy `is_old` into `dropped`.
    pub fn remove_old(&mut self, is_old: impl Fn(Revision) -> bool, dropped: &mut DroppedVersions) {
        if let Some((kept, _)) = dropped.take_old(self.newest_run(), &is_old) {
            let old = std::mem::replace(self, Self::from_run(&self.newest_run()[..kept]));
            dropped.runs.extend(old.full_runs().cloned().map(RemovedItems::from_list));
            return;
        }
        let Self::Many(runs) = self else { return };
        if runs.full.find_newest(|full| is_old(full.oldest)).is_none() {
            return;
        }
        let Runs { newest, full } = Arc::make_mut(runs);
        // Truncate the run that straddles the cutoff. After that, every run with an old item is
        // entirely old.
        if let Some((full, pos)) = full.find_newest_mut(|full| is_old(full.oldest))
            && decode_run(&full[pos].run.slice).next().is_some_and(|newest| !is_old(newest.revision()))
            && let Some((kept, Some(oldest))) = dropped.take_old(&full[pos].run.slice, &is_old)
        {
            full[pos] = FullRun { oldest, run: alloc_run(&full[pos].run.slice[..kept]) };
        }
        dropped.runs.push(full.remove_old(|full| is_old(full.oldest), |_| false));
        if full.is_empty() {
            *self = Self::from_run(&newest.slice);
        }
    }

    fn from_run(run: &[u8]) -> Self {
        let mut inline = [0; INLINE_CAPACITY];
        let Some(prefix) = inline[..INLINE_BYTES.get()].get_mut(..run.len()) else { return Self::One(alloc_run(run)) };
        prefix.copy_from_slice(run);
        Self::Inline(inline)
    }

    #[inline]
    fn newest_run(&self) -> &[u8] {
        match self {
            Self::Inline(bytes) => &bytes[..bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)],
            Self::One(run) => &run.slice,
            Self::Many(runs) => &runs.newest.slice,
        }
    }

    fn full_runs(&self) -> Option<&List<FullRun>> {
        if let Self::Many(runs) = self { Some(&runs.full) } else { None }
    }

    fn set_newest_run(&mut self, run: &[u8]) {
        match self {
            Self::Many(runs) => Arc::make_mut(runs).newest = alloc_run(run),
            Self::Inline(_) | Self::One(_) => *self = Self::from_run(run),
        }
    }

    /// Moves the newest run to the list of full runs, and makes `run` the newest.
    fn begin_run(&mut self, run: &[u8]) {
        let mut runs = match std::mem::take(self) {
            Self::Inline(_) => unreachable!("a full run does not fit inline"),
            Self::One(newest) => Arc::new(Runs { newest, full: List::default() }),
            Self::Many(runs) => runs,
        };
        let Runs { newest, full } = Arc::make_mut(&mut runs);
        let oldest = decode_run(&newest.slice).last().expect("a run is never empty").revision();
        full.push(FullRun { oldest, run: std::mem::replace(newest, alloc_run(run)) });
        *self = Self::Many(runs);
    }
}

impl DroppedVersions {
    /// Iterates over the dropped versions in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = PackedVersion> {
        let runs = self.runs.iter().flat_map(RemovedItems::iter);
        self.items.iter().copied().chain(runs.flat_map(|full| decode_run(&full.run.slice)))
    }

    /// Collects the items of `run` that satisfy `is_old`. If there are any, returns the byte length
    /// and the oldest revision of the remaining prefix.
    fn take_old(&mut self, run: &[u8], is_old: impl Fn(Revision) -> bool) -> Option<(usize, Option<Revision>)> {
        let (mut items, mut kept) = (decode_run(run), (0, None));
        while let Some(item) = items.next() {
            if is_old(item.revision()) {
                self.items.extend(std::iter::once(item).chain(items));
                return Some(kept);
            }
            kept = (run.len() - items.rest.len(), Some(item.revision()));
        }
        None
    }
}

/// Builds a run backwards from the end of a buffer, because the newest item comes first.
struct RunBuilder {
    bytes: [u8; RUN_CAPACITY + GROWTH_BYTES_MAX],
    start: usize,
}

impl RunBuilder {
    fn as_bytes(&self) -> &[u8] {
        &self.bytes[self.start..]
    }

    /// Prepends the newest item. The run must not be full.
    fn push(&mut self, item: PackedVersion) {
        let mut encoded = [0; GROWTH_BYTES_MAX];
        let (mut free, mut older) = (&mut encoded[..], self.as_bytes());
        item.encode(None, &mut free);
        if !older.is_empty() {
            // Re-encode the former first item's main revision as a delta.
            encode_varint(item.main.wrapping_sub(read_varint(&mut older) as i64) as u64, &mut free);
        }
        let len = GROWTH_BYTES_MAX - free.len();
        self.start = self.bytes.len() - older.len();
        self.prepend(&encoded[..len]);
    }

    fn prepend(&mut self, bytes: &[u8]) {
        self.start -= bytes.len();
        self.bytes[self.start..][..bytes.len()].copy_from_slice(bytes);
    }
}

/// Decodes the items of a run.
struct RunIter<'a> {
    rest: &'a [u8],
    /// The main revision of the previous item.
    newer: Option<i64>,
}

impl Iterator for RunIter<'_> {
    type Item = PackedVersion;

    #[inline]
    fn next(&mut self) -> Option<PackedVersion> {
        let Self { rest, newer } = self;
        if rest.is_empty() {
            return None;
        }
        let (delta, start_and_flags) = (read_varint(rest) as i64, read_varint(rest));
        let main = *newer.insert(newer.map_or(delta, |newer| newer.wrapping_sub(delta)));
        let sub = if start_and_flags & 2 == 0 { 0 } else { read_varint(rest) as u32 };
        let (block, len) = (read_varint(rest) as u32, read_varint(rest) as u32);
        Some(PackedVersion {
            main,
            sub,
            tombstone: start_and_flags & 1 == 1,
            block,
            start: (start_and_flags >> 2) as u32,
            len,
        })
    }
}

#[inline]
fn decode_run(run: &[u8]) -> RunIter<'_> {
    RunIter { rest: run, newer: None }
}

#[inline]
fn read_varint(rest: &mut &[u8]) -> u64 {
    decode_varint(rest).expect("a run is well-formed")
}

fn alloc_run(run: &[u8]) -> Run {
    ThinArc::from_header_and_slice((), run)
}

/// Returns the item with `new`'s revision, and a copy of `run` in which `new` replaces it.
fn replace_in_run(run: &[u8], new: PackedVersion) -> Option<(PackedVersion, Vec<u8>)> {
    let replaced = decode_run(run).find(|item| item.revision() == new.revision())?;
    let (mut changed, mut newer) = (Vec::with_capacity(run.len() + GROWTH_BYTES_MAX), None);
    for item in decode_run(run).map(|item| if item == replaced { new } else { item }) {
        item.encode(newer.replace(item.main), &mut changed);
    }
    Some((replaced, changed))
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Generates mostly one-byte varints, so that a run holds several items.
    fn any_number() -> impl Strategy<Value = u32> {
        prop_oneof![12 => 0..3_u32, 1 => any::<u32>(), 1 => Just(u32::MAX)]
    }

    #[test]
    fn versions_are_found_and_removed_across_run_boundaries() {
        // An item takes at least four bytes, so these fill several runs.
        let last = RUN_BYTES.get() as i64;
        let item = |main| PackedVersion { main, sub: 0, tombstone: false, block: 1, start: 2, len: 3 };
        let mut packed = PackedVersions::default();
        (1..=last).for_each(|main| packed.extend([item(main)]));
        assert!(packed.full_runs().is_some_and(|full| full.iter().count() > 1));
        for main in 1..=last {
            assert_eq!(packed.find_newest(|revision| revision.main <= main), Some(item(main)));
            packed.remove_old(|revision| revision.main < main, &mut DroppedVersions::default());
            assert!(packed.iter(|_| true).eq((main..=last).rev().map(item)));
        }
    }

    proptest! {
        #[test]
        fn packed_versions_and_their_clones_match_the_model(
            ops in vec((0..10_u8, any::<usize>(), [any_number(), any_number(), any_number(), any_number()]), 1..80),
            first in prop_oneof![Just(0), Just(i64::MAX - (1 << 40))],
        ) {
            // The model has the oldest first.
            let (mut packed, mut model, mut pinned) =
                (PackedVersions::default(), Vec::<PackedVersion>::new(), Vec::new());
            let mut last = Revision { main: first, sub: -1 };
            for (op_kind, chosen, [main_delta, block, start, len]) in ops {
                let pos = chosen % (model.len() + 1);
                let item = |Revision { main, sub }| {
                    PackedVersion { main, sub: sub as u32, tombstone: chosen & 4 == 0, block, start, len: len.max(1) }
                };
                let revision = model.get(pos).map_or(Revision { main: last.main + 1, sub: 0 }, |item| item.revision());
                match op_kind {
                    0 => {
                        let mut dropped = DroppedVersions::default();
                        packed.remove_old(|other| other < revision, &mut dropped);
                        let mut dropped: Vec<PackedVersion> = dropped.iter().collect();
                        dropped.sort_by_key(|item| item.revision());
                        prop_assert_eq!(dropped, model.drain(..pos).collect::<Vec<_>>());
                    }
                    1 => {
                        let expected = model.get_mut(pos).map(|existing| std::mem::replace(existing, item(revision)));
                        prop_assert_eq!(packed.replace(item(revision)), expected);
                    }
                    2 => pinned.push((packed.clone(), model.clone())),
                    _ => {
                        let is_same_main = main_delta == 0 && last.sub < i64::from(u32::MAX);
                        let next = Revision { main: last.main + i64::from(main_delta.max(1)), sub: (block / 2).into() };
                        last = if is_same_main { Revision { sub: last.sub + 1, ..last } } else { next };
                        packed.extend([item(last)]);
                        model.push(item(last));
                    }
                }
                prop_assert_eq!(packed.is_empty(), model.is_empty());
                prop_assert!(packed.full_runs().is_none_or(|full| !full.is_empty()));
            }
            let mut bulk_loaded = PackedVersions::default();
            bulk_loaded.extend(model.iter().copied());
            pinned.extend([(bulk_loaded, model.clone()), (packed, model)]);
            for (packed, model) in pinned {
                prop_assert!(packed.iter(|_| true).eq(model.iter().rev().copied()));
                for (pos, item) in model.iter().enumerate() {
                    let is_old = |revision| revision < item.revision();
                    prop_assert_eq!(packed.find_newest(is_old), model[..pos].last().copied());
                    prop_assert!(packed.iter(is_old).eq(model[..pos].iter().rev().copied()));
                }
            }
        }
    }
}
