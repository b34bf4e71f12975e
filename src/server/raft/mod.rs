//! The Raft layer: replicates and applies commands, and makes reads linearizable.
//!
//! Higher layers use [`Node`] to propose commands, wait on a read barrier and query status. They do
//! not depend on openraft.

pub(crate) mod applier;
pub(crate) mod batcher;
pub(crate) mod cluster_records;
pub mod error;
mod exit;
mod facade;
mod failover;
pub mod force_new_cluster;
mod forward;
pub(crate) mod guards;
mod initialize;
mod leader_transfer;
mod leadership;
pub mod log_store;
pub mod membership;
pub mod metrics;
pub mod network;
mod options;
pub mod peer_handler;
mod reads;
mod replica;
pub(crate) mod resync;
#[cfg(feature = "simulation")]
pub mod sim_observer;
mod snapshot_install;
pub(crate) mod state_machine;
mod supervisor;
#[cfg(test)]
mod tests;
pub mod transport;

use std::any::Any;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use tokio::sync::watch as channel;

use applier::Applier;
use batcher::Batcher;
use exit::Exit;
use failover::Failover;
use forward::Proposer;
use guards::divergence::DivergenceGuard;
use guards::handshake::Handshakes;
use guards::hang_monitor::HangMonitor;
use guards::member_files::MemberFiles;
use guards::peer_auth::PeerAuth;
use guards::restored_member::RestoreGuard;
use guards::rollback::RollbackGuard;
use guards::second_cluster::SecondClusterGuard;
use guards::slow_votes::SlowVotes;
use kelson_base::clock::Clock;
use kelson_base::metrics::Metrics;
use kelson_base::proto::etcdserverpb as pb;
use kelson_base::proto::peer::Lineage;
use kelson_base::task::{self, Task};
use kelson_base::{member_scope, rounds};
use kelson_store::persist::Storage;
use kelson_store::persist::applied_state::AppliedState;
use kelson_store::persist::flusher::Flusher;
use kelson_store::persist::raft_types::TypeConfig;
use kelson_store::persist::snapshot::Snapshots;
use kelson_store::persist::wal_readers::WalReaders;
use kelson_store::state::Store;
use kelson_store::storage::disk_space::DiskSpace;
use kelson_store::storage::wal::Wal;
use kelson_store::watch::Hub;
use leader_transfer::LeaderTransfer;
use leadership::LeaderTracker;
use leadership::elections::Elections;
use log_store::LogStore;
use membership::MembershipChanges;
use metrics::Meter;
use network::Network;
use options::raft_config;
use reads::Reads;
use reads::leader_check::LeaderChecks;
use replica::Replica;
use resync::ResyncServer;
use snapshot_install::SnapshotInstaller;
use state_machine::StateMachine;
use transport::restore_digest::Origin;
use transport::{Dial, Links, Peers, codec};

