//! The applier: the only place where a running member applies log
//! entries. Called by `state_machine`.
//!
//! Events go to the watch hub before responses go to the proposer. A client that has its response
//! therefore sees the write in every read and on every watch.
//!
//! An expensive entry must not block the threads that serve heartbeats and connections. Those
//! threads use [`Applier::cluster_members`] and the atomic fields. Only threads that may block take
//! the `LiveState::applied_state` lock.

mod change_logging;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::ArcSwap;
use kelson_base::proto::etcdserverpb as pb;
use kelson_base::{blocking, member_scope};
use kelson_store::persist::LiveState;
use kelson_store::persist::applied_state::{AppliedState, ClusterMembers, LoadedState};
use kelson_store::persist::manifest::Manifest;
use kelson_store::persist::raft_types::{Entry, LogId, MemberInfo, Proposal, StoredMembership};
use kelson_store::state::{self, ApplyResult, Command, LeaseChange, ResponseMode, Store};
use kelson_store::watch::Hub;
use openraft::EntryPayload;
use tokio::sync::Notify;

use self::change_logging::Members;
use super::batcher::{Batcher, Reply};
use super::metrics::Meter;

/// An entry that notifies more watched ranges than this takes several milliseconds, and is applied
/// off the Raft thread.
const INLINE_WATCH_RANGES_MAX: usize = 20_000;

/// Callback for each lease grant and revocation, in log order. Receives all leases when a snapshot
/// replaces the state. Must not block.
pub(crate) type LeaseObserver = Box<dyn Fn(LeaseChange) + Send + Sync>;

/// The replicated state and its consumers. Shared by the state machine and the node.
pub(crate) struct Applier {
    /// The store and its applied position, shared with the flusher and snapshots.
    pub state: Arc<LiveState>,
    /// The watch hub, which receives events.
    pub hub: Arc<Hub>,
    /// Lock-free copy of the applied membership.
    cluster_members: ArcSwap<ClusterMembers>,
    /// Term of the last applied entry, or 0 if there is none.
    applied_term: AtomicU64,
    /// Memory still available to the process at the last sample. `u64::MAX` before the first
    /// sample.
    pub(crate) spare_bytes: AtomicU64,
    /// True if this member is the only voter, and so a quorum by itself.
    pub(crate) sole_voter: AtomicBool,
    /// True if the cluster has no other member, not even a learner.
    pub(crate) is_only_member: AtomicBool,
    /// True if this member is a learner that is not promoted automatically.
    pub is_learner: AtomicBool,
    /// Notified after entries are applied.
    pub progress: Notify,
    /// Records apply metrics.
    pub meter: Meter,
    member_id: u64,
    /// The local batchers, which may be waiting for an entry's results.
    batchers: [Arc<Batcher>; 2],
    on_lease: LeaseObserver,
    /// Set once, before anything is applied.
    #[cfg(feature = "simulation")]
    pub(super) observer: std::sync::OnceLock<Arc<dyn super::sim_observer::Observer>>,
}

impl Applier {
    /// Creates an applier for a store that was recovered up to `applied_state`.
    pub(crate) fn new(
        member_id: u64,
        store: Arc<Store>,
        hub: Arc<Hub>,
        applied_state: AppliedState,
        batchers: [Arc<Batcher>; 2],
        on_lease: LeaseObserver,
        meter: Meter,
    ) -> Self {
        Self {
            sole_voter: AtomicBool::new(is_sole_voter(&applied_state.membership, member_id)),
            is_only_member: AtomicBool::new(is_only_member(&applied_state.membership)),
            is_learner: AtomicBool::new(is_learner(&applied_state.membership, member_id)),
            cluster_members: ArcSwap::from_pointee(applied_state.cluster_members()),
            applied_term: AtomicU64::new(applied_state.log_id.map_or(0, |id| id.leader_id.term)),
            spare_bytes: AtomicU64::new(u64::MAX),
            state: Arc::new(LiveState::new(store, applied_state, meter.metrics.clone(), meter.clock.clone())),
            progress: Notify::new(),
            meter,
            hub,
            member_id,
            batchers,
            on_lease,
            #[cfg(feature = "simulation")]
            observer: std::sync::OnceLock::new(),
        }
    }

    /// Sets an observer that sees every applied entry.
    #[cfg(feature = "simulation")]
    pub(crate) fn set_observer(&self, observer: Option<Arc<dyn super::sim_observer::Observer>>) {
        if let Some(observer) = observer {
            drop(self.observer.set(observer));
        }
    }

    /// Returns the index of the last applied entry.
    pub(crate) fn applied_index(&self) -> u64 {
        self.state.applied_index()
    }

    /// Returns the term of the last applied entry, or 0 if there is none.
    pub(crate) fn applied_term(&self) -> u64 {
        self.applied_term.load(Ordering::Acquire)
    }

    /// Returns the applied membership. Never blocks.
    pub(crate) fn cluster_members(&self) -> Arc<ClusterMembers> {
        self.cluster_members.load_full()
    }

