//! Checkpoint tests. They drive commits directly, on an in-memory backend that can fail at any
//! call.

use std::ops::ControlFlow;
use std::os::unix::fs::MetadataExt;
use std::sync::mpsc::sync_channel;
use std::{io, thread};

use super::compaction::{HASH_TIMEOUT, REMOVAL_STEP_RECORDS};
use super::*;
use crate::base::clock::Clock;
use crate::metrics::Metrics;
use crate::persist::applied_state::{AppliedState, LoadedState};
use crate::persist::flush_policy;
use crate::persist::raft_types::log_id;
use crate::proto::etcdserverpb as pb;
use crate::state::{Command, RecordAccess, SharedBatch};
use crate::storage::backend::memory::MemoryBackend;
use crate::storage::backend::sled::{SledBackend, SledConfig};
use crate::storage::backend::{Error, Visitor};
use crate::storage::blob_store::BlobMeta;
use crate::storage::fs::{RealDisk, SimDisk};

mod images;

/// A value size at which a few records fill a write batch.
const LARGE_VALUE_BYTES: usize = 3 << 20;

/// A fault-injecting backend whose data outlives the handle.
struct FaultyBackend {
    disk: Arc<Mutex<MemoryBackend>>,
    /// Number of writes and flushes that will still succeed.
    calls_left: usize,
    /// True if writes and flushes fail with a full disk.
    is_full: bool,
}

impl FaultyBackend {
    fn call(&mut self) -> Result<(), Error> {
        if self.is_full {
            return Err(Error::NoRoom { path: "disk".into(), free: 0, needed: 1 });
        }
        self.calls_left = self.calls_left.checked_sub(1).ok_or(Error::Failed)?;
        Ok(())
    }
}

impl Backend for FaultyBackend {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        self.disk.lock().get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<(), Error> {
        self.disk.lock().scan(from, to, visit)
    }

    fn write(&mut self, batch: &WriteBatch) -> Result<(), Error> {
        self.call()?;
        self.disk.lock().write(batch)
    }

    fn flush(&mut self) -> Result<(), Error> {
        self.call()?;
        self.disk.lock().flush()
    }

    fn size_on_disk(&self) -> Result<u64, Error> {
        Ok(0)
    }
}

fn applied_state(index: u64) -> AppliedState {
    AppliedState { log_id: Some(log_id(1, index)), ..AppliedState::default() }
}

fn live_state(store: Store, applied_state: AppliedState) -> Arc<LiveState> {
    let metrics = Arc::new(Metrics::new(&crate::config::Config::for_test()));
    Arc::new(LiveState::new(Arc::new(store), applied_state, metrics, Clock::system()))
}

/// Creates a checkpoint on `disk`. `durable` is the applied state that startup would have found
/// there.
fn checkpoint(
    live: &Arc<LiveState>,
    disk: &Arc<Mutex<MemoryBackend>>,
    durable: Option<&AppliedState>,
) -> (Arc<Inner>, Writer) {
    let open = |disk: &Arc<Mutex<MemoryBackend>>| {
        Box::new(FaultyBackend { disk: disk.clone(), calls_left: usize::MAX, is_full: false }) as Box<dyn Backend>
    };
    let shared_disk = disk.clone();
    let reopen: BackendOpener = Box::new(move |_| Ok(open(&shared_disk)));
    let backend = Some(open(disk));
    let blob_store = Arc::new(BlobStore::open(Arc::new(SimDisk::new()), "/records".into()).unwrap());
    let (clock, observe) = (Clock::system(), Box::new(|_| ()));
    let durable = durable.map_or_else(DurablePosition::default, |applied_state| DurablePosition {
        index: applied_state.log_id.map_or(0, |id| id.index),
        revision: live.store.revision(),
        compacted: 0,
    });
    let Checkpoint(inner) = Checkpoint::new(backend, reopen, Some(blob_store), durable, clock, observe);
    let writer = inner.take_writer(live.clone()).unwrap();
    (inner, writer)
}

