//! Generates synthetic histories by running the workload scripts against the model on a virtual
//! clock.
//!
//! Each request takes effect at one instant between its invocation and completion. Some requests
//! time out, with or without effect, and some are rejected. With a [`Bug`] planted, the server
//! occasionally violates a guarantee. This tests the checkers: every history without a bug must be
//! valid, and every history with one must be invalid. The same seed gives the same history.

use std::collections::BTreeMap;

use crate::history::files::{History, Plan};
use crate::history::op::{Failure, Kv, Member, Op, Outcome, Reply, Request, Rights};
use crate::history::store::Store;
use crate::history::stream::{Entry, Event, Listing, Message, Stream};
use crate::rng::Rng;
use crate::workload::reader::{self, From};
use crate::workload::script::{MILLISECOND, SECOND, Script, Step};
use crate::workload::{Kind, permissions};

/// Range of one-way request latencies, in nanoseconds.
const LATENCY_NANOS: (u64, u64) = (MILLISECOND / 5, 4 * MILLISECOND);
/// Request timeout.
const REQUEST_TIMEOUT: u64 = 50 * MILLISECOND;
/// Interval between scans for expired leases.
const LEASES_EVERY: u64 = 100 * MILLISECOND;
/// The store's revision before the first request.
const BASE: i64 = 1;
/// Number of revisions by which a stale read lags.
const STALE: i64 = 3;

/// A bug of the simulated server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Bug {
    /// Acknowledges a write without applying it.
    LostWrite,
    /// Serves a linearizable read from a few revisions ago.
    StaleRead,
    /// Returns an old value with the current revision.
    WrongRead,
    /// Acknowledges a write with the previous write's revision.
    RevisionReused,
    /// Applies only the first half of a transaction.
    HalfTransaction,
    /// Rejects a write but applies it.
    RefusedButApplied,
    /// Executes the success branch although a comparison fails.
    IgnoredGuard,
    /// Makes a change that no client requested.
    Phantom,
    /// Applies a write twice.
    AppliedTwice,
    /// Expires a lease one second early.
    EarlyLease,
    /// Expires a lease ten seconds late.
    LateLease,
    /// Deletes a lease's keys in two revisions instead of one.
    NonAtomicRevoke,
    /// Renews a revoked lease.
    ResurrectedLease,
    /// Reports the granted TTL as the remaining TTL.
    FrozenTtl,
    /// Executes a request that the user has no permission for.
    SkippedPermissionCheck,
}

/// Options of a simulation.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The workload.
    pub kind: Kind,
    /// Seed for all random choices.
    pub seed: u64,
    /// Number of clients.
    pub clients: u32,
    /// Approximate number of operations.
    pub ops: usize,
    /// Indeterminate requests per thousand. The same share is rejected.
    pub unknown_per_mille: u64,
    /// The bug to plant.
    pub bug: Option<Bug>,
}

impl Options {
    /// Returns the defaults: ten clients, 1% indeterminate requests and no bug.
    pub fn new(kind: Kind, seed: u64, ops: usize) -> Self {
        Self { kind, seed, clients: 10, ops, unknown_per_mille: 10, bug: None }
    }
}

/// Simulates a run. Returns the history and the number of times that the bug took effect.
pub fn simulate(options: Options) -> (History, u64) {
    let mut server = Server::new(options);
    server.run();
    let trigger_count = server.trigger_count;
    let plan = Plan {
        workload: options.kind.name().into(),
        seed: options.seed,
        nodes: 1,
        clients: options.clients,
        target: "simulator".into(),
        base: BASE,
        ..Plan::default()
    };
    let mut history = History { plan, ops: server.ops, entries: server.entries, ..History::default() };
    history.ops.sort_by_key(|op| (op.end, op.id));
    history.streams = streams(&history, options);
    (history, trigger_count)
}

struct Lease {
    ttl: i64,
    ends: u64,
    revoked: bool,
}

/// A scheduled event.
enum ScheduledEvent {
    /// A client is ready for its next step.
    Free(usize),
    /// A request that was invoked at `sent` takes effect.
    Effect { client: usize, id: u64, sent: u64, request: Request },
    /// The server scans for expired leases.
    Leases,
}

