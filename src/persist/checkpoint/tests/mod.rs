//! Rounds by hand, on an engine in memory that can lose power at any call.

use std::ops::ControlFlow;
use std::os::unix::fs::MetadataExt;
use std::sync::mpsc::sync_channel;
use std::{io, thread};

mod images;

use super::compaction::{DROPPED_AT_ONCE, HASH_PATIENCE};
use super::*;
use crate::base::clock::Clock;
use crate::metrics::Metrics;
use crate::persist::applied_state::{AppliedState, LoadedState};
use crate::persist::flush_policy;
use crate::persist::raft_types::log_id;
use crate::proto::etcdserverpb as pb;
use crate::raft::batcher::Batcher;
use crate::raft::metrics::Meter;
use crate::state::{Command, SharedBatch, Use};
use crate::storage::backend::memory::MemoryEngine;
use crate::storage::backend::sled::{SledConfig, SledEngine};
use crate::storage::backend::{Error, Visitor};
use crate::storage::blob_store::Blob;
use crate::storage::fs::{RealDisk, SimDisk};
use crate::watch::{self, Hub};

/// So long that a few of them make a chunk.
const LONG: usize = 3 << 20;

/// An opened engine; what it wrote stays when it is gone.
struct Opened {
    disk: Arc<Mutex<MemoryEngine>>,
    /// Writes and flushes that still succeed.
    calls_left: usize,
    /// Whether the disk is too full for more.
    is_full: bool,
}

impl Opened {
    fn call(&mut self) -> Result<(), Error> {
        if self.is_full {
            return Err(Error::NoRoom { path: "disk".into(), free: 0, needed: 1 });
        }
        self.calls_left = self.calls_left.checked_sub(1).ok_or(Error::Failed)?;
        Ok(())
    }
}

