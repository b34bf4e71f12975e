//! Tests that the sled backend matches the in-memory backend, and that a corrupt backend is
//! quarantined.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::sync_channel;
use std::{fs, thread};

use proptest::prelude::*;

use super::cache::{SCAN_CACHE_BYTES_MAX, SMALL_ENTRIES_MAX, scaled_cache_limit};
use super::legacy::{BLOB_DIR, CHUNK_BYTES};
use super::open::{HANG_REASON, UNFINISHED};
use super::write::Change;
use super::*;
use crate::base::memory_budget;
use crate::storage::backend::memory::MemoryBackend;
use crate::storage::backend::{META_END, META_START, RESERVED, REVISIONS_END, REVISIONS_START, RevisionKey, meta_key};

fn config(dir: &Path) -> SledConfig {
    SledConfig { cipher: None, dir: dir.join("state"), cache_bytes: 1 << 20, open_timeout: Duration::from_secs(60) }
}

fn open(dir: &Path) -> SledBackend {
    SledBackend::open(config(dir)).unwrap()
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

fn entries(backend: &dyn Backend, from: &[u8], to: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut entries = Vec::new();
    let mut collect = |key: &[u8], value: &[u8]| {
        entries.push((key.to_vec(), value.to_vec()));
        Ok(ControlFlow::Continue(()))
    };
    backend.scan(from, to, &mut collect).unwrap();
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
        1 => (0usize..3 * CHUNK_BYTES, any::<u8>()).prop_map(|(len, byte)| vec![byte; len]),
        1 => Just(vec![7; CHUNK_BYTES]),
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
    fn sled_matches_memory_backend(plan in proptest::collection::vec(step(), 1..30)) {
        let dir = tempfile::tempdir().unwrap();
        let mut model = MemoryBackend::default();
        let mut backend = open(dir.path());
        for step in plan {
            match step {
                Step::Write(changes) => {
                    let changes: Vec<_> = changes.iter().map(|(key, value)| (&key[..], value.as_deref())).collect();
                    model.write(&batch(&changes)).unwrap();
                    backend.write(&batch(&changes)).unwrap();
                }
                Step::Flush => backend.flush().unwrap(),
                Step::Reopen => {
                    backend.flush().unwrap();
                    drop(backend);
                    backend = open(dir.path());
                }
                Step::ReopenInPlace => {
                    let due = backend.cached_bytes.get() > 0;
                    prop_assert_eq!(backend.reopen_if_over(0).unwrap(), due);
                }
                Step::Get(key) => prop_assert_eq!(backend.get(&key).unwrap(), model.get(&key).unwrap()),
                Step::Scan(from, to) => prop_assert_eq!(entries(&backend, &from, &to), entries(&model, &from, &to)),
            }
        }
        backend.flush().unwrap();
        drop(backend);
        // Verification reuses the check's scan and must still arrive at the right checksum.
        let check = |backend: &SledBackend| {
            drop(entries(backend, REVISIONS_START, REVISIONS_END));
            Ok(())
        };
        let (backend, quarantined) = SledBackend::open_or_quarantine(config(dir.path()), check).unwrap();
        prop_assert_eq!(quarantined, None);
        drop(backend);
        let backend = open(dir.path());
        prop_assert_eq!(entries(&backend, b"\0", b"\xff\xff\xff\xff"), entries(&model, b"\0", b"\xff\xff\xff\xff"));
    }
}

/// A start must not load the entire index into memory.
#[test]
fn verification_and_scans_bound_memory() {
    let dir = tempfile::tempdir().unwrap();
    let (mut backend, mut writes) = (open(dir.path()), WriteBatch::default());
    for main in 1..=160 {
        writes.put(
            &RevisionKey { main, sub: 0, tombstone: false }.encode(),
            &vec![7; SCAN_CACHE_BYTES_MAX.get() as usize / 64],
        );
    }
    backend.write(&writes).unwrap();
    backend.flush().unwrap();
    let checksum = backend.checksum;
    drop(backend);
    let backend = open(dir.path());
    assert_eq!(backend.checksum, checksum);
    let mut revisions = Vec::new();
    let mut visit = |key: &[u8], _: &[u8]| {
        assert!(backend.cached_bytes() <= 2 * SCAN_CACHE_BYTES_MAX.get());
        revisions.push(RevisionKey::decode(key).unwrap().main);
        Ok(ControlFlow::Continue(()))
    };
    backend.scan(REVISIONS_START, REVISIONS_END, &mut visit).unwrap();
    assert!(revisions.into_iter().eq(1..=160));
}

/// A reopen takes time proportional to the database size, so a fixed cache limit would make
/// verification quadratic.
#[test]
fn reopen_count_does_not_grow_with_database_size() {
    let reopen_counts = [1, 4].map(|scale| {
        let dir = tempfile::tempdir().unwrap();
        let (mut backend, mut writes) = (open(dir.path()), WriteBatch::default());
        for main in 1..=(scale * SMALL_ENTRIES_MAX.get()).cast_signed() {
            writes.put(&RevisionKey { main, sub: 0, tombstone: false }.encode(), &[7; 100]);
        }
        backend.write(&writes).unwrap();
        let cached = backend.cached_bytes();
        assert_eq!(backend.reopen_if_over(cached / 2).unwrap(), scale == 1, "the cache limit also scales for writes");
        backend.flush().unwrap();
        drop(backend);
        open(dir.path()).reopen_count.get()
    });
    assert_eq!(reopen_counts, [2, 2]);
}

#[test]
fn scaled_cache_limit_stays_within_memory_budget() {
    assert!(scaled_cache_limit(1 << 20, u64::MAX) <= memory_budget::LARGE_INDEX_BACKEND.for_limit(u64::MAX));
    assert_eq!(scaled_cache_limit(u64::MAX, u64::MAX), u64::MAX);
}

/// Otherwise, a short scan would load every later entry into memory.
#[test]
fn scan_reads_no_leaves_past_its_end() {
    let dir = tempfile::tempdir().unwrap();
    let key = |main| RevisionKey { main, sub: 0, tombstone: false }.encode();
    let (mut backend, mut writes) = (open(dir.path()), WriteBatch::default());
    (1..=20 * FANOUT as i64).for_each(|main| writes.put(&key(main), b"record"));
    backend.write(&writes).unwrap();
    assert!(backend.reopen_if_over(0).unwrap());
    let leaves_read = || backend.db.borrow().as_ref().unwrap().stats().cache.cache_misses;
    let before = leaves_read();
    assert_eq!(entries(&backend, &key(300), &key(310)).len(), 10);
    assert!((1..=2).contains(&(leaves_read() - before)), "{} leaves", leaves_read() - before);
}

#[test]
fn meta_and_revision_ranges_are_disjoint() {
    let dir = tempfile::tempdir().unwrap();
    let mut backend = open(dir.path());
    let revision = RevisionKey { main: 2, sub: 0, tombstone: false }.encode();
    backend.write(&batch(&[(&meta_key("applied"), Some(b"9")), (&revision, Some(b"record"))])).unwrap();
    assert_eq!(entries(&backend, META_START, META_END), vec![(meta_key("applied"), b"9".to_vec())]);
    assert_eq!(entries(&backend, REVISIONS_START, REVISIONS_END), vec![(revision.to_vec(), b"record".to_vec())]);
}

#[test]
fn scan_stops_on_break_and_returns_visitor_error() {
    let dir = tempfile::tempdir().unwrap();
    let mut backend = open(dir.path());
    backend.write(&batch(&[(b"a", Some(b"1")), (b"b", Some(b"2"))])).unwrap();
    let mut seen = 0;
    let mut once = |_: &[u8], _: &[u8]| {
        seen += 1;
        Ok(ControlFlow::Break(()))
    };
    backend.scan(b"a", b"z", &mut once).unwrap();
    assert_eq!(seen, 1);
    let result = backend.scan(b"a", b"z", &mut |_, _| Err(Error::Visitor("enough".into())));
    assert!(matches!(result, Err(Error::Visitor(_))));
    assert_eq!(backend.get(b"b").unwrap().as_deref(), Some(&b"2"[..]), "the backend is still usable");
}

#[test]
fn new_and_intact_backends_are_not_quarantined() {
    let dir = tempfile::tempdir().unwrap();
    let (mut backend, quarantined) = SledBackend::open_or_quarantine(config(dir.path()), |_| Ok(())).unwrap();
    assert_eq!(quarantined, None);
    backend.write(&batch(&[(b"k", Some(b"v"))])).unwrap();
    backend.flush().unwrap();
    drop(backend);
    let check = |backend: &SledBackend| match backend.get(b"k") {
        Ok(Some(_)) => Ok(()),
        other => Err(format!("{other:?}")),
    };
    let (backend, quarantined) = SledBackend::open_or_quarantine(config(dir.path()), check).unwrap();
    assert_eq!(quarantined, None);
    assert_eq!(backend.get(b"k").unwrap().as_deref(), Some(&b"v"[..]));
}

/// Fills a backend, applies `corrupt` to its directory, and asserts that it is quarantined and
/// replaced by an empty backend.
fn assert_quarantined(corrupt: impl FnOnce(&Path)) -> Quarantine {
    let dir = tempfile::tempdir().unwrap();
    let mut backend = open(dir.path());
    for main in 1..600 {
        let key = RevisionKey { main, sub: 0, tombstone: false }.encode();
        backend.write(&batch(&[(&key, Some(&main.to_le_bytes()))])).unwrap();
    }
    backend.flush().unwrap();
    drop(backend);
    corrupt(&dir.path().join("state"));
    let (backend, quarantined) = SledBackend::open_or_quarantine(config(dir.path()), |_| Ok(())).unwrap();
    let quarantined = quarantined.expect("a corrupt backend is quarantined");
    assert_eq!(quarantined.path, dir.path().join("state.bad-1"));
    assert!(quarantined.path.join("sled-1").is_dir());
    assert_eq!(entries(&backend, b"\0", b"\xff"), vec![]);
    assert!(dir.path().join("state").join("sled-2").is_dir(), "the replacement uses a new generation");
    drop(backend);
    drop(open(dir.path()));
    quarantined
}

fn metadata_logs(dir: &Path) -> Vec<PathBuf> {
    let metadata = dir.join("sled-1").join("metadata");
    let names = fs::read_dir(metadata).unwrap().map(|entry| entry.unwrap().path());
    names.filter(|path| path.file_name().unwrap().to_str().unwrap().starts_with("log")).collect()
}

#[test]
fn missing_metadata_log_is_detected() {
    assert_quarantined(|dir| metadata_logs(dir).iter().for_each(|log| fs::remove_file(log).unwrap()));
}

#[test]
fn missing_metadata_snapshot_is_detected_before_sled_opens() {
    let quarantined = assert_quarantined(|dir| {
        // Opening sled merges the first log into a snapshot.
        drop(open(dir.parent().unwrap()));
        let logs = metadata_logs(dir);
        let files = fs::read_dir(dir.join("sled-1/metadata")).unwrap().map(|entry| entry.unwrap().path());
        files.filter(|file| !logs.contains(file)).for_each(|file| fs::remove_file(file).unwrap());
    });
    assert!(quarantined.reason.contains("a metadata snapshot or log is missing"), "{}", quarantined.reason);
}

#[test]
fn truncated_metadata_log_is_detected() {
    assert_quarantined(|dir| {
        for log in metadata_logs(dir) {
            let bytes = fs::read(&log).unwrap();
            fs::write(&log, &bytes[..bytes.len() / 2]).unwrap();
        }
    });
}

#[test]
fn empty_durability_cookie_is_detected() {
    assert_quarantined(|dir| fs::write(dir.join("sled-1").join("durability_cookie"), b"").unwrap());
}

#[test]
fn corrupt_pages_are_detected() {
    assert_quarantined(|dir| {
        for slab in fs::read_dir(dir.join("sled-1").join("slabs")).unwrap() {
            let path = slab.unwrap().path();
            let mut bytes = fs::read(&path).unwrap();
            bytes.iter_mut().for_each(|byte| *byte ^= 1);
            fs::write(&path, bytes).unwrap();
        }
    });
}

#[test]
fn missing_manifest_is_detected() {
    let quarantined = assert_quarantined(|dir| fs::remove_file(dir.join(manifest::MANIFEST)).unwrap());
    assert!(quarantined.reason.contains("MANIFEST"), "{}", quarantined.reason);
}

#[test]
fn backend_older_than_manifest_is_detected() {
    let quarantined = assert_quarantined(|dir| {
        let mut manifest = manifest::read(dir).unwrap();
        manifest.checksum.batches += 1;
        manifest::write(dir, &manifest).unwrap();
    });
    assert!(quarantined.reason.contains("the manifest requires"), "{}", quarantined.reason);
}

#[test]
fn check_failure_panic_or_timeout_quarantines_backend() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(dir.path()));
    let quarantined = |config: SledConfig, check: fn(&SledBackend) -> Result<(), String>| {
        SledBackend::open_or_quarantine(config, check).unwrap().1.unwrap()
    };
    let first = quarantined(config(dir.path()), |_| Err("behind the log".to_owned()));
    assert_eq!(first, Quarantine { reason: "behind the log".to_owned(), path: dir.path().join("state.bad-1") });
    let second = quarantined(config(dir.path()), |_| panic!("no such state"));
    assert!(second.reason.contains("no such state"), "{}", second.reason);
    let short_timeout = SledConfig { open_timeout: Duration::from_millis(1), ..config(dir.path()) };
    let third = quarantined(short_timeout, |_| {
        thread::sleep(Duration::from_secs(1));
        Ok(())
    });
    assert_eq!(third.path, dir.path().join("state.bad-3"));
}