fn put(store: &Store, key: &str, value_bytes: usize) {
    let (key, value) = (key.to_owned().into(), vec![b'v'; value_bytes].into());
    let (applied, _) = store.apply(&Command::Put(pb::PutRequest { key, value, ..Default::default() }));
    assert!(applied.response.is_ok());
}

fn delete(store: &Store, key: &str) {
    store.apply(&Command::DeleteRange(pb::DeleteRangeRequest { key: key.to_owned().into(), ..Default::default() }));
}

fn compact(store: &Store, revision: i64) {
    let (applied, _) = store.apply(&Command::Compact(pb::CompactionRequest { revision, physical: false }));
    assert!(applied.response.is_ok());
}

/// Copies a store the way a snapshot would.
fn copy(store: &Store) -> Store {
    let records = store.view().records().into_iter().map(Ok::<_, io::Error>);
    Store::restore(store.meta(), records).unwrap()
}

/// Returns a store at entry 10 and the same store at entry 20.
fn two_states() -> (Store, Store) {
    let old = Store::new();
    put(&old, "stays", 1);
    put(&old, "superseded", 1);
    put(&old, "removed", 1);
    delete(&old, "removed");
    put(&old, "long", LARGE_VALUE_BYTES);
    let new = copy(&old);
    put(&new, "superseded", 2);
    for number in 0..6 {
        put(&new, &format!("long-{number}"), LARGE_VALUE_BYTES);
    }
    compact(&new, new.revision() - 2);
    (old, new)
}

/// Returns true if the backend holds exactly this state and no extra records.
fn backend_matches(disk: &Mutex<MemoryBackend>, store: &Store, index: u64) -> bool {
    let disk = disk.lock();
    let Some(loaded) = load(&*disk, None).unwrap() else { return false };
    let mut keys = 0;
    let mut count = |_: &[u8], _: &[u8]| {
        keys += 1;
        Ok(ControlFlow::Continue(()))
    };
    disk.scan(backend::REVISIONS_START, backend::REVISIONS_END, &mut count).unwrap();
    let records = store.view().records();
    loaded.applied_state.log_id == applied_state(index).log_id
        && loaded.store.meta() == store.meta()
        && loaded.store.view().records() == records
        && keys == record_group::entries(&store.view().iter_by_revision(RecordAccess::Sizes).collect::<Vec<_>>()).len()
}

fn install(live: &LiveState, store: &Store) {
    drop(live.store.replace(copy(store)));
    *live.applied_state.lock() = applied_state(20);
    live.applied_index.store(20, Ordering::Release);
}

#[test]
fn crash_during_rebuild_leaves_the_old_state_or_none() {
    let (old, new) = two_states();
    for flushed_only in [true, false] {
        for calls in 0.. {
            let disk = Arc::default();
            let live = live_state(copy(&old), applied_state(10));
            let (inner, mut writer) = checkpoint(&live, &disk, None);
            writer.commit(&inner).unwrap();
            assert!(backend_matches(&disk, &old, 10));
            install(&live, &new);
            writer.backend = Some(Box::new(FaultyBackend { disk: disk.clone(), calls_left: calls, is_full: false }));
            if writer.commit(&inner).is_ok() {
                assert!(calls > 5, "the rebuild must take several steps");
                assert!(backend_matches(&disk, &new, 20));
                assert_eq!(inner.index.load(Ordering::Acquire), 20);
                break;
            }
            assert_eq!(inner.index.load(Ordering::Acquire), 10, "nothing newer is known to be durable");

            let mut crashed = MemoryBackend::clone(&disk.lock());
            if flushed_only {
                crashed.crash();
            }
            let crashed = Arc::new(Mutex::new(crashed));
            let is_empty = load(&*crashed.lock(), None).unwrap().is_none();
            let is_complete = backend_matches(&crashed, &new, 20) && !flushed_only;
            assert!(is_empty || is_complete || backend_matches(&crashed, &old, 10), "after {calls} calls");
            // Recover like a restart: the state comes from the snapshot and the backend counts as
            // empty.
            let (inner, mut restarted) = checkpoint(&live, &crashed, None);
            restarted.commit(&inner).unwrap();
            assert!(backend_matches(&crashed, &new, 20));

            // Recover like a thread that keeps running.
            writer.close(10);
            writer.commit(&inner).unwrap();
            assert!(backend_matches(&disk, &new, 20));
        }
    }
}

