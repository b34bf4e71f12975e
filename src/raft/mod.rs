//! The Raft layer: replicates and applies commands, and makes reads linearizable.
//!
//! Higher layers use [`Node`] to propose commands, wait on a read barrier and query status. They do
//! not depend on openraft.

pub mod applier;
pub mod batcher;
mod change_logging;
pub mod cluster_records;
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
pub mod network;
mod options;
pub mod peer_handler;
pub mod quota;
mod read_index;
pub mod resync;
#[cfg(feature = "simulation")]
pub mod sim_observer;
pub mod state_machine;
#[cfg(test)]
mod tests;
pub mod transport;

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use tokio::sync::watch as channel;

use crate::base::clock::Clock;
use crate::base::member_scope;
use crate::base::task::{self, Task};
use crate::metrics::Metrics;
use crate::persist::applied_state::AppliedState;
use crate::persist::flusher::Flusher;
use crate::persist::raft_types::{self, TypeConfig};
use crate::persist::snapshot::Snapshots;
use crate::persist::wal_readers::WalReaders;
use crate::persist::{Storage, write_stall};
use crate::proto::etcdserverpb as pb;
use crate::state::auth::Caller;
use crate::state::command::FIRST_ENTRY_FORMAT;
use crate::state::{ApplyResult, Command, Store};
use crate::storage::disk_space::DiskSpace;
use crate::storage::wal::Wal;
use crate::watch::Hub;
use applier::Applier;
use batcher::Batcher;
use guards::divergence::DivergenceGuard;
use guards::member_files::MemberFiles;
use guards::restored_member::RestoreGuard;
use guards::slow_votes::SlowVotes;
use log_store::LogStore;
use metrics::Meter;
use network::Network;
use options::raft_config;
use quota::Quota;
use read_index::ReadIndex;
use state_machine::StateMachine;
use transport::lineage::Lineage;
use transport::restore_digest::Origin;
use transport::{Dial, Links, Peers, codec};

pub use applier::LeaseObserver;
pub use error::Error;
pub use guards::hang_monitor::Hang;
pub use leadership::Leadership;
pub use options::Options;

/// Handle to the openraft instance.
type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// Polling interval while waiting for the first leader, or for a new leader's first entry.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Minimum reported database size. Kubernetes and dashboards treat 0 as "unknown".
const SIZE_BYTES_MIN: u64 = 4096;

/// Highest term that a cluster can plausibly reach: 1,000 elections per second for 34 years.
const PLAUSIBLE_TERM_MAX: u64 = 1 << 40;
/// Maximum term increase per message above `PLAUSIBLE_TERM_MAX`. Exhausting the term space takes
/// 2^31 such jumps.
const TERM_JUMP_MAX: u64 = 1 << 32;
/// Interval between round-trip probes of all peers, like etcd's prober. A new peer triggers a probe
/// immediately.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum delay that a write stall adds to a proposal.
const WRITE_STALL_MAX: Duration = Duration::from_millis(100);

/// This member's IDs and current term, as reported in every response header.
#[derive(Debug)]
pub struct Identity {
    /// This member's ID.
    pub member_id: u64,
    /// The cluster ID, computed as in etcd.
    pub cluster_id: u64,
    /// Keeps a restored member out of a cluster that was not restored with it.
    pub restore_guard: RestoreGuard,
    term: AtomicU64,
    /// Set if the cluster was restored from a snapshot.
    origin: OnceLock<Origin>,
    /// `None` without a data directory.
    files: Option<MemberFiles>,
    /// `None` without a data directory. Final once the history has its ID.
    lineage: channel::Sender<Option<Lineage>>,
}

impl Identity {
    /// Creates an identity. The term is 0 until Raft starts.
    pub fn new(member_id: u64, cluster_id: u64) -> Self {
        let (restore_guard, term) = (RestoreGuard::default(), AtomicU64::new(0));
        Self {
            member_id,
            cluster_id,
            restore_guard,
            term,
            origin: OnceLock::new(),
            files: None,
            lineage: channel::Sender::new(None),
        }
    }

    /// Attaches the data directory's member files, and the origin and lineage stored there.
    #[must_use]
    pub fn with_files(self, files: MemberFiles, origin: Option<Origin>, lineage: Lineage) -> Self {
        self.lineage.send_replace(Some(lineage));
        Self { files: Some(files), origin: origin.map_or_else(OnceLock::new, OnceLock::from), ..self }
    }

