//! The `duplicate` fault: redelivers peer requests after a delay. TCP never duplicates messages,
//! but Raft and kelson's peer protocol must tolerate it.
//!
//! This layer sits between a member's listener and its peer service, so it sees messages instead of
//! bytes. During a fault window it copies a random fraction of incoming unary requests. A duplicate
//! is queued in the slot, survives process exits, and goes to the process that is running there
//! when it is due. It can therefore arrive after newer messages, the original response, elections,
//! restarts and membership changes. Its response is discarded.
//!
//! Streams are not duplicated. The AppendEntries stream matches responses to requests by order, so
//! an extra response would be attributed to the next request. Entries still arrive twice when a
//! stream breaks and the leader resends them.
//!
//! In a pipelined run, this layer also holds some forwarded batches, so that later ones pass them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use http_body_util::{BodyExt, Full};
use jepsen::rng::Rng;
use kelson_base::proto::peer::ProposeRequest;
use kelson_base::proto::peer::peer_server::PeerServer;
use kelson_server::api::grpc::peer::PeerService;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::Notify;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Method, Request, Uri, header::HeaderMap};

use crate::plan::{Mutant, Plan};
use crate::trace::Trace;

/// Maximum delay of a duplicate.
const DELAY_MS_MAX: u64 = 3_000;
/// Maximum number of queued duplicates per slot. No requests are copied while the queue is full.
const WAITING_MAX: usize = 1 << 12;
/// Fraction of the forwarded batches that a pipelined run holds.
const HELD: f64 = 0.1;
/// Client-streaming RPCs, which are never duplicated.
const STREAMS: [&str; 3] = ["/kelson_peer.Peer/Append", "/kelson_peer.Peer/Snapshot", "/kelson_peer.Peer/Talk"];
const PROPOSE: &str = "/kelson_peer.Peer/Propose";
/// Size of the gRPC message prefix: a compression flag and a length.
const PREFIX_BYTES: usize = 5;

/// Duplicates the requests that one slot receives.
pub struct Duplicator {
    slot: usize,
    trace: Arc<Trace>,
    mutant: Option<Mutant>,
    /// Maximum time for which a forwarded batch is held, or `None` if the run is not pipelined.
    hold_ms_max: Option<u64>,
    // Guards all mutable state. Locked for each request.
    inner: Mutex<Inner>,
    changed: Notify,
}

struct Inner {
    rng: Rng,
    /// Fraction of requests to duplicate, or `None` outside a fault window.
    fraction: Option<f64>,
    /// Number of successfully handled duplicates in each fault window.
    handled: Vec<u64>,
    /// Queued duplicates, keyed by due time and sequence number.
    waiting: BTreeMap<(Duration, u64), Waiting>,
    duplicated: u64,
}

struct Waiting {
    window: usize,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
}

impl Duplicator {
    /// Creates an empty queue with no fault window open.
    pub fn new(slot: usize, plan: &Plan, trace: Arc<Trace>) -> Arc<Self> {
        let rng = Rng::new(plan.seed).fork(2000 + slot as u64);
        let inner = Inner { rng, fraction: None, handled: Vec::new(), waiting: BTreeMap::new(), duplicated: 0 };
        let (mutant, hold_ms_max) = (plan.mutant, plan.is_pipelined.then_some(plan.latency_ms.1));
        Arc::new(Self { slot, trace, mutant, hold_ms_max, inner: Mutex::new(inner), changed: Notify::new() })
    }

    /// Creates a layer that passes every request through unchanged.
    pub fn idle(slot: usize, trace: Arc<Trace>) -> Arc<Self> {
        Self::new(slot, &Plan { is_pipelined: false, ..Plan::new(0) }, trace)
    }

    /// Opens a fault window in which the fraction `fraction` of requests is duplicated.
    pub fn open(&self, fraction: f64) {
        let mut inner = self.inner.lock();
        inner.fraction = Some(fraction);
        inner.handled.push(0);
    }

    /// Closes the fault window. Queued duplicates are still delivered.
    pub fn close(&self) {
        self.inner.lock().fraction = None;
    }

    /// Returns the number of windows with a successfully handled duplicate, and the total number of
    /// such duplicates.
    pub fn handled(&self) -> (u64, u64) {
        let inner = self.inner.lock();
        (inner.handled.iter().filter(|&&copies| copies > 0).count() as u64, inner.handled.iter().sum())
    }

