//! Tests of migration from etcd to kelson and back, both by data directory and with
//! `kelson migrate`.
//!
//! Needs etcd 3.7's binaries in `$KELSON_PEERS` or `~/.cache/kelson-peers`. Without them, the tests
//! print how to get them and run only the cases with kelson on both sides.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};
use std::time::Duration;

use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use kelson_base::proto::etcdserverpb as pb;
use kelson_base::tunable::test_size;
use pb::cluster_client::ClusterClient;
use test_support::command::{run, stdout_of};
use test_support::etcd::etcd_dir;
use test_support::member::Member;
use test_support::port::free_url;
use test_support::scratch::Scratch;
use test_support::wait;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::Status;
use tonic::body::Body;
use tower::ServiceExt;

use crate::helpers::KELSON;
use crate::helpers::clients::Connect;
use crate::helpers::dataset::{KEEP_REVISION, LEASE, StoreClient, assert_has_dataset, commit_and_stop, restored_etcd};
use crate::helpers::processes::stderr_of_failure;

const MIGRATE: &[&str] = &["--migrate-from-etcd"];
/// Number of writes just before etcd is killed, so that its database lags behind its WAL.
const LAST_PUTS: i64 = 300;
/// Number of times that `kelson migrate` is killed.
const KILLS: i64 = 8;
/// Each `kelson migrate` process lives this many writes longer than the previous one.
const LONGER_PUTS: i64 = 300;
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl StoreClient {
    /// Returns the cluster ID and each member's ID and peer URLs.
    async fn identity(&self) -> (u64, BTreeMap<u64, Vec<String>>) {
        let mut client = ClusterClient::new(self.0.clone());
        let response = client.member_list(pb::MemberListRequest { linearizable: true }).await.unwrap().into_inner();
        let members = response.members.into_iter().map(|member| (member.id, member.peer_ur_ls));
        (response.header.unwrap().cluster_id, members.collect())
    }
}

/// Reads all files under `dir`.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        match path.is_dir() {
            true => files.append(&mut self::files(&path)),
            false => drop(files.insert(path.clone(), fs::read(&path).unwrap())),
        }
    }
    files
}

/// Starts `program` on a data directory that it must reject, and returns its stderr.
async fn start_failure(program: impl AsRef<Path>, data_dir: &str, more: &[&str]) -> String {
    Member::temporary(program, "default").with_data_dir(data_dir).with_flags(more).start_failure().await
}

#[tokio::test]
async fn import_preserves_etcd_data_and_identity() {
    let Some(etcd_tools) = etcd_dir() else { return };
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let mut etcd = Member::on_data_dir(etcd_tools.join("etcd"), &data).started().await;
    let client = etcd.connect().await;
    client.fill().await;
    let (before, identity) = (client.read_state().await, client.identity().await);
    assert_has_dataset(&before);
    let running = start_failure(KELSON, &data, MIGRATE).await;
    assert!(running.contains("stop it first"), "{running}");
    etcd.stop().await;

    let etcds = [Path::new(&data).join("member/snap"), Path::new(&data).join("member/wal")];
    let left = etcds.each_ref().map(|dir| files(dir));
    let inspection = stdout_of(KELSON, &["inspect", &data]);
    assert!(inspection.starts_with("etcd member") && inspection.contains(" /leased/*"), "{inspection}");
    let verified = stdout_of(KELSON, &["verify", &data]);
    assert!(verified.contains(&format!("revision {}, hash", before.revision)), "{verified}");
    let refused = start_failure(KELSON, &data, &[]).await;
    assert!(refused.contains("--migrate-from-etcd"), "{refused}");
    assert!(!Path::new(&data).join("version").exists(), "nothing is written there");
    let member = Member::on_data_dir(KELSON, &data).with_flags(MIGRATE).started().await;
    let client = member.connect().await;
    assert_eq!((client.read_state().await, client.identity().await), (before, identity));
    let revision = client.read_state().await.revision;
    client.assert_continues_after(revision).await;
    let after = client.read_state().await;
    drop(member);

    // kelson now starts on the directory with or without the flag, and etcd refuses to start on its
    // stale files.
    for more in [MIGRATE, &[]] {
        let mut member = Member::on_data_dir(KELSON, &data).with_flags(more).started().await;
        assert_eq!(member.connect().await.read_state().await, after);
        member.stop().await;
    }
    for (dir, left) in etcds.iter().zip(&left) {
        let now = files(dir);
        assert!(left.values().all(|bytes| now.values().any(|kept| kept == bytes)), "{} was changed", dir.display());
    }
    let refused = start_failure(etcd_tools.join("etcd"), &data, &[]).await;
    assert!(refused.contains("ffffffffffffffff-ffffffffffffffff.wal"), "{refused}");
    let member = Member::on_data_dir(KELSON, &data).started().await;
    assert_eq!(member.connect().await.read_state().await, after);
}

#[tokio::test]
async fn import_keeps_acknowledged_writes_of_killed_etcd() {
    let Some(etcd_tools) = etcd_dir() else { return };
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let etcd = Member::on_data_dir(etcd_tools.join("etcd"), &data).started().await;
    let client = etcd.connect().await;
    client.fill().await;
    let before = client.read_state().await;
    client.assert_continues_after(before.revision).await;
    let mut last = 0;
    for number in 0..LAST_PUTS {
        last = client.put(&format!("/late/{number:03}"), b"late", 0).await;
    }
    client.delete("/late/000", "").await;
    drop(etcd);
    let member = Member::on_data_dir(KELSON, &data).with_flags(MIGRATE).started().await;
    let after = member.connect().await.read_state().await;
    assert_eq!((after.revision, last), (last + 1, before.revision + 1 + LAST_PUTS));
    let (_, _, newest) = after.history.last().unwrap();
    assert_eq!(newest.iter().filter(|record| record.key().starts_with(b"/late/")).count() as i64, LAST_PUTS - 1);
    assert_eq!(
        after.history[..before.history.len()].iter().map(|history| &history.2).collect::<Vec<_>>(),
        before.history.iter().map(|history| &history.2).collect::<Vec<_>>()
    );
}

#[tokio::test]
async fn directory_restored_by_etcdutl_imports_without_flag() {
    let Some(etcd_tools) = etcd_dir() else { return };
    let scratch = Scratch::new();
    let (file, old, new) = (scratch.path("s.db"), scratch.path("old"), scratch.path("new"));
    let etcd = Member::on_data_dir(etcd_tools.join("etcd"), &old).started().await;
    etcd.connect().await.fill().await;
    let before = etcd.connect().await.read_state().await;
    stdout_of(etcd_tools.join("etcdctl"), &["--endpoints", &etcd.client_url, "snapshot", "save", &file]);
    drop(etcd);
    stdout_of(etcd_tools.join("etcdutl"), &["snapshot", "restore", &file, "--data-dir", &new]);
    let member = Member::on_data_dir(KELSON, &new).started().await;
    let client = member.connect().await;
    assert_eq!(client.read_state().await, before);
    assert_eq!(client.identity().await.1.into_keys().collect::<Vec<_>>(), [0x8e9e_05c5_2164_694d]);
    drop(member);
    // Once etcd has run on a restored directory, the flag is required again.
    let again = scratch.path("again");
    commit_and_stop(restored_etcd(&etcd_tools, &file, &again, &[]).await).await;
    let refused = start_failure(KELSON, &again, &[]).await;
    assert!(refused.contains("--migrate-from-etcd"), "{refused}");
}

