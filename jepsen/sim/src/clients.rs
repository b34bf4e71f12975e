//! The simulation's client workload. Clients run on their member's host and call its services
//! directly. They never retry, and they record every request and watch response in the history.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use jepsen::client::{call, create_of, message_of};
use jepsen::history::op::{Compare, Delete, Expected, Kv, Outcome, Put, Range, Reply, Request, Txn};
use jepsen::history::stream::{Ended, Stream, Watch};
use jepsen::rng::Rng;
use kelson_base::proto::etcdserverpb as pb;
use kelson_server::api::grpc::authn::Credentials;
use kelson_store::watch::StreamOptions;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::Notify;
use tonic::Status;

use crate::monitor::{Monitor, indeterminate};
use crate::plan::Plan;
use crate::services::Services;

/// Client request timeout.
const DEADLINE: Duration = Duration::from_secs(4);
/// The client number used for liveness probes, reads after writes and the nemesis's compactions.
pub const PROBE: usize = usize::MAX;
/// A key that sorts after every key in the workload.
const LAST_KEY: &str = "\u{7f}";
/// The revision of the first write.
const FIRST_REVISION: i64 = 2;
/// Maximum number of leases per client.
const LEASES_MAX: usize = 3;
/// The size of the padded values, which make their blocks worth compressing.
const COMPRESSIBLE_BYTES: usize = 100;

/// Client state that survives member restarts.
pub struct Clients {
    shared: Mutex<SharedState>,
    /// Notified when a leader acknowledges a client's put.
    written: Notify,
}

struct SharedState {
    /// Per-client state, indexed by slot and client number.
    states: Vec<Vec<ClientState>>,
    processes: u32,
    values: u64,
    /// The number of keys that are put only once.
    unique_keys: u64,
    stopped: bool,
    /// For each slot, the start revision of its next watch and the stream which that watch resumes.
    watched: Vec<(i64, Option<u64>)>,
}

struct ClientState {
    rng: Rng,
    process: u32,
    /// Granted leases that may still exist.
    leases: Vec<i64>,
    granted: i64,
    /// Key-value pairs from earlier reads, used as the expected values of compare-and-set.
    known: Vec<Kv>,
}

impl Clients {
    /// Creates the initial state of every client in `plan`.
    pub fn new(plan: &Plan) -> Self {
        let rng = Rng::new(plan.seed).fork(2);
        let mut processes = 0;
        let mut state = |slot: usize, number: usize| {
            processes += 1;
            ClientState {
                rng: rng.fork((slot * 100 + number) as u64),
                process: processes,
                leases: Vec::new(),
                granted: 0,
                known: Vec::new(),
            }
        };
        let states =
            (0..plan.slots).map(|slot| (0..plan.clients).map(|number| state(slot, number)).collect()).collect();
        let watched = vec![(FIRST_REVISION, None); plan.slots];
        let shared = Mutex::new(SharedState { states, processes, values: 0, unique_keys: 0, stopped: false, watched });
        Self { shared, written: Notify::new() }
    }

    /// Stops all clients from sending further requests.
    pub fn stop(&self) {
        self.shared.lock().stopped = true;
    }

    /// Records that `slot` has a new member, whose watch does not resume the previous stream.
    pub fn reset_slot(&self, slot: usize) {
        self.shared.lock().watched[slot].1 = None;
    }

    fn is_stopped(&self) -> bool {
        self.shared.lock().stopped
    }
}

/// The shared state that a client task needs.
#[derive(Clone)]
pub struct Context {
    /// The run's plan.
    pub plan: Arc<Plan>,
    /// Records the history.
    pub monitor: Arc<Monitor>,
    /// Client state that survives member restarts.
    pub clients: Arc<Clients>,
}

/// Runs one client until its member exits or the workload stops.
pub async fn run(context: Context, slot: usize, number: usize, live: Services) {
    loop {
        let now = context.monitor.trace.now();
        let pause = pause_ms(&context.plan, now, &mut context.clients.shared.lock().states[slot][number].rng);
        tokio::time::sleep(Duration::from_millis(pause)).await;
        if context.clients.is_stopped() {
            return;
        }
        let request = context.clients.shared.lock().request(slot, number, &context.plan);
        let outcome = perform(&context, slot, number, &live, request.clone()).await;
        context.clients.shared.lock().learn(slot, number, &request, &outcome);
        if matches!((&request, &outcome), (Request::Put(_), Outcome::Ok { .. })) && live.node.is_leader() {
            context.clients.written.notify_waiters();
        }
    }
}

/// Reads at a follower as soon as the leader acknowledges a put, until the member exits. The
/// follower has not applied the put yet, so an outdated read index causes a stale read.
pub async fn read_after_writes(context: Context, slot: usize, live: Services) {
    loop {
        context.clients.written.notified().await;
        if !live.node.is_leader() {
            let (context, live) = (context.clone(), live.clone());
            // The reads run concurrently, so that their ReadIndex rounds overlap.
            tokio::spawn(async move { perform(&context, slot, PROBE, &live, Request::list("k")).await });
        }
    }
}

