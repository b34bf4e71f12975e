//! The engine on sled: as the one in memory when all is well, and set aside when its files are damaged.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use proptest::prelude::*;

use super::*;
use crate::storage::backend::memory::MemoryEngine;
use crate::storage::backend::{META_END, META_START, REVISIONS_END, REVISIONS_START, RevisionKey, Stored, meta_key};

fn config(dir: &Path) -> SledConfig {
    SledConfig {
        cipher: None,
        dir: dir.join("state"),
        cache_bytes: 1 << 20,
        open_deadline: Duration::from_secs(60),
        bytes_per_second: None,
    }
}

fn open(dir: &Path) -> SledEngine {
    SledEngine::open(config(dir)).unwrap()
}

fn batch(changes: &[(&[u8], Option<&[u8]>)]) -> WriteBatch {
    let mut batch = WriteBatch::default();
    for (key, value) in changes {
        match value {
            Some(value) => batch.put(key, value),
            None => batch.delete(key),
        }
    }
    batch
}

fn entries(engine: &dyn Engine, from: &[u8], to: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut entries = Vec::new();
    let mut keep = |key: &[u8], value: &[u8]| {
        entries.push((key.to_vec(), value.to_vec()));
        Ok(ControlFlow::Continue(()))
    };
    engine.scan(from, to, &mut keep).unwrap();
    entries
}

#[derive(Clone, Debug)]
enum Step {
    Write(Vec<(Vec<u8>, Option<Vec<u8>>)>),
    Flush,
    Reopen,
    ReopenInPlace,
    Get(Vec<u8>),
    Scan(Vec<u8>, Vec<u8>),
}

fn key() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        6 => (1i64..60, 0i64..3, any::<bool>())
            .prop_map(|(main, sub, tombstone)| RevisionKey { main, sub, tombstone }.encode().to_vec()),
        2 => "[a-c]{1}".prop_map(|name| meta_key(&name)),
        1 => proptest::collection::vec(any::<u8>(), 1..4),
    ]
}

fn value() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        6 => proptest::collection::vec(any::<u8>(), 0..40),
        1 => (0usize..3 * PIECE_BYTES, any::<u8>()).prop_map(|(len, byte)| vec![byte; len]),
        1 => Just(vec![7; PIECE_BYTES]),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => proptest::collection::vec((key(), proptest::option::weighted(0.7, value())), 0..60).prop_map(Step::Write),
        1 => Just(Step::Flush),
        1 => Just(Step::Reopen),
        1 => Just(Step::ReopenInPlace),
        1 => key().prop_map(Step::Get),
        1 => (key(), key()).prop_map(|(from, to)| Step::Scan(from, to)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, ..ProptestConfig::default() })]

    #[test]
    fn sled_does_what_memory_does(plan in proptest::collection::vec(step(), 1..30)) {
        let dir = tempfile::tempdir().unwrap();
        let mut model = MemoryEngine::default();
        let mut engine = open(dir.path());
        for step in plan {
            match step {
                Step::Write(changes) => {
                    let changes: Vec<_> = changes.iter().map(|(key, value)| (&key[..], value.as_deref())).collect();
                    model.write(&batch(&changes)).unwrap();
                    engine.write(&batch(&changes)).unwrap();
                }
                Step::Flush => engine.flush().unwrap(),
                Step::Reopen => {
                    engine.flush().unwrap();
                    drop(engine);
                    engine = open(dir.path());
                }
                Step::ReopenInPlace => {
                    let due = engine.held_bytes.get() > 0;
                    prop_assert_eq!(engine.reopen_if_over(0).unwrap(), due);
                }
                Step::Get(key) => prop_assert_eq!(engine.get(&key).unwrap(), model.get(&key).unwrap()),
                Step::Scan(from, to) => prop_assert_eq!(entries(&engine, &from, &to), entries(&model, &from, &to)),
            }
        }
        engine.flush().unwrap();
        drop(engine);
        // What a check scans is not read again to be counted, and counts all the same.
        let check = |engine: &SledEngine| {
            drop(entries(engine, REVISIONS_START, REVISIONS_END));
            Ok(())
        };
        let (engine, aside) = SledEngine::open_or_set_aside(config(dir.path()), check).unwrap();
        prop_assert_eq!(aside, None);
        drop(engine);
        let engine = open(dir.path());
        prop_assert_eq!(entries(&engine, b"\0", b"\xff\xff\xff\xff"), entries(&model, b"\0", b"\xff\xff\xff\xff"));
    }
}