/// etcdutl stores the names of all three members, so the first two report the third as already
/// started. It must still be allowed to start.
#[tokio::test]
async fn member_restored_by_etcdutl_can_start_after_its_peers() {
    let Some(etcd_tools) = etcd_dir() else { return };
    let (scratch, peer_urls) = (Scratch::new(), [free_url(), free_url(), free_url()]);
    let (file, old) = (scratch.path("s.db"), scratch.path("old"));
    let etcd = Member::on_data_dir(etcd_tools.join("etcd"), &old).started().await;
    etcd.connect().await.put("/before", b"the restore", 0).await;
    stdout_of(etcd_tools.join("etcdctl"), &["--endpoints", &etcd.client_url, "snapshot", "save", &file]);
    drop(etcd);
    let cluster = initial_cluster(&peer_urls);
    for (name, url) in NAMES.into_iter().zip(&peer_urls) {
        let (data, identity) = (scratch.path(name), ["--name", name, "--initial-advertise-peer-urls", url]);
        let restore = ["snapshot", "restore", &file, "--data-dir", &data, "--initial-cluster", &cluster];
        stdout_of(etcd_tools.join("etcdutl"), &[&restore[..], &identity].concat());
    }
    let etcds = [0, 1].map(|which| start(which, &etcd_tools.join("etcd"), &scratch, &peer_urls, &[]));
    let [first, second] = etcds;
    let (first, second) = (first.serving().await, second.serving().await);
    first.connect().await.put("/with", b"two", 0).await;
    commit_and_stop(first).await;
    commit_and_stop(second).await;
    let ours = |which: usize, more: &[&str]| start(which, Path::new(KELSON), &scratch, &peer_urls, more);
    let (first, second) = (ours(0, MIGRATE), ours(1, MIGRATE));
    let (first, _second) = (first.serving().await, second.serving().await);
    let third = ours(2, &[]).serving().await;
    assert_eq!(third.connect().await.read_state().await, first.connect().await.read_state().await);
}

const NAMES: [&str; 3] = ["a", "b", "c"];

/// Returns the `--initial-cluster` value for the three members.
fn initial_cluster(peer_urls: &[String; 3]) -> String {
    NAMES.iter().zip(peer_urls).map(|(name, url)| format!("{name}={url}")).collect::<Vec<_>>().join(",")
}

/// Starts member `which` of a three-member etcd or kelson cluster in its own directory.
fn start(which: usize, program: &Path, scratch: &Scratch, peer_urls: &[String; 3], more: &[&str]) -> Member {
    let mut member = Member::temporary(program, NAMES[which])
        .with_data_dir(scratch.path(NAMES[which]))
        .with_peer_url(&peer_urls[which])
        .with_flags(more);
    member.start(&initial_cluster(peer_urls), "new");
    member
}

/// Starts all three members and waits until they serve requests.
async fn start_cluster(program: &Path, scratch: &Scratch, peer_urls: &[String; 3], more: &[&str]) -> Vec<Member> {
    let members: Vec<_> = (0..3).map(|which| start(which, program, scratch, peer_urls, more)).collect();
    let mut running = Vec::new();
    for member in members {
        running.push(member.serving().await);
    }
    running
}

#[tokio::test]
async fn killed_etcd_cluster_restarts_as_kelson_cluster() {
    let Some(etcd_tools) = etcd_dir() else { return };
    let scratch = Scratch::new();
    let peer_urls = [free_url(), free_url(), free_url()];
    let etcds = start_cluster(&etcd_tools.join("etcd"), &scratch, &peer_urls, &[]).await;
    let client = etcds[0].connect().await;
    client.fill().await;
    let (before, identity) = (client.read_state().await, client.identity().await);
    client.assert_continues_after(before.revision).await;
    for number in 0..LAST_PUTS {
        etcds[number as usize % 3].connect().await.put(&format!("/late/{number:03}"), b"late", 0).await;
    }
    // Kill all members at once.
    drop(etcds);
    let members = start_cluster(Path::new(KELSON), &scratch, &peer_urls, MIGRATE).await;
    let client = members[0].connect().await;
    assert_eq!(client.identity().await, identity);
    let last = client.put("/after", b"all", 0).await;
    assert_eq!(last, before.revision + 1 + LAST_PUTS + 1);
    let seen = client.read_state().await;
    assert!(seen.history.iter().any(|history| history.0 == before.revision));
    for member in &members[1..] {
        assert_eq!(member.connect().await.read_state().await, seen);
    }
}

/// The cluster is available whenever two members run the same implementation, and no acknowledged
/// write is lost in the switch.
#[tokio::test]
async fn cluster_migrates_one_member_at_a_time() {
    let Some(etcd_tools) = etcd_dir() else { return };
    let (scratch, peer_urls) = (Scratch::new(), [free_url(), free_url(), free_url()]);
    let mut etcds = start_cluster(&etcd_tools.join("etcd"), &scratch, &peer_urls, &[]).await;
    let identity = etcds[0].connect().await.identity().await;
    etcds[0].connect().await.put("/with", b"three", 0).await;
    let ours = |which: usize| start(which, Path::new(KELSON), &scratch, &peer_urls, MIGRATE);
    etcds.remove(0).stop().await;
    let first = ours(0);
    // The stopped member may have been the leader, so wait for an election.
    let second = etcds.remove(0);
    let mut left = second.serving().await;
    let last = left.connect().await.put("/with", b"two", 0).await;
    left.stop().await;
    let (second, first) = (ours(1).serving().await, first.serving().await);
    assert_eq!(first.connect().await.put("/without", b"the third", 0).await, last + 1);
    etcds.remove(0).stop().await;
    let third = ours(2).serving().await;
    let seen = third.connect().await.read_state().await;
    assert_eq!((seen.revision, third.connect().await.identity().await), (last + 1, identity));
    for member in [&first, &second] {
        assert_eq!(member.connect().await.read_state().await, seen);
    }
}