/// Returns the delay before a client's next request. In a pipelined run, all clients send within
/// the same two round trips, so that few requests produce much overlap.
fn pause_ms(plan: &Plan, now: Duration, rng: &mut Rng) -> u64 {
    if plan.is_pipelined {
        plan.pause_ms - now.as_millis() as u64 % plan.pause_ms + rng.below(4 * plan.latency_ms.0)
    } else {
        rng.below(2 * plan.pause_ms + 1)
    }
}

/// Sends a request to a member, without retries, and records the outcome.
pub async fn perform(context: &Context, slot: usize, number: usize, live: &Services, request: Request) -> Outcome {
    let process = {
        let mut shared = context.clients.shared.lock();
        if number == PROBE {
            shared.processes += 1;
            shared.processes
        } else {
            shared.states[slot][number].process
        }
    };
    let op = context.monitor.sends(process, slot as u32, &request);
    let outcome = match tokio::time::timeout(DEADLINE, send(live, &request)).await {
        Ok(Ok(out)) => Outcome::Ok { out },
        Ok(Err(status)) => call::outcome_of_error(&status),
        Err(_) => indeterminate("request timed out"),
    };
    context.monitor.ends(op, outcome.clone());
    outcome
}

/// Converts a protobuf message between the harness's and the server's generated types.
fn transcode<A: Message, B: Message + Default>(message: &A) -> B {
    B::decode(&message.encode_to_vec()[..]).expect("both types are generated from the same .proto file")
}

async fn send(live: &Services, request: &Request) -> Result<Reply, Status> {
    let anonymous = Credentials::default();
    Ok(match request {
        Request::Range(range) => call::of_range(transcode(
            &live.kv.range(&anonymous, &transcode(&call::range_of(range))).await?.load().await?,
        )),
        Request::Put(put) => {
            call::of_put(transcode(&live.kv.put(&anonymous, transcode(&call::put_of(put))).await?.load().await?))
        }
        Request::Delete(delete) => call::of_delete(transcode(
            &live.kv.delete_range(&anonymous, transcode(&call::delete_of(delete))).await?.load().await?,
        )),
        Request::Txn(txn) => {
            call::of_txn(transcode(&live.kv.txn(&anonymous, transcode(&call::txn_of(txn))).await?.load().await?))
        }
        Request::Compact(revision) => {
            let request = pb::CompactionRequest { revision: *revision, physical: false };
            at(live.kv.compact(&anonymous, request).await?.header)
        }
        Request::Grant(id, ttl) => {
            let answer = live.lease.grant(&anonymous, pb::LeaseGrantRequest { id: *id, ttl: *ttl }).await?;
            Reply { ttl: answer.ttl, ..at(answer.header) }
        }
        Request::Revoke(id) => at(live.lease.revoke(&anonymous, pb::LeaseRevokeRequest { id: *id }).await?.header),
        Request::KeepAlive(id) => {
            let answer = live.lease.keep_alive(&anonymous, pb::LeaseKeepAliveRequest { id: *id }).await?;
            Reply { ttl: answer.ttl, ..at(answer.header) }
        }
        Request::TimeToLive(id) => {
            let request = pb::LeaseTimeToLiveRequest { id: *id, keys: true };
            let answer = live.lease.time_to_live(&anonymous, request).await?.into_message().await?;
            let mut keys: Vec<String> =
                answer.keys.iter().map(|key| String::from_utf8_lossy(key).into_owned()).collect();
            keys.sort();
            Reply { ttl: answer.ttl, granted: answer.granted_ttl, keys, ..at(answer.header) }
        }
        Request::Status | Request::HashKv(_) | Request::Hold(..) | Request::Permit(..) | Request::Api(_) => {
            return Err(Status::unimplemented("the simulator does not support this request"));
        }
    })
}

fn at(header: Option<pb::ResponseHeader>) -> Reply {
    Reply { rev: header.map_or(0, |header| header.revision), ..Reply::default() }
}

impl SharedState {
    fn value(&mut self) -> String {
        self.values += 1;
        format!("v{}", self.values)
    }

