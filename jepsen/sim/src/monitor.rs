//! The simulation's global observer. Members and clients report events here. It traces them, checks
//! the invariants, and records the history for the checkers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use jepsen::history::op::{Failure, Kv, Op, Outcome, Request};
use jepsen::history::stream::{Entry as Revision, Event, Log, Message, Stream};
use kelson_base::proto::Record;
use kelson_server::raft::sim_observer::Observer;
use kelson_store::persist::raft_types::Proposal;
use kelson_store::state::{ChangeKind, Command, Store};
use kelson_store::storage::wal::LogEntry;
use parking_lot::Mutex;

use crate::invariant::applied::{ApplyPosition, Progress};
use crate::invariant::batch::{BatchId, Batches};
use crate::invariant::identity::Identities;
use crate::invariant::leader::Leaders;
use crate::invariant::lease::Leases;
use crate::invariant::log::{Entry, Logs};
use crate::invariant::state::States;
use crate::invariant::watch::Watches;
use crate::invariant::{InvariantResult, InvariantViolation};
use crate::trace::{Hash, Trace};

/// The WAL's entry kind for a batch of commands.
const KIND_PROPOSAL: u8 = 1;
/// Number of entries between hashes of the full state, which is the most expensive check.
const HASHED_ONE_IN: u64 = 8;
/// Maximum number of revisions per history read. Larger than any batch.
const REVISIONS_MAX: usize = 1 << 16;
/// Maximum number of violations kept. Further ones add no information.
const VIOLATIONS_MAX: usize = 20;

/// Records the events of a run and checks invariants as they arrive.
pub struct Monitor {
    /// The event trace.
    pub trace: Arc<Trace>,
    seen: Mutex<Observations>,
}

struct Observations {
    broken: Vec<InvariantViolation>,
    batches: Batches,
    identities: Identities,
    leaders: Leaders,
    logs: Logs,
    progress: Progress,
    states: States,
    leases: Leases,
    watches: Watches,
    /// The last revision checked on each member.
    checked_revisions: BTreeMap<u32, i64>,
    ops: Vec<Op>,
    open: BTreeMap<u64, Op>,
    next_op: u64,
    streams: Vec<Stream>,
    installs: u64,
}

impl Observations {
    fn check(&mut self, trace: &Trace, held: InvariantResult) {
        if let Err(broken) = held {
            trace.note(format_args!("VIOLATION {}: {}", broken.invariant, broken.text));
            if self.broken.len() < VIOLATIONS_MAX {
                self.broken.push(broken);
            }
        }
    }
}

/// Statistics of a run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// Client operations.
    pub operations: u64,
    /// Operations that succeeded.
    pub answered: u64,
    /// Indeterminate operations.
    pub unknown: u64,
    /// Entries applied by at least one member.
    pub entries: u64,
    /// Batches that were appended while their predecessor was in flight.
    pub overlapped: u64,
    /// Batches that committed after a later one of their session.
    pub overtaken: u64,
    /// Terms with a leader.
    pub terms: u64,
    /// Snapshots installed by lagging followers.
    pub installs: u64,
    /// Watch responses.
    pub messages: u64,
}

impl Monitor {
    /// Creates an observer with an empty history. See [`Leases::new`] for `second_permille`.
    pub fn new(trace: Arc<Trace>, second_permille: u64) -> Arc<Self> {
        let seen = Observations {
            broken: Vec::new(),
            batches: Batches::default(),
            identities: Identities::default(),
            leaders: Leaders::default(),
            logs: Logs::default(),
            progress: Progress::default(),
            states: States::default(),
            leases: Leases::new(second_permille),
            watches: Watches::default(),
            checked_revisions: BTreeMap::new(),
            ops: Vec::new(),
            open: BTreeMap::new(),
            next_op: 0,
            streams: Vec::new(),
            installs: 0,
        };
        Arc::new(Self { trace, seen: Mutex::new(seen) })
    }

    fn now(&self) -> u64 {
        self.trace.now().as_nanos() as u64
    }