#[tokio::test]
async fn exported_directory_runs_under_etcd() {
    let Some(etcd_tools) = etcd_dir() else { return };
    let scratch = Scratch::new();
    let (old, file, peer) = (scratch.path("old"), scratch.path("s.db"), free_url());
    let member = Member::on_data_dir(KELSON, &old).started().await;
    let client = member.connect().await;
    client.fill().await;
    let before = client.read_state().await;
    stdout_of(KELSON, &["snapshot", "save", &file, "--endpoints", &member.client_url]);
    let (from_running, new) = (scratch.path("running"), ["from-member", "from-file"].map(|name| scratch.path(name)));
    let refused = stderr_of_failure(&["snapshot", "export", &old, "--data-dir", &from_running]);
    assert!(refused.contains("in use by another process") && !Path::new(&from_running).exists(), "{refused}");
    drop(member);
    for (from, to) in [&old, &file].into_iter().zip(&new) {
        let identity = ["--initial-advertise-peer-urls", &peer];
        stdout_of(KELSON, &[&["snapshot", "export", from, "--data-dir", to, KEEP_REVISION][..], &identity].concat());
        let mut etcd = Member::on_data_dir(etcd_tools.join("etcd"), to).with_peer_url(&peer).started().await;
        let client = etcd.connect().await;
        assert_eq!(client.read_state().await, before);
        client.assert_continues_after(before.revision).await;
        let after = client.read_state().await;
        etcd.stop().await;
        let etcd = Member::on_data_dir(etcd_tools.join("etcd"), to).with_peer_url(&peer).started().await;
        assert_eq!(etcd.connect().await.read_state().await, after);
    }

    // A start recreates the guard file. etcd then refuses to bootstrap in kelson's directory, and
    // the attempt does no harm.
    let guard = Path::new(&old).join("member/wal");
    fs::remove_dir_all(&guard).unwrap();
    Member::on_data_dir(KELSON, &old).started().await.stop().await;
    let refused = start_failure(etcd_tools.join("etcd"), &old, &[]).await;
    assert!(refused.contains("ffffffffffffffff-ffffffffffffffff.wal"), "{refused}");
    let member = Member::on_data_dir(KELSON, &old).started().await;
    assert_eq!(member.connect().await.read_state().await, before);
}

/// Returns the source binaries to test: kelson, and etcd if it is installed.
fn source_programs() -> Vec<PathBuf> {
    [Some(PathBuf::from(KELSON)), etcd_dir().map(|etcd_tools| etcd_tools.join("etcd"))].into_iter().flatten().collect()
}

/// A `kelson migrate` process that follows its source until it is dropped.
pub(super) struct Migration(Child);

/// Bounds the wait for catch-up. The process logs a line every ten seconds, or every second while
/// it is stuck.
const LINES_MAX: usize = 100;

impl Drop for Migration {
    fn drop(&mut self) {
        self.0.kill().expect("it is our child");
        self.0.wait().expect("it is our child");
    }
}

impl Migration {
    /// Starts `kelson migrate` and waits until it has caught up.
    pub(super) fn start(args: &[&str]) -> Self {
        let mut child = Command::new(KELSON).arg("migrate").args(args).stderr(Stdio::piped()).spawn().unwrap();
        let mut printed = BufReader::new(child.stderr.take().unwrap()).lines();
        let follower = Self(child);
        let is_there = printed.by_ref().take(LINES_MAX).any(|line| line.unwrap().contains(", 0 behind "));
        assert!(is_there, "it has ended");
        // Keep draining the pipe so that the process can write to it.
        std::thread::spawn(move || printed.for_each(drop));
        follower
    }
}

#[tokio::test]
async fn live_migration_preserves_all_data() {
    for program in source_programs() {
        follow(&program).await;
    }
}

async fn follow(program: &Path) {
    let scratch = Scratch::new();
    let (old, new) = (scratch.path("old"), scratch.path("new"));
    let source = Member::on_data_dir(program, &old).started().await;
    let client = source.connect().await;
    client.fill().await;
    client.assert_continues_after(client.read_state().await.revision).await;
    let grant = async |id, ttl| drop(client.lease().lease_grant(pb::LeaseGrantRequest { ttl, id }).await.unwrap());
    grant(101, 900).await;
    grant(102, 900).await;
    client.put("/leased/again", b"1", 101).await;
    let args = ["--from", &source.client_url, "--data-dir", &new];
    let follower = Migration::start(&args);
    for number in 0..LAST_PUTS {
        client.put(&format!("/while/{number:03}"), b"it follows", 0).await;
    }
    drop(follower);
    assert!(start_failure(KELSON, &new, &[]).await.contains("--finish"), "no member starts on half of it");

    // The next run catches up on all kinds of changes, including leases that were granted and
    // revoked in between.
    client.delete("/while/100", "/while/200").await;
    grant(99, 900).await;
    grant(100, 900).await;
    client.put("/leased/three", b"3", 99).await;
    client.put("/leased/four", b"4", 100).await;
    for id in [100, 77, 101, 102] {
        client.lease().lease_revoke(pb::LeaseRevokeRequest { id }).await.unwrap();
    }
    // Reuse the lease IDs with a different TTL.
    grant(101, 300).await;
    grant(102, 300).await;
    client.put("/leased/again", b"2", 101).await;
    let follower = Migration::start(&args);
    let last = client.put("/a/03", b"again", 0).await;
    let compact = pb::CompactionRequest { revision: last - 50, physical: true };
    client.kv().compact(compact).await.unwrap();
    drop(follower);
    let printed = stdout_of(KELSON, &[&["migrate"][..], &args, &["--finish"]].concat());
    assert!(printed.contains(&format!("revision {last} ")), "{printed}");
    stdout_of(KELSON, &["migrate", "--from", &source.client_url, "--unfreeze"]);

    let before = client.read_state().await;
    assert_eq!(before.leases.iter().map(|lease| lease.0).collect::<Vec<_>>(), [99, 101, 102, LEASE]);
    let member = Member::on_data_dir(KELSON, &new).started().await;
    assert_eq!(member.connect().await.read_state().await, before);
    assert_eq!(member.connect().await.put("/after", b"the move", 0).await, last + 1);
    assert!(stderr_of_failure(&[&["migrate"][..], &args].concat()).contains("not empty"), "it is a member's now");
}

/// Kills `kelson migrate` at arbitrary points while four clients write at full speed.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn live_migration_survives_repeated_kills() {
    for program in source_programs() {
        migrate_with_kills(&program).await;
    }
}

