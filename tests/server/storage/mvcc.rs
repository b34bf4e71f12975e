//! Tests of the MVCC store with production-size index nodes: concurrent readers always see a single
//! consistent revision, and old versions use little index memory.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use kelson_base::proto::etcdserverpb as pb;
use kelson_store::persist::flush::flush;
use kelson_store::state::{Command, Error, Store};
use kelson_store::storage::data_file::DataFiles;
use pb::request_op::Request;

const ACCOUNTS: u64 = 100;
const TOTAL: u64 = ACCOUNTS * 1000;
const TRANSFERS: u64 = 6000;

/// Returns an account's key. The number is hashed to scatter accounts over the key space.
fn account(number: u64) -> Bytes {
    format!("account/{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15)).into()
}

fn put(key: Bytes, value: u64) -> pb::PutRequest {
    pb::PutRequest { key, value: value.to_string().into(), ..pb::PutRequest::default() }
}

fn between(key: &'static str, range_end: &'static str, revision: i64) -> pb::RangeRequest {
    pb::RangeRequest { key: key.into(), range_end: range_end.into(), revision, ..Default::default() }
}

fn accounts(revision: i64) -> pb::RangeRequest {
    between("account/", "account0", revision)
}

fn sum(kvs: &[kelson_base::proto::Record]) -> u64 {
    kvs.iter().map(|kv| std::str::from_utf8(kv.value()).unwrap().parse::<u64>().unwrap()).sum()
}

/// A deterministic linear congruential generator.
struct RandomNumbers(u64);

impl RandomNumbers {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % end
    }
}

/// Drop guard that sets the flag when the writer returns or panics, so that the other threads stop.
struct DoneGuard<'a>(&'a AtomicBool);

impl Drop for DoneGuard<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Release);
    }
}

/// Runs bank transfers as transactions, interleaved with puts, large range deletes and compactions.
fn write(store: &Store, ended: &AtomicBool) {
    let _ends = DoneGuard(ended);
    let mut numbers = RandomNumbers(7);
    let mut balances = vec![1000; ACCOUNTS as usize];
    for at in 0..TRANSFERS {
        let (from, to) = (numbers.below(ACCOUNTS), numbers.below(ACCOUNTS));
        let amount = numbers.below(balances[from as usize] + 1);
        balances[from as usize] -= amount;
        balances[to as usize] += amount;
        let puts = [from, to].map(|number| put(account(number), balances[number as usize]));
        let puts = if from == to { &puts[..1] } else { &puts[..] };
        let success = puts.iter().map(|put| pb::RequestOp { request: Some(Request::RequestPut(put.clone())) });
        let txn = pb::TxnRequest { success: success.collect(), ..Default::default() };
        store.apply(&Command::Txn(txn)).0.response.unwrap();
        for _ in 0..3 {
            let kind = if at % 2 == 0 { "between" } else { "account.note" };
            let key = format!("{kind}/{:016x}", numbers.below(u64::MAX));
            store.apply(&Command::Put(put(key.into(), at))).0.response.unwrap();
        }
        if at % 100 == 99 {
            let revision = store.revision() - 50;
            store.apply(&Command::Compact(pb::CompactionRequest { revision, physical: false })).0.response.unwrap();
        }
        if at % 1500 == 1499 {
            let delete = pb::DeleteRangeRequest { key: "b".into(), range_end: "c".into(), prev_kv: false };
            store.apply(&Command::DeleteRange(delete)).0.response.unwrap();
        }
    }
}

/// Checks that the total balance is constant at current and older revisions, and that counts match
/// the keys returned.
fn read(store: &Store, ended: &AtomicBool) -> u64 {
    let (mut reads, mut last) = (0, 0);
    while !ended.load(Ordering::Acquire) {
        let view = store.view();
        assert!(view.revision() >= last, "revisions do not go back");
        last = view.revision();
        for revision in [0, last, last - 10, view.compact_revision().max(last - 40)] {
            let found = view.range(&accounts(revision)).unwrap();
            assert_eq!((sum(&found.kvs), found.count), (TOTAL, ACCOUNTS as i64), "at {revision} of {last}");
            let found = view.range(&between("a", "c", revision)).unwrap();
            assert_eq!(found.count, found.kvs.len() as i64, "at {revision} of {last}");
        }
        reads += 1;
    }
    reads
}

