//! Generates the differential test's steps: an interleaving of reads, writes and watches that
//! adapts to the responses so far.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use kelson_base::proto::etcdserverpb as pb;
use serde_json::{Value, json};
use test_support::random::Random;

use crate::auth_steps::AuthSteps;
use crate::elections;
use crate::requests::{COLD, LEASES, Now, Requests, cold};
use crate::schema::Schema;
use crate::step::{OWN_MEMBER, Step};

/// Watch streams open at the same time.
const STREAMS: u64 = 3;
/// A separate stream for watchers that start before the compact revision. etcd cancels such a
/// watcher but keeps it registered. Until the client cancels it too, its ID stays in use and the
/// stream ignores progress requests.
const STREAM_OF_COMPACTED: u64 = STREAMS;
/// Maximum number of watchers per stream.
const WATCHERS_MAX: usize = 8;
/// Maximum number of steps between comparisons of a stream's events.
const SYNC_EVERY: u64 = 60;
/// Number of steps after which an alarm is disarmed.
const ALARM_STEPS: u64 = 12;
/// Long enough that no lease expires during a run.
const LEASE_TTL_SECONDS: i64 = 100_000;
/// Longest time to live that etcd grants.
const LEASE_TTL_MAX_SECONDS: i64 = 9_000_000_000;
/// The `--max-request-bytes` limit and the gRPC server's receive limit.
const TOO_LARGE_BYTES: [usize; 2] = [1_572_864, 2_097_152];
/// Probe and monitoring endpoints. `/debug/vars` is omitted because its content is specific to Go.
const PAGES: [&str; 14] = [
    "/health",
    "/health?serializable=true",
    "/health?exclude=NOSPACE",
    "/health?exclude=CORRUPT&exclude=NOSPACE",
    "/livez?verbose",
    "/livez",
    "/readyz?verbose",
    "/readyz?verbose&exclude=data_corruption",
    "/readyz/linearizable_read",
    "/readyz/nothing",
    "/version",
    "/metrics",
    "/metrics",
    "/v2/keys",
];
/// Offsets subtracted from `TOO_LARGE_BYTES` to land on both sides of each limit (a put's other
/// fields take about 26 bytes). They avoid the sizes where etcd's result depends on the encoded
/// length of its request ID.
const TOO_LARGE_BELOW: [usize; 6] = [0, 8, 16, 40, 50, 60];

/// A seeded generator of steps.
pub struct Generator {
    schema: Arc<Schema>,
    requests: Requests,
    streams: BTreeMap<u64, Stream>,
    /// Steps that must come next.
    queue: VecDeque<Step>,
    /// Active alarms, each with the step number at which to disarm it.
    alarms: Vec<(Value, u64)>,
    taken: u64,
    /// True if oversized requests are generated.
    with_large: bool,
}

/// The generator's model of a watch stream.
#[derive(Default)]
struct Stream {
    watchers: BTreeSet<i64>,
    /// The highest start revision. The stream reports no progress until the store reaches it.
    start_max: i64,
    synced_at: u64,
}

impl Generator {
    /// Creates a generator whose first steps populate the store.
    pub fn new(schema: Arc<Schema>, seed: u64, with_large: bool) -> Self {
        let requests = Requests { random: Random::new(seed), now: Now { revision: 1, compacted: 0 } };
        let mut generator = Self {
            schema,
            requests,
            streams: BTreeMap::new(),
            queue: VecDeque::new(),
            alarms: Vec::new(),
            taken: 0,
            with_large,
        };
        for index in (0..COLD).step_by(2) {
            let put = pb::PutRequest { key: cold(index), value: cold(index), ..Default::default() };
            generator.push("KV/Put", &put);
        }
        for id in &LEASES[..4] {
            generator.push("Lease/LeaseGrant", &pb::LeaseGrantRequest { ttl: LEASE_TTL_SECONDS, id: *id });
        }
        // A store that was never compacted accepts `Compact(0)` once in etcd; see `allowed.rs`.
        generator.push("KV/Compact", &pb::CompactionRequest { revision: 5, physical: true });
        for stream in 0..STREAMS {
            generator.open(stream);
        }
        generator
    }

    /// Returns the next step.
    pub fn next(&mut self) -> Step {
        self.taken += 1;
        if self.queue.is_empty() {
            self.housekeeping();
        }
        if self.queue.is_empty() {
            self.choose();
        }
        match self.queue.pop_front().expect("a choice queues at least one step") {
            // Send some calls through the JSON gateway. Logins are excluded because the token is
            // taken from gRPC, and large requests because base64 changes their size.
            Step::Call { method, message }
                if method != "Auth/Authenticate" && !is_large(&message) && self.requests.random.percent(10) =>
            {
                Step::Gateway { method, message }
            }
            step => step,
        }
    }