    /// Returns the ID of this member's history, or 0 if it has none yet.
    fn history_id(&self) -> u64 {
        self.lineage.borrow().as_ref().map_or(0, |lineage| lineage.id)
    }

    /// Returns true if `other` proves that a peer holds another history.
    fn conflicts_with(&self, other: Option<&Lineage>) -> bool {
        self.lineage.borrow().as_ref().zip(other).is_some_and(|(own, other)| own.conflicts_with(other))
    }

    /// Returns true unless a member list comes from another cluster or history.
    fn is_own_cluster(&self, list: &crate::proto::peer::MembersResponse) -> bool {
        list.cluster_id == self.cluster_id && !self.conflicts_with(list.lineage.as_ref())
    }

    /// Marks the member as restored from a snapshot and not yet active in its cluster.
    #[must_use]
    pub fn restored(self) -> Self {
        Self { restore_guard: RestoreGuard::armed(), ..self }
    }

    /// Checks that a vote's term is plausible, so that a single message cannot exhaust the term
    /// space and prevent all further elections.
    ///
    /// # Errors
    /// Fails if the term is too far ahead of this member's term.
    pub fn check_term(&self, vote: Option<&crate::proto::peer::Ballot>) -> Result<(), codec::Malformed> {
        let local_term = self.term.load(Ordering::Acquire);
        match vote {
            Some(vote) if vote.term > local_term.max(PLAUSIBLE_TERM_MAX).saturating_add(TERM_JUMP_MAX) => {
                Err(codec::Malformed(format!(
                    "a vote in term {} is too far ahead of the local term {local_term}",
                    vote.term
                )))
            }
            _ => Ok(()),
        }
    }

    /// Returns a response header for `revision`.
    pub fn header(&self, revision: i64) -> pb::ResponseHeader {
        pb::ResponseHeader {
            cluster_id: self.cluster_id,
            member_id: self.member_id,
            revision,
            raft_term: self.term.load(Ordering::Acquire),
        }
    }
}

/// The components that are opened and recovered before a [`Node`] starts.
pub struct NodeParts {
    /// This member's identity.
    pub identity: Arc<Identity>,
    /// The WAL that stores the Raft log.
    pub wal: Arc<Wal>,
    /// The result of WAL recovery.
    pub recovered: crate::storage::wal::WalState,
    /// The state as of `applied_state`.
    pub store: Arc<Store>,
    /// The log position and membership that `store` reflects.
    pub applied_state: AppliedState,
    /// The watch hub, which receives events.
    pub hub: Arc<Hub>,
    /// The flusher, not yet running.
    pub flusher: Flusher,
    /// The snapshot files.
    pub snapshots: Snapshots,
    /// Free space on the member's file systems.
    pub disk_space: Arc<DiskSpace>,
    /// Opens connections to peers.
    pub dial: Arc<dyn Dial>,
    /// Simulated network partitions, for tests.
    pub links: Option<Links>,
    /// Called when a lease is granted or revoked.
    pub on_lease: LeaseObserver,
    /// The member's metrics.
    pub metrics: Arc<Metrics>,
    /// The member's time source.
    pub clock: Clock,
    /// Receives every append and apply in the simulator.
    #[cfg(feature = "simulation")]
    pub observer: Option<Arc<dyn sim_observer::Observer>>,
}

/// A point-in-time view of this member's Raft state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// This member's ID.
    pub member_id: u64,
    /// The cluster ID.
    pub cluster_id: u64,
    /// The leader, if one is known.
    pub leader: Option<u64>,
    /// Raft term.
    pub term: u64,
    /// Index of the last entry known to be committed.
    pub committed_index: u64,
    /// Index of the last applied entry.
    pub applied_index: u64,
    /// True if this member is a learner.
    pub is_learner: bool,
}