    /// Passes a request through, possibly holding it or queueing a duplicate.
    pub async fn pass(&self, request: Request<Body>) -> Request<Body> {
        let hold = self.draw_hold(request.uri().path());
        if let Some(hold) = hold {
            tokio::time::sleep(hold).await;
        }
        let Some((window, later)) = self.draw(request.uri().path()) else { return request };
        let (head, body) = request.into_parts();
        let Ok(body) = body.collect().await else {
            // The sender disconnected. The service will reject the empty body.
            return Request::from_parts(head, Body::empty());
        };
        let body = body.to_bytes();
        let waiting = Waiting { window, uri: head.uri.clone(), headers: head.headers.clone(), body: body.clone() };
        let due = self.trace.now() + later;
        {
            let mut inner = self.inner.lock();
            inner.duplicated += 1;
            let number = inner.duplicated;
            inner.waiting.insert((due, number), waiting);
        }
        self.changed.notify_one();
        Request::from_parts(head, Body::new(Full::new(body)))
    }

    /// Decides whether to hold a request. If so, returns the duration.
    fn draw_hold(&self, path: &str) -> Option<Duration> {
        let hold_ms_max = self.hold_ms_max.filter(|_| path == PROPOSE)?;
        let mut inner = self.inner.lock();
        let hold = Duration::from_millis(inner.rng.between(1, hold_ms_max));
        inner.rng.chance(HELD).then_some(hold)
    }

    /// Decides whether to duplicate a request. If so, returns the fault window and the delay.
    fn draw(&self, path: &str) -> Option<(usize, Duration)> {
        let mut inner = self.inner.lock();
        let fraction = inner.fraction.filter(|_| !STREAMS.contains(&path) && inner.waiting.len() < WAITING_MAX)?;
        let later = Duration::from_millis(inner.rng.below(DELAY_MS_MAX));
        inner.rng.chance(fraction).then(|| (inner.handled.len() - 1, later))
    }

    /// Delivers duplicates to `service` as they become due, until the process exits.
    pub async fn run(self: Arc<Self>, service: PeerServer<PeerService>) -> ! {
        loop {
            let now = self.trace.now();
            let next = self.inner.lock().waiting.first_key_value().map(|((due, _), _)| *due);
            match next {
                Some(due) if due <= now => self.handle_first(service.clone()),
                Some(due) => tokio::select! {
                    biased;
                    () = self.changed.notified() => {}
                    () = tokio::time::sleep(due - now) => {}
                },
                None => self.changed.notified().await,
            }
        }
    }

    fn handle_first(self: &Arc<Self>, mut service: PeerServer<PeerService>) {
        let Some(((_, number), copy)) = self.inner.lock().waiting.pop_first() else { return };
        let Waiting { window, uri, headers, body } = copy;
        let path = uri.path().to_owned();
        self.trace.note(format_args!("{} receives duplicate {number} of {path}", self.slot));
        let is_unknown = self.mutant == Some(Mutant::BatchTwice) && path == PROPOSE;
        let body = if is_unknown { with_other_session(&body) } else { body };
        let mut request = Request::new(Body::new(Full::new(body)));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = uri;
        *request.headers_mut() = headers;
        let copies = self.clone();
        // A handler may block, for example on a quorum, and must not delay other duplicates.
        tokio::spawn(async move {
            let Ok(answer) = service.call(request).await;
            // gRPC sends an error status in the headers, and a success status in the trailers.
            let refusal = answer.headers().get("grpc-status");
            copies.trace.note(format_args!("{} handled duplicate {number}: {refusal:?}", copies.slot));
            if refusal.is_none() {
                copies.inner.lock().handled[window] += 1;
            }
        });
    }
}

/// Changes the proposer session at the start of a forwarded batch, so that the state machine cannot
/// deduplicate the batch.
fn with_other_session(body: &Bytes) -> Bytes {
    let mut request = ProposeRequest::decode(&body[PREFIX_BYTES..]).expect("members send valid requests");
    let mut proposal = BytesMut::from(&request.proposal[..]);
    proposal[0] ^= 1;
    request.proposal = proposal.freeze();
    let mut again = BytesMut::from(&body[..1]);
    again.put_u32(request.encoded_len() as u32);
    request.encode(&mut again).expect("BytesMut grows as needed");
    again.freeze()
}
