//! How a command becomes applied, and when a read is allowed.
//!
//! [`Node`] is all that the layers above see: propose, read barrier, status. openraft stays inside this module.

pub mod applier;
pub mod batcher;
mod change_logging;
pub mod error;
pub mod force_new_cluster;
mod forward;
pub mod guards;
mod initialize;
mod leader_check;
mod leader_transfer;
mod leadership;
pub mod log_store;
pub mod membership;
pub mod metrics;
pub mod peer_handler;
pub mod quota;
mod read_index;
pub mod replication;
pub mod resync;
#[cfg(feature = "simulation")]
pub mod sim_observer;
pub mod state_machine;
#[cfg(test)]
mod tests;
pub mod transport;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::SnapshotPolicy;
use openraft::async_runtime::WatchReceiver as _;
use tokio::sync::watch as channel;
use tokio::task::JoinHandle;

pub use crate::maintenance::prefix_stats::PrefixUsage;
pub use applier::LeaseObserver;
pub use error::Error;
pub use leadership::Leadership;

use crate::base::clock::Clock;
use crate::base::mutants::{Mutant, planted, triggers_once_in};
use crate::maintenance::disk_usage;
use crate::maintenance::retention;
use crate::maintenance::scrub;
use crate::metrics::Metrics;
use crate::persist::applied_state::AppliedState;
use crate::persist::checkpoint::Checkpoint;
use crate::persist::evictor;
use crate::persist::flush_policy;
use crate::persist::raft_types;
use crate::persist::raft_types::{MemberInfo, TypeConfig};
use crate::persist::snapshot;
use crate::persist::snapshot::Snapshots;
use crate::proto::etcdserverpb as pb;
use crate::state::auth::Caller;
use crate::state::command::FIRST_ENTRY_FORMAT;
use crate::state::{ApplyResult, Command, Store};
use crate::storage::disk_space::DiskSpace;
use crate::storage::wal::Wal;
use crate::storage::write_gate::WriteGate;
use crate::watch::Hub;
use applier::Applier;
use batcher::Batcher;
use guards::divergence::DivergenceGuard;
use guards::member_files::MemberFiles;
use guards::restore_digest::Origin;
use guards::restored_member::RestoreGuard;
use log_store::LogStore;
use metrics::Meter;
use quota::Quota;
use read_index::ReadIndex;
use replication::network::Network;
use state_machine::StateMachine;
use transport::codec;
use transport::{Dial, Links, Peers};

/// openraft's handle.
type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// How often somebody who waits for a first leader, or for a first entry of a new one, looks.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Entries that one request to a follower may carry; their bytes are limited by the log's reads.
const ENTRIES_PER_REQUEST_MAX: u64 = 1024;
/// Pauses between attempts to reach a member that cannot be reached.
const BACKOFF: &str = "20ms 50ms 100ms ...500ms";
/// The least size that is reported, in bytes: Kubernetes and dashboards take 0 for "unknown".
const SIZE_BYTES_MIN: u64 = 4096;

/// Terms that a member may come to between two messages: a thousand elections a second for 34 years …
const PLAUSIBLE_TERM_MAX: u64 = 1 << 40;
/// … and by how much a message may be ahead behind that. 2^31 leaps are left to the end of the numbers.
const TERM_JUMP_MAX: u64 = 1 << 32;
/// How often every member asks every other one how far away it is, as etcd's prober; sooner when there is a new one.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// A write waits no longer than this for the checkpoint.
const WRITE_STALL_MAX: Duration = Duration::from_millis(100);