/// sled can hang on files left by a power failure. Without hang detection, the member would be
/// silently unavailable for the five-minute timeout.
#[test]
fn hung_open_is_quarantined_before_timeout() {
    let (dir, (_sender, receiver)) = (tempfile::tempdir().unwrap(), sync_channel::<()>(0));
    drop(open(dir.path()));
    let hang = move |_: &SledBackend| receiver.recv().map_err(|error| error.to_string());
    // The portable fallback has only the timeout.
    let open_timeout = Duration::from_secs(if crate::base::os::is_linux() { 120 } else { 1 });
    let long_timeout = SledConfig { open_timeout, ..config(dir.path()) };
    let reason = SledBackend::open_or_quarantine(long_timeout, hang).unwrap().1.unwrap().reason;
    // This reads the `wchan` of the main thread, which is blocked waiting for the test.
    let has_wchan =
        crate::base::os::is_linux() && fs::read_to_string("/proc/self/wchan").is_ok_and(|function| function != "0");
    assert!(reason == HANG_REASON || !has_wchan, "{reason}");
}

/// A healthy backend must outlast the open timeout for as long as reads make progress.
#[test]
fn slow_open_with_read_progress_is_not_quarantined() {
    // The portable fallback cannot observe reads, so its timeout is fixed.
    if !crate::base::os::is_linux() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    drop(open(dir.path()));
    let large = dir.path().join("large");
    fs::write(&large, vec![7; 4 << 20]).unwrap();
    let short_timeout = SledConfig { open_timeout: Duration::from_millis(500), ..config(dir.path()) };
    let slow = |_: &SledBackend| {
        thread::sleep(Duration::from_secs(1));
        Ok(())
    };
    // Any read by the process counts as progress. Read from a second thread, because sled reads
    // nothing while it waits for its initial `sync`.
    let is_open = AtomicBool::new(false);
    let opened = thread::scope(|scope| {
        scope.spawn(|| {
            while !is_open.load(Ordering::Relaxed) {
                fs::read(&large).unwrap();
                thread::sleep(Duration::from_millis(10));
            }
        });
        let opened = SledBackend::open_or_quarantine(short_timeout, slow);
        is_open.store(true, Ordering::Relaxed);
        opened
    });
    assert_eq!(opened.unwrap().1, None);
}

