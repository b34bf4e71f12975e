//! The client of the `api` workload.
//!
//! It works in *sessions* on one member. A session opens with a linearizable read and ends at the
//! first request that is not served. Because there is no other writer, the member is current
//! throughout, so even serializable reads, watches and permission checks have one right answer.

mod partial;
mod scenarios;
mod script;
mod watches;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

pub use self::scenarios::Scenario;
pub use self::script::HeldWatch;
use super::auth_requests::ROOT;
use super::checker::Checker;
use super::errors;
use super::generator::{ACCESS_CHANGES, Generator, Phase};
use super::message::{Outcome, Record, Request, Response};
use super::model::REVOKED;
use super::transport::{STALE_TOKEN, Stream, Transport};
use crate::proto::etcdserverpb as pb;

/// Request timeout.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Request timeout while the state is large, or while no random fault can explain a delay.
const LARGE_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout of the read that opens a session. It is short, because other members may be available.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum delay before a member is tried again.
const BACKOFF: Duration = Duration::from_millis(100);
/// Duration of a [`Phase`].
const PHASE: Duration = Duration::from_millis(1500);
/// Random requests per session.
const SESSION_REQUESTS: usize = 25;
/// Maximum number of consecutive setup requests.
const SETUP_REQUESTS_MAX: usize = 32;
/// Concurrent requests in a burst, which a server may apply as one batch.
const BURST_REQUESTS: usize = 3;
/// Maximum number of reads in flight.
const CONCURRENT_READS_MAX: usize = 32;
/// Maximum number of requests between creating a watch and reading its events.
const WATCHED_REQUESTS_MAX: usize = 12;
/// With this many indeterminate writes, the driver avoids those that enlarge the checker's search.
const INDETERMINATE_MAX: usize = 4;
/// Repetitions of a lease read that disagrees with the model, because the leader may be stale.
const LEASE_RETRIES: usize = 3;
/// Maximum number of requests kept for [`Scenario::Retry`].
const UNSERVED_MAX: usize = 64;
/// The first record ID, above those of a run's other operations.
const FIRST_ID: u64 = 1_000_000;

/// Sends requests, and records and checks their outcomes. Its private methods return `None` to end
/// the session.
pub struct Driver {
    transport: Transport,
    generator: Generator,
    started: Instant,
    phase_ends: Instant,
    /// The member of the current session.
    node: u32,
    /// For each member, the earliest time of its next session.
    available_at: Vec<Instant>,
    /// Members whose next session starts with a read-back.
    unverified: BTreeSet<u32>,
    /// The newest requests that were not served.
    unserved: VecDeque<Request>,
    tokens: BTreeMap<String, String>,
    next_id: u64,
    /// Sends anonymous requests as root instead, because a TLS certificate would name a user.
    pub needs_tokens: bool,
    /// True while no nemesis runs. The driver then waits longer, and overlaps its reads.
    pub is_scripted: bool,
    /// A member that gets no sessions, because the script has cut it off.
    pub avoided: Option<u32>,
    /// Further requests of each read-back, with their users.
    pub probes: Vec<(String, Request)>,
    /// The steps so far. The caller may drain them.
    pub history: Vec<Vec<Record>>,
    /// The checker, which has seen all steps.
    pub checker: Checker,
    /// Makes the first session find out what the server lacks. The checker must be tolerant.
    pub needs_survey: bool,
    /// The invalid writes that wait for the end of the run. `None` once they have been sent.
    postponed: Option<Vec<Request>>,
}

impl Driver {
    /// Creates the client of a new cluster of `nodes` members. Records are timed from now.
    pub fn new(transport: Transport, nodes: u32, seed: u64, checker: Checker) -> Self {
        let started = Instant::now();
        Self {
            transport,
            generator: Generator::new(seed),
            started,
            phase_ends: started,
            node: 0,
            available_at: vec![started; nodes as usize],
            unverified: BTreeSet::new(),
            unserved: VecDeque::new(),
            tokens: BTreeMap::new(),
            next_id: FIRST_ID,
            needs_tokens: false,
            is_scripted: false,
            avoided: None,
            probes: Vec::new(),
            history: Vec::new(),
            checker,
            needs_survey: false,
            postponed: Some(Vec::new()),
        }
    }

    /// Makes the next session on each member start with a read-back.
    pub fn request_read_backs(&mut self) {
        self.unverified.extend(0..self.available_at.len() as u32);
    }