/// The local member of a Raft group.
pub struct Node {
    options: Options,
    identity: Arc<Identity>,
    raft: Raft,
    applier: Arc<Applier>,
    /// Batches client proposals.
    batcher: Arc<Batcher>,
    /// Batches proposals that only the leader may make.
    leader_batcher: Arc<Batcher>,
    log_store: LogStore,
    storage: Arc<Storage>,
    resync_limits: resync::ResyncLimits,
    /// Held while a received snapshot is loaded and installed, because each one puts a full state
    /// in memory.
    install_permit: Arc<tokio::sync::Semaphore>,
    peers: Arc<Peers>,
    divergence_guard: DivergenceGuard,
    read_index: ReadIndex,
    leader_checks: leader_check::LeaderChecks,
    leadership: channel::Sender<Leadership>,
    /// Clock time of the last message from a leader, in milliseconds plus one. 0 means never.
    leader_contact_ms: Arc<AtomicU64>,
    /// Last log index at the time this member was last observed to become the leader.
    leader_start_index: AtomicU64,
    /// Held while the membership is checked and changed.
    membership_lock: tokio::sync::Mutex<()>,
    /// Earliest time of the next member list query to peers. Locked during a query.
    next_member_query: tokio::sync::Mutex<Duration>,
    /// See [`Node::suggest_contacts`].
    suggested_contacts: parking_lot::Mutex<Vec<Vec<String>>>,
    /// Set once the startup handshakes are complete. Vote requests wait for this.
    handshakes_done: channel::Sender<bool>,
    /// Signalled by each handshake that a peer starts.
    handshake_received: tokio::sync::Notify,
    /// The reason why this member must exit, once there is one.
    exit_reason: channel::Sender<Option<String>>,
    /// Clock time at which this member last took part in a leadership transfer.
    transfer_seen_at: parking_lot::Mutex<Option<Duration>>,
    hang: channel::Sender<Option<Hang>>,
    slow_votes: SlowVotes,
    /// See [`Node::disable_elections`].
    may_campaign: AtomicBool,
    /// The state of `autopilot`, whose type belongs to a higher layer.
    pub(crate) autopilot: OnceLock<Box<dyn Any + Send + Sync>>,
    tasks: parking_lot::Mutex<Vec<Task<()>>>,
}

