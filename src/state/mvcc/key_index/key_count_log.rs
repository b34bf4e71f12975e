//! When keys came and went since the compacted revision, so that a count at an older revision need not look at every key.
//! Once it would take longer to follow than the keys, it is [shortened](Reshapings::shorten).
//!
//! There may be one item for each key, so it has to be small: keys that were created one after the other are mostly alike, and
//! each is kept as what it does not share with the one before.

use std::sync::Arc;

use prost::encoding::{decode_varint, encode_varint};

use super::list::{Dated, List};
use crate::state::mvcc::image_codec::{Input, Output};

/// Items of a run: few enough to be copied when a view holds it.
const RUN_MAX: usize = if cfg!(test) { 4 } else { 128 };

/// Creations and removals of keys, in the order in which they happened.
#[derive(Clone, Debug, Default)]
pub struct Reshapings {
    /// Whatever is newer than this main revision is here.
    since: i64,
    /// The newest, which is not full.
    open: Arc<Run>,
    full: List<Arc<Run>>,
}

/// ```text
/// item := shared:varint  rest:varint  created:1 later:63 (varint)  rest's bytes
/// ```
/// `shared` bytes are those of the key before; `later` is how much newer the main revision is than that before.
#[derive(Clone, Debug, Default)]
struct Run {
    items: usize,
    /// Main revision of the newest.
    main: i64,
    /// Of the newest, while the run grows.
    key: Vec<u8>,
    bytes: Vec<u8>,
}

impl Dated for Arc<Run> {
    fn main(&self) -> i64 {
        self.main
    }
}

impl Reshapings {
    /// Adds that a key came, or went, at a main revision that is not before any other.
    pub fn push(&mut self, key: &[u8], main: i64, created: bool) {
        if self.open.items == RUN_MAX {
            let mut full = std::mem::take(&mut self.open);
            if let Some(full) = Arc::get_mut(&mut full) {
                full.key = Vec::new();
                full.bytes.shrink_to_fit();
            }
            self.full.push(full);
        }
        Arc::make_mut(&mut self.open).push(key, main, created);
    }

    /// Writes all of it.
    pub fn write_to(&self, output: &mut Output<'_>) {
        output.number(self.since as u64);
        let full: Vec<&Arc<Run>> = self.full.iter().collect();
        output.number(full.len() as u64);
        full.into_iter().rev().chain([&self.open]).for_each(|run| run.write_to(output));
    }

    /// What was written.
    pub fn read_from(input: &mut Input<'_>) -> Option<Self> {
        let (since, mut full) = (input.number()? as i64, List::default());
        for _ in 0..input.count()? {
            full.push(Arc::new(Run::read_from(input)?));
        }
        Some(Self { since, open: Arc::new(Run::read_from(input)?), full })
    }

    /// About what it takes in memory.
    pub fn bytes(&self) -> usize {
        let runs = self.full.iter().map(|run| size_of::<Run>() + run.bytes.capacity());
        self.full.bytes() + self.open.bytes.capacity() + runs.sum::<usize>()
    }

    /// Whether all are here that are newer than main revision `at`.
    pub fn reaches(&self, at: i64) -> bool {
        self.since <= at
    }

    /// At most about how many are newer than main revision `at`. Above `max` it counts no further.
    pub fn newer_than(&self, at: i64, max: u64) -> usize {
        if self.open.main <= at {
            return 0;
        }
        self.open.items + self.full.newer_than(at, max / RUN_MAX as u64) * RUN_MAX
    }

    /// How many more keys came than went after main revision `at`, which is [reached](Self::reaches), of those for which `is_in`
    /// holds.
    pub fn gained_since(&self, at: i64, is_in: impl Fn(&[u8]) -> bool) -> i64 {
        let newer = self.full.iter().take_while(|run| run.main > at);
        let mut gained = 0;
        for run in std::iter::once(&self.open).chain(newer) {
            run.visit(|key, main, created| {
                if main > at && is_in(key) {
                    gained += if created { 1 } else { -1 };
                }
            });
        }
        gained
    }