    /// Enables or disables both auth and an alarm, and reads the state back. Returns false if no
    /// member did so within `limit`.
    pub async fn set_restricted(&mut self, is_restricted: bool, limit: Duration) -> bool {
        let is_corrupt = is_restricted && self.generator.random().percent(50);
        self.generator.phase =
            Phase { has_auth: is_restricted, has_alarm: is_restricted, is_corrupt, ..Phase::default() };
        self.phase_ends = Instant::now();
        while self.phase_ends.elapsed() < limit && self.checker.failure.is_none() {
            self.next_node().await;
            let is_read =
                self.barrier().await.is_some() && self.set_up().await.is_some() && self.read_back().await.is_some();
            // The read-back may reveal that an indeterminate write undid the setup.
            if is_read && self.next_setup().is_none() {
                return true;
            }
        }
        false
    }

    /// Appends up to `count` entries to the Raft log without changing the state.
    pub async fn pad_log(&mut self, count: usize) {
        let delete = Request::DeleteRange(pb::DeleteRangeRequest { key: "absent".into(), ..Default::default() });
        self.next_node().await;
        let mut is_open = self.barrier().await.is_some();
        for _ in 0..count {
            is_open = is_open && self.send(ROOT, delete.clone()).await.is_some();
        }
    }

    /// Reads all state from a member. Returns false if that did not succeed within `limit`.
    pub async fn verify(&mut self, node: u32, limit: Duration) -> bool {
        let started = Instant::now();
        self.node = node;
        while started.elapsed() < limit && self.checker.failure.is_none() {
            if self.barrier().await.is_some() && self.read_back().await.is_some() {
                return true;
            }
            sleep(BACKOFF).await;
        }
        false
    }

    /// Runs one session on the next available member, at about `rate` requests per second at most.
    pub async fn session(&mut self, rate: u64) {
        if Instant::now() >= self.phase_ends {
            self.generator.next_phase();
            self.phase_ends = Instant::now() + PHASE;
            // A snapshot install is invisible to clients, so members are also read without a cause.
            self.unverified.insert(self.generator.random().below(self.available_at.len()) as u32);
        }
        self.next_node().await;
        let (started, first_id) = (Instant::now(), self.next_id);
        self.random_requests().await;
        sleep_until(started + Duration::from_micros(1_000_000 * (self.next_id - first_id) / rate.max(1))).await;
    }

    async fn next_node(&mut self) {
        let members = (0..).zip(self.available_at.iter().copied()).filter(|(node, _)| Some(*node) != self.avoided);
        let (node, at) = members.min_by_key(|(_, at)| *at).expect("a cluster has members");
        sleep_until(at).await;
        // An etcd member that learns of a change from a snapshot keeps its tokens.
        self.tokens.remove(REVOKED);
        (self.node, self.available_at[node as usize]) = (node, Instant::now());
    }

    async fn random_requests(&mut self) -> Option<()> {
        self.barrier().await?;
        if self.unverified.contains(&self.node) {
            let started = Instant::now();
            self.read_back().await?;
            // On slow links, read-backs would otherwise leave no time for other requests.
            self.phase_ends += started.elapsed();
        }
        for _ in 0..SESSION_REQUESTS {
            self.set_up().await?;
            self.try_revoked_token().await?;
            if self.checker.indeterminate().count() < INDETERMINATE_MAX && self.generator.random().percent(5) {
                self.burst().await?;
            }
            if self.generator.phase.has_auth && self.unrevisioned_writes() == 0 && self.generator.random().percent(5) {
                let choice = self.generator.random().below(ACCESS_CHANGES);
                self.change_access(choice).await?;
            }
            let model = self.checker.model();
            let mut request = self.generator.next(model);
            if request.may_write() && self.unrevisioned_writes() >= INDETERMINATE_MAX {
                request = self.generator.kv(model);
            }
            let user = self.generator.user(model, &request);
            let watched = self.generator.random().below(WATCHED_REQUESTS_MAX);
            self.perform(&user, request, watched).await?;
        }
        Some(())
    }

    async fn change_access(&mut self, choice: usize) -> Option<()> {
        for (user, request) in self.generator.access_change(choice) {
            self.send(user, request).await?;
        }
        self.try_revoked_token().await
    }

