//! When keys came and went since the compacted revision, so that a count at an older revision need not look at every key.
//! Once it would take longer to follow than the keys, it is [shortened](Reshapings::shorten).
//!
//! There may be one item for each key, so it has to be small: keys that were created one after the other are mostly alike, and
//! each is kept as what it does not share with the one before.

use std::sync::Arc;

use prost::encoding::{decode_varint, encode_varint};

use super::list::{HasRevision, List};
use crate::state::mvcc::image_codec::{ImageReader, ImageWriter};

/// Items of a run: few enough to be copied when a view holds it.
const RUN_MAX: usize = if cfg!(test) { 4 } else { 128 };

/// Creations and removals of keys, in the order in which they happened.
#[derive(Clone, Debug, Default)]
pub struct KeyCountLog {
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
    len: usize,
    /// Main revision of the newest.
    main: i64,
    /// Of the newest, while the run grows.
    last_key: Vec<u8>,
    bytes: Vec<u8>,
}

impl HasRevision for Arc<Run> {
    fn main_revision(&self) -> i64 {
        self.main
    }
}

impl KeyCountLog {
    /// Adds that a key came, or went, at a main revision that is not before any other.
    pub fn push(&mut self, key: &[u8], main: i64, created: bool) {
        if self.open.len == RUN_MAX {
            let mut full = std::mem::take(&mut self.open);
            if let Some(full) = Arc::get_mut(&mut full) {
                full.last_key = Vec::new();
                full.bytes.shrink_to_fit();
            }
            self.full.push(full);
        }
        Arc::make_mut(&mut self.open).push(key, main, created);
    }

    /// Writes all of it.
    pub fn write_to(&self, output: &mut ImageWriter<'_>) {
        output.write_varint(self.since as u64);
        let full: Vec<&Arc<Run>> = self.full.iter().collect();
        output.write_varint(full.len() as u64);
        full.into_iter().rev().chain([&self.open]).for_each(|run| run.write_to(output));
    }

