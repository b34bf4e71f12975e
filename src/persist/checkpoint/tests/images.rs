//! Tests for index images, and for the backend after a start from an image.

use std::ops::RangeInclusive;
use std::path::Path;

use bytes::Bytes;

use super::*;
use crate::persist::index_image::{self, IndexImage, VerifyMode};
use crate::storage::fs::{Disk, Faults};
use crate::storage::wal::{LogEntry, WalOptions};

/// The index at which the image is written. `LAST` is the last index.
const IMAGE_INDEX: u64 = 40;
const LAST: u64 = 121;

/// A member whose blob store and backend outlive its process.
struct Member {
    inner: Arc<Inner>,
    writer: Writer,
    wal: Arc<Wal>,
    files: SimDisk,
    backend: Arc<Mutex<MemoryBackend>>,
}

fn wal(last: u64, term: u64) -> Arc<Wal> {
    let (disk, dir) = (SimDisk::new(), Path::new("/log"));
    disk.create_dir_all(dir).unwrap();
    let wal = Wal::open(Arc::new(disk), dir, WalOptions::in_memory(Clock::system())).unwrap().0;
    let entry = |index| LogEntry { index, term, kind: 0, payload: Bytes::new() };
    wal.append((0..=last).map(entry).collect(), Box::new(drop));
    Arc::new(wal)
}

fn blob_store(files: &SimDisk) -> BlobStore {
    BlobStore::open(Arc::new(files.clone()), "/records".into()).unwrap()
}

impl Member {
    fn new() -> Self {
        Self::start(SimDisk::new(), Arc::default(), wal(LAST, 1))
    }

    /// Starts from the image, if there is one.
    fn start(files: SimDisk, backend: Arc<Mutex<MemoryBackend>>, wal: Arc<Wal>) -> Self {
        let blob_store = Arc::new(blob_store(&files));
        let image =
            index_image::read(&blob_store, VerifyMode::All).unwrap().inspect(|image| image.adopt(&blob_store).unwrap());
        blob_store.sweep().unwrap();
        let (loaded, origin) = image.map(|IndexImage { loaded, origin, .. }| (loaded, origin)).unzip();
        let (store, applied) = loaded.map(|loaded| (loaded.store, loaded.applied_state)).unzip();
        let disk = backend.clone();
        let reopen: BackendOpener = Box::new(move |_| {
            Ok(Box::new(FaultyBackend { disk: disk.clone(), calls_left: usize::MAX, is_full: false }))
        });
        let durable = origin.as_ref().map(|origin| origin.backend_state.durable).unwrap_or_default();
        let Checkpoint(inner) =
            Checkpoint::new(None, reopen, Some(blob_store), durable, Clock::system(), Box::new(|_| ()))
                .with_images(&wal, origin);
        let writer =
            inner.take_writer(live_state(store.unwrap_or_else(Store::new), applied.unwrap_or_default())).unwrap();
        Self { inner, writer, wal, files, backend }
    }

    /// Creates a member that is large enough for periodic images and has one at index 10.
    fn large() -> Self {
        let mut member = Self::new();
        (0..24).for_each(|number| put(member.store(), &format!("long-{number}"), LARGE_VALUE_BYTES));
        member.set_applied(10);
        member.commit();
        member.writer.poll_image(&member.inner);
        member.writer.poll_image(&member.inner);
        assert_eq!(member.image_index(), Some(10), "an idle member writes one");
        member
    }

    /// Kills the member and restarts it with `wal`.
    fn restart(self, wal: Arc<Wal>) -> Self {
        drop(self.writer);
        Self::start(self.files, self.backend, wal)
    }

    fn store(&self) -> &Store {
        &self.writer.live.store
    }

    fn set_applied(&self, index: u64) {
        *self.writer.live.applied_state.lock() = applied_state(index);
    }

    /// Applies entries: 40 keys are put, put again and mostly deleted, and the last entry compacts.
    fn apply(&self, entries: RangeInclusive<u64>, value_bytes: usize) {
        for index in entries {
            let key = format!("key-{}", index % 40);
            match index {
                ..=80 => put(self.store(), &key, value_bytes),
                LAST => compact(self.store(), self.store().revision()),
                _ if index % 4 == 0 => put(self.store(), &key, value_bytes),
                _ => delete(self.store(), &key),
            }
            self.set_applied(index);
        }
    }

    fn commit(&mut self) {
        self.writer.commit(&self.inner).unwrap();
    }

    fn write_image(&mut self) {
        assert!(self.writer.write_shutdown_image(&self.inner));
    }

    /// Returns the index of the image on disk, after verifying it.
    fn image_index(&self) -> Option<u64> {
        index_image::read(&blob_store(&self.files), VerifyMode::All).unwrap().map(|image| image.origin.position.index)
    }

    fn is_checkpointed(&self, index: u64) -> bool {
        backend_matches(&self.backend, &copy(self.store()), index)
    }

    /// Deletes the first `keys` large values and compacts them away.
    fn make_garbage(&mut self, keys: usize) {
        (0..keys).for_each(|number| delete(self.store(), &format!("long-{number}")));
        put(self.store(), "short", 1);
        compact(self.store(), self.store().revision());
        self.set_applied(20);
        self.commit();
    }