    /// Returns the violations found so far.
    pub fn broken(&self) -> Vec<InvariantViolation> {
        self.seen.lock().broken.clone()
    }

    /// Records a violation that the caller detected.
    pub fn record_violation(&self, invariant: &'static str, text: String) {
        self.seen.lock().check(&self.trace, Err(InvariantViolation { invariant, text }));
    }

    /// Records that `member` is the leader in `term`.
    pub fn leads(&self, term: u64, member: u64) {
        let mut seen = self.seen.lock();
        let held = seen.leaders.leads(term, member);
        seen.check(&self.trace, held);
    }

    /// Records the voters of an applied membership.
    pub fn votes(&self, voters: BTreeSet<u64>) {
        self.seen.lock().identities.votes(voters);
    }

    /// Checks the identity with which a self-healing member starts.
    pub fn on_identity(&self, node: u32, id: u64, has_data: bool, record: &[u64]) {
        let mut seen = self.seen.lock();
        self.trace.note(format_args!("{node} is {id:x}, has data: {has_data}"));
        let held = seen.identities.starts(id, has_data, record);
        seen.check(&self.trace, held);
    }

    /// Returns the highest index that any member has applied.
    pub fn committed(&self) -> u64 {
        self.seen.lock().logs.last_committed()
    }

    /// Checks the state that a member recovered from disk.
    pub fn starts(&self, node: u32, index: u64, store: &Store) {
        let mut seen = self.seen.lock();
        let place = ApplyPosition { index, revision: store.revision() };
        self.trace.note(format_args!("{node} starts at {place:?}"));
        let committed = seen.logs.last_committed();
        let held = seen.progress.starts(node, place, committed);
        seen.check(&self.trace, held);
        seen.checked_revisions.insert(node, store.revision());
        if index > 0 {
            let held = seen.states.is(node, index, hash_of(store));
            seen.check(&self.trace, held);
        }
    }

    /// Returns the highest revision that any client has observed.
    pub fn acknowledged(&self) -> i64 {
        self.seen.lock().progress.acknowledged()
    }

    /// Checks that a newly ready member has reached `acknowledged`, the highest revision that
    /// clients had observed when it started.
    pub fn is_ready(&self, node: u32, revision: i64, acknowledged: i64) {
        let mut seen = self.seen.lock();
        self.trace.note(format_args!("{node} ready at {revision}"));
        let held = seen.progress.is_ready(node, revision, acknowledged);
        seen.check(&self.trace, held);
    }

    /// Records an invocation and returns the operation's ID.
    pub fn sends(&self, process: u32, node: u32, request: &Request) -> u64 {
        let mut seen = self.seen.lock();
        let (id, start) = (seen.next_op, self.now());
        seen.next_op += 1;
        if let Request::Revoke(lease) = request {
            seen.leases.revoke_requested(*lease);
        }
        self.trace.note(format_args!("{node} client {process} invokes {id} {request:?}"));
        let outcome = indeterminate("the member exited");
        seen.open.insert(id, Op { id, process, node, start, end: 0, request: request.clone(), outcome });
        id
    }

    /// Records the completion of an operation.
    pub fn ends(&self, id: u64, outcome: Outcome) {
        let mut seen = self.seen.lock();
        let Some(mut op) = seen.open.remove(&id) else { return };
        op.end = self.now();
        op.outcome = outcome;
        self.trace.note(format_args!("{} client {} completes {id} {:?}", op.node, op.process, op.outcome));
        if let Some(reply) = op.reply() {
            seen.progress.acknowledges(reply.rev);
            match &op.request {
                Request::Grant(lease, _) => seen.leases.granted(*lease, reply.ttl, op.start),
                Request::KeepAlive(lease) if reply.ttl > 0 => seen.leases.renewed(*lease, op.start),
                _ => {}
            }
        }
        seen.ops.push(op);
    }