    /// Updates the generator's model from the response to `step`.
    pub fn learn(&mut self, step: &Step, answer: &Value) {
        if let Some(revision) = answer["ok"]["header"]["revision"].as_i64() {
            self.requests.now.revision = self.requests.now.revision.max(revision);
        }
        match step {
            Step::Call { method, message } | Step::Gateway { method, message }
                if method == "KV/Compact" && answer.get("ok").is_some() =>
            {
                let compacted = message["revision"].as_i64().unwrap_or(0);
                self.requests.now.compacted = self.requests.now.compacted.max(compacted);
            }
            Step::Call { method, message } if method == "Election/Campaign" && answer.get("ok").is_some() => {
                let steps = elections::steps_after_campaign(&mut self.requests, message, &answer["ok"]["leader"]);
                steps.into_iter().rev().for_each(|step| self.queue.push_front(step));
            }
            Step::WatchCreate { stream, message } if *stream < STREAMS && answer["canceled"] != true => {
                let stream = self.streams.entry(*stream).or_default();
                stream.watchers.insert(answer["watch_id"].as_i64().unwrap_or(0));
                stream.start_max = stream.start_max.max(message["start_revision"].as_i64().unwrap_or(0));
            }
            Step::WatchCancel { stream, watch_id } => {
                self.streams.entry(*stream).or_default().watchers.remove(watch_id);
            }
            Step::WatchSync { stream, .. } if *stream < STREAMS => {
                self.streams.entry(*stream).or_default().synced_at = self.taken;
            }
            _ => {}
        }
    }

    /// Returns the final steps of a run, which compare all remaining watch events.
    pub fn finish(&mut self) -> Vec<Step> {
        // Keep pending opens, because a stream may have been closed and not reopened yet.
        self.queue.retain(|step| matches!(step, Step::WatchOpen(_)));
        while let Some((alarm, _)) = self.alarms.pop() {
            self.queue.push_back(deactivate(alarm));
        }
        (0..STREAMS).for_each(|stream| self.sync(stream));
        self.push("Maintenance/HashKV", &pb::HashKvRequest { revision: 0 });
        self.queue.drain(..).collect()
    }

    fn push(&mut self, method: &str, message: &impl prost::Message) {
        let message = self.schema.request_json(method, &message.encode_to_vec());
        self.queue.push_back(Step::Call { method: method.to_owned(), message });
    }

    /// Queues the next overdue alarm deactivation or stream comparison.
    fn housekeeping(&mut self) {
        if let Some(at) = self.alarms.iter().position(|(_, until)| *until <= self.taken) {
            let (alarm, _) = self.alarms.remove(at);
            self.queue.push_back(deactivate(alarm));
            return;
        }
        let due = self.streams.iter().find(|(_, stream)| stream.synced_at + SYNC_EVERY <= self.taken);
        // While an alarm blocks writes, the store cannot reach a future start revision.
        if let (Some((stream, _)), true) = (due, self.alarms.is_empty()) {
            self.sync(*stream);
        }
    }

    fn choose(&mut self) {
        let requests = &mut self.requests;
        match requests.random.below(1_000) {
            0..=249 => {
                let put = requests.put();
                self.push("KV/Put", &put);
            }
            250..=309 => {
                let delete = requests.delete();
                self.push("KV/DeleteRange", &delete);
            }
            310..=569 => {
                let range = requests.range();
                self.push("KV/Range", &range);
            }
            570..=609 => {
                let range = requests.range_stream();
                let message = self.schema.request_json("KV/RangeStream", &prost::Message::encode_to_vec(&range));
                self.queue.push_back(Step::RangeStream(message));
            }
            610..=829 => {
                let txn = requests.txn();
                self.push("KV/Txn", &txn);
            }
            830..=834 => self.compact(),
            835..=889 => self.lease(),
            890..=899 => self.elections(),
            900..=969 => self.watch(),
            970..=977 => {
                let page = requests.random.pick(&PAGES);
                self.queue.push_back(Step::Page(page.to_owned()));
            }
            978..=984 => {
                let revision = requests.revision();
                self.push("Maintenance/HashKV", &pb::HashKvRequest { revision });
            }
            985..=987 => self.cluster(),
            988..=993 => {
                let change = self.auth_steps().change();
                self.queue.push_back(change);
            }
            994 => self.with_auth_enabled(),
            995..=997 => self.alarm(),
            _ if self.with_large => self.too_large(),
            _ => self.cluster(),
        }
    }

