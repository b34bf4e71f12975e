//! Property tests that compare the index with a model holding one map per revision.

use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::proto::Put;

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
    /// Moves every n-th version, up to a percentage of the history, to a new block.
    Flush(i64, usize),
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

/// Copies `record` into a new block, at a varying offset.
pub fn copy_to_block(record: &Record) -> Record {
    let start = record.size() % 7;
    Record::from_block(
        &Block::new([&vec![0; start][..], record.as_bytes()].concat().into()),
        start..start + record.size(),
    )
}

fn any_op() -> impl Strategy<Value = Op> {
    prop_oneof![
        10 => vec(prop_oneof![0..KEYS, 4..7_u8], 1..6).prop_map(Op::Put),
        3 => (0..KEYS, 0..KEYS).prop_map(|(start, end)| Op::Delete(start, end)),
        1 => (0..=100_i64, 1..30_usize).prop_map(|(percent, keys_max)| Op::Compact(percent, keys_max)),
        3 => (0..=100_i64, 1..3_usize).prop_map(|(percent, step)| Op::Flush(percent, step)),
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
            Op::Flush(percent, step) => {
                let mut all = Vec::new();
                self.index.for_each(|entry| {
                    all.extend(entry.versions().map(|version| (version.revision(), copy_to_block(&version.record()))));
                });
                all.retain(|(revision, _)| revision.main <= main * percent / 100);
                all.sort_by_key(|(revision, _)| *revision);
                all.into_iter().step_by(step).for_each(|(revision, record)| self.index.relocate(revision, record));
                return self.release_empty_blocks();
            }
            Op::Put(keys) => {
                for (key, sub) in keys.into_iter().map(key).zip(0..) {
                    let record = Record::put(Put { key: &key, mod_revision: main, ..Put::default() });
                    self.index.write(&key, |_| Version::new(record, Revision { main, sub }, false));
                    state.insert(key, main);
                }
            }
            Op::Delete(start, end) => {
                let (start, end, mut sub) = (key(start), key(end), 0..);
                self.index.delete_range(span(&start, &end), |entry| {
                    let revision = Revision { main, sub: sub.next().expect("the range is infinite") };
                    Version::new(Record::tombstone(entry.key(), main), revision, true)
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
                        garbage.versions().for_each(|version| version.record().mark_dead());
                        return self.release_empty_blocks();
                    }
                }
            }
        }
        self.states.push(state);
    }

    /// Causes block IDs to be reused while clones still hold the old ones.
    fn release_empty_blocks(&mut self) {
        let empty: Vec<_> = self.index.blocks().filter(|block| block.live_bytes() == 0).cloned().collect();
        empty.iter().for_each(|block| self.index.release_block(block));
    }

    fn check(&self) {
        self.index.check_invariants();
        for (at, state) in (0..).zip(&self.states).skip(self.compacted as usize) {
            for number in 0..KEYS {
                let record = self.index.get(&key(number)).and_then(|entry| entry.live_at(at));
                assert_eq!(
                    record.map(|record| record.mod_revision()),
                    state.get(&key(number)).copied(),
                    "{number} at {at}"
                );
            }
            for (start, end) in [(0, 0), (1, 0), (5, 14), (47, 2), (8, 7), (40, 61)] {
                let (start, end) = (key(start), key(end));
                let range = span(&start, &end);
                let expected: Vec<_> = state.iter().filter(|(key, _)| range.contains(key)).collect();
                assert_eq!(self.index.count(range, at), expected.len() as u64, "{range:?} at {at}");
                let (mut actual, mut actual_reversed) = (Vec::new(), Vec::new());
                let visit = |actual: &mut Vec<(Vec<u8>, i64)>, entry: Entry<'_>| {
                    actual.extend(entry.live_at(at).map(|record| (record.key().to_vec(), record.mod_revision())));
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

/// Otherwise garbage-collecting one blob file would page in all others, which hold the newest
/// versions of its keys.
#[test]
fn get_version_does_not_read_the_newest_record() {
    let mut index = KeyIndex::default();
    let revision = |main| Revision { main, sub: 0 };
    // The first two have the same head.
    let keys: [&[u8]; 3] = [b"a long key 1", b"a long key 2", b"b"];
    for (key, main) in keys.into_iter().zip(2..) {
        index.write(key, |_| Version::new(Record::put(Put { key, ..Put::default() }), revision(main), false));
    }
    for (key, main) in keys.into_iter().zip(5..) {
        // The wrong key makes any lookup that reads this record fail.
        let misleading = Record::put(Put { key: b"\0", ..Put::default() });
        index.write(key, |_| Version::new(misleading, revision(main), false));
    }
    for (key, main) in keys.into_iter().zip(2..) {
        assert_eq!(
            index.get_version(key, revision(main)).and_then(VersionRef::heap_record).map(Record::key),
            Some(key)
        );
        assert!(index.get_version(key, revision(1)).is_none());
    }
    assert!(index.get_version(b"c", revision(2)).is_none());
}

#[test]
fn leaves_and_branches_split_and_merge() {
    // Twice as many keys as one branch of full leaves holds.
    let keys = 2 * (LEAF_MAX.get() * BRANCH_MAX.get()) as i64;
    // A prime multiplier permutes the keys, so that nodes split throughout the tree.
    let key_at = |main: i64| (main * 7919 % keys).to_be_bytes();
    let height = |index: &KeyIndex| index.root.check_invariants(&index.blocks, Bounds::default());
    let mut index = KeyIndex::default();
    let leaf_height = height(&index);
    for main in 1..=keys {
        let key = key_at(main);
        let record = Record::put(Put { key: &key, mod_revision: main, ..Put::default() });
        index.write(&key, |_| Version::new(record, Revision { main, sub: 0 }, false));
    }
    assert!(height(&index) >= leaf_height + 2);
    for main in 1..=keys {
        let record = index.get(&key_at(main)).and_then(|entry| entry.live_at(keys));
        assert_eq!(record.map(|record| record.mod_revision()), Some(main));
    }
    assert_eq!(index.count(span(b"", b""), keys / 2), keys as u64 / 2);

    let (main, mut sub) = (keys + 1, 0..);
    index.delete_range(span(&1_i64.to_be_bytes(), &(keys - 1).to_be_bytes()), |entry| {
        let revision = Revision { main, sub: sub.next().expect("the range is infinite") };
        Version::new(Record::tombstone(entry.key(), main), revision, true)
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
