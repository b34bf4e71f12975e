//! Starts a simulated member. Calls kelson's startup functions in the order of `Server::open` and
//! `Server::start_serving`, which need real files, sockets and threads. Keep the two in step.
//!
//! Left out: the import from etcd, discovery, the check for former peers, resync from peers and the
//! initial corruption check.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kelson_base::config::Config;
use kelson_base::metrics::Metrics;
use kelson_base::proto::etcdserverpb as pb;
use kelson_server::bootstrap::identity::{self, ResolvedIdentity};
use kelson_server::bootstrap::recover::{self, MemberStorage};
use kelson_server::bootstrap::self_heal::{self, Applicant, Cause};
use kelson_server::bootstrap::{Error, cluster_guards, force_new_cluster};
use kelson_server::lease::{Lessor, ttl_seconds_min};
use kelson_server::raft::sim_observer::Observer;
use kelson_server::raft::transport::Dial;
use kelson_server::raft::{self, Identity, Node, NodeParts, Options};
use kelson_server::{autopilot, maintenance};
use kelson_store::persist::flusher::Flusher;
use kelson_store::state::Command;
use kelson_store::storage::data_dir::{self, DataDir};
use kelson_store::storage::fs::Disk;
use kelson_store::storage::wal::WalOptions;
use kelson_store::watch::{self, Hub};

use crate::network::serve_applicant;
use crate::writer_thread::WriterThread;

/// `--data-dir` of every member.
pub const DATA_DIR: &str = "/data";
/// WAL segment size, small enough that a run fills several segments.
pub const SEGMENT_BYTES: u64 = 32 << 10;
/// Interval between watch progress notifications.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(700);
/// A delay that outlasts every run.
const NEVER: Duration = Duration::from_secs(86_400);

/// The parts of a start that differ between the simulation's modes.
pub trait Environment {
    /// Returns a seeded random number.
    fn random(&self) -> u64;
    /// Returns the options of the WAL, which include the machine's clock.
    fn wal_options(&self) -> WalOptions;
    /// Called if the data directory holds no member.
    fn on_empty(&self) {}
    /// Called once the member has its files open.
    fn on_recovered(&self) {}
    /// Returns the IDs that the harness has assigned to an added member, if any.
    fn assigned_identity(&self) -> Option<Identity> {
        None
    }
}

/// One start of a member.
pub struct Startup<'a> {
    /// The member's flags.
    pub config: Arc<Config>,
    /// The member's file system.
    pub disk: Arc<dyn Disk>,
    /// Opens peer connections.
    pub dial: Arc<dyn Dial>,
    /// The machine.
    pub environment: &'a dyn Environment,
}

/// A member that has recovered its data and has not started Raft.
pub struct Opened {
    /// The recovered data.
    pub storage: MemberStorage,
    /// The IDs and the lineage.
    pub identity: Arc<Identity>,
    /// True if the member obtained its IDs in this start.
    pub is_new: bool,
    /// The autopilot's settings.
    pub settings: autopilot::Settings,
    /// Raft's options.
    pub options: Options,
    metrics: Arc<Metrics>,
}

/// A member whose Raft node runs.
pub struct Started {
    /// The Raft node.
    pub node: Arc<Node>,
    /// The lessor, which the caller must run.
    pub lessor: Arc<Lessor>,
    identity: Arc<Identity>,
    data_dir: DataDir,
    config: Arc<Config>,
}

