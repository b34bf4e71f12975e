//! Property tests that run random command sequences against both the store and the reference model.

use kelson_base::tunable::test_size;
use pb::compare::TargetUnion;
use pb::request_op::Request;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use super::model::{Model, ModelEvent, in_range, record};
use super::*;
use crate::persist::gc;
use crate::state::auth::Caller;
use crate::state::store::Sizes;
use crate::state::{ListLimits, ReadLimits};

/// Few enough keys that operations collide, but enough for a tree of several levels. Some are
/// prefixes of others, some contain zero bytes, and some are long.
const KEYS: u8 = 90;

fn key(number: u8) -> Bytes {
    let text = match number % 9 {
        0 => vec![b'a' + number / 9],
        1 => vec![b'a' + number / 9, 0],
        2 => vec![b'a' + number / 9, 0, 0],
        3 => format!("/registry/pods/{}", number / 18).into_bytes(),
        4 => format!("/registry/pods/namespace-{}/name-{number}", number / 18).into_bytes(),
        5 => vec![0xff; 1 + usize::from(number / 9)],
        6 => vec![b'a' + number / 18; 40],
        7 => vec![0; usize::from(number / 9) + 1],
        _ => format!("{}{}", "long".repeat(50), number).into_bytes(),
    };
    text.into()
}

