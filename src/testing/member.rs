//! One member of a cluster for tests: what outlives its being killed, and what runs.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tonic::transport::{Channel, Endpoint};

use super::builder::Builder;
use super::port::Port;
use super::{Error, State};
use crate::base::clock::Clock;
use crate::client::{ChannelPool, Client, Route};
use crate::config::{ClusterState, Config, Url};
use crate::embed::{MemoryDisk, Overrides, PauseGuard, Server};
use crate::raft::transport::Links;
use crate::storage::fs::SimDisk;

/// The share of unsynced changes that chance leaves on a disk in memory.
const UNSYNCED_SURVIVAL_RATE: f64 = 0.5;

/// A member, running or not.
pub struct Member {
    // Dropped first: what stands still cannot end.
    pause: Option<PauseGuard>,
    server: Option<Server>,
    config: Config,
    /// Ports of clients and peers, which are held; a member that was given its clients' port holds only the other.
    ports: Vec<Port>,
    endpoint: String,
    clock: Clock,
    /// What a member in memory has for a disk.
    disk: Option<MemoryDisk>,
    /// Where its clients' calls go while it runs.
    route: Route,
    /// Its own id and its cluster's, once known.
    ids: Option<(u64, u64)>,
    removed: bool,
}

impl Member {
    pub(super) fn new(builder: &Builder, index: usize, directory: &Path) -> Result<Self, Error> {
        let name = format!("member-{index}");
        let mut config = builder.config.clone();
        let directory = directory.join(&name);
        if !builder.is_as_configured {
            config.data_dir = match &builder.directory {
                Some(root) => Some(root.join(&name)),
                None => builder.on_disk.then(|| directory.clone()),
            };
            config.name = name;
        }
        if builder.directory.is_some() && config.data_dir.as_ref().is_some_and(|dir| dir.exists()) {
            return Err(Error::Kept(config.data_dir.unwrap_or_default()));
        }
        let disk = if config.data_dir.is_none() {
            // Else the member makes it, and waits until the disk has its name.
            std::fs::create_dir(&directory)?;
            Some(MemoryDisk { wal: SimDisk::new(), snapshots: directory })
        } else {
            None
        };
        let mut ports = Vec::new();
        let has_fixed_port = |url: &Url| url.port().is_none_or(|port| port != 0);
        if index > 0 || !config.listen_client_urls.iter().any(has_fixed_port) {
            let client = Port::reserve()?;
            let is_tls = config.listen_client_urls.iter().any(Url::is_tls);
            config.listen_client_urls = vec![url(if is_tls { "https" } else { "http" }, client.number())];
            ports.push(client);
        }
        if !builder.is_as_configured || config.advertise_client_urls == Config::default().advertise_client_urls {
            config.advertise_client_urls = config.listen_client_urls.clone();
        }
        if !builder.is_as_configured {
            let peer = Port::reserve()?;
            config.listen_peer_urls = vec![url("http", peer.number())];
            config.initial_advertise_peer_urls = config.listen_peer_urls.clone();
            ports.push(peer);
        }
        Ok(Self {
            pause: None,
            server: None,
            endpoint: config.listen_client_urls.first().map(ToString::to_string).unwrap_or_default(),
            config,
            ports,
            clock: Clock::system(),
            disk,
            route: Route::default(),
            ids: None,
            removed: false,
        })
    }

    /// How `--initial-cluster` names it.
    pub(super) fn initial_cluster_entry(&self) -> (String, Vec<Url>) {
        (self.config.name.clone(), self.config.initial_advertise_peer_urls.clone())
    }

    pub(super) fn set_initial_cluster(&mut self, initial_cluster: &BTreeMap<String, Vec<Url>>, state: ClusterState) {
        self.config.initial_cluster = initial_cluster.clone();
        self.config.initial_cluster_state = state;
    }

    /// Gives it another port for the other members, from its next start on; where that is.
    pub(super) fn relocate(&mut self) -> Result<String, Error> {
        let peer = Port::reserve()?;
        self.config.listen_peer_urls = vec![url("http", peer.number())];
        self.config.initial_advertise_peer_urls = self.config.listen_peer_urls.clone();
        self.ports.push(peer);
        Ok(self.peer_url().to_string())
    }

    /// Starts it on what it has on its disk.
    pub(super) async fn start(&mut self, links: &Links) -> Result<(), Error> {
        let server = self.start_server(links).await?;
        self.attach_server(server);
        Ok(())
    }

    /// What there is to wait for until it serves; the member can be looked at meanwhile.
    pub(super) fn start_server(&mut self, links: &Links) -> impl Future<Output = Result<Server, Error>> + use<> {
        self.clock = Clock::system();
        let overrides = Overrides {
            links: Some(links.clone()),
            clock: self.clock.clone(),
            disk: self.disk.clone(),
            ids: self.ids.filter(|_| self.disk.is_some()),
            store: None,
        };
        let config = self.config.clone();
        async move {
            let name = config.name.clone();
            Server::start_with(config, overrides).await.map_err(|error| Error::Member { name, error })
        }
    }