struct Server {
    options: Options,
    rng: Rng,
    scripts: Vec<Box<dyn Script>>,
    event_queue: BTreeMap<(u64, u64), ScheduledEvent>,
    tie: u64,
    now: u64,
    ids: u64,
    store: Store,
    leases: BTreeMap<i64, Lease>,
    /// The guests' permissions, by key prefix.
    rights: BTreeMap<String, Rights>,
    compacted: i64,
    ops: Vec<Op>,
    entries: Vec<Entry>,
    trigger_count: u64,
}

impl Server {
    fn new(options: Options) -> Self {
        let rng = Rng::new(options.seed);
        let script = |process| options.kind.script(process, rng.fork(1000 + u64::from(process)));
        let scripts = (0..options.clients).map(script).collect();
        let mut server = Self {
            options,
            rng: rng.fork(1),
            scripts,
            event_queue: BTreeMap::new(),
            tie: 0,
            now: 0,
            ids: 1,
            store: Store::new(BASE),
            leases: BTreeMap::new(),
            rights: BTreeMap::new(),
            compacted: 0,
            ops: Vec::new(),
            entries: Vec::new(),
            trigger_count: 0,
        };
        (0..options.clients as usize).for_each(|client| server.at(0, ScheduledEvent::Free(client)));
        server.at(LEASES_EVERY, ScheduledEvent::Leases);
        server
    }

    fn at(&mut self, moment: u64, event: ScheduledEvent) {
        self.tie += 1;
        self.event_queue.insert((moment, self.tie), event);
    }

    fn run(&mut self) {
        while let Some(((now, _), event)) = self.event_queue.pop_first() {
            self.now = now;
            match event {
                ScheduledEvent::Free(_) if self.ops.len() >= self.options.ops => {}
                ScheduledEvent::Free(client) => self.free(client),
                ScheduledEvent::Effect { client, id, sent, request } => self.effect(client, id, sent, request),
                ScheduledEvent::Leases => {
                    self.expire_leases();
                    if self.ops.len() < self.options.ops {
                        self.at(now + LEASES_EVERY, ScheduledEvent::Leases);
                    }
                }
            }
        }
        for request in self.options.kind.final_reads() {
            self.now += SECOND;
            let id = self.ids;
            self.ids += 1;
            let out = self.answer(&request);
            let (start, end) = (self.now - MILLISECOND, self.now);
            self.ops.push(Op { id, process: 30_000, node: 0, start, end, request, outcome: Outcome::Ok { out } });
        }
    }

    fn free(&mut self, client: usize) {
        let id = self.ids;
        self.ids += 1;
        match self.scripts[client].next(id, self.now) {
            Step::Wait(nanoseconds) => self.at(self.now + nanoseconds, ScheduledEvent::Free(client)),
            Step::Note(request, start) => {
                let outcome = Outcome::Ok { out: Reply::default() };
                let process = client as u32;
                self.ops.push(Op { id, process, node: 0, start, end: self.now, request, outcome });
                self.at(self.now + 1, ScheduledEvent::Free(client));
            }
            Step::Send(request) => {
                let effect = self.now + self.rng.between(LATENCY_NANOS.0, LATENCY_NANOS.1);
                self.at(effect, ScheduledEvent::Effect { client, id, sent: self.now, request });
            }
        }
    }