    /// Forgets runs that lie wholly at or before main revision `at`; the result is to be dropped outside any lock.
    #[must_use]
    pub fn forget(&mut self, at: i64) -> impl Sized + use<> {
        self.since = self.since.max(at);
        self.full.cut(at, |_| false)
    }

    /// Forgets the oldest, but for about `max`: more than so many are newer than any revision that is not reached then. The result
    /// is to be dropped outside any lock.
    #[must_use]
    pub fn shorten(&mut self, max: u64) -> impl Sized + use<> {
        let runs = max.div_ceil(RUN_MAX as u64) as usize;
        let oldest = self.full.iter().nth(runs).map(|run| run.main);
        oldest.map(|at| self.forget(at))
    }
}

impl Run {
    fn write_to(&self, output: &mut Output<'_>) {
        output.number(self.items as u64);
        output.number(self.main as u64);
        output.bytes(&self.key);
        output.bytes(&self.bytes);
    }

    fn read_from(input: &mut Input<'_>) -> Option<Self> {
        let (items, main) = (usize::try_from(input.number()?).ok()?, input.number()? as i64);
        Some(Self { items, main, key: input.bytes()?.into(), bytes: input.bytes()?.into() })
    }

    fn push(&mut self, key: &[u8], main: i64, created: bool) {
        let shared = self.key.iter().zip(key).take_while(|(before, now)| before == now).count();
        let later = (main - self.main) as u64;
        encode_varint(shared as u64, &mut self.bytes);
        encode_varint((key.len() - shared) as u64, &mut self.bytes);
        encode_varint(later << 1 | u64::from(created), &mut self.bytes);
        self.bytes.extend_from_slice(&key[shared..]);
        self.key.truncate(shared);
        self.key.extend_from_slice(&key[shared..]);
        self.main = main;
        self.items += 1;
    }

    fn visit(&self, mut visit: impl FnMut(&[u8], i64, bool)) {
        let mut rest = &self.bytes[..];
        let (mut key, mut main) = (Vec::new(), 0);
        while !rest.is_empty() {
            let mut number = || decode_varint(&mut rest).expect("a run holds what push wrote");
            let (shared, len, when) = (number() as usize, number() as usize, number());
            let (added, behind) = rest.split_at(len);
            rest = behind;
            key.truncate(shared);
            key.extend_from_slice(added);
            main += (when >> 1) as i64;
            visit(&key, main, when & 1 == 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn what_came_and_went_after_a_revision_is_counted_by_key(
            items in proptest::collection::vec((any::<[bool; 3]>(), 0..3_i64, any::<bool>()), 0..40),
            at in 0..60_i64,
            forgotten in 0..60_i64,
        ) {
            let mut reshapings = Reshapings::default();
            let mut main = 1;
            let mut all = Vec::new();
            let mut pinned = Vec::new();
            for (key, later, created) in items {
                main += later;
                let key: Vec<u8> = key.iter().map(|bit| b'a' + u8::from(*bit)).take(1 + main as usize % 3).collect();
                reshapings.push(&key, main, created);
                all.push((key, main, created));
                pinned.push(reshapings.clone());
            }
            let expected = |all: &[(Vec<u8>, i64, bool)], at: i64| -> i64 {
                let newer = all.iter().filter(|(key, main, _)| *main > at && key.starts_with(b"a"));
                newer.map(|(.., created)| if *created { 1 } else { -1 }).sum()
            };
            let is_in = |key: &[u8]| key.starts_with(b"a");
            for (len, pinned) in pinned.iter().enumerate() {
                prop_assert_eq!(pinned.gained_since(at, is_in), expected(&all[..=len], at));
            }
            let newer = all.iter().filter(|(_, main, _)| *main > at).count();
            prop_assert!((newer..newer + RUN_MAX).contains(&reshapings.newer_than(at, u64::MAX)));
            let mut short = reshapings.clone();
            drop(short.shorten(7));
            if short.reaches(at) {
                prop_assert_eq!(short.gained_since(at, is_in), expected(&all, at));
            } else {
                prop_assert!(newer > 7, "{newer} are newer than {at}");
            }
            drop(reshapings.forget(forgotten));
            prop_assert_eq!(reshapings.gained_since(at.max(forgotten), is_in), expected(&all, at.max(forgotten)));
        }
    }
}
