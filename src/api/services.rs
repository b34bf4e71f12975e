//! The services put together over one node: which gRPC service answers which path, counted by method and code, and
//! the tasks that run beside them.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use ::http::header::CONTENT_TYPE;
use ::http::{HeaderMap, HeaderValue, Request, Response};
use bytes::Bytes;
use futures_util::FutureExt;
use http_body::Frame;
use hyper::body::Incoming;
use parking_lot::Mutex;
use prost::Message;
use tokio::runtime::Handle;
use tokio::sync::watch as channel;
use tokio::task::JoinHandle;
use tonic::Code;
use tonic::body::Body;
use tonic::codec::{Codec as _, Streaming};
use tonic::codegen::{Service, StdError as BoxError};
use tonic_health::pb::health_server::HealthServer;

use super::admin_endpoints::PrivatePages;
use super::middleware::audit::Audit;
use super::middleware::bidi;
use super::middleware::gzip::{Messages, Work};
use super::middleware::headers::{self, Head};
use super::middleware::message_count::{self, Incomplete, Tally};
use super::middleware::rate_limit::Rates;
use super::middleware::require_leader;
use super::middleware::slow_log::{Ended, Stats, Stopwatch};
use super::middleware::slowest::Slowest;
use super::middleware::traces::{Open, Traces};
use super::middleware::unary::{self, Asked};
use super::middleware::watch_body::{self, Events, trailers};
use super::probe;
use super::router::{Answer, PageHandler, Services, service_name, unknown};
use crate::api::gateway::{self, Gateway};
use crate::api::grpc::authn::Access;
use crate::api::grpc::authn::token::Tokens;
use crate::api::grpc::concurrency::Caller;
use crate::api::grpc::limits::request_budget::Intake;
use crate::api::grpc::limits::request_size::GRPC_STATUS;
use crate::api::grpc::limits::response_budget::Untaken;
use crate::api::grpc::maintenance::snapshot::{Copy, SnapshotSource};
use crate::api::grpc::peer::{Known, Sealed};
use crate::api::grpc::{self, Limits};
use crate::api::http;
use crate::backup;
use crate::backup::store::Depot;
use crate::base::memory_budget;
use crate::config::Config;
use crate::lease::Lessor;
use crate::maintenance::compactor::Compactor;
use crate::maintenance::corrupt;
use crate::maintenance::space_alarm;
use crate::maintenance::space_alarm::memory::Memory;
use crate::metrics::{GrpcMethod, Metrics};
use crate::net::conn_stats::Load;
use crate::net::recv_backlog::{Streams, TWO_WAY};
use crate::persist::snapshot::TemporaryFile;
use crate::proto::Codec;
use crate::proto::etcdserverpb as pb;
use crate::proto::etcdserverpb::watch_server::Watch as _;
use crate::proto::peer::Question;
use crate::proto::peer::peer_server::{self, Peer as _};
use crate::proto::v3electionpb::election_server::ElectionServer;
use crate::proto::v3lockpb::lock_server::LockServer;
use crate::raft::metrics::Meter;
use crate::raft::transport::MESSAGE_BYTES_MAX;
use crate::raft::{self, Node};
use crate::storage::fs::RealDisk;
use crate::watch::Hub;