    /// Releases the callers that wait for an entry: fails the pending commands and rejects new ones.
    pub(super) fn close(&self) {
        for batcher in &self.batchers {
            batcher.close();
        }
        // Wake reads that wait for an entry, which may now never be applied.
        self.progress.notify_waiters();
    }

    /// Returns true once the batcher of client commands is closed, as by [`Applier::close`].
    pub(super) fn is_closed(&self) -> bool {
        self.batchers[0].is_closed()
    }

    fn publish_membership(&self, applied_state: &AppliedState) {
        self.sole_voter.store(is_sole_voter(&applied_state.membership, self.member_id), Ordering::Release);
        self.is_only_member.store(is_only_member(&applied_state.membership), Ordering::Release);
        self.is_learner.store(is_learner(&applied_state.membership, self.member_id), Ordering::Release);
        self.cluster_members.store(Arc::new(applied_state.cluster_members()));
    }

    fn publish_applied(&self, log_id: Option<LogId>) {
        let (term, index) = log_id.map_or((0, 0), |id| (id.leader_id.term, id.index));
        self.applied_term.store(term, Ordering::Release);
        self.state.applied_index.store(index, Ordering::Release);
    }

    /// Replaces the state with a snapshot's state, and notifies consumers in the same order as for
    /// an entry. Returns the old store, so that the caller can drop it in the background.
    ///
    /// The hub receives the new revision without events. Watchers catch up from the new state's
    /// history, which is complete from its compaction revision. The flusher detects the
    /// replacement by itself.
    pub(super) fn replace(&self, loaded: LoadedState) -> io::Result<Store> {
        let mut applied_state = self.state.applied_state.lock();
        self.check_newer(
            &applied_state,
            &loaded.applied_state,
            loaded.store.revision(),
            loaded.store.compact_revision(),
        )?;
        Ok(member_scope::critical(|| self.replace_locked(&mut applied_state, loaded)))
    }

    /// Like [`Applier::replace`], but frees the old keys before it loads those of `manifest`. The
    /// member must stop after an error. Blocks.
    pub(super) fn reload(&self, manifest: &Manifest) -> io::Result<Store> {
        // The lock keeps the flusher and exports from capturing a state without keys.
        let mut applied_state = self.state.applied_state.lock();
        let state::Meta { revision, compact_revision, .. } = manifest.meta()?;
        self.check_newer(&applied_state, &manifest.applied_state, revision.max(1), compact_revision)?;
        let _unloaded = self.state.store.unload();
        blocking::trim_allocator();
        member_scope::critical(|| Ok(self.replace_locked(&mut applied_state, manifest.load()?)))
    }

    /// A peer's snapshot is not trusted to be newer than the local state.
    fn check_newer(
        &self,
        local: &AppliedState,
        snapshot: &AppliedState,
        revision: i64,
        compact_revision: i64,
    ) -> io::Result<()> {
        let store = &self.state.store;
        if snapshot.log_id < local.log_id || revision < store.revision() || compact_revision < store.compact_revision()
        {
            let reason = format!("a snapshot at {:?} is older than the state at {:?}", snapshot.log_id, local.log_id);
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        Ok(())
    }

    fn replace_locked(&self, applied_state: &mut AppliedState, loaded: LoadedState) -> Store {
        let replaced = self.state.store.replace(loaded.store);
        *applied_state = loaded.applied_state;
        self.publish_membership(applied_state);
        self.publish_applied(applied_state.log_id);
        (self.on_lease)(LeaseChange::Replaced { leases: self.state.store.leases() });
        self.hub.permissions_changed();
        self.hub.publish(&[], self.state.store.revision());
        for batcher in &self.batchers {
            batcher.fail_pending();
        }
        replaced
    }

    /// Returns true if these commands touch so many watched ranges that notifying them takes
    /// several milliseconds.
    pub(super) fn is_widely_watched(&self, commands: &[Command]) -> bool {
        let mut keys: Vec<&[u8]> = Vec::with_capacity(commands.len());
        for command in commands {
            match command.split_caller().1 {
                Command::Put(put) => keys.push(&put.key),
                Command::DeleteRange(delete) => keys.push(&delete.key),
                Command::Txn(txn) => collect_write_keys(txn, &mut keys),
                _ => {}
            }
        }
        self.hub.fan_out_exceeds(INLINE_WATCH_RANGES_MAX, keys.into_iter())
    }

    /// Applies an entry, given its decoded commands. May take a long time.
    pub(super) fn apply(&self, entry: Entry, commands: &[Command]) -> io::Result<()> {
        let mut applied_state = self.state.applied_state.lock();
        // Record a panic under the lock, so that half an entry is never persisted.
        member_scope::critical(|| self.apply_locked(&mut applied_state, entry, commands))
    }

    fn apply_locked(&self, applied_state: &mut AppliedState, entry: Entry, commands: &[Command]) -> io::Result<()> {
        #[cfg(feature = "simulation")]
        let observed = kelson_store::persist::wal_entry::to_wal_entry(entry.clone());
        debug_assert!(
            applied_state.log_id.is_none_or(|last| last.index < entry.log_id.index),
            "entries are applied in log order"
        );
        let members = matches!(entry.payload, EntryPayload::Membership(_)).then(|| members(&applied_state.membership));
        let is_new = applied_state.advance(&entry);
        if let Some(before) = members {
            change_logging::log_member_changes(self.member_id, &before, &self::members(&applied_state.membership));
        }
        match &entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Normal(proposal) if is_new => {
                self.apply_proposal(entry.log_id.index, proposal, commands);
            }
            EntryPayload::Normal(_) => {
                tracing::debug!(index = entry.log_id.index, "skipping a duplicate batch");
            }
            EntryPayload::Membership(_) => self.publish_membership(applied_state),
        }
        self.publish_applied(applied_state.log_id);
        #[cfg(feature = "simulation")]
        if let Some(observer) = self.observer.get() {
            observer.applied(&observed, &self.state.store);
        }
        Ok(())
    }