/// What a node is started with.
#[derive(Clone, Debug)]
pub struct Options {
    /// Members of a new cluster; ignored when the log already holds a membership.
    pub initial_members: BTreeMap<u64, MemberInfo>,
    /// The peer URLs of other members, as the operator named them, for when a member speaks that is not known here.
    pub contacts: Vec<Vec<String>>,
    /// `--heartbeat-interval`, milliseconds.
    pub heartbeat_interval_ms: u64,
    /// `--election-timeout`, milliseconds.
    pub election_timeout_ms: u64,
    /// `--snapshot-count`: fewest log entries between two snapshot files, unless they have many bytes.
    pub snapshot_count: u64,
    /// `--snapshot-log-bytes`: log bytes between two snapshots, and kept behind one; 0 is by the size of the state.
    pub snapshot_log_bytes: u64,
    /// `--snapshot-catchup-entries`: log entries kept behind a snapshot for slow followers, as long as they are smaller than it.
    pub snapshot_catchup_entries: u64,
    /// `--pre-vote`.
    pub pre_vote: bool,
    /// `--strict-reconfig-check`.
    pub strict_reconfig_check: bool,
    /// `--max-learners`.
    pub max_learners: usize,
    /// `--initial-cluster-token`, which enters the ids of members added later.
    pub cluster_token: String,
    /// `--warning-apply-duration`.
    pub warning_apply_duration: Duration,
    /// `--quota-backend-bytes`; `None` is no limit.
    pub quota_bytes: Option<u64>,
    /// Writes wait a moment where the newest history takes more on the heap than this, or than what many keys leave of it; `None` where nothing
    /// takes it from there.
    pub history_bytes: Option<usize>,
}

/// Who this member is, and the term it is in; what every response header says.
#[derive(Debug)]
pub struct Identity {
    /// This member.
    pub member_id: u64,
    /// The cluster, as etcd computes it.
    pub cluster_id: u64,
    /// Whether others may remember what it has forgotten.
    pub restore_guard: RestoreGuard,
    term: AtomicU64,
    /// Set if the cluster was restored from a snapshot.
    origin: OnceLock<Origin>,
    /// `None` without a data directory.
    files: Option<MemberFiles>,
}

impl Identity {
    /// In term 0, until Raft has started.
    pub fn new(member_id: u64, cluster_id: u64) -> Self {
        let (restore_guard, term) = (RestoreGuard::default(), AtomicU64::new(0));
        Self { member_id, cluster_id, restore_guard, term, origin: OnceLock::new(), files: None }
    }

    /// The same, for a member with a data directory, and with the origin that it found there.
    #[must_use]
    pub fn with_files(self, files: MemberFiles, origin: Option<Origin>) -> Self {
        Self { files: Some(files), origin: origin.map_or_else(OnceLock::new, OnceLock::from), ..self }
    }

    /// The same, of a member that was restored from a snapshot and has not taken part in its cluster since.
    #[must_use]
    pub fn restored(self) -> Self {
        Self { restore_guard: RestoreGuard::armed(), ..self }
    }

    /// Whether a vote may be true: one message must not bring the terms so far that no election can follow.
    ///
    /// # Errors
    /// [`Malformed`](wire::Malformed).
    pub fn check_term(&self, vote: Option<&crate::proto::peer::Ballot>) -> Result<(), codec::Malformed> {
        let local_term = self.term.load(Ordering::Acquire);
        match vote.filter(|_| !planted(Mutant::TermUnbounded)) {
            Some(vote) if vote.term > local_term.max(PLAUSIBLE_TERM_MAX).saturating_add(TERM_JUMP_MAX) => {
                Err(codec::Malformed(format!(
                    "a vote in term {} is too far ahead of the local term {local_term}",
                    vote.term
                )))
            }
            _ => Ok(()),
        }
    }

    /// A response header at a revision.
    pub fn header(&self, revision: i64) -> pb::ResponseHeader {
        pb::ResponseHeader {
            cluster_id: self.cluster_id,
            member_id: self.member_id,
            revision,
            raft_term: self.term.load(Ordering::Acquire),
        }
    }
}