impl Node {
    /// Starts Raft on the current runtime. The node participates as soon as the peer listener is
    /// open. Use [`Node::ready`] to wait for a leader and an up-to-date state.
    ///
    /// `session` identifies this process's proposals, and any history that it starts. It must be
    /// random.
    ///
    /// # Errors
    /// [`Error::Fatal`] if the log or the state cannot be read.
    pub async fn start(options: Options, session: u64, parts: NodeParts) -> Result<Arc<Self>, Error> {
        let fatal = |error: &dyn std::fmt::Display| Error::Fatal(error.to_string());
        let log_store = LogStore::new(parts.wal.clone(), &parts.recovered).map_err(|error| fatal(&error))?;
        let takeover = parts.identity.files.as_ref().and_then(|files| files.takeover.clone());
        // Without pre-vote, a member whose peers still run etcd would vote for itself at once.
        let options = Options { pre_vote: options.pre_vote || takeover.is_some(), ..options };
        let log_store = log_store.with_takeover(parts.identity.member_id, takeover);
        #[cfg(feature = "simulation")]
        let log_store = log_store.with_observer(parts.observer.clone());
        let batcher = Arc::new(Batcher::new(session));
        let leader_batcher = Arc::new(Batcher::new(session.wrapping_add(1)));
        let (applied_state, clock) = (parts.applied_state, parts.clock);
        let (identity, metrics) = (parts.identity.clone(), parts.metrics.clone());
        let heartbeat_interval = Duration::from_millis(options.heartbeat_interval_ms);
        let peers = Arc::new(Peers::new(identity, parts.dial, parts.links, metrics, clock.clone(), heartbeat_interval));
        if let Some(applied) = applied_state.log_id.filter(|_| applied_state.membership.nodes().nth(1).is_some()) {
            log_store.truncate_conflicting_tail(applied).await.map_err(|error| fatal(&error))?;
        }
        peers.update(applied_state.membership.membership(), |_| false);
        if applied_state.membership.nodes().next().is_none() {
            // The initial members contact this member before it has a membership.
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
        resync::records::RecordFetcher::attach(parts.snapshots.dir(), std::sync::Weak::new());
        parts.flusher.start(applier.state.clone(), parts.disk_space.clone()).map_err(|error| fatal(&error))?;
        let config = raft_config(&options, parts.identity.cluster_id).validate().map_err(|error| fatal(&error))?;
        let mut state_machine = StateMachine::new(applier.clone(), parts.snapshots.clone(), parts.flusher.clone())
            .with_history_limit(options.history_bytes);
        state_machine.replay(log_store.clone()).await.map_err(|error| fatal(&error))?;
        let network = Network(peers.clone(), log_store.clone(), batcher.clone());
        let raft = Raft::new(parts.identity.member_id, Arc::new(config), network, log_store.clone(), state_machine)
            .await
            .map_err(|error| fatal(&error))?;
        let (read_index, reads) = ReadIndex::new();
        let (leader_checks, check_queue) = leader_check::LeaderChecks::new();
        let divergence_guard = DivergenceGuard::new(applier.clone(), log_store.clone());
        let storage = Arc::new(Storage {
            state: applier.state.clone(),
            wal: parts.wal,
            flusher: parts.flusher,
            snapshots: parts.snapshots,
            disk_space: parts.disk_space,
            snapshot_requested: tokio::sync::Notify::new(),
            corrupt_wal_index: AtomicU64::new(0),
            wal_readers: WalReaders::default(),
        });
        let node = Arc::new(Self {
            storage,
            raft,
            applier,
            batcher,
            leader_batcher,
            log_store,
            resync_limits: resync::ResyncLimits::default(),
            install_permit: Arc::new(tokio::sync::Semaphore::new(1)),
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
            suggested_contacts: parking_lot::Mutex::default(),
            handshake_received: tokio::sync::Notify::new(),
            handshakes_done: channel::Sender::new(false),
            exit_reason: channel::channel(None).0,
            transfer_seen_at: parking_lot::Mutex::new(None),
            hang: channel::Sender::new(None),
            slow_votes: SlowVotes::default(),
            may_campaign: AtomicBool::new(true),
            autopilot: OnceLock::new(),
            tasks: parking_lot::Mutex::new(Vec::new()),
            options,
        });
        resync::records::RecordFetcher::attach(node.storage.snapshots.dir(), Arc::downgrade(&node));
        node.spawn_tasks(reads, check_queue);
        node.spawn(node.clone().run_history(session));
        Ok(node)
    }

    fn spawn_tasks(
        self: &Arc<Self>,
        reads: tokio::sync::mpsc::Receiver<read_index::ReadWaiter>,
        check_queue: leader_check::CheckQueue,
    ) {
        let node = self.clone();
        self.spawn(async move {
            // During a write stall, apply may pause per entry, so more entries only add delay.
            let may_overlap = || node.write_stall().is_none();
            node.batcher.run(may_overlap, |sequence, proposal| node.deliver(sequence, proposal)).await;
        });
        let node = self.clone();
        self.spawn(async move {
            // These batches must never be proposed again, and without overlap none is overtaken.
            node.leader_batcher.run(|| false, |_, proposal| node.deliver_as_leader(proposal)).await;
        });
        self.spawn(self.clone().run_slow_votes());
        self.spawn(self.clone().initialize());
        self.spawn(self.clone().run_leadership());
        self.spawn(self.clone().run_read_rounds(reads));
        self.spawn(self.clone().run_leader_checks(check_queue));
        self.spawn(self.clone().run_promotions());
        self.spawn(self.clone().run_removal_checks());
        self.spawn(self.clone().run_probes());
        self.spawn(self.clone().run_quota());
        self.spawn(self.clone().run_handshakes());
        self.spawn(self.clone().run_backoff_resets());
        self.spawn(self.clone().run_ack_reports());
        self.spawn(self.clone().run_rollbacks());
        self.spawn(self.clone().run_hang_monitor());
        self.spawn(self.clone().run_hang_transfers());
    }

    /// Runs `task` on the current runtime. [`Node::shutdown`] aborts it after Raft has stopped and
    /// before the flusher closes.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.lock().push(task::spawn(member_scope::supervise_task(Box::pin(task))));
    }

    /// Measures the round-trip time to each peer. Probes also keep followers connected to each
    /// other, which matters because a new leader only counts peers as healthy after they have been
    /// connected for a while.
    async fn run_probes(self: Arc<Self>) {
        let (mut leadership, mut new_peers) = (self.watch_leadership(), self.peers.watch_new_peers());
        // Wait for a leader first. Most members of a new cluster may not be up yet, and each failed
        // probe would log a warning.
        tokio::time::timeout(PROBE_INTERVAL, leadership.wait_for(|now| now.leader.is_some())).await.ok();
        loop {
            new_peers.mark_unchanged();
            self.peers.probe().await;
            tokio::time::timeout(PROBE_INTERVAL, new_peers.changed()).await.ok();
        }
    }

    /// Waits until there is a leader and this member has applied everything committed before the
    /// call. Listeners opened afterwards serve no stale state.
    ///
    /// # Errors
    /// [`Error::Stopped`] if the node shuts down.
    pub async fn ready(&self) -> Result<(), Error> {
        let round = self.read_index.next_round().await?;
        self.await_applied_index(round.index).await
    }