    /// What was written.
    pub fn read_from(input: &mut ImageReader<'_>) -> Option<Self> {
        let (since, mut full) = (input.read_varint()? as i64, List::default());
        for _ in 0..input.read_count()? {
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
    pub fn covers(&self, at_rev: i64) -> bool {
        self.since <= at_rev
    }

    /// At most about how many are newer than main revision `at`. Above `max` it counts no further.
    pub fn count_newer(&self, at_rev: i64, max: u64) -> usize {
        if self.open.main <= at_rev {
            return 0;
        }
        self.open.len + self.full.count_newer(at_rev, max / RUN_MAX as u64) * RUN_MAX
    }

    /// How many more keys came than went after main revision `at`, which is [reached](Self::reaches), of those for which `is_in`
    /// holds.
    pub fn net_created_since(&self, at_rev: i64, is_selected: impl Fn(&[u8]) -> bool) -> i64 {
        let newer = self.full.iter().take_while(|run| run.main > at_rev);
        let mut net_created = 0;
        for run in std::iter::once(&self.open).chain(newer) {
            run.for_each(|key, main, created| {
                if main > at_rev && is_selected(key) {
                    net_created += if created { 1 } else { -1 };
                }
            });
        }
        net_created
    }

    /// Forgets runs that lie wholly at or before main revision `at`; the result is to be dropped outside any lock.
    #[must_use]
    pub fn prune(&mut self, at_rev: i64) -> impl Sized + use<> {
        self.since = self.since.max(at_rev);
        self.full.remove_up_to(at_rev, |_| false)
    }

    /// Forgets the oldest, but for about `max`: more than so many are newer than any revision that is not reached then. The result
    /// is to be dropped outside any lock.
    #[must_use]
    pub fn trim(&mut self, max: u64) -> impl Sized + use<> {
        let runs = max.div_ceil(RUN_MAX as u64) as usize;
        let oldest = self.full.iter().nth(runs).map(|run| run.main);
        oldest.map(|at_rev| self.prune(at_rev))
    }
}

impl Run {
    fn write_to(&self, output: &mut ImageWriter<'_>) {
        output.write_varint(self.len as u64);
        output.write_varint(self.main as u64);
        output.write_bytes(&self.last_key);
        output.write_bytes(&self.bytes);
    }

    fn read_from(input: &mut ImageReader<'_>) -> Option<Self> {
        let (len, main) = (usize::try_from(input.read_varint()?).ok()?, input.read_varint()? as i64);
        Some(Self { len, main, last_key: input.read_bytes()?.into(), bytes: input.read_bytes()?.into() })
    }

    fn push(&mut self, key: &[u8], main: i64, created: bool) {
        let shared = self.last_key.iter().zip(key).take_while(|(old, new)| old == new).count();
        let main_delta = (main - self.main) as u64;
        encode_varint(shared as u64, &mut self.bytes);
        encode_varint((key.len() - shared) as u64, &mut self.bytes);
        encode_varint(main_delta << 1 | u64::from(created), &mut self.bytes);
        self.bytes.extend_from_slice(&key[shared..]);
        self.last_key.truncate(shared);
        self.last_key.extend_from_slice(&key[shared..]);
        self.main = main;
        self.len += 1;
    }

    fn for_each(&self, mut visit: impl FnMut(&[u8], i64, bool)) {
        let mut rest = &self.bytes[..];
        let (mut key, mut main) = (Vec::new(), 0);
        while !rest.is_empty() {
            let mut varint = || decode_varint(&mut rest).expect("a run is well-formed");
            let (shared, len, tagged_delta) = (varint() as usize, varint() as usize, varint());
            let (suffix, remaining) = rest.split_at(len);
            rest = remaining;
            key.truncate(shared);
            key.extend_from_slice(suffix);
            main += (tagged_delta >> 1) as i64;
            visit(&key, main, tagged_delta & 1 == 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn net_creations_match_the_model(
            items in proptest::collection::vec((any::<[bool; 3]>(), 0..3_i64, any::<bool>()), 0..40),
            at_rev in 0..60_i64,
            pruned_at in 0..60_i64,
        ) {
            let mut log = KeyCountLog::default();
            let mut main = 1;
            let mut all = Vec::new();
            let mut pinned = Vec::new();
            for (key, main_delta, created) in items {
                main += main_delta;
                let key: Vec<u8> = key.iter().map(|bit| b'a' + u8::from(*bit)).take(1 + main as usize % 3).collect();
                log.push(&key, main, created);
                all.push((key, main, created));
                pinned.push(log.clone());
            }
            let expected = |all: &[(Vec<u8>, i64, bool)], at_rev: i64| -> i64 {
                let newer = all.iter().filter(|(key, main, _)| *main > at_rev && key.starts_with(b"a"));
                newer.map(|(.., created)| if *created { 1 } else { -1 }).sum()
            };
            let is_selected = |key: &[u8]| key.starts_with(b"a");
            for (len, pinned) in pinned.iter().enumerate() {
                prop_assert_eq!(pinned.net_created_since(at_rev, is_selected), expected(&all[..=len], at_rev));
            }
            let newer = all.iter().filter(|(_, main, _)| *main > at_rev).count();
            prop_assert!((newer..newer + RUN_MAX).contains(&log.count_newer(at_rev, u64::MAX)));
            let mut trimmed = log.clone();
            drop(trimmed.trim(7));
            if trimmed.covers(at_rev) {
                prop_assert_eq!(trimmed.net_created_since(at_rev, is_selected), expected(&all, at_rev));
            } else {
                prop_assert!(newer > 7, "{newer} are newer than {at_rev}");
            }
            drop(log.prune(pruned_at));
            prop_assert_eq!(log.net_created_since(at_rev.max(pruned_at), is_selected), expected(&all, at_rev.max(pruned_at)));
        }
    }
}