impl Engine for Opened {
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

fn replica(store: Store, applied_state: AppliedState) -> Arc<Replica> {
    let store = Arc::new(store);
    let hub = Hub::new(store.clone(), |_| pb::ResponseHeader::default(), watch::Options::default());
    let metrics = Arc::new(Metrics::new(&crate::config::Config::for_test()));
    let meter = Meter::new(metrics, Clock::system(), Duration::MAX);
    let batcher = Arc::new(Batcher::new(1));
    Arc::new(Replica::new(1, store, Arc::new(hub), applied_state, [batcher.clone(), batcher], Box::new(|_| ()), meter))
}

/// A checkpoint over the state on what `disk` holds; `durable` as a start finds it.
fn checkpoint(
    replica: &Arc<Replica>,
    disk: &Arc<Mutex<MemoryEngine>>,
    durable: Option<&AppliedState>,
) -> (Arc<Inner>, Writer) {
    let open = |disk: &Arc<Mutex<MemoryEngine>>| {
        Box::new(Opened { disk: disk.clone(), calls_left: usize::MAX, is_full: false }) as Box<dyn Engine>
    };
    let again = disk.clone();
    let reopen: Reopen = Box::new(move |_| Ok(open(&again)));
    let engine = Some(open(disk));
    let shelf = Arc::new(Shelf::open(Arc::new(SimDisk::new()), "/records".into()).unwrap());
    let (clock, observe) = (Clock::system(), Box::new(|_| ()));
    let durable = durable.map_or_else(Durable::default, |applied_state| Durable {
        index: applied_state.log_id.map_or(0, |id| id.index),
        revision: replica.store.revision(),
        compacted: 0,
    });
    let Checkpoint(inner) = Checkpoint::new(engine, reopen, Some(shelf), durable, clock, observe);
    let writer = inner.writer(replica.clone()).unwrap();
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

/// Another store with the same content, as a snapshot makes one.
fn copy(store: &Store) -> Store {
    let records = store.view().records().into_iter().map(Ok::<_, io::Error>);
    Store::restore(store.meta(), records).unwrap()
}

/// A state at entry 10, and what became of it at entry 20.
fn two_states() -> (Store, Store) {
    let old = Store::new();
    put(&old, "stays", 1);
    put(&old, "superseded", 1);
    put(&old, "removed", 1);
    delete(&old, "removed");
    put(&old, "long", LONG);
    let new = copy(&old);
    put(&new, "superseded", 2);
    for number in 0..6 {
        put(&new, &format!("long-{number}"), LONG);
    }
    compact(&new, new.revision() - 2);
    (old, new)
}

/// Whether the engine holds exactly this state, no record more.
fn holds(disk: &Mutex<MemoryEngine>, store: &Store, index: u64) -> bool {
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
        && keys == record_group::entries(&store.view().in_order(Use::Sizes).collect::<Vec<_>>()).len()
}

fn install(replica: &Replica, store: &Store) {
    drop(replica.replace(LoadedState { store: copy(store), applied_state: applied_state(20) }).unwrap());
}

#[test]
fn a_crash_at_any_point_of_a_rebuild_leaves_the_old_state_or_none() {
    let (old, new) = two_states();
    for flushed_only in [true, false] {
        for calls in 0.. {
            let disk = Arc::default();
            let replica = replica(copy(&old), applied_state(10));
            let (inner, mut writer) = checkpoint(&replica, &disk, None);
            writer.round(&inner).unwrap();
            assert!(holds(&disk, &old, 10));
            install(&replica, &new);
            writer.engine = Some(Box::new(Opened { disk: disk.clone(), calls_left: calls, is_full: false }));
            if writer.round(&inner).is_ok() {
                assert!(calls > 5, "there are several steps to fail in");
                assert!(holds(&disk, &new, 20));
                assert_eq!(inner.index.load(Ordering::Acquire), 20);
                break;
            }
            assert_eq!(inner.index.load(Ordering::Acquire), 10, "nothing newer is known to be durable");

            let mut crashed = MemoryEngine::clone(&disk.lock());
            if flushed_only {
                crashed.crash();
            }
            let crashed = Arc::new(Mutex::new(crashed));
            let is_empty = load(&*crashed.lock(), None).unwrap().is_none();
            let is_whole = holds(&crashed, &new, 20) && !flushed_only;
            assert!(is_empty || is_whole || holds(&crashed, &old, 10), "after {calls} calls");
            // As the start does: the snapshot file has the state, the engine counts as empty.
            let (inner, mut restarted) = checkpoint(&replica, &crashed, None);
            restarted.round(&inner).unwrap();
            assert!(holds(&crashed, &new, 20));

            // As the thread does when it lives on.
            writer.close(10);
            writer.round(&inner).unwrap();
            assert!(holds(&disk, &new, 20));
        }
    }
}

#[test]
fn a_round_that_an_install_overtakes_leaves_no_applied_state_and_begins_again() {
    let (old, new) = two_states();
    let disk = Arc::default();
    let replica = replica(copy(&old), applied_state(10));
    let (inner, mut writer) = checkpoint(&replica, &disk, None);
    writer.round(&inner).unwrap();
    // The old state goes on for a revision, which is to be written, but is asked for too late.
    put(&replica.store, "superseded", 2);
    let goal = writer.goal();
    install(&replica, &new);
    assert_eq!(writer.write(&inner, &goal).unwrap(), None);
    assert!(holds(&disk, &old, 10));
    writer.round(&inner).unwrap();
    assert!(holds(&disk, &new, 20));
    put(&replica.store, "after", 1);
    compact(&replica.store, replica.store.revision());
    writer.round(&inner).unwrap();
    writer.round(&inner).unwrap();
    assert!(holds(&disk, &copy(&replica.store), 20), "it goes on behind the new state, compaction too");
}

#[test]
fn what_a_killed_first_round_left_does_not_come_back() {
    let (old, new) = two_states();
    let disk = Arc::default();
    let (inner, mut writer) = checkpoint(&replica(copy(&old), applied_state(10)), &disk, None);
    writer.round(&inner).unwrap();
    let mut batch = WriteBatch::default();
    batch.delete(&backend::meta_key(APPLIED_STATE_KEY));
    disk.lock().write(&batch).unwrap();

    let (inner, mut writer) = checkpoint(&replica(copy(&new), applied_state(20)), &disk, None);
    writer.round(&inner).unwrap();
    assert!(holds(&disk, &new, 20), "compacted records of the old state are gone");
}

#[test]
fn a_checkpoint_that_is_there_is_gone_on_with() {
    let (old, _) = two_states();
    let disk = Arc::default();
    let (inner, mut writer) = checkpoint(&replica(copy(&old), applied_state(10)), &disk, None);
    writer.round(&inner).unwrap();
    let replica = replica(copy(&old), applied_state(10));
    let (_, mut writer) = checkpoint(&replica, &disk, Some(&applied_state(10)));
    put(&replica.store, "after", 1);
    assert!(writer.goal().base.is_none());
}

/// Each start read all that was ever compacted, and what removed it had no time to get to its end.
#[test]
fn a_member_that_never_lives_long_gets_rid_of_what_was_compacted() {
    let disk = Arc::default();
    let state = replica(Store::new(), applied_state(10));
    let (inner, mut writer) = checkpoint(&state, &disk, None);
    for _ in 0..10 * DROPPED_AT_ONCE {
        put(&state.store, "superseded", 1);
    }
    writer.round(&inner).unwrap();
    compact(&state.store, state.store.revision());
    let mut lives = 0;
    while !holds(&disk, &copy(&state.store), 10) {
        lives += 1;
        assert!(lives < 10, "it gets on");
        let found = load(&*disk.lock(), None).unwrap().unwrap();
        let again = replica(found.store, found.applied_state);
        let (inner, mut writer) = checkpoint(&again, &disk, Some(&applied_state(10)));
        if again.store.compact_revision() == 0 {
            compact(&again.store, again.store.revision());
        }
        // The round's own, and two steps.
        writer.engine = Some(Box::new(Opened { disk: disk.clone(), calls_left: 6, is_full: false }));
        drop(writer.round(&inner));
    }
    assert!(lives > 2, "one did not do it all");
}

#[test]
fn a_stop_leaves_the_rest_of_a_compaction_that_pauses_to_the_next_start() {
    let store = Store::new();
    (0..20).for_each(|_| put(&store, "k", 1));
    compact(&store, store.revision());
    let (replica, disk) = (replica(store, applied_state(10)), Arc::default());
    let (inner, mut writer) = checkpoint(&replica, &disk, None);
    let pauses = CompactionPauses { revisions: 1, time: Duration::from_secs(3600) };
    let inner = Checkpoint(inner).with_pauses(Some(pauses)).0;
    inner.requests.lock().close = true;
    writer.round(&inner).unwrap();
    assert_eq!(*inner.compacted.borrow(), 0, "the first pause was the end");

    let LoadedState { store, applied_state } = load(&*disk.lock(), None).unwrap().unwrap();
    let replica = self::replica(store, applied_state.clone());
    let (inner, mut writer) = checkpoint(&replica, &disk, Some(&applied_state));
    assert_eq!(writer.unfinished, Some(21));
    writer.round(&inner).unwrap();
    assert_eq!((*inner.compacted.borrow(), writer.unfinished), (21, None));
}

/// Both ran at once, on both cores of a small machine, and the whole index was copied for the sake of the hash.
#[test]
fn nothing_is_dropped_while_the_state_before_is_hashed_unless_there_is_a_hurry() {
    let nospace = pb::AlarmRequest {
        action: pb::alarm_request::AlarmAction::Activate as i32,
        member_id: 1,
        alarm: pb::AlarmType::Nospace as i32,
    };
    for reason in ["hashed", "end", "alarm", "late", "no engine"] {
        let store = Store::new();
        (0..20).for_each(|_| put(&store, "k", 1));
        let before = store.view();
        compact(&store, 21);
        let (replica, disk) = (replica(store, applied_state(10)), Arc::default());
        let (inner, mut writer) = checkpoint(&replica, &disk, None);
        replica.compactions.note(before, 21);
        assert!(replica.compactions.begin().is_some());
        writer.round(&inner).unwrap();
        assert_eq!((*inner.compacted.borrow(), inner.revision.load(Ordering::Acquire)), (0, 21));

        match reason {
            "hashed" => replica.compactions.settle(None),
            "end" => inner.requests.lock().close = true,
            "alarm" => assert!(replica.store.apply(&Command::Alarm(nospace)).0.response.is_ok()),
            "late" => inner.clock.skew(HASH_PATIENCE.as_nanos() as i64),
            _ => writer.compact_alone(&inner),
        }
        writer.round(&inner).unwrap();
        assert_eq!(*inner.compacted.borrow(), 21, "{reason}");
    }
}

/// Whoever deletes and compacts on a full disk must get memory and room back, though the engine cannot be written to.
#[test]
fn compaction_goes_on_while_the_engine_has_no_room_and_the_engine_follows_later() {
    let (old, _) = two_states();
    let disk = Arc::default();
    let replica = replica(copy(&old), applied_state(10));
    let (inner, mut writer) = checkpoint(&replica, &disk, None);
    writer.round(&inner).unwrap();
    for _ in 0..5 {
        put(&replica.store, "superseded", 100);
    }
    let full =
        |is_full| Some(Box::new(Opened { disk: disk.clone(), calls_left: usize::MAX, is_full }) as Box<dyn Engine>);
    writer.engine = full(true);
    compact(&replica.store, replica.store.revision());
    let before = replica.store.sizes().history_bytes;
    assert!(!inner.turn(&mut writer, Vec::new()));
    assert!(inner.trouble.lock().is_some());
    assert_eq!(*inner.compacted.borrow(), replica.store.revision());
    assert!(replica.store.sizes().history_bytes < before);
    assert!(holds(&disk, &old, 10), "the engine is as it was");
    writer.engine = full(false);
    assert!(inner.turn(&mut writer, Vec::new()));
    assert!(inner.trouble.lock().is_none());
    assert!(holds(&disk, &copy(&replica.store), 10));
}

/// After a power cut the log does not lead from one state to the other, and members find different hashes.
#[test]
fn what_a_later_compaction_passes_stays_in_the_engine_until_that_knows_of_it() {
    let disk = Arc::default();
    let replica = replica(Store::new(), applied_state(10));
    let (inner, mut writer) = checkpoint(&replica, &disk, None);
    let store = &replica.store;
    for number in 0..30 {
        put(store, &format!("key-{}", number % 10), 1);
    }
    compact(store, 15);
    let hash = store.hash_kv(0);
    let goal = writer.goal();
    writer.write(&inner, &goal).unwrap();
    compact(store, store.revision());
    writer.compact(&inner, goal.meta.compact_revision);
    writer.remove_dropped(&inner).unwrap();
    assert_eq!(load(&*disk.lock(), None).unwrap().unwrap().store.hash_kv(0), hash);
    writer.round(&inner).unwrap();
    assert!(holds(&disk, &copy(store), 10), "the next round drops the rest");
}

#[test]
fn an_end_has_half_a_second_more_for_each_million_keys_beyond_two_and_twenty_at_most() {
    let millis = [0, 2, 3, 10, 42, 1_000].map(|millions| more_time_to_end(millions * 1_000_000).as_millis());
    assert_eq!(millis, [0, 0, 500, 4_000, 20_000, 20_000]);
}

#[test]
fn what_is_put_away_without_its_history_is_none() {
    let disk = Arc::default();
    let replica = replica(Store::new(), applied_state(10));
    let (inner, mut writer) = checkpoint(&replica, &disk, None);
    let store = &replica.store;
    for number in 0..300 {
        put(store, &format!("key-{}", number % 200), 100);
    }
    for compacted in [100, 150, 250] {
        let before = history(store);
        compact(store, compacted);
        // As if much had been compacted before it was put away.
        writer.left_bytes = 1 << 40;
        writer.round(&inner).unwrap();
        let expected: Vec<_> = before.into_iter().filter(|batch| batch.revision > compacted).collect();
        let found: Vec<_> = history(store).into_iter().filter(|batch| batch.revision > compacted).collect();
        assert_eq!(found, expected, "compacted to {compacted}");
    }
}

#[test]
fn what_is_still_used_leaves_the_heap_though_its_history_is_compacted_first() {
    let disk = Arc::default();
    let replica = replica(Store::new(), applied_state(10));
    let (inner, mut writer) = checkpoint(&replica, &disk, None);
    let store = &replica.store;
    for round in 0..100 {
        (0..5).for_each(|number| put(store, &format!("key-{round}-{number}"), 100));
        compact(store, store.revision());
        writer.round(&inner).unwrap();
    }
    let records = store.view().records();
    let on_heap = records.iter().filter(|(.., record)| record.block().is_none()).count();
    assert!(records.len() == 500 && on_heap < 50, "{on_heap} of {} records lie on the heap", records.len());
}

#[test]
fn while_the_engine_is_opened_records_leave_the_heap_and_an_end_does_not_wait() {
    let (release, held) = sync_channel::<()>(0);
    let reopen: Reopen = Box::new(move |_| {
        held.recv().unwrap_or(());
        Ok(Box::new(MemoryEngine::default()))
    });
    let shelf = Arc::new(Shelf::open(Arc::new(SimDisk::new()), "/records".into()).unwrap());
    let replica = replica(Store::new(), applied_state(10));
    let checkpoint = Checkpoint::new(None, reopen, Some(shelf), Durable::default(), Clock::system(), Box::new(|_| ()));
    let mut writer = checkpoint.0.writer(replica.clone()).unwrap();
    (0..300).for_each(|number| put(&replica.store, &format!("key-{number}"), 100));
    let before = replica.store.history_heap_bytes();
    thread::scope(|scope| {
        let round = scope.spawn(|| writer.round(&checkpoint.0));
        while replica.store.history_heap_bytes() > before / 4 {
            thread::sleep(Duration::from_millis(5));
        }
        checkpoint.0.requests.lock().close = true;
        assert!(matches!(round.join().unwrap(), Err(Error::Ending)));
    });
    assert!(writer.write_last_image(&checkpoint.0), "the state is left all the same");
    drop(release);
}

/// Behind a restart of a large member nothing left the heap for minutes, and writes were refused for want of memory.
#[test]
fn while_much_that_is_older_is_written_the_newest_leaves_the_heap() {
    for is_rebuilt in [false, true] {
        let disk = Arc::default();
        let replica = replica(Store::new(), applied_state(10));
        let (inner, mut writer) = checkpoint(&replica, &disk, None);
        let store = &replica.store;
        if !is_rebuilt {
            writer.round(&inner).unwrap();
        }
        (0..1000).for_each(|number| put(store, &format!("old-{number}"), 100));
        writer.put_away(&inner, store.revision());
        let goal = writer.goal();
        (0..1000).for_each(|number| put(store, &format!("new-{number}"), 100));
        let before = store.history_heap_bytes();
        assert!(writer.write(&inner, &goal).unwrap().is_some());
        let after = store.history_heap_bytes();
        assert!(after < before * 3 / 4 && after > before / 4, "{before} bytes, then {after}: about half is gone");
        writer.round(&inner).unwrap();
        assert!(holds(&disk, store, 10));
    }
}

/// It was missing ever after, though the applied index said that it was there: a restart then lost it.
#[test]
fn what_had_no_room_is_written_when_there_is_some() {
    let (old, _) = two_states();
    let disk = Arc::default();
    let replica = replica(copy(&old), applied_state(10));
    let (inner, mut writer) = checkpoint(&replica, &disk, None);
    writer.round(&inner).unwrap();
    put(&replica.store, "late", 100);
    for is_full in [true, false] {
        writer.engine = Some(Box::new(Opened { disk: disk.clone(), calls_left: usize::MAX, is_full }));
        assert_eq!(inner.turn(&mut writer, Vec::new()), !is_full);
    }
    assert!(holds(&disk, &copy(&replica.store), 10));
}

/// A store that could not be used any more was refused for ever, and the log kept everything.
#[test]
fn an_engine_that_comes_back_empty_is_rebuilt_and_counts_for_nothing_before() {
    let (old, _) = two_states();
    let disk = Arc::<Mutex<MemoryEngine>>::default();
    let replica = replica(copy(&old), applied_state(10));
    let (inner, mut writer) = checkpoint(&replica, &disk, None);
    writer.round(&inner).unwrap();
    assert_eq!(inner.index.load(Ordering::Acquire), 10);
    *disk.lock() = MemoryEngine::default();
    let counted = writer.recount(&inner);
    assert!(matches!(counted, Err(Error::Corrupt { .. })), "{counted:?}");
    assert_eq!(inner.index.load(Ordering::Acquire), 0);
    writer.round(&inner).unwrap();
    assert!(holds(&disk, &old, 10));
    assert!(writer.recount(&inner).is_ok());
}

/// Files with long records are the engine's and the state's. What the disk had damaged there was found in the engine, which was then
/// made anew, with the damage, out of the state: from then on that was what had been written.
#[test]
fn no_engine_is_made_of_a_state_that_the_disk_has_damaged() {
    let (old, _) = two_states();
    let disk = Arc::default();
    let replica = replica(copy(&old), applied_state(10));
    let (inner, mut writer) = checkpoint(&replica, &disk, None);
    let shelf = writer.shelf.clone().unwrap();
    let put = shelf.put(b"records").unwrap();
    let blob = shelf.name_of(&put).unwrap();
    let damaged = shelf.take(Blob { crc: blob.crc ^ 1, ..blob }, false).unwrap();
    assert!(!inner.turn(&mut writer, Vec::new()));
    assert!(inner.is_distrusted.load(Ordering::Acquire), "the member ends");
    // Not even when it does.
    drop(damaged);
    assert!(!inner.turn(&mut writer, Vec::new()) && !writer.write_last_image(&inner));
    assert!(load(&*disk.lock(), None).unwrap().is_none());
}

/// All batches since the compacted revision.
fn history(store: &Store) -> Vec<SharedBatch> {
    let (mut all, mut after) = (Vec::new(), store.compact_revision().max(1) - 1);
    loop {
        let some = store.history(after, i64::MAX, usize::MAX, usize::MAX).unwrap();
        let Some(newest) = some.last() else { return all };
        after = newest.revision;
        all.extend(some);
    }
}

#[test]
fn what_is_durable_leaves_the_heap_and_is_read_as_before() {
    let on_heap = |store: &Store| store.view().records().iter().filter(|(.., record)| record.block().is_none()).count();
    let (store, disk) = (Store::new(), Arc::default());
    for number in 0..300 {
        put(&store, &format!("key-{}", number % 40), 100);
    }
    let before = (store.view().records(), history(&store), store.hash_kv(0));
    let replica = replica(store, applied_state(10));
    let (inner, mut writer) = checkpoint(&replica, &disk, None);
    let store = &replica.store;
    assert_eq!(on_heap(store), 300);
    writer.round(&inner).unwrap();
    assert!(on_heap(store) < 100, "{} records lie on the heap", on_heap(store));
    assert_eq!((store.view().records(), history(store), store.hash_kv(0)), before);
    // What is left of the volumes that hold the past is put together.
    put(store, "key-0", 1);
    compact(store, store.revision());
    writer.round(&inner).unwrap();
    writer.round(&inner).unwrap();
    assert!(store.put_away_bytes() < 2 * 40 * 130, "{} bytes are put away", store.put_away_bytes());
    assert_eq!(store.view().records().len(), 40);
    let newest = before.0[300 - 40..].iter().filter(|(.., record)| record.key() != b"key-0");
    assert!(store.view().records()[..39].iter().eq(newest), "the others are as they were");
}

/// The engine had all that a compaction dropped in memory, up to a number of records however long they were.
#[test]
fn long_records_that_were_dropped_leave_the_engine_a_few_at_a_time() {
    let (replica, disk) = (replica(Store::new(), applied_state(10)), Arc::default());
    let (inner, mut writer) = checkpoint(&replica, &disk, None);
    let store = &replica.store;
    (0..7).for_each(|_| put(store, "key", LONG));
    writer.round(&inner).unwrap();
    compact(store, store.revision());
    writer.compact(&inner, store.revision());
    assert_eq!(writer.dropped.len(), 6);
    // One write and its flush.
    writer.engine = Some(Box::new(Opened { disk, calls_left: 2, is_full: false }));
    assert!(writer.remove_dropped(&inner).is_err());
    assert_eq!(writer.dropped.len(), 4);
}

/// What they were long was forgotten when a step failed, and the next one took all that was left.
#[test]
fn removals_that_failed_at_any_point_are_gone_on_with_a_few_at_a_time() {
    // Three steps, of a write and a flush each.
    for calls in 0..6 {
        let (replica, disk) = (replica(Store::new(), applied_state(10)), Arc::<Mutex<MemoryEngine>>::default());
        let (inner, mut writer) = checkpoint(&replica, &disk, None);
        let store = &replica.store;
        (0..7).for_each(|_| put(store, "key", LONG));
        writer.round(&inner).unwrap();
        compact(store, store.revision());
        let goal = writer.goal();
        writer.write(&inner, &goal).unwrap();
        writer.compact(&inner, store.revision());
        let left_after = |writer: &mut Writer, calls_left| {
            writer.engine = Some(Box::new(Opened { disk: disk.clone(), calls_left, is_full: false }));
            if let Err(error) = writer.remove_dropped(&inner) {
                inner.fail(writer, &error);
                disk.lock().crash();
            }
            writer.dropped.len()
        };
        let left = left_after(&mut writer, calls);
        assert_eq!(left, 6 - calls / 2 * 2, "what is not flushed is not forgotten");
        assert_eq!(left_after(&mut writer, 2), left - 2, "after {calls} calls");
        writer.close(store.revision());
        writer.round(&inner).unwrap();
        assert!(holds(&disk, &copy(store), 10), "after {calls} calls");
    }
}

#[test]
fn many_long_records_are_written_once_and_go_when_they_are_compacted() {
    let dir = tempfile::tempdir().unwrap();
    let sled = SledConfig {
        dir: dir.path().join("checkpoint"),
        cache_bytes: 1 << 20,
        open_deadline: Duration::from_secs(60),
        bytes_per_second: None,
        cipher: None,
    };
    let reopen: Reopen = Box::new(move |_| Ok(Box::new(SledEngine::open(sled.clone())?)));
    let shelf = Arc::new(Shelf::open(Arc::new(RealDisk), dir.path().join("records")).unwrap());
    let replica = replica(Store::new(), applied_state(10));
    let store = &replica.store;
    let checkpoint = Checkpoint::new(None, reopen, Some(shelf), Durable::default(), Clock::system(), Box::new(|_| ()));
    let mut writer = checkpoint.0.writer(replica.clone()).unwrap();
    writer.round(&checkpoint.0).unwrap();
    let files = || {
        let values = std::fs::read_dir(dir.path().join("checkpoint/sled-1/values")).unwrap();
        values.map(|file| file.unwrap().metadata().unwrap().len()).collect::<Vec<_>>()
    };
    // The same, whether the files are read or mapped; returns how many were mapped.
    let is_as_it_was = |writer: &Writer| {
        let engine = writer.engine.as_deref().unwrap();
        let shelf = Arc::new(Shelf::open(Arc::new(RealDisk), dir.path().join("mapped")).unwrap());
        let expected = (store.view().records(), store.hash_kv(0));
        for shelf in [None, Some(&shelf)] {
            let loaded = load(engine, shelf).unwrap().unwrap().store;
            assert!((loaded.view().records(), loaded.hash_kv(0)) == expected);
            // The history begins with what is left of the compacted revision, or behind it.
            let behind = |store| {
                history(store)
                    .into_iter()
                    .skip_while(|batch| batch.revision <= store.compact_revision())
                    .collect::<Vec<_>>()
            };
            assert_eq!(behind(&loaded), behind(store));
            if shelf.is_some() {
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
        writer.round(&checkpoint.0).unwrap();
        assert_eq!(is_as_it_was(&writer), files().len(), "after round {round}");
    }
    // What has left the heap before it was written is not passed over.
    (0..20).for_each(|number| put(store, &format!("long-{number}"), 3100));
    writer.put_away(&checkpoint.0, store.revision());
    assert!(store.has_put_away(writer.written));
    (0..20).for_each(|number| put(store, &format!("long-{number}"), 3200));
    writer.round(&checkpoint.0).unwrap();
    is_as_it_was(&writer);
    let written = files().iter().sum::<u64>();
    assert!(written > 4 * 20 * 3000 + 18 * 3100 && written < 6 * 20 * 3300, "they go into files, too: {written} bytes");
    assert!(store.put_away_bytes() > 3 * 20 * 3000, "the state reads them there");
    writer.recount(&checkpoint.0).unwrap();

    compact(store, store.revision());
    writer.round(&checkpoint.0).unwrap();
    writer.round(&checkpoint.0).unwrap();
    assert!(files().iter().sum::<u64>() < 2 * 20 * 3300, "{:?}", files());
    is_as_it_was(&writer);
}

#[tokio::test]
async fn the_thread_gives_back_its_memory_once_between_two_rounds() {
    thread_local!(static TIDIED: std::cell::Cell<u32> = const { std::cell::Cell::new(0) });
    crate::base::blocking::set_tidy(|| TIDIED.set(TIDIED.get() + 1));
    let replica = replica(Store::new(), applied_state(1));
    let (inner, mut writer) = checkpoint(&replica, &Arc::default(), None);
    assert!(inner.turn(&mut writer, Vec::new()));
    put(&replica.store, "k", 1);
    replica.applied_index.store(2, Ordering::Release);
    inner.wait(&mut writer).await;
    assert_eq!(TIDIED.get(), 1);
}
