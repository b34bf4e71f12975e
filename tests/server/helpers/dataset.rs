//! Fixtures for snapshot and migration tests: kelson and etcd processes, and a data set that covers
//! everything a migration must preserve.
#![allow(dead_code, reason = "each test file uses its part")]

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use kelson::proto::Record;
use kelson::proto::etcdserverpb as pb;
use pb::auth_client::AuthClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use rustix::process::{Pid, Signal, kill_process};
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

use crate::port::free_url;

pub const KELSON: &str = env!("CARGO_BIN_EXE_kelson");
/// Number of readiness checks at startup. It is high because build machines can be slow.
pub const START_ATTEMPTS: u32 = 600;
pub const START_PAUSE: Duration = Duration::from_millis(100);
pub const LEASE: i64 = 0x1234;
pub const LEASE_TTL: i64 = 600;
pub const BUMP: i64 = 1_000_000_000;
pub const BIG_BYTES: usize = 300_000;

/// Returns the directory with etcd's binaries, or prints a skip notice if they are missing.
pub fn peers() -> Option<PathBuf> {
    let home = || Some(PathBuf::from(std::env::var_os("HOME")?).join(".cache/kelson-peers"));
    let dir = std::env::var_os("KELSON_PEERS").map(PathBuf::from).or_else(home)?;
    if ["etcd", "etcdctl", "etcdutl"].iter().all(|program| dir.join(program).is_file()) {
        return Some(dir);
    }
    println!("skipped: no etcd, etcdctl, etcdutl in {}", dir.display());
    println!(
        "take them from https://github.com/etcd-io/etcd/releases/tag/v3.7.3 and set KELSON_PEERS to their directory"
    );
    None
}

pub fn run(program: impl AsRef<Path>, args: &[&str]) -> Output {
    let mut command = Command::new(program.as_ref());
    let has = |flag| args.iter().any(|arg| arg.starts_with(flag));
    // On a busy machine, the bcrypt hash of a login outlasts the default timeouts.
    if has("--user") && !has("--dial-timeout") && !has("--command-timeout") {
        command.envs([("ETCDCTL_DIAL_TIMEOUT", "1m"), ("ETCDCTL_COMMAND_TIMEOUT", "1m")]);
    }
    command.args(args).stdin(Stdio::null()).output().expect("the program starts")
}

/// Runs a command that must succeed and returns its stdout.
pub fn text(program: impl AsRef<Path>, args: &[&str]) -> String {
    let output = run(program, args);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{args:?}: {stderr}");
    String::from_utf8(output.stdout).unwrap()
}

/// Runs `kelson` with arguments that must fail and returns its stderr.
pub fn refusal(args: &[&str]) -> String {
    let output = run(KELSON, args);
    assert!(!output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stdout));
    String::from_utf8(output.stderr).unwrap()
}

/// A temporary directory for one test.
pub struct Scratch(pub tempfile::TempDir);

impl Scratch {
    pub fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    pub fn path(&self, name: &str) -> String {
        self.0.path().join(name).to_str().unwrap().to_owned()
    }
}

/// A running kelson or etcd process, killed on drop.
pub struct Member {
    pub child: Child,
    pub url: String,
    pub peer_url: String,
}

impl Drop for Member {
    fn drop(&mut self) {
        self.child.kill().expect("it is our child");
        self.child.wait().expect("it is our child");
    }
}

/// Spawns `command` with stdout discarded and stderr inherited.
pub fn spawn(command: &mut Command) -> Child {
    command.stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap()
}

impl Member {
    /// Starts `program` on `data_dir` with etcd's flags and waits until it serves requests. A
    /// restored etcd needs the `peer_url` that it was restored with.
    pub async fn start(program: impl AsRef<Path>, data_dir: &str, peer_url: Option<&str>) -> Self {
        Self::start_with(program, data_dir, peer_url, None, &[]).await
    }

    /// Like [`Member::start`], with extra flags and an optional second client URL.
    pub async fn start_with(
        program: impl AsRef<Path>,
        data_dir: &str,
        peer_url: Option<&str>,
        more_url: Option<&str>,
        more: &[&str],
    ) -> Self {
        let url = free_url();
        let urls = [Some(url.as_str()), more_url].into_iter().flatten().collect::<Vec<_>>().join(",");
        let listen = free_url();
        let mut command = Command::new(program.as_ref());
        command.args(["--data-dir", data_dir, "--log-level", "error"]).args([
            "--listen-client-urls",
            &urls,
            "--advertise-client-urls",
            &urls,
        ]);
        command.args(more);
        let peer_url = peer_url.unwrap_or(&listen).to_owned();
        command.args(["--listen-peer-urls", &peer_url]);
        if !program.as_ref().ends_with("kelson") {
            let cluster = format!("default={peer_url}");
            command.args(["--initial-advertise-peer-urls", &peer_url, "--initial-cluster", &cluster]);
        }
        let member = Self { child: spawn(&mut command), url, peer_url };
        member.answering().await
    }