    fn effect(&mut self, client: usize, id: u64, start: u64, request: Request) {
        let mut end = self.now + self.rng.between(LATENCY_NANOS.0, LATENCY_NANOS.1);
        let fate = self.rng.below(1000);
        let (unknown, per_mille) = (fate, self.options.unknown_per_mille);
        let failure = |code: &str, definite| Failure { code: code.into(), msg: "simulated".into(), definite };
        let outcome = if unknown < per_mille {
            end = start + REQUEST_TIMEOUT;
            if self.rng.chance(0.5) && self.is_authorized(client, &request) {
                self.answer(&request);
            }
            Outcome::Info { err: failure("deadline", false) }
        } else if unknown < 2 * per_mille {
            if self.triggers(Bug::RefusedButApplied) && request.may_write() {
                let before = self.store.revision();
                self.answer(&request);
                self.trigger_count += u64::from(self.store.revision() > before);
            }
            Outcome::Fail { err: failure("ResourceExhausted", true) }
        } else if matches!(&request, Request::Range(range) if (1..self.compacted).contains(&range.revision)) {
            let msg = "etcdserver: mvcc: required revision has been compacted".into();
            Outcome::Fail { err: Failure { msg, ..failure("OutOfRange", true) } }
        } else if !self.is_authorized(client, &request) {
            Outcome::Fail { err: failure("PermissionDenied", true) }
        } else {
            Outcome::Ok { out: self.answer(&request) }
        };
        let op = Op { id, process: client as u32, node: 0, start, end, request, outcome };
        self.scripts[client].learn(&op);
        self.ops.push(op);
        let pause = self.rng.below(MILLISECOND);
        self.at(end + pause, ScheduledEvent::Free(client));
    }

    /// Returns true if the request is authorized, or if the planted bug lets it through.
    fn is_authorized(&mut self, client: usize, request: &Request) -> bool {
        let needed = permissions::needs(request).filter(|_| permissions::is_guest(client as u32));
        let may = |(prefix, needed): (&str, _)| self.rights.get(prefix).copied().unwrap_or_default().cover(needed);
        if needed.is_none_or(may) {
            return true;
        }
        let triggers = self.triggers(Bug::SkippedPermissionCheck);
        self.trigger_count += u64::from(triggers);
        triggers
    }

    /// Returns true if `bug` is planted and triggers now. The caller increments `trigger_count` if it had
    /// an effect.
    fn triggers(&mut self, bug: Bug) -> bool {
        self.options.bug == Some(bug) && self.rng.below(if bug == Bug::RefusedButApplied { 1 } else { 12 }) == 0
    }

    fn commit(&mut self, events: &[Event]) {
        let rev = self.store.revision() + 1;
        self.store.commit(rev, events);
        self.entries.push(Entry { node: 0, rev, t: self.now + MILLISECOND, events: events.to_vec() });
    }

    fn answer(&mut self, request: &Request) -> Reply {
        let head = self.store.revision();
        match request {
            Request::Grant(id, ttl) => {
                let ttl = (*ttl).max(2);
                self.leases.insert(*id, Lease { ttl, ends: self.now + ttl as u64 * SECOND, revoked: false });
                Reply { rev: head, ttl, ..Reply::default() }
            }
            Request::KeepAlive(id) => {
                let back = self.triggers(Bug::ResurrectedLease);
                let Some(lease) = self.leases.get_mut(id).filter(|lease| !lease.revoked || back) else {
                    return Reply { rev: head, ..Reply::default() };
                };
                lease.ends = self.now + lease.ttl as u64 * SECOND;
                Reply { rev: head, ttl: lease.ttl, ..Reply::default() }
            }
            Request::TimeToLive(id) => self.time_to_live(*id),
            Request::Revoke(id) => {
                self.remove_lease(*id);
                Reply { rev: self.store.revision(), ..Reply::default() }
            }
            Request::Status | Request::HashKv(_) => {
                Reply { rev: head, member: Some(Box::new(Member::default())), ..Reply::default() }
            }
            Request::Compact(revision) => {
                self.compacted = self.compacted.max(*revision);
                Reply { rev: head, ..Reply::default() }
            }
            Request::Permit(prefix, rights) => {
                self.rights.insert(prefix.clone(), *rights);
                Reply { rev: head, ..Reply::default() }
            }
            Request::Hold(..) | Request::Api(_) => Reply { rev: head, ..Reply::default() },
            _ => self.execute_kv(request),
        }
    }

