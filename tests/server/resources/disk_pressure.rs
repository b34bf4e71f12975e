//! Tests of members whose disk is mostly full, completely full or unwritable.

use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::Command;

use kelson_base::proto::etcdserverpb as pb;
use rustix::process::Signal;
use test_support::bucket_server::BucketServer;
use test_support::command::{ChildGuard, spawn};
use test_support::member::{Member, start_all};
use test_support::namespaces::can_mount;
use test_support::wait::until;

use crate::backup::network::s3;
use crate::helpers::KELSON;
use crate::helpers::clients::Connect;
use crate::helpers::grpc::{delete, put, range, unconditional_txn};
use crate::helpers::processes::{self, start_three};

const VALUE_BYTES: usize = 128 << 10;
/// This many values fill 70% of a disk.
const KEYS: usize = 358;

/// Returns a member whose data is on a file system of 64 MiB.
fn on_small_disk(dir: &Path, name: &str) -> Member {
    let mount_point = dir.join(format!("small-{name}"));
    fs::create_dir(&mount_point).unwrap();
    let mut member = Member::new(KELSON, dir, name);
    member.data = mount_point.join("data");
    member.mounts =
        Some(format!("mount -t tmpfs -o size=64m none '{0}' && echo $$ > '{0}.pid'", mount_point.display()));
    member
}

/// Returns the data directory of a running member, which is in another mount namespace.
fn mounted_data(member: &Member) -> PathBuf {
    let pid = fs::read_to_string(member.data.parent().unwrap().with_extension("pid")).unwrap();
    format!("/proc/{}/root{}", pid.trim(), member.data.display()).into()
}

/// Writes a new value. The keys alternate between the prefixes `0` and `1`.
async fn try_write(member: &Member, number: usize) -> Result<(), tonic::Status> {
    let mut value = vec![0; VALUE_BYTES];
    getrandom::fill(&mut value).unwrap();
    let request = pb::PutRequest { value: value.into(), ..put(&format!("{}/{number}", number % 2), "") };
    member.client().kv(0).put(request).await.map(drop)
}

async fn write(member: &Member, numbers: std::ops::Range<usize>) {
    for number in numbers {
        until("a write succeeds", async || try_write(member, number).await.is_ok()).await;
    }
}

async fn compact(member: &Member) -> i64 {
    let mut kv = member.client().kv(0);
    let revision = kv.range(range("none", "")).await.unwrap().into_inner().header.unwrap().revision;
    kv.compact(pb::CompactionRequest { revision, physical: false }).await.unwrap();
    revision
}

async fn count(member: &Member) -> Option<usize> {
    let request = pb::RangeRequest { count_only: true, ..range("0", "2") };
    Some(member.client().kv(0).range(request).await.ok()?.into_inner().count as usize)
}

#[tokio::test]
async fn wal_for_backups_and_garbage_raise_no_alarm() {
    if !can_mount() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let mut member =
        on_small_disk(dir.path(), "m").with_flags(&[format!("--backup-dir={}", dir.path().join("backups").display())]);
    member.start("", "new");
    member.ready().await;
    write(&member, 0..KEYS).await;
    for first in (0..KEYS - 3).step_by(12) {
        write(&member, first..first + 3).await;
        compact(&member).await;
    }
    assert!(!member.log().contains("raising alarm"), "{}", member.log());
}

#[tokio::test]
async fn backup_to_an_object_store_needs_no_local_copy() {
    if !can_mount() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let store = BucketServer::start(1);
    let flags = ["--backup-url=s3://b", "--backup-interval=2s", "--backup-retention=2s"];
    let mut member = on_small_disk(dir.path(), "m").with_flags(&flags);
    member.environment = s3(&store.url, &[("TMPDIR", member.data.parent().unwrap().to_str().unwrap())]);
    member.start("", "new");
    member.ready().await;
    // This leaves space for 6 MiB of values and the reserve, but not for a second copy.
    fs::write(mounted_data(&member).with_file_name("filler"), vec![1; 42 << 20]).unwrap();
    write(&member, 0..48).await;
    let revision = format!("-r{}-", compact(&member).await);
    let first_base = || store.paths().into_iter().find(|path| path.contains("/base-"));
    // The older ones expire only after the member has read a complete one again.
    until("only complete base backups are left", async || first_base().is_some_and(|path| path.contains(&revision)))
        .await;
}