#[derive(Clone, Debug)]
enum Op {
    Command(Command),
    /// Applies a command as a user, whose auth revision may be old. An empty name is anonymous.
    As(&'static str, bool, Command),
    /// Runs operations while an alarm is active.
    Alarmed(pb::AlarmRequest, Vec<Op>),
    /// Compacts at a percentage of the current revision.
    Compact(u8),
    /// Runs a compaction slice up to a percentage of the history, and with a key
    /// limit.
    Slice(u8, usize),
    /// Flushes, and keeps this much history on the heap. The put arrives during the flush.
    Flush(u64, Option<pb::PutRequest>),
    /// Rewrites up to this many adjacent files, starting at a percentage of all files.
    Collect(usize, usize),
    /// Reads a range at a percentage of the history. Above 110, reads the latest revision.
    Range(pb::RangeRequest, u8),
    Page(Bytes, Bytes, u8, usize, bool),
    ReadTxn(pb::TxnRequest),
    Pin,
    Restore,
    /// Installs the current state in a lagging store, which becomes the store under test.
    Replace,
    /// Shuts down gracefully and restarts.
    Restart,
    /// Crashes and restarts from a manifest.
    Crash,
}

fn any_key() -> impl Strategy<Value = Bytes> {
    (0..KEYS).prop_map(key)
}

fn any_range() -> impl Strategy<Value = (Bytes, Bytes)> {
    prop_oneof![
        2 => any_key().prop_map(|key| (key, Bytes::new())),
        3 => (any_key(), any_key()).prop_map(|(a, b)| if a <= b { (a, b) } else { (b, a) }),
        1 => (any_key(), any_key()),
        1 => any_key().prop_map(|key| (key, Bytes::from_static(&[0]))),
        1 => Just((Bytes::from_static(&[0]), Bytes::from_static(&[0]))),
    ]
}

fn any_put() -> impl Strategy<Value = pb::PutRequest> {
    let lease = prop_oneof![3 => Just(0_i64), 1 => 1..4_i64];
    let rarely = || prop::bool::weighted(0.15);
    // A few hot keys get enough versions to fill several runs.
    let keys = prop_oneof![3 => any_key(), 1 => (3..5_u8).prop_map(key)];
    (keys, 0..4_u8, lease, any::<bool>(), rarely(), rarely()).prop_map(
        |(key, value, lease, prev_kv, ignore_value, ignore_lease)| pb::PutRequest {
            key,
            value: if ignore_value { Bytes::new() } else { vec![b'v'; usize::from(value)].into() },
            lease: if ignore_lease { 0 } else { lease },
            prev_kv,
            ignore_value,
            ignore_lease,
        },
    )
}

fn any_delete() -> impl Strategy<Value = pb::DeleteRangeRequest> {
    (any_range(), any::<bool>()).prop_map(|((key, range_end), prev_kv)| pb::DeleteRangeRequest {
        key,
        range_end,
        prev_kv,
    })
}

fn any_range_request() -> impl Strategy<Value = pb::RangeRequest> {
    let limit = prop_oneof![2 => Just(0_i64), 3 => 1..12_i64, 1 => Just(-1_i64)];
    let bound = || prop_oneof![6 => Just(0_i64), 1 => 1..60_i64, 1 => Just(-3_i64)];
    let flags = (prop::bool::weighted(0.2), prop::bool::weighted(0.1));
    (any_range(), limit, 0..3_i32, 0..5_i32, flags, [bound(), bound(), bound(), bound()]).prop_map(
        |((key, range_end), limit, sort_order, sort_target, (keys_only, count_only), bounds)| pb::RangeRequest {
            key,
            range_end,
            limit,
            revision: 0,
            sort_order,
            sort_target,
            serializable: false,
            keys_only,
            count_only,
            min_mod_revision: bounds[0],
            max_mod_revision: bounds[1],
            min_create_revision: bounds[2],
            max_create_revision: bounds[3],
        },
    )
}

fn any_compare() -> impl Strategy<Value = pb::Compare> {
    (any_range(), 0..4_i32, 0..5_i32, 0..6_i64).prop_map(|((key, range_end), result, target, operand)| pb::Compare {
        result,
        target,
        key,
        range_end,
        target_union: Some(match target {
            0 => TargetUnion::Version(operand),
            1 => TargetUnion::CreateRevision(operand),
            2 => TargetUnion::ModRevision(operand),
            3 => TargetUnion::Value(vec![b'v'; operand as usize].into()),
            _ => TargetUnion::Lease(operand),
        }),
    })
}

/// Includes transactions that `api::grpc` would reject, such as two puts of one key, because the
/// state machine must handle those too.
fn any_txn() -> impl Strategy<Value = pb::TxnRequest> {
    let leaf = prop_oneof![
        4 => any_put().prop_map(|mut put| {
            // These flags need a key that exists at validation and is not deleted within the
            // transaction.
            (put.ignore_lease, put.ignore_value) = (false, false);
            Request::RequestPut(put)
        }),
        2 => any_delete().prop_map(Request::RequestDeleteRange),
        2 => any_range_request().prop_map(Request::RequestRange),
        1 => (any_range_request(), 0..40_i64).prop_map(|(mut range, revision)| {
            range.revision = revision;
            Request::RequestRange(range)
        }),
    ];
    let txn_of = |op: BoxedStrategy<Request>| {
        let ops = vec(op.prop_map(|request| pb::RequestOp { request: Some(request) }), 0..4);
        (vec(any_compare(), 0..3), ops.clone(), ops).prop_map(|(compare, success, failure)| pb::TxnRequest {
            compare,
            success,
            failure,
        })
    };
    let leaf = leaf.boxed();
    let nested = txn_of(leaf.clone()).prop_map(Request::RequestTxn);
    let op = prop_oneof![4 => leaf, 1 => nested].boxed();
    txn_of(op)
}

fn any_read_txn() -> impl Strategy<Value = pb::TxnRequest> {
    let op = any_range_request().prop_map(|range| pb::RequestOp { request: Some(Request::RequestRange(range)) });
    let op = op.boxed();
    (vec(any_compare(), 0..3), vec(op.clone(), 0..3), vec(op, 0..3))
        .prop_map(|(compare, success, failure)| pb::TxnRequest { compare, success, failure })
}

fn any_write() -> impl Strategy<Value = Command> {
    prop_oneof![
        3 => any_put().prop_map(Command::Put),
        1 => any_delete().prop_map(Command::DeleteRange),
        2 => any_txn().prop_map(Command::Txn),
        1 => (1..4_i64, 1..99_i64).prop_map(|(id, ttl)| grant(id, ttl)),
        1 => (1..4_i64).prop_map(revoke),
        1 => (1..9_i64).prop_map(compact),
        1 => access_model::any_command(),
    ]
}

/// Returns an operation that involves users, alarms or members.
fn any_metadata_op() -> impl Strategy<Value = Op> {
    let name = prop_oneof![Just("u"), prop::sample::select(&access_model::NAMES[..])];
    let as_user = (name, prop::bool::weighted(0.1), any_write())
        .prop_map(|(name, is_old, write)| Op::As(name, is_old, write))
        .boxed();
    let alarm = || {
        (0..3_i32, 1..3_u64, 0..3_i32).prop_map(|(action, member_id, alarm)| pb::AlarmRequest {
            action,
            member_id,
            alarm,
        })
    };
    let alarmed = prop_oneof![
        5 => as_user.clone(),
        2 => alarm().prop_map(|alarm| Op::Command(Command::Alarm(alarm))),
        1 => prop::sample::select(vec![Op::Restore, Op::Replace, Op::Restart]),
    ];
    prop_oneof![
        8 => as_user,
        10 => access_model::any_command().prop_map(Op::Command),
        1 => (alarm(), vec(alarmed, 1..6)).prop_map(|(alarm, ops)| Op::Alarmed(alarm, ops)),
        1 => (1..3_u64, 0..9_u8).prop_map(|(id, name)| {
            Op::Command(Command::Publish(pb::Member { id, name: name.to_string(), ..Default::default() }))
        }),
        1 => any::<bool>().prop_map(|enabled| {
            Op::Command(Command::Downgrade(pb::DowngradeInfo { enabled, target_version: "3.6.0".into() }))
        }),
    ]
}

fn any_op() -> impl Strategy<Value = Op> {
    prop_oneof![
            30 => any_put().prop_map(|put| Op::Command(Command::Put(put))),
            6 => any_delete().prop_map(|delete| Op::Command(Command::DeleteRange(delete))),
            8 => any_txn().prop_map(|txn| Op::Command(Command::Txn(txn))),
            3 => (1..4_i64).prop_map(|id| Op::Command(grant(id, 60))),
            1 => (1..4_i64).prop_map(|id| Op::Command(revoke(id))),
            2 => (0..120_u8).prop_map(Op::Compact),
            6 => (0..=100_u8, 1..40_usize).prop_map(|(up_to, keys)| Op::Slice(up_to, keys)),
            6 => (prop_oneof![Just(0), 0..2000_u64], prop::option::of(any_put())).prop_map(|(bytes, put)| Op::Flush(bytes, put)),
    4 => (1..4_usize, 0..100_usize).prop_map(|(files, percent)| Op::Collect(files, percent)),
            10 => (any_range_request(), 0..250_u8).prop_map(|(range, at)| Op::Range(range, at)),
            4 => (any_range(), 0..200_u8, 1..20_usize, any::<bool>())
                .prop_map(|((key, end), at, max, keys_only)| Op::Page(key, end, at, max, keys_only)),
            2 => any_read_txn().prop_map(Op::ReadTxn),
            2 => Just(Op::Pin),
            1 => Just(Op::Restore),
            1 => Just(Op::Replace),
            2 => Just(Op::Restart),
            2 => Just(Op::Crash),
        ]
}

/// The store under test, its model, and the observations so far.
struct Harness {
    store: Store,
    /// Gets the same commands but is never compacted physically.
    uncompacted: Store,
    /// The store that was under test before the last replacement. It has not changed since.
    lagging: Store,
    model: Model,
    dir: Arc<DataFiles>,
    /// The `up_to` of the last slice. Never decreases.
    up_to: i64,
    pins: Vec<(View, Model)>,
    /// Revisions dropped by compaction slices.
    dropped: BTreeSet<Revision>,
    /// The key written by each revision.
    written: std::collections::BTreeMap<Revision, Vec<u8>>,
}

impl Harness {
    fn new() -> Self {
        let (store, uncompacted, lagging, model) = (Store::new(), Store::new(), Store::new(), Model::new());
        let (pins, dropped, written) = Default::default();
        Self { store, uncompacted, lagging, model, dir: DataFiles::in_memory(), up_to: 0, pins, dropped, written }
    }