async fn migrate_with_kills(program: &Path) {
    let scratch = Scratch::new();
    let (old, new) = (scratch.path("old"), scratch.path("new"));
    let source = Member::on_data_dir(program, &old).started().await;
    let written = Arc::new(AtomicI64::new(0));
    let is_done = Arc::new(AtomicBool::new(false));
    let mut writers = Vec::new();
    for writer in 0..4 {
        let (client, written, is_done) = (source.connect().await, written.clone(), is_done.clone());
        writers.push(tokio::spawn(async move {
            while !is_done.load(Relaxed) {
                let number = written.fetch_add(1, Relaxed);
                client.put(&format!("/{writer}/{}", number % 1000), &[b'v'; 500], 0).await;
            }
        }));
    }
    let args = ["--from", &source.client_url, "--data-dir", &new];
    for kill in 0..KILLS {
        let mut child = Command::new(KELSON).arg("migrate").args(args).stderr(Stdio::null()).spawn().unwrap();
        // Lifetimes increase, so early kills hit the snapshot phase and later ones the watch phase.
        let until = written.load(Relaxed) + test_size(LONGER_PUTS / 6, LONGER_PUTS) * (kill + 1);
        while written.load(Relaxed) < until {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        assert_eq!(child.try_wait().unwrap(), None, "it ended by itself");
        drop(Migration(child));
    }
    is_done.store(true, Relaxed);
    for writer in writers {
        writer.await.unwrap();
    }
    stdout_of(KELSON, &[&["migrate"][..], &args, &["--finish"]].concat());
    let hash = async |member: &Member| {
        let hash =
            member.connect().await.maintenance().hash_kv(pb::HashKvRequest::default()).await.unwrap().into_inner();
        (hash.hash, hash.compact_revision, hash.header.unwrap().revision)
    };
    let before = hash(&source).await;
    assert_eq!(before.2, written.load(Relaxed) + 1);
    let member = Member::on_data_dir(KELSON, &new).started().await;
    assert_eq!(hash(&member).await, before);
}

/// Writes numbered keys until the fence rejects one. Returns the number of the last acknowledged
/// key.
async fn write_until_refused(client: StoreClient) -> i64 {
    for number in 1.. {
        let put = pb::PutRequest { key: format!("/fenced/{number}").into(), ..Default::default() };
        if let Err(status) = client.kv().put(put).await {
            let reasons = ["corrupt cluster", "user name is empty"];
            assert!(reasons.iter().any(|reason| status.message().contains(reason)), "{status}");
            return number - 1;
        }
        // An unoptimized target on a busy machine cannot keep up with etcd, and `--finish` waits
        // for a lag below 10,000 revisions.
        if number > 2000 {
            tokio::time::sleep(POLL_INTERVAL * 10).await;
        }
    }
    unreachable!("numbers do not end")
}

#[tokio::test]
async fn fence_stops_writes_and_keeps_all_acknowledged_ones() {
    for program in source_programs() {
        assert_fences(&program).await;
    }
}

async fn assert_fences(program: &Path) {
    let scratch = Scratch::new();
    let (old, new) = (scratch.path("old"), scratch.path("new"));
    let source = Member::on_data_dir(program, &old).started().await;
    let client = source.connect().await;
    client.put("/first", b"1", 0).await;
    let writer = tokio::spawn(write_until_refused(source.connect().await));
    drop(Migration::start(&["--from", &source.client_url, "--data-dir", &new]));
    let mut finish = vec!["migrate", "--from", &source.client_url, "--data-dir", &new, "--finish", "--fence"];
    assert!(stderr_of_failure(&finish).contains("--user"));
    finish.extend(["--user", "root:secret"]);
    let owned: Vec<String> = finish.iter().map(ToString::to_string).collect();
    let printed =
        tokio::task::spawn_blocking(move || stdout_of(KELSON, &owned.iter().map(String::as_str).collect::<Vec<_>>()));
    assert!(printed.await.unwrap().contains("--unfreeze"));
    let last = writer.await.unwrap() + 1;
    assert!(client.all_at(0).await.is_err());
    // Expiry is a revocation, so not even root may revoke a lease.
    let refused =
        stderr_of_failure(&["ctl", "--endpoints", &source.client_url, "--user", "root:secret", "lease", "revoke", "1"]);
    assert!(refused.contains("corrupt cluster"), "{refused}");
    let member = Member::on_data_dir(KELSON, &new).started().await;
    let there = member.connect().await.all_at(0).await.unwrap();
    assert_eq!((there.count, there.header.unwrap().revision), (last, last + 1), "and no users came with it");

    // Fencing again must work even though the fence's user exists, both with auth enabled and after
    // it is disabled.
    let again = |dir: &str, user: &str| {
        let dir = scratch.path(dir);
        stdout_of(
            KELSON,
            &["migrate", "--from", &source.client_url, "--data-dir", &dir, "--finish", "--fence", "--user", user],
        )
    };
    let everything = format!("Everything up to revision {} ", last + 1);
    assert!(again("second", "root:secret").starts_with(&everything));
    stdout_of(KELSON, &["migrate", "--from", &source.client_url, "--unfreeze", "--user", "root:secret"]);
    assert!(client.all_at(0).await.is_ok());
    let printed = again("third", "root:another");
    assert!(printed.starts_with(&everything) && printed.contains("--unfreeze"), "{printed}");
    assert!(client.all_at(0).await.is_err());
}

#[tokio::test]
async fn migration_takes_new_snapshot_after_compaction_or_auth_change() {
    for program in source_programs() {
        migrate_with_new_snapshots(&program).await;
    }
}

async fn migrate_with_new_snapshots(program: &Path) {
    let scratch = Scratch::new();
    let (old, new) = (scratch.path("old"), scratch.path("new"));
    let source = Member::on_data_dir(program, &old).started().await;
    let client = source.connect().await;
    client.put("/a", b"1", 0).await;
    let args = ["--from", &source.client_url, "--data-dir", &new];
    drop(Migration::start(&args));
    // A watch cannot deliver compacted revisions or users' password hashes, so both need a new
    // snapshot.
    let last = client.put("/a", b"2", 0).await;
    let last = client.put("/a", b"3", 0).await.max(last);
    client.kv().compact(pb::CompactionRequest { revision: last, physical: true }).await.unwrap();
    drop(Migration::start(&args));
    client.enable_auth("root", "secret").await;
    assert!(stderr_of_failure(&[&["migrate"][..], &args].concat()).contains("user name"), "a login is now required");
    let user = ["--finish", "--user", "root:secret"];
    stdout_of(KELSON, &[&["migrate"][..], &args, &user].concat());

    let token = ["--initial-cluster-token", "other"];
    let other = Member::on_data_dir(KELSON, scratch.path("other")).with_flags(&token).started().await;
    other.connect().await.put("/other", b"1", 0).await;
    let member = Member::on_data_dir(KELSON, &new).started().await;
    let file = scratch.path("s.db");
    let save = ["snapshot", "save", &file, "--endpoints", &member.client_url];
    assert!(stderr_of_failure(&save).contains("user name"));
    stdout_of(KELSON, &[&save[..], &["--user", "root:secret"]].concat());
    drop(member);

    // A directory follows only one cluster. If that cluster is lost, `--without-source` finishes
    // with the local data.
    let site = scratch.path("site");
    let follow = |url| ["--from", url, "--data-dir", site.as_str()];
    drop(Migration::start(&follow(&other.client_url)));
    let refused =
        stderr_of_failure(&[&["migrate"][..], &follow(&source.client_url), &["--user", "root:secret"]].concat());
    assert!(refused.contains("follows cluster"), "{refused}");
    let last = other.connect().await.all_at(0).await.unwrap().kvs;
    drop(other);
    stdout_of(KELSON, &["migrate", "--data-dir", &site, "--finish", "--without-source"]);
    let member = Member::on_data_dir(KELSON, &site).started().await;
    assert_eq!(member.connect().await.all_at(0).await.unwrap().kvs, last);
}

/// A proxy that mimics etcd 3.4 by rejecting `AuthStatus`, which hides the auth state and auth
/// revision.
struct Etcd34Proxy {
    url: String,
    _serving: JoinSet<()>,
}

impl Etcd34Proxy {
    async fn start(member: &Member) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let member = member.connect().await.0;
        let service = service_fn(move |request: http::Request<Incoming>| {
            let member = member.clone();
            async move {
                if request.uri().path() == "/etcdserverpb.Auth/AuthStatus" {
                    return Ok(Status::unimplemented("unknown method AuthStatus").into_http());
                }
                member.oneshot(request.map(Body::new)).await
            }
        });
        let mut serving = JoinSet::new();
        serving.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((socket, _)) = listener.accept().await {
                let connection = http2::Builder::new(TokioExecutor::new());
                connections.spawn(connection.serve_connection(TokioIo::new(socket), service.clone()));
            }
        });
        Self { url, _serving: serving }
    }
}