    /// Waits until the member serves requests.
    pub async fn answering(mut self) -> Self {
        for _ in 0..START_ATTEMPTS {
            if let Some(status) = self.child.try_wait().unwrap() {
                panic!("the member at {}: {status}", self.url);
            }
            if let Ok(channel) = Endpoint::from_shared(self.url.clone()).unwrap().connect().await {
                let get = pb::RangeRequest { key: "x".into(), ..Default::default() };
                // With auth enabled, a ready member rejects anonymous requests with
                // `InvalidArgument`.
                let answer = KvClient::new(channel).range(get).await;
                if answer.map_or_else(|status| status.code() == Code::InvalidArgument, |_| true) {
                    return self;
                }
            }
            tokio::time::sleep(START_PAUSE).await;
        }
        panic!("the member at {} does not answer", self.url);
    }

    pub async fn client(&self) -> Client {
        Client(Endpoint::from_shared(self.url.clone()).unwrap().connect().await.unwrap())
    }

    /// Shuts the member down gracefully.
    pub fn stop(mut self) {
        kill_process(Pid::from_child(&self.child), Signal::TERM).unwrap();
        self.child.wait().unwrap();
    }

    /// Stops an etcd that has just started on a restored directory, after its first database commit.
    ///
    /// etcd serves requests before it handles SIGTERM, so an early signal kills it. kelson then
    /// cannot tell whether the WAL predates the restore. The Hash RPC forces a commit.
    pub async fn commit_and_stop(self) {
        self.client().await.maintenance().hash(pb::HashRequest {}).await.unwrap();
        self.stop();
    }
}

/// The client-visible state that a restore or migration must preserve.
#[derive(Debug, PartialEq)]
pub struct Seen {
    pub revision: i64,
    pub compact_revision: i64,
    /// The HashKV result and all keys at each revision since the last compaction. The hash is
    /// omitted at the compact revision unless that is the latest one, because etcd returns a cached
    /// pre-compaction hash there until it restarts.
    pub past: Vec<(i64, Option<u32>, Vec<Record>)>,
    /// The ID, granted TTL and attached keys of each lease.
    pub leases: Vec<(i64, i64, Vec<Vec<u8>>)>,
    pub alarms: Vec<pb::AlarmMember>,
}

pub struct Client(pub Channel);