    fn step(&mut self, op: Op) {
        match op {
            Op::Command(command) => self.apply(&Command::WithCaller(Box::new((Caller::Cluster, command)))),
            Op::As("", _, command) => self.apply(&command),
            Op::As(name, is_old, command) => {
                let caller =
                    Caller::User { name: name.into(), revision: self.model.access.revision() - u64::from(is_old) };
                self.apply(&Command::WithCaller(Box::new((caller, command))));
            }
            Op::Alarmed(alarm, ops) => {
                self.apply(&Command::Alarm(pb::AlarmRequest { action: 1, ..alarm }));
                ops.into_iter().for_each(|op| self.step(op));
                self.model.access.check(&self.store);
                for pb::AlarmMember { member_id, alarm } in self.store.alarms() {
                    self.apply(&Command::Alarm(pb::AlarmRequest { action: 2, member_id, alarm }));
                }
            }
            Op::Compact(percent) => {
                let revision = self.model.revision() * i64::from(percent) / 100;
                self.apply(&compact(revision));
            }
            Op::Slice(percent, keys_max) => {
                self.up_to = self.up_to.max(self.model.revision() * i64::from(percent) / 100);
                let up_to = self.up_to;
                let before = indexed_versions(&self.store);
                let slice = self.store.compact_slice(up_to, keys_max);
                for (revision, _) in dropped_since(&self.store, &before, slice.dropped) {
                    assert!(revision.main <= up_to, "{revision:?} is newer than {up_to}");
                    assert!(self.dropped.insert(revision), "{revision:?} is dropped once");
                }
            }
            Op::Flush(heap_bytes, put) => {
                let unflushed = self.store.unflushed();
                if let Some(put) = put {
                    self.step(Op::Command(Command::Put(put)));
                }
                flush(&self.store, &unflushed, &self.dir, heap_bytes).unwrap();
            }
            Op::Collect(count, percent) => {
                let files = self.store.files();
                if let Some(files) = files[files.len() * percent / 100..].chunks(count).next() {
                    gc::rewrite(&self.store, files, &self.dir).unwrap();
                }
            }
            Op::Range(mut range, percent) => {
                range.revision = self.revision_at(percent);
                let (view, expected) = (self.store.view(), self.model.range(&range));
                assert_eq!(view.range(&range), expected, "{range:?}");
                assert_budgeted(|budget| {
                    view.range_with_budget(&range, budget, 0).map(|partial| read_lists(&view, partial)) == expected
                });
            }
            Op::Page(key, end, percent, keys_max, keys_only) => {
                let at = self.revision_at(percent);
                self.check_paging(&key, &end, at, keys_max, keys_only);
            }
            Op::ReadTxn(txn) => {
                let (view, expected) = (self.store.view(), self.model.txn(&txn));
                assert_eq!(view.txn(&txn), expected);
                assert_budgeted(|budget| {
                    view.txn_with_budget(&txn, budget, 40).map(|partial| read_lists(&view, partial)) == expected
                });
            }
            Op::Pin => self.pins.push((self.store.view(), self.model.clone())),
            Op::Restore => {
                self.store = restore_into(&self.store, &self.dir);
                self.mark_omitted_as_dropped();
            }
            Op::Restart => self.store = restart(&self.store, &self.dir, false),
            Op::Crash => self.store = restart(&self.store, &self.dir, true),
            Op::Replace => {
                let put_bytes = self.lagging.sizes().put_bytes;
                let generation = self.lagging.generation();
                let before = (self.lagging.view(), self.lagging.meta(), self.lagging.hash_kv(0));
                let old = self.lagging.replace(restore_into(&self.store, &self.dir));
                assert_eq!((old.meta(), old.hash_kv(0)), (before.1, before.2), "the old state is returned intact");
                assert_eq!(before.0.records(), old.view().records(), "a pinned view is unaffected");
                assert_eq!(self.lagging.sizes().put_bytes, put_bytes, "put_bytes carries over");
                assert_eq!(self.lagging.generation(), generation + 1);
                assert_eq!(self.lagging.meta(), self.store.meta());
                std::mem::swap(&mut self.store, &mut self.lagging);
                self.mark_omitted_as_dropped();
            }
        }
    }