/// Checks that pages read at one revision are consistent even if each comes from a different view.
fn check_pagination(store: &Store, ended: &AtomicBool) -> u64 {
    let mut walks = 0;
    while !ended.load(Ordering::Acquire) {
        let at = store.revision();
        let mut records = Vec::new();
        let mut next = Some(Bytes::from_static(b"account/"));
        while let Some(from) = next {
            let range_end = Bytes::from_static(b"account0");
            let request = pb::RangeRequest { key: from, range_end, revision: at, ..Default::default() };
            match store.view().page(&request, 7, usize::MAX) {
                Ok(page) => {
                    records.extend(page.records);
                    next = page.next;
                }
                Err(error) => {
                    assert_eq!(error, Error::Compacted);
                    records.clear();
                    break;
                }
            }
        }
        assert!(records.is_empty() || sum(&records) == TOTAL, "at {at}");
        walks += 1;
    }
    walks
}

/// Checks that history yields every uncompacted revision exactly once and in order. Drops versions
/// only up to the revision already read.
fn check_history(store: &Store, ended: &AtomicBool) {
    let mut after = 1;
    loop {
        let at_end = ended.load(Ordering::Acquire);
        let Ok(batches) = store.history(after, i64::MAX, 100, usize::MAX) else {
            assert!(after + 1 < store.compact_revision());
            after = store.compact_revision() - 1;
            continue;
        };
        for batch in &batches {
            assert_eq!(batch.revision, after + 1);
            assert!(!batch.changes.is_empty());
            after += 1;
        }
        store.compact_slice(after, 300);
        if at_end && batches.is_empty() {
            break;
        }
    }
    assert_eq!(after, store.revision());
}

#[test]
fn reads_are_consistent_during_writes_and_compaction() {
    let store = Store::new();
    let success = (0..ACCOUNTS).map(|number| Request::RequestPut(put(account(number), 1000)));
    let success = success.map(|request| pb::RequestOp { request: Some(request) }).collect();
    store.apply(&Command::Txn(pb::TxnRequest { success, ..Default::default() })).0.response.unwrap();
    for at in 0..50 {
        store.apply(&Command::Put(put("start".into(), at))).0.response.unwrap();
    }
    let ended = AtomicBool::new(false);
    std::thread::scope(|threads| {
        threads.spawn(|| write(&store, &ended));
        threads.spawn(|| check_history(&store, &ended));
        let readers = [threads.spawn(|| read(&store, &ended)), threads.spawn(|| check_pagination(&store, &ended))];
        for reader in readers {
            assert!(reader.join().unwrap() > 0);
        }
    });
    assert_eq!(sum(&store.view().range(&accounts(0)).unwrap().kvs), TOTAL);
}

/// Returns the index bytes per superseded version after overwriting `keys` keys `again` times and
/// flushing all records.
fn bytes_per_superseded_version(keys: u64, again: u64) -> u64 {
    let (store, files) = (Store::new(), DataFiles::in_memory());
    let index_bytes = |rounds: u64| {
        for number in (0..rounds).flat_map(|_| 0..keys) {
            let request = pb::PutRequest { value: vec![0; 300].into(), ..put(account(number), 0) };
            store.apply(&Command::Put(request)).0.response.unwrap();
        }
        flush(&store, &store.unflushed(), &files, 0).unwrap();
        store.memory_usage().index_bytes
    };
    let before = index_bytes(1);
    let bytes = (index_bytes(again) - before).div_ceil(keys * again);
    for (revision, number) in (2..=store.revision()).zip((0..keys).cycle()).step_by(7) {
        let request = pb::RangeRequest { key: account(number), revision, ..Default::default() };
        assert_eq!(store.view().range(&request).unwrap().kvs[0].mod_revision(), revision);
    }
    bytes
}

/// A Kubernetes storage version migration rewrites every object without compacting in between.
#[test]
fn flushed_superseded_versions_use_little_index_memory() {
    // A version takes about 15 bytes in the key index and 9 in its file's block index. A key's first
    // superseded version also allocates their list, with its total size.
    for (keys, again, bytes_max) in [(10_000, 1, 68), (2000, 10, 30), (100, 200, 30), (1, 20_000, 30)] {
        let bytes = bytes_per_superseded_version(keys, again);
        assert!((1..=bytes_max).contains(&bytes), "{bytes} bytes where {keys} keys are written again {again} times");
    }
}

#[test]
fn a_write_during_a_flush_keeps_no_flushed_event_on_the_heap() {
    let (store, files) = (Store::new(), DataFiles::in_memory());
    let write = |number| store.apply(&Command::Put(put(account(number), 0))).0.revision;
    write(0);
    let unflushed = store.unflushed();
    let later = write(1);
    flush(&store, &unflushed, &files, 0).unwrap();
    assert_eq!(store.heap_batches(0).map(|batch| batch.revision).collect::<Vec<_>>(), [later]);
}