/// Each pass of the scrub had all of the checkpoint in memory.
#[test]
fn a_store_that_is_counted_beside_a_member_holds_a_part_at_a_time() {
    let dir = tempfile::tempdir().unwrap();
    let (mut engine, mut all) = (open(dir.path()), WriteBatch::default());
    for main in 1..=160 {
        all.put(&RevisionKey { main, sub: 0, tombstone: false }.encode(), &[7; PASSED_BYTES_MAX as usize / 64]);
    }
    engine.write(&all).unwrap();
    engine.flush().unwrap();
    let seal = engine.seal;
    drop(engine);
    for (bytes_per_second, holds_all) in [(None, true), (Some(u64::MAX), false)] {
        let engine = SledEngine::open(SledConfig { bytes_per_second, ..config(dir.path()) }).unwrap();
        assert_eq!((engine.seal, engine.held_bytes() > PASSED_BYTES_MAX), (seal, holds_all));
    }
}

/// Each time costs as much as the store is large, so that to count twice as much took four times as long.
#[test]
fn a_larger_store_is_not_opened_anew_more_often_while_it_is_counted() {
    let reopenings = [1, 4].map(|times| {
        let dir = tempfile::tempdir().unwrap();
        let (mut engine, mut all) = (open(dir.path()), WriteBatch::default());
        for main in 1..=(times * SMALL_ENTRIES_MAX).cast_signed() {
            all.put(&RevisionKey { main, sub: 0, tombstone: false }.encode(), &[7; 140]);
        }
        engine.write(&all).unwrap();
        let held = engine.held_bytes();
        assert_eq!(engine.reopen_if_over(held / 2).unwrap(), times == 1, "nor while it is written");
        engine.flush().unwrap();
        drop(engine);
        SledEngine::open(SledConfig { bytes_per_second: Some(u64::MAX), ..config(dir.path()) }).unwrap().reopenings
    });
    assert_eq!(reopenings, [2, 2]);
}

#[test]
fn however_large_a_store_is_it_holds_no_more_than_its_share() {
    assert!(step_bytes(1 << 20, u64::MAX) <= memory_budget::LARGE_CHECKPOINT.of(u64::MAX));
    assert_eq!(step_bytes(u64::MAX, u64::MAX), u64::MAX);
}

/// To take in what was left of one file, behind a compaction, all that is newer was read into memory.
#[test]
fn a_scan_reads_no_leaves_behind_its_end() {
    let dir = tempfile::tempdir().unwrap();
    let key = |main| RevisionKey { main, sub: 0, tombstone: false }.encode();
    let (mut engine, mut all) = (open(dir.path()), WriteBatch::default());
    (1..=20 * FANOUT as i64).for_each(|main| all.put(&key(main), b"record"));
    engine.write(&all).unwrap();
    assert!(engine.reopen_if_over(0).unwrap());
    let leaves_read = || engine.db.as_ref().unwrap().stats().cache.cache_misses;
    let before = leaves_read();
    assert_eq!(entries(&engine, &key(300), &key(310)).len(), 10);
    assert!((1..=2).contains(&(leaves_read() - before)), "{} leaves", leaves_read() - before);
}