    /// Counts the versions that a snapshot omits as dropped.
    fn mark_omitted_as_dropped(&mut self) {
        let retained: BTreeSet<_> = self.store.view().records().iter().map(|(revision, ..)| *revision).collect();
        self.dropped.extend(self.written.keys().filter(|revision| !retained.contains(revision)));
    }

    fn revision_at(&self, percent: u8) -> i64 {
        // Up to 10 % into the future.
        if percent > 110 { 0 } else { self.model.revision() * i64::from(percent) / 100 }
    }

    fn apply(&mut self, command: &Command) {
        let before = self.model.revision();
        let response = self.model.apply(command);
        let expected = ApplyResult { revision: self.model.revision(), response };
        let (applied, effects) = self.store.apply(&through_the_log(command));
        assert_eq!(applied, expected, "{command:?}");
        let lease_change = match (command.split_caller().1, &applied.response) {
            (&Command::LeaseGrant(pb::LeaseGrantRequest { id, ttl }), Ok(_)) => Some(LeaseChange::Granted { id, ttl }),
            (Command::LeaseRevoke(request), Ok(_)) => Some(LeaseChange::Revoked { id: request.id }),
            _ => None,
        };
        assert_eq!(effects.lease, lease_change);
        assert_eq!(self.store.auth().take_logins().len(), usize::from(applied.response == Ok(Response::LoggedIn)));
        // The second store alternates between the two partial response modes.
        let mode = if before % 2 == 0 { ResponseMode::Deferred } else { ResponseMode::StatusOnly };
        let (other_result, other_effects) = self.uncompacted.apply_with_mode(command, mode);
        assert_eq!(other_result.revision, expected.revision);
        match other_result.response {
            Ok(Response::Deferred(deferred)) => {
                let view = self.uncompacted.held_view(&deferred.hold).unwrap();
                let partial = view.find(&deferred.reads, None, 0).unwrap().fill(deferred.response);
                assert_eq!(Ok(read_lists(&view, partial)), expected.response)
            }
            response if mode == ResponseMode::Deferred => assert_eq!(response, expected.response),
            response => assert_eq!(response.err(), expected.response.err()),
        }
        assert_eq!(
            with_loaded_previous(&self.store, Vec::from_iter(effects.events.clone())),
            with_loaded_previous(&self.uncompacted, Vec::from_iter(other_effects.events))
        );
        if self.model.revision() == before {
            assert_eq!(effects.events, None);
            return;
        }
        let batch = effects.events.expect("the revision advanced");
        let listed = self.history(before).remove(0);
        assert_batch(&listed, &self.model.events[&batch.revision]);
        assert!(batch.records().eq(listed.records()));
        for (revision, _, record) in batch.records() {
            self.written.insert(revision, record.key().to_vec());
        }
    }