/// Auth must be enabled on the new member even if it was enabled only after the last snapshot, or
/// the source is etcd 3.4.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn migration_preserves_users_and_auth_state() {
    for is_old in [false, true] {
        let scratch = Scratch::new();
        let (new, early) = (scratch.path("new"), scratch.path("early"));
        let source = Member::on_data_dir(KELSON, scratch.path("old")).started().await;
        source.connect().await.put("/a", b"1", 0).await;
        let old = Etcd34Proxy::start(&source).await;
        let from = if is_old { &old.url } else { &source.client_url };
        let follow = |dir| ["--from", from, "--data-dir", dir];
        drop(Migration::start(&follow(&early)));
        drop(Migration::start(&follow(&new)));
        let change =
            |args: &[&str]| drop(stdout_of(KELSON, &[&["ctl", "--endpoints", &source.client_url], args].concat()));
        change(&["user", "add", "root:secret"]);
        change(&["role", "add", "root"]);
        change(&["user", "grant-role", "root", "root"]);
        drop(Migration::start(&follow(&new)));
        change(&["auth", "enable"]);
        let finish = |dir, more: &[&str]| {
            stdout_of(KELSON, &[&["migrate", "--finish", "--user", "root:secret"], &follow(dir)[..], more].concat())
        };
        finish(&new, &[]);
        let member = Member::on_data_dir(KELSON, &new).started().await;
        let refused = member.connect().await.all_at(0).await.unwrap_err();
        assert!(refused.message().contains("user name is empty"), "{is_old}: {refused}");

        // Authentication with root as the only user is not mistaken for a lockout.
        assert!(finish(&early, &["--fence"]).contains("--unfreeze"));
        let member = Member::on_data_dir(KELSON, &early).started().await;
        assert!(member.connect().await.all_at(0).await.is_err());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn password_changed_on_etcd_3_4_reaches_the_directory() {
    let scratch = Scratch::new();
    let new = scratch.path("new");
    let source = Member::on_data_dir(KELSON, scratch.path("old")).with_flags(&["--bcrypt-cost=4"]).started().await;
    let ctl = |member: &Member, line: &str| {
        let words = ["ctl", "--endpoints", &member.client_url].into_iter().chain(line.split(' '));
        stdout_of(KELSON, &words.collect::<Vec<_>>())
    };
    let old = Etcd34Proxy::start(&source).await;
    let args = ["--from", &old.url, "--data-dir", &new];
    ctl(&source, "user add root:old");
    drop(Migration::start(&args));
    ctl(&source, "user delete root");
    ctl(&source, "user add root:new");
    stdout_of(KELSON, &[&["migrate", "--finish"][..], &args].concat());
    let member = Member::on_data_dir(KELSON, &new).started().await;
    for line in ["user grant-role root root", "auth enable", "--user root:new get /a"] {
        ctl(&member, line);
    }
}

/// A TCP proxy that can stop forwarding without closing either connection.
struct TcpProxy {
    url: String,
    is_cut: watch::Sender<bool>,
    _serving: JoinSet<()>,
}

impl TcpProxy {
    async fn start(server: &str) -> Self {
        let url = free_url();
        let address = |url: &str| url.strip_prefix("http://").unwrap().to_owned();
        let listener = TcpListener::bind(address(&url)).await.unwrap();
        let (server, (is_cut, cut)) = (address(server), watch::channel(false));
        let mut serving = JoinSet::new();
        serving.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((mut near, _)) = listener.accept().await {
                let (server, mut cut) = (server.clone(), cut.clone());
                connections.spawn(async move {
                    let Ok(mut far) = TcpStream::connect(server).await else { return };
                    tokio::select! {
                        biased;
                        is_cut = cut.wait_for(|is_cut| *is_cut) => drop(is_cut),
                        _ = copy_bidirectional(&mut near, &mut far) => return,
                    }
                    // Keep both connections open but silent.
                    drop(cut.wait_for(|is_cut| !is_cut).await);
                });
            }
        });
        Self { url, is_cut, _serving: serving }
    }
}

/// Reads the standby's revision and the source's last known revision from the metrics file.
fn progress(dir: &str) -> Option<(i64, i64)> {
    let text = fs::read_to_string(Path::new(dir).join("standby.prom")).ok()?;
    let value = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
    Some((value("kelson_standby_revision ")?, value("kelson_standby_source_revision ")?))
}

/// Needs a worker thread to run the TCP proxy while the test blocks on child processes.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn standby_survives_source_failures_and_takes_over() {
    for program in source_programs() {
        run_standby(&program).await;
    }
}

