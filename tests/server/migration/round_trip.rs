//! Migrates one data set with users, roles and leases from etcd to kelson, back to etcd and to
//! kelson again, adding data at each stage. Needs etcd's binaries, like the `snapshot` tests.

use std::path::Path;

use serde_json::Value;
use test_support::command::{run, stdout_of};
use test_support::etcd::etcd_dir;
use test_support::member::Member;
use test_support::port::free_url;
use test_support::scratch::Scratch;

use crate::helpers::KELSON;
use crate::helpers::clients::Connect;
use crate::helpers::dataset::{KEEP_REVISION, LEASE};

const ROOT: &str = "root:secret";
/// Credentials of a user who may write only under `/first/`.
const FIRST: &str = "first:first's";

/// Runs etcd's own `etcdctl` against one member.
struct Etcdctl<'a> {
    peers: &'a Path,
    member: &'a Member,
}

/// The state that each migration must preserve.
#[derive(Debug, PartialEq)]
struct PreservedState {
    /// The hash, hash revision and compact revision at each revision after the compaction.
    hashes: Vec<[i64; 3]>,
    keys: Value,
    /// The ID, granted TTL and keys of each lease.
    leases: Vec<[Value; 3]>,
    /// The auth status and revision, followed by every user and role.
    auth: Vec<String>,
}

impl Etcdctl<'_> {
    fn root(&self, args: &[&str]) -> String {
        stdout_of(
            self.peers.join("etcdctl"),
            &[&["--endpoints", &self.member.client_url, "--user", ROOT], args].concat(),
        )
    }

    fn json(&self, args: &[&str]) -> Value {
        serde_json::from_str(&self.root(&[args, &["-w", "json"]].concat())).unwrap()
    }

    fn is_permitted(&self, args: &[&str]) -> bool {
        run(self.peers.join("etcdctl"), &[&["--endpoints", &self.member.client_url], args].concat()).status.success()
    }

    /// Adds a user, a role and a lease, and writes a leased key as that user. Also overwrites one
    /// key and deletes another.
    fn add(&self, name: &str) {
        let (user, prefix) = (format!("{name}:{name}'s"), format!("/{name}/"));
        self.root(&["user", "add", &user]);
        self.root(&["role", "add", name]);
        self.root(&["role", "grant-permission", name, "readwrite", &prefix, "--prefix"]);
        self.root(&["user", "grant-role", name, name]);
        let lease = format!("{:x}", self.json(&["lease", "grant", "900"])["ID"].as_i64().unwrap());
        assert!(self.is_permitted(&["--user", &user, "put", &format!("{prefix}leased"), name, "--lease", &lease]));
        assert!(
            self.is_permitted(&["--user", FIRST, "put", "/first/last", name]),
            "the password and permissions are preserved"
        );
        assert!(
            !self.is_permitted(&["--user", FIRST, "put", "/other", name])
                && !self.is_permitted(&["get", "/first/last"])
        );
        self.root(&["put", "/gone", name]);
        self.root(&["del", "/gone"]);
    }

    fn read_state(&self) -> PreservedState {
        let hash = |revision: i64| {
            let response = self.json(&["endpoint", "hashkv", "--rev", &revision.to_string()]);
            ["hash", "hash_revision", "compact_revision"].map(|name| response[0]["HashKV"][name].as_i64().unwrap())
        };
        let [_, newest, compacted] = hash(0);
        let mut ids: Vec<_> = self.root(&["lease", "list"]).lines().skip(1).map(str::to_owned).collect();
        ids.sort();
        let lease = |id: &String| {
            let lease = self.json(&["lease", "timetolive", id, "--keys"]);
            ["id", "granted-ttl", "keys"].map(|name| lease.get(name).unwrap().clone())
        };
        let mut auth = vec![self.root(&["auth", "status"])];
        for kind in ["user", "role"] {
            auth.extend(self.root(&[kind, "list"]).lines().map(|name| self.root(&[kind, "get", name])));
        }
        PreservedState {
            hashes: (compacted + 1..=newest).map(hash).collect(),
            keys: self.json(&["get", "", "--prefix"])["kvs"].take(),
            leases: ids.iter().map(lease).collect(),
            auth,
        }
    }
}

#[tokio::test]
async fn etcd_kelson_round_trip_preserves_all_state() {
    let Some(peers) = etcd_dir() else { return };
    let (scratch, peers, peer) = (Scratch::new(), peers.as_path(), free_url());
    let [first, back, file, last] = ["first", "back", "s.db", "last"].map(|name| scratch.path(name));
    // Use cheap password hashes, because every etcdctl call authenticates.
    let start = async |program: &Path, dir: &str, more: &[&str]| {
        Member::on_data_dir(program, dir)
            .with_peer_url(&peer)
            .with_flags(&[more, &["--bcrypt-cost=4"]].concat())
            .started()
            .await
    };
    let (etcd, kelson) = (peers.join("etcd"), Path::new(KELSON));
    let who = ["--initial-advertise-peer-urls", &peer];

    let member = start(&etcd, &first, &[]).await;
    let client = member.connect().await;
    client.fill().await;
    client.assert_continues_after(client.read_state().await.revision).await;
    client.delete("/after", "").await;
    client.enable_auth("root", "secret").await;
    let etcdctl = Etcdctl { peers, member: &member };
    etcdctl.add("first");
    let mut held = etcdctl.read_state();
    assert!(held.hashes.len() > 20 && held.leases.iter().any(|[id, ..]| *id == LEASE), "{held:?}");
    let mut goes_on = |member: &Member, name: &str| {
        let etcdctl = Etcdctl { peers, member };
        assert_eq!(etcdctl.read_state(), held, "before {name} is added");
        etcdctl.add(name);
        held = etcdctl.read_state();
    };

    // Kill etcd, so that its latest writes are only in its WAL.
    drop(member);
    let member = start(kelson, &first, &[&who[..], &["--migrate-from-etcd"]].concat()).await;
    goes_on(&member, "second");

    drop(member);
    stdout_of(KELSON, &[&["export", "etcd-data-dir", &first, "--data-dir", &back, KEEP_REVISION], &who[..]].concat());
    let member = start(&etcd, &back, &[]).await;
    goes_on(&member, "third");

    Etcdctl { peers, member: &member }.root(&["snapshot", "save", &file]);
    drop(member);
    stdout_of(KELSON, &[&["restore", &file, "--data-dir", &last, KEEP_REVISION], &who[..]].concat());
    let member = start(kelson, &last, &who).await;
    goes_on(&member, "fourth");
    assert_eq!((held.leases.len(), held.auth.len()), (2 + 4, 1 + 2 * 5), "{held:?}");
}