    /// Pages through a range and compares the result with the model.
    fn check_paging(&self, key: &Bytes, end: &Bytes, at: i64, keys_max: usize, keys_only: bool) {
        let view = self.store.view();
        let all = pb::RangeRequest {
            key: key.clone(),
            range_end: end.clone(),
            revision: at,
            keys_only,
            ..Default::default()
        };
        let expected = self.model.range(&all).map(|response| response.kvs);
        let mut actual = Vec::new();
        let mut next = Some(key.clone());
        while let Some(from) = next {
            let request = pb::RangeRequest { key: from, ..all.clone() };
            match view.page(&request, keys_max, 300) {
                Ok(page) => {
                    assert!(page.records.len() <= keys_max);
                    assert!(!page.records.is_empty() || page.next.is_none());
                    actual.extend(page.records);
                    next = page.next;
                }
                Err(error) => {
                    assert_eq!(Err(error), expected);
                    return;
                }
            }
        }
        assert_eq!(Ok(actual), expected);
    }

    /// Asserts the invariants that must hold after every step.
    fn check(&self) {
        let (store, model) = (&self.store, &self.model);
        assert_eq!(store.revision(), model.revision());
        assert_eq!(store.compact_revision(), model.compact_revision);
        store.view().index.check_invariants();
        self.check_sizes();
        self.check_files();
        self.check_history();
        self.check_counts();
        self.check_prefixes();
        model.access.check(store);
        assert!(store.members().iter().eq(model.members.values()));
        assert_eq!(store.member(1).as_ref(), model.members.get(&1));
        assert_eq!((store.downgrade(), store.cluster_version()), (model.downgrade.clone(), model.cluster_version()));
        let leases: Vec<_> = model.leases.iter().map(|(id, ttl)| (*id, *ttl)).collect();
        assert_eq!(store.leases(), leases);
        assert_eq!((store.lease_count(), store.lease_ttl(2)), (leases.len(), model.leases.get(&2).copied()));
        assert_eq!(store.leases_from(2, 1), Vec::from_iter(leases.iter().copied().find(|(id, _)| *id >= 2)));

        for id in model.leases.keys() {
            let keys: Vec<Vec<u8>> = store.lease(*id).unwrap().keys.iter().map(|key| key.to_vec()).collect();
            assert_eq!(keys, model.lease_keys(*id), "keys of lease {id}");
        }
        for revision in [0, model.compact_revision, i64::midpoint(model.compact_revision, model.revision())] {
            let at = if revision == 0 { model.revision() } else { revision };
            let compact_revision = if model.compact_revision == 0 { -1 } else { model.compact_revision };
            let expected = HashKv { hash: model.hash(at), compact_revision, revision: at };
            assert_eq!([store.hash_kv(revision), self.uncompacted.hash_kv(revision)], [Ok(expected), Ok(expected)]);
        }
        for (view, model) in &self.pins {
            view.index.check_invariants();
            assert_eq!(view.revision(), model.revision());
            assert_eq!(view.range(&range("\0", "\0")), model.range(&range("\0", "\0")), "a pinned view is unaffected");
            assert_eq!(view.count(b"\0", b"\0"), model.newest().len() as i64);
        }
    }