async fn run_standby(program: &Path) {
    let scratch = Scratch::new();
    let (old, new, planned) = (scratch.path("old"), scratch.path("new"), scratch.path("planned"));
    let (at, unreachable, peer) = (free_url(), free_url(), free_url());
    let proxy = TcpProxy::start(&at).await;
    let from = format!("{unreachable},{}", proxy.url);
    let refused = stderr_of_failure(&["migrate", "--from", &from, "--data-dir", &scratch.path("nothing")]);
    assert!(refused.contains(&proxy.url), "the source is unreachable: {refused}");

    let quick = ["--keepalive-time=200ms", "--keepalive-timeout=500ms", "--dial-timeout=500ms"];
    let args = ["--from", &from, "--data-dir", &new];
    let (page, log) = (free_url(), scratch.path("log"));
    let follow = || {
        let mut command = Command::new(KELSON);
        command.arg("migrate").args(args).args(quick).args(["--standby", "--listen-metrics-urls", &page]);
        Migration(command.stderr(fs::File::create(&log).unwrap()).spawn().unwrap())
    };
    // The standby starts before its source and waits for it.
    let standby = follow();
    let start = || Member::on_data_dir(program, &old).with_peer_url(&peer).with_second_client_url(&at).started();
    let reaches = async |last: i64| {
        let what = format!("the standby at revision {last}");
        wait::until(&what, || async { progress(&new) == Some((last, last)) }).await;
    };
    let mut source = start().await;
    source.connect().await.fill().await;
    let mut last = source.connect().await.read_state().await.revision;
    source.connect().await.assert_continues_after(last).await;
    reaches(last + 1).await;
    let mut asking = TcpStream::connect(page.strip_prefix("http://").unwrap()).await.unwrap();
    asking.write_all(b"GET /metrics HTTP/1.1\r\nhost: here\r\nconnection: close\r\n\r\n").await.unwrap();
    let mut shown = String::new();
    asking.read_to_string(&mut shown).await.unwrap();
    assert!(shown.starts_with("HTTP/1.1 200 OK") && shown.contains("kelson_standby_source_revision "), "{shown}");

    for round in 0..3 {
        // Kill the source during writes and restart it.
        let client = source.connect().await;
        let writer = tokio::spawn(async move {
            for number in 0.. {
                let put = pb::PutRequest { key: format!("/{round}/{number}").into(), ..Default::default() };
                if client.kv().put(put).await.is_err() {
                    break;
                }
            }
        });
        tokio::time::sleep(POLL_INTERVAL * 40).await;
        drop(source);
        writer.await.unwrap();
        source = start().await;
        last = source.connect().await.put("/there/again", b"", 0).await;
        reaches(last).await;
    }
    proxy.is_cut.send(true).unwrap();
    for number in 0..test_size(LAST_PUTS / 10, LAST_PUTS) {
        last = source.connect().await.put(&format!("/cut/{number}"), b"off", 0).await;
    }
    proxy.is_cut.send(false).unwrap();
    reaches(last).await;

    // Perform a planned switchover on a copy of the standby.
    drop(standby);
    copy_dir(&new, &planned);
    stdout_of(KELSON, &["migrate", "--from", &at, "--data-dir", &planned, "--finish"]);
    stdout_of(KELSON, &["migrate", "--from", &at, "--unfreeze"]);
    let before = source.connect().await.read_state().await;
    let member = Member::on_data_dir(KELSON, &planned).started().await;
    assert_eq!(member.connect().await.read_state().await, before);
    drop(member);

    // The standby must not follow a source that was restored from a backup and has diverged,
    // because that would discard newer data.
    let (backup, set_back) = (scratch.path("backup.db"), scratch.path("set back"));
    stdout_of(KELSON, &["snapshot", "save", &backup, "--endpoints", &at]);
    source.connect().await.put("/behind", b"the backup", 0).await;
    let mut standby = follow();
    reaches(last + 1).await;
    drop(source);
    if program == Path::new(KELSON) {
        stdout_of(KELSON, &["snapshot", "restore", &backup, "--data-dir", &set_back]);
    } else {
        let identity = ["--initial-advertise-peer-urls", &peer, "--initial-cluster", &format!("default={peer}")];
        let restore = ["snapshot", "restore", &backup, "--data-dir", &set_back];
        stdout_of(program.with_file_name("etcdutl"), &[&restore[..], &identity].concat());
    }
    let mut other = Member::on_data_dir(program, &set_back).with_peer_url(&peer).started().await;
    other.connect().await.put("/instead", b"", 0).await;
    other.connect().await.put("/and", b"more", 0).await;
    other.stop().await;
    let other =
        Member::on_data_dir(program, &set_back).with_peer_url(&peer).with_second_client_url(&at).started().await;
    wait::until("the standby to end", || {
        let has_ended = standby.0.try_wait().unwrap().is_some();
        async move { has_ended }
    })
    .await;
    let printed = fs::read_to_string(&log).unwrap();
    // If a hash comparison was still pending, it detects the divergence first.
    assert!(
        printed.contains("it was restored from a backup") || printed.contains("hash mismatch at revision"),
        "{printed}"
    );
    drop((standby, other));

    // A standby killed while replacing its data with a new snapshot recovers from that snapshot.
    let cut_off = scratch.path("cut off");
    copy_dir(&new, &cut_off);
    fs::copy(&backup, Path::new(&cut_off).join("image.db")).unwrap();
    fs::remove_file(Path::new(&cut_off).join("version")).unwrap();
    fs::remove_dir_all(Path::new(&cut_off).join("member/log")).unwrap();
    let printed = stdout_of(KELSON, &["migrate", "--data-dir", &cut_off, "--finish", "--without-source"]);
    assert!(printed.contains(&format!("LOST: revisions {} to ", last + 1)), "{printed}");
    source = start().await;

    // Fail over after losing the source.
    let standby = follow();
    last = source.connect().await.put("/last", b"words", 0).await;
    reaches(last).await;
    drop(source);
    drop(standby);
    let noted = Path::new(&new).join("standby.prom");
    let heard = fs::read_to_string(&noted).unwrap();
    let more = heard.replace(&format!("source_revision {last}"), &format!("source_revision {}", last + 3));
    fs::write(&noted, more).unwrap();
    let printed = stdout_of(KELSON, &["migrate", "--data-dir", &new, "--finish", "--without-source"]);
    assert!(printed.contains(&format!("LOST: revisions {} to {}, and any writes", last + 1, last + 3)), "{printed}");
    assert!(!noted.exists());
    let member = Member::on_data_dir(KELSON, &new).started().await;
    let there = member.connect().await.all_at(0).await.unwrap();
    assert!(there.kvs.iter().any(|kv| kv.key() == b"/last" && kv.mod_revision() == last));
    // A client may have seen the lost revisions, so they are never issued again.
    let refused = member.connect().await.all_at(last + 3).await.unwrap_err();
    assert!(refused.message().contains("compacted"), "{refused}");
}

/// Copies a directory recursively.
fn copy_dir(from: &str, to: &str) {
    for (path, bytes) in files(Path::new(from)) {
        let copy = Path::new(to).join(path.strip_prefix(from).unwrap());
        fs::create_dir_all(copy.parent().unwrap()).unwrap();
        fs::write(copy, bytes).unwrap();
    }
}

/// Replaces every occurrence of `from` in the files under `dir`. Returns the number of
/// replacements.
fn replace_bytes(dir: &str, from: &[u8], to: &[u8]) -> usize {
    let mut found = 0;
    for (path, mut bytes) in files(Path::new(dir)) {
        let places: Vec<_> =
            (0..bytes.len().saturating_sub(from.len())).filter(|at| bytes[*at..].starts_with(from)).collect();
        for at in &places {
            bytes[*at..*at + to.len()].copy_from_slice(to);
        }
        if !places.is_empty() {
            fs::write(&path, bytes).unwrap();
        }
        found += places.len();
    }
    found
}

