//! A member: opens storage, recovers the state, starts Raft, the lessor and the services, owns every task, and closes
//! in reverse. `main` runs one; tests and programs that embed kelson start as many as they like, which never meet.

mod lifecycle_log;
mod listeners;
mod memory_report;
mod pause;

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use crate::api::grpc::authn::jwt;
use crate::api::grpc::authn::token::Tokens;
use crate::api::services::Services;
use crate::backup;
use crate::base::clock::Clock;
use crate::base::memory_budget;
use crate::base::mmap;
use crate::bootstrap::cluster_guards;
use crate::bootstrap::discovery;
use crate::bootstrap::etcd_import;
use crate::bootstrap::force_new_cluster;
use crate::bootstrap::identity;
use crate::bootstrap::recover;
pub(crate) use crate::bootstrap::recover::MemoryDisk;
use crate::bootstrap::restore;
use crate::bootstrap::resync;
use crate::bootstrap::wait_leader;
use crate::client::Client;
use crate::config::{Config, Url};
use crate::maintenance::corrupt;
use crate::maintenance::space_alarm::memory::set_limit;
use crate::metrics::Metrics;
use crate::net::conn_limit::ConnLimits;
use crate::net::io_threads::{IoThreads, RuntimeThread};
use crate::persist::checkpoint::Checkpoint;
use crate::persist::raft_types::MemberInfo;
use crate::persist::snapshot::Snapshots;
use crate::proto::etcdserverpb as pb;
use crate::raft::transport::{self, Dial, Io, Links};
use crate::raft::{self, Node};
use crate::state::{Command, Store};
use crate::storage::data_dir::DataDir;
use crate::storage::etcd_snapshot::SnapshotReader;
use crate::storage::fs::Disk;
use crate::storage::wal::Wal;
use crate::tls::{self, Transports};
use crate::watch::{self, Hub};
use listeners::Listeners;
pub(crate) use pause::PauseGuard;

/// How long a leader that stops looks for somebody to lead after it. It goes on taking part while calls are under way, and in the end the
/// others elect somebody by themselves.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_millis(700);
/// How long calls that are under way at a shutdown may take before they are refused.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long connections may take then to end with the refusals, before they are cut.
const REJECT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long whoever ends a member waits for those who still write its files.
const WRITERS_TIMEOUT: Duration = Duration::from_secs(10);

/// Parts of a member that only tests and drills change.
pub(crate) struct Overrides {
    /// Which ways to the other members are cut.
    pub links: Option<Links>,
    /// By which the member's leases run.
    pub clock: Clock,
    /// What a member in memory has for a disk, and finds again when it is started on it once more.
    pub disk: Option<MemoryDisk>,
    /// The ids of a member in memory that was there before: its own and its cluster's.
    pub ids: Option<(u64, u64)>,
    /// What a new member in memory holds from its beginning.
    pub store: Option<Store>,
}

impl Default for Overrides {
    fn default() -> Self {
        Self { links: None, clock: Clock::system(), disk: None, ids: None, store: None }
    }
}

/// Peers behind `https://` are met with TLS.
struct PeerDial {
    tls: Arc<tls::Dialer>,
    /// See [`Config::peer_source`].
    source: Option<IpAddr>,
    election_timeout: Duration,
}

impl Dial for PeerDial {
    fn dial<'a>(&'a self, url: &'a Url) -> transport::DialFuture<'a> {
        Box::pin(async move {
            let stream = transport::connect_from(self.source, url).await?;
            if !url.is_tls() {
                return Ok(stream);
            }
            let stream = self.tls.connect(url.host(), stream).await.map_err(io::Error::other)?;
            Ok(Box::new(stream) as Box<dyn Io>)
        })
    }

    fn election_timeout(&self) -> Duration {
        self.election_timeout
    }
}

