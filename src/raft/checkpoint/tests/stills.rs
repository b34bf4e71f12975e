//! Stills that are left by hand, and what becomes of an engine that has gone on behind one.

use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Weak;

use bytes::Bytes;

use super::*;
use crate::storage::fs::{Disk, Open};
use crate::storage::log::{Log, LogEntry, LogOptions};
use crate::storage::shelf::STILL;

/// The entry at which the still is taken, and the one up to which the engine follows.
const TAKEN: u64 = 40;
const LAST: u64 = 121;

/// Applies entries: 40 keys are put, put again and deleted, and all is compacted.
fn apply(replica: &Replica, entries: RangeInclusive<u64>, value_bytes: usize) {
    for index in entries {
        let key = format!("key-{}", index % 40);
        match index {
            ..=80 => put(&replica.store, &key, value_bytes),
            LAST => compact(&replica.store, replica.store.revision()),
            _ if index % 4 == 0 => put(&replica.store, &key, value_bytes),
            _ => delete(&replica.store, &key),
        }
        *replica.applied_state.lock() = applied_state(index);
    }
}

/// The next process of a member that was killed at the last entry, when its log ends at `log_end`, and what its engine holds.
fn killed(log_end: u64) -> (Arc<Inner>, Writer, Arc<Mutex<MemoryEngine>>) {
    let (disk, first) = (Arc::default(), replica(Store::new(), AppliedState::default()));
    let (inner, mut writer) = checkpoint(&first, &disk, None);
    let shelf = writer.shelf.clone().unwrap();
    apply(&first, 1..=TAKEN, 200);
    writer.round(&inner).unwrap();
    assert!(writer.leave_still(&inner, &shelf).unwrap().is_some());
    let read = first.store.volumes();
    apply(&first, TAKEN + 1..=LAST, 200);
    writer.round(&inner).unwrap();
    assert!(holds(&disk, &copy(&first.store), LAST));

    let hibernation::Awake { loaded, followed, is_still } = hibernation::awake(&shelf).unwrap();
    assert!(is_still && followed.durable.index == TAKEN && !read.is_empty());
    let Checkpoint(inner) =
        Checkpoint::new(None, writer.reopen.take().unwrap(), None, followed.durable, Clock::system(), Box::new(|_| ()))
            .with_stills(Stills::new(Weak::new(), Some(log_end), Vec::new()));
    let writer = inner.writer(replica(loaded.store, loaded.applied_state)).unwrap();
    (inner, writer, disk)
}

/// Written once more, a put would be there without its deletion.
#[test]
fn an_engine_that_is_ahead_of_a_still_is_gone_on_with_and_right_after_any_crash() {
    for calls in 0.. {
        let (inner, mut writer, disk) = killed(LAST);
        apply(&writer.replica, TAKEN + 1..=LAST, 200);
        writer.open(&inner).unwrap();
        assert!(!writer.rebuild);
        writer.engine = Some(Box::new(Opened { disk: disk.clone(), calls_left: calls, is_full: false }));
        let is_done = writer.round(&inner).is_ok();
        assert!(holds(&disk, &copy(&writer.replica.store), LAST), "after {calls} calls");
        if is_done {
            assert_eq!(writer.followed(&inner).ahead_max, None);
            break;
        }
    }
}

/// It would get an applied index at which it lacks what compaction has taken.
#[test]
fn an_engine_that_is_ahead_of_the_state_is_rebuilt() {
    let (inner, mut writer, disk) = killed(LAST);
    apply(&writer.replica, TAKEN + 1..=60, 200);
    writer.round(&inner).unwrap();
    assert!(holds(&disk, &writer.replica.store, 60));
}

#[test]
fn an_engine_that_was_ahead_of_the_log_is_rebuilt_though_the_state_has_come_as_far() {
    let (inner, mut writer, disk) = killed(60);
    apply(&writer.replica, TAKEN + 1..=60, 200);
    apply(&writer.replica, 61..=LAST, 7);
    assert_eq!(writer.followed(&inner).ahead_max, Some(60), "a process that ends now tells the next one");
    writer.round(&inner).unwrap();
    assert!(holds(&disk, &copy(&writer.replica.store), LAST));
}

#[test]
fn a_still_has_the_long_records_that_wait_and_those_whose_history_is_gone() {
    let (disk, replica) = (Arc::default(), replica(Store::new(), applied_state(10)));
    let (inner, mut writer) = checkpoint(&replica, &disk, None);
    let (store, shelf) = (&replica.store, writer.shelf.clone().unwrap());
    (0..2).for_each(|_| put(store, "left", 1));
    compact(store, store.revision());
    put(store, "after", 1);
    compact(store, store.revision());
    writer.round(&inner).unwrap();
    put(store, "waits", 3000);
    let waiting = shelving::put(&shelf, store.pack_after(0, i64::MAX, 1 << 20)).unwrap();
    writer.waiting.push_back(waiting);
    put(store, "newest", 1);
    let bytes = writer.leave_still(&inner, &shelf).unwrap().unwrap();
    assert!(bytes < 3000, "what has a file is not among its {bytes} bytes");
    let found = hibernation::awake(&shelf).unwrap().loaded.store;
    assert_eq!((found.view().records(), history(&found)), (store.view().records(), history(store)));
    assert!(store.volumes().is_empty(), "the state is as it was");
}