    /// Queues a compaction. Watchers are synced first, because an event sent after the compaction
    /// may lack its previous value.
    fn compact(&mut self) {
        if !self.alarms.is_empty() {
            return self.push("Lease/LeaseLeases", &pb::LeaseLeasesRequest {});
        }
        (0..STREAMS).for_each(|stream| self.sync(stream));
        let Now { revision, compacted } = self.requests.now;
        let behind = (revision - compacted) as usize;
        let revision = match self.requests.random.below(20) {
            0 => 0,
            1 => -1,
            2 => compacted,
            3 => revision + 1,
            4 => i64::MAX,
            5 => revision,
            _ => compacted + self.requests.random.below(behind + 1) as i64,
        };
        let physical = self.requests.random.percent(50);
        self.push("KV/Compact", &pb::CompactionRequest { revision, physical });
        if !physical {
            // Until etcd has finished in the background, HashKV gives another result at this revision,
            // and a further compaction stores no hash. A repeat fails, but only after waiting for that.
            self.push("KV/Compact", &pb::CompactionRequest { revision, physical: true });
        }
    }

    fn lease(&mut self) {
        let random = &mut self.requests.random;
        let id = random
            .pick(&[LEASES[0], LEASES[1], LEASES[2], LEASES[3], LEASES[4], LEASES[5], LEASES[6], LEASES[7], 0, 4]);
        match random.below(10) {
            0 | 1 => {
                let ttl = random.pick(&[
                    LEASE_TTL_SECONDS,
                    LEASE_TTL_SECONDS * 2,
                    LEASE_TTL_MAX_SECONDS,
                    LEASE_TTL_MAX_SECONDS + 1,
                    i64::MAX,
                ]);
                let id = if id == 0 { 4 } else { id };
                self.push("Lease/LeaseGrant", &pb::LeaseGrantRequest { ttl, id });
            }
            2 => {
                let ttl = random.pick(&[0, 1, -1, i64::MIN, 2, 3, LEASE_TTL_MAX_SECONDS + 1]);
                let id = random.pick(&[0, 5, -9]);
                let grant = pb::LeaseGrantRequest { ttl, id };
                let message = self.schema.request_json("Lease/LeaseGrant", &prost::Message::encode_to_vec(&grant));
                self.queue.push_back(Step::GrantAndRevoke(message));
            }
            3 | 4 => self.push("Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id }),
            5..=7 => {
                let keys = random.percent(70);
                self.push("Lease/LeaseTimeToLive", &pb::LeaseTimeToLiveRequest { id, keys });
            }
            8 => self.push("Lease/LeaseLeases", &pb::LeaseLeasesRequest {}),
            _ => self.queue.push_back(Step::KeepAlive(id)),
        }
    }

    fn watch(&mut self) {
        let stream = self.requests.random.below(STREAMS as usize) as u64;
        let watchers: Vec<i64> = self.streams.entry(stream).or_default().watchers.iter().copied().collect();
        let choice = self.requests.random.below(100);
        if choice < 60 && watchers.len() < WATCHERS_MAX {
            let create = self.requests.watch();
            let message = self.schema.request_json("Watch/Watch", &watch_request(create));
            let message = message["create_request"].clone();
            let Now { revision, compacted } = self.requests.now;
            if (1..compacted).contains(&message["start_revision"].as_i64().unwrap_or(0)) {
                let stream = STREAM_OF_COMPACTED;
                self.queue.push_back(Step::WatchOpen(stream));
                self.queue.push_back(Step::WatchCreate { stream, message });
                self.queue.push_back(Step::WatchSync { stream, revision });
                self.queue.push_back(Step::WatchClose(stream));
            } else {
                self.queue.push_back(Step::WatchCreate { stream, message });
            }
        } else if choice < 94 {
            let known = self.requests.random.percent(85) && !watchers.is_empty();
            let watch_id = if known { self.requests.random.pick(&watchers) } else { 1_000 };
            if self.alarms.is_empty() {
                self.sync(stream);
                self.queue.push_back(Step::WatchCancel { stream, watch_id });
            } else {
                self.push("KV/Range", &pb::RangeRequest { key: Bytes::from_static(b"a"), ..Default::default() });
            }
        } else if self.alarms.is_empty() {
            self.sync(stream);
            self.queue.push_back(Step::WatchClose(stream));
            self.open(stream);
        } else {
            self.push("Maintenance/Status", &pb::StatusRequest {});
        }
    }

    fn open(&mut self, stream: u64) {
        let synced_at = self.taken;
        self.streams.insert(stream, Stream { synced_at, ..Stream::default() });
        self.queue.push_back(Step::WatchOpen(stream));
    }

    /// Queues puts until no watcher on the stream starts in the future, followed by a comparison.
    fn sync(&mut self, stream: u64) {
        let start_max = self.streams.entry(stream).or_default().start_max;
        for _ in self.requests.now.revision..start_max {
            let put = pb::PutRequest { key: Bytes::from_static(b"~sync"), ..Default::default() };
            self.push("KV/Put", &put);
        }
        let revision = self.requests.now.revision.max(start_max);
        self.queue.push_back(Step::WatchSync { stream, revision });
    }

    /// Queues a membership or status request that a single member can serve or must reject.
    fn cluster(&mut self) {
        let random = &mut self.requests.random;
        let id = random.pick(&[1u64, 12_345, u64::MAX]);
        match random.below(10) {
            0..=2 => {
                let linearizable = random.percent(50);
                self.push("Cluster/MemberList", &pb::MemberListRequest { linearizable });
            }
            3..=5 => self.push("Maintenance/Status", &pb::StatusRequest {}),
            6 => self.push("Cluster/MemberRemove", &pb::MemberRemoveRequest { id }),
            7 => self.push("Cluster/MemberPromote", &pb::MemberPromoteRequest { id }),
            // Use a valid URL, because an invalid one in MemberUpdate crashes etcd.
            8 => {
                let peer_ur_ls = vec!["http://127.0.0.1:1".to_owned()];
                self.push("Cluster/MemberUpdate", &pb::MemberUpdateRequest { id, peer_ur_ls });
            }
            _ => {
                let urls: Vec<String> = random.pick(&[
                    vec![],
                    vec!["garbage".to_owned()],
                    vec!["http://".to_owned()],
                    vec!["http://127.0.0.1".to_owned()],
                    vec!["http://127.0.0.1:1/path".to_owned()],
                ]);
                let is_learner = random.percent(50);
                self.push("Cluster/MemberAdd", &pb::MemberAddRequest { peer_ur_ls: urls, is_learner });
            }
        }
    }

    /// Queues lock and election steps. Skipped during an alarm, because existing holders could not
    /// be deleted.
    fn elections(&mut self) {
        if !self.alarms.is_empty() {
            return self.push("Lease/LeaseLeases", &pb::LeaseLeasesRequest {});
        }
        let steps = elections::first_steps(&self.schema, &mut self.requests);
        self.queue.extend(steps);
    }

    fn auth_steps(&mut self) -> AuthSteps<'_> {
        AuthSteps { schema: &self.schema, requests: &mut self.requests }
    }