/// The services and their tasks.
pub struct Assembly {
    grpc: Arc<Grpc>,
    peer: Arc<PeerServices>,
    client_pages: probe::ClientPages,
    probe: Arc<probe::NodeProbe>,
    metrics_pages: Arc<http::Pages>,
    peer_pages: Arc<http::Pages>,
    serving: channel::Sender<bool>,
    // Guards the handles until they are stopped.
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

/// What other members ask.
struct PeerServices {
    peer: peer_server::PeerServer<grpc::peer::Peer>,
    /// The same service, for the calls that nearly every write and read of a client makes.
    itself: grpc::peer::Peer,
    /// What strangers may have sent here of messages that are not whole.
    intake: Intake,
}

/// The longest of other members' messages that may not carry entries: a piece of a snapshot, or renewals.
const PLAIN_BYTES_MAX: usize = 512 << 10;

impl Services for PeerServices {
    fn call(&self, mut request: Request<Incoming>, _: Option<SocketAddr>) -> Answer {
        match request.extensions_mut().remove::<Known>() {
            None => self.answer(request),
            // Nobody but strangers may have spoken on this connection.
            Some(known) => Self::new(self.itself.telling(known), self.intake.clone()).answer(request),
        }
    }
}

impl PeerServices {
    fn new(itself: grpc::peer::Peer, intake: Intake) -> Self {
        let peer = peer_server::PeerServer::new(itself.clone())
            .max_decoding_message_size(PLAIN_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        Self { peer, itself, intake }
    }

    fn answer(&self, request: Request<Incoming>) -> Answer {
        let peer = self.itself.clone();
        let request = request.map(|body| Incomplete::new(body, self.intake.clone()));
        let (long, plain) = (MESSAGE_BYTES_MAX, PLAIN_BYTES_MAX);
        match request.uri().path() {
            "/kelson_peer.Peer/Append" => follow(peer, request),
            "/kelson_peer.Peer/Talk" => talk(&peer, request),
            "/kelson_peer.Peer/Propose" => {
                self.unary(request, long, async move |asked| peer.take_proposal(asked).await)
            }
            "/kelson_peer.Peer/ReadIndex" => {
                self.unary(request, plain, async move |asked| peer.read_index(asked).await)
            }
            "/kelson_peer.Peer/Confirm" => self.unary(request, plain, async move |asked| peer.confirm(asked).await),
            "/kelson_peer.Peer/Renew" => self.unary(request, plain, async move |asked| peer.renew(asked).await),
            path if service_name(path) == "kelson_peer.Peer" => serve(&self.peer, request, None),
            _ => refuse(unknown(&request, false)),
        }
    }

    /// As [`Grpc::unary`].
    fn unary<Q, A, R>(
        &self,
        request: Request<Incomplete<Incoming>>,
        bytes_max: usize,
        handle: impl FnOnce(tonic::Request<Q>) -> R + Send + 'static,
    ) -> Answer
    where
        Q: Message + Default + 'static,
        A: unary::Answer,
        R: Future<Output = Result<tonic::Response<A>, tonic::Status>> + Send,
    {
        let mut service = self.peer.clone();
        let (parts, mut body) = request.into_parts();
        Box::pin(async move {
            match unary::read(&mut body, bytes_max).await {
                Asked::Message(asked, _) => {
                    let answer = handle(tonic::Request::new(asked)).await;
                    unary::answer(answer.map(tonic::Response::into_inner), body.untaken())
                }
                Asked::Other(read) => {
                    let request = Request::from_parts(parts, Body::new(read.and(body)));
                    let Ok(response) = service.call(request).await;
                    response
                }
            }
        })
    }
}

/// Takes another member's entries.
fn follow(peer: grpc::peer::Peer, request: Request<Incomplete<Incoming>>) -> Answer {
    let requests = bidi::Messages::<Sealed, _>::new(request.into_body(), MESSAGE_BYTES_MAX);
    Box::pin(async move {
        match peer.follow(requests).await {
            Ok(answers) => bidi::answer(answers),
            Err(refusal) => refusal.into_http(),
        }
    })
}

/// Answers another member's questions.
fn talk(peer: &grpc::peer::Peer, request: Request<Incomplete<Incoming>>) -> Answer {
    let questions = bidi::Messages::<Question, _>::new(request.into_body(), QUESTION_BYTES_MAX);
    Box::pin(std::future::ready(bidi::answer(peer.reply_to_all(questions))))
}

struct Grpc {
    node: Arc<Node>,
    metrics: Arc<Metrics>,
    stopwatch: Arc<Stopwatch>,
    rates: Rates,
    /// Whether there has been no leader for so long that streams that need one end.
    leader_lost: channel::Receiver<bool>,
    kv: pb::kv_server::KvServer<grpc::kv::Kv>,
    /// The same service, for calls of the usual shape.
    kv_itself: Arc<grpc::kv::Kv>,
    message_bytes_max: usize,
    intake: Intake,
    watch: grpc::watch::WatchService,
    events: Arc<watch_body::Encoder>,
    lease: pb::lease_server::LeaseServer<grpc::lease::Lease>,
    cluster: pb::cluster_server::ClusterServer<grpc::cluster::Cluster>,
    maintenance: pb::maintenance_server::MaintenanceServer<grpc::maintenance::Maintenance>,
    auth: pb::auth_server::AuthServer<grpc::auth::Auth>,
    access: Arc<Access>,
    audit: Option<Arc<Audit>>,
    lock: LockServer<grpc::lock::Lock>,
    election: ElectionServer<grpc::election::Election>,
    health: HealthServer<grpc::health::Health>,
    /// The same service, for what the generated one does not know.
    health_itself: grpc::health::Health,
    reflection: Box<dyn Fn(Request<Body>) -> Answer + Send + Sync>,
}

impl Assembly {
    /// Makes the services of a running node and starts the tasks beside them on `raft`'s runtime. It keeps backups if there is
    /// a place for them.
    ///
    /// # Errors
    /// The audit log cannot be opened.
    pub fn new(
        config: &Arc<Config>,
        tokens: Tokens,
        backups: Option<Arc<dyn Depot>>,
        node: &Arc<Node>,
        hub: &Arc<Hub>,
        lessor: &Arc<Lessor>,
        raft: &Handle,
    ) -> io::Result<Self> {
        let Meter { metrics, clock, .. } = node.meter();
        let limits = Limits::from(&**config);
        let message_bytes_max = limits.message_bytes_max();
        let quota = Arc::new(grpc::limits::quota::Quota::new(node.clone(), limits.quota_bytes));
        let (serving, served) = channel::channel(true);
        let (lost, leader_lost) = channel::channel(false);
        let unread_bytes = unread_bytes(config);
        let untaken = Untaken::new(unread_bytes);
        let intake =
            Intake::new(unread_bytes.max(message_bytes_max.saturating_mul(LONG_REQUESTS_MIN)), untaken.clone());
        let access = Arc::new(Access::new(node.clone(), tokens, config));
        let kv = Arc::new(grpc::kv::Kv::new(access.clone(), quota.clone(), limits, untaken));
        let lease = grpc::lease::Lease::new(access.clone(), lessor.clone(), quota).while_serving(served.clone());
        let sessions = grpc::concurrency::Sessions::new(kv.clone(), lease.clone(), hub.clone());
        let maintenance = grpc::maintenance::Maintenance::new(access.clone(), limits, snapshot_source(node));
        let auth = grpc::auth::Auth::new(access.clone(), config.bcrypt_cost, limits);
        let health = grpc::health::Health::new(served);
        macro_rules! sized {
            ($server:expr) => {
                $server.max_decoding_message_size(message_bytes_max).max_encoding_message_size(usize::MAX)
            };
        }
        let mut stopwatch = Stopwatch::new(clock.clone(), config.warning_unary_request_duration);
        let exporter = config.distributed_tracing.is_on.then(|| {
            let (traces, exporter) = Traces::new(&config.distributed_tracing, clock.clone());
            stopwatch.traces = Some(traces);
            exporter
        });
        stopwatch.slowest = config.enable_ui.then(Slowest::default);
        let stopwatch = Arc::new(stopwatch);
        let load = config.enable_ui.then(|| Arc::new(Load::new(clock.clone())));
        let grpc = Grpc {
            node: node.clone(),
            metrics: metrics.clone(),
            stopwatch: stopwatch.clone(),
            rates: Rates::new(config.rate_limits),
            leader_lost,
            kv: sized!(pb::kv_server::KvServer::from_arc(kv.clone())),
            kv_itself: kv,
            message_bytes_max,
            intake: intake.clone(),
            watch: grpc::watch::WatchService::new(hub.clone(), Some(access.clone())),
            events: Arc::default(),
            lease: sized!(pb::lease_server::LeaseServer::new(lease)),
            cluster: sized!(pb::cluster_server::ClusterServer::new(grpc::cluster::Cluster::new(access.clone()))),
            maintenance: sized!(pb::maintenance_server::MaintenanceServer::new(maintenance)),
            auth: sized!(pb::auth_server::AuthServer::new(auth)),
            access: access.clone(),
            audit: Audit::open(&config.audit_log, message_bytes_max, access.clone(), clock)?,
            lock: sized!(LockServer::new(grpc::lock::Lock::new(sessions.clone()))),
            election: sized!(ElectionServer::new(grpc::election::Election::new(sessions.clone()))),
            health: HealthServer::new(health.clone()),
            health_itself: health,
            reflection: reflection(),
        };
        let expiry = {
            let (lessor, node, grace) = (lessor.clone(), node.clone(), node.leader_deadline());
            raft.spawn(async move { match lessor.run(&node, grace).await {} })
        };
        let shared_access = access.clone();
        let logins = raft.spawn(async move { match access.run().await {} });
        let mut tasks = vec![expiry, logins, raft.spawn(require_leader::follow(node.clone(), hub.clone(), lost))];
        tasks.push(raft.spawn(async move { match sessions.run().await {} }));
        if let Some(exporter) = exporter {
            tasks.push(raft.spawn(async move { match exporter.run().await {} }));
        }
        if let Some(compactor) = Compactor::new(config.auto_compaction, clock.now()) {
            let (node, clock) = (node.clone(), clock.clone());
            tasks.push(raft.spawn(async move { match compactor.run(&node, &clock).await {} }));
        }
        if let Some(dir) = &config.data_dir {
            let measuring = node.clone().run_disk_usage(dir.clone(), config.wal_dir.clone());
            tasks.push(raft.spawn(async move { match measuring.await {} }));
            let path = dir.join("member/nospace");
            let marker = space_alarm::Marker::new(Arc::new(RealDisk), path, node.workplace().clone());
            let (node, memory) =
                (node.clone(), Memory::new(config.memory_limit_bytes, dir.clone(), config.wal_dir.clone()));
            tasks.push(raft.spawn(async move { match space_alarm::run(node, marker, memory).await {} }));
        }
        if !config.corrupt_check_time.is_zero() {
            let (node, interval) = (node.clone(), config.corrupt_check_time);
            tasks.push(raft.spawn(async move { match corrupt::run_periodic(&node, interval).await {} }));
        }
        if config.feature_gates.is_on("CompactHashCheck") {
            let (node, interval) = (node.clone(), config.compact_hash_check_time);
            tasks.push(raft.spawn(async move { match corrupt::run_compaction(&node, interval).await {} }));
        }
        if config.enable_ui {
            let node = node.clone();
            tasks.push(raft.spawn(async move { match probe::record(node).await {} }));
        }
        let backups = backups.map(|depot| {
            let depot = Arc::new(backup::Encrypted::new(depot, node.log().cipher().cloned()));
            let status = Arc::new(backup::Status::new(config.backup.interval));
            let (node, options, told) = (node.clone(), config.backup.clone(), status.clone());
            tasks.push(raft.spawn(async move { match backup::run(node, depot, options, told).await {} }));
            status
        });
        probe::mirror(metrics, node, hub);
        let probe = Arc::new(probe::NodeProbe::new(node.clone(), backups));
        // Messages that are not whole have the room of the others, too, which do not count there.
        let of_peers = Intake::new(unread_bytes.max(MESSAGE_BYTES_MAX * 2) / 2, intake.untaken().clone());
        let grpc = Arc::new(grpc);
        let gateway = || Arc::new(Gateway::new(grpc.clone(), message_bytes_max, intake.clone()));
        let gateway = config.enable_grpc_gateway.then(gateway);
        let client_pages = Arc::new(http::Pages::for_clients(config, probe.clone(), metrics.clone()));
        Ok(Self {
            peer: Arc::new(PeerServices::new(grpc::peer::Peer::new(node.clone(), lessor.clone()), of_peers)),
            grpc,
            client_pages: probe::ClientPages {
                pages: client_pages,
                gateway,
                private: Arc::new(PrivatePages::new(shared_access, config.clone(), load, stopwatch)),
            },
            metrics_pages: Arc::new(http::Pages::for_metrics(probe.clone(), metrics.clone())),
            probe: probe.clone(),
            peer_pages: Arc::new(http::Pages::for_peers(probe, metrics.clone())),
            serving,
            tasks: Mutex::new(tasks),
        })
    }

