//! The index image: which starts use it, its format, and blob files that cannot be read.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kelson::internal::persist::applied_state::{AppliedState, DurablePosition};
use kelson::internal::persist::index_image::{self, BackendState, FORMAT, VerifyMode};
use kelson::internal::state::{BlobBuilder, Command, Revision, Store};
use kelson::internal::storage::blob_store::{BlobStore, IMAGE};
use kelson::internal::storage::fs::compressed;
use kelson::internal::storage::fs::{Disk, Faults, OpenMode, RealDisk, SimDisk};
use kelson::proto::etcdserverpb as pb;

use crate::common::{delete, put, put_op, then, until};
use crate::processes::Member;

const WRITTEN: &str = "index image written";
const KEYS: usize = 1000;

fn records(member: &Member) -> PathBuf {
    member.data.join("member/state/records")
}

/// Overwrites every key. Returns the last revision.
async fn write_keys(member: &Member, value: &str) -> i64 {
    let mut revision = 0;
    for first in (0..KEYS).step_by(100) {
        let puts = (first..first + 100).map(|key| put_op(&format!("{key:04}"), &value.repeat(100))).collect();
        revision = member.client().kv(0).txn(then(puts)).await.unwrap().into_inner().header.unwrap().revision;
    }
    revision
}

async fn compact(member: &Member, revision: i64, physical: bool) {
    member.client().kv(0).compact(pb::CompactionRequest { revision, physical }).await.unwrap();
}

/// A member with blob files and a periodic image. The small `--hot-bytes` scales the thresholds down.
async fn member_with_image(dir: &Path, flags: &[&str]) -> Member {
    let flags: Vec<String> = ["--hot-bytes=64KiB"].iter().chain(flags).map(|&flag| flag.to_owned()).collect();
    let mut member = Member::new(dir, "m").with(&flags);
    member.start("", "new");
    member.ready().await;
    write_keys(&member, "a").await;
    until("there is an image", || async { member.log().contains(WRITTEN) }).await;
    member
}

/// Starts a stopped member. Returns whether it started from an image.
async fn start(member: &mut Member) -> bool {
    member.restart();
    member.ready().await;
    member.log().contains(r#""from_image":true"#)
}

/// Kills a member, and requires that it comes back from an image with the same keys.
async fn crash(member: &mut Member, case: &str) {
    let before = member.client().all(0).await.unwrap();
    member.kill();
    assert!(start(member).await, "{case}: {}", member.log());
    assert!(member.client().all(0).await.unwrap() == before, "{case}");
}

#[tokio::test]
async fn a_start_after_a_kill_uses_the_image_right_after_a_restart_or_a_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = member_with_image(dir.path(), &[]).await;
    crash(&mut member, "idle").await;
    crash(&mut member, "after a kill").await;
    member.stop().await;
    assert!(start(&mut member).await);
    crash(&mut member, "after a restart").await;
    for (value, physical) in [("b", false), ("c", true)] {
        compact(&member, write_keys(&member, value).await, physical).await;
        crash(&mut member, "after a compaction").await;
    }
}

#[tokio::test]
async fn the_wal_is_not_purged_past_the_image() {
    let dir = tempfile::tempdir().unwrap();
    let flags = ["--snapshot-log-bytes=150000", "--snapshot-catchup-entries=1"];
    let mut member = member_with_image(dir.path(), &flags).await;
    // Enough for a snapshot, and too little to make the checkpoint the faster source.
    for _ in 0..4 {
        write_keys(&member, "b").await;
    }
    until("the WAL is purged", || async { member.log().contains("compacted Raft logs") }).await;
    crash(&mut member, "after a purge").await;
}