/// What was opened and recovered before the node starts.
pub struct NodeParts {
    /// Who this member is.
    pub identity: Arc<Identity>,
    /// The Raft log.
    pub wal: Arc<Wal>,
    /// What its recovery found.
    pub recovered: crate::storage::wal::WalState,
    /// The state as of `applied_state`.
    pub store: Arc<Store>,
    /// How far `store` has applied the log.
    pub applied_state: AppliedState,
    /// Where events go.
    pub hub: Arc<Hub>,
    /// The checkpoint behind the log, and its thread.
    pub checkpoint: Checkpoint,
    /// The snapshot files.
    pub snapshots: Snapshots,
    /// What the file systems of all these have left.
    pub disk_space: Arc<DiskSpace>,
    /// How other members are reached.
    pub dial: Arc<dyn Dial>,
    /// Which of the ways to them are cut, for tests.
    pub links: Option<Links>,
    /// Told of granted and ended leases.
    pub on_lease: LeaseObserver,
    /// Where everything is counted.
    pub metrics: Arc<Metrics>,
    /// By which everything is timed.
    pub clock: Clock,
    /// Sees every step.
    #[cfg(feature = "simulation")]
    pub observer: Option<Arc<dyn sim_observer::Observer>>,
}

/// What a member knows of the cluster at one instant.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// This member.
    pub member_id: u64,
    /// Its cluster.
    pub cluster_id: u64,
    /// The leader, if one is known.
    pub leader: Option<u64>,
    /// Raft term.
    pub term: u64,
    /// Last entry known to be on a quorum.
    pub committed_index: u64,
    /// Last entry in the state.
    pub applied_index: u64,
    /// Whether this member has no vote.
    pub is_learner: bool,
}

/// One member's share of a Raft group.
pub struct Node {
    pub(crate) options: Options,
    pub(crate) identity: Arc<Identity>,
    pub(crate) raft: Raft,
    pub(crate) applier: Arc<Applier>,
    /// What clients propose.
    pub(crate) batcher: Arc<Batcher>,
    /// What only a leader may propose.
    leader_batcher: Arc<Batcher>,
    pub(crate) wal: Arc<Wal>,
    log_store: LogStore,
    pub(crate) checkpoint: Checkpoint,
    pub(crate) file_usage: disk_usage::MeasuredDirs,
    pub(crate) snapshots: Snapshots,
    /// Rung when a snapshot is wanted before it is due.
    pub(crate) snapshot_requested: Arc<tokio::sync::Notify>,
    pub(crate) disk_space: Arc<DiskSpace>,
    resync_limits: resync::ResyncLimits,
    /// Held while a snapshot that has come is read and installed: each is a whole state in memory.
    install_permit: Arc<tokio::sync::Semaphore>,
    /// Last entry of the last file of the log that the disk has damaged; 0 = none.
    pub(crate) corrupt_index: AtomicU64,
    /// Whether backups are made of the log.
    pub(crate) is_backed_up: std::sync::atomic::AtomicBool,
    pub(crate) peers: Arc<Peers>,
    divergence_guard: DivergenceGuard,
    read_index: ReadIndex,
    leader_checks: leader_check::LeaderChecks,
    leadership: channel::Sender<Leadership>,
    /// When a leader was heard last, milliseconds of the clock, plus one; 0 = never.
    leader_contact_ms: Arc<AtomicU64>,
    /// The last entry that there was when this member was last seen to begin to lead.
    leader_start_index: AtomicU64,
    /// Held while the membership is checked and changed.
    membership_lock: tokio::sync::Mutex<()>,
    /// When others may be asked again who is in the cluster; held while they are.
    next_member_query: tokio::sync::Mutex<Duration>,
    /// Set once the handshakes of the start are over. Votes wait for it.
    handshakes_done: channel::Sender<bool>,
    /// Why this member cannot go on.
    exit_reason: channel::Sender<Option<String>>,
    tasks: parking_lot::Mutex<Vec<JoinHandle<()>>>,
}