    /// What pages of health say.
    pub fn probe(&self) -> &probe::NodeProbe {
        &self.probe
    }

    /// What requests and answers hold of the memory, for the connections to add to.
    pub fn intake(&self) -> Intake {
        self.grpc.intake.clone()
    }

    /// Where the clients' connections count, if anybody wants to know.
    pub fn load(&self) -> Option<Arc<Load>> {
        self.client_pages.private.load.clone()
    }

    /// The gRPC services.
    pub fn services(&self) -> Arc<dyn Services> {
        self.grpc.clone()
    }

    /// The service for other members.
    pub fn peer_services(&self) -> Arc<dyn Services> {
        self.peer.clone()
    }

    /// The HTTP pages on the clients' ports, and the JSON gateway.
    pub fn client_pages(&self) -> Arc<dyn PageHandler> {
        Arc::new(self.client_pages.clone())
    }

    /// The HTTP pages on `--listen-metrics-urls`.
    pub fn metrics_pages(&self) -> Arc<dyn PageHandler> {
        Arc::new(self.metrics_pages.clone())
    }

    /// The HTTP pages on `--listen-peer-urls`.
    pub fn peer_pages(&self) -> Arc<dyn PageHandler> {
        Arc::new(self.peer_pages.clone())
    }

    /// Reports not serving from now on and ends the tasks.
    pub fn stop(&self) {
        self.serving.send_replace(false);
        for task in std::mem::take(&mut *self.tasks.lock()) {
            task.abort();
        }
    }
}

/// The longest question of another member: it has some thousand leases renewed.
const QUESTION_BYTES_MAX: usize = 1 << 20;

/// What clients may leave unread of answers, and unfinished of requests, all together.
fn unread_bytes(config: &Config) -> usize {
    match config.unread_answer_bytes {
        0 => memory_budget::UNREAD.bytes(),
        bytes => bytes,
    }
}

/// What `Maintenance.Snapshot` sends: the state, with a file of no name that goes with its last reader.
fn snapshot_source(node: &Arc<Node>) -> SnapshotSource {
    let node = node.clone();
    Arc::new(move || {
        let TemporaryFile { bytes, file, fill } = node.snapshot_file().map_err(|error| error.to_string())?;
        let fill = Box::new(move |to| fill(to).map_err(|error| error.to_string()));
        Ok(Copy { bytes, file, fill })
    })
}

impl Drop for Assembly {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Services for Grpc {
    fn call(&self, request: Request<Incoming>, from: Option<SocketAddr>) -> Answer {
        self.answer_heard(request, from)
    }
}

impl gateway::Services for Grpc {
    fn call(&self, request: Request<Body>) -> Answer {
        let from = request.extensions().get::<Caller>().and_then(|caller| caller.from);
        self.answer_heard(request, from)
    }