    /// Queues a period with auth enabled. All watches are closed first, because kelson cancels
    /// watches that lose their permission and etcd does not.
    fn with_auth_enabled(&mut self) {
        if !self.alarms.is_empty() {
            return self.push("Auth/AuthStatus", &pb::AuthStatusRequest {});
        }
        for stream in 0..STREAMS {
            self.sync(stream);
            self.queue.push_back(Step::WatchClose(stream));
        }
        let steps = self.auth_steps().with_auth_enabled();
        self.queue.extend(steps);
        (0..STREAMS).for_each(|stream| self.open(stream));
    }

    /// Queues a request that lists, disarms or temporarily raises an alarm. Never uses an unknown
    /// action or raises an unknown alarm, because either crashes etcd.
    fn alarm(&mut self) {
        let random = &mut self.requests.random;
        let member = random.pick(&[json!(OWN_MEMBER), json!(OWN_MEMBER), json!(12_345), json!(0)]);
        let (action, alarm) = match random.below(6) {
            0 => (0, random.pick(&[0, 1, 2, 7])),
            1 => (2, random.pick(&[0, 1, 2, 7])),
            2 => (1, 0),
            _ => (1, random.pick(&[1, 1, 2])),
        };
        let message = json!({"action": action, "memberID": member, "alarm": alarm});
        if action == 1 && alarm != 0 {
            self.alarms.push((message.clone(), self.taken + ALARM_STEPS));
        }
        let step = Step::Call { method: "Maintenance/Alarm".to_owned(), message };
        self.queue.push_back(step);
        self.push("Maintenance/Alarm", &pb::AlarmRequest::default());
    }

    fn too_large(&mut self) {
        let random = &mut self.requests.random;
        let len = random.pick(&TOO_LARGE_BYTES) - random.pick(&TOO_LARGE_BELOW);
        let put =
            pb::PutRequest { key: Bytes::from_static(b"big"), value: vec![b'v'; len].into(), ..Default::default() };
        // Delete the value immediately in case the put is accepted.
        self.push("KV/Put", &put);
        self.push("KV/DeleteRange", &pb::DeleteRangeRequest { key: put.key, ..Default::default() });
    }
}

fn deactivate(mut alarm: Value) -> Step {
    alarm["action"] = json!(2);
    Step::Call { method: "Maintenance/Alarm".to_owned(), message: alarm }
}

fn watch_request(create: pb::WatchCreateRequest) -> Vec<u8> {
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    prost::Message::encode_to_vec(&pb::WatchRequest { request_union })
}

fn is_large(message: &Value) -> bool {
    message["value"].as_str().is_some_and(|value| value.len() > 1 << 16)
}