impl Node {
    /// Starts Raft on the current runtime. The node takes part from now on, once its peers' port is open; whether there
    /// is a leader and its log is applied, [`Node::ready`] says.
    ///
    /// # Errors
    /// [`Error::Fatal`] when the log or the state cannot be read.
    pub async fn start(options: Options, session: u64, parts: NodeParts) -> Result<Arc<Self>, Error> {
        let fatal = |error: &dyn std::fmt::Display| Error::Fatal(error.to_string());
        let log_store = LogStore::new(parts.wal.clone(), &parts.recovered).map_err(|error| fatal(&error))?;
        #[cfg(feature = "simulation")]
        let log_store = log_store.with_observer(parts.observer.clone());
        let batcher = Arc::new(Batcher::new(session));
        let leader_batcher = Arc::new(Batcher::new(session.wrapping_add(1)));
        let (applied_state, clock) = (parts.applied_state, parts.clock);
        let (identity, metrics) = (parts.identity.clone(), parts.metrics.clone());
        let heartbeat_interval = Duration::from_millis(options.heartbeat_interval_ms);
        let peers = Arc::new(Peers::new(identity, parts.dial, parts.links, metrics, clock.clone(), heartbeat_interval));
        let log_store = log_store.with_latency_tracking(peers.track_local_disk(), clock.clone());
        if let Some(applied) = applied_state.log_id.filter(|_| applied_state.membership.nodes().nth(1).is_some()) {
            log_store.truncate_conflicting_tail(applied).await.map_err(|error| fatal(&error))?;
        }
        peers.update(applied_state.membership.membership(), |_| false);
        if applied_state.membership.nodes().next().is_none() {
            // They speak to this member before it has a membership.
            for (&id, info) in options.initial_members.iter().filter(|(id, _)| **id != parts.identity.member_id) {
                peers.get_or_add(id, info);
            }
        }
        let applier = Applier::new(
            parts.identity.member_id,
            parts.store,
            parts.hub,
            applied_state,
            [batcher.clone(), leader_batcher.clone()],
            parts.on_lease,
            Meter::new(parts.metrics, clock, options.warning_apply_duration),
        );
        let applier = Arc::new(applier.with_quota(Quota::new(options.quota_bytes)));
        #[cfg(feature = "simulation")]
        applier.set_observer(parts.observer);
        parts.checkpoint.attach(applier.clone());
        let config = raft_config(&options, parts.identity.cluster_id).validate().map_err(|error| fatal(&error))?;
        let state_machine = StateMachine::new(applier.clone(), parts.snapshots.clone(), parts.checkpoint.clone())
            .with_history_limit(options.history_bytes);
        let network = Network(peers.clone(), log_store.clone());
        let raft = Raft::new(parts.identity.member_id, Arc::new(config), network, log_store.clone(), state_machine)
            .await
            .map_err(|error| fatal(&error))?;
        let (read_index, reads) = ReadIndex::new();
        let (leader_checks, check_queue) = leader_check::LeaderChecks::new();
        let divergence_guard = DivergenceGuard::new(applier.clone(), log_store.clone());
        let node = Arc::new(Self {
            raft,
            applier,
            batcher,
            leader_batcher,
            wal: parts.wal,
            log_store,
            checkpoint: parts.checkpoint,
            file_usage: disk_usage::MeasuredDirs::new(),
            snapshots: parts.snapshots,
            snapshot_requested: Arc::default(),
            disk_space: parts.disk_space,
            resync_limits: resync::ResyncLimits::default(),
            install_permit: Arc::new(tokio::sync::Semaphore::new(1)),
            corrupt_index: AtomicU64::new(0),
            is_backed_up: false.into(),
            identity: parts.identity,
            peers,
            divergence_guard,
            read_index,
            leader_checks,
            leadership: channel::channel(Leadership::default()).0,
            leader_contact_ms: Arc::new(AtomicU64::new(0)),
            leader_start_index: AtomicU64::new(0),
            membership_lock: tokio::sync::Mutex::new(()),
            next_member_query: tokio::sync::Mutex::default(),
            handshakes_done: channel::Sender::new(false),
            exit_reason: channel::channel(None).0,
            tasks: parking_lot::Mutex::new(Vec::new()),
            options,
        });
        node.spawn_tasks(reads, check_queue);
        Ok(node)
    }