    fn refused(&self, call: Request<()>, refusal: &tonic::Status) {
        if let Some(audit) = &self.audit {
            audit.refused(&call, call.extensions().get::<Caller>().and_then(|caller| caller.from), refusal);
        }
    }
}

/// The body of a call, from the network or from the gateway.
trait Asking: http_body::Body<Data = Bytes, Error: Into<BoxError> + Send + Unpin> + Send + Unpin + 'static {}

impl<B> Asking for B where
    B: http_body::Body<Data = Bytes, Error: Into<BoxError> + Send + Unpin> + Send + Unpin + 'static
{
}

fn refuse(refusal: tonic::Status) -> Answer {
    Box::pin(std::future::ready(refusal.into_http()))
}

impl Grpc {
    /// Answers a call, and has it written down where there is an audit log.
    fn answer_heard<B: Asking>(&self, request: Request<B>, from: Option<SocketAddr>) -> Answer {
        match &self.audit {
            None => self.answer(request, from),
            Some(audit) => {
                let streams = STREAMS.contains(&request.uri().path());
                audit.hear(request, from, streams, |request| self.answer(request, from))
            }
        }
    }

    fn answer<B: Asking>(&self, request: Request<B>, from: Option<SocketAddr>) -> Answer {
        let head = match Head::of(&request) {
            Ok(head) => head,
            Err(refusal) => return Box::pin(std::future::ready(*refusal)),
        };
        let call = match self.begin(&request, head, from) {
            Ok(call) => call,
            Err(refusal) => return refuse(refusal),
        };
        let request = headers::without_ballast(request);
        if !head.is_gzip && request.uri().path().starts_with("/etcdserverpb.KV/") {
            return self.call_kv(request, call);
        }
        let request = self.uncompressed(request, head, call.as_ref());
        match service_name(request.uri().path()) {
            KV => serve(&self.kv, request, call),
            "etcdserverpb.Watch" => self.watch(request, call),
            "etcdserverpb.Lease" => serve(&self.lease, request, call),
            "etcdserverpb.Cluster" => serve(&self.cluster, request, call),
            "etcdserverpb.Maintenance" => serve(&self.maintenance, request, call),
            "etcdserverpb.Auth" => serve(&self.auth, request, call),
            "v3lockpb.Lock" => serve(&self.lock, request, call),
            "v3electionpb.Election" => serve(&self.election, request, call),
            "grpc.health.v1.Health" if request.uri().path() == grpc::health::LIST => {
                to_the_end(self.health_itself.clone().list(request), call)
            }
            "grpc.health.v1.Health" => serve(&self.health, request, call),
            REFLECTION => (self.reflection)(request),
            _ => Box::pin(std::future::ready(note_end(unknown(&request, false).into_http(), call))),
        }
    }