impl Startup<'_> {
    /// Recovers the member's data, or waits until it can bootstrap or join a cluster.
    ///
    /// `needs_new_id` is the previous process's [`Started::needs_new_id`]. A real member acts on it
    /// in the same process, but only a crash of its host ends a simulated node's tasks.
    ///
    /// # Errors
    /// Returns the error with which a real member exits.
    pub async fn open(&self, needs_new_id: bool) -> Result<Opened, Error> {
        if needs_new_id {
            self.rejoin(Error::Recovery("the leader refuses to readmit this member".to_owned())).await?;
        }
        loop {
            if let Some(opened) = self.attempt().await? {
                return Ok(opened);
            }
        }
    }

    /// Returns `None` if the directories have changed, so that the caller must start over.
    async fn attempt(&self) -> Result<Option<Opened>, Error> {
        let (Self { config, disk, dial, environment }, dir) = (self, Path::new(DATA_DIR));
        let classify = |()| Ok(data_dir::classify(&**disk, dir, config.wal_dir.as_deref())?);
        if let Err(error) = self_heal::resume(config, disk).and_then(classify) {
            return self.rejoin(error).await.map(|()| None);
        }
        let is_initialized = DataDir::has_member(&**disk, dir)?;
        if !is_initialized {
            environment.on_empty();
        }
        let first = match Applicant::open(config, disk.clone(), dial.clone(), environment.random())? {
            Some(applicant) => match serve_applicant(&applicant, applicant.run()).await?? {
                None => return Ok(None),
                identity => identity,
            },
            None => match environment.assigned_identity() {
                None if !is_initialized => Some(identity::first_identity(config, dial).await?),
                assigned => assigned,
            },
        };
        cluster_guards::reject_other_history(config, &**disk, dial).await?;
        let metrics = Arc::new(Metrics::new(config));
        let Some(storage) = self.recover_and_force().await? else { return Ok(None) };
        let is_new = first.is_some();
        let ResolvedIdentity { identity, initial_members } =
            identity::resolve(config, &storage, None, first, dial).await?;
        let mut options = Options { initial_members, ..raft_options(config) };
        let data_dir = storage.data_dir.as_ref().expect("a simulated member has a data directory");
        let record = self_heal::complete(config, data_dir, &mut options.initial_members)?;
        let identity = Arc::new(cluster_guards::attach(identity, &storage).await?);
        let settings = autopilot::Settings::new(config, record, self_heal::mounts(config, disk.clone()));
        Ok(Some(Opened { storage, identity, is_new, settings, options, metrics }))
    }

    /// Recovers the data and applies `--force-new-cluster`. Returns `None` to start over.
    async fn recover_and_force(&self) -> Result<Option<MemberStorage>, Error> {
        let writer = self.config.force_new_cluster.then(WriterThread::start).transpose()?;
        let options = self.environment.wal_options();
        let recovered = match &writer {
            Some(writer) => {
                writer.adopt(|| self.recover(WalOptions { idle_delay: NEVER, sync_latency: None, ..options }))
            }
            None => self.recover(options),
        };
        let storage = match recovered {
            Ok(storage) => storage,
            Err(error) => return self.rejoin(error).await.map(|()| None),
        };
        self.environment.on_recovered();
        let random = self.environment.random();
        let storage = force_new_cluster::apply_if_requested(&self.config, storage, &self.dial, random).await?;
        if writer.is_none() {
            return Ok(storage);
        }
        drop((storage, writer));
        self.recover(self.environment.wal_options()).map(Some)
    }

    fn recover(&self, options: WalOptions) -> Result<MemberStorage, Error> {
        let (dir, wal_dir) = (Path::new(DATA_DIR), self.config.wal_dir.as_deref());
        cluster_guards::reject_rolled_back(&*self.disk, dir)?;
        recover::open_simulated(&self.disk, dir, wal_dir, options)
    }

    /// Returns once the member can start over, or with `error` if a new ID does not repair that.
    async fn rejoin(&self, error: Error) -> Result<(), Error> {
        let Self { config, disk, dial, environment } = self;
        let Some(cause) = Cause::of(&error).filter(|_| self_heal::may_rejoin(config)) else { return Err(error) };
        let applicant = Applicant::with_old_data(config, disk.clone(), dial.clone(), environment.random());
        match serve_applicant(&applicant, applicant.replace(cause)).await?? {
            self_heal::Replacement::StartOver => Ok(()),
            self_heal::Replacement::Removed => Err(error),
        }
    }

    /// Starts Raft and the autopilot. The caller must then serve the peer port.
    ///
    /// # Errors
    /// Those of [`Node::start`].
    pub async fn start(&self, opened: Opened, observer: Option<Arc<dyn Observer>>) -> Result<Started, raft::Error> {
        let Opened { storage, identity, settings, options, metrics, .. } = opened;
        let clock = self.environment.wal_options().clock;
        let hub = {
            let identity = identity.clone();
            let options = watch::Options { progress_interval: PROGRESS_INTERVAL, ..watch::Options::default() };
            Arc::new(Hub::new(storage.store.clone(), move |revision| identity.header(revision), options))
        };
        let lessor = Arc::new(Lessor::new(clock.clone(), ttl_seconds_min(&self.config)));
        let parts = NodeParts {
            identity: identity.clone(),
            wal: storage.wal,
            recovered: storage.recovered,
            store: storage.store,
            applied_state: storage.applied_state,
            hub,
            flusher: Flusher::new(storage.snapshots.clone(), storage.index, None),
            snapshots: storage.snapshots,
            disk_space: storage.disk_space,
            dial: self.dial.clone(),
            links: None,
            on_lease: {
                let lessor = lessor.clone();
                Box::new(move |change| lessor.on_change(change))
            },
            metrics,
            clock,
            observer,
        };
        let node = Node::start(options, self.environment.random(), parts).await?;
        maintenance::start_storage_tasks(&node, false);
        autopilot::start(&node, settings);
        let data_dir = storage.data_dir.expect("a simulated member has a data directory");
        Ok(Started { node, lessor, identity, data_dir, config: self.config.clone() })
    }
}