#[test]
fn commit_restarts_after_a_concurrent_snapshot_install() {
    let (old, new) = two_states();
    let disk = Arc::default();
    let live = live_state(copy(&old), applied_state(10));
    let (inner, mut writer) = checkpoint(&live, &disk, None);
    writer.commit(&inner).unwrap();
    // The target includes a new revision, but the state is replaced before the commit reads it.
    put(&live.store, "superseded", 2);
    let target = writer.capture_target();
    install(&live, &new);
    assert_eq!(writer.write(&inner, &target).unwrap(), None);
    assert!(backend_matches(&disk, &old, 10));
    writer.commit(&inner).unwrap();
    assert!(backend_matches(&disk, &new, 20));
    put(&live.store, "after", 1);
    compact(&live.store, live.store.revision());
    writer.commit(&inner).unwrap();
    writer.commit(&inner).unwrap();
    assert!(backend_matches(&disk, &copy(&live.store), 20), "commits and compaction continue from the new state");
}

#[test]
fn rebuild_removes_records_of_an_interrupted_first_commit() {
    let (old, new) = two_states();
    let disk = Arc::default();
    let (inner, mut writer) = checkpoint(&live_state(copy(&old), applied_state(10)), &disk, None);
    writer.commit(&inner).unwrap();
    let mut batch = WriteBatch::default();
    batch.delete(&backend::meta_key(APPLIED_STATE_KEY));
    disk.lock().write(&batch).unwrap();

    let (inner, mut writer) = checkpoint(&live_state(copy(&new), applied_state(20)), &disk, None);
    writer.commit(&inner).unwrap();
    assert!(backend_matches(&disk, &new, 20), "compacted records of the old state are gone");
}

#[test]
fn existing_checkpoint_is_resumed_without_a_rebuild() {
    let (old, _) = two_states();
    let disk = Arc::default();
    let (inner, mut writer) = checkpoint(&live_state(copy(&old), applied_state(10)), &disk, None);
    writer.commit(&inner).unwrap();
    let live = live_state(copy(&old), applied_state(10));
    let (_, mut writer) = checkpoint(&live, &disk, Some(&applied_state(10)));
    put(&live.store, "after", 1);
    assert!(writer.capture_target().base.is_none());
}

/// Without durable removal steps, each start would reload all compacted versions and never finish
/// removing them.
#[test]
fn removal_makes_progress_across_frequent_restarts() {
    let disk = Arc::default();
    let state = live_state(Store::new(), applied_state(10));
    let (inner, mut writer) = checkpoint(&state, &disk, None);
    for _ in 0..10 * REMOVAL_STEP_RECORDS.get() {
        put(&state.store, "superseded", 1);
    }
    writer.commit(&inner).unwrap();
    compact(&state.store, state.store.revision());
    let mut restarts = 0;
    while !backend_matches(&disk, &copy(&state.store), 10) {
        restarts += 1;
        assert!(restarts < 10, "removal makes no progress");
        let loaded = load(&*disk.lock(), None).unwrap().unwrap();
        let restarted = live_state(loaded.store, loaded.applied_state);
        let (inner, mut writer) = checkpoint(&restarted, &disk, Some(&applied_state(10)));
        if restarted.store.compact_revision() == 0 {
            compact(&restarted.store, restarted.store.revision());
        }
        // Enough calls for the commit itself and two removal steps.
        writer.backend = Some(Box::new(FaultyBackend { disk: disk.clone(), calls_left: 6, is_full: false }));
        drop(writer.commit(&inner));
    }
    assert!(restarts > 2, "removal must span several restarts");
}

