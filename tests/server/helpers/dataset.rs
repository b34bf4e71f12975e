//! A data set that covers everything that a snapshot or a migration must preserve, and the client
//! that writes it and reads it back.

use std::path::Path;

use kelson_base::proto::Record;
use kelson_base::proto::etcdserverpb as pb;
use pb::auth_client::AuthClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use test_support::command::stdout_of;
use test_support::member::Member;
use test_support::port::free_url;
use tonic::transport::Channel;

use crate::helpers::clients::Connect;

pub const LEASE: i64 = 0x1234;
pub const LEASE_TTL: i64 = 600;
pub const REVISION_BUMP: i64 = 1_000_000_000;
/// The flag with which a restore or an export keeps the revision and the history.
pub const KEEP_REVISION: &str = "--bump-revision=0";
pub const BIG_BYTES: usize = 300_000;

/// The client-visible state that a restore or migration must preserve.
#[derive(Debug, PartialEq)]
pub struct StoreState {
    pub revision: i64,
    pub compact_revision: i64,
    /// The HashKV result and all keys at each revision since the last compaction. The hash is
    /// omitted at the compact revision unless that is the latest one, because etcd returns a cached
    /// pre-compaction hash there until it restarts.
    pub history: Vec<(i64, Option<u32>, Vec<Record>)>,
    /// The ID, granted TTL and attached keys of each lease.
    pub leases: Vec<(i64, i64, Vec<Vec<u8>>)>,
    pub alarms: Vec<pb::AlarmMember>,
}

impl StoreState {
    /// Asserts that this is the latest state of `earlier` at a bumped revision, without any history.
    pub fn assert_bumped_from(&self, earlier: &Self) {
        assert!(self.revision > earlier.revision + REVISION_BUMP, "revision {}", self.revision);
        assert_eq!(self.compact_revision, self.revision);
        let keys = |state: &Self| state.history.last().unwrap().2.clone();
        assert!(keys(self) == keys(earlier) && self.leases == earlier.leases, "the keys or the leases differ");
    }
}

/// A connection to one member.
pub struct StoreClient(pub Channel);

impl StoreClient {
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
    pub async fn enable_auth(&self, name: &str, password: &str) {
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

    pub async fn read_state(&self) -> StoreState {
        let newest = self.all_at(0).await.unwrap().header.unwrap().revision;
        let hash = |revision| async move {
            self.maintenance().hash_kv(pb::HashKvRequest { revision }).await.unwrap().into_inner()
        };
        let compact_revision = hash(0).await.compact_revision;
        let mut history = Vec::new();
        for revision in compact_revision.max(1)..=newest {
            let is_settled = revision > compact_revision || revision == newest;
            let hash = if is_settled { Some(hash(revision).await.hash) } else { None };
            history.push((revision, hash, self.all_at(revision).await.unwrap().kvs));
        }
        let mut leases = Vec::new();
        for lease in self.lease().lease_leases(pb::LeaseLeasesRequest {}).await.unwrap().into_inner().leases {
            let request = pb::LeaseTimeToLiveRequest { id: lease.id, keys: true };
            let found = self.lease().lease_time_to_live(request).await.unwrap().into_inner();
            let mut keys: Vec<_> = found.keys.iter().map(|key| key.to_vec()).collect();
            keys.sort();
            leases.push((found.id, found.granted_ttl, keys));
        }
        leases.sort();
        let alarms = self.maintenance().alarm(pb::AlarmRequest::default()).await.unwrap().into_inner().alarms;
        StoreState { revision: newest, compact_revision, history, leases, alarms }
    }

    pub async fn term(&self) -> u64 {
        self.maintenance().status(pb::StatusRequest {}).await.unwrap().into_inner().raft_term
    }

    /// Disarms the fixture's alarm and asserts that the next write gets `revision + 1`.
    pub async fn assert_continues_after(&self, revision: i64) {
        let alarm = pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Deactivate.into(),
            member_id: 7,
            alarm: pb::AlarmType::Nospace.into(),
        };
        self.maintenance().alarm(alarm).await.unwrap();
        assert_eq!(self.put("/after", b"restore", LEASE).await, revision + 1);
    }
}

/// Asserts that `state` contains the fixture's compaction, leases and alarm.
pub fn assert_has_dataset(state: &StoreState) {
    assert!(state.compact_revision > 40 && state.revision > state.compact_revision + 10, "{state:?}");
    assert_eq!(state.leases, [(77, 300, vec![]), (LEASE, LEASE_TTL, vec![b"/leased/two".to_vec()])]);
    assert_eq!(state.alarms.len(), 1);
}

/// Restores `file` with `etcdutl snapshot restore` and starts etcd on the result.
pub async fn restored_etcd(etcd_tools: &Path, file: &str, dir: &str, more: &[&str]) -> Member {
    let peer = free_url();
    let cluster = format!("default={peer}");
    let args = ["snapshot", "restore", file, "--data-dir", dir, "--initial-cluster", &cluster];
    let args = [&args[..], &["--initial-advertise-peer-urls", &peer], more].concat();
    stdout_of(etcd_tools.join("etcdutl"), &args);
    let etcd = Member::on_data_dir(etcd_tools.join("etcd"), dir).with_peer_url(&peer).started().await;
    assert_eq!(etcd.peer_url, peer);
    etcd
}

/// Stops an etcd that has just started on a restored directory, after its first database commit.
///
/// etcd serves requests before it handles SIGTERM, so an early signal kills it. kelson then
/// cannot tell whether the WAL predates the restore. The Hash RPC forces a commit.
pub async fn commit_and_stop(mut etcd: Member) {
    etcd.connect().await.maintenance().hash(pb::HashRequest {}).await.unwrap();
    etcd.stop().await;
}
