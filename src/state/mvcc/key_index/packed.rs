//! Superseded versions of one key whose records lie in blocks, at about nine bytes each. They are most of an index that is seldom
//! compacted, and are seldom read. Only in memory: what a store writes of its index does not say which were packed.
//!
//! ```text
//! run  := item*                                                               newest first
//! item := main  start:62 has_sub:1 tombstone:1  [sub]  block  len             all varints
//! ```
//! `main` is the main revision in the first item, and in the others how much older they are than the one before. `block` is a number
//! of [`Blocks`](super::blocks::Blocks). `len > 0`, so no item ends with a zero byte.

use std::sync::Arc;

use bytes::BufMut;
use prost::encoding::{decode_varint, encode_varint};
use triomphe::ThinArc;

use super::list::{Cut, List};
use crate::state::mvcc::event::Revision;

/// A run that is no longer than this needs no allocation. Tests take short runs, so that a few versions have every form.
const INLINE_BYTES: usize = if cfg!(test) { 6 } else { 15 };
/// A run that is so long takes no more. It is read from its start, and copied to be changed.
const RUN_BYTES: usize = if cfg!(test) { 9 } else { 336 };
/// By so much an item makes a run longer at most: itself, and the `main` of the next.
const GROWTH_BYTES_MAX: usize = 10 + 4 * 5 + 10;

/// One version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Item {
    /// Main revision.
    pub main: i64,
    /// Sub-revision.
    pub sub: u32,
    /// Whether it says that the key was removed.
    pub tombstone: bool,
    /// The number of the block in which its record lies.
    pub block: u32,
    /// Where the record begins there.
    pub start: u32,
    /// Bytes of the record; `len > 0`.
    pub len: u32,
}

/// Items in the order of their revisions. Clones share what is long.
///
/// Wherever an `is_old` is asked for, it has to hold for all revisions before one for which it holds.
#[derive(Clone, Debug)]
pub enum Packed {
    /// A run, with zeros behind it. Mostly one item; none by default.
    Inline([u8; INLINE_BYTES]),
    /// A run that is too long for that.
    One(Run),
    /// More than one.
    Many(Arc<Runs>),
}

const _: () = assert!(size_of::<Packed>() == 16, "there is one for each key that was written twice");

/// Never empty, and never changed.
type Run = ThinArc<(), u8>;

/// The runs of a key with many versions.
#[derive(Clone, Debug)]
pub struct Runs {
    newest: Run,
    /// Never empty.
    full: List<Full>,
}

/// A run that is found without a look at its bytes.
#[derive(Clone, Debug)]
struct Full {
    oldest: Revision,
    run: Run,
}

/// Items that were [cut](Packed::cut); to be read and freed outside any lock, for they may be many.
#[derive(Debug, Default)]
pub struct Dropped {
    items: Vec<Item>,
    runs: Vec<Cut<Full>>,
}

impl Item {
    /// When it was written.
    #[inline]
    pub fn revision(self) -> Revision {
        Revision { main: self.main, sub: i64::from(self.sub) }
    }