/// Why a member could not start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A thread, socket or runtime could not be had.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] crate::storage::data_dir::Error),
    /// The log cannot be used.
    #[error(transparent)]
    Log(#[from] crate::storage::wal::Error),
    /// The checkpoint cannot be used.
    #[error("checkpoint: {0}")]
    Checkpoint(#[from] crate::storage::backend::Error),
    /// What is on disk does not fit together.
    #[error("{0}")]
    Recovery(String),
    /// Neither checkpoint nor snapshot holds the state that the log goes on from.
    #[error("{reason}")]
    StateLost {
        /// The last entry of that state.
        index: u64,
        /// What is wrong with them, and what to do.
        reason: String,
    },
    /// The data of an etcd member cannot be taken over.
    #[error(
        "cannot import the etcd data in {}, which is unchanged: {reason}. Start etcd on it again and stop it with \
         SIGTERM, or take a snapshot of the cluster (`etcdctl snapshot save FILE`) and run `kelson snapshot \
         restore FILE --data-dir NEW_DIRECTORY` on each member",
        .dir.display()
    )]
    Migration {
        /// The data directory.
        dir: std::path::PathBuf,
        /// What is wrong.
        reason: String,
    },
    /// There is no such place for backups.
    #[error("--backup-url {0}")]
    Backup(String),
    /// The members of a new cluster could not be found.
    #[error("{0}")]
    Discovery(String),
    /// There is no data, and the `--initial-*` flags make no cluster.
    #[error("{0}")]
    Initial(String),
    /// The cluster has removed this member, for good.
    #[error("{0}")]
    Removed(String),
    /// Raft did not come up.
    #[error("raft: {0}")]
    Raft(#[from] raft::Error),
    /// The member's data is not that of the others, or could not be compared.
    #[error("corruption check: {0}")]
    Corrupt(#[from] corrupt::Error),
    /// Users' tokens cannot be signed or verified.
    #[error(transparent)]
    Tokens(#[from] jwt::Error),
    /// A certificate, key or CA cannot be used.
    #[error(transparent)]
    Tls(#[from] tls::Error),
    /// A listen address cannot be resolved.
    #[error("listen on {url}: {reason}")]
    Listen {
        /// As it was given.
        url: String,
        /// Why not.
        reason: String,
    },
}

impl Error {
    /// Whether it is about data that this member had and has no more. What is only not there, or cannot be reached, may come back.
    pub(crate) fn is_corruption(&self) -> bool {
        use crate::storage::encryption;
        use crate::storage::{data_dir, wal};
        matches!(
            self,
            Self::Log(wal::Error::Damaged { .. })
                | Self::DataDir(
                    data_dir::Error::Refetching(_)
                        | data_dir::Error::Unpaired(_)
                        | data_dir::Error::Encryption { source: encryption::Error::Damaged, .. }
                )
                | Self::Recovery(_)
        )
    }
}

/// A running member.
pub struct Server {
    config: Arc<Config>,
    endpoints: Vec<String>,
    /// Where clients are served, and what.
    serving: Vec<(lifecycle_log::TrafficKind, String)>,
    node: Arc<Node>,
    hub: Arc<Hub>,
    client_listeners: Listeners,
    peer_listeners: Listeners,
    services: Arc<Services>,
    // Dropped in this order: first what serves, then what it serves from.
    io_threads: Arc<IoThreads>,
    peer_io_threads: Option<Arc<IoThreads>>,
    pub(crate) conn_limits: ConnLimits,
    raft: RuntimeThread,
    files: StorageGuard,
}

/// The member's files, and the lock on their directory, which goes when nobody changes them any more.
struct StorageGuard {
    writers: BackgroundWriters,
    data_dir: Option<DataDir>,
}

/// What works on the files apart from the member's runtimes, or on helper threads, which outlive these.
#[derive(Clone)]
struct BackgroundWriters {
    checkpoint: Checkpoint,
    snapshots: Snapshots,
    wal: Arc<Wal>,
}

impl BackgroundWriters {
    fn stop(&self) {
        self.checkpoint.abandon();
        self.snapshots.close();
        self.wal.close();
    }
}

impl Drop for StorageGuard {
    fn drop(&mut self) {
        self.writers.snapshots.stop();
        let (writers, (dir_sender, dir_receiver)) = (self.writers.clone(), sync_channel::<Option<DataDir>>(1));
        let (done, done_receiver) = sync_channel::<()>(1);
        // On a thread of its own, which keeps the lock for as long as it takes, whoever waits.
        let stop_writers = move || {
            let data_dir = dir_receiver.recv();
            writers.stop();
            // In this order: whoever waits finds no file any more, also of a member in memory, and the lock let go.
            drop((writers, data_dir, done));
        };
        if let Err(error) = std::thread::Builder::new().name("end".to_owned()).spawn(stop_writers) {
            tracing::debug!(%error, "cannot spawn the shutdown thread; stopping the writers inline");
            return self.writers.stop();
        }
        dir_sender.send(self.data_dir.take()).expect("the shutdown thread holds the receiver");
        if done_receiver.recv_timeout(WRITERS_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            tracing::warn!("the data directory stays locked until pending writes finish");
        }
    }
}

impl Server {
    /// Starts a member and returns once it answers on its client ports.
    ///
    /// # Errors
    /// [`Error`]; nothing is left running.
    pub async fn start(config: Config) -> Result<Self, Error> {
        Self::start_with(config, Overrides::default()).await
    }

    /// Starts a new cluster of one member in memory, which holds what a restore takes from the snapshot `file` of `disk`.
    ///
    /// # Errors
    /// [`Error`]; nothing is left running.
    ///
    /// # Panics
    /// If `config` names a data directory.
    #[doc(hidden)]
    pub async fn start_on_snapshot(config: Config, disk: Arc<dyn Disk>, file: &Path) -> Result<Self, Error> {
        assert!(config.data_dir.is_none(), "starting from a snapshot requires an in-memory member");
        let source = restore::Source { file: file.to_owned(), ..restore::Source::default() };
        let read = move || {
            let file = SnapshotReader::open_on(&*disk, &source.file)?;
            file.verify_hash()?;
            restore::read(&file, &source)
        };
        let read = tokio::task::spawn_blocking(read).await.map_err(io::Error::other)?;
        let (store, _) = read.map_err(|error| Error::Recovery(error.to_string()))?;
        Self::start_with(config, Overrides { store: Some(store), ..Overrides::default() }).await
    }

    /// As [`Server::start`], with parts that only tests change.
    ///
    /// # Errors
    /// [`Error`]; nothing is left running.
    // Behind a pointer: a future's code is compiled wherever it is awaited, and with this one's the whole member's, once
    // more in each program and test.
    pub(crate) fn start_with(
        config: Config,
        overrides: Overrides,
    ) -> Pin<Box<dyn Future<Output = Result<Self, Error>> + Send>> {
        Self::start_with_repair(config, overrides, true)
    }

    /// `may_restart`: a rollback that is detected during this start is repaired by one more start,
    /// if `--resync-from-peers` is set.
    fn start_with_repair(
        config: Config,
        overrides: Overrides,
        may_restart: bool,
    ) -> Pin<Box<dyn Future<Output = Result<Self, Error>> + Send>> {
        Box::pin(Self::open(config, overrides, may_restart))
    }

    async fn open(config: Config, overrides: Overrides, may_restart: bool) -> Result<Self, Error> {
        let clock = overrides.clock.clone();
        let mut config = config;
        // Before anything is made for it: a first start that cannot be leaves no directory, and no certificates in it.
        let needs_import = match etcd_import::needs_import(&config) {
            Err(error) if config.resync_from_peers && error.is_corruption() => false,
            is_due => is_due?,
        };
        if !needs_import && !identity::check_first_start(&config)? && config.data_dir.is_some() {
            listeners::check_available(&config)?;
        }
        // What is wrong there is wrong at once, and reading the data may take long.
        let transports = Transports::open(&config, &clock)?;
        if needs_import {
            let migrated = tokio::task::spawn_blocking(move || etcd_import::migrate(&config).map(|()| config));
            config = migrated.await.map_err(io::Error::other)??;
        }
        let backups = backup::configured_store(&config).map_err(Error::Backup)?;
        let is_initialized = identity::check_first_start(&config)?;
        if config.discovery.is_enabled() && !is_initialized {
            discovery::discover_members(&mut config).await?;
        }
        let config = Arc::new(config);
        lifecycle_log::log_starting(&config, is_initialized);
        etcd_import::warn_of_unused_wal_disk(&config);
        let tokens = Tokens::open(&config, clock.clone())?;
        let metrics = Arc::new(Metrics::new(&config));
        set_limit(config.memory_limit_bytes);
        mmap::set_hot_bytes_max(if config.hot_bytes == 0 { u64::MAX } else { config.hot_bytes });
        let open = || {
            let (config, metrics, clock) = (config.clone(), metrics.clone(), clock.clone());
            let disk = overrides.disk.clone();
            tokio::task::spawn_blocking(move || {
                config.data_dir.as_deref().map_or(Ok(()), cluster_guards::reject_rolled_back)?;
                recover::open(&config, disk.as_ref(), &metrics, &clock)
            })
        };
        let dial: Arc<dyn Dial> = Arc::new(PeerDial {
            tls: transports.dialer.clone(),
            source: config.peer_source(),
            election_timeout: Duration::from_millis(config.election_timeout_ms),
        });
        // Before anything is created: a member that its cluster turns away leaves no directory.
        let first = match config.data_dir.is_some() && !is_initialized {
            true => Some(identity::first_identity(&config, &dial).await?),
            false => None,
        };
        let storage = match (open().await.map_err(io::Error::other)?, &config.data_dir) {
            (Err(Error::StateLost { index, reason }), Some(dir)) => {
                resync::resync_state(&config, dir, index, reason, &dial, &transports).await?;
                open().await.map_err(io::Error::other)??
            }
            (Err(error), Some(dir)) if config.resync_from_peers && error.is_corruption() => {
                resync::resync_all(&config, dir, error.to_string(), &dial, &transports).await?;
                open().await.map_err(io::Error::other)??
            }
            (storage, _) => storage?,
        };
        let storage = match force_new_cluster::apply_if_requested(&config, storage, &dial).await? {
            Some(storage) => storage,
            None => open().await.map_err(io::Error::other)??,
        };
        let storage = match overrides.store.map(Arc::new) {
            Some(store) => {
                recover::MemberStorage { checkpoint: Checkpoint::memory_only(&store, clock.clone()), store, ..storage }
            }
            None => storage,
        };
        let identity::ResolvedIdentity { identity, initial_members } =
            identity::resolve(&config, &storage, overrides.ids, first, &dial).await?;
        lifecycle_log::log_defrag_skipped(&config, &storage.store);
        let identity = Arc::new(cluster_guards::attach(identity, &storage).await?);
        metrics.set_member_id(identity.member_id);
        let hub = {
            let identity = identity.clone();
            let options = watch::Options {
                progress_interval: config.watch_progress_notify_interval,
                fragment_bytes: config.max_request_bytes + (512 << 10),
                ..watch::Options::default()
            };
            Arc::new(Hub::new(storage.store.clone(), move |revision| identity.header(revision), options))
        };
        let is_new = !is_initialized && !initial_members.is_empty();
        let own_identity = identity.clone();
        let lessor = Arc::new(crate::lease::Lessor::new(clock.clone(), crate::lease::ttl_seconds_min(&config)));
        let parts = raft::NodeParts {
            identity,
            wal: storage.wal,
            recovered: storage.recovered,
            store: storage.store,
            applied_state: storage.applied_state,
            hub: hub.clone(),
            checkpoint: storage.checkpoint.with_pauses(config.compaction_pauses),
            snapshots: storage.snapshots,
            disk_space: storage.disk_space,
            dial,
            links: overrides.links.clone(),
            on_lease: {
                let lessor = lessor.clone();
                Box::new(move |change| lessor.on_change(change))
            },
            metrics: metrics.clone(),
            clock: clock.clone(),
            #[cfg(feature = "simulation")]
            observer: None,
        };
        let writers = BackgroundWriters {
            checkpoint: parts.checkpoint.clone(),
            snapshots: parts.snapshots.clone(),
            wal: parts.wal.clone(),
        };
        let files = StorageGuard { writers, data_dir: storage.data_dir };
        let raft = RuntimeThread::start("raft")?;
        let node = {
            let (options, session_id) =
                (raft_options(&config, initial_members, parts.checkpoint.has_blob_store()), random_session_id()?);
            raft.run(Node::start(options, session_id, parts)).await??
        };
        let io_threads = Arc::new(IoThreads::start(io_thread_count(&config), raft.handle(), &clock)?);
        let services = Arc::new(Services::new(&config, tokens, backups, &node, &hub, &lessor, raft.handle())?);
        let mut server = Self {
            config: config.clone(),
            endpoints: Vec::new(),
            serving: Vec::new(),
            node,
            hub,
            client_listeners: Listeners::default(),
            peer_listeners: Listeners::default(),
            services,
            io_threads,
            peer_io_threads: None,
            conn_limits: ConnLimits::new(config.max_connections),
            raft,
            files,
        };
        memory_report::register(
            &metrics,
            &server.node,
            &server.hub,
            server.services.request_budget(),
            server.conn_limits.clients.clone(),
        );
        if let Err(error) = server.start_serving(&transports, &metrics, &own_identity, is_new).await {
            if may_restart && config.resync_from_peers && config.data_dir.is_some() && server.node.is_rolled_back() {
                tracing::error!(%error, "repairing this member, because --resync-from-peers is set");
                server.stop_within(Duration::ZERO).await;
                let overrides = Overrides { links: overrides.links, clock, ..Overrides::default() };
                return Self::start_with_repair(Config::clone(&config), overrides, false).await;
            }
            if matches!(error, Error::Corrupt(_)) {
                // It may lead by now, which is for others to do, and whoever starts it again finds its files closed.
                server.shutdown().await;
            } else {
                server.teardown().await;
            }
            return Err(error);
        }
        Ok(server)
    }

    /// Opens the ports: first for the other members, and for clients when this one has everything.
    async fn start_serving(
        &mut self,
        transports: &Transports,
        metrics: &Metrics,
        identity: &raft::Identity,
        is_new: bool,
    ) -> Result<(), Error> {
        let config = self.config.clone();
        self.listen_for_peers(&config, transports)?;
        let initial_corrupt_check = config.feature_gates.is_on("InitialCorruptCheck");
        self.listen_for_metrics(&config, transports)?;
        let ready = async {
            self.node.ready().await?;
            if !identity.restore_guard.is_disarmed() {
                // Most members may have been restored without the rest: whoever can be reached has a say first.
                let peers = self.node.peers().all();
                let requests = peers.iter().map(|peer| peer.members(false, peer.response_timeout * 2));
                futures_util::future::join_all(requests).await;
            }
            // Who is remembered by another member, and does not know it, ends below.
            if identity.restore_guard.disarm() { Ok::<_, raft::Error>(()) } else { std::future::pending().await }
        };
        tokio::select! {
            ready = ready => ready?,
            never = wait_leader::log_missing_peers(&self.node, &config) => match never {},
            reason = self.node.failed() => {
                return Err(if self.was_removed() {
                    Error::Removed(reason)
                } else if self.node.has_diverged() || self.node.is_rolled_back() {
                    Error::Recovery(reason)
                } else {
                    raft::Error::Fatal(reason).into()
                });
            }
        }
        if !is_new {
            tracing::info!(revision = self.node.store().revision(), "applied all log entries");
        }
        if let Some(data_dir) = &self.files.data_dir {
            data_dir.set_restored(false)?;
        }
        self.services.probe().set_check_pending(initial_corrupt_check);
        if initial_corrupt_check {
            corrupt::initial_check(&self.node).await?;
        }
        self.services.probe().set_check_pending(false);
        self.listen_for_clients(&config, transports, metrics)?;
        self.publish(&config).await?;
        lifecycle_log::log_published(&config, identity);
        if !is_new {
            lifecycle_log::warn_if_peer_urls_ignored(&config, identity, &self.node.members());
        }
        lifecycle_log::log_cluster_version(identity, is_new, self.node.store());
        self.log_serving();
        Ok(())
    }

    /// Tells the cluster this member's name and client URLs, if it does not know them yet.
    async fn publish(&self, config: &Config) -> Result<(), Error> {
        let has_ephemeral_port = |urls: &[Url]| urls.iter().any(|url| url.port() == Some(0));
        // What was given is told as it is, unless it names no port either.
        let is_configured = config.advertise_client_urls != Config::default().advertise_client_urls;
        let uses_ephemeral_ports = has_ephemeral_port(&config.advertise_client_urls)
            || !is_configured && has_ephemeral_port(&config.listen_client_urls);
        let client_ur_ls = if uses_ephemeral_ports {
            self.endpoints.clone()
        } else {
            config.advertise_client_urls.iter().map(ToString::to_string).collect()
        };
        let id = self.node.status().member_id;
        let member = pb::Member { id, name: config.name.clone(), client_ur_ls, ..pb::Member::default() };
        let is_published = self
            .node
            .store()
            .members()
            .iter()
            .any(|known| known.id == id && known.name == member.name && known.client_ur_ls == member.client_ur_ls);
        if is_published {
            return Ok(());
        }
        // Until it is done, as etcd: without a quorum this waits, and whoever waits for the member with it.
        loop {
            match self.node.propose(Command::Publish(member.clone())).await {
                Ok(_) => return Ok(()),
                Err(error @ (raft::Error::Stopped | raft::Error::Fatal(_))) => return Err(error.into()),
                Err(error) => tracing::warn!(%error, "cannot publish the member's name and client URLs; retrying"),
            }
        }
    }

    /// A URL that a client on this machine can use.
    pub fn client_endpoint(&self) -> String {
        self.endpoints.first().cloned().unwrap_or_default()
    }

    /// All client URLs.
    pub fn client_endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// A client of this member, if it serves in clear.
    pub fn client(&self) -> Client {
        Client::connect(&self.client_endpoint()).expect("a member's own address is a URL")
    }

    /// The member's Raft node.
    #[doc(hidden)]
    pub fn node(&self) -> &Arc<Node> {
        &self.node
    }

    /// Returns when the member has failed by itself, with the reason: a disk that refused, most of all. The process, or
    /// whoever embeds it, must then let go of it; what it acknowledged is safe.
    pub async fn failed(&self) -> String {
        self.node.failed().await
    }

    /// Whether [`Server::failed`] has come because the cluster has removed this member.
    pub fn was_removed(&self) -> bool {
        self.node.was_removed()
    }

    /// Stops gracefully: hands the leadership over, refuses new connections, ends watches, lets calls finish, brings the
    /// checkpoint up to date.
    pub async fn shutdown(self) {
        self.transfer_leadership(LEADER_TRANSFER_TIMEOUT).await;
        self.stop().await;
    }

    /// How much longer than usual [`Server::shutdown`] may take: nothing up to two million keys, 20 s at most.
    pub fn extra_shutdown_time(&self) -> Duration {
        crate::persist::checkpoint::extra_shutdown_time(self.node.store().sizes().keys)
    }

    /// Gives the leadership, if this member has it, to another that takes it in time.
    pub(crate) async fn transfer_leadership(&self, timeout: Duration) {
        let node = self.node.clone();
        if let Err(error) = self.raft.run(async move { node.resign_leadership(timeout).await }).await {
            tracing::warn!(%error, "leadership transfer failed");
        }
    }

    /// As [`Server::shutdown`], but there is nobody to lead after this member.
    pub(crate) async fn stop(self) {
        self.stop_within(DRAIN_TIMEOUT).await;
    }

    /// As [`Server::stop`], with so much time for calls that are under way.
    pub(crate) async fn stop_within(self, drain_timeout: Duration) {
        let config = self.config.clone();
        lifecycle_log::log_closing(&config, false);
        self.client_listeners.close();
        self.services.stop();
        self.hub.close(tonic::Status::unavailable("etcdserver: server stopped"));
        // The other members are still let in: what clients wait for is in entries that the leader sends, by streams that it may have yet
        // to begin.
        let drained = async {
            self.client_listeners.join().await;
            self.io_threads.wait_idle().await;
        };
        if tokio::time::timeout(drain_timeout, drained).await.is_err() {
            tracing::info!("drain timed out; rejecting in-flight calls");
        }
        self.peer_listeners.close();
        let node = self.node.clone();
        let raft_stopped = self.raft.run(async move { node.shutdown().await });
        // Whoever still waits is refused at the beginning of that.
        let rejected = tokio::time::timeout(REJECT_TIMEOUT, self.io_threads.wait_idle());
        let (raft_stopped, rejected, ()) = tokio::join!(raft_stopped, rejected, self.peer_listeners.join());
        if let Err(error) = raft_stopped {
            tracing::warn!(%error, "raft did not shut down cleanly");
        }
        if rejected.is_err() {
            tracing::info!("closing the remaining connections");
        }
        self.teardown().await;
        lifecycle_log::log_closing(&config, true);
    }

    /// Lets go of everything where it holds up nobody: threads are joined, and whoever still writes the files is waited for.
    async fn teardown(self) {
        if tokio::task::spawn_blocking(move || drop(self)).await.is_err() {
            tracing::warn!("a thread panicked during shutdown");
        }
    }

    /// Lets no thread that runs tasks of this member run any, until what this gives is dropped, or for `at_most`. For tests.
    pub(crate) async fn pause(&self, timeout: Duration) -> PauseGuard {
        let mut handles = self.io_threads.dedicated_handles();
        handles.push(self.raft.handle().clone());
        PauseGuard::start(&handles, timeout).await
    }

    /// Ends at once, as a killed process does: nothing is flushed, drained or told. For tests.
    pub fn kill(self) {
        drop(self);
    }
}

fn raft_options(config: &Config, initial_members: BTreeMap<u64, MemberInfo>, flushes_to_blobs: bool) -> raft::Options {
    raft::Options {
        initial_members,
        contacts: identity::other_peer_urls(config).map(identity::url_strings).collect(),
        heartbeat_interval_ms: config.heartbeat_interval_ms,
        election_timeout_ms: config.election_timeout_ms,
        snapshot_count: config.snapshot_count,
        snapshot_log_bytes: config.snapshot_log_bytes,
        snapshot_catchup_entries: config.snapshot_catchup_entries,
        pre_vote: config.pre_vote,
        strict_reconfig_check: config.strict_reconfig_check,
        max_learners: config.max_learners,
        cluster_token: config.initial_cluster_token.clone(),
        warning_apply_duration: config.warning_apply_duration,
        quota_bytes: config.quota_backend_bytes,
        history_bytes: flushes_to_blobs.then(|| memory_budget::HISTORY.bytes()),
    }
}

fn random_session_id() -> Result<u64, Error> {
    getrandom::u64().map_err(|error| Error::Io(io::Error::other(error.to_string())))
}

/// Threads that serve connections. On two cores one thread for connections, Raft and apply costs a third less CPU per
/// put than a thread for each, for no command changes threads before the log's (figures in benches/HISTORY.md); where
/// there are cores to spare, half of them serve.
fn io_thread_count(config: &Config) -> usize {
    match config.io_threads {
        0 => std::thread::available_parallelism().map_or(1, |cores| (cores.get() / 2).max(1)),
        threads => threads,
    }
}