pub(crate) use applier::LeaseObserver;
pub use error::Error;
pub(crate) use leadership::Leadership;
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
/// Time for which a member must be continuously connected to count as healthy (etcd's
/// `HealthInterval`), and time without a response after which it no longer does.
const HEALTH_INTERVAL: Duration = Duration::from_secs(5);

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
    pub(crate) fn with_files(self, files: MemberFiles, origin: Option<Origin>, lineage: Lineage) -> Self {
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
    fn is_own_cluster(&self, list: &kelson_base::proto::peer::MembersResponse) -> bool {
        list.cluster_id == self.cluster_id && !self.conflicts_with(list.lineage.as_ref())
    }

    /// Marks the member as restored from a snapshot and not yet active in its cluster.
    #[must_use]
    pub(crate) fn restored(self) -> Self {
        Self { restore_guard: RestoreGuard::armed(), ..self }
    }

    /// Checks that a vote's term is plausible, so that a single message cannot exhaust the term
    /// space and prevent all further elections.
    ///
    /// # Errors
    /// Fails if the term is too far ahead of this member's term.
    pub(crate) fn check_term(&self, vote: Option<&kelson_base::proto::peer::Ballot>) -> Result<(), codec::Malformed> {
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
    pub recovered: kelson_store::storage::wal::WalState,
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
///
/// Each component keeps its state in private fields, and holds only components that are listed
/// before it, never the node. The node runs their tasks and the steps that span several of them.
pub struct Node {
    replica: Arc<Replica>,
    divergence_guard: DivergenceGuard,
    exit: Arc<Exit>,
    tracker: Arc<LeaderTracker>,
    #[cfg(test)]
    elections: Arc<Elections>,
    failover: Failover,
    reads: Arc<Reads>,
    leader_checks: LeaderChecks,
    proposer: Arc<Proposer>,
    hang_monitor: Arc<HangMonitor>,
    transfer: Arc<LeaderTransfer>,
    membership: MembershipChanges,
    rollback_guard: Arc<RollbackGuard>,
    handshakes: Handshakes,
    second_cluster_guard: Arc<SecondClusterGuard>,
    peer_auth: PeerAuth,
    slow_votes: SlowVotes,
    installer: SnapshotInstaller,
    resync: ResyncServer,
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
        let applier = Arc::new(applier);
        #[cfg(feature = "simulation")]
        applier.set_observer(parts.observer);
        resync::records::RecordFetcher::attach(parts.snapshots.dir(), std::sync::Weak::new());
        parts.flusher.start(applier.state.clone(), parts.disk_space.clone()).map_err(|error| fatal(&error))?;
        let config = raft_config(&options, parts.identity.cluster_id).validate().map_err(|error| fatal(&error))?;
        let mut state_machine =
            StateMachine::new(applier.clone(), log_store.clone(), parts.snapshots.clone(), parts.flusher.clone())
                .with_history_limit(options.history_bytes);
        state_machine.replay().await.map_err(|error| fatal(&error))?;
        let network = Network(peers.clone(), log_store.clone(), batcher.clone());
        let raft = Raft::new(parts.identity.member_id, Arc::new(config), network, log_store.clone(), state_machine)
            .await
            .map_err(|error| fatal(&error))?;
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
        let replica = Arc::new(Replica { options, identity: parts.identity, raft, applier, log_store, storage, peers });
        resync::records::RecordFetcher::attach(replica.storage.snapshots.dir(), Arc::downgrade(&replica));
        Ok(Self::assemble(replica, batcher, leader_batcher, session))
    }

    /// Creates the components and starts their tasks.
    fn assemble(replica: Arc<Replica>, batcher: Arc<Batcher>, leader_batcher: Arc<Batcher>, session: u64) -> Arc<Self> {
        let (read_sender, read_queue) = rounds::queue();
        let (check_sender, check_queue) = rounds::queue();
        let divergence_guard = DivergenceGuard::new(replica.applier.clone(), replica.log_store.clone());
        let exit = Arc::new(Exit::new(&replica));
        let tracker = Arc::new(LeaderTracker::new(&replica));
        let elections = Arc::new(Elections::new(&replica));
        let reads = Arc::new(Reads::new(&replica, &tracker, read_sender));
        let leader_checks = LeaderChecks::new(&replica, &tracker, &reads, check_sender);
        let proposer =
            Arc::new(Proposer::new(&replica, &tracker, &reads, divergence_guard.clone(), batcher, leader_batcher));
        let hang_monitor = Arc::new(HangMonitor::new(&replica, &exit, &tracker));
        let failover = Failover::new(&replica, &tracker, &hang_monitor);
        let transfer = Arc::new(LeaderTransfer::new(&replica, &tracker, &hang_monitor));
        let membership = MembershipChanges::new(&replica, &tracker, &reads, &hang_monitor, &transfer);
        let rollback_guard = Arc::new(RollbackGuard::new(&replica, &exit, &elections));
        let handshakes = Handshakes::new(&replica, &tracker, &rollback_guard);
        let second_cluster_guard = Arc::new(SecondClusterGuard::new(&replica, &tracker, &exit));
        let peer_auth = PeerAuth::new(&replica, &rollback_guard, &second_cluster_guard);
        let slow_votes = SlowVotes::new(&replica, &elections);
        let installer = SnapshotInstaller::new(&replica);
        let resync = ResyncServer::new(&replica, &proposer);
        let node = Arc::new(Self {
            replica,
            divergence_guard,
            exit,
            tracker,
            #[cfg(test)]
            elections,
            failover,
            reads,
            leader_checks,
            proposer,
            hang_monitor,
            transfer,
            membership,
            rollback_guard,
            handshakes,
            second_cluster_guard,
            peer_auth,
            slow_votes,
            installer,
            resync,
            autopilot: OnceLock::new(),
            tasks: parking_lot::Mutex::new(Vec::new()),
        });
        node.spawn_tasks(session, read_queue, check_queue);
        node
    }

    fn spawn_tasks(
        self: &Arc<Self>,
        session: u64,
        read_queue: tokio::sync::mpsc::Receiver<reads::ReadWaiter>,
        check_queue: tokio::sync::mpsc::Receiver<reads::leader_check::Waiter>,
    ) {
        self.spawn_with(|node| async move { node.proposer.run_batches().await });
        self.spawn_with(|node| async move { node.proposer.run_leader_batches().await });
        self.spawn_with(|node| async move { node.slow_votes.run_slow_votes().await });
        self.spawn(self.clone().initialize());
        self.spawn(self.clone().run_leadership());
        self.spawn_with(|node| async move {
            // The handshakes may show that this member was rolled back.
            if node.handshakes.await_startup().await.is_ok() {
                node.failover.run().await;
            }
        });
        self.spawn_with(|node| async move { node.reads.run_read_rounds(read_queue).await });
        self.spawn_with(|node| async move { node.leader_checks.run_leader_checks(check_queue).await });
        self.spawn_with(|node| async move { node.membership.run_promotions().await });
        self.spawn(self.clone().run_removal_checks());
        self.spawn(self.clone().run_probes());
        self.spawn_with(|node| async move { node.handshakes.run_handshakes().await });
        self.spawn_with(|node| async move { node.handshakes.run_backoff_resets().await });
        self.spawn_with(|node| async move { node.rollback_guard.run_ack_reports().await });
        self.spawn_with(|node| async move { node.rollback_guard.run_rollbacks().await });
        self.spawn_with(|node| async move { node.second_cluster_guard.run().await });
        self.spawn_with(|node| async move { node.hang_monitor.run_hang_monitor().await });
        self.spawn_with(|node| async move { node.transfer.run_hang_transfers().await });
        self.spawn(self.clone().run_history(session));
    }

    /// Spawns a task that keeps the node alive until [`Node::shutdown`].
    fn spawn_with<F: Future<Output = ()> + Send + 'static>(self: &Arc<Self>, task: impl FnOnce(Arc<Self>) -> F) {
        self.spawn(task(self.clone()));
    }

    /// Runs `task` on the current runtime. [`Node::shutdown`] aborts it after Raft has stopped and
    /// before the flusher closes. A panic in it stops the member.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.lock().push(task::spawn(member_scope::critical_task(Box::pin(task))));
    }

    /// Measures the round-trip time to each peer. Probes also keep followers connected to each
    /// other, which matters because a new leader only counts peers as healthy after they have been
    /// connected for a while.
    async fn run_probes(self: Arc<Self>) {
        let (mut leadership, mut new_peers) = (self.watch_leadership(), self.replica.peers.watch_new_peers());
        // Wait for a leader first. Most members of a new cluster may not be up yet, and each failed
        // probe would log a warning.
        tokio::time::timeout(PROBE_INTERVAL, leadership.wait_for(|now| now.leader.is_some())).await.ok();
        loop {
            new_peers.mark_unchanged();
            self.replica.peers.probe().await;
            tokio::time::timeout(PROBE_INTERVAL, new_peers.changed()).await.ok();
        }
    }

    /// Waits while the keys of an installed snapshot are loaded, during which [`Store::view`] blocks.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub(crate) async fn wait_for_index(&self) -> Result<(), Error> {
        if self.store().is_unloaded() {
            // Boxed to keep this rare path out of every read's future.
            Box::pin(self.replica.await_applied(|| !self.store().is_unloaded())).await?;
        }
        Ok(())
    }

    /// Returns `--quota-backend-bytes`, or `None` if there is no limit.
    pub(crate) fn quota_bytes(&self) -> Option<u64> {
        self.replica.options.quota_bytes
    }

    /// Returns true if this member, as a voter, would stop writes that the cluster now accepts: its
    /// disk, its memory or its quota is used up.
    pub(crate) fn would_raise_nospace(&self) -> bool {
        let fill = self.store().fill();
        let is_over_quota = !fill.has_quota_alarm && self.quota_bytes().is_some_and(|quota| fill.used_bytes >= quota);
        (is_over_quota || self.replica.storage.disk_space.is_out_of_space())
            && self.store().stored_alarms().iter().all(|alarm| alarm.alarm() != pb::AlarmType::Nospace)
    }

    /// Sets the memory left before writes are rejected. Unflushed history may use a fraction of it.
    pub(crate) fn set_spare_memory(&self, bytes: u64) {
        self.replica.applier.spare_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Returns a response header for `revision`.
    pub fn header(&self, revision: i64) -> pb::ResponseHeader {
        self.replica.identity.header(revision)
    }

    /// Returns this member's current Raft status.
    pub fn status(&self) -> Status {
        let committed = self.replica.raft.data_metrics().borrow_watched().cluster_committed;
        let applied_index = self.replica.applier.applied_index();
        let Leadership { leader, term, .. } = self.leadership();
        Status {
            member_id: self.replica.identity.member_id,
            cluster_id: self.replica.identity.cluster_id,
            leader,
            term,
            committed_index: committed.map_or(0, |id| id.index).max(applied_index),
            applied_index,
            is_learner: self.replica.applier.is_learner.load(Ordering::Acquire),
        }
    }

    /// Returns true if this member is a learner.
    pub fn is_learner(&self) -> bool {
        self.replica.applier.is_learner.load(Ordering::Acquire)
    }

    /// Returns the transport to the other members.
    pub fn peers(&self) -> &Arc<Peers> {
        &self.replica.peers
    }

    /// Returns the bytes in use, which count against the quota, for `Maintenance.Status` and
    /// metrics. The files on disk may be larger, by a different amount on each member, but their
    /// size does not count against the quota.
    pub(crate) fn db_bytes(&self) -> u64 {
        self.store().fill().used_bytes.max(SIZE_BYTES_MIN)
    }

    /// Returns the member's storage.
    pub fn storage(&self) -> &Arc<Storage> {
        &self.replica.storage
    }

    /// Returns the watch hub, to which applied entries publish their events.
    pub fn hub(&self) -> &Arc<Hub> {
        &self.replica.applier.hub
    }

    /// Returns the options that the node was started with.
    pub(crate) fn options(&self) -> &Options {
        &self.replica.options
    }

    /// Makes Raft adopt the newest finished snapshot, so that it can send it to followers.
    ///
    /// # Errors
    /// Fails if Raft has stopped.
    pub(crate) async fn adopt_snapshot(&self) -> std::io::Result<()> {
        self.replica.raft.trigger().snapshot().await.map_err(std::io::Error::other)
    }

    /// Asks Raft to purge the log up to `index`. Raft defers this while it is still sending those
    /// entries to a follower.
    ///
    /// # Errors
    /// Fails if Raft has stopped.
    pub(crate) async fn purge_log(&self, index: u64) -> std::io::Result<()> {
        self.replica.raft.trigger().purge_log(index).await.map_err(std::io::Error::other)
    }

    /// Waits until the compaction at `revision` has reclaimed its space.
    ///
    /// # Errors
    /// [`Error::Stopped`] if the member shuts down first.
    pub(crate) async fn compaction_done(&self, revision: i64) -> Result<(), Error> {
        if !self.replica.storage.flusher.compaction_done(revision).await {
            return Err(Error::Stopped);
        }
        // Wait for the compaction hash too, so that a subsequent request for it gets the
        // pre-compaction hash.
        self.replica.applier.state.compactions.wait_hashed(revision).await;
        Ok(())
    }

    /// Fails the pending commands and rejects new ones.
    pub(crate) fn reject_proposals(&self) {
        self.replica.applier.close();
    }

    /// Rejects new commands, stops Raft and commits a manifest of the last applied entry.
    pub async fn shutdown(&self) {
        self.reject_proposals();
        self.replica.storage.snapshots.stop();
        self.replica.storage.wal.stop_waiting_for_space();
        if let Err(error) = self.replica.raft.shutdown().await {
            tracing::warn!(%error, "raft did not shut down cleanly");
        }
        for task in std::mem::take(&mut *self.tasks.lock()) {
            task.abort();
        }
        self.replica.storage.flusher.close().await;
    }
}