    /// It has begun to serve.
    pub(super) fn attach_server(&mut self, server: Server) {
        let status = server.node().status();
        self.ids = Some((status.member_id, status.cluster_id));
        self.endpoint = server.client_endpoint();
        self.server = Some(server);
        self.route.set(Some(ChannelPool::new(self.grpc_endpoint())));
    }

    pub(super) async fn kill(&mut self, seed: u64) {
        let Some(server) = self.server.take() else { return };
        self.route.set(None);
        // First the disk: whatever the member does until its threads have ended, nothing of it is durable.
        if let Some(disk) = &self.disk {
            disk.wal.crash(UNSYNCED_SURVIVAL_RATE, seed);
        }
        self.resume();
        run_blocking(move || server.kill()).await;
    }

    /// Ends it when nobody is to lead after it.
    pub(super) async fn stop(&mut self) {
        if let Some(server) = self.take_server() {
            server.stop().await;
        }
    }

    /// What runs, for whoever ends it in an orderly way.
    pub(super) fn take_server(&mut self) -> Option<Server> {
        self.resume();
        let server = self.server.take()?;
        self.route.set(None);
        Some(server)
    }

    pub(super) async fn remove(&mut self) {
        self.removed = true;
        self.stop().await;
    }

    pub(super) async fn pause(&mut self, timeout: Duration) {
        if let Some(server) = self.server.as_ref().filter(|_| !self.is_paused()) {
            self.pause = Some(server.pause(timeout).await);
        }
    }

    pub(super) fn resume(&mut self) {
        self.pause = None;
    }

    pub(super) fn skew(&self, offset: Duration) {
        self.clock.skew(i64::try_from(offset.as_nanos()).unwrap_or(i64::MAX));
    }

    /// Where the other members reach it.
    pub fn peer_url(&self) -> &Url {
        &self.config.initial_advertise_peer_urls[0]
    }

    /// In which term it leads, if it does and can.
    pub(super) fn leader_term(&self) -> Option<u64> {
        let server = self.server.as_ref().filter(|_| !self.is_paused())?;
        let leadership = server.node().leadership();
        leadership.is_leading.then_some(leadership.term)
    }

    /// Whether it leads now.
    pub fn is_leading(&self) -> bool {
        self.leader_term().is_some()
    }

    /// What it holds, if it runs; the future gives nothing when that cannot be hashed.
    pub(super) fn state(&self) -> Option<impl Future<Output = Option<State>> + use<>> {
        let store = self.server.as_ref()?.node().store().clone();
        Some(async move {
            let hashed = tokio::task::spawn_blocking(move || store.hash_kv(0)).await.ok()?.ok()?;
            Some(State { revision: hashed.revision, hash: hashed.hash })
        })
    }

    /// Its name.
    pub fn name(&self) -> &str {
        &self.config.name
    }

    /// Its id in the cluster.
    pub fn id(&self) -> u64 {
        self.ids.expect("a member is started before it is handed out").0
    }

    /// Where clients reach it, whether it runs or not.
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// Its client, which goes on when the member is killed and started again.
    pub fn client(&self) -> Client {
        Client::with_route(self.route.clone())
    }

    /// Where its clients' calls go now, if it runs.
    pub(super) fn channel_pool(&self) -> Option<Arc<ChannelPool>> {
        self.route.current()
    }

    fn grpc_endpoint(&self) -> Endpoint {
        Endpoint::from_shared(self.endpoint.clone()).expect("the endpoint is a valid URL")
    }

    /// A connection for other clients made with tonic, in clear, made when it is first used, and again when it breaks.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn channel(&self) -> Channel {
        self.grpc_endpoint().connect_lazy()
    }

    /// What runs.
    ///
    /// # Panics
    /// When it does not.
    pub fn server(&self) -> &Server {
        self.server.as_ref().unwrap_or_else(|| panic!("{} is not running", self.config.name))
    }

    /// Whether it was started and neither killed nor stopped; a paused one runs.
    pub fn is_running(&self) -> bool {
        self.server.is_some()
    }

    /// Whether it stands still.
    pub fn is_paused(&self) -> bool {
        self.pause.as_ref().is_some_and(|pause| !pause.has_expired())
    }

    /// Whether it was removed from the cluster.
    pub fn is_removed(&self) -> bool {
        self.removed
    }
}

fn url(scheme: &str, port: u16) -> Url {
    Url::parse(&format!("{scheme}://127.0.0.1:{port}")).expect("a valid URL by construction")
}

/// Joining threads blocks.
async fn run_blocking(work: impl FnOnce() + Send + 'static) {
    tokio::task::spawn_blocking(work).await.expect("the member's threads stop without panicking");
}