#[tokio::test]
async fn verify_reports_corrupt_files_and_diverged_members() {
    let scratch = Scratch::new();
    let (first, second, file) = (scratch.path("first"), scratch.path("second"), scratch.path("s.db"));
    let mut member = Member::on_data_dir(KELSON, &first).started().await;
    let client = member.connect().await;
    client.put("/marked/one", b"1", 0).await;
    let last = client.put("/more/two", b"2", 0).await;
    stdout_of(KELSON, &["snapshot", "save", &file, "--endpoints", &member.client_url]);
    stdout_of(
        KELSON,
        &["snapshot", "restore", &file, "--data-dir", &second, "--initial-cluster-token=copy", KEEP_REVISION],
    );
    let mut other = Member::on_data_dir(KELSON, &second).started().await;
    let both = format!("{},{}", member.client_url, other.client_url);
    let compare = ["verify", "--endpoints", &both, "--allow-other-cluster"];
    let output = run(KELSON, &compare[..3]);
    assert!(!output.status.success() && String::from_utf8(output.stdout).unwrap().contains("separate clusters"));
    assert!(stdout_of(KELSON, &compare).ends_with("all hashes match\n"));
    client.put("/more/three", b"3", 0).await;
    other.connect().await.put("/more/three", b"4", 0).await;
    let output = run(KELSON, &compare);
    assert!(!output.status.success() && String::from_utf8(output.stdout).unwrap().contains("has corrupt data"));
    member.stop().await;
    other.stop().await;

    for data in [&first, &second] {
        let inspection = stdout_of(KELSON, &["inspect", data]);
        assert!(
            inspection.contains(&format!("revision   {},", last + 1)) && inspection.contains(" /more/*"),
            "{inspection}"
        );
        assert!(inspection.contains("\nmemory     a member needs "), "{inspection}");
        let whole = stdout_of(KELSON, &["verify", data]);
        assert!(whole.contains("ok       log: ") && !whole.contains("CORRUPT"), "{whole}");
    }
    for (data, below, damaged) in [(&first, "member/log", "log: "), (&second, "member/state/data", "data file ")] {
        let dir = Path::new(data).join(below);
        assert!(replace_bytes(dir.to_str().unwrap(), b"/marked/", b"/MARKED/") > 0, "{below}");
        let output = run(KELSON, &["verify", data]);
        let found = String::from_utf8(output.stdout).unwrap();
        assert!(!output.status.success() && found.contains(&format!("CORRUPT  {damaged}")), "{found}");
    }
}

/// Runs a kelson command that must succeed with `dir` mounted read-only, and returns its stdout.
/// Returns `None` if mounting is not permitted.
fn run_read_only(dir: &str, args: &[&str]) -> Option<String> {
    const MOUNT: &str =
        r#"mount --bind "$0" "$0" && mount -o remount,bind,ro "$0" && ! touch "$0/lock" && echo mounted && exec "$@""#;
    let output = Command::new("unshare").args(["--mount", "sh", "-c", MOUNT, dir, KELSON]).args(args).output().ok()?;
    let printed = String::from_utf8(output.stdout).unwrap().strip_prefix("mounted\n")?.to_owned();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Some(printed)
}

#[tokio::test]
async fn recover_salvages_intact_data_and_reports_losses() {
    let scratch = Scratch::new();
    let (old, whole, part) = (scratch.path("old"), scratch.path("whole"), scratch.path("part"));
    let mut member = Member::on_data_dir(KELSON, &old).started().await;
    let client = member.connect().await;
    client.fill().await;
    let before = client.read_state().await;
    client.assert_continues_after(before.revision).await;
    let marked = client.put("/marked/one", &[b'1'; 5000], 0).await;
    for number in 0..10 {
        client.put(&format!("/behind/{number}"), &[b'2'; 1000], 0).await;
    }
    let after = client.read_state().await;
    member.stop().await;
    // On a busy machine, shutdown may time out before the manifest is complete, so retry.
    let newest = format!("revision {},", after.revision);
    for _ in 0..10 {
        if String::from_utf8_lossy(&run(KELSON, &["verify", &old]).stdout).contains(&newest) {
            break;
        }
        Member::on_data_dir(KELSON, &old).started().await.stop().await;
    }
    assert!(replace_bytes(&format!("{old}/member/log"), b"/marked/", b"/MARKED/") > 0);
    let refused = start_failure(KELSON, &old, &[]).await;
    assert!(refused.contains("kelson recover"), "{refused}");

    // The data files still have the entry that is corrupt in the WAL.
    let before = files(Path::new(&old));
    let printed = stdout_of(KELSON, &["recover", &old, "--data-dir", &whole]);
    assert!(printed.starts_with("corrupt: ") && printed.contains("\nNo data loss detected"), "{printed}");
    assert!(files(Path::new(&old)) == before, "the damaged directory stays as it is");
    let beside = scratch.path("beside");
    match run_read_only(&old, &["recover", &old, "--data-dir", &beside]) {
        Some(again) => assert!(printed.replace(&whole, &beside).starts_with(again.split_once("Bumped").unwrap().0)),
        None => println!("left out: nothing can be mounted read-only here"),
    }
    let mut member = Member::on_data_dir(KELSON, &whole).started().await;
    member.connect().await.read_state().await.assert_bumped_from(&after);
    member.stop().await;

    fs::remove_dir_all(Path::new(&old).join("member/state/data")).unwrap();
    let printed = stdout_of(KELSON, &["recover", &old, "--data-dir", &part]);
    assert!(printed.contains(&format!("LOST: every revision from {marked} on")), "{printed}");
    let member = Member::on_data_dir(KELSON, &part).started().await;
    assert!(member.connect().await.put("/again", b"", 0).await > after.revision);
}

/// Migrates from kelson back to etcd while the migrate process, the target and the source are
/// killed in turn.
#[tokio::test]
async fn migration_to_etcd_preserves_revisions() {
    let Some(etcd_tools) = etcd_dir() else { return };
    let scratch = Scratch::new();
    let (ours, theirs, file) = (scratch.path("ours"), scratch.path("theirs"), scratch.path("s.db"));
    let (ours_at, theirs_at) = (free_url(), free_url());
    // Use URLs that are stable across restarts.
    let start_ours = || Member::on_data_dir(KELSON, &ours).with_second_client_url(&ours_at).started();
    let source = start_ours().await;
    let client = source.connect().await;
    client.fill().await;
    client.assert_continues_after(client.read_state().await.revision).await;
    let grant = async |client: &StoreClient, id, ttl| {
        client.lease().lease_grant(pb::LeaseGrantRequest { ttl, id }).await.unwrap();
    };
    grant(&client, 101, 900).await;
    grant(&client, 102, 900).await;
    client.put("/leased/again", b"1", 101).await;
    stdout_of(KELSON, &["snapshot", "save", &file, "--endpoints", &source.client_url]);
    let peer = free_url();
    let identity = ["--initial-advertise-peer-urls", &peer, "--initial-cluster", &format!("default={peer}")];
    stdout_of(
        etcd_tools.join("etcdutl"),
        &[&["snapshot", "restore", &file, "--data-dir", &theirs][..], &identity].concat(),
    );
    let start_theirs = || {
        Member::on_data_dir(etcd_tools.join("etcd"), &theirs)
            .with_peer_url(&peer)
            .with_second_client_url(&theirs_at)
            .started()
    };
    let target = start_theirs().await;

    let args = ["--from", &ours_at, "--to", &theirs_at];
    let write = async |client: &StoreClient, round: &str| {
        for number in 0..50 {
            client.put(&format!("/{round}/{number:02}"), b"back", 0).await;
        }
        client.delete(&format!("/{round}/10"), &format!("/{round}/20")).await;
        client.put(&format!("/leased/{round}"), b"with it", LEASE).await
    };
    let follower = Migration::start(&args);
    write(&client, "while").await;
    // Revoke a lease with more keys than fit in one etcd transaction, as happens with Kubernetes
    // Events.
    client.lease().lease_grant(pb::LeaseGrantRequest { ttl: 900, id: 98 }).await.unwrap();
    for number in 0..LAST_PUTS {
        client.put(&format!("/event/{number:03}"), b"soon over", 98).await;
    }
    client.lease().lease_revoke(pb::LeaseRevokeRequest { id: 98 }).await.unwrap();
    drop(follower);
    write(&client, "without").await;
    let follower = Migration::start(&args);
    drop(target);
    write(&client, "nobody there").await;
    let target = start_theirs().await;
    drop((client, source));
    let source = start_ours().await;
    let last = write(&source.connect().await, "again").await;
    wait::until("it goes on when all are back", || async {
        target.connect().await.all_at(0).await.unwrap().header.unwrap().revision == last
    })
    .await;
    drop(follower);
    let client = source.connect().await;
    // Reuse the lease IDs with a different TTL.
    for id in [101, 102] {
        client.lease().lease_revoke(pb::LeaseRevokeRequest { id }).await.unwrap();
        grant(&client, id, 300).await;
    }
    let last = client.put("/leased/again", b"2", 101).await;
    // This lease has no keys, so no watch event reveals it.
    grant(&client, 78, 300).await;
    let printed = stdout_of(KELSON, &[&["migrate"][..], &args, &["--finish"]].concat());
    assert!(printed.contains(&format!("revision {last},")), "{printed}");
    for id in [78, 101, 102] {
        let asked = pb::LeaseTimeToLiveRequest { id, keys: false };
        let lease = target.connect().await.lease().lease_time_to_live(asked).await.unwrap().into_inner();
        assert_eq!(lease.granted_ttl, 300, "{id}");
    }
    let (here, there) =
        (source.connect().await.all_at(0).await.unwrap(), target.connect().await.all_at(0).await.unwrap());
    assert_eq!((here.kvs, last), (there.kvs, there.header.unwrap().revision));

    stdout_of(KELSON, &["migrate", "--from", &ours_at, "--unfreeze"]);
    target.connect().await.put("/mine", b"", 0).await;
    let refused = stderr_of_failure(&[&["migrate"][..], &args].concat());
    assert!(refused.contains("allow no other writes"), "{refused}");
}