impl Client {
    pub fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.0.clone()).max_decoding_message_size(usize::MAX)
    }

    pub fn lease(&self) -> LeaseClient<Channel> {
        LeaseClient::new(self.0.clone())
    }

    pub fn maintenance(&self) -> MaintenanceClient<Channel> {
        MaintenanceClient::new(self.0.clone())
    }

    pub async fn put(&self, key: &str, value: &[u8], lease: i64) -> i64 {
        let put = pb::PutRequest {
            key: key.as_bytes().to_vec().into(),
            value: value.to_vec().into(),
            lease,
            ..Default::default()
        };
        self.kv().put(put).await.unwrap().into_inner().header.unwrap().revision
    }

    pub async fn delete(&self, from: &str, to: &str) {
        let delete = pb::DeleteRangeRequest {
            key: from.as_bytes().to_vec().into(),
            range_end: to.as_bytes().to_vec().into(),
            ..Default::default()
        };
        self.kv().delete_range(delete).await.unwrap();
    }

    pub async fn all_at(&self, revision: i64) -> Result<pb::RangeResponse, tonic::Status> {
        let zero = || bytes::Bytes::from_static(&[0]);
        let range = pb::RangeRequest { key: zero(), range_end: zero(), revision, ..Default::default() };
        self.kv().range(range).await.map(tonic::Response::into_inner)
    }

    /// Creates a user with the root role and enables auth.
    pub async fn let_in_only(&self, name: &str, password: &str) {
        let mut auth = AuthClient::new(self.0.clone());
        let (name, password) = (name.to_owned(), password.to_owned());
        let user = pb::AuthUserAddRequest { name: name.clone(), password, ..Default::default() };
        auth.user_add(user).await.unwrap();
        auth.role_add(pb::AuthRoleAddRequest { name: "root".into() }).await.unwrap();
        auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: name, role: "root".into() }).await.unwrap();
        auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
    }

    /// Writes the fixture: created, overwritten and deleted keys (singly and several per revision),
    /// a large value, leases with and without keys, a compaction midway, and an alarm.
    pub async fn fill(&self) {
        for number in 0..40 {
            self.put(&format!("/a/{number:02}"), format!("first {number}").as_bytes(), 0).await;
        }
        self.delete("/a/03", "").await;
        self.delete("/a/10", "/a/15").await;
        for (id, ttl) in [(LEASE, LEASE_TTL), (77, 300)] {
            self.lease().lease_grant(pb::LeaseGrantRequest { ttl, id }).await.unwrap();
        }
        self.put("/leased/one", b"1", LEASE).await;
        let compacted = self.put("/leased/two", b"2", LEASE).await;
        for number in (0..40).step_by(3) {
            self.put(&format!("/a/{number:02}"), b"second", 0).await;
        }
        let compact = pb::CompactionRequest { revision: compacted, physical: true };
        self.kv().compact(compact).await.unwrap();
        self.put("/big", &vec![b'b'; BIG_BYTES], 0).await;
        let put = |key: &'static str| {
            let put = pb::PutRequest { key: key.into(), value: "in one".into(), ..Default::default() };
            pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
        };
        let txn = pb::TxnRequest { success: vec![put("/t/1"), put("/t/2"), put("/a/03")], ..Default::default() };
        self.kv().txn(txn).await.unwrap();
        self.delete("/leased/one", "").await;
        self.delete("/a/20", "/a/25").await;
        let alarm = pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Activate.into(),
            member_id: 7,
            alarm: pb::AlarmType::Nospace.into(),
        };
        self.maintenance().alarm(alarm).await.unwrap();
    }

    pub async fn see(&self) -> Seen {
        let newest = self.all_at(0).await.unwrap().header.unwrap().revision;
        let hash = |revision| async move {
            self.maintenance().hash_kv(pb::HashKvRequest { revision }).await.unwrap().into_inner()
        };
        let compact_revision = hash(0).await.compact_revision;
        let mut past = Vec::new();
        for revision in compact_revision.max(1)..=newest {
            let is_settled = revision > compact_revision || revision == newest;
            let hash = if is_settled { Some(hash(revision).await.hash) } else { None };
            past.push((revision, hash, self.all_at(revision).await.unwrap().kvs));
        }
        let mut leases = Vec::new();
        for lease in self.lease().lease_leases(pb::LeaseLeasesRequest {}).await.unwrap().into_inner().leases {
            let ask = pb::LeaseTimeToLiveRequest { id: lease.id, keys: true };
            let found = self.lease().lease_time_to_live(ask).await.unwrap().into_inner();
            let mut keys: Vec<_> = found.keys.iter().map(|key| key.to_vec()).collect();
            keys.sort();
            leases.push((found.id, found.granted_ttl, keys));
        }
        leases.sort();
        let alarms = self.maintenance().alarm(pb::AlarmRequest::default()).await.unwrap().into_inner().alarms;
        Seen { revision: newest, compact_revision, past, leases, alarms }
    }

    pub async fn term(&self) -> u64 {
        self.maintenance().status(pb::StatusRequest {}).await.unwrap().into_inner().raft_term
    }

    /// Disarms the fixture's alarm and asserts that the next write gets `revision + 1`.
    pub async fn goes_on_behind(&self, revision: i64) {
        let alarm = pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Deactivate.into(),
            member_id: 7,
            alarm: pb::AlarmType::Nospace.into(),
        };
        self.maintenance().alarm(alarm).await.unwrap();
        assert_eq!(self.put("/after", b"restore", LEASE).await, revision + 1);
    }
}

/// Asserts that `seen` contains the fixture's compaction, leases and alarm.
pub fn expect_everything(seen: &Seen) {
    assert!(seen.compact_revision > 40 && seen.revision > seen.compact_revision + 10, "{seen:?}");
    assert_eq!(seen.leases, [(77, 300, vec![]), (LEASE, LEASE_TTL, vec![b"/leased/two".to_vec()])]);
    assert_eq!(seen.alarms.len(), 1);
}

/// Restores `file` with `etcdutl snapshot restore` and starts etcd on the result.
pub async fn restored_etcd(peers: &Path, file: &str, dir: &str, more: &[&str]) -> Member {
    let peer = free_url();
    let cluster = format!("default={peer}");
    let args = ["snapshot", "restore", file, "--data-dir", dir, "--initial-cluster", &cluster];
    let args = [&args[..], &["--initial-advertise-peer-urls", &peer], more].concat();
    text(peers.join("etcdutl"), &args);
    let etcd = Member::start(peers.join("etcd"), dir, Some(&peer)).await;
    assert_eq!(etcd.peer_url, peer);
    etcd
}