    /// Waits until the entry at `index` is applied locally.
    async fn await_applied_index(&self, index: u64) -> Result<(), Error> {
        self.await_applied(|| self.applier.applied_index() >= index).await
    }

    /// Waits until an entry of `term` or a later term is applied locally, which shows that a quorum
    /// follows that term's leader.
    async fn await_applied_term(&self, term: u64) -> Result<(), Error> {
        self.await_applied(|| self.applier.applied_term() >= term).await
    }

    /// Waits while the keys of an installed snapshot are loaded, during which [`Store::view`] blocks.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn wait_for_index(&self) -> Result<(), Error> {
        if self.store().is_unloaded() {
            // Boxed to keep this rare path out of every read's future.
            Box::pin(self.await_applied(|| !self.store().is_unloaded())).await?;
        }
        Ok(())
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
    /// Each [`Error`] variant documents whether the command may still have been applied.
    pub async fn propose(&self, command: Command) -> Result<ApplyResult, Error> {
        let (op, started) = (metrics::op(&command), self.meter().clock.now());
        let format = command.entry_format();
        if format > FIRST_ENTRY_FORMAT {
            // Boxed to keep this rare path out of every write's future.
            Box::pin(self.check_entry_format(format)).await?;
        }
        if let Some(delay) = self.write_stall() {
            // Boxed to keep this rare path out of every write's future.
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

    /// Sets the memory left before writes are rejected. Unflushed history may use a fraction of it.
    pub fn set_spare_memory(&self, bytes: u64) {
        self.applier.spare_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Returns the delay for a write if history grows faster than the flusher writes it. The
    /// delay grows with the excess until the two rates match.
    fn write_stall(&self) -> Option<Duration> {
        let (history_limit, heap_bytes) = (self.options.history_bytes?, self.store().unflushed_bytes());
        let allowed =
            write_stall::write_stall_bytes(history_limit, heap_bytes, self.applier.spare_bytes.load(Ordering::Relaxed));
        let excess = heap_bytes.checked_sub(allowed)?;

        Some(WRITE_STALL_MAX.mul_f64((excess as f64 / allowed as f64).min(1.0)))
    }

    /// Like [`Node::propose`], but requires uninterrupted leadership until the command is in the
    /// log. Used for decisions based on leader-local state, such as lease expiry.
    ///
    /// # Errors
    /// [`Error::NotLeader`], or any error of [`Node::propose`].
    pub async fn propose_as_leader(&self, command: Command) -> Result<ApplyResult, Error> {
        if !self.is_leader() {
            return Err(Error::NotLeader);
        }
        // The entry format check is not possible here: leadership could change while it waits for
        // peers.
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

    /// Waits until the local state includes everything committed before the call, so that a
    /// subsequent read is linearizable.
    ///
    /// A single-member cluster skips the ReadIndex round; `read_index` explains why that is safe.
    ///
    /// # Errors
    /// [`Error::Timeout`] if no leader confirms its leadership in time, [`Error::TooManyRequests`]
    /// or [`Error::Stopped`].
    pub async fn read_barrier(&self) -> Result<(), Error> {
        if self.can_skip_read_index() {
            return Ok(());
        }
        let started = self.meter().clock.now();
        let outcome = tokio::time::timeout(self.request_timeout(), self.ready()).await.unwrap_or(Err(Error::Timeout));
        self.meter().record_read_index(started, &outcome);
        outcome
    }

    /// Returns 5 s plus two election timeouts, like etcd's `ReqTimeout`.
    pub fn request_timeout(&self) -> Duration {
        Duration::from_millis(5000 + 2 * self.options.election_timeout_ms)
    }

    /// Returns the replicated state, for reading.
    pub fn store(&self) -> &Arc<Store> {
        &self.applier.state.store
    }

    /// Returns a response header for `revision`.
    pub fn header(&self, revision: i64) -> pb::ResponseHeader {
        self.identity.header(revision)
    }

    /// Returns this member's current Raft status.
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

    /// Returns the members: the peer URLs from the applied membership, joined with the names and
    /// client URLs that the members published.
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

    /// Returns true if this member is the leader and has applied all entries of earlier terms.
    pub fn is_leader(&self) -> bool {
        self.leadership().is_leading
    }

    /// Returns true if this member is a learner.
    pub fn is_learner(&self) -> bool {
        self.applier.is_learner.load(Ordering::Acquire)
    }

    /// Returns the leader's peer, if another member is the leader.
    pub fn leader_peer(&self) -> Option<Arc<transport::Peer>> {
        self.peers.get(self.leadership().leader?)
    }

    /// Returns the transport to the other members.
    pub fn peers(&self) -> &Arc<Peers> {
        &self.peers
    }

    /// Returns the number of commands waiting to be applied.
    pub fn proposals_pending(&self) -> usize {
        self.batcher.waiting() + self.leader_batcher.waiting()
    }

    /// Returns the metrics recorder and its clock.
    pub fn meter(&self) -> &Meter {
        &self.applier.meter
    }

    /// Returns the bytes in use, which count against the quota, for `Maintenance.Status` and
    /// metrics. The files on disk may be larger, by a different amount on each member, but their
    /// size does not count against the quota.
    pub fn db_bytes(&self) -> u64 {
        quota::used_bytes(self.store()).max(SIZE_BYTES_MIN)
    }

    /// Returns the member's storage.
    pub fn storage(&self) -> &Arc<Storage> {
        &self.storage
    }

    /// Returns the watch hub, to which applied entries publish their events.
    pub fn hub(&self) -> &Arc<Hub> {
        &self.applier.hub
    }

    /// Returns the options that the node was started with.
    pub fn options(&self) -> &Options {
        &self.options
    }

    /// Returns the IDs of the voters and learners in the applied membership, in ascending order.
    pub fn member_ids(&self) -> Vec<u64> {
        self.applier.cluster_members().membership.nodes().map(|(&id, _)| id).collect()
    }

    /// Requests a snapshot and a purge, even if none is due.
    ///
    /// # Errors
    /// Returns [`Error::Stopped`] if the node has stopped.
    pub async fn snapshot_now(&self) -> Result<(), Error> {
        if self.batcher.is_closed() {
            return Err(Error::Stopped);
        }
        self.storage.snapshot_requested.notify_one();
        Ok(())
    }

    /// Makes Raft adopt the newest finished snapshot, so that it can send it to followers.
    ///
    /// # Errors
    /// Fails if Raft has stopped.
    pub async fn adopt_snapshot(&self) -> std::io::Result<()> {
        self.raft.trigger().snapshot().await.map_err(std::io::Error::other)
    }

    /// Asks Raft to purge the log up to `index`. Raft defers this while it is still sending those
    /// entries to a follower.
    ///
    /// # Errors
    /// Fails if Raft has stopped.
    pub async fn purge_log(&self, index: u64) -> std::io::Result<()> {
        self.raft.trigger().purge_log(index).await.map_err(std::io::Error::other)
    }

    /// Waits until the compaction at `revision` has reclaimed its space.
    ///
    /// # Errors
    /// [`Error::Stopped`] if the member shuts down first.
    pub async fn compaction_done(&self, revision: i64) -> Result<(), Error> {
        if !self.storage.flusher.compaction_done(revision).await {
            return Err(Error::Stopped);
        }
        // Wait for the compaction hash too, so that a subsequent request for it gets the
        // pre-compaction hash.
        self.applier.state.compactions.wait_hashed(revision).await;
        Ok(())
    }

    /// Waits until this member must exit, and returns the reason: Raft or its storage has failed, a
    /// guard has tripped, or the cluster has removed the member.
    pub async fn failed(&self) -> String {
        let mut exit_reason = self.exit_reason.subscribe();
        match exit_reason.wait_for(Option::is_some).await.map(|reason| reason.clone()) {
            Ok(Some(reason)) => reason,
            Ok(None) | Err(_) => "raft has stopped".to_owned(),
        }
    }

    /// Fails the pending commands and rejects new ones.
    pub fn reject_proposals(&self) {
        self.batcher.close();
        self.leader_batcher.close();
        // Wake reads that wait for an entry, which may now never be applied.
        self.applier.progress.notify_waiters();
    }

    /// Rejects new commands, stops Raft and commits a manifest of the last applied entry.
    pub async fn shutdown(&self) {
        self.reject_proposals();
        self.storage.snapshots.stop();
        self.storage.wal.stop_waiting_for_space();
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "raft did not shut down cleanly");
        }
        for task in std::mem::take(&mut *self.tasks.lock()) {
            task.abort();
        }
        self.storage.flusher.close().await;
    }
}