    fn spawn_tasks(
        self: &Arc<Self>,
        reads: tokio::sync::mpsc::Receiver<read_index::ReadWaiter>,
        check_queue: leader_check::CheckQueue,
    ) {
        let proposer = {
            let node = self.clone();
            tokio::spawn(async move {
                node.batcher.run(|sequence, proposal| node.deliver(sequence, proposal)).await;
            })
        };
        let leader_proposer = {
            let node = self.clone();
            tokio::spawn(async move {
                node.leader_batcher.run(|_, proposal| node.deliver_as_leader(proposal)).await;
            })
        };
        let retention = {
            let node = Arc::downgrade(self);
            tokio::spawn(retention::run(node, self.snapshot_requested.clone()))
        };
        let scrub = tokio::spawn(scrub::run(Arc::downgrade(self)));
        let evictor = tokio::spawn(evictor::run(self.checkpoint.blob_store(), self.meter().clock.clone()));
        let initialize = tokio::spawn(self.clone().initialize());
        let status = tokio::spawn(self.clone().run_leadership());
        let reads = tokio::spawn(self.clone().run_read_rounds(reads));
        let leader_checks = tokio::spawn(self.clone().run_leader_checks(check_queue));
        let promotions = tokio::spawn(self.clone().run_promotions());
        let removal_checks = tokio::spawn(self.clone().run_removal_checks());
        let probes = tokio::spawn(self.clone().run_probes());
        let compactions = tokio::spawn(self.clone().run_compactions());
        let alarms = tokio::spawn(self.clone().run_quota());
        let handshakes = tokio::spawn(self.clone().run_handshakes());
        let ack_reports = tokio::spawn(self.clone().run_ack_reports());
        let rollbacks = tokio::spawn(self.clone().run_rollbacks());
        self.tasks.lock().extend([
            initialize,
            proposer,
            leader_proposer,
            status,
            retention,
            scrub,
            evictor,
            reads,
            leader_checks,
            promotions,
            removal_checks,
            probes,
            compactions,
            alarms,
            handshakes,
            ack_reports,
            rollbacks,
        ]);
    }

    /// Measures the way to the other members, and connects followers, who have nothing else to say to each other: whoever leads
    /// next counts on those alone to whom it has been connected for a while.
    async fn run_probes(self: Arc<Self>) {
        let (mut leadership, mut new_peers) = (self.watch_leadership(), self.peers.watch_new_peers());
        // Before there is a leader most of a new cluster may not be there yet, and each that is not would be warned of.
        tokio::time::timeout(PROBE_INTERVAL, leadership.wait_for(|now| now.leader.is_some())).await.ok();
        loop {
            new_peers.mark_unchanged();
            self.peers.probe().await;
            tokio::time::timeout(PROBE_INTERVAL, new_peers.changed()).await.ok();
        }
    }