#[test]
fn paused_compaction_resumes_after_a_restart() {
    let store = Store::new();
    (0..20).for_each(|_| put(&store, "k", 1));
    compact(&store, store.revision());
    let (live, disk) = (live_state(store, applied_state(10)), Arc::default());
    let (inner, mut writer) = checkpoint(&live, &disk, None);
    let pauses = CompactionPauses { revisions: 1, time: Duration::from_secs(3600) };
    let inner = Checkpoint(inner).with_pauses(Some(pauses)).0;
    inner.requests.lock().close = true;
    writer.commit(&inner).unwrap();
    assert_eq!(*inner.compacted.borrow(), 0, "the compaction stops at its first pause");

    let LoadedState { store, applied_state } = load(&*disk.lock(), None).unwrap().unwrap();
    let live = self::live_state(store, applied_state.clone());
    let (inner, mut writer) = checkpoint(&live, &disk, Some(&applied_state));
    assert_eq!(writer.unfinished_compaction, Some(21));
    writer.commit(&inner).unwrap();
    assert_eq!((*inner.compacted.borrow(), writer.unfinished_compaction), (21, None));
}

/// Running both at once would occupy two cores and force a copy of the whole index.
#[test]
fn compaction_waits_for_its_hash_unless_urgent() {
    let nospace = pb::AlarmRequest {
        action: pb::alarm_request::AlarmAction::Activate as i32,
        member_id: 1,
        alarm: pb::AlarmType::Nospace as i32,
    };
    for reason in ["hashed", "end", "alarm", "late", "no backend"] {
        let store = Store::new();
        (0..20).for_each(|_| put(&store, "k", 1));
        let before = store.view();
        compact(&store, 21);
        let (live, disk) = (live_state(store, applied_state(10)), Arc::default());
        let (inner, mut writer) = checkpoint(&live, &disk, None);
        live.compactions.enqueue(before, 21);
        assert!(live.compactions.try_next().is_some());
        writer.commit(&inner).unwrap();
        assert_eq!((*inner.compacted.borrow(), inner.revision.load(Ordering::Acquire)), (0, 21));

        match reason {
            "hashed" => live.compactions.finish(None),
            "end" => inner.requests.lock().close = true,
            "alarm" => assert!(live.store.apply(&Command::Alarm(nospace)).0.response.is_ok()),
            "late" => inner.clock.skew(HASH_TIMEOUT.as_nanos() as i64),
            _ => writer.compact_store_only(&inner),
        }
        writer.commit(&inner).unwrap();
        assert_eq!(*inner.compacted.borrow(), 21, "{reason}");
    }
}

/// Deleting and compacting on a full disk must free memory and disk space, even though the backend
/// cannot be written.
#[test]
fn compaction_runs_on_a_full_disk_and_the_backend_catches_up() {
    let (old, _) = two_states();
    let disk = Arc::default();
    let live = live_state(copy(&old), applied_state(10));
    let (inner, mut writer) = checkpoint(&live, &disk, None);
    writer.commit(&inner).unwrap();
    for _ in 0..5 {
        put(&live.store, "superseded", 100);
    }
    let full = |is_full| {
        Some(Box::new(FaultyBackend { disk: disk.clone(), calls_left: usize::MAX, is_full }) as Box<dyn Backend>)
    };
    writer.backend = full(true);
    compact(&live.store, live.store.revision());
    let before = live.store.sizes().history_bytes;
    assert!(!inner.run_commit(&mut writer, Vec::new()));
    assert!(inner.last_error.lock().is_some());
    assert_eq!(*inner.compacted.borrow(), live.store.revision());
    assert!(live.store.sizes().history_bytes < before);
    assert!(backend_matches(&disk, &old, 10), "the backend is unchanged");
    writer.backend = full(false);
    assert!(inner.run_commit(&mut writer, Vec::new()));
    assert!(inner.last_error.lock().is_none());
    assert!(backend_matches(&disk, &copy(&live.store), 10));
}