/// `releases` compares the data of these fixtures.
#[tokio::test]
async fn the_images_of_816d222_serve_the_first_start_after_an_upgrade() {
    for (name, file) in [("stopped", "hibernated"), ("killed", "still")] {
        let dir = tempfile::tempdir().unwrap();
        let archive = format!("{}/tests/fixtures/816d222/{name}.tar.zst", env!("CARGO_MANIFEST_DIR"));
        crate::releases::unpack(Path::new(&archive), dir.path());
        let mut member = Member::new(dir.path(), "a");
        member.data = dir.path().join("a");
        assert!(records(&member).join(file).exists());
        let shelf = BlobStore::open(Arc::new(RealDisk), records(&member)).unwrap();
        let header = index_image::read_header(&shelf).unwrap().unwrap();
        assert_eq!((header.format, header.backend_state.removals), (6, 1), "a compacted checkpoint is rebuilt once");
        for _ in 0..2 {
            member.restart();
            until("the state is read", || async { member.log().contains("from_image") }).await;
            assert!(member.log().contains(r#""from_image":true"#), "{name}: {}", member.log());
            member.kill();
        }
        assert!(!records(&member).join(file).exists() && records(&member).join(IMAGE).exists());
    }
}

#[tokio::test]
async fn a_truncated_blob_file_is_reported_and_the_next_start_does_without_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = member_with_image(dir.path(), &[]).await;
    crash(&mut member, "every record is in a blob file now").await;
    let before = member.client().all(0).await.unwrap();
    for entry in fs::read_dir(records(&member)).unwrap().map(Result::unwrap) {
        if entry.file_name().to_str().unwrap().parse::<u64>().is_ok() {
            fs::File::options().write(true).open(entry.path()).and_then(|file| file.set_len(0)).ok();
        }
    }
    assert!(member.client().all(0).await.is_err());
    let (code, log) = member.ended().await;
    assert!(code.is_none() && log.contains("SIGBUS: a memory-mapped file"), "{code:?}: {log}");
    assert!(!records(&member).join(IMAGE).exists());
    assert!(!start(&mut member).await);
    assert!(member.client().all(0).await.unwrap() == before);
}

/// A state with everything that an image encodes: inner index nodes, older versions, tombstones,
/// sub revisions, leases, and history before and after a compaction.
fn sample_store() -> Store {
    let store = Store::new();
    let apply = |command| assert!(store.apply(&command).0.response.is_ok());
    apply(Command::LeaseGrant(pb::LeaseGrantRequest { id: 7, ttl: 60 }));
    for number in 0..700 {
        let key = format!("/a/long/common/prefix/{}", if number % 5 == 0 { 0 } else { number * 7 % 400 });
        apply(Command::Put(pb::PutRequest { lease: if number % 50 == 1 { 7 } else { 0 }, ..put(&key, "v") }));
        if number == 400 {
            assert!(store.flush_all(8 << 10, &mut |packing| Some(packing.finish_in_memory())));
        }
    }
    apply(Command::DeleteRange(delete("/a/long/common/prefix/30", "/a/long/common/prefix/32")));
    apply(Command::Compact(pb::CompactionRequest { revision: 100, physical: false }));
    while !store.compact_slice(100, 100).done {}
    store
}

fn sample_backend() -> BackendState {
    let dropped = vec![(Revision { main: 9, sub: 1 }, true), (Revision { main: 3, sub: 0 }, false)];
    BackendState {
        durable: DurablePosition { index: 5, revision: 600, compacted: 100 },
        dropped,
        removals: 3,
        ahead_max: Some(8),
    }
}

const SAMPLE_DIR: &str = "/records";

fn open(disk: &SimDisk) -> BlobStore {
    BlobStore::open(Arc::new(disk.clone()), SAMPLE_DIR.into()).unwrap()
}

fn sample_image() -> SimDisk {
    let (disk, store) = (SimDisk::new(), sample_store());
    let (shelf, mut image) = (open(&disk), store.image());
    let mut flush = |packing: BlobBuilder| shelf.put(packing.as_bytes()).map(|bytes| packing.finish_mapped(bytes));
    image.flush_heap_records(&store, std::iter::empty(), 8 << 10, &mut flush).unwrap();
    index_image::write(&shelf, &image, &AppliedState::default(), &sample_backend(), &|| true).unwrap();
    disk
}

/// The files of a directory, decompressed, so that the version of zstd does not matter.
fn contents(disk: &dyn Disk, dir: &Path) -> Vec<(String, Vec<u8>)> {
    let read = |name: String| {
        let file = compressed::reader(disk.open(&dir.join(&name), OpenMode::Read).unwrap()).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_at(0, &mut bytes).unwrap();
        (name, bytes)
    };
    disk.read_dir(dir).unwrap().into_iter().map(read).collect()
}

fn fixture(format: u32) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/fixtures/index-image-{format}"))
}

/// Records the fixture of a new format number, and fails until it is run again.
#[test]
fn the_encoding_does_not_change_without_the_format_number() {
    let (disk, dir) = (sample_image(), Path::new(SAMPLE_DIR));
    if !fixture(FORMAT).exists() {
        fs::create_dir(fixture(FORMAT)).unwrap();
        for name in disk.read_dir(dir).unwrap() {
            fs::write(
                fixture(FORMAT).join(&name),
                kelson::internal::storage::fs::read(&disk, &dir.join(&name)).unwrap(),
            )
            .unwrap();
        }
        panic!("recorded {}; commit it", fixture(FORMAT).display());
    }
    let is_same = contents(&disk, dir) == contents(&RealDisk, &fixture(FORMAT));
    assert!(is_same, "the encoding has changed: raise raft::image::FORMAT, and keep reading the old format");
}

#[test]
fn the_fixture_of_every_format_since_7_is_read() {
    for format in 7..=FORMAT {
        let shelf = BlobStore::open(Arc::new(RealDisk), fixture(format)).unwrap();
        let header = index_image::read_header(&shelf).unwrap().unwrap();
        assert_eq!((header.format, header.backend_state), (format, sample_backend()));
        let (store, expected) =
            (index_image::read(&shelf, VerifyMode::All).unwrap().unwrap().loaded.store, sample_store());
        assert!(store.meta() == expected.meta() && store.view().records() == expected.view().records());
        assert_eq!(store.attached_key_count(), expected.attached_key_count());
        assert!(store.attached_key_count() > 0);
    }
}

/// A program that embeds a member has no SIGBUS handler to delete the image.
#[test]
fn a_crash_loop_ends_in_a_start_that_verifies_every_blob_file() {
    let disk = sample_image();
    disk.open(&Path::new(SAMPLE_DIR).join("0"), OpenMode::Write).unwrap().write_at(100, b"corrupt").unwrap();
    disk.set_faults(Faults { read_only: true, ..Faults::default() });
    assert!(index_image::read(&open(&disk), VerifyMode::All).is_err());
    assert!(index_image::read(&open(&disk), VerifyMode::AsNeeded).unwrap().is_some());
    disk.set_faults(Faults::default());
    let start = |_: &u32| {
        let shelf = open(&disk);
        let Ok(image) = index_image::read(&shelf, VerifyMode::AsNeeded) else { return false };
        image.unwrap().adopt(&shelf).unwrap();
        shelf.sweep().unwrap();
        true
    };
    assert_eq!((0..20).take_while(start).count(), 7);
}