#[test]
fn metadata_snapshot_without_log_survives_reopening() {
    let dir = tempfile::tempdir().unwrap();
    let mut backend = open(dir.path());
    backend.write(&batch(&[(b"k", Some(b"v"))])).unwrap();
    backend.flush().unwrap();
    drop(backend);
    // Another open merges the log into the snapshot and creates an empty log. Deleting that log
    // simulates the crash.
    drop(open(dir.path()));
    metadata_logs(&dir.path().join("state")).iter().for_each(|log| fs::remove_file(log).unwrap());
    for _ in 0..3 {
        assert_eq!(open(dir.path()).get(b"k").unwrap().as_deref(), Some(&b"v"[..]));
    }
}

#[test]
fn locked_backend_fails_without_quarantine() {
    let dir = tempfile::tempdir().unwrap();
    let _held = open(dir.path());
    // Each lock attempt waits for a machine-wide `sync`.
    let long_timeout = SledConfig { open_timeout: Duration::from_secs(3600), ..config(dir.path()) };
    let result = SledBackend::open_or_quarantine(long_timeout, |_| Ok(()));
    assert!(matches!(result, Err(Error::Io { .. })));
    assert!(!dir.path().join("state.bad-1").exists());
}

#[test]
fn poisoned_backend_rejects_calls_and_can_be_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let mut backend = open(dir.path());
    backend.write(&batch(&[(b"k", Some(b"v"))])).unwrap();
    let panics = AtomicUsize::new(0);
    let broken = backend.scan(b"\0", b"\xff", &mut |_, _| {
        panics.fetch_add(1, Ordering::Relaxed);
        panic!("simulated sled panic")
    });
    assert!(matches!(broken, Err(Error::Panicked { .. })));
    assert_eq!(panics.load(Ordering::Relaxed), 1);
    assert!(matches!(backend.get(b"k"), Err(Error::Failed)));
    assert!(matches!(backend.write(&WriteBatch::default()), Err(Error::Failed)));
    assert!(matches!(backend.flush(), Err(Error::Failed)));
}