    /// Returns once there is a leader and this member has applied everything that was committed when it asked, so that
    /// whoever opens ports afterwards serves no old state.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn ready(&self) -> Result<(), Error> {
        let round = self.read_index.next_round().await?;
        self.await_applied_index(round.index).await
    }

    /// Returns once the entry at `index` is applied here.
    async fn await_applied_index(&self, index: u64) -> Result<(), Error> {
        self.await_applied(|| self.applier.applied_index() >= index).await
    }

    /// Returns once an entry of a leader of this term, or of a later one, is applied here: a quorum has it, and follows that leader.
    async fn await_applied_term(&self, term: u64) -> Result<(), Error> {
        self.await_applied(|| self.applier.applied_term() >= term).await
    }

    async fn await_applied(&self, is_reached: impl Fn() -> bool) -> Result<(), Error> {
        loop {
            let progress = self.applier.progress.notified();
            if is_reached() {
                return Ok(());
            }
            if self.batcher.is_closed() {
                return Err(Error::Stopped);
            }
            progress.await;
        }
    }

    /// Replicates a command and waits until it is applied.
    ///
    /// # Errors
    /// [`Error`]; which of them leave the outcome unknown is said there.
    pub async fn propose(&self, command: Command) -> Result<ApplyResult, Error> {
        let (op, started) = (metrics::op(&command), self.meter().clock.now());
        let format = command.entry_format();
        if format > FIRST_ENTRY_FORMAT {
            // Boxed, as the pause below.
            Box::pin(self.check_entry_format(format)).await?;
        }
        if let Some(delay) = self.write_stall() {
            // Boxed: it is seldom, and would make every write's future larger.
            Box::pin(tokio::time::sleep(delay)).await;
        }
        let result = self.batcher.add(&command, self.store().estimate_cost(&command));
        drop(command);
        let outcome = match result {
            Ok(result) => self.await_result(result).await,
            Err(error) => Err(error),
        };
        self.meter().record_proposal(op, started, &outcome);
        outcome
    }

    /// Says how much more memory the process may take before writes are refused; history gets a part of it.
    pub fn set_spare_memory(&self, bytes: u64) {
        self.applier.spare_bytes.store(bytes, Ordering::Relaxed);
    }

    /// How long a write is to wait where changes come faster than the checkpoint takes them from the heap: the longer, the more are
    /// there, until both are equally fast.
    fn write_stall(&self) -> Option<Duration> {
        let (history_limit, heap_bytes) = (self.options.history_bytes?, self.store().history_heap_bytes());
        let allowed = flush_policy::write_stall_bytes(
            history_limit,
            heap_bytes,
            self.applier.spare_bytes.load(Ordering::Relaxed),
        );
        let excess = heap_bytes.checked_sub(allowed)?;
        if heap_bytes >= flush_policy::HISTORY_BYTES_MIN {
            // Worth a round of its own: nobody is to wait while the checkpoint does.
            self.checkpoint.request_commit();
        }
        Some(WRITE_STALL_MAX.mul_f64((excess as f64 / allowed as f64).min(1.0)))
    }

    /// As [`Node::propose`], but only while this member leads, without a break, until the command is in the log: for what
    /// it knows as the leader alone.
    ///
    /// # Errors
    /// [`Error::NotLeader`] and what [`Node::propose`] gives.
    pub async fn propose_as_leader(&self, command: Command) -> Result<ApplyResult, Error> {
        if !self.is_leader() {
            return Err(Error::NotLeader);
        }
        // Waiting for the others' word would be a break.
        debug_assert_eq!(command.entry_format(), FIRST_ENTRY_FORMAT, "leader-only commands use the first format");
        let auth_enabled = self.store().auth().is_enabled();
        let command = if auth_enabled { Command::WithCaller(Box::new((Caller::Cluster, command))) } else { command };
        let (op, started) = (metrics::op(&command), self.meter().clock.now());
        let result = self.leader_batcher.add(&command, self.store().estimate_cost(&command))?;
        let outcome = self.await_result(result).await;
        self.meter().record_proposal(op, started, &outcome);
        outcome
    }

    async fn await_result(
        &self,
        result: tokio::sync::oneshot::Receiver<Result<ApplyResult, Error>>,
    ) -> Result<ApplyResult, Error> {
        match tokio::time::timeout(self.request_timeout(), result).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(Error::Stopped),
            Err(_) => Err(Error::Timeout),
        }
    }

    /// Returns when a read of the state is linearizable: everything committed before the call is in it.
    ///
    /// A sole voter needs no round, for the reason given in `read_index`.
    ///
    /// # Errors
    /// [`Error::Timeout`] without a leader that can prove to be one; [`Error::TooManyRequests`]; [`Error::Stopped`].
    pub async fn read_barrier(&self) -> Result<(), Error> {
        let skips_read_index = planted(Mutant::ReadWithoutIndex) || triggers_once_in(5000, Mutant::SeldomStale);
        if self.can_skip_read_index() || skips_read_index {
            return Ok(());
        }
        let started = self.meter().clock.now();
        let outcome = tokio::time::timeout(self.request_timeout(), self.ready()).await.unwrap_or(Err(Error::Timeout));
        self.meter().record_read_index(started, &outcome);
        outcome
    }

    /// 5 s and two elections, as etcd's `ReqTimeout`.
    pub fn request_timeout(&self) -> Duration {
        Duration::from_millis(5000 + 2 * self.options.election_timeout_ms)
    }

    /// The replicated state, for reading.
    pub fn store(&self) -> &Arc<Store> {
        &self.applier.store
    }

    /// A response header at a revision.
    pub fn header(&self, revision: i64) -> pb::ResponseHeader {
        self.identity.header(revision)
    }

    /// What this member knows now.
    pub fn status(&self) -> Status {
        let committed = self.raft.data_metrics().borrow_watched().cluster_committed;
        let applied_index = self.applier.applied_index();
        let Leadership { leader, term, .. } = self.leadership();
        Status {
            member_id: self.identity.member_id,
            cluster_id: self.identity.cluster_id,
            leader,
            term,
            committed_index: committed.map_or(0, |id| id.index).max(applied_index),
            applied_index,
            is_learner: self.applier.is_learner.load(Ordering::Acquire),
        }
    }

    /// The members: the addresses in the log's membership joined with the names and client URLs they published.
    pub fn members(&self) -> Vec<pb::Member> {
        self.members_of(self.applier.cluster_members().membership.membership())
    }

    fn members_of(&self, membership: &raft_types::Membership) -> Vec<pb::Member> {
        let published: BTreeMap<u64, pb::Member> =
            self.store().members().into_iter().map(|member| (member.id, member)).collect();
        let voters: Vec<u64> = membership.voter_ids().collect();
        let members = membership.nodes().map(|(id, info)| {
            let mut member = published.get(id).cloned().unwrap_or_default();
            member.id = *id;
            member.peer_ur_ls = info.peer_urls.clone();
            member.is_learner = !voters.contains(id) && !info.becomes_voter;
            member
        });
        members.collect()
    }

    /// The state as a snapshot file that is gone from the disk once it is read; blocks.
    ///
    /// # Errors
    /// The file's.
    pub fn snapshot_file(&self) -> std::io::Result<snapshot::ClientSnapshot> {
        self.snapshots.prepare_for_client(snapshot::StateView::capture(&self.applier))
    }

    /// Whether this member leads and has caught up with the terms before its own.
    pub fn is_leader(&self) -> bool {
        self.leadership().is_leading
    }

    /// Whether this member has no vote.
    pub fn is_learner(&self) -> bool {
        self.applier.is_learner.load(Ordering::Acquire)
    }

    /// The way to the leader, when another member leads.
    pub fn leader_peer(&self) -> Option<Arc<transport::Peer>> {
        self.peers.get(self.leadership().leader?)
    }

    /// The other members.
    pub fn peers(&self) -> &Arc<Peers> {
        &self.peers
    }

    /// Commands waiting to be applied.
    pub fn proposals_pending(&self) -> usize {
        self.batcher.waiting() + self.leader_batcher.waiting()
    }

    /// The metrics, and the clock to measure by.
    pub fn meter(&self) -> &Meter {
        &self.applier.meter
    }

    /// What is in use of the store, for `Maintenance.Status` and the metrics: what counts against the quota. Its files may take
    /// [more](Node::db_file_bytes), differently on each member, but that refuses no write.
    pub fn db_bytes(&self) -> u64 {
        quota::used_bytes(self.store()).max(SIZE_BYTES_MIN)
    }

    /// The log, for its figures.
    pub fn wal(&self) -> &Arc<Wal> {
        &self.wal
    }

    /// The file systems of this member.
    pub fn disk_space(&self) -> &Arc<DiskSpace> {
        &self.disk_space
    }

    /// For who changes files of this member on a helper thread.
    pub fn write_gate(&self) -> &Arc<WriteGate> {
        self.snapshots.write_gate()
    }

    /// What is wrong with this member's disk, though it serves all the same.
    pub fn warnings(&self) -> Vec<String> {
        [self.snapshots.last_error(), self.checkpoint.last_error()].into_iter().flatten().collect()
    }

    /// The checkpoint, for its figures.
    pub fn checkpoint(&self) -> &Checkpoint {
        &self.checkpoint
    }

    /// Returns once the space behind compaction `revision` is reclaimed.
    ///
    /// # Errors
    /// [`Error::Stopped`] when the member ends before.
    pub async fn compaction_done(&self, revision: i64) -> Result<(), Error> {
        if !self.checkpoint.compaction_done(revision).await {
            return Err(Error::Stopped);
        }
        // Whoever asks for its hash next is to get that of before.
        self.applier.compactions.wait_hashed(revision).await;
        Ok(())
    }

    /// Returns when Raft has ended by itself, with the reason; the member must then stop, for its storage cannot be
    /// trusted any more.
    pub async fn failed(&self) -> String {
        let mut exit_reason = self.exit_reason.subscribe();
        match exit_reason.wait_for(Option::is_some).await.map(|reason| reason.clone()) {
            Ok(Some(reason)) => reason,
            Ok(None) | Err(_) => "raft has stopped".to_owned(),
        }
    }

    /// Refuses new commands, ends Raft and brings the checkpoint up to the last applied entry.
    pub async fn shutdown(&self) {
        self.batcher.close();
        self.leader_batcher.close();
        // Reads that wait for an entry may do so in vain from now on, and are told, too.
        self.applier.progress.notify_waiters();
        self.snapshots.stop();
        self.wal.stop_waiting_for_space();
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "raft did not shut down cleanly");
        }
        for task in std::mem::take(&mut *self.tasks.lock()) {
            task.abort();
        }
        self.checkpoint.close().await;
    }
}