    /// Completes an exited member's in-flight operations as indeterminate.
    pub fn on_member_exit(&self, node: u32) {
        let mut seen = self.seen.lock();
        let now = self.now();
        let of_node: Vec<u64> = seen.open.iter().filter(|(_, op)| op.node == node).map(|(id, _)| *id).collect();
        for mut op in of_node.into_iter().filter_map(|id| seen.open.remove(&id)).collect::<Vec<_>>() {
            op.end = now;
            seen.ops.push(op);
        }
    }

    /// Records a new watch stream and returns its ID.
    pub fn opens(&self, stream: Stream) -> u64 {
        let mut seen = self.seen.lock();
        let id = seen.streams.len() as u64;
        self.trace.note(format_args!("{} watches #{id} from {}", stream.node, stream.watch.start_revision));
        seen.watches.opened(id, stream.watch.start_revision);
        seen.streams.push(Stream { id, opened: self.now(), ..stream });
        id
    }

    /// Records and checks a watch response.
    pub fn on_watch_response(&self, stream: u64, message: Message) {
        let mut seen = self.seen.lock();
        let message = Message { t: self.now(), ..message };
        self.trace.note(format_args!("watch #{stream} {message:?}"));
        let held = seen.watches.on_watch_response(stream, &message);
        seen.check(&self.trace, held);
        seen.streams[stream as usize].messages.push(message);
    }

    /// Updates the record of a stream, for example when it closes.
    pub fn stream(&self, stream: u64, change: impl FnOnce(&mut Stream)) {
        change(&mut self.seen.lock().streams[stream as usize]);
    }

    /// Returns the operations, the watch streams and the revision log.
    pub fn history(&self) -> (Vec<Op>, Vec<Stream>, Log) {
        let seen = self.seen.lock();
        let mut ops = seen.ops.clone();
        // Operations still in flight are indeterminate.
        ops.extend(seen.open.values().map(|op| Op { end: self.now(), ..op.clone() }));
        ops.sort_by_key(|op| (op.end, op.id));
        (ops, seen.streams.clone(), Log { entries: seen.watches.order().clone(), base: 1 })
    }

    /// Returns the run's statistics.
    pub fn counts(&self) -> Counts {
        let seen = self.seen.lock();
        Counts {
            operations: seen.ops.len() as u64,
            answered: seen.ops.iter().filter(|op| op.reply().is_some()).count() as u64,
            unknown: seen.ops.iter().filter(|op| op.is_unknown()).count() as u64,
            entries: seen.logs.last_committed(),
            overlapped: seen.batches.overlapped,
            overtaken: seen.batches.overtaken,
            terms: seen.leaders.terms() as u64,
            installs: seen.installs,
            messages: seen.streams.iter().map(|stream| stream.messages.len() as u64).sum(),
        }
    }

    /// Passes a member's unchecked revisions to the watch invariant.
    fn check_revisions(&self, seen: &mut Observations, node: u32, store: &Store) {
        let (after, head) = (seen.checked_revisions.insert(node, store.revision()).unwrap_or(1), store.revision());
        let mut after = after;
        // Revisions from a snapshot may already be compacted. Other members have reported those.
        while let Ok(batches) = store.history(after, head, REVISIONS_MAX, usize::MAX) {
            let Some(last) = batches.last() else { return };
            after = last.revision;
            for batch in batches {
                let events =
                    batch.changes.iter().map(|change| event(change.kind, &change.record, batch.revision)).collect();
                let held = seen.watches.applied(Revision { node, rev: batch.revision, t: self.now(), events });
                seen.check(&self.trace, held);
            }
        }
    }
}

/// Returns an indeterminate outcome with the reason `why`.
pub fn indeterminate(why: &str) -> Outcome {
    Outcome::Info { err: Failure { code: "deadline".into(), msg: why.into(), definite: false } }
}

fn event(kind: ChangeKind, record: &Record, revision: i64) -> Event {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    match kind {
        ChangeKind::Put => Event {
            kv: Kv {
                key: text(record.key()),
                value: text(record.value()),
                create_revision: record.create_revision(),
                mod_revision: record.mod_revision(),
                version: record.version(),
                lease: record.lease(),
            },
            ..Event::default()
        },
        ChangeKind::Delete => Event {
            kv: Kv { key: text(record.key()), mod_revision: revision, ..Kv::default() },
            deleted: true,
            ..Event::default()
        },
    }
}