    fn check_prefixes(&self) {
        let (grouping, view) = (crate::state::usage::Grouping::Depth(usize::MAX), self.store.view());
        let (rows_max, visits_max) = (usize::MAX, usize::MAX);
        let query = crate::state::usage::Query {
            prefix: b"",
            readable: None,
            grouping,
            after_revision: 0,
            rows_max,
            visits_max,
        };
        let rows = view.usage(&query).rows;
        let live = rows.iter().filter(|(_, row)| row.space.keys > 0);
        let newest = self.model.newest();
        let expected = newest.iter().map(|(key, kv)| (&key[..], record(key, kv).as_bytes().len() as u64));
        assert!(live.map(|(name, row)| (&name.bytes[..], row.space.live_bytes)).eq(expected), "{rows:?}");
    }

    fn check_sizes(&self) {
        let mut expected = Sizes { put_bytes: self.store.sizes().put_bytes, ..Sizes::default() };
        let view = self.store.view();
        view.index.for_each(|entry| {
            for (pos, version) in entry.versions().enumerate() {
                let bytes = view.records.locate(version).must_load().as_bytes().len() as u64;
                if pos == 0 && !version.is_tombstone {
                    expected.live_bytes += bytes;
                    expected.keys += 1;
                } else {
                    expected.history_bytes += bytes;
                }
            }
        });
        assert_eq!(self.store.sizes(), expected);
        assert_eq!(expected.keys, self.model.newest().len() as u64);
        let key_bytes: usize = self.model.newest().keys().map(|key| key.len()).sum();
        assert_eq!(self.store.data.read().key_bytes, key_bytes as u64);
    }

    /// Asserts that the live records of the files and the unflushed ones are exactly those indexed.
    fn check_files(&self) {
        let (unflushed, mut live) = (self.store.unflushed(), Vec::new());
        for file in unflushed.files() {
            let before = live.len();
            file.for_each_entry(&file.dead(), &mut Default::default(), |_, version| {
                live.push((version.revision(), version.is_tombstone))
            })
            .unwrap();
            assert_eq!(file.garbage_bytes() == file.bytes(), live.len() == before);
        }
        live.extend(unflushed.records().map(|(revision, is_tombstone, _)| (revision, is_tombstone)));
        assert_eq!(live, Vec::from_iter(indexed_versions(&self.store)));
    }

    /// Reads all history after a revision, as a watcher does.
    fn history(&self, mut after: i64) -> Vec<SharedBatch> {
        let mut all = Vec::new();
        loop {
            let batches = self.store.history(after, i64::MAX, usize::MAX, usize::MAX).unwrap();
            let Some(last) = batches.last() else { return all };
            after = last.revision;
            all.extend(with_loaded_previous(&self.store, batches));
        }
    }

    fn check_history(&self) {
        let compacted = self.model.compact_revision;
        let all = self.history((compacted - 1).max(0));
        let expected: Vec<_> = self.model.events.range(compacted..).collect();
        assert_eq!(all.len(), expected.len());

        for (batch, (revision, events)) in all.iter().zip(expected) {
            assert_eq!(batch.revision, *revision);
            if batch.revision > compacted {
                assert_batch(batch, events);
                self.check_parts(batch);
            }
        }
        if compacted > 1 {
            assert_eq!(self.store.history(compacted - 2, i64::MAX, 1, 1), Err(CompactedAt(compacted)));
        }
        let slice =
            with_loaded_previous(&self.store, self.store.history(compacted.max(1), i64::MAX, 3, usize::MAX).unwrap());
        let mut after = all.iter().filter(|batch| batch.revision > compacted.max(1)).take(3).peekable();
        assert_eq!(slice.is_empty(), after.peek().is_none());
        assert!(slice.iter().zip(after).all(|(actual, expected)| actual == expected));
        let limits =
            ReadLimits { up_to: i64::MAX, revisions_max: 3, bytes_max: usize::MAX, batch_bytes_max: usize::MAX };
        let bare = self.store.batches_after(compacted.max(1), limits, false).unwrap();
        assert!(bare.iter().flat_map(|batch| batch.records()).eq(slice.iter().flat_map(|batch| batch.records())));
        self.check_change_lists(&all[all.partition_point(|batch| batch.revision <= compacted)..]);
        self.check_change_lists(slice.get(1..).unwrap_or_default());
        assert_eq!(self.store.view().history_of_key(b"k", compacted - 1, i64::MAX), None);
    }