    fn time_to_live(&mut self, id: i64) -> Reply {
        let (rev, frozen, back) =
            (self.store.revision(), self.triggers(Bug::FrozenTtl), self.triggers(Bug::ResurrectedLease));
        let keys: Vec<String> =
            self.store.lease_deletions(id, rev, rev).into_iter().map(|event| event.kv.key).collect();
        match self.leases.get(&id) {
            Some(lease) if !lease.revoked || back => {
                self.trigger_count += u64::from(lease.revoked);
                let left = lease.ends.saturating_sub(self.now) / SECOND;
                // TTLs have a resolution of one second, so a small difference is not detectable.
                self.trigger_count += u64::from(frozen && lease.ttl - left as i64 > 2);
                let ttl = if frozen { lease.ttl } else { left as i64 };
                Reply { rev, ttl, granted: lease.ttl, keys, ..Reply::default() }
            }
            _ => Reply { rev, ttl: -1, ..Reply::default() },
        }
    }

    fn execute_kv(&mut self, request: &Request) -> Reply {
        let head = self.store.revision();
        let mut request = request.clone();
        if let Request::Txn(txn) = &mut request {
            let guarded = !txn.compare.is_empty() && request_would_fail(&self.store, txn);
            if guarded && txn.success.iter().any(Request::may_write) && self.triggers(Bug::IgnoredGuard) {
                txn.compare.clear();
                self.trigger_count += 1;
            }
        }
        let effect = self.store.evaluate(&request, head);
        if effect.events.is_empty() {
            return self.read(&request, head, effect.reply);
        }
        let mut reply = effect.reply;
        if self.triggers(Bug::LostWrite) {
            self.trigger_count += 1;
            return reply;
        }
        let half = effect.events.len() > 1 && self.triggers(Bug::HalfTransaction);
        self.trigger_count += u64::from(half);
        let events = if half { &effect.events[..effect.events.len() / 2] } else { &effect.events[..] };
        self.commit(events);
        if self.triggers(Bug::AppliedTwice) {
            let again =
                self.store.evaluate(&Request::put(events[0].kv.key.clone(), events[0].kv.value.clone()), head + 1);
            self.commit(&again.events);
            self.trigger_count += 1;
        }
        if self.triggers(Bug::Phantom) {
            let event = Event { kv: Kv { value: "999999999".into(), ..events[0].kv.clone() }, ..Event::default() };
            let again = self.store.evaluate(&Request::put(event.kv.key, event.kv.value), head + 1);
            self.commit(&again.events);
            self.trigger_count += 1;
        }
        if head > BASE && self.triggers(Bug::RevisionReused) {
            reply.rev = head;
            self.trigger_count += 1;
        }
        reply
    }

    fn read(&mut self, request: &Request, head: i64, reply: Reply) -> Reply {
        let old = self.store.evaluate(request, (head - STALE).max(BASE)).reply;
        let differs = old.kvs != reply.kvs || old.replies != reply.replies;
        // The old state must predate a write that was acknowledged before this read was invoked.
        if differs && !request.may_write() && !request.may_be_stale() {
            if self.triggers(Bug::StaleRead) {
                self.trigger_count += 1;
                return old;
            }
            if self.triggers(Bug::WrongRead) {
                self.trigger_count += 1;
                return Reply { rev: reply.rev, ..old };
            }
        }
        reply
    }

    fn expire_leases(&mut self) {
        let shift = match self.options.bug {
            Some(Bug::EarlyLease) => -(SECOND as i64),
            Some(Bug::LateLease) => 10 * SECOND as i64,
            _ => 0,
        };
        let over = |lease: &Lease| !lease.revoked && lease.ends as i64 + shift <= self.now as i64;
        let ended: Vec<i64> = self.leases.iter().filter(|(_, lease)| over(lease)).map(|(id, _)| *id).collect();
        for id in ended {
            let before = self.store.revision();
            self.remove_lease(id);
            self.trigger_count += u64::from(shift != 0 && self.store.revision() > before);
        }
    }