/// Otherwise WAL replay after a power failure would not reproduce the state, and the members'
/// hashes would differ.
#[test]
fn versions_stay_in_the_backend_until_it_records_their_compaction() {
    let disk = Arc::default();
    let live = live_state(Store::new(), applied_state(10));
    let (inner, mut writer) = checkpoint(&live, &disk, None);
    let store = &live.store;
    for number in 0..30 {
        put(store, &format!("key-{}", number % 10), 1);
    }
    compact(store, 15);
    let hash = store.hash_kv(0);
    let target = writer.capture_target();
    writer.write(&inner, &target).unwrap();
    compact(store, store.revision());
    writer.compact(&inner, target.meta.compact_revision);
    writer.remove_dropped(&inner).unwrap();
    assert_eq!(load(&*disk.lock(), None).unwrap().unwrap().store.hash_kv(0), hash);
    writer.commit(&inner).unwrap();
    assert!(backend_matches(&disk, &copy(store), 10), "the next commit drops the rest");
}

#[test]
fn extra_shutdown_time_scales_with_key_count_up_to_a_limit() {
    let millis = [0, 2, 3, 10, 42, 1_000].map(|millions| extra_shutdown_time(millions * 1_000_000).as_millis());
    assert_eq!(millis, [0, 0, 500, 4_000, 20_000, 20_000]);
}

#[test]
fn flushed_survivors_do_not_appear_in_history() {
    let disk = Arc::default();
    let live = live_state(Store::new(), applied_state(10));
    let (inner, mut writer) = checkpoint(&live, &disk, None);
    let store = &live.store;
    for number in 0..300 {
        put(store, &format!("key-{}", number % 200), 100);
    }
    for compacted in [100, 150, 250] {
        let before = history(store);
        compact(store, compacted);
        // Pretend that a lot of history was compacted before it was flushed.
        writer.survivor_bytes = 1 << 40;
        writer.commit(&inner).unwrap();
        let expected: Vec<_> = before.into_iter().filter(|batch| batch.revision > compacted).collect();
        let actual: Vec<_> = history(store).into_iter().filter(|batch| batch.revision > compacted).collect();
        assert_eq!(actual, expected, "compacted to {compacted}");
    }
}

#[test]
fn live_records_are_flushed_after_their_history_is_compacted() {
    let disk = Arc::default();
    let live = live_state(Store::new(), applied_state(10));
    let (inner, mut writer) = checkpoint(&live, &disk, None);
    let store = &live.store;
    for round in 0..100 {
        (0..5).for_each(|number| put(store, &format!("key-{round}-{number}"), 100));
        compact(store, store.revision());
        writer.commit(&inner).unwrap();
    }
    let records = store.view().records();
    let on_heap = records.iter().filter(|(.., record)| record.block().is_none()).count();
    assert!(records.len() == 500 && on_heap < 50, "{on_heap} of {} records are on the heap", records.len());
}

#[test]
fn slow_backend_open_blocks_neither_flushing_nor_shutdown() {
    let (release, released) = sync_channel::<()>(0);
    let reopen: BackendOpener = Box::new(move |_| {
        released.recv().unwrap_or(());
        Ok(Box::new(MemoryBackend::default()))
    });
    let blob_store = Arc::new(BlobStore::open(Arc::new(SimDisk::new()), "/records".into()).unwrap());
    let live = live_state(Store::new(), applied_state(10));
    let checkpoint =
        Checkpoint::new(None, reopen, Some(blob_store), DurablePosition::default(), Clock::system(), Box::new(|_| ()));
    let mut writer = checkpoint.0.take_writer(live.clone()).unwrap();
    (0..300).for_each(|number| put(&live.store, &format!("key-{number}"), 100));
    let before = live.store.history_heap_bytes();
    thread::scope(|scope| {
        let commit = scope.spawn(|| writer.commit(&checkpoint.0));
        while live.store.history_heap_bytes() > before / 4 {
            thread::sleep(Duration::from_millis(5));
        }
        checkpoint.0.requests.lock().close = true;
        assert!(matches!(commit.join().unwrap(), Err(Error::Ending)));
    });
    assert!(writer.write_shutdown_image(&checkpoint.0), "the shutdown image is still written");
    drop(release);
}