#[test]
fn meta_and_revisions_are_scanned_apart() {
    let dir = tempfile::tempdir().unwrap();
    let mut engine = open(dir.path());
    let revision = RevisionKey { main: 2, sub: 0, tombstone: false }.encode();
    engine.write(&batch(&[(&meta_key("applied"), Some(b"9")), (&revision, Some(b"record"))])).unwrap();
    assert_eq!(entries(&engine, META_START, META_END), vec![(meta_key("applied"), b"9".to_vec())]);
    assert_eq!(entries(&engine, REVISIONS_START, REVISIONS_END), vec![(revision.to_vec(), b"record".to_vec())]);
}

#[test]
fn a_scan_stops_when_told_and_passes_on_the_visitor_error() {
    let dir = tempfile::tempdir().unwrap();
    let mut engine = open(dir.path());
    engine.write(&batch(&[(b"a", Some(b"1")), (b"b", Some(b"2"))])).unwrap();
    let mut seen = 0;
    let mut once = |_: &[u8], _: &[u8]| {
        seen += 1;
        Ok(ControlFlow::Break(()))
    };
    engine.scan(b"a", b"z", &mut once).unwrap();
    assert_eq!(seen, 1);
    let refused = engine.scan(b"a", b"z", &mut |_, _| Err(Error::Visitor("enough".into())));
    assert!(matches!(refused, Err(Error::Visitor(_))));
    assert_eq!(engine.get(b"b").unwrap().as_deref(), Some(&b"2"[..]), "the engine is as good as before");
}

#[test]
fn a_fresh_directory_and_a_good_one_open_without_being_set_aside() {
    let dir = tempfile::tempdir().unwrap();
    let (mut engine, aside) = SledEngine::open_or_set_aside(config(dir.path()), |_| Ok(())).unwrap();
    assert_eq!(aside, None);
    engine.write(&batch(&[(b"k", Some(b"v"))])).unwrap();
    engine.flush().unwrap();
    drop(engine);
    let check = |engine: &SledEngine| match engine.get(b"k") {
        Ok(Some(_)) => Ok(()),
        other => Err(format!("{other:?}")),
    };
    let (engine, aside) = SledEngine::open_or_set_aside(config(dir.path()), check).unwrap();
    assert_eq!(aside, None);
    assert_eq!(engine.get(b"k").unwrap().as_deref(), Some(&b"v"[..]));
}

/// Fills a store, lets `damage` loose on its directory, and expects it to be set aside and an empty one made.
fn is_set_aside(damage: impl FnOnce(&Path)) -> SetAside {
    let dir = tempfile::tempdir().unwrap();
    let mut engine = open(dir.path());
    for main in 1..600 {
        let key = RevisionKey { main, sub: 0, tombstone: false }.encode();
        engine.write(&batch(&[(&key, Some(&main.to_le_bytes()))])).unwrap();
    }
    engine.flush().unwrap();
    drop(engine);
    damage(&dir.path().join("state"));
    let (engine, aside) = SledEngine::open_or_set_aside(config(dir.path()), |_| Ok(())).unwrap();
    let aside = aside.expect("a damaged store is set aside");
    assert_eq!(aside.path, dir.path().join("state.bad-1"));
    assert!(aside.path.join("sled-1").is_dir());
    assert_eq!(entries(&engine, b"\0", b"\xff"), vec![]);
    assert!(dir.path().join("state").join("sled-2").is_dir(), "no path of the old store is used again");
    drop(engine);
    drop(open(dir.path()));
    aside
}

fn logs(dir: &Path) -> Vec<PathBuf> {
    let metadata = dir.join("sled-1").join("metadata");
    let names = fs::read_dir(metadata).unwrap().map(|entry| entry.unwrap().path());
    names.filter(|path| path.file_name().unwrap().to_str().unwrap().starts_with("log")).collect()
}

#[test]
fn a_lost_metadata_log_is_noticed() {
    is_set_aside(|dir| logs(dir).iter().for_each(|log| fs::remove_file(log).unwrap()));
}