/// A process numbers its files behind those that it finds, so that one of them may be called as one that has gone.
#[test]
fn a_still_is_not_taken_with_another_file_in_the_place_of_one_that_has_gone() {
    let (disk, dir) = (Arc::new(SimDisk::new()), Path::new("/records"));
    let open = || Arc::new(Shelf::open(disk.clone(), dir.to_owned()).unwrap());
    let numbers = || disk.read_dir(dir).unwrap().into_iter().filter_map(|name| name.parse::<u64>().ok());
    let replica = replica(Store::new(), applied_state(10));
    let (inner, mut writer) = checkpoint(&replica, &Arc::default(), None);
    let (store, shelf) = (&replica.store, open());
    writer.shelf = Some(shelf.clone());
    put(store, "waits", 3000);
    writer.waiting.push_back(shelving::put(&shelf, store.pack_after(0, i64::MAX, 1 << 20)).unwrap());
    assert!(writer.leave_still(&inner, &shelf).unwrap().is_some());
    let gone = numbers().max().unwrap();
    let path = dir.join(gone.to_string());
    let bytes = crate::storage::fs::read(&*disk, &path).unwrap();
    // Killed before it has seen that the still is void.
    writer.waiting.clear();
    assert!(!disk.exists(&path).unwrap());

    let next = open();
    assert!(hibernation::is_still_left(&next) && hibernation::awake(&next).is_none());
    // Killed again, before it has swept, with a file that would even fit.
    let _held = next.put(&bytes).unwrap();
    assert_eq!(numbers().max(), Some(gone));
    assert!(hibernation::awake(&open()).is_none());
}

/// A member with enough for stills.
struct Running {
    inner: Arc<Inner>,
    writer: Writer,
    log: Arc<Log>,
    shelf: Arc<Shelf>,
}

impl Running {
    fn new() -> Self {
        let replica = replica(Store::new(), applied_state(10));
        let (inner, mut writer) = checkpoint(&replica, &Arc::default(), None);
        let (disk, dir) = (SimDisk::new(), Path::new("/log"));
        disk.create_dir_all(dir).unwrap();
        let log = Arc::new(Log::open(Arc::new(disk), dir, LogOptions::in_memory(Clock::system())).unwrap().0);
        let entry = |index| LogEntry { index, term: 1, kind: 0, payload: Bytes::new() };
        log.append((0..=20).map(entry).collect(), Box::new(drop));
        writer.stills = Stills::new(Arc::downgrade(&log), None, Vec::new());
        (0..12).for_each(|number| put(&replica.store, &format!("long-{number}"), LONG));
        put(&replica.store, "short", 1);
        writer.round(&inner).unwrap();
        Self { inner, shelf: writer.shelf.clone().unwrap(), writer, log }
    }

    /// Looks once; whether there is a still then.
    fn look(&mut self) -> bool {
        self.writer.keep_still(&self.inner);
        self.shelf.open_beside(STILL, Open::Read).is_ok()
    }
}

#[test]
fn a_quiet_member_leaves_one_still_and_another_when_that_is_void() {
    for is_purged in [false, true] {
        let mut member = Running::new();
        assert_eq!([member.look(), member.look()], [false, true]);
        member.shelf.remove_still();
        assert!(!member.look(), "nothing has changed");
        let replica = member.writer.replica.clone();
        *replica.applied_state.lock() = applied_state(20);
        if is_purged {
            member.log.purge(11, Bytes::new(), Box::new(drop));
        } else {
            delete(&replica.store, "long-0");
            put(&replica.store, "short", 2);
            compact(&replica.store, replica.store.revision());
            member.writer.round(&member.inner).unwrap();
        }
        assert!(member.look(), "purged: {is_purged}");
        let found = hibernation::awake(&member.shelf).unwrap().loaded;
        assert_eq!((found.applied_state.log_id, found.store.meta()), (applied_state(20).log_id, replica.store.meta()));
    }
}

/// Else each process would go on with the record that the one before has died of.
#[test]
fn a_process_that_awoke_from_a_still_leaves_none_before_it_has_read_all_files() {
    let mut member = Running::new();
    let files = member.shelf.held();
    member.writer.stills = Stills::new(Arc::downgrade(&member.log), None, files.into_iter().take(3).collect());
    assert_eq!([(); 4].map(|()| member.look()), [false, false, false, true]);

    let left = member.shelf.leave(b"records").unwrap();
    let damaged = member.shelf.take(Left { crc: left.crc ^ 1, ..left }).unwrap();
    let (_, file) = member.shelf.name_of(&damaged).unwrap();
    member.writer.stills = Stills::new(Arc::downgrade(&member.log), None, vec![file]);
    assert_eq!([(); 3].map(|()| member.look()), [false; 3], "the one that was there goes, too");
    assert!(member.inner.is_distrusted.load(Ordering::Acquire));
}