    /// Reads with the token that an earlier request of this session invalidated, if any.
    async fn try_revoked_token(&mut self) -> Option<()> {
        if !self.tokens.contains_key(REVOKED) || !self.checker.model().auth.is_enabled || self.unrevisioned_writes() > 0
        {
            return Some(());
        }
        let read = Request::Range(pb::RangeRequest { key: "a".into(), ..Default::default() });
        let (mut record, _) = self.call(REVOKED, read, TIMEOUT).await;
        if matches!(&record.outcome, Outcome::Unserved(text) if STALE_TOKEN.iter().any(|part| text.contains(part))) {
            record.outcome = Outcome::Rejected(errors::INVALID_TOKEN.into());
        }
        self.tokens.remove(REVOKED);
        self.commit(vec![record])
    }

    /// Counts the indeterminate writes that can apply without a new revision.
    fn unrevisioned_writes(&self) -> usize {
        self.checker
            .indeterminate()
            .filter(|write| !matches!(write, Request::Put(_) | Request::DeleteRange(_) | Request::Txn(_)))
            .count()
    }

    async fn barrier(&mut self) -> Option<()> {
        if self.needs_survey {
            self.survey().await?;
        }
        let (record, _) = self.call("", self.checker.support.barrier(), BARRIER_TIMEOUT).await;
        self.commit(vec![record])
    }

    async fn set_up(&mut self) -> Option<()> {
        for _ in 0..SETUP_REQUESTS_MAX {
            let Some(request) = self.next_setup() else { return Some(()) };
            self.send(ROOT, request).await?;
        }
        None
    }

    async fn read_back(&mut self) -> Option<()> {
        let mut requests = self.generator.read_back(self.checker.model());
        if self.is_scripted {
            let reads = self.generator.narrow_reads(self.checker.model());
            requests.extend(reads.into_iter().map(|read| (ROOT.to_owned(), read)));
        }
        requests.extend(self.probes.iter().cloned());
        self.perform_all(&requests).await?;
        self.barrier().await?;
        self.unverified.remove(&self.node);
        Some(())
    }

    /// Sends the requests in order. A user's consecutive reads overlap if nothing can change the
    /// state meanwhile, so each is still a step of its own.
    async fn perform_all(&mut self, requests: &[(String, Request)]) -> Option<()> {
        let may_overlap = self.is_scripted && self.checker.indeterminate().next().is_none();
        let is_read = |request: &Request| {
            !request.may_write() && !request.is_served_by_leader() && !matches!(request, Request::WatchCreate(_))
        };
        let groups = requests.chunk_by(|a, b| may_overlap && a.0 == b.0 && is_read(&a.1) && is_read(&b.1));
        for group in groups.flat_map(|group| group.chunks(CONCURRENT_READS_MAX)).collect::<Vec<_>>() {
            if let [(user, request)] = group {
                self.perform(user, request.clone(), 0).await?;
                continue;
            }
            let user = self.log_in(&group[0].0).await?;
            let reads: Vec<_> = group.iter().map(|(_, read)| read.clone()).collect();
            for record in self.call_concurrently(user, &reads).await {
                self.commit(vec![record])?;
            }
        }
        Some(())
    }

    async fn burst(&mut self) -> Option<()> {
        let user = self.log_in(ROOT).await?;
        let requests: [_; BURST_REQUESTS] = std::array::from_fn(|_| self.generator.kv(self.checker.model()));
        self.send_concurrently(user, &requests).await?;
        self.barrier().await
    }

    async fn send_concurrently(&mut self, user: &str, requests: &[Request]) -> Option<()> {
        let step = self.call_concurrently(user, requests).await;
        self.commit(step)
    }

    async fn call_concurrently(&mut self, user: &str, requests: &[Request]) -> Vec<Record> {
        let requests = &Vec::from_iter(requests.iter().filter_map(|request| self.adapt(request.clone())));
        let start = self.now();
        let deadline = Instant::now() + self.timeout();
        let mut step = Vec::new();
        let open = |request| Stream::open(&self.transport, self.node, self.tokens.get(user).cloned(), request);
        let streams: Vec<_> = requests.iter().map(open).collect();
        for (request, mut stream) in requests.iter().zip(streams) {
            let outcome = stream.outcome(request, 0, deadline - Instant::now()).await;
            step.push(Record { start, ..self.record(user, request.clone(), outcome) });
        }
        step
    }

    /// Sends any request. A watch stays open for `watched` further requests.
    async fn perform(&mut self, user: &str, request: Request, watched: usize) -> Option<()> {
        match request {
            Request::WatchCreate(create) => self.watch(user, create, watched).await,
            _ => self.send(user, request).await,
        }
    }