#[test]
fn a_lost_metadata_snapshot_is_noticed_before_sled_opens() {
    let aside = is_set_aside(|dir| {
        // Opening the store merges the first log into a snapshot.
        drop(open(dir.parent().unwrap()));
        let logs = logs(dir);
        let files = fs::read_dir(dir.join("sled-1/metadata")).unwrap().map(|entry| entry.unwrap().path());
        files.filter(|file| !logs.contains(file)).for_each(|file| fs::remove_file(file).unwrap());
    });
    assert!(aside.reason.contains("a metadata snapshot or log is missing"), "{}", aside.reason);
}

#[test]
fn a_cut_metadata_log_is_noticed() {
    is_set_aside(|dir| {
        for log in logs(dir) {
            let bytes = fs::read(&log).unwrap();
            fs::write(&log, &bytes[..bytes.len() / 2]).unwrap();
        }
    });
}

#[test]
fn an_empty_cookie_is_noticed() {
    is_set_aside(|dir| fs::write(dir.join("sled-1").join("durability_cookie"), b"").unwrap());
}

#[test]
fn flipped_bytes_in_pages_are_noticed() {
    is_set_aside(|dir| {
        for slab in fs::read_dir(dir.join("sled-1").join("slabs")).unwrap() {
            let path = slab.unwrap().path();
            let mut bytes = fs::read(&path).unwrap();
            bytes.iter_mut().for_each(|byte| *byte ^= 1);
            fs::write(&path, bytes).unwrap();
        }
    });
}

#[test]
fn a_missing_manifest_is_noticed() {
    let aside = is_set_aside(|dir| fs::remove_file(dir.join(manifest::MANIFEST)).unwrap());
    assert!(aside.reason.contains("MANIFEST"), "{}", aside.reason);
}

#[test]
fn a_store_older_than_its_manifest_is_noticed() {
    let aside = is_set_aside(|dir| {
        let mut manifest = manifest::read(dir).unwrap();
        manifest.seal.batches += 1;
        manifest::write(dir, &manifest).unwrap();
    });
    assert!(aside.reason.contains("promises"), "{}", aside.reason);
}

#[test]
fn a_check_that_fails_or_panics_or_hangs_sets_the_store_aside() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(dir.path()));
    let aside = |config: SledConfig, check: fn(&SledEngine) -> Result<(), String>| {
        SledEngine::open_or_set_aside(config, check).unwrap().1.unwrap()
    };
    let first = aside(config(dir.path()), |_| Err("behind the log".to_owned()));
    assert_eq!(first, SetAside { reason: "behind the log".to_owned(), path: dir.path().join("state.bad-1") });
    let second = aside(config(dir.path()), |_| panic!("no such state"));
    assert!(second.reason.contains("no such state"), "{}", second.reason);
    let hasty = SledConfig { open_deadline: Duration::from_millis(1), ..config(dir.path()) };
    let third = aside(hasty, |_| {
        thread::sleep(Duration::from_secs(1));
        Ok(())
    });
    assert_eq!(third.path, dir.path().join("state.bad-3"));
}

/// So does sled with some that a power cut has left, and the member said nothing and served nobody until the deadline: five minutes.
#[test]
fn a_store_whose_opening_waits_for_ever_is_set_aside_before_the_deadline() {
    let (dir, (_never, comes)) = (tempfile::tempdir().unwrap(), sync_channel::<()>(0));
    drop(open(dir.path()));
    let waits = move |_: &SledEngine| comes.recv().map_err(|error| error.to_string());
    let patient = SledConfig { open_deadline: Duration::from_secs(120), ..config(dir.path()) };
    let reason = SledEngine::open_or_set_aside(patient, waits).unwrap().1.unwrap().reason;
    // Of the thread that waits for this one.
    let kernel_tells = fs::read_to_string("/proc/self/wchan").is_ok_and(|function| function != "0");
    assert!(reason == STALLED || !kernel_tells, "{reason}");
}