/// A poisoned instance holds its lock until the process exits, which must not prevent reopening.
#[test]
fn poisoned_backend_reopens_as_next_generation() {
    let dir = tempfile::tempdir().unwrap();
    let mut backend = open(dir.path());
    for generation in 2..5 {
        let key = meta_key(&format!("{generation}"));
        backend.write(&batch(&[(&key, Some(b"flushed"))])).unwrap();
        backend.flush().unwrap();
        backend.write(&batch(&[(b"k", Some(b"not flushed"))])).unwrap();
        backend.poisoned.set(true);
        drop(backend);
        backend = SledBackend::reopen_or_quarantine(config(dir.path()), |_| Ok(())).unwrap().0;
        assert_eq!(backend.get(&key).unwrap().as_deref(), Some(&b"flushed"[..]));
        assert_eq!(backend.get(b"k").unwrap(), None);
        assert_eq!(backend.generation, generation);
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "nothing was quarantined");
    assert_eq!(fs::read_dir(dir.path().join("state")).unwrap().count(), 2, "one generation and the manifest");
}

/// An interrupted creation is not corruption, so it must not leave a quarantined directory or log
/// an error.
#[test]
fn interrupted_creation_is_restarted() {
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().join("state");
    fs::create_dir_all(state.join("sled-1").join("slabs")).unwrap();
    fs::write(state.join(UNFINISHED), b"").unwrap();
    let (mut backend, quarantined) = SledBackend::open_or_quarantine(config(dir.path()), |_| Ok(())).unwrap();
    assert_eq!(quarantined, None);
    backend.write(&batch(&[(b"k", Some(b"v"))])).unwrap();
    backend.flush().unwrap();
    drop(backend);
    assert!(!state.join(UNFINISHED).exists());
    assert_eq!(open(dir.path()).get(b"k").unwrap().as_deref(), Some(&b"v"[..]));
}