/// After a large member restarts, writing the backlog can take minutes. Without flushing, writes
/// would run out of memory.
#[test]
fn new_history_is_flushed_while_a_backlog_is_written() {
    for is_rebuilt in [false, true] {
        let disk = Arc::default();
        let live = live_state(Store::new(), applied_state(10));
        let (inner, mut writer) = checkpoint(&live, &disk, None);
        let store = &live.store;
        if !is_rebuilt {
            writer.commit(&inner).unwrap();
        }
        (0..1000).for_each(|number| put(store, &format!("old-{number}"), 100));
        writer.flush_history(&inner, store.revision());
        let target = writer.capture_target();
        (0..1000).for_each(|number| put(store, &format!("new-{number}"), 100));
        let before = store.history_heap_bytes();
        assert!(writer.write(&inner, &target).unwrap().is_some());
        let after = store.history_heap_bytes();
        assert!(
            after < before * 3 / 4 && after > before / 4,
            "expected about half to be flushed: {before} bytes before, {after} after"
        );
        writer.commit(&inner).unwrap();
        assert!(backend_matches(&disk, store, 10));
    }
}

/// Skipping them would advance the applied index past missing records, which a restart would then
/// lose.
#[test]
fn revisions_are_rewritten_after_a_disk_full_error() {
    let (old, _) = two_states();
    let disk = Arc::default();
    let live = live_state(copy(&old), applied_state(10));
    let (inner, mut writer) = checkpoint(&live, &disk, None);
    writer.commit(&inner).unwrap();
    put(&live.store, "late", 100);
    for is_full in [true, false] {
        writer.backend = Some(Box::new(FaultyBackend { disk: disk.clone(), calls_left: usize::MAX, is_full }));
        assert_eq!(inner.run_commit(&mut writer, Vec::new()), !is_full);
    }
    assert!(backend_matches(&disk, &copy(&live.store), 10));
}

/// An unusable backend must not block WAL purging forever.
#[test]
fn backend_that_reopens_empty_is_reset_and_rebuilt() {
    let (old, _) = two_states();
    let disk = Arc::<Mutex<MemoryBackend>>::default();
    let live = live_state(copy(&old), applied_state(10));
    let (inner, mut writer) = checkpoint(&live, &disk, None);
    writer.commit(&inner).unwrap();
    assert_eq!(inner.index.load(Ordering::Acquire), 10);
    *disk.lock() = MemoryBackend::default();
    let result = writer.verify(&inner);
    assert!(matches!(result, Err(Error::Corrupt { .. })), "{result:?}");
    assert_eq!(inner.index.load(Ordering::Acquire), 0);
    writer.commit(&inner).unwrap();
    assert!(backend_matches(&disk, &old, 10));
    assert!(writer.verify(&inner).is_ok());
}

/// The backend and the store share blob files. Rebuilding from a corrupt one would give the bad
/// data a valid checksum.
#[test]
fn backend_is_not_rebuilt_from_a_corrupt_blob_file() {
    let (old, _) = two_states();
    let disk = Arc::default();
    let live = live_state(copy(&old), applied_state(10));
    let (inner, mut writer) = checkpoint(&live, &disk, None);
    let blob_store = writer.blob_store.clone().unwrap();
    let put = blob_store.put(b"records").unwrap();
    let blob = blob_store.meta_of(&put).unwrap();
    let corrupt_file = blob_store.map_inherited(BlobMeta { crc: blob.crc ^ 1, ..blob }, false).unwrap();
    assert!(!inner.run_commit(&mut writer, Vec::new()));
    assert!(inner.is_corrupt.load(Ordering::Acquire), "the state must be marked corrupt");
    // Nothing is written during shutdown either.
    drop(corrupt_file);
    assert!(!inner.run_commit(&mut writer, Vec::new()) && !writer.write_shutdown_image(&inner));
    assert!(load(&*disk.lock(), None).unwrap().is_none());
}

/// Returns all batches since the compact revision.
fn history(store: &Store) -> Vec<SharedBatch> {
    let (mut all, mut after) = (Vec::new(), store.compact_revision().max(1) - 1);
    loop {
        let batches = store.history(after, i64::MAX, usize::MAX, usize::MAX).unwrap();
        let Some(newest) = batches.last() else { return all };
        after = newest.revision;
        all.extend(batches);
    }
}