/// Migrates into a running three-member kelson cluster. The migrate process is killed repeatedly,
/// and clients write until they are fenced.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn migration_to_running_cluster_keeps_acknowledged_writes() {
    for program in source_programs() {
        let (scratch, peer_urls) = (Scratch::new(), [free_url(), free_url(), free_url()]);
        let source = Member::on_data_dir(&program, scratch.path("old")).started().await;
        let client = source.connect().await;
        client.fill().await;
        client.assert_continues_after(client.read_state().await.revision).await;
        let members = start_restored_cluster(&source, &scratch, &peer_urls).await;
        let args = ["--from", &source.client_url, "--to", &members[1].client_url];
        for round in 0..3 {
            let _follower = Migration::start(&args);
            let puts = (0..LAST_PUTS).map(|number| format!("/while/{}", number % 7)).collect::<Vec<_>>();
            futures_util::future::join_all(puts.iter().map(|key| client.put(key, b"again", round % 2 * LEASE))).await;
            client.delete("/while/2", "/while/5").await;
        }
        let writer = tokio::spawn(write_until_refused(source.connect().await));
        let finish = [&["migrate"][..], &args, &["--finish", "--fence", "--user", "root:secret"]].concat();
        let printed = stdout_of(KELSON, &finish);
        assert!(printed.contains("with the same hash") && printed.contains("--unfreeze"), "{printed}");
        assert_eq!(stdout_of(KELSON, &finish), printed, "a run can be repeated after the fence");
        let last = format!("/fenced/{}", writer.await.unwrap());
        stdout_of(KELSON, &["migrate", "--from", &source.client_url, "--unfreeze", "--user", "root:secret"]);
        let there = members[2].connect().await.all_at(0).await.unwrap().kvs;
        assert!(there.iter().any(|record| record.key() == last.as_bytes()));
        assert_eq!(there, client.all_at(0).await.unwrap().kvs);

        // The fence's user remains on the source.
        let refused = stderr_of_failure(&[&["migrate"][..], &args, &["--finish"]].concat());
        assert!(refused.contains("but users or roles have changed"), "{refused}");
    }
}

/// Starts three members that are restored from a snapshot of `source`.
async fn start_restored_cluster(source: &Member, scratch: &Scratch, peer_urls: &[String; 3]) -> Vec<Member> {
    let (file, cluster) = (scratch.path("s.db"), initial_cluster(peer_urls));
    stdout_of(KELSON, &["snapshot", "save", &file, "--endpoints", &source.client_url]);
    for (name, url) in NAMES.into_iter().zip(peer_urls) {
        let (data, identity) = (scratch.path(name), ["--name", name, "--initial-advertise-peer-urls", url]);
        let restore = ["snapshot", "restore", &file, "--data-dir", &data, "--initial-cluster", &cluster];
        stdout_of(KELSON, &[&restore[..], &identity, &[KEEP_REVISION]].concat());
    }
    start_cluster(Path::new(KELSON), scratch, peer_urls, &[]).await
}

/// If an operator's `auth enable` were mistaken for an earlier fence, the copy would lack the users
/// and admit every client.
#[tokio::test]
async fn auth_enabled_after_snapshot_is_not_mistaken_for_fence() {
    let scratch = Scratch::new();
    let (file, running, standing) = (scratch.path("s.db"), scratch.path("running"), scratch.path("standing"));
    let source = Member::on_data_dir(KELSON, scratch.path("old")).started().await;
    source.connect().await.put("/a", b"1", 0).await;
    stdout_of(KELSON, &["snapshot", "save", &file, "--endpoints", &source.client_url]);
    stdout_of(KELSON, &["snapshot", "restore", &file, "--data-dir", &running, KEEP_REVISION]);
    let target = Member::on_data_dir(KELSON, &running).started().await;
    drop(Migration::start(&["--from", &source.client_url, "--data-dir", &standing]));
    for words in ["user add root:secret", "user add alice:hers", "user grant-role root root", "auth enable"] {
        stdout_of(
            KELSON,
            &["ctl", "--endpoints", &source.client_url].into_iter().chain(words.split(' ')).collect::<Vec<_>>(),
        );
    }
    let finish = ["migrate", "--from", &source.client_url, "--finish", "--fence", "--user", "root:secret"];
    let refused = stderr_of_failure(&[&finish[..], &["--to", &target.client_url]].concat());
    assert!(refused.contains("user alice exists only on the source"), "{refused}");
    let put = ["ctl", "--endpoints", &source.client_url, "--user", "root:secret", "put", "/a", "2"];
    stdout_of(KELSON, &put);

    // A directory takes a new snapshot. The freeze stops the users, and lifting it keeps them.
    stdout_of(KELSON, &[&finish[..], &["--data-dir", &standing]].concat());
    assert!(stderr_of_failure(&put).contains("corrupt cluster"));
    stdout_of(KELSON, &["migrate", "--from", &source.client_url, "--unfreeze", "--user", "root:secret"]);
    stdout_of(KELSON, &put);
    for member in [source, Member::on_data_dir(KELSON, &standing).started().await] {
        assert!(member.connect().await.all_at(0).await.unwrap_err().message().contains("user name is empty"));
    }
}