impl Started {
    /// Waits until a real member would open its client ports. The caller must watch
    /// [`Node::failed`] meanwhile, and call [`Started::publish`] afterwards.
    ///
    /// # Errors
    /// Fails if Raft has stopped, or on an I/O error.
    pub async fn ready(&self) -> anyhow::Result<()> {
        let (node, guard) = (&self.node, &self.identity.restore_guard);
        node.ready().await?;
        node.await_history().await;
        if !guard.is_disarmed() {
            let peers = node.peers().all();
            join_all(peers.iter().map(|peer| peer.members(false, peer.response_timeout * 2))).await;
        }
        if !guard.disarm() {
            return std::future::pending().await;
        }
        self.data_dir.set_restored(false)?;
        if autopilot::is_joining(node) {
            autopilot::await_space(node).await;
            self.publish().await;
            autopilot::await_promotion(node).await;
        }
        Ok(())
    }

    /// Publishes the member's profile and name. Retries until both are committed.
    pub async fn publish(&self) {
        let member = pb::Member { id: self.identity.member_id, name: self.config.name.clone(), ..Default::default() };
        let publish = async || {
            autopilot::publish_profile(&self.node).await?;
            if self.node.store().member(member.id).is_none_or(|known| known.name != member.name) {
                self.node.propose(Command::Publish(member.clone())).await?;
            }
            Ok::<_, raft::Error>(())
        };
        while let Err(error) = publish().await {
            tracing::debug!(%error, "failed to publish member attributes; retrying");
            tokio::time::sleep(Duration::from_millis(self.config.heartbeat_interval_ms)).await;
        }
    }

    /// Returns true if the failed member should give up its data and join again.
    pub fn needs_new_id(&self) -> bool {
        self_heal::needs_new_id(&self.node, &self.identity) && self_heal::may_rejoin(&self.config)
    }
}

fn raft_options(config: &Config) -> Options {
    Options {
        initial_members: identity::initial_members(config),
        contacts: identity::other_peer_urls(config).map(identity::url_strings).collect(),
        is_peer_port_open: true,
        has_restored_itself: false,
        heartbeat_interval_ms: config.heartbeat_interval_ms,
        election_timeout_ms: config.election_timeout_ms,
        snapshot_count: 10_000,
        snapshot_log_bytes: 64 << 10,
        snapshot_catchup_entries: config.snapshot_catchup_entries,
        pre_vote: true,
        strict_reconfig_check: config.strict_reconfig_check,
        max_learners: 1,
        cluster_token: config.initial_cluster_token.clone(),
        warning_apply_duration: Duration::MAX,
        quota_bytes: None,
        history_bytes: None,
    }
}