#[test]
fn durable_records_are_flushed_and_read_back_unchanged() {
    let on_heap = |store: &Store| store.view().records().iter().filter(|(.., record)| record.block().is_none()).count();
    let (store, disk) = (Store::new(), Arc::default());
    for number in 0..300 {
        put(&store, &format!("key-{}", number % 40), 100);
    }
    let before = (store.view().records(), history(&store), store.hash_kv(0));
    let live = live_state(store, applied_state(10));
    let (inner, mut writer) = checkpoint(&live, &disk, None);
    let store = &live.store;
    assert_eq!(on_heap(store), 300);
    writer.commit(&inner).unwrap();
    assert!(on_heap(store) < 100, "{} records are on the heap", on_heap(store));
    assert_eq!((store.view().records(), history(store), store.hash_kv(0)), before);
    // After a compaction, garbage collection merges the live records of the old blob files.
    put(store, "key-0", 1);
    compact(store, store.revision());
    writer.commit(&inner).unwrap();
    writer.commit(&inner).unwrap();
    assert!(store.flushed_bytes() < 2 * 40 * 130, "{} bytes are in blob files", store.flushed_bytes());
    assert_eq!(store.view().records().len(), 40);
    let newest = before.0[300 - 40..].iter().filter(|(.., record)| record.key() != b"key-0");
    assert!(store.view().records()[..39].iter().eq(newest), "the other keys are unchanged");
}

/// The backend caches the records that it removes, so a step must be bounded by size as well as by
/// count.
#[test]
fn large_records_are_removed_in_small_steps() {
    let (live, disk) = (live_state(Store::new(), applied_state(10)), Arc::default());
    let (inner, mut writer) = checkpoint(&live, &disk, None);
    let store = &live.store;
    (0..7).for_each(|_| put(store, "key", LARGE_VALUE_BYTES));
    writer.commit(&inner).unwrap();
    compact(store, store.revision());
    writer.compact(&inner, store.revision());
    assert_eq!(writer.dropped.len(), 6);
    // One write and its flush.
    writer.backend = Some(Box::new(FaultyBackend { disk, calls_left: 2, is_full: false }));
    assert!(writer.remove_dropped(&inner).is_err());
    assert_eq!(writer.dropped.len(), 4);
}

/// The size estimate must survive a failed step, or the retry would remove all remaining records at
/// once.
#[test]
fn failed_removal_resumes_in_small_steps() {
    // Three steps, each with one write and one flush.
    for calls in 0..6 {
        let (live, disk) = (live_state(Store::new(), applied_state(10)), Arc::<Mutex<MemoryBackend>>::default());
        let (inner, mut writer) = checkpoint(&live, &disk, None);
        let store = &live.store;
        (0..7).for_each(|_| put(store, "key", LARGE_VALUE_BYTES));
        writer.commit(&inner).unwrap();
        compact(store, store.revision());
        let target = writer.capture_target();
        writer.write(&inner, &target).unwrap();
        writer.compact(&inner, store.revision());
        let pending_after = |writer: &mut Writer, calls_left| {
            writer.backend = Some(Box::new(FaultyBackend { disk: disk.clone(), calls_left, is_full: false }));
            if let Err(error) = writer.remove_dropped(&inner) {
                inner.fail(writer, &error);
                disk.lock().crash();
            }
            writer.dropped.len()
        };
        let pending = pending_after(&mut writer, calls);
        assert_eq!(pending, 6 - calls / 2 * 2, "unflushed removals stay pending");
        assert_eq!(pending_after(&mut writer, 2), pending - 2, "after {calls} calls");
        writer.close(store.revision());
        writer.commit(&inner).unwrap();
        assert!(backend_matches(&disk, &copy(store), 10), "after {calls} calls");
    }
}