    /// Checks that reading a revision in parts gives the same records.
    fn check_parts(&self, batch: &EventBatch) {
        let view = self.store.view();
        let mut subs = view.sub_revisions_in(batch.revision, &[0], &[0]);
        let mut records = Vec::new();
        while let part @ [.., (last, _)] = &view.read_part(batch.revision, subs.clone(), false).unwrap()[..] {
            records.extend(part.iter().map(|(_, change)| change.record.clone()));
            subs.start = last + 1;
        }
        assert!(batch.changes.iter().map(|change| &change.record).eq(&records));
    }

    /// Checks that reading consecutive batches through the key index gives the same result.
    fn check_change_lists(&self, batches: &[SharedBatch]) {
        const MAX: usize = usize::MAX;
        let Some((first, last)) = batches.first().zip(batches.last()) else { return };
        let view = self.store.view();
        let limits = ReadLimits { up_to: i64::MAX, revisions_max: MAX, bytes_max: MAX, batch_bytes_max: MAX };
        for changes_max in [3, MAX] {
            let (mut from, mut unread) = (first.revision, batches);
            while from <= last.revision {
                let list_limits = ListLimits { changes_max, steps_max: MAX };
                let list = view.list_changes(&[0], &[0], from..=last.revision, list_limits).unwrap();
                let listed = unread.split_off(..unread.partition_point(|batch| batch.revision <= list.to)).unwrap();
                if list.is_too_large {
                    assert!(
                        matches!(listed, [large] if large.revision == list.to && large.changes.len() > changes_max)
                    );
                } else {
                    let read = view.read_changes(&list.versions, limits, true).unwrap();
                    assert_eq!(with_loaded_previous(&self.store, read), listed);
                    assert!(!listed.is_empty() && list.versions.len() <= changes_max);
                }
                from = list.to + 1;
            }
        }
    }

    fn check_counts(&self) {
        let view = self.store.view();
        let full_range = (key(7), Bytes::from_static(&[0]));
        for (start, end) in [(key(0), key(60)), (key(3), key(85)), (key(40), key(44)), full_range] {
            for at in self.model.compact_revision.max(1)..=self.model.revision() {
                let request = pb::RangeRequest {
                    key: start.clone(),
                    range_end: end.clone(),
                    revision: at,
                    count_only: true,
                    ..Default::default()
                };
                let keys = self.model.states[at as usize].keys();
                let expected = keys.filter(|key| in_range(key, &start, &end)).count() as i64;
                assert_eq!(view.range(&request).unwrap().count, expected, "{start:?} {end:?} at {at}");
            }
        }
    }