    fn remove_lease(&mut self, id: i64) {
        let Some(lease) = self.leases.get_mut(&id) else { return };
        lease.revoked = true;
        let head = self.store.revision();
        let events = self.store.lease_deletions(id, head, head + 1);
        if events.len() > 1 && self.triggers(Bug::NonAtomicRevoke) {
            self.trigger_count += 1;
            let rest = events.len() / 2;
            self.commit(&events[..rest]);
            let mut later = events[rest..].to_vec();
            later.iter_mut().for_each(|event| event.kv.mod_revision += 1);
            self.commit(&later);
        } else if !events.is_empty() {
            self.commit(&events);
        }
    }
}

fn request_would_fail(store: &Store, txn: &crate::history::op::Txn) -> bool {
    let probe = crate::history::op::Txn { compare: txn.compare.clone(), ..Default::default() };
    let head = store.revision();
    !store.evaluate(&Request::Txn(probe), head).reply.succeeded
}

/// Generates the messages that the workload's watchers would have received.
fn streams(history: &History, options: Options) -> Vec<Stream> {
    let mut rng = Rng::new(options.seed).fork(3);
    let mut store = Store::new(BASE);
    history.entries.iter().for_each(|entry| store.commit(entry.rev, &entry.events));
    let (head, end) = (store.revision(), history.ops.last().map_or(0, |op| op.end));
    let plans = reader::readers(options.kind, &mut rng, 24);
    let mut streams: Vec<Stream> = Vec::new();
    for (number, plan) in plans.iter().enumerate() {
        let mut at = rng.between(BASE as u64, (head - 1).max(BASE) as u64) as i64;
        let mut resumes = None;
        let mut listing = (plan.from == From::List)
            .then(|| Listing { rev: at, kvs: store.range(&plan.watch.key, plan.watch.end.as_deref(), at) });
        while at < head {
            let up_to = if plan.drop_after_ms > 0 { (at + rng.between(5, 80) as i64).min(head) } else { head };
            let id = streams.len() as u64 + 1;
            let mut watch = plan.watch.clone();
            watch.start_revision = if resumes.is_none() && listing.is_none() && rng.chance(0.3) { 0 } else { at + 1 };
            let created = Message { t: 0, rev: at, created: true, ..Message::default() };
            let mut stream =
                Stream { id, process: number as u32, watch, resumes, listing: listing.take(), ..Stream::default() };
            stream.messages.push(created);
            fill(&mut stream, history, &store, (at, up_to), &mut rng);
            stream.settled = (up_to == head).then_some(head);
            if stream.shown() < up_to {
                stream.messages.push(Message { t: end, rev: up_to, ..Message::default() });
            }
            (at, resumes) = (up_to, Some(id));
            streams.push(stream);
        }
    }
    streams
}

/// Appends the events in `(from, to]`, randomly batching revisions and adding progress
/// notifications.
fn fill(stream: &mut Stream, history: &History, store: &Store, (from, to): (i64, i64), rng: &mut Rng) {
    let mut batch: Vec<Event> = Vec::new();
    for entry in history.entries.iter().filter(|entry| entry.rev > from && entry.rev <= to) {
        for event in entry.events.iter().filter(|event| stream.watch.wants(event)) {
            let prev = store.get(&event.kv.key, entry.rev - 1).filter(|_| stream.watch.prev_kv);
            batch.push(Event { prev, ..event.clone() });
        }
        if !batch.is_empty() && rng.chance(0.6) {
            let events = std::mem::take(&mut batch);
            if stream.watch.fragment && events.len() > 1 && rng.chance(0.3) {
                let (first, rest) = events.split_at(events.len() / 2);
                let message = |events: &[Event], fragment| Message {
                    t: entry.t,
                    rev: entry.rev,
                    fragment,
                    events: events.to_vec(),
                    ..Message::default()
                };
                stream.messages.push(message(first, true));
                stream.messages.push(message(rest, false));
            } else {
                stream.messages.push(Message { t: entry.t, rev: entry.rev, events, ..Message::default() });
            }
        }
        if batch.is_empty() && rng.chance(0.1) {
            stream.messages.push(Message { t: entry.t, rev: entry.rev, ..Message::default() });
        }
    }
    if !batch.is_empty() {
        let t = history.ops.last().map_or(0, |op| op.end);
        stream.messages.push(Message { t, rev: to, events: batch, ..Message::default() });
    }
}