#[test]
fn large_records_are_written_once_and_removed_by_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let sled = SledConfig {
        dir: dir.path().join("checkpoint"),
        cache_bytes: 1 << 20,
        open_timeout: Duration::from_secs(60),
        bytes_per_second: None,
        cipher: None,
    };
    let reopen: BackendOpener = Box::new(move |_| Ok(Box::new(SledBackend::open(sled.clone())?)));
    let blob_store = Arc::new(BlobStore::open(Arc::new(RealDisk), dir.path().join("records")).unwrap());
    let live = live_state(Store::new(), applied_state(10));
    let store = &live.store;
    let checkpoint =
        Checkpoint::new(None, reopen, Some(blob_store), DurablePosition::default(), Clock::system(), Box::new(|_| ()));
    let mut writer = checkpoint.0.take_writer(live.clone()).unwrap();
    writer.commit(&checkpoint.0).unwrap();
    let files = || {
        let values = std::fs::read_dir(dir.path().join("checkpoint/sled-1/values")).unwrap();
        values.map(|file| file.unwrap().metadata().unwrap().len()).collect::<Vec<_>>()
    };
    // Checks that loading gives the same state with and without mmap. Returns the number of mapped
    // files.
    let check_reload = |writer: &Writer| {
        let backend = writer.backend.as_deref().unwrap();
        let blob_store = Arc::new(BlobStore::open(Arc::new(RealDisk), dir.path().join("mapped")).unwrap());
        let expected = (store.view().records(), store.hash_kv(0));
        for blob_store in [None, Some(&blob_store)] {
            let loaded = load(backend, blob_store).unwrap().unwrap().store;
            assert!((loaded.view().records(), loaded.hash_kv(0)) == expected);
            // History may start at the compact revision or just after it.
            let uncompacted = |store| {
                history(store)
                    .into_iter()
                    .skip_while(|batch| batch.revision <= store.compact_revision())
                    .collect::<Vec<_>>()
            };
            assert_eq!(uncompacted(&loaded), uncompacted(store));
            if blob_store.is_some() {
                let mapped = std::fs::read_dir(dir.path().join("mapped")).unwrap();
                return mapped.filter(|file| file.as_ref().unwrap().metadata().unwrap().nlink() > 1).count();
            }
        }
        0
    };
    for round in 0..4 {
        for number in 0..20 {
            put(store, &format!("long-{number}"), 3000 + round);
            put(store, "short", number);
        }
        writer.commit(&checkpoint.0).unwrap();
        assert_eq!(check_reload(&writer), files().len(), "after round {round}");
    }
    // Revisions that were flushed before their commit must still be written.
    (0..20).for_each(|number| put(store, &format!("long-{number}"), 3100));
    writer.flush_history(&checkpoint.0, store.revision());
    assert!(store.has_flushed_after(writer.written_revision));
    (0..20).for_each(|number| put(store, &format!("long-{number}"), 3200));
    writer.commit(&checkpoint.0).unwrap();
    check_reload(&writer);
    let written = files().iter().sum::<u64>();
    assert!(
        written > 4 * 20 * 3000 + 18 * 3100 && written < 6 * 20 * 3300,
        "flushed revisions also go to blob files: {written} bytes"
    );
    assert!(store.flushed_bytes() > 3 * 20 * 3000, "the store reads from the same files");
    writer.verify(&checkpoint.0).unwrap();

    compact(store, store.revision());
    writer.commit(&checkpoint.0).unwrap();
    writer.commit(&checkpoint.0).unwrap();
    assert!(files().iter().sum::<u64>() < 2 * 20 * 3300, "{:?}", files());
    check_reload(&writer);
}

#[tokio::test]
async fn memory_is_trimmed_once_between_commits() {
    thread_local!(static TRIMS: std::cell::Cell<u32> = const { std::cell::Cell::new(0) });
    crate::base::blocking::set_trim_hook(|| TRIMS.set(TRIMS.get() + 1));
    let live = live_state(Store::new(), applied_state(1));
    let (inner, mut writer) = checkpoint(&live, &Arc::default(), None);
    assert!(inner.run_commit(&mut writer, Vec::new()));
    put(&live.store, "k", 1);
    live.applied_index.store(2, Ordering::Release);
    inner.wait(&mut writer).await;
    assert_eq!(TRIMS.get(), 1);
}