    async fn send(&mut self, user: &str, request: Request) -> Option<()> {
        let Some(request) = self.adapt(request) else { return Some(()) };
        let user = self.log_in(user).await?;
        let (mut record, _) = self.call(user, request.clone(), self.timeout()).await;
        for _ in 0..LEASE_RETRIES {
            if request.is_served_by_leader() && record.is_served() && !self.checker.predicts(&record) {
                sleep(BACKOFF).await;
                self.barrier().await?;
                (record, _) = self.call(user, request.clone(), TIMEOUT).await;
            }
        }
        self.commit(vec![record])
    }

    /// Obtains a token if `user` needs one. Returns the user, or an empty name if it needs none.
    async fn log_in<'a>(&mut self, user: &'a str) -> Option<&'a str> {
        let user = if user.is_empty() && self.needs_tokens { ROOT } else { user };
        let auth = &self.checker.model().auth;
        if !auth.is_enabled || user.is_empty() {
            return Some("");
        }
        if !self.tokens.contains_key(user) {
            let login =
                pb::AuthenticateRequest { name: user.into(), password: auth.users.get(user)?.password.clone()? };
            let (record, _) = self.call("", Request::Authenticate(login), TIMEOUT).await;
            self.commit(vec![record])?;
        }
        self.tokens.contains_key(user).then_some(user)
    }

    async fn call(&self, user: &str, request: Request, timeout: Duration) -> (Record, Stream) {
        let start = self.now();
        let mut stream = Stream::open(&self.transport, self.node, self.tokens.get(user).cloned(), &request);
        let outcome = stream.outcome(&request, 0, timeout).await;
        (Record { start, ..self.record(user, request, outcome) }, stream)
    }

    fn record(&self, user: &str, request: Request, outcome: Outcome) -> Record {
        Record { id: 0, node: self.node, start: self.now(), end: self.now(), user: user.into(), request, outcome }
    }

    fn timeout(&self) -> Duration {
        if self.generator.is_large || self.is_scripted { LARGE_TIMEOUT } else { TIMEOUT }
    }

    /// Updates the session's state from a step, and checks the step.
    fn commit(&mut self, step: Vec<Record>) -> Option<()> {
        for record in &step {
            match (&record.request, &record.outcome) {
                (Request::Authenticate(login), Outcome::Ok(Response::Authenticate(response))) => {
                    self.tokens.insert(login.name.clone(), response.token.clone());
                }
                (Request::AuthDisable(_), Outcome::Ok(_)) => self.revoke_token(&record.user),
                (Request::UserDelete(delete), Outcome::Ok(_)) => self.revoke_token(&delete.name),
                (Request::UserChangePassword(change), Outcome::Ok(_)) => self.revoke_token(&change.name),
                _ if record.is_served() => {}
                _ => {
                    if !record.user.is_empty() {
                        self.tokens.clear();
                    }
                    self.unverified.insert(self.node);
                    self.keep_for_retry(&record.request);
                    let waited = Duration::from_nanos(record.end - record.start).min(BARRIER_TIMEOUT);
                    self.available_at[self.node as usize] = Instant::now() + BACKOFF + waited;
                }
            }
        }
        let is_served = step.iter().all(Record::is_served);
        self.check(step);
        (is_served && self.checker.failure.is_none()).then_some(())
    }

    fn keep_for_retry(&mut self, request: &Request) {
        let request = match request {
            Request::WatchCancel(_) => return,
            Request::WatchAdd(create) | Request::WatchEvents(create) => Request::WatchCreate(create.clone()),
            _ => request.clone(),
        };
        if !self.unserved.contains(&request) {
            self.unserved.truncate(UNSERVED_MAX - 1);
            self.unserved.push_front(request);
        }
    }

    /// Keeps only the token of `user`, as the revoked one.
    fn revoke_token(&mut self, user: &str) {
        self.tokens = self.tokens.remove(user).map(|token| (REVOKED.to_owned(), token)).into_iter().collect();
    }

    /// Numbers, checks and stores a step.
    fn check(&mut self, mut step: Vec<Record>) {
        for record in &mut step {
            record.id = self.next_id;
            self.next_id += 1;
        }
        self.checker.push(&step);
        self.history.push(step);
    }

    fn now(&self) -> u64 {
        self.started.elapsed().as_nanos() as u64
    }
}