    fn retained_bytes(&self) -> u64 {
        self.writer.blob_store.as_ref().unwrap().retained_bytes()
    }
}

/// Returns a member that was killed at the last entry and restarted from an image that predates the
/// compaction.
fn restarted_member(wal: Arc<Wal>) -> Member {
    let mut first = Member::new();
    first.apply(1..=IMAGE_INDEX, 200);
    first.commit();
    first.write_image();
    first.apply(IMAGE_INDEX + 1..=LAST, 200);
    first.commit();
    assert!(first.is_checkpointed(LAST));
    let next = first.restart(wal);
    assert_eq!(next.writer.live.applied_index(), IMAGE_INDEX, "the image has outlived the compaction");
    next
}

/// Rewriting the revisions would resurrect a put without its deletion.
#[test]
fn backend_ahead_of_the_image_is_resumed_and_survives_any_crash() {
    for calls in 0.. {
        let mut member = restarted_member(wal(LAST, 1));
        member.apply(IMAGE_INDEX + 1..=LAST, 200);
        member.writer.open(&member.inner).unwrap();
        assert!(!member.writer.needs_rebuild);
        member.writer.backend =
            Some(Box::new(FaultyBackend { disk: member.backend.clone(), calls_left: calls, is_full: false }));
        let is_done = member.writer.commit(&member.inner).is_ok();
        assert!(member.is_checkpointed(LAST), "after {calls} calls");
        if is_done {
            assert_eq!(member.writer.ahead_max, None);
            break;
        }
    }
}

#[test]
fn backend_ahead_of_the_state_is_rebuilt() {
    let mut member = restarted_member(wal(LAST, 1));
    member.apply(IMAGE_INDEX + 1..=60, 200);
    member.commit();
    assert!(member.is_checkpointed(60));
}

#[test]
fn backend_with_entries_from_another_wal_is_rebuilt() {
    for (last, term) in [(60, 1), (LAST, 2)] {
        let mut member = restarted_member(wal(last, term));
        member.apply(IMAGE_INDEX + 1..=60, 200);
        member.apply(61..=LAST, 7);
        assert_eq!(member.writer.backend_state(&member.inner, true).ahead_max, Some(last));
        member.commit();
        assert!(member.is_checkpointed(LAST), "the WAL ends at {last}, in term {term}");
    }
}

/// The copy has the image's applied index, and versions that nothing would ever remove.
#[test]
fn an_older_copy_of_the_backend_does_not_keep_compacted_versions() {
    for is_swapped in [false, true] {
        let mut member = Member::new();
        member.apply(1..=LAST - 1, 200);
        member.commit();
        member.apply(LAST..=LAST, 200);
        let target = member.writer.capture_target();
        member.writer.write(&member.inner, &target).unwrap();
        let older = member.backend.lock().clone();
        member.commit();
        member.write_image();
        if is_swapped {
            *member.backend.lock() = older;
        }
        let mut member = member.restart(wal(LAST, 1));
        member.writer.open(&member.inner).unwrap();
        assert_eq!(member.writer.needs_rebuild, is_swapped);
        member.commit();
        assert!(member.is_checkpointed(LAST), "swapped: {is_swapped}");
    }
}

#[test]
fn the_next_process_finishes_the_removals_that_an_image_lists() {
    let mut member = Member::new();
    member.apply(1..=LAST - 2, 200);
    // Tombstones with sub revisions.
    let all = pb::DeleteRangeRequest { key: "key-3".into(), range_end: "key-8".into(), ..Default::default() };
    member.store().apply(&Command::DeleteRange(all));
    member.apply(LAST - 1..=LAST - 1, 5000);
    member.commit();
    member.apply(LAST..=LAST, 200);
    member.inner.requests.lock().close = true;
    member.commit();
    assert!(!member.is_checkpointed(LAST), "the backend still has compacted versions");
    member.write_image();
    let dropped = member.writer.dropped.clone();
    let mut member = member.restart(wal(LAST, 1));
    assert_eq!(member.writer.dropped, dropped);
    assert!(member.inner.is_due(&member.writer, 0));
    member.writer.open(&member.inner).unwrap();
    assert!(!member.writer.needs_rebuild);
    member.commit();
    assert!(member.is_checkpointed(LAST));
}

#[test]
fn image_is_consistent_and_includes_unflushed_records() {
    let mut member = Member::new();
    let (live, blob_store) = (member.writer.live.clone(), member.writer.blob_store.clone().unwrap());
    let store = &live.store;
    (0..2).for_each(|_| put(store, "its history is compacted", 1));
    put(store, "after", 1);
    compact(store, store.revision());
    member.commit();
    put(store, "waits", 3000);
    member.writer.staged_files.push_back(
        flush_policy::write_blob_file(&blob_store, store.prepare_flush_after(0, i64::MAX, 1 << 20)).unwrap(),
    );
    put(store, "newest", 1);
    let expected = (store.view().records(), history(store));
    let write_concurrently = || {
        put(store, "late", 1);
        true
    };
    let bytes = member.writer.write_image(&member.inner, &blob_store, &write_concurrently).unwrap();
    assert!(bytes < 3000, "a staged blob file is not copied: {bytes} bytes");
    let member = member.restart(wal(LAST, 1));
    assert_eq!((member.store().view().records(), history(member.store())), expected);
}