    /// Writes it behind the item of main revision `newer`, if there is one.
    fn write(self, newer: Option<i64>, out: &mut impl BufMut) {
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

impl Default for Packed {
    fn default() -> Self {
        Self::Inline([0; INLINE_BYTES])
    }
}

impl Packed {
    /// Whether there is no item.
    pub fn is_empty(&self) -> bool {
        self.newest_run().is_empty()
    }

    /// What it takes in memory beside itself.
    pub fn bytes(&self) -> usize {
        // Two words stand before a run, and before what an `Arc` holds.
        let of = |run: &Run| size_of::<[usize; 2]>() + run.slice.len();
        match self {
            Self::Inline(_) => 0,
            Self::One(run) => of(run),
            Self::Many(runs) => {
                let full: usize = runs.full.iter().map(|full| of(&full.run)).sum();
                size_of::<[usize; 2]>() + size_of::<Runs>() + of(&runs.newest) + runs.full.bytes() + full
            }
        }
    }

    /// Those that are old, newest first.
    pub fn iter(&self, is_old: impl Fn(Revision) -> bool + Copy) -> impl Iterator<Item = Item> {
        let full = self.full().into_iter().flat_map(List::iter).skip_while(move |full| !is_old(full.oldest));
        let runs = std::iter::once(self.newest_run()).chain(full.map(|full| &full.run.slice));
        runs.flat_map(items).skip_while(move |item| !is_old(item.revision()))
    }

    /// The newest of those that are old. Reads two runs at most.
    pub fn newest_of(&self, is_old: impl Fn(Revision) -> bool) -> Option<Item> {
        let find = |run| items(run).find(|item| is_old(item.revision()));
        find(self.newest_run()).or_else(|| find(&self.full()?.newest_of(|full| is_old(full.oldest))?.run.slice))
    }

    /// Adds newer ones, oldest first, up to the first `None`. A run is copied once for all that go into it.
    pub fn extend(&mut self, items: impl IntoIterator<Item = Item>) {
        let mut items = items.into_iter().fuse().peekable();
        while items.peek().is_some() {
            let is_full = self.newest_run().len() >= RUN_BYTES;
            let mut run = Growing { bytes: [0; _], start: RUN_BYTES + GROWTH_BYTES_MAX };
            run.put_before(if is_full { &[] } else { self.newest_run() });
            while run.as_bytes().len() < RUN_BYTES
                && let Some(item) = items.next()
            {
                run.push(item);
            }
            if is_full { self.begin_run(run.as_bytes()) } else { self.set_newest_run(run.as_bytes()) }
        }
    }

    /// Puts an item in the place of the one that has its revision, and returns that; nothing is done if there is none.
    pub fn replace(&mut self, item: Item) -> Option<Item> {
        let revision = item.revision();
        if let Some((replaced, run)) = with(self.newest_run(), item) {
            self.set_newest_run(&run);
            return Some(replaced);
        }
        let Self::Many(runs) = self else { return None };
        let (full, at) = Arc::make_mut(runs).full.newest_of_mut(|full| full.oldest <= revision)?;
        let (replaced, run) = with(&full[at].run.slice, item)?;
        full[at].run = shared(&run);
        Some(replaced)
    }

    /// Takes out those that are old.
    pub fn cut(&mut self, is_old: impl Fn(Revision) -> bool, dropped: &mut Dropped) {
        if let Some((kept, _)) = dropped.take_from(self.newest_run(), &is_old) {
            let before = std::mem::replace(self, Self::of(&self.newest_run()[..kept]));
            dropped.runs.extend(before.full().cloned().map(Cut::all));
            return;
        }
        let Self::Many(runs) = self else { return };
        if runs.full.newest_of(|full| is_old(full.oldest)).is_none() {
            return;
        }
        let Runs { newest, full } = Arc::make_mut(runs);
        // Of one run a part may stay; then none of that is old, and whatever run has something old goes whole.
        if let Some((full, at)) = full.newest_of_mut(|full| is_old(full.oldest))
            && items(&full[at].run.slice).next().is_some_and(|newest| !is_old(newest.revision()))
            && let Some((kept, Some(oldest))) = dropped.take_from(&full[at].run.slice, &is_old)
        {
            full[at] = Full { oldest, run: shared(&full[at].run.slice[..kept]) };
        }
        dropped.runs.push(full.cut_where(|full| is_old(full.oldest), |_| false));
        if full.is_empty() {
            *self = Self::of(&newest.slice);
        }
    }

    fn of(run: &[u8]) -> Self {
        let mut inline = [0; INLINE_BYTES];
        let Some(place) = inline.get_mut(..run.len()) else { return Self::One(shared(run)) };
        place.copy_from_slice(run);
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

    fn full(&self) -> Option<&List<Full>> {
        if let Self::Many(runs) = self { Some(&runs.full) } else { None }
    }

    fn set_newest_run(&mut self, run: &[u8]) {
        match self {
            Self::Many(runs) => Arc::make_mut(runs).newest = shared(run),
            Self::Inline(_) | Self::One(_) => *self = Self::of(run),
        }
    }

    /// The newest run is full, and this one follows it.
    fn begin_run(&mut self, run: &[u8]) {
        let mut runs = match std::mem::take(self) {
            Self::Inline(_) => unreachable!("a full run is longer"),
            Self::One(newest) => Arc::new(Runs { newest, full: List::default() }),
            Self::Many(runs) => runs,
        };
        let Runs { newest, full } = Arc::make_mut(&mut runs);
        let oldest = items(&newest.slice).last().expect("a run is never empty").revision();
        full.push(Full { oldest, run: std::mem::replace(newest, shared(run)) });
        *self = Self::Many(runs);
    }
}

impl Dropped {
    /// All of them, in no order.
    pub fn iter(&self) -> impl Iterator<Item = Item> {
        let runs = self.runs.iter().flat_map(Cut::iter);
        self.items.iter().copied().chain(runs.flat_map(|full| items(&full.run.slice)))
    }

    /// Adds what is old in a run. If there is any, returns how many bytes lie before it, and the oldest revision there.
    fn take_from(&mut self, run: &[u8], is_old: impl Fn(Revision) -> bool) -> Option<(usize, Option<Revision>)> {
        let (mut items, mut kept) = (items(run), (0, None));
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

/// A run that is being written, at the end of these bytes.
struct Growing {
    bytes: [u8; RUN_BYTES + GROWTH_BYTES_MAX],
    start: usize,
}

impl Growing {
    fn as_bytes(&self) -> &[u8] {
        &self.bytes[self.start..]
    }

    /// Adds the newest item to a run that is not full.
    fn push(&mut self, item: Item) {
        let mut head = [0; GROWTH_BYTES_MAX];
        let (mut free, mut older) = (&mut head[..], self.as_bytes());
        item.write(None, &mut free);
        if !older.is_empty() {
            // The one that was first has its main revision as a step from now on.
            encode_varint(item.main.wrapping_sub(number(&mut older) as i64) as u64, &mut free);
        }
        let len = GROWTH_BYTES_MAX - free.len();
        self.start = self.bytes.len() - older.len();
        self.put_before(&head[..len]);
    }

    fn put_before(&mut self, bytes: &[u8]) {
        self.start -= bytes.len();
        self.bytes[self.start..][..bytes.len()].copy_from_slice(bytes);
    }
}

/// Reads a run.
struct Items<'a> {
    rest: &'a [u8],
    /// Main revision of the one before.
    newer: Option<i64>,
}

impl Iterator for Items<'_> {
    type Item = Item;

    #[inline]
    fn next(&mut self) -> Option<Item> {
        let Self { rest, newer } = self;
        if rest.is_empty() {
            return None;
        }
        let (step, flagged) = (number(rest) as i64, number(rest));
        let main = *newer.insert(newer.map_or(step, |newer| newer.wrapping_sub(step)));
        let sub = if flagged & 2 == 0 { 0 } else { number(rest) as u32 };
        let (block, len) = (number(rest) as u32, number(rest) as u32);
        Some(Item { main, sub, tombstone: flagged & 1 == 1, block, start: (flagged >> 2) as u32, len })
    }
}

#[inline]
fn items(run: &[u8]) -> Items<'_> {
    Items { rest: run, newer: None }
}

#[inline]
fn number(rest: &mut &[u8]) -> u64 {
    decode_varint(rest).expect("a run holds what was written")
}

fn shared(run: &[u8]) -> Run {
    ThinArc::from_header_and_slice((), run)
}

/// The item of a run that has the revision of `new`, and the run with `new` in its place.
fn with(run: &[u8], new: Item) -> Option<(Item, Vec<u8>)> {
    let replaced = items(run).find(|item| item.revision() == new.revision())?;
    let (mut changed, mut newer) = (Vec::with_capacity(run.len() + GROWTH_BYTES_MAX), None);
    for item in items(run).map(|item| if item == replaced { new } else { item }) {
        item.write(newer.replace(item.main), &mut changed);
    }
    Some((replaced, changed))
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Mostly of one byte, so that a run has several items.
    fn any_number() -> impl Strategy<Value = u32> {
        prop_oneof![12 => 0..3_u32, 1 => any::<u32>(), 1 => Just(u32::MAX)]
    }

    proptest! {
        #[test]
        fn items_are_kept_as_in_a_vector_and_a_clone_stays_as_it_was(
            ops in vec((0..10_u8, any::<usize>(), [any_number(), any_number(), any_number(), any_number()]), 1..80),
            first in prop_oneof![Just(0), Just(i64::MAX - (1 << 40))],
        ) {
            // The model has the oldest first.
            let (mut packed, mut model, mut pinned) = (Packed::default(), Vec::<Item>::new(), Vec::new());
            let mut last = Revision { main: first, sub: -1 };
            for (what, chosen, [later, block, start, len]) in ops {
                let at = chosen % (model.len() + 1);
                let item = |Revision { main, sub }| {
                    Item { main, sub: sub as u32, tombstone: chosen & 4 == 0, block, start, len: len.max(1) }
                };
                let revision = model.get(at).map_or(Revision { main: last.main + 1, sub: 0 }, |item| item.revision());
                match what {
                    0 => {
                        let mut dropped = Dropped::default();
                        packed.cut(|other| other < revision, &mut dropped);
                        let mut dropped: Vec<Item> = dropped.iter().collect();
                        dropped.sort_by_key(|item| item.revision());
                        prop_assert_eq!(dropped, model.drain(..at).collect::<Vec<_>>());
                    }
                    1 => {
                        let expected = model.get_mut(at).map(|known| std::mem::replace(known, item(revision)));
                        prop_assert_eq!(packed.replace(item(revision)), expected);
                    }
                    2 => pinned.push((packed.clone(), model.clone())),
                    _ => {
                        let is_same = later == 0 && last.sub < i64::from(u32::MAX);
                        let next = Revision { main: last.main + i64::from(later.max(1)), sub: (block / 2).into() };
                        last = if is_same { Revision { sub: last.sub + 1, ..last } } else { next };
                        packed.extend([item(last)]);
                        model.push(item(last));
                    }
                }
                prop_assert_eq!(packed.is_empty(), model.is_empty());
                prop_assert!(packed.full().is_none_or(|full| !full.is_empty()));
            }
            let mut at_once = Packed::default();
            at_once.extend(model.iter().copied());
            pinned.extend([(at_once, model.clone()), (packed, model)]);
            for (packed, model) in pinned {
                prop_assert!(packed.iter(|_| true).eq(model.iter().rev().copied()));
                for (at, item) in model.iter().enumerate() {
                    let is_old = |revision| revision < item.revision();
                    prop_assert_eq!(packed.newest_of(is_old), model[..at].last().copied());
                    prop_assert!(packed.iter(is_old).eq(model[..at].iter().rev().copied()));
                }
            }
        }
    }
}