    /// Asserts that a full compaction retains exactly the required versions, and reports every
    /// other version as dropped once.
    fn finish(mut self) {
        self.check();
        let uncompacted_sizes = self.uncompacted.sizes();
        let hash = self.store.hash_kv(0);
        for (revision, _) in compact_fully(&self.store, i64::MAX) {
            assert!(self.dropped.insert(revision), "{revision:?} is dropped once");
        }
        self.check();
        assert_eq!(self.store.hash_kv(0), hash, "physical compaction does not change the hash");
        let records = self.store.view().records();
        let retained: BTreeSet<_> =
            records.iter().map(|(revision, _, record)| (revision.main, record.key().to_vec())).collect();
        assert_eq!(retained, self.model.retained());
        let mut in_index = Vec::new();
        self.store.view().index.for_each(|entry| in_index.extend(entry.versions().map(|v| v.revision())));
        in_index.sort();
        assert!(in_index.iter().eq(records.iter().map(|(revision, ..)| revision)));
        let dropped: BTreeSet<_> =
            self.written.keys().filter(|revision| in_index.binary_search(revision).is_err()).copied().collect();
        assert_eq!(self.dropped, dropped);
        // Nothing depends on when the slices ran.
        compact_fully(&self.uncompacted, i64::MAX);
        assert_eq!(self.uncompacted.view().records(), records);
        assert!(self.uncompacted.sizes().history_bytes <= uncompacted_sizes.history_bytes);
        let rebuilt = restore_into(&self.store, &self.dir);
        assert_eq!(rebuilt.view().records(), records);
        assert_eq!(rebuilt.meta(), self.store.meta());
        self.store = rebuilt;
        self.check();
    }
}

/// Encodes and decodes a command, as the Raft log does.
fn through_the_log(command: &Command) -> Command {
    let mut batch = bytes::BytesMut::new();
    Command::begin_batch(&mut batch);
    command.encode(&mut batch);
    command.encode(&mut batch);
    let mut decoded = Command::decode_batch(batch.freeze()).unwrap();
    assert_eq!(decoded, [command.clone(), command.clone()]);
    decoded.remove(0)
}

/// Asserts that a read is correct unless it exhausts its budget, and that a large budget suffices.
fn assert_budgeted(is_correct: impl Fn(&ReadBudget) -> bool) {
    for steps in [3, 20, 50, 1_000_000] {
        let budget = ReadBudget::new(steps).allow_blocking();
        let is_correct = is_correct(&budget);
        assert!(if budget.is_exhausted() { steps < 1_000_000 } else { is_correct }, "{steps} steps");
    }
}

/// Completes a response in the smallest steps, and loses the sort result after every other step.
fn read_lists<M: kelson_base::proto::HasRecords>(view: &View, partial: crate::state::Partial<M>) -> M {
    let crate::state::Partial { mut message, mut lists } = partial;
    let mut number = 0;
    message.for_each_field(&mut |field| {
        if let Some((_, list)) = lists.iter_mut().find(|(other, _)| *other == number) {
            let mut records = Vec::new();
            while list.cursor.remaining() > 0 {
                list.cursor.sort(view, &ReadBudget::new(u64::MAX).allow_blocking());
                let page = list.cursor.next_page(view, 1, &ReadBudget::new(2));
                records.extend(page.iter().map(|(_, record)| record.must_load()));
                if records.len() % 2 == 1 {
                    list.cursor.take_window();
                }
            }
            let bytes: usize =
                records.iter().map(|record| kelson_base::proto::txn::len_with_header(record.size())).sum();
            assert_eq!(bytes, list.bytes);
            field.set(records);
        }
        number += 1;
    });
    message
}

fn assert_batch(batch: &EventBatch, expected: &[ModelEvent]) {
    let expected = expected.iter().map(|(is_put, key, after, before)| Change {
        kind: if *is_put { ChangeKind::Put } else { ChangeKind::Delete },
        record: match after {
            Some(kv) => record(key, kv),
            None => Record::tombstone(key, batch.revision),
        },
        previous: before.as_ref().map(|kv| Previous::Loaded(record(key, kv))),
    });
    assert_eq!(batch.changes, expected.collect::<Vec<_>>(), "revision {}", batch.revision);
}

/// Guards the coverage of `store_matches_the_model`.
#[test]
fn generated_sequences_collect_and_reload_dead_records() {
    let mut runner = TestRunner::deterministic();
    let garbage = |store: &Store| store.files().iter().map(|file| file.garbage_bytes()).sum::<u64>();
    let (mut marked, mut collected, mut reloaded) = (0, 0, 0);
    for _ in 0..60 {
        let mut harness = Harness::new();
        for op in vec(any_op(), 1..160).new_tree(&mut runner).unwrap().current() {
            let before = garbage(&harness.store);
            harness.step(op.clone());
            let after = garbage(&harness.store);
            match op {
                Op::Slice(..) if after > before => marked += 1,
                Op::Collect(..) if after < before => collected += 1,
                Op::Restart | Op::Crash if after > 0 => reloaded += 1,
                _ => {}
            }
        }
    }
    assert!([marked, collected, reloaded].iter().all(|steps| *steps >= 10), "{marked}, {collected}, {reloaded}");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: test_size(100, 400), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn store_matches_the_model(
        has_auth in prop::bool::weighted(0.7),
        ops in vec(prop_oneof![4 => any_op(), 1 => any_metadata_op()], 1..200),
    ) {
        let mut harness = Harness::new();
        if has_auth {
            access_model::setup().iter().for_each(|command| harness.apply(command));
        }
        for (step, op) in ops.into_iter().enumerate() {
            harness.step(op);
            if step % 16 == 0 {
                harness.check();
            }
        }
        harness.finish();
    }
}
