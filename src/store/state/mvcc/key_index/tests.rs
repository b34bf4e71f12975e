//! Property tests that compare the index with a model holding one map per revision.

use std::collections::BTreeMap;

use kelson_base::proto::{Put, Record, Revision};
use proptest::collection::vec;
use proptest::prelude::*;

use super::branch::BRANCH_MAX;
use super::leaf::LEAF_MAX;
use super::*;

const KEYS: u8 = 64;

/// Maps each key to the main revision that last wrote it.
type State = BTreeMap<Vec<u8>, i64>;

#[derive(Clone, Debug)]
enum Op {
    /// Writes these keys in one revision.
    Put(Vec<u8>),
    /// Deletes the range between two keys.
    Delete(u8, u8),
    /// Compacts at a percentage of the history, in slices of about the given number of keys.
    Compact(i64, usize),

    /// Trims the key count log.
    TrimLog,
    /// Clones the index, as a reader does.
    Pin,
}

/// An index, its expected state at every revision from 0 on, and its compacted revision.
#[derive(Clone, Default)]
struct Harness {
    index: KeyIndex,
    states: Vec<State>,
    compacted: i64,
}

/// Returns a test key. Some keys are prefixes of others, one is empty, and some share a prefix
/// longer than a head.
fn key(number: u8) -> Vec<u8> {
    let variant = usize::from(number / 8);
    match number % 8 {
        0 => vec![b'a'; variant],
        1 => vec![0; variant + 1],
        2 => vec![0xff; variant + 1],
        3 => [vec![0xff; 20], vec![number]].concat(),
        4 => [vec![b'a'; 40], vec![0; variant]].concat(),
        5 => format!("/registry/pods/namespace-{}/name-{number}", variant / 3).into_bytes(),
        6 => format!("/registry/pods/namespace-{}", variant / 3 * 10 + variant).into_bytes(),
        _ => format!("{}{number}", "long".repeat(50)).into_bytes(),
    }
}

fn any_op() -> impl Strategy<Value = Op> {
    prop_oneof![
        10 => vec(prop_oneof![0..KEYS, 4..7_u8], 1..6).prop_map(Op::Put),
        3 => (0..KEYS, 0..KEYS).prop_map(|(start, end)| Op::Delete(start, end)),
        1 => (0..=100_i64, 1..30_usize).prop_map(|(percent, keys_max)| Op::Compact(percent, keys_max)),
        1 => Just(Op::TrimLog),
        1 => Just(Op::Pin),
    ]
}

fn span<'a>(start: &'a [u8], end: &'a [u8]) -> KeyRange<'a> {
    KeyRange::Span { start, end: Some(end).filter(|end| !end.is_empty()) }
}

impl Harness {
    fn step(&mut self, op: Op) {
        let main = self.states.len() as i64;
        let mut state = self.states.last().cloned().unwrap_or_default();
        match op {
            Op::Pin => return,
            Op::TrimLog => return drop(self.index.trim_key_count_log()),
            Op::Put(keys) => {
                for (key, sub) in keys.into_iter().map(key).zip(0..) {
                    let record = Record::put(Put { key: &key, mod_revision: main, ..Put::default() });
                    self.index.write(&key, |_| Version::of(Revision { main, sub }, false, &record));
                    state.insert(key, main);
                }
            }
            Op::Delete(start, end) => {
                let (start, end, mut sub) = (key(start), key(end), 0..);
                self.index.delete_range(span(&start, &end), |_| {
                    let revision = Revision { main, sub: sub.next().expect("the range is infinite") };
                    super::Deletion { revision, is_bulk: main % 4 == 0 }
                });
                state.retain(|key, _| !span(&start, &end).contains(key));
            }
            Op::Compact(percent, keys_max) => {
                self.compacted = self.compacted.max((main - 1) * percent / 100);
                drop(self.index.prune_key_count_log(self.compacted));
                let (mut from, mut garbage) = (None, Garbage::default());
                loop {
                    from = self.index.compact(from.as_deref(), self.compacted, keys_max, &mut garbage);
                    if from.is_none() {
                        return;
                    }
                }
            }
        }
        self.states.push(state);
    }

