//! A log of key creations and deletions since the compacted revision. It lets the index derive a
//! count at an old revision from the current count, without visiting every key. The log is
//! [trimmed](KeyCountLog::trim) once replaying it would be slower than a scan.
//!
//! There can be an item for every key, so items must be small. Keys created in succession tend to
//! be similar, so each is prefix-compressed against its predecessor.

use std::sync::Arc;

use kelson_base::tunable::Tunable;
use prost::encoding::{decode_varint, encode_varint};

use super::list::{HasRevision, List};

/// Items per run: few enough to copy cheaply when a view shares the run.
const RUN_MAX: Tunable<usize> = Tunable::new(128, 4);

/// Key creations and deletions in revision order.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeyCountLog {
    /// The log is complete for main revisions above this one.
    since: i64,
    /// The newest run, which is still being appended to.
    open: Arc<Run>,
    full: List<Arc<Run>>,
}

/// A sequence of prefix-compressed items.
///
/// ```text
/// item := shared:varint  suffix_len:varint  (main_delta << 1 | created):varint  suffix
/// ```
///
/// `shared` is the length of the prefix shared with the previous key. `main_delta` is the increase
/// in main revision since the previous item.
#[derive(Clone, Debug, Default)]
struct Run {
    len: usize,
    /// The main revision of the newest item.
    main: i64,
    /// The key of the newest item. Only needed while the run is open.
    last_key: Vec<u8>,
    bytes: Vec<u8>,
}

impl HasRevision for Arc<Run> {
    fn main_revision(&self) -> i64 {
        self.main
    }
}

impl KeyCountLog {
    /// Logs that `key` was created or deleted at revision `main`, which must not precede any logged
    /// revision.
    pub(crate) fn push(&mut self, key: &[u8], main: i64, created: bool) {
        debug_assert!(self.open.main <= main, "the log is in revision order");
        if self.open.len == RUN_MAX.get() {
            let mut full = std::mem::take(&mut self.open);
            if let Some(full) = Arc::get_mut(&mut full) {
                full.last_key = Vec::new();
                full.bytes.shrink_to_fit();
            }
            self.full.push(full);
        }
        Arc::make_mut(&mut self.open).push(key, main, created);
    }

    /// Records that the log lacks an item of revision `main`.
    pub(crate) fn omit(&mut self, main: i64) {
        self.since = self.since.max(main);
    }

    /// Returns the approximate memory used.
    pub(crate) fn bytes(&self) -> usize {
        let runs = self.full.iter().map(|run| size_of::<Run>() + run.bytes.capacity());
        self.full.bytes() + self.open.bytes.capacity() + runs.sum::<usize>()
    }

    /// Returns true if the log has every item newer than `at_rev`.
    pub(crate) fn covers(&self, at_rev: i64) -> bool {
        self.since <= at_rev
    }

    /// Returns the number of items newer than `at_rev`, rounded up to whole runs. Stops counting
    /// above `max`.
    pub(crate) fn count_newer(&self, at_rev: i64, max: u64) -> usize {
        if self.open.main <= at_rev {
            return 0;
        }
        self.open.len + self.full.count_newer(at_rev, max / RUN_MAX.get() as u64) * RUN_MAX.get()
    }

    /// Returns creations minus deletions after `at_rev`, among the keys that satisfy `is_selected`.
    /// The log must [cover](Self::covers) `at_rev`.
    pub(crate) fn net_created_since(&self, at_rev: i64, is_selected: impl Fn(&[u8]) -> bool) -> i64 {
        debug_assert!(self.covers(at_rev), "the log covers revision {at_rev}");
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

    /// Removes the runs that are entirely at or before `at_rev`. Drop the result outside any lock.
    #[must_use]
    pub(crate) fn prune(&mut self, at_rev: i64) -> impl Sized + use<> {
        self.since = self.since.max(at_rev);
        self.full.remove_up_to(at_rev, |_| false)
    }

    /// Removes all but about the newest `max` items. Any revision that this leaves uncovered has
    /// more than `max` newer items. Drop the result outside any lock.
    #[must_use]
    pub(crate) fn trim(&mut self, max: u64) -> impl Sized + use<> {
        let runs = max.div_ceil(RUN_MAX.get() as u64) as usize;
        let oldest = self.full.iter().nth(runs).map(|run| run.main);
        oldest.map(|at_rev| self.prune(at_rev))
    }
}

impl Run {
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
            items in proptest::collection::vec(
                (any::<[bool; 3]>(), 0..3_i64, any::<bool>()),
                0..3 * RUN_MAX.get() + 28,
            ),
            at_rev in 0..3 * RUN_MAX.get() as i64 + 48,
            pruned_at in 0..3 * RUN_MAX.get() as i64 + 48,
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
            prop_assert!((newer..newer + RUN_MAX.get()).contains(&log.count_newer(at_rev, u64::MAX)));
            let mut trimmed = log.clone();
            drop(trimmed.trim(7));
            if trimmed.covers(at_rev) {
                prop_assert_eq!(trimmed.net_created_since(at_rev, is_selected), expected(&all, at_rev));
            } else {
                prop_assert!(newer > 7, "{newer} are newer than {at_rev}");
            }
            drop(log.prune(pruned_at));
            prop_assert_eq!(
                log.net_created_since(at_rev.max(pruned_at), is_selected),
                expected(&all, at_rev.max(pruned_at))
            );
        }
    }
}