/// A member that was killed in-process may still be creating the backend.
#[test]
fn open_waits_for_concurrent_creation() {
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().join("state");
    fs::create_dir(&state).unwrap();
    let creation_lock = fs::File::create(state.join(UNFINISHED)).unwrap();
    creation_lock.lock().unwrap();
    let creator = {
        let state = state.clone();
        thread::spawn(move || {
            for file in 0..50 {
                thread::sleep(Duration::from_millis(2));
                fs::write(state.join(file.to_string()), b"").unwrap();
            }
            drop(creation_lock);
        })
    };
    let (_, quarantined) = SledBackend::open_or_quarantine(config(dir.path()), |_| Ok(())).unwrap();
    creator.join().unwrap();
    assert_eq!(quarantined, None);
}

#[test]
fn quarantine_is_bounded_and_cleared_when_disk_is_full() {
    let dir = tempfile::tempdir().unwrap();
    for _ in 0..5 {
        drop(open(dir.path()));
        SledBackend::open_or_quarantine(config(dir.path()), |_| Err("wanted".to_owned())).unwrap().1.unwrap();
    }
    let names = || {
        let mut names: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        names.sort();
        names
    };
    assert_eq!(names(), ["state", "state.bad-3", "state.bad-4", "state.bad-5"]);
    let result = check_free_space(&dir.path().join("state"), u64::MAX / 4);
    assert!(matches!(result, Err(Error::NoRoom { .. })));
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
fn kill_preserves_flushed_batches_atomically() {
    let dir = tempfile::tempdir().unwrap();
    let mut backend = open(dir.path());
    let (applied, long) = (meta_key("applied"), vec![9; 3 * CHUNK_BYTES]);
    for main in 1..40i64 {
        let key = RevisionKey { main, sub: 0, tombstone: false }.encode();
        backend.write(&batch(&[(&key, Some(&long)), (&applied, Some(&main.to_be_bytes()))])).unwrap();
        if main % 13 == 0 {
            backend.flush().unwrap();
        }
        if main % 10 == 0 {
            let killed = dir.path().join(format!("killed-{main}"));
            copy(&dir.path().join("state"), &killed.join("state"));
            let recovered = open(&killed);
            let newest =
                recovered.get(&applied).unwrap().map_or(0, |newest| i64::from_be_bytes(newest.try_into().unwrap()));
            assert!(newest >= main / 13 * 13 && newest <= main, "at {main} the copy is at {newest}");
            assert_eq!(entries(&recovered, REVISIONS_START, REVISIONS_END).len() as i64, newest);
        }
    }
}

/// Adds a raw sled entry under a new key.
fn put_raw(backend: &mut SledBackend, key: Vec<u8>, entry: Vec<u8>) {
    backend.apply([(key, Change { old: None, new: Some(entry) })].into()).unwrap();
}

/// Stores the values of revisions `mains` in a blob file, as earlier releases did.
fn put_blob_file(backend: &mut SledBackend, mains: std::ops::Range<i64>) {
    let (file, dir, mut bytes) = (mains.start as u32, backend.sled_dir().join(BLOB_DIR), Vec::new());
    for (key, value) in mains.map(long_value) {
        let numbers = [file, bytes.len() as u32, value.len() as u32, crc32fast::hash(&value)];
        put_raw(backend, key, [&[2][..], numbers.map(u32::to_le_bytes).as_flattened()].concat());
        bytes.extend_from_slice(&value);
    }
    fs::create_dir_all(&dir).unwrap();
    fs::write(dir.join(file.to_string()), bytes).unwrap();
}

fn long_value(main: i64) -> (Vec<u8>, Vec<u8>) {
    // Start with the blob tag, to check that the value is not mistaken for a reference.
    let value = [&[2][..], &main.to_le_bytes().repeat(200)].concat();
    (RevisionKey { main, sub: 0, tombstone: false }.encode().to_vec(), value)
}

fn blob_files(dir: &Path) -> Vec<PathBuf> {
    let values = dir.join("state").join("sled-1").join(BLOB_DIR);
    fs::read_dir(values).unwrap().map(|entry| entry.unwrap().path()).collect()
}

#[test]
fn blob_and_chunked_values_of_earlier_releases_are_readable() {
    let dir = tempfile::tempdir().unwrap();
    let mut backend = open(dir.path());
    put_blob_file(&mut backend, 1..20);
    put_blob_file(&mut backend, 20..30);
    // The last chunk has the tag and the length of a blob reference.
    let (key, value) = (long_value(30).0, vec![2_u8; 2 * CHUNK_BYTES + 17]);
    put_raw(&mut backend, key.clone(), [&[1][..], &(value.len() as u64).to_le_bytes()].concat());
    for (chunk, number) in value.chunks(CHUNK_BYTES).zip(0_u32..) {
        put_raw(&mut backend, [&RESERVED[..], b"c", &key, &number.to_be_bytes()].concat(), chunk.to_vec());
    }
    backend.flush().unwrap();
    drop(backend);
    let backend = open(dir.path());
    let expected: Vec<_> = (1..30).map(long_value).chain([(key, value)]).collect();
    assert_eq!(entries(&backend, REVISIONS_START, REVISIONS_END), expected);
    for (key, value) in expected {
        assert_eq!(backend.get(&key).unwrap(), Some(value));
    }
}

#[test]
fn corrupt_or_missing_blob_file_is_detected() {
    let corruptions: [fn(&Path); 2] = [
        |file| {
            let mut bytes = fs::read(file).unwrap();
            bytes[5000] ^= 1;
            fs::write(file, bytes).unwrap();
        },
        |file| fs::remove_file(file).unwrap(),
    ];
    for corrupt in corruptions {
        let dir = tempfile::tempdir().unwrap();
        let mut backend = open(dir.path());
        put_blob_file(&mut backend, 1..20);
        backend.flush().unwrap();
        drop(backend);
        corrupt(&blob_files(dir.path())[0]);
        let (backend, quarantined) = SledBackend::open_or_quarantine(config(dir.path()), |_| Ok(())).unwrap();
        assert!(quarantined.is_some());
        assert_eq!(entries(&backend, b"\0", b"\xff"), vec![]);
    }
}

#[test]
fn named_pipe_among_sleds_files_quarantines_the_backend() {
    let dir = tempfile::tempdir().unwrap();
    let pipe = open(dir.path()).sled_dir().join("durability_cookie");
    std::fs::remove_file(&pipe).unwrap();
    assert!(std::process::Command::new("mkfifo").arg(pipe).status().unwrap().success());
    let (_, quarantine) = SledBackend::open_or_quarantine(config(dir.path()), |_| Ok(())).unwrap();
    assert!(quarantine.unwrap().reason.contains("named pipe"));
}
