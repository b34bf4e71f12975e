//! The state of this member, and the one place where an entry is applied to it: its events go to the watch hub, its answers
//! to whoever proposed. In that order, so that a client that has its answer finds the write in every read and on every
//! watch.
//!
//! Nothing that runs beside heartbeats and connections may wait for an entry with much work: whoever only looks takes
//! [`Replica::roster`] and the numbers beside it, and the lock of the applied state is for threads that can wait.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::ArcSwap;
use openraft::EntryPayload;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::batcher::{Batcher, Reply};
use super::change_logging::{self, Members};
use super::metrics::Meter;
use super::quota::Quota;
use crate::base::mutants::{Mutant, planted};
use crate::maintenance::compaction_hash::Compactions;
use crate::maintenance::prefix_stats::Writes;
use crate::persist::applied_state::{AppliedState, LoadedState, Roster};
use crate::persist::raft_types::{Entry, LogId, MemberInfo, Proposal, StoredMembership};
use crate::proto::etcdserverpb as pb;
use crate::state::{self, Answers, Applied, Command, LeaseChange, Store};
use crate::watch::Hub;

/// Puts of an entry that are told to more watched ranges than this do not run beside heartbeats: some milliseconds.
const RANGES_IN_PLACE_MAX: usize = 20_000;

/// Told of every lease granted or ended, in log order, and of all of them when the state is replaced; must not block.
pub type LeaseObserver = Box<dyn Fn(LeaseChange) + Send + Sync>;

/// The replicated state with everything that follows it; shared by apply, the checkpoint, snapshots and the member itself.
pub struct Replica {
    /// The replicated state; apply is its only writer.
    pub store: Arc<Store>,
    /// Where events go.
    pub hub: Arc<Hub>,
    /// Held by apply for the length of one entry, so that whoever takes it sees state and applied index of one instant. That may
    /// be long: not to be taken on a thread that serves others.
    pub applied_state: Mutex<AppliedState>,
    /// The applied membership, for those who only look.
    roster: ArcSwap<Roster>,
    /// Index of the last applied entry, for those who only look.
    pub applied_index: AtomicU64,
    /// And its term; 0 before the first.
    applied_term: AtomicU64,
    /// How much more memory the process may take, as of the last look; without end before the first.
    pub spare_bytes: AtomicU64,
    /// Whether this member is the only voter, so that its own log is the quorum.
    pub sole_voter: AtomicBool,
    /// Whether there is no other member at all.
    pub is_alone: AtomicBool,
    /// Whether this member has no vote, nor is to get one by itself.
    pub is_learner: AtomicBool,
    /// Woken after entries were applied.
    pub progress: Notify,
    /// Counts what is applied.
    pub meter: Meter,
    /// What was compacted.
    pub compactions: Compactions,
    /// This member's own.
    pub quota: Quota,
    /// Since the process began.
    pub writes: Writes,
    member_id: u64,
    /// Whoever may have proposed an entry.
    batchers: [Arc<Batcher>; 2],
    on_lease: LeaseObserver,
    /// Set once, before anything is applied.
    #[cfg(feature = "simulation")]
    pub(super) observer: std::sync::OnceLock<Arc<dyn super::sim_observer::Observer>>,
}