    fn apply_proposal(&self, index: u64, proposal: &Proposal, commands: &[Command]) {
        let mut meter = self.meter.start_entry();
        let permissions = self.state.store.auth().change_count();
        let (origin, sequence, _) = proposal.parts();
        let is_awaited = self.batchers.iter().any(|batcher| batcher.is_awaited(origin, sequence));
        let response_mode = if is_awaited { ResponseMode::Deferred } else { ResponseMode::StatusOnly };
        let mut results = Vec::with_capacity(commands.len());
        let mut batches = Vec::with_capacity(commands.len());
        for command in commands {
            let before = match command.split_caller().1 {
                Command::Compact(request) => Some((self.state.store.begin_scan(), request.revision)),
                _ => None,
            };
            let auth_change = match command.split_caller() {
                (caller, Command::Auth(change)) => Some((caller, change, self.state.store.auth().load())),
                _ => None,
            };
            let (applied, effects) = self.state.store.apply_with_mode(command, response_mode);
            if let Some((caller, change, before)) = auth_change
                && applied.response.is_ok()
            {
                change_logging::log_auth_change(change, caller, &before, &self.state.store.auth().load());
            }
            if let Some((before, revision)) = before
                && applied.response.is_ok()
            {
                self.state.compactions.enqueue(before, revision);
            }
            meter.record_command(command, &applied, &effects);
            results.push(applied);
            batches.extend(effects.events);
            if let Some(change) = effects.lease {
                (self.on_lease)(change);
            }
        }
        if self.state.store.auth().change_count() != permissions {
            self.hub.permissions_changed();
        }
        // A promotion advances the revision without an event.
        if !batches.is_empty() || commands.iter().any(|command| matches!(command, Command::PromoteReplica(_))) {
            self.hub.publish(&batches, self.state.store.revision());
        }
        meter.finish(index, commands.len());
        if let Some(replies) = self.batchers.iter().find_map(|batcher| batcher.take(origin, sequence)) {
            debug_assert!(
                batches.iter().all(|batch| batch.revision <= self.hub.published()),
                "events precede responses"
            );
            send_results(replies, results);
        }
    }
}

/// Collects the keys that a transaction may modify. A range contributes its start key.
fn collect_write_keys<'a>(txn: &'a pb::TxnRequest, keys: &mut Vec<&'a [u8]>) {
    use pb::request_op::Request;
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Request::RequestPut(put)) => keys.push(&put.key),
            Some(Request::RequestDeleteRange(delete)) => keys.push(&delete.key),
            Some(Request::RequestTxn(nested)) => collect_write_keys(nested, keys),
            Some(Request::RequestRange(_)) | None => {}
        }
    }
}

fn send_results(replies: Vec<Reply>, results: Vec<ApplyResult>) {
    debug_assert_eq!(replies.len(), results.len(), "one reply per command");
    for (reply, applied) in replies.into_iter().zip(results) {
        // The client may have disconnected. Its command is applied regardless.
        drop(reply.send(Ok(applied)));
    }
}

fn is_sole_voter(membership: &StoredMembership, member_id: u64) -> bool {
    let mut voters = membership.voter_ids();
    voters.next() == Some(member_id) && voters.next().is_none()
}

fn is_only_member(membership: &StoredMembership) -> bool {
    membership.nodes().nth(1).is_none()
}

fn members(membership: &StoredMembership) -> Members {
    let member = |(id, info): (&u64, &MemberInfo)| (*id, (info.clone(), is_learner(membership, *id)));
    membership.nodes().map(member).collect()
}

fn is_learner(membership: &StoredMembership, member_id: u64) -> bool {
    let becomes_voter = |info: &MemberInfo| info.becomes_voter;
    membership.get_node(&member_id).is_some_and(|info| !becomes_voter(info))
        && !membership.voter_ids().any(|voter| voter == member_id)
}