/// Half of each data file stays live, so no file can be deleted before another has been written.
#[tokio::test]
async fn completely_full_disk_recovers_after_a_delete_and_a_compaction() {
    if !can_mount() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let mut member = on_small_disk(dir.path(), "m");
    member.start("", "new");
    member.ready().await;
    write(&member, 0..KEYS).await;
    // No member can recover if the unflushed puts that survive the compaction exceed what the WAL has
    // left of the ballast. So these are flushed, and the later ones get the prefix that is deleted.
    member.client().maintenance(0).defragment(pb::DefragmentRequest {}).await.unwrap();
    let ballast = mounted_data(&member).join("member/state/ballast");
    let ballast_bytes = || fs::metadata(&ballast).map_or(0, |metadata| metadata.len());
    until("the ballast exists", async || ballast_bytes() > 0).await;
    let filler = fs::File::options().create(true).append(true).open(mounted_data(&member).with_file_name("filler"));
    let filler = filler.unwrap();
    let mut held_bytes = ballast_bytes();
    // The other program also takes the space that the member frees by itself, except for the ballast.
    // No member can recover if the ballast is taken as soon as it is released.
    let mut fill = || {
        let bytes_before = filler.metadata().unwrap().len();
        let error = io::copy(&mut io::repeat(1).take(64 << 20), &mut &filler).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        held_bytes = held_bytes.max(ballast_bytes());
        let released_bytes = held_bytes.saturating_sub(ballast_bytes());
        filler.set_len(filler.metadata().unwrap().len().saturating_sub(released_bytes).max(bytes_before)).unwrap();
    };
    let mut odd_number = KEYS + 1;
    fill();
    while try_write(&member, odd_number).await.is_ok() {
        odd_number += 2;
        fill();
    }
    until("the alarm is raised", async || member.log().contains("raising alarm")).await;
    fill();

    until("the delete succeeds", async || member.client().kv(0).delete_range(delete("1", "2")).await.is_ok()).await;
    compact(&member).await;
    write(&member, 0..20).await;
    assert!(count(&member).await >= Some(KEYS / 2 + 10));
}

/// Without values, the tombstones are as large as the data, and cannot fit beside it.
#[tokio::test]
async fn keys_without_values_fill_the_disk_and_can_all_be_deleted() {
    const KEY_BYTES: usize = 4096;
    /// Leaves less than the reserve, but enough for the ballast.
    const FILLER_BYTES_MIN: u64 = 9 << 20;
    if !can_mount() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let mut member = on_small_disk(dir.path(), "m");
    member.start("", "new");
    member.ready().await;
    let new_key = |_| {
        let mut key = vec![b'0'; KEY_BYTES];
        getrandom::fill(&mut key[1..]).unwrap();
        let request = pb::PutRequest { key: key.into(), ..Default::default() };
        pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(request)) }
    };
    for _ in 0..KEYS {
        // A data file has each key twice.
        let txn = unconditional_txn((0..VALUE_BYTES / KEY_BYTES / 2).map(new_key).collect());
        until("a write succeeds", async || member.client().kv(0).txn(txn.clone()).await.is_ok()).await;
    }
    assert!(!member.log().contains("raising alarm"), "{}", member.log());

    let filler = fs::File::create(mounted_data(&member).with_file_name("filler")).unwrap();
    let append = |bytes: u64| io::copy(&mut io::repeat(1).take(bytes), &mut &filler);
    append(64 << 20).unwrap_err();
    // The member may still purge enough WAL to restore its reserve, so the filler takes that too.
    let missing_bytes = || FILLER_BYTES_MIN.saturating_sub(filler.metadata().unwrap().len());
    until("the filler has its size", async || append(missing_bytes()).is_ok()).await;
    until("the alarm is raised", async || member.log().contains("raising alarm")).await;
    until("the delete succeeds", async || member.client().kv(0).delete_range(delete("0", "1")).await.is_ok()).await;
    let revision = compact(&member).await;
    write(&member, 0..KEYS / 4).await;
    let after_first_write = pb::RangeRequest { revision: revision + 1, ..range("0", "2") };
    assert_eq!(member.client().kv(0).range(after_first_write).await.unwrap().into_inner().count, 1);
}

