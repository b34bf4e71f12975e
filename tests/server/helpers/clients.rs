//! Test clients that fail over between endpoints, and background writers that record acknowledged
//! writes so that a test can verify them later.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use kelson_base::proto::etcdserverpb as pb;
use kelson_base::proto::peer::peer_client::PeerClient;
use kelson_base::proto::peer::{Envelope, MembersRequest, MembersResponse};
use parking_lot::Mutex;
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use test_support::member::Member;
use test_support::route::Route;
use test_support::wait::{WAIT_TIMEOUT, until};
use tokio::task::JoinHandle;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::helpers::dataset::StoreClient;
use crate::helpers::grpc::{put, range, text};

/// Timeout for one attempt before the client fails over. It is longer than an election.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause after a failed attempt.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Creates the gRPC clients of a [`Member`].
pub trait Connect {
    /// Returns a client for only this member, which connects lazily and retries writes.
    fn client(&self) -> Client;

    /// Opens a plaintext connection, for a client that never retries.
    async fn connect(&self) -> StoreClient;
}

impl Connect for Member {
    fn client(&self) -> Client {
        Client::new(&[self])
    }

    async fn connect(&self) -> StoreClient {
        StoreClient(Endpoint::from_shared(self.client_url.clone()).unwrap().connect().await.unwrap())
    }
}

/// A client with one channel per cluster member.
#[derive(Clone)]
pub struct Client {
    channels: Vec<Channel>,
    /// Index of the member for the next attempt.
    next: Arc<AtomicUsize>,
}

impl Client {
    /// Creates a client for the given members.
    pub fn new<'a>(members: impl IntoIterator<Item = &'a &'a Member>) -> Self {
        let channels = members.into_iter().map(|member| member.route.channel(&member.client_url)).collect();
        Self { channels, next: Arc::default() }
    }

    /// Like [`Self::new`], for a slice of members.
    pub fn of(members: &[Member]) -> Self {
        Self::new(&members.iter().collect::<Vec<_>>())
    }

    /// Like [`Self::of`], but connects through `route` instead of each member's own route.
    pub fn with_route(route: &Route, members: &[Member]) -> Self {
        let channels = members.iter().map(|member| route.channel(&member.client_url)).collect();
        Self { channels, next: Arc::default() }
    }

    pub fn kv(&self, index: usize) -> KvClient<Channel> {
        KvClient::new(self.channels[index].clone()).max_decoding_message_size(usize::MAX)
    }

    pub fn cluster(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channels[0].clone())
    }

    pub fn maintenance(&self, index: usize) -> MaintenanceClient<Channel> {
        MaintenanceClient::new(self.channels[index].clone())
    }

    pub async fn status(&self, index: usize) -> Result<pb::StatusResponse, Status> {
        let mut maintenance = self.maintenance(index);
        with_timeout(ATTEMPT_TIMEOUT, maintenance.status(pb::StatusRequest {})).await
    }

    /// Writes a key, failing over until a member accepts it. Returns the revision and the number of
    /// attempts.
    pub async fn put(&self, key: &str, value: &str) -> (i64, usize) {
        let writing = async {
            let mut attempts = 0;
            loop {
                attempts += 1;
                let index = self.next.load(Ordering::Relaxed) % self.channels.len();
                let failure = match with_timeout(ATTEMPT_TIMEOUT, self.kv(index).put(put(key, value))).await {
                    Ok(response) => return (response.header.expect("a header").revision, attempts),
                    Err(status) => status,
                };
                println!("{key}, attempt {attempts}, at member {index}: {failure}");
                self.next.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        };
        tokio::time::timeout(WAIT_TIMEOUT, writing).await.unwrap_or_else(|_| panic!("{key} could not be written"))
    }

    /// Reads all keys linearizably from the member at index `index`. Also returns the revision.
    pub async fn all(&self, index: usize) -> Result<(BTreeMap<String, String>, i64), Status> {
        let response = with_timeout(ATTEMPT_TIMEOUT, self.kv(index).range(range("\0", "\0"))).await?;
        let kvs = response.kvs.iter().map(|kv| (text(kv.key()), text(kv.value()))).collect();
        Ok((kvs, response.header.expect("a header").revision))
    }

    /// Reads one key linearizably from the member at index `index`.
    pub async fn get(&self, index: usize, key: &str) -> Result<Option<String>, Status> {
        let response = with_timeout(ATTEMPT_TIMEOUT, self.kv(index).range(range(key, ""))).await?;
        Ok(response.kvs.first().map(|kv| text(kv.value())))
    }

    /// Returns the member list from the first member.
    pub async fn members(&self) -> Result<Vec<pb::Member>, Status> {
        let mut cluster = self.cluster();
        let response =
            with_timeout(ATTEMPT_TIMEOUT, cluster.member_list(pb::MemberListRequest { linearizable: true })).await?;
        Ok(response.members)
    }
}