/// etcd's members wait for one to two election timeouts before they stand for election. openraft's wait for a lease, its
/// longest timeout, and then for one of its timeouts; so these are chosen shorter, for the sum to begin where etcd's does.
fn raft_config(options: &Options, cluster_id: u64) -> openraft::Config {
    let election_timeout_max = (options.election_timeout_ms * 6 / 10).max(2);
    openraft::Config {
        cluster_name: format!("{cluster_id:x}"),
        heartbeat_interval: options.heartbeat_interval_ms,
        election_timeout_min: (options.election_timeout_ms * 4 / 10).max(1),
        election_timeout_max,
        // A leader that lost its quorum falls silent, so that those who still hear it may elect another.
        quorum_loss_probe_interval: Some(election_timeout_max * 2),
        // Followers write an entry while the leader's own disk does …
        broadcast_submitted_on_append: Some(true),
        // … so that they may hold what a leader that was killed has lost. Were it to lead on in the same term when it is
        // back, it would give another entry the same term and index, and nobody would see that they differ.
        enable_leader_restore: Some(planted(Mutant::LeaderRestored)),
        max_payload_entries: ENTRIES_PER_REQUEST_MAX,
        backoff: BACKOFF.to_owned(),
        // Whoever is behind gets the log for as long as there is one, however far it is behind.
        replication_lag_threshold: u64::MAX,
        // Snapshots and purges are ours to time, see `retention`. Two who purge would be one too many: openraft's own
        // policy takes back what it was asked for, as long as a follower keeps it waiting.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: if planted(Mutant::PurgedTwice) {
            30 * options.snapshot_catchup_entries
        } else {
            u64::MAX
        },
        enable_pre_vote: Some(options.pre_vote),
        ..openraft::Config::default()
    }
}