/// It was, after five minutes, however healthy it was.
#[test]
fn a_store_that_takes_long_to_read_is_not_set_aside() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(dir.path()));
    let large = dir.path().join("large");
    fs::write(&large, vec![7; 4 << 20]).unwrap();
    let hasty = SledConfig { open_deadline: Duration::from_millis(500), ..config(dir.path()) };
    let slow = |_: &SledEngine| {
        thread::sleep(Duration::from_secs(1));
        Ok(())
    };
    // All that the process reads counts. sled first waits for the whole machine's disks, and reads nothing meanwhile.
    let is_open = AtomicBool::new(false);
    let opened = thread::scope(|scope| {
        scope.spawn(|| {
            while !is_open.load(Ordering::Relaxed) {
                fs::read(&large).unwrap();
                thread::sleep(Duration::from_millis(10));
            }
        });
        let opened = SledEngine::open_or_set_aside(hasty, slow);
        is_open.store(true, Ordering::Relaxed);
        opened
    });
    assert_eq!(opened.unwrap().1, None);
}

#[test]
fn a_snapshot_without_a_log_survives_two_openings() {
    let dir = tempfile::tempdir().unwrap();
    let mut engine = open(dir.path());
    engine.write(&batch(&[(b"k", Some(b"v"))])).unwrap();
    engine.flush().unwrap();
    drop(engine);
    // One more opening folds the log into the snapshot; the empty log it makes is what the crash took away.
    drop(open(dir.path()));
    logs(&dir.path().join("state")).iter().for_each(|log| fs::remove_file(log).unwrap());
    for _ in 0..3 {
        assert_eq!(open(dir.path()).get(b"k").unwrap().as_deref(), Some(&b"v"[..]));
    }
}

#[test]
fn a_store_held_by_another_is_an_error_and_stays() {
    let dir = tempfile::tempdir().unwrap();
    let _held = open(dir.path());
    // Each try for the lock waits for the machine's disks.
    let patient = SledConfig { open_deadline: Duration::from_secs(3600), ..config(dir.path()) };
    let refused = SledEngine::open_or_set_aside(patient, |_| Ok(()));
    assert!(matches!(refused, Err(Error::Io { .. })));
    assert!(!dir.path().join("state.bad-1").exists());
}

#[test]
fn a_store_that_failed_refuses_everything_and_lets_itself_be_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let mut engine = open(dir.path());
    engine.write(&batch(&[(b"k", Some(b"v"))])).unwrap();
    let panics = AtomicUsize::new(0);
    let broken = engine.scan(b"\0", b"\xff", &mut |_, _| {
        panics.fetch_add(1, Ordering::Relaxed);
        panic!("as sled would")
    });
    assert!(matches!(broken, Err(Error::Panicked { .. })));
    assert_eq!(panics.load(Ordering::Relaxed), 1);
    assert!(matches!(engine.get(b"k"), Err(Error::Failed)));
    assert!(matches!(engine.write(&WriteBatch::default()), Err(Error::Failed)));
    assert!(matches!(engine.flush(), Err(Error::Failed)));
}

/// Its lock is held as long as the process lives; it used to be refused for ever.
#[test]
fn a_store_that_failed_goes_on_with_its_files_while_the_process_lives() {
    let dir = tempfile::tempdir().unwrap();
    let mut engine = open(dir.path());
    for generation in 2..5 {
        let key = meta_key(&format!("{generation}"));
        engine.write(&batch(&[(&key, Some(b"flushed"))])).unwrap();
        engine.flush().unwrap();
        engine.write(&batch(&[(b"k", Some(b"not flushed"))])).unwrap();
        engine.failed.set(true);
        drop(engine);
        engine = SledEngine::reopen_or_set_aside(config(dir.path()), |_| Ok(())).unwrap().0;
        assert_eq!(engine.get(&key).unwrap().as_deref(), Some(&b"flushed"[..]));
        assert_eq!(engine.get(b"k").unwrap(), None);
        assert_eq!(engine.generation, generation);
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "nothing was set aside");
    assert_eq!(fs::read_dir(dir.path().join("state")).unwrap().count(), 2, "one generation and the manifest");
}