/// Awaits `call` and fails with `DeadlineExceeded` after `deadline`.
pub async fn with_timeout<T>(
    deadline: Duration,
    call: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<T, Status> {
    match tokio::time::timeout(deadline, call).await {
        Ok(response) => response.map(tonic::Response::into_inner),
        Err(_) => Err(Status::deadline_exceeded("the client waits no longer")),
    }
}

/// Requests the member list from a peer port without claiming to be a member.
pub async fn members_from_peer_port(route: &Route, url: &str) -> Result<MembersResponse, Status> {
    let mut client = PeerClient::new(route.channel(url));
    let request = MembersRequest { envelope: Some(Envelope::default()), linearizable: false };
    with_timeout(ATTEMPT_TIMEOUT, client.members(request)).await
}

/// A background task that writes sequential keys until stopped.
pub struct Writer {
    done: Arc<AtomicBool>,
    acknowledged: Arc<AtomicUsize>,
    task: JoinHandle<Written>,
}

/// The result of a [`Writer`] run.
#[derive(Default)]
pub struct Written {
    /// Every acknowledged key with its value.
    pub acknowledged: BTreeMap<String, String>,
    /// The highest number of attempts that a single write needed.
    pub attempts_max: usize,
}

impl Writer {
    /// Starts writing keys under `prefix` through `client`.
    pub fn start(client: Client, prefix: &str) -> Self {
        let (done, acknowledged) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let task = {
            let (done, acknowledged, prefix) = (done.clone(), acknowledged.clone(), prefix.to_owned());
            tokio::spawn(async move {
                let mut written = Written::default();
                let mut newest = 0;
                while !done.load(Ordering::Relaxed) {
                    let number = written.acknowledged.len();
                    let (key, value) = (format!("{prefix}{number:06}"), format!("{number}"));
                    let (revision, attempts) = client.put(&key, &value).await;
                    assert!(revision > newest, "{key} at {revision}, after {newest}");
                    newest = revision;
                    written.attempts_max = written.attempts_max.max(attempts);
                    written.acknowledged.insert(key, value);
                    acknowledged.store(number + 1, Ordering::Relaxed);
                    // Leave some CPU for other tests.
                    tokio::time::sleep(Duration::from_millis(2)).await;
                }
                written
            })
        };
        Self { done, acknowledged, task }
    }

    /// Waits until `more` additional writes have been acknowledged.
    pub async fn wait_for_writes(&self, more: usize) {
        wait_for_acknowledgements(&self.acknowledged, more, &self.task).await;
    }

    /// Stops the writer and returns its result.
    pub async fn stop(self) -> Written {
        self.done.store(true, Ordering::Relaxed);
        self.task.await.unwrap()
    }
}

/// Asserts that every member has all acknowledged writes and that their KV hashes match.
pub async fn assert_replicated(members: &[Member], acknowledged: &BTreeMap<String, String>) {
    let client = Client::of(members);
    let mut hashes = Vec::new();
    let mut at = i64::MAX;
    for (index, member) in members.iter().enumerate() {
        let (found, revision) = client.all(index).await.unwrap_or_else(|error| panic!("{}: {error}", member.name));
        // Writes may be in progress, so compare hashes at the lowest revision seen.
        at = at.min(revision);
        for (key, value) in acknowledged {
            assert_eq!(found.get(key), Some(value), "{key}, acknowledged, at {}", member.name);
        }
    }
    for index in 0..members.len() {
        let mut maintenance = client.maintenance(index);
        let hash =
            with_timeout(ATTEMPT_TIMEOUT, maintenance.hash_kv(pb::HashKvRequest { revision: at })).await.unwrap();
        hashes.push((hash.hash, hash.hash_revision));
    }
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:x?}");
}

/// A background writer that opens a new connection for every write and never retries.
pub struct ReconnectingWriter {
    route: Arc<Mutex<Route>>,
    done: Arc<AtomicBool>,
    acknowledged: Arc<AtomicUsize>,
    task: JoinHandle<BTreeMap<String, String>>,
}

impl ReconnectingWriter {
    pub fn start(members: &[Member], route: &Route) -> Self {
        let route = Arc::new(Mutex::new(route.clone()));
        let (done, acknowledged) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let urls: Vec<_> = members.iter().map(|member| member.client_url.clone()).collect();
        let task = {
            let (route, done, acknowledged) = (route.clone(), done.clone(), acknowledged.clone());
            tokio::spawn(async move {
                let mut written = BTreeMap::new();
                for (number, url) in urls.iter().cycle().enumerate() {
                    if done.load(Ordering::Relaxed) {
                        break;
                    }
                    let channel = route.lock().channel(url);
                    let (key, value) = (format!("renewing/{number:06}"), number.to_string());
                    with_timeout(ATTEMPT_TIMEOUT, KvClient::new(channel).put(put(&key, &value))).await.unwrap();
                    written.insert(key, value);
                    acknowledged.store(number + 1, Ordering::Relaxed);
                }
                written
            })
        };
        Self { route, done, acknowledged, task }
    }

    /// Uses `route` for all subsequent writes.
    pub fn set_route(&self, route: &Route) {
        *self.route.lock() = route.clone();
    }

    /// Waits until `more` additional writes have been acknowledged.
    pub async fn wait_for_writes(&self, more: usize) {
        wait_for_acknowledgements(&self.acknowledged, more, &self.task).await;
    }

    /// Stops the writer and returns the acknowledged writes.
    pub async fn stop(self) -> BTreeMap<String, String> {
        self.done.store(true, Ordering::Relaxed);
        self.task.await.unwrap()
    }
}

async fn wait_for_acknowledgements<T>(acknowledged: &AtomicUsize, more: usize, task: &JoinHandle<T>) {
    let enough = acknowledged.load(Ordering::Relaxed) + more;
    until("more writes", || async {
        assert!(!task.is_finished(), "the writer failed");
        acknowledged.load(Ordering::Relaxed) >= enough
    })
    .await;
}