#[test]
fn image_replacement_is_atomic() {
    for writes in 0.. {
        let mut member = Member::new();
        member.apply(1..=IMAGE_INDEX, 200);
        member.commit();
        member.write_image();
        member.apply(IMAGE_INDEX + 1..=LAST, 200);
        member.commit();
        member.files.set_faults(Faults { fail_sync_after: Some(writes), ..Faults::default() });
        let is_written = member.writer.write_shutdown_image(&member.inner);
        member.files.set_faults(Faults::default());
        member.files.crash(0.0, 1);
        assert_eq!(member.image_index(), Some(if is_written { LAST } else { IMAGE_INDEX }), "after {writes} syncs");
        if is_written {
            assert!(writes > 1);
            break;
        }
    }
}

#[test]
fn an_image_retains_the_wal_until_a_newer_one_is_durable() {
    let mut member = Member::large();
    let checkpoint = Checkpoint(member.inner.clone());
    member.set_applied(20);
    assert_eq!(checkpoint.image_index(20), 10);
    member.writer.poll_image(&member.inner);
    assert_eq!((checkpoint.image_index(20), member.image_index()), (20, Some(20)));

    member.set_applied(30);
    member.files.set_faults(Faults { capacity_bytes: Some(member.files.used_bytes()), ..Faults::default() });
    member.writer.poll_image(&member.inner);
    assert_eq!(member.image_index(), Some(20), "a full disk is no reason to delete it");
    checkpoint.image_index(30);
    member.writer.poll_image(&member.inner);
    assert_eq!((checkpoint.image_index(30), member.image_index()), (u64::MAX, None), "the WAL must not grow for it");
}

#[test]
fn the_writer_replaces_an_image_that_a_start_would_reject() {
    for is_purged in [false, true] {
        let mut member = Member::large();
        match is_purged {
            true => member.wal.purge(11, Bytes::new(), Box::new(drop)),
            false => install(&member.writer.live, member.store()),
        }
        member.set_applied(20);
        member.writer.poll_image(&member.inner);
        assert_eq!(member.image_index(), Some(20), "purged: {is_purged}");
    }
}

#[test]
fn the_garbage_that_an_image_retains_is_bounded() {
    // Too much garbage forces a new image. On a full disk any garbage does, and the old image is
    // deleted.
    for (keys, is_full) in [(12, false), (2, true)] {
        let mut member = Member::large();
        let busy = LogEntry { index: LAST + 1, term: 1, kind: 0, payload: vec![0; 1 << 20].into() };
        member.wal.append(vec![busy], Box::new(drop));
        let capacity_bytes = is_full.then(|| member.files.used_bytes());
        member.files.set_faults(Faults { capacity_bytes, ..Faults::default() });
        member.make_garbage(keys);
        member.writer.poll_image(&member.inner);
        assert!(member.retained_bytes() < LARGE_VALUE_BYTES as u64, "{} bytes", member.retained_bytes());
        assert!(member.image_index() == Some(20) || is_full && member.image_index().is_none());
    }
}

#[test]
fn an_image_is_written_while_the_backend_opens_with_a_compaction_pending() {
    let mut member = Member::large().restart(wal(LAST, 1));
    let (release, released) = sync_channel::<()>(0);
    member.writer.reopen = Some(Box::new(move |_| {
        released.recv().unwrap_or(());
        Ok(Box::new(MemoryBackend::default()))
    }));
    compact(member.store(), 3);
    member.set_applied(20);
    let checkpoint = Checkpoint(member.inner.clone());
    checkpoint.image_index(20);
    thread::scope(|scope| {
        let opening = scope.spawn(|| member.writer.open(&member.inner));
        while checkpoint.image_index(20) != 20 {
            thread::sleep(Duration::from_millis(5));
        }
        drop(release);
        opening.join().unwrap().unwrap();
    });
    assert_eq!(member.image_index(), Some(20));
}

#[test]
fn many_keys_on_leases_do_not_prevent_an_image() {
    let mut member = Member::new();
    let grant = pb::LeaseGrantRequest { id: 7, ttl: 60 };
    assert!(member.store().apply(&Command::LeaseGrant(grant)).0.response.is_ok());
    for number in 0..300 {
        let put = pb::PutRequest { key: format!("{number}").into(), lease: 7, ..Default::default() };
        assert!(member.store().apply(&Command::Put(put)).0.response.is_ok());
    }
    (0..12).for_each(|number| put(member.store(), &format!("long-{number}"), LARGE_VALUE_BYTES));
    (0..2).for_each(|_| member.writer.poll_image(&member.inner));
    assert_eq!(member.restart(wal(LAST, 1)).store().attached_key_count(), 300);
}