    fn check(&self) {
        self.index.check_invariants();
        for (at, state) in (0..).zip(&self.states).skip(self.compacted as usize) {
            for number in 0..KEYS {
                let version = self.index.get(&key(number)).and_then(|entry| entry.live_at(at));
                assert_eq!(version.map(|version| version.main), state.get(&key(number)).copied(), "{number} at {at}");
            }
            for (start, end) in [(0, 0), (1, 0), (5, 14), (47, 2), (8, 7), (40, 61)] {
                let (start, end) = (key(start), key(end));
                let range = span(&start, &end);
                let expected: Vec<_> = state.iter().filter(|(key, _)| range.contains(key)).collect();
                assert_eq!(self.index.count(range, at), expected.len() as u64, "{range:?} at {at}");
                let (mut actual, mut actual_reversed) = (Vec::new(), Vec::new());
                let visit = |actual: &mut Vec<(Vec<u8>, i64)>, entry: Entry<'_>| {
                    actual.extend(entry.live_at(at).map(|version| (entry.key(), version.main)));
                    ControlFlow::<()>::Continue(())
                };
                assert!(self.index.scan(range, at, |entry| visit(&mut actual, entry)).is_continue());
                assert!(self.index.scan_reverse(range, at, |entry| visit(&mut actual_reversed, entry)).is_continue());
                actual_reversed.reverse();
                assert_eq!(actual, actual_reversed, "{range:?} at {at}");
                assert!(actual.iter().map(|actual| (&actual.0, &actual.1)).eq(expected), "{range:?} at {at}");
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn every_revision_matches_the_model(ops in vec(any_op(), 1..60)) {
        let mut harness = Harness { states: vec![State::new()], ..Harness::default() };
        let mut pinned = Vec::new();
        for op in ops {
            if matches!(op, Op::Pin) {
                pinned.push(harness.clone());
            }
            harness.step(op);
        }
        harness.check();
        pinned.iter().for_each(Harness::check);
    }
}

#[test]
fn leaves_and_branches_split_and_merge() {
    // Twice as many keys as one branch of full leaves holds.
    let keys = 2 * (LEAF_MAX.get() * BRANCH_MAX.get()) as i64;
    // A prime multiplier permutes the keys, so that nodes split throughout the tree.
    let key_at = |main: i64| (main * 7919 % keys).to_be_bytes();
    let height = |index: &KeyIndex| index.root.check_invariants(Bounds::default());
    let mut index = KeyIndex::default();
    let leaf_height = height(&index);
    for main in 1..=keys {
        let key = key_at(main);
        let record = Record::put(Put { key: &key, mod_revision: main, ..Put::default() });
        index.write(&key, |_| Version::of(Revision { main, sub: 0 }, false, &record));
    }
    assert!(height(&index) >= leaf_height + 2);
    for main in 1..=keys {
        let version = index.get(&key_at(main)).and_then(|entry| entry.live_at(keys));
        assert_eq!(version.map(|version| version.main), Some(main));
    }
    assert_eq!(index.count(span(b"", b""), keys / 2), keys as u64 / 2);

    let (main, mut sub) = (keys + 1, 0..);
    index.delete_range(span(&1_i64.to_be_bytes(), &(keys - 1).to_be_bytes()), |_| {
        let revision = Revision { main, sub: sub.next().expect("the range is infinite") };
        super::Deletion { revision, is_bulk: false }
    });
    let (mut from, mut garbage) = (None, Garbage::default());
    loop {
        from = index.compact(from.as_deref(), main + 1, keys as usize / 8, &mut garbage);
        index.check_invariants();
        if from.is_none() {
            break;
        }
    }
    assert_eq!(index.count(span(b"", b""), main + 1), 2);
}

/// Such keys fill a leaf by their length, so that it splits with as few as two entries.
#[test]
fn leaves_with_very_long_keys_split_and_merge() {
    const COUNT: i64 = 90;
    let key_of = |n: i64| {
        let padding = vec![b'k'; [0, 9 << 10, 40 << 10, 70 << 10, 3][n as usize % 5]];
        if n % 2 == 0 { [padding, vec![n as u8]].concat() } else { [vec![n as u8], padding].concat() }
    };
    for stride in [1, 37, COUNT - 1] {
        let (mut index, mut model) = (KeyIndex::default(), State::new());
        for main in 1..=2 * COUNT {
            let (key, is_tombstone) = (key_of(main * stride % COUNT), main > COUNT);
            index.write(&key, |_| Version { main, is_tombstone, number: 1, ..Version::default() });
            if is_tombstone {
                model.remove(&key)
            } else {
                model.insert(key, main)
            };
            assert_eq!(index.compact(None, main + 1, usize::MAX, &mut Garbage::default()), None);
            index.check_invariants();
            let mut keys = Vec::new();
            index.for_each(|entry| keys.push(entry.key()));
            assert!(keys.iter().eq(model.keys()), "stride {stride}, revision {main}");
            assert!(model.iter().all(|(key, main)| index.get(key).unwrap().newest().main == *main));
        }
    }
}