/// The WAL has space, and would take every write that the data files cannot.
#[tokio::test]
async fn standby_stops_if_only_its_data_disk_is_full() {
    if !can_mount() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let source = Member::new(KELSON, dir.path(), "source").started().await;
    let script = format!(
        "mkdir small; mount -t tmpfs -o size=4m none small; \
         exec '{KELSON}' migrate --standby --from={} --data-dir=small/data --wal-dir=wal 2>output",
        source.client_url
    );
    let mut standby =
        ChildGuard(spawn(Command::new("unshare").args(["--mount", "sh", "-ec", &script]).current_dir(&dir)));
    let output = || fs::read_to_string(dir.path().join("output")).unwrap_or_default();
    until("the standby has caught up", async || output().contains("0 behind")).await;
    // This is enough to start a flush.
    write(&source, 0..200).await;
    until("the standby reports it", async || output().contains("No space left on device")).await;
    assert_eq!(standby.0.wait().unwrap().code(), Some(1));
}

/// The follower restarts itself, although an upgrade has removed its binary.
#[tokio::test]
async fn lagging_follower_returns_without_space_for_a_second_copy() {
    if !can_mount() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let mut members = ["a", "b", "c"].map(|name| on_small_disk(dir.path(), name));
    let package = tempfile::tempdir_in(Path::new(KELSON).parent().unwrap()).unwrap();
    let binary = package.path().join("kelson");
    fs::hard_link(KELSON, &binary).unwrap();
    for member in &mut members {
        member.mounts = member.mounts.take().map(|mounts| format!("{mounts}; exec '{}' \"$@\"", binary.display()));
    }
    start_all(&mut members).await;
    package.close().unwrap();
    let position = processes::leader(&members).await;
    let leader = &members[position];
    let follower = &members[(position + 1) % 3];
    write(leader, 0..KEYS / 2).await;
    until("the follower has the first half", async || count(follower).await == Some(KEYS / 2)).await;
    follower.signal(Signal::STOP);
    write(leader, KEYS / 2..KEYS).await;
    follower.signal(Signal::CONT);
    until("the follower has everything", async || count(follower).await == Some(KEYS)).await;
    assert!(follower.log().contains("replaced the outdated state"), "{}", follower.log());
}

#[tokio::test]
async fn unwritable_leader_fails_its_probes_and_stops_only_if_the_fault_lasts() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = start_three(dir.path()).await;
    let mut sick = members.remove(processes::leader(&members).await);
    let state = sick.data.join("member/state");
    let moved = dir.path().join("moved");
    let await_probes = async |status: u16| {
        for path in ["/livez", "/readyz", "/health"] {
            until(path, async || sick.route.http(&format!("{}{path}", sick.client_url), &[], "").await.0 == status)
                .await;
        }
    };
    fs::rename(&state, &moved).unwrap();
    await_probes(503).await;
    fs::rename(&moved, &state).unwrap();
    await_probes(200).await;

    fs::rename(&state, &moved).unwrap();
    let (code, log) = sick.wait_for_exit().await;
    assert!(code == Some(1) && log.contains("cannot write its files (") && !log.contains("raising alarm"), "{log}");
    write(&members[0], 0..1).await;
}