impl Replica {
    /// Ties the state to its consumers, at the applied index the state was recovered to.
    pub fn new(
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
            is_alone: AtomicBool::new(is_alone(&applied_state.membership)),
            is_learner: AtomicBool::new(is_learner(&applied_state.membership, member_id)),
            roster: ArcSwap::from_pointee(applied_state.roster()),
            applied_index: AtomicU64::new(applied_state.log_id.map_or(0, |id| id.index)),
            applied_term: AtomicU64::new(applied_state.log_id.map_or(0, |id| id.leader_id.term)),
            spare_bytes: AtomicU64::new(u64::MAX),
            applied_state: Mutex::new(applied_state),
            progress: Notify::new(),
            meter,
            compactions: Compactions::default(),
            quota: Quota::default(),
            writes: Writes::after(store.revision()),
            store,
            hub,
            member_id,
            batchers,
            on_lease,
            #[cfg(feature = "simulation")]
            observer: std::sync::OnceLock::new(),
        }
    }

    /// With a limit to what may be written.
    pub(super) fn within(mut self, quota: Quota) -> Self {
        self.quota = quota;
        self
    }

    /// Tells somebody of everything that is applied.
    #[cfg(feature = "simulation")]
    pub fn observed_by(&self, observer: Option<Arc<dyn super::sim_observer::Observer>>) {
        if let Some(observer) = observer {
            drop(self.observer.set(observer));
        }
    }

    /// Index of the last applied entry.
    pub fn applied_index(&self) -> u64 {
        self.applied_index.load(Ordering::Acquire)
    }

    /// Term of the last applied entry; 0 before the first.
    pub fn applied_term(&self) -> u64 {
        self.applied_term.load(Ordering::Acquire)
    }

    /// Who is in the cluster; never waits.
    pub fn roster(&self) -> Arc<Roster> {
        self.roster.load_full()
    }

    fn note_membership(&self, applied_state: &AppliedState) {
        self.sole_voter.store(is_sole_voter(&applied_state.membership, self.member_id), Ordering::Release);
        self.is_alone.store(is_alone(&applied_state.membership), Ordering::Release);
        self.is_learner.store(is_learner(&applied_state.membership, self.member_id), Ordering::Release);
        self.roster.store(Arc::new(applied_state.roster()));
    }

    fn note_applied(&self, log_id: Option<LogId>) {
        let (term, index) = log_id.map_or((0, 0), |id| (id.leader_id.term, id.index));
        self.applied_term.store(term, Ordering::Release);
        self.applied_index.store(index, Ordering::Release);
    }

    /// Puts the state of a snapshot in the place of this one and tells everybody who follows it, in the order in which
    /// an entry's effects come; gives the old state back, to be freed where nobody waits.
    ///
    /// Watchers read the way to it from the new state's history, which holds all that its compacted revision has left; the
    /// hub is told of a revision that it was given no batches for. The checkpoint finds out by itself.
    pub(crate) fn replace(&self, loaded: LoadedState) -> io::Result<Store> {
        let mut applied_state = self.applied_state.lock();
        // What comes from a peer is not trusted to lie ahead.
        if loaded.applied_state.log_id < applied_state.log_id
            || loaded.store.revision() < self.store.revision()
            || loaded.store.compact_revision() < self.store.compact_revision()
        {
            let reason = format!(
                "a snapshot at {:?} is older than the state at {:?}",
                loaded.applied_state.log_id, applied_state.log_id
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        let replaced = self.store.replace(loaded.store);
        *applied_state = loaded.applied_state;
        self.note_membership(&applied_state);
        self.note_applied(applied_state.log_id);
        (self.on_lease)(LeaseChange::Replaced { leases: self.store.leases() });
        self.hub.permissions_changed();
        self.hub.publish(&[], self.store.revision());
        for batcher in &self.batchers {
            batcher.give_up_pending();
        }
        Ok(replaced)
    }

    /// Whether so many ranges are watched that hold the keys of these commands that telling them takes some milliseconds.
    pub(super) fn is_widely_watched(&self, commands: &[Command]) -> bool {
        let mut keys: Vec<&[u8]> = Vec::with_capacity(commands.len());
        for command in commands {
            match command.parts().1 {
                Command::Put(put) => keys.push(&put.key),
                Command::DeleteRange(delete) => keys.push(&delete.key),
                Command::Txn(txn) => add_keys(txn, &mut keys),
                _ => {}
            }
        }
        self.hub.reaches_more_than(RANGES_IN_PLACE_MAX, keys.into_iter())
    }

    /// Applies an entry, whose commands were decoded. May take long.
    pub(super) fn apply(&self, entry: Entry, commands: &[Command]) -> io::Result<()> {
        #[cfg(feature = "simulation")]
        let observed = super::log_store::to_log(entry.clone())?;
        let mut applied_state = self.applied_state.lock();
        let members = matches!(entry.payload, EntryPayload::Membership(_)).then(|| members(&applied_state.membership));
        let is_news = applied_state.advance(&entry);
        if let Some(before) = members {
            change_logging::members(self.member_id, &before, &self::members(&applied_state.membership));
        }
        match &entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Normal(proposal) if is_news || planted(Mutant::BatchTwice) => {
                self.apply_proposal(entry.log_id.index, proposal, commands);
            }
            EntryPayload::Normal(_) => {
                tracing::debug!(index = entry.log_id.index, "a batch that was sent twice is passed over");
            }
            EntryPayload::Membership(_) => self.note_membership(&applied_state),
        }
        self.note_applied(applied_state.log_id);
        #[cfg(feature = "simulation")]
        if let Some(observer) = self.observer.get() {
            observer.applied(&observed, &self.store);
        }
        Ok(())
    }

    fn apply_proposal(&self, index: u64, proposal: &Proposal, commands: &[Command]) {
        let mut meter = self.meter.entry();
        let permissions = self.store.auth().changes();
        let (origin, sequence, _) = proposal.parts();
        let is_awaited = self.batchers.iter().any(|batcher| batcher.awaits(origin, sequence));
        let answers = if is_awaited { Answers::Brief } else { Answers::Unheard };
        let mut results = Vec::with_capacity(commands.len());
        let mut batches = Vec::with_capacity(commands.len());
        for command in commands {
            let has_room = self.quota.has_room(&self.store, command);
            let before = match command.parts().1 {
                Command::Compact(request) => Some((self.store.view(), request.revision)),
                _ => None,
            };
            let users = match command.parts() {
                (caller, Command::Auth(change)) => Some((caller, change, self.store.auth().load())),
                _ => None,
            };
            let (mut applied, effects) = self.store.apply_answering(command, answers);
            if let Some((caller, change, before)) = users
                && applied.response.is_ok()
            {
                change_logging::users(change, caller, &before, &self.store.auth().load());
            }
            if let Some((before, revision)) = before
                && applied.response.is_ok()
            {
                self.compactions.note(before, revision);
            }
            if !has_room && applied.response.is_ok() {
                // It is done, here as everywhere; whoever asked is told that it was one too many.
                self.quota.note_passed();
                applied.response = Err(state::Error::NoSpace);
            }
            meter.command(command, &applied, &effects);
            results.push(applied);
            batches.extend(effects.events);
            if let Some(change) = effects.lease {
                (self.on_lease)(change);
            }
        }
        if self.store.auth().changes() != permissions {
            self.hub.permissions_changed();
        }
        if !batches.is_empty() {
            self.hub.publish(&batches, self.store.revision());
        }
        meter.end(index, commands.len());
        if let Some(replies) = self.batchers.iter().find_map(|batcher| batcher.take(origin, sequence)) {
            answer(replies, results);
        }
    }
}

/// Adds the keys that a transaction may change, of ranges the first.
fn add_keys<'a>(txn: &'a pb::TxnRequest, keys: &mut Vec<&'a [u8]>) {
    use pb::request_op::Request;
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Request::RequestPut(put)) => keys.push(&put.key),
            Some(Request::RequestDeleteRange(delete)) => keys.push(&delete.key),
            Some(Request::RequestTxn(nested)) => add_keys(nested, keys),
            Some(Request::RequestRange(_)) | None => {}
        }
    }
}

fn answer(replies: Vec<Reply>, results: Vec<Applied>) {
    debug_assert_eq!(replies.len(), results.len(), "one reply a command");
    for (reply, applied) in replies.into_iter().zip(results) {
        // A client that has gone away no longer waits; its command is applied all the same.
        drop(reply.send(Ok(applied)));
    }
}

fn is_sole_voter(membership: &StoredMembership, member_id: u64) -> bool {
    let mut voters = membership.voter_ids();
    voters.next() == Some(member_id) && voters.next().is_none()
}

fn is_alone(membership: &StoredMembership) -> bool {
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