/// It left a `checkpoint.bad-1` and an error at the next start.
#[test]
fn a_store_that_was_never_finished_is_begun_anew() {
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().join("state");
    fs::create_dir_all(state.join("sled-1").join("slabs")).unwrap();
    fs::write(state.join(UNFINISHED), b"").unwrap();
    let (mut engine, aside) = SledEngine::open_or_set_aside(config(dir.path()), |_| Ok(())).unwrap();
    assert_eq!(aside, None);
    engine.write(&batch(&[(b"k", Some(b"v"))])).unwrap();
    engine.flush().unwrap();
    drop(engine);
    assert!(!state.join(UNFINISHED).exists());
    assert_eq!(open(dir.path()).get(b"k").unwrap().as_deref(), Some(&b"v"[..]));
}

/// A member that was killed within this process may still be making it.
#[test]
fn who_makes_the_store_is_not_disturbed() {
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().join("state");
    fs::create_dir(&state).unwrap();
    let making = fs::File::create(state.join(UNFINISHED)).unwrap();
    making.lock().unwrap();
    let maker = {
        let state = state.clone();
        thread::spawn(move || {
            for file in 0..50 {
                thread::sleep(Duration::from_millis(2));
                fs::write(state.join(file.to_string()), b"").unwrap();
            }
            drop(making);
        })
    };
    let (_, aside) = SledEngine::open_or_set_aside(config(dir.path()), |_| Ok(())).unwrap();
    maker.join().unwrap();
    assert_eq!(aside, None);
}

#[test]
fn few_stores_set_aside_are_kept_and_none_where_room_is_short() {
    let dir = tempfile::tempdir().unwrap();
    for _ in 0..5 {
        drop(open(dir.path()));
        SledEngine::open_or_set_aside(config(dir.path()), |_| Err("wanted".to_owned())).unwrap().1.unwrap();
    }
    let names = || {
        let mut names: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        names.sort();
        names
    };
    assert_eq!(names(), ["state", "state.bad-3", "state.bad-4", "state.bad-5"]);
    let refused = check_room(&dir.path().join("state"), u64::MAX / 4);
    assert!(matches!(refused, Err(Error::NoRoom { .. })));
    assert_eq!(names(), ["state"]);
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let target = to.join(path.file_name().unwrap());
        if path.is_dir() {
            copy(&path, &target);
        } else {
            fs::copy(&path, &target).unwrap();
        }
    }
}

#[test]
fn a_killed_process_leaves_what_was_flushed_whole_batches_only() {
    let dir = tempfile::tempdir().unwrap();
    let mut engine = open(dir.path());
    let (applied, long) = (meta_key("applied"), vec![9; 3 * PIECE_BYTES]);
    for main in 1..40i64 {
        let key = RevisionKey { main, sub: 0, tombstone: false }.encode();
        engine.write(&batch(&[(&key, Some(&long)), (&applied, Some(&main.to_be_bytes()))])).unwrap();
        if main % 13 == 0 {
            engine.flush().unwrap();
        }
        if main % 10 == 0 {
            let killed = dir.path().join(format!("killed-{main}"));
            copy(&dir.path().join("state"), &killed.join("state"));
            let revived = open(&killed);
            let newest =
                revived.get(&applied).unwrap().map_or(0, |newest| i64::from_be_bytes(newest.try_into().unwrap()));
            assert!(newest >= main / 13 * 13 && newest <= main, "at {main} the copy is at {newest}");
            assert_eq!(entries(&revived, REVISIONS_START, REVISIONS_END).len() as i64, newest);
        }
    }
}