    fn call_kv<B: Asking>(&self, request: Request<B>, call: Option<Call>) -> Answer {
        let (kv, who) = (self.kv_itself.clone(), self.access.look_at(request.headers(), request.extensions()));
        match request.uri().path() {
            "/etcdserverpb.KV/Range" => self.unary(request, call, async move |asked| kv.range(&who, &asked).await),
            "/etcdserverpb.KV/Put" => self.unary(request, call, async move |asked| kv.put(&who, asked).await),
            "/etcdserverpb.KV/DeleteRange" => {
                self.unary(request, call, async move |asked| kv.delete_range(&who, asked).await)
            }
            "/etcdserverpb.KV/Txn" => self.unary(request, call, async move |asked| kv.txn(&who, asked).await),
            _ => serve(&self.kv, request.map(|body| heard(self.intake.entering(body), call.as_ref())), call),
        }
    }

    /// The request as tonic's services take it.
    fn uncompressed<B: Asking>(&self, mut request: Request<B>, head: Head, call: Option<&Call>) -> Request<Body> {
        let streams = request.extensions_mut().remove::<Streams>();
        let is_two_way = TWO_WAY.contains(&request.uri().path());
        let mut request = request.map(|body| match streams {
            Some(streams) => streams.body(body),
            // The gateway asks for what it has.
            None if is_two_way => Body::new(body),
            None => Body::new(self.intake.entering(body)),
        });
        if !head.is_gzip {
            return request.map(|body| heard(body, call));
        }
        request.headers_mut().remove(headers::GRPC_ENCODING);
        let work = Work::Inflate { bytes_max: self.message_bytes_max };
        request.map(|body| heard(Messages::new(body, work), call))
    }