    fn request(&mut self, slot: usize, number: usize, plan: &Plan) -> Request {
        let value = self.value();
        let lease_base = (slot * 100 + number + 1) as i64 * 10_000;
        let state = &mut self.states[slot][number];
        let key = |rng: &mut Rng| format!("k{}", rng.below(plan.keys));
        let rng = &mut state.rng;
        match rng.below(100) {
            // These records stay live in old data files, or are deleted for good.
            0..8 => {
                self.unique_keys += 1;
                Request::put(format!("ku{}", self.unique_keys), format!("{value:.<COMPRESSIBLE_BYTES$}"))
            }
            8..13 => Request::Delete(Delete {
                key: format!("ku{}", self.unique_keys.saturating_sub(rng.below(3))),
                end: None,
                prev_kv: false,
            }),
            13..30 => Request::put(key(rng), value),
            30..36 => Request::Delete(Delete { key: key(rng), end: None, prev_kv: rng.chance(0.5) }),
            36..38 => Request::Delete(Delete { key: "k".into(), end: Some("k3".into()), prev_kv: false }),
            38..52 => match state.known.pop() {
                Some(kv) => {
                    let is = if rng.chance(0.5) { Expected::Mod(kv.mod_revision) } else { Expected::Value(kv.value) };
                    Request::Txn(Txn {
                        compare: vec![Compare::equal(kv.key.clone(), is)],
                        success: vec![Request::put(kv.key.clone(), value)],
                        failure: vec![Request::get(kv.key)],
                    })
                }
                None => Request::get(key(rng)),
            },
            52..60 => {
                let puts = (0..plan.keys.min(4)).map(|n| Request::put(format!("k{n}"), format!("{value}.{n}")));
                Request::Txn(Txn { success: puts.collect(), ..Txn::default() })
            }
            60..80 => Request::get(key(rng)),
            80..84 => Request::Range(Range { key: key(rng), serializable: true, ..Range::default() }),
            84..88 => Request::list("k"),
            88..91 if state.leases.len() < LEASES_MAX => {
                state.granted += 1;
                Request::Grant(lease_base + state.granted, rng.between(1, 4) as i64)
            }
            88..100 => {
                let lease = if state.leases.is_empty() { None } else { Some(*rng.pick(&state.leases)) };
                match (lease, rng.below(4)) {
                    (None, _) => Request::put(key(rng), value),
                    (Some(lease), 0) => Request::Revoke(lease),
                    (Some(lease), 1) => Request::Put(Put { key: key(rng), value, lease, prev_kv: true }),
                    (Some(lease), 2) => Request::TimeToLive(lease),
                    (Some(lease), _) => Request::KeepAlive(lease),
                }
            }
            _ => unreachable!("below 100"),
        }
    }

    fn learn(&mut self, slot: usize, number: usize, request: &Request, outcome: &Outcome) {
        let state = &mut self.states[slot][number];
        match outcome {
            Outcome::Ok { out } => {
                state.known.extend(out.kvs.iter().take(1).cloned());
                state.known.truncate(4);
                match request {
                    Request::Grant(id, _) => state.leases.push(*id),
                    Request::Revoke(id) => state.leases.retain(|lease| lease != id),
                    Request::KeepAlive(id) | Request::TimeToLive(id) if out.ttl <= 0 => {
                        state.leases.retain(|lease| lease != id);
                    }
                    _ => {}
                }
            }
            Outcome::Fail { .. } => {
                if let Request::Put(Put { lease, .. }) | Request::Revoke(lease) = request {
                    state.leases.retain(|known| known != lease);
                }
            }
            // As in Jepsen, a client continues as a new process after an indeterminate operation.
            Outcome::Info { .. } => {
                self.processes += 1;
                state.process = self.processes;
            }
        }
    }
}

/// Watches all keys until the member exits, resuming where the slot's previous watch stopped.
pub async fn watch(context: Context, slot: usize, live: Services) {
    loop {
        let (start, resumes) = context.clients.shared.lock().watched[slot];
        let watch = Watch {
            key: "\0".into(),
            end: Some(LAST_KEY.into()),
            start_revision: start,
            progress_notify: true,
            ..Watch::default()
        };
        let create: pb::WatchRequest = transcode(&create_of(&watch));
        // Keep the request stream open while reading responses.
        let requests = futures_util::stream::once(async { Ok(create) }).chain(futures_util::stream::pending());
        let mut answers = live.hub.stream(Box::pin(requests), StreamOptions::default());
        let stream = Stream { process: 10_000 + slot as u32, node: slot as u32, watch, resumes, ..Stream::default() };
        let id = context.monitor.opens(stream);
        context.clients.shared.lock().watched[slot].1 = Some(id);
        let mut next = start;
        while let Some(answer) = answers.next().await {
            let answer = match answer {
                Ok(answer) => message_of(transcode(&answer)),
                Err(status) => {
                    context.monitor.stream(id, |stream| stream.ended = Ended::Broken(status.to_string()));
                    break;
                }
            };
            let (canceled, compacted) = (answer.canceled, answer.compact_revision);
            if let Some(event) = answer.events.last() {
                next = next.max(event.kv.mod_revision + 1);
            } else if answer.is_progress() {
                next = next.max(answer.rev + 1);
            }
            context.monitor.on_watch_response(id, answer);
            let mut shared = context.clients.shared.lock();
            shared.watched[slot] = (next, Some(id));
            if canceled {
                // Compacted events cannot be recovered. Start a new watch at the compact revision.
                shared.watched[slot] = (next.max(compacted), None);
                drop(shared);
                context.monitor.stream(id, |stream| stream.ended = Ended::Canceled);
                break;
            }
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