/// Writes a file with the values of some revisions, and has the engine name its parts.
fn put_in_file(engine: &mut SledEngine, mains: std::ops::Range<i64>) {
    let (file, path) = engine.begin_file(0).unwrap().unwrap();
    let (mut bytes, mut batch) = (Vec::new(), WriteBatch::default());
    for main in mains {
        let (key, value) = long_value(main);
        let stored = Stored { file, at: bytes.len() as u32, bytes: value.len() as u32, crc: crc32fast::hash(&value) };
        batch.put_stored(&key, stored);
        bytes.extend_from_slice(&value);
    }
    fs::write(path, bytes).unwrap();
    engine.write(&batch).unwrap();
}

fn long_value(main: i64) -> (Vec<u8>, Vec<u8>) {
    // Begins as an entry does that names a part of a file.
    let value = [&[STORED][..], &main.to_le_bytes().repeat(200)].concat();
    (RevisionKey { main, sub: 0, tombstone: false }.encode().to_vec(), value)
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let values = dir.join("state").join("sled-1").join(blob_refs::VALUES_DIR);
    fs::read_dir(values).unwrap().map(|entry| entry.unwrap().path()).collect()
}

#[test]
fn values_in_files_are_read_as_others_and_their_files_go_when_they_are_garbage() {
    let dir = tempfile::tempdir().unwrap();
    let mut engine = open(dir.path());
    put_in_file(&mut engine, 1..20);
    put_in_file(&mut engine, 20..30);
    engine.flush().unwrap();
    // Nothing names this one, for its process was killed.
    let (_, left) = engine.begin_file(0).unwrap().unwrap();
    fs::write(&left, b"left").unwrap();
    let mut expected: Vec<_> = (1..30).map(long_value).collect();
    for _ in 0..2 {
        assert_eq!(entries(&engine, REVISIONS_START, REVISIONS_END), expected);
        assert_eq!(engine.get(&expected[7].0).unwrap().as_ref(), Some(&expected[7].1));
        drop(engine);
        engine = open(dir.path());
    }
    assert!(!left.exists());
    assert_eq!(files(dir.path()).len(), 2);

    let gone: Vec<_> = expected.drain(3..20).collect();
    engine.write(&batch(&gone.iter().map(|(key, _)| (&key[..], None)).collect::<Vec<_>>())).unwrap();
    engine.flush().unwrap();
    assert_eq!(files(dir.path()).len(), 2, "parts of both are named");
    engine.tidy().unwrap();
    assert_eq!(files(dir.path()).len(), 1, "one was mostly garbage");
    assert_eq!(entries(&engine, REVISIONS_START, REVISIONS_END), expected);
    drop(engine);
    let mut engine = open(dir.path());
    assert_eq!(entries(&engine, REVISIONS_START, REVISIONS_END), expected);
    engine.write(&batch(&expected.iter().map(|(key, _)| (&key[..], None)).collect::<Vec<_>>())).unwrap();
    engine.flush().unwrap();
    assert_eq!(files(dir.path()).len(), 0);
    put_in_file(&mut engine, 1..3);
    assert_eq!(entries(&engine, REVISIONS_START, REVISIONS_END), (1..3).map(long_value).collect::<Vec<_>>());
}

#[test]
fn a_file_of_values_that_is_damaged_or_gone_is_noticed() {
    let damages: [fn(&Path); 2] = [
        |file| {
            let mut bytes = fs::read(file).unwrap();
            bytes[5000] ^= 1;
            fs::write(file, bytes).unwrap();
        },
        |file| fs::remove_file(file).unwrap(),
    ];
    for damage in damages {
        let dir = tempfile::tempdir().unwrap();
        let mut engine = open(dir.path());
        put_in_file(&mut engine, 1..20);
        engine.flush().unwrap();
        drop(engine);
        damage(&files(dir.path())[0]);
        let (engine, aside) = SledEngine::open_or_set_aside(config(dir.path()), |_| Ok(())).unwrap();
        assert!(aside.is_some());
        assert_eq!(entries(&engine, b"\0", b"\xff"), vec![]);
    }
}