    /// Answers a watch.
    fn watch(&self, request: Request<Body>, call: Option<Call>) -> Answer {
        let (service, encoder, bytes_max) = (self.watch.clone(), self.events.clone(), self.message_bytes_max);
        let answer = async move {
            let decoder = Codec::<pb::WatchResponse, pb::WatchRequest>::default().decoder();
            let request = request.map(|body| Streaming::new_request(decoder, body, None, Some(bytes_max)));
            match service.watch(tonic::Request::from_http(request)).await {
                Ok(answer) => {
                    let mut response = Response::new(Events::body(answer.into_inner(), encoder));
                    response.headers_mut().insert(CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
                    response
                }
                Err(refusal) => refusal.into_http(),
            }
        };
        to_the_end(answer, call)
    }

    /// Answers a call of the usual shape by `handle`, any other through tonic.
    fn unary<B, Q, A, F, R>(&self, request: Request<B>, call: Option<Call>, handle: F) -> Answer
    where
        B: Asking,
        Q: Message + Default + 'static,
        A: unary::Answer,
        F: FnOnce(Q) -> R + Send + 'static,
        R: Future<Output = Result<A, grpc::Error>> + Send,
    {
        let (bytes_max, mut service) = (self.message_bytes_max, self.kv.clone());
        let (parts, body) = request.into_parts();
        // It counts until the call is answered.
        let mut body = self.intake.entering(body);
        let watch = call.as_ref().map(|call| (call.stopwatch.clone(), call.started));
        let answer = async move {
            match unary::read(&mut body, bytes_max).await {
                Asked::Message(asked, request) => {
                    let answer = handle(asked).await.map_err(tonic::Status::from);
                    let stats = watch.and_then(|(watch, started)| {
                        let now = watch.clock.now();
                        watch
                            .is_noted(now.saturating_sub(started), now)
                            .then(|| Box::new(stats(request, answer.as_ref().ok())))
                    });
                    let mut response = unary::answer(answer, body.untaken());
                    if let Some(stats) = stats {
                        response.extensions_mut().insert(stats);
                    }
                    response
                }
                Asked::Other(read) => {
                    let request = Request::from_parts(parts, Body::new(read.and(body)));
                    let Ok(response) = service.call(request).await;
                    response
                }
            }
        };
        to_the_end(answer, call)
    }

    /// Counts a call to a method that is there; reflection is not counted.
    fn begin<B>(
        &self,
        request: &Request<B>,
        head: Head,
        from: Option<SocketAddr>,
    ) -> Result<Option<Call>, tonic::Status> {
        let path = request.uri().path();
        let Some(method) = self.metrics.grpc.method(path).filter(|_| request.uri().query().is_none()) else {
            let service = service_name(path);
            return if service == REFLECTION { Ok(None) } else { Err(unknown(request, SERVICES.contains(&service))) };
        };
        let admitted = self.admit(request, from);
        method.started.inc();
        let (streams, needs_leader, started) = admitted.inspect_err(|refused| method.refused(refused.code()))?;
        // The hub ends watches by itself, between two answers.
        let leader_lost = (needs_leader && streams && path != WATCH).then(|| self.leader_lost.clone());
        let (method, stopwatch) = (method.clone(), self.stopwatch.clone());
        let trace = stopwatch.traces.as_ref().and_then(|traces| traces.begin(request.headers())).map(Box::new);
        Ok(Some(Call {
            method,
            started,
            stopwatch,
            streams,
            leader_lost,
            head,
            from,
            trace,
            stats: None,
            is_over: false,
        }))
    }

    /// Whether a call may begin: whether it streams, whether it ends without a leader, and when it began.
    fn admit<B>(
        &self,
        request: &Request<B>,
        from: Option<SocketAddr>,
    ) -> Result<(bool, bool, Duration), tonic::Status> {
        let path = request.uri().path();
        if self.node.is_learner() && !LEARNERS.contains(&path) {
            return Err(grpc::Error::Learner.into());
        }
        let streams = STREAMS.contains(&path);
        let version = grpc::validate::client_api_version(request.headers()).map_err(grpc::Error::from)?;
        self.metrics.server.client_requests.count(version, streams);
        let needs_leader = grpc::validate::requires_leader(request.headers());
        if needs_leader && self.node.leadership().leader.is_none() {
            return Err(grpc::Error::from(raft::Error::NoLeader).into());
        }
        let started = self.stopwatch.clock.now();
        self.rates.take(started, from.map(|from| from.ip()), || {
            let who = self.access.look_at(request.headers(), request.extensions());
            // Whose token is no good is refused by whoever serves the call.
            self.access.identify(&who).ok().flatten().map(|caller| caller.name().into())
        })?;
        Ok((streams, needs_leader, started))
    }
}

const KV: &str = "etcdserverpb.KV";
const REFLECTION: &str = "grpc.reflection.v1.ServerReflection";
/// The services whose methods are counted.
const SERVICES: [&str; 9] = [
    KV,
    "etcdserverpb.Watch",
    "etcdserverpb.Lease",
    "etcdserverpb.Cluster",
    "etcdserverpb.Maintenance",
    "etcdserverpb.Auth",
    "v3lockpb.Lock",
    "v3electionpb.Election",
    "grpc.health.v1.Health",
];

/// However little memory there is, so many of the longest requests may be under way.
const LONG_REQUESTS_MIN: usize = 8;

/// What a member without a vote answers: its own health, copies of its data, and reads that do not ask the leader (`rpc::kv`
/// looks at those).
const LEARNERS: [&str; 6] = [
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Maintenance/Snapshot",
    "/etcdserverpb.KV/Range",
    "/grpc.health.v1.Health/Check",
    grpc::health::LIST,
    "/grpc.health.v1.Health/Watch",
];

const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// The methods that answer with a stream, whose code comes last.
const STREAMS: [&str; 6] = [
    WATCH,
    "/etcdserverpb.KV/RangeStream",
    "/etcdserverpb.Lease/LeaseKeepAlive",
    "/etcdserverpb.Maintenance/Snapshot",
    "/v3electionpb.Election/Observe",
    "/grpc.health.v1.Health/Watch",
];

/// The methods whose callers wait for each other, however long.
const WAITING: [&str; 2] = ["/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"];

/// A call being counted: as cancelled, unless it comes to another end.
struct Call {
    method: Arc<GrpcMethod>,
    stopwatch: Arc<Stopwatch>,
    started: Duration,
    streams: bool,
    /// What the answer's stream ends by, if the client needs a leader.
    leader_lost: Option<channel::Receiver<bool>>,
    head: Head,
    from: Option<SocketAddr>,
    /// Its span, if it is traced.
    trace: Option<Box<Open>>,
    /// What it was about, if that is to be logged.
    stats: Option<Box<Stats>>,
    is_over: bool,
}

impl Drop for Call {
    fn drop(&mut self) {
        if !self.is_over {
            self.end(Code::Cancelled);
        }
    }
}

impl Call {
    /// For how long the client still waits, if it has said so.
    fn patience(&self) -> Option<Duration> {
        let waited = || self.stopwatch.clock.now().saturating_sub(self.started);
        self.head.timeout.map(|timeout| timeout.saturating_sub(waited()))
    }