/// Hashes the state that must be identical on all members.
fn hash_of(store: &Store) -> u64 {
    let mut hash = Hash::default();
    hash.add(&store.meta().encode());
    let kept = store.hash_kv(0).map_or(0, |hash| hash.hash);
    hash.add(&kept.to_le_bytes());
    hash.value()
}

fn entry_of(entry: &LogEntry) -> Entry {
    let sum = crc32c::crc32c_append(u32::from(entry.kind), &entry.payload);
    Entry { index: entry.index, term: entry.term, sum }
}

/// Returns the ID and the encoded commands of the batch in `entry`, if it has one.
fn batch_of(entry: &LogEntry) -> Option<(BatchId, Bytes)> {
    let proposal = (entry.kind == KIND_PROPOSAL).then(|| Proposal::from_bytes(entry.payload.clone())).flatten()?;
    let (session, sequence, commands) = proposal.parts();
    Some(((session, sequence), commands))
}

/// Returns the leases that the encoded `commands` revoke.
fn revoked(commands: Bytes) -> Vec<i64> {
    let commands = Command::decode_batch(commands).unwrap_or_default();
    let id = |command: &Command| if let Command::LeaseRevoke(revoke) = command { Some(revoke.id) } else { None };
    commands.iter().filter_map(id).collect()
}

/// Forwards one member's Raft events to the [`Monitor`].
pub struct RaftObserver {
    /// The member's slot.
    pub node: u32,
    /// The receiver of the events.
    pub monitor: Arc<Monitor>,
}

impl Observer for RaftObserver {
    fn appended(&self, entries: &[LogEntry]) {
        let mut seen = self.monitor.seen.lock();
        for (batch, _) in entries.iter().filter_map(batch_of) {
            seen.batches.appended(batch);
        }
        for entry in entries.iter().map(entry_of) {
            self.monitor.trace.note(format_args!("{} appends {entry:?}", self.node));
            let held = seen.logs.appended(self.node, entry);
            seen.check(&self.monitor.trace, held);
        }
    }

    fn applied(&self, entry: &LogEntry, store: &Store) {
        let (node, trace) = (self.node, &self.monitor.trace);
        let mut seen = self.monitor.seen.lock();
        let place = ApplyPosition { index: entry.index, revision: store.revision() };
        trace.note(format_args!("{node} applies {place:?}"));
        if seen.logs.is_unapplied(entry.index)
            && let Some((batch, commands)) = batch_of(entry)
        {
            if seen.batches.is_new(batch) {
                for lease in revoked(commands) {
                    let held = seen.leases.ends(lease, self.monitor.now());
                    seen.check(trace, held);
                }
            }
            let held = seen.batches.committed(batch, place.revision);
            seen.check(trace, held);
        }
        let held = seen.logs.applied(node, entry_of(entry));
        seen.check(trace, held);
        let held = seen.progress.applies(node, place);
        seen.check(trace, held);
        if entry.index.is_multiple_of(HASHED_ONE_IN) {
            let hash = hash_of(store);
            trace.note(format_args!("{node} state hash {hash:016x}"));
            let held = seen.states.is(node, entry.index, hash);
            seen.check(trace, held);
        }
        self.monitor.check_revisions(&mut seen, node, store);
    }

    fn installed(&self, index: u64, term: u64, store: &Store) {
        let (node, trace) = (self.node, &self.monitor.trace);
        let mut seen = self.monitor.seen.lock();
        let (place, hash) = (ApplyPosition { index, revision: store.revision() }, hash_of(store));
        trace.note(format_args!("{node} installs {place:?} of term {term} {hash:016x}"));
        seen.installs += 1;
        let held = seen.progress.installs(node, place);
        seen.check(trace, held);
        let held = seen.states.is(node, index, hash);
        seen.check(trace, held);
        self.monitor.check_revisions(&mut seen, node, store);
    }
}