    fn end(&mut self, code: Code) {
        self.is_over = true;
        let now = self.stopwatch.clock.now();
        let took = now.saturating_sub(self.started);
        self.method.handled(code, took);
        if let (Some(trace), Some(traces)) = (self.trace.take(), &self.stopwatch.traces) {
            traces.end(*trace, &self.method.path, code, took);
        }
        if !self.streams && self.stopwatch.is_noted(took, now) && !WAITING.contains(&&*self.method.path) {
            let (method, from, stats) = (&*self.method.path, self.from, self.stats.as_deref());
            self.stopwatch.note(&Ended { method, from, code, took, stats }, now);
        }
    }
}

/// A request's body for tonic's services; a stream's messages are counted as they come.
fn heard<B>(body: B, call: Option<&Call>) -> Body
where
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    match call.filter(|call| call.streams) {
        Some(call) => message_count::received(body, call.method.clone()),
        None => Body::new(body),
    }
}

fn serve<S, B>(service: &S, request: Request<B>, call: Option<Call>) -> Answer
where
    S: Service<Request<B>, Response = Response<Body>, Error = Infallible> + Clone,
    S::Future: Send + 'static,
{
    let answer = service.clone().call(request).map(|answer| {
        let Ok(response) = answer;
        response
    });
    to_the_end(answer, call)
}

/// The answer, counted, unless the client stops waiting before: then the work for it is dropped.
fn to_the_end(answer: impl Future<Output = Response<Body>> + Send + 'static, call: Option<Call>) -> Answer {
    // One future around another by `async` would hold it twice, and move it each time.
    let Some(patience) = call.as_ref().and_then(Call::patience) else {
        return Box::pin(answer.map(|response| note_end(response, call)));
    };
    let answer = tokio::time::timeout(patience, Box::pin(answer));
    Box::pin(answer.map(|answer| {
        // The timer is coarse; clients may be quicker.
        let response = match answer {
            Ok(response) if call.as_ref().and_then(Call::patience) > Some(Duration::ZERO) => response,
            Ok(_) | Err(_) => headers::deadline_exceeded().into_http(),
        };
        note_end(response, call)
    }))
}

/// What the log says of a call besides its time.
fn stats(request: Bytes, answer: Option<&impl unary::Answer>) -> Stats {
    let (requests, answers) = answer.map_or((0, 0), unary::Answer::counts);
    Stats { request, requests, answers, answer_bytes: answer.map_or(0, Message::encoded_len) }
}

/// Counts the end of a unary call, or has that of a stream counted when it comes.
fn note_end(mut response: Response<Body>, call: Option<Call>) -> Response<Body> {
    let is_plain = response.headers().len() <= 1;
    if !is_plain {
        grpc::limits::request_size::reword_head(response.headers_mut());
        grpc::limits::txn_depth::reword_head(response.headers_mut());
    }
    let Some(mut call) = call else { return response };
    call.stats = response.extensions_mut().remove::<Box<Stats>>();
    // Of most answers the head says no more than what they consist of.
    let code = if is_plain { None } else { response.headers().get(GRPC_STATUS) };
    let code = code.map(|code| Code::from_bytes(code.as_bytes()));
    if call.head.is_gzip && code.is_none() {
        response.headers_mut().insert(headers::GRPC_ENCODING, HeaderValue::from_static("gzip"));
        response = response.map(|body| Body::new(Messages::new(body, Work::Deflate)));
    }
    if call.streams && code.is_none() {
        let ending = ending(&mut call);
        return response.map(|body| Body::new(Counted { body, call: Some(call), sent: Tally::default(), ending }));
    }
    // A unary answer has its code in the head when it is a refusal; else it is well.
    call.end(code.unwrap_or(Code::Ok));
    response
}

fn reflection() -> Box<dyn Fn(Request<Body>) -> Answer + Send + Sync> {
    let service = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(crate::proto::DESCRIPTORS)
        .build_v1()
        .expect("they were encoded by prost");
    Box::new(move |request| serve(&service, request, None))
}

fn code(headers: &HeaderMap) -> Code {
    headers.get(GRPC_STATUS).map_or(Code::Unknown, |code| Code::from_bytes(code.as_bytes()))
}

/// Comes when a stream is to end before its service ends it, and says why.
type Ending = Pin<Box<dyn Future<Output = tonic::Status> + Send>>;

/// What ends the stream of this call, if anything does.
fn ending(call: &mut Call) -> Option<Ending> {
    let (leader_lost, patience) = (call.leader_lost.take(), call.patience());
    if leader_lost.is_none() && patience.is_none() {
        return None;
    }
    Some(Box::pin(async move {
        tokio::select! {
            () = until_lost(leader_lost) => grpc::Error::from(raft::Error::NoLeader).into(),
            () = sleep(patience) => headers::deadline_exceeded(),
        }
    }))
}

/// Returns when there has been no leader for too long.
async fn until_lost(leader_lost: Option<channel::Receiver<bool>>) {
    if let Some(mut leader_lost) = leader_lost
        && leader_lost.wait_for(|&lost| lost).await.is_ok()
    {
        return;
    }
    // Nobody asked, or the member stops, which ends streams in other words.
    std::future::pending().await
}

async fn sleep(patience: Option<Duration>) {
    match patience {
        Some(patience) => tokio::time::sleep(patience).await,
        None => std::future::pending().await,
    }
}

/// The body of an answer; counts its messages and its end, by the trailers' code or as cancelled when the client went away, and
/// ends it itself when its time has come.
struct Counted {
    body: Body,
    call: Option<Call>,
    sent: Tally,
    ending: Option<Ending>,
}

impl Counted {
    fn end(&mut self, trailers: &HeaderMap) {
        if let Some(mut call) = self.call.take() {
            call.end(code(trailers));
        }
    }
}

impl http_body::Body for Counted {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, tonic::Status>>> {
        if let Some(ending) = &mut self.ending
            && let Poll::Ready(status) = ending.as_mut().poll(cx)
        {
            (self.ending, self.body) = (None, Body::empty());
            let trailers = trailers(&status);
            self.end(&trailers);
            return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
        }
        let frame = std::task::ready!(Pin::new(&mut self.body).poll_frame(cx));
        let Some(Ok(passing)) = &frame else { return Poll::Ready(frame) };
        if let Some(trailers) = passing.trailers_ref() {
            self.end(trailers);
            self.ending = None;
        } else if let (Some(data), Self { call: Some(call), sent, .. }) = (passing.data_ref(), &mut *self) {
            call.method.sent.inc_by(sent.count(data));
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> http_body::SizeHint {
        self.body.size_hint()
    }
}
