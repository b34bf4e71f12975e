//! Assembles a member's API: builds the gRPC services and HTTP handlers for a node and starts their
//! background tasks. The server creates one [`Services`] and hands its handlers to the listeners.
//!
//! A client call passes through, in order: the audit log, header validation, admission (learner,
//! `hasleader` and rate limits), decompression and its service. A `Call` follows it to the end to
//! enforce its deadline and record metrics.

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

use super::admin_endpoints::AdminEndpoints;
use super::middleware::audit::Audit;
use super::middleware::bidi;
use super::middleware::gzip::{Direction, GzipBody};
use super::middleware::headers::{self, GrpcHeaders};
use super::middleware::message_count::{self, MessageCounter, PeerBody};
use super::middleware::rate_limit::RateLimiter;
use super::middleware::require_leader;
use super::middleware::slow_log::{FinishedCall, RequestStats, SlowLog};
use super::middleware::slowest::SlowestCalls;
use super::middleware::traces::{SpanContext, Tracer};
use super::middleware::unary::{self, UnaryRequest};
use super::middleware::watch_body::{self, WatchBody, trailers};
use super::probe;
use super::router::{GrpcHandler, HttpHandler, ResponseFuture, service_name, unknown_method};
use crate::api::gateway::{self, Gateway};
use crate::api::grpc::authn::Authenticator;
use crate::api::grpc::authn::token::Tokens;
use crate::api::grpc::concurrency::ConnectionHandle;
use crate::api::grpc::limits::request_budget::RequestBudget;
use crate::api::grpc::limits::request_size::GRPC_STATUS;
use crate::api::grpc::limits::response_budget::ResponseBudget;
use crate::api::grpc::maintenance::snapshot::{SnapshotExport, SnapshotSource};
use crate::api::grpc::peer::{LazyMessage, PeerAuthFlag};
use crate::api::grpc::{self, Limits};
use crate::api::http;
use crate::backup;
use crate::backup::store::BackupStore;
use crate::base::memory_budget;
use crate::config::Config;
use crate::lease::Lessor;
use crate::maintenance::compactor::Compactor;
use crate::maintenance::corrupt;
use crate::maintenance::space_alarm;
use crate::maintenance::space_alarm::memory::MemoryGuard;
use crate::metrics::{GrpcMethod, Metrics};
use crate::net::conn_stats::ConnStats;
use crate::net::recv_backlog::{BIDI_METHODS, StreamSet};
use crate::persist::snapshot::ClientSnapshot;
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

/// A member's request handlers and the background tasks that belong to them.
pub struct Services {
    grpc: Arc<ClientServices>,
    peer: Arc<PeerServices>,
    client_http: probe::ClientHandler,
    probe: Arc<probe::NodeProbe>,
    metrics_http: Arc<http::HttpEndpoints>,
    peer_http: Arc<http::HttpEndpoints>,
    serving: channel::Sender<bool>,
    // Drained by `stop`.
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

/// The gRPC handler of the peer listeners.
struct PeerServices {
    peer: peer_server::PeerServer<grpc::peer::PeerService>,
    /// The service without tonic's wrapper, for the RPCs on the path of nearly every client read
    /// and write.
    direct: grpc::peer::PeerService,
    /// Limits partial messages, which unauthenticated hosts can send too.
    request_budget: RequestBudget,
}

/// Size limit for peer messages without log entries. The largest are snapshot chunks and batches of
/// lease renewals.
const PEER_CONTROL_BYTES_MAX: usize = 512 << 10;

impl GrpcHandler for PeerServices {
    fn call(&self, mut request: Request<Incoming>, _: Option<SocketAddr>) -> ResponseFuture {
        match request.extensions_mut().remove::<PeerAuthFlag>() {
            None => self.dispatch(request),
            // The connection is not authenticated yet.
            Some(auth_flag) => {
                Self::new(self.direct.with_auth_flag(auth_flag), self.request_budget.clone()).dispatch(request)
            }
        }
    }
}

impl PeerServices {
    fn new(direct: grpc::peer::PeerService, request_budget: RequestBudget) -> Self {
        let peer = peer_server::PeerServer::new(direct.clone())
            .max_decoding_message_size(PEER_CONTROL_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        Self { peer, direct, request_budget }
    }

    fn dispatch(&self, request: Request<Incoming>) -> ResponseFuture {
        let peer = self.direct.clone();
        let request = request.map(|body| PeerBody::new(body, self.request_budget.clone()));
        let (entries_bytes_max, control_bytes_max) = (MESSAGE_BYTES_MAX, PEER_CONTROL_BYTES_MAX);
        match request.uri().path() {
            "/kelson_peer.Peer/Append" => serve_appends(peer, request),
            "/kelson_peer.Peer/Talk" => serve_multiplexed(&peer, request),
            "/kelson_peer.Peer/Propose" => {
                self.unary(request, entries_bytes_max, async move |message| peer.serve_proposal(message).await)
            }
            "/kelson_peer.Peer/ReadIndex" => {
                self.unary(request, control_bytes_max, async move |message| peer.read_index(message).await)
            }
            "/kelson_peer.Peer/Confirm" => {
                self.unary(request, control_bytes_max, async move |message| peer.confirm(message).await)
            }
            "/kelson_peer.Peer/Renew" => {
                self.unary(request, control_bytes_max, async move |message| peer.renew(message).await)
            }
            path if service_name(path) == "kelson_peer.Peer" => serve(&self.peer, request, None),
            _ => reject(unknown_method(&request, false)),
        }
    }

    /// Serves a unary peer call on the fast path, falling back to tonic.
    fn unary<Q, A, R>(
        &self,
        request: Request<PeerBody<Incoming>>,
        bytes_max: usize,
        handle: impl FnOnce(tonic::Request<Q>) -> R + Send + 'static,
    ) -> ResponseFuture
    where
        Q: Message + Default + 'static,
        A: unary::UnaryResponse,
        R: Future<Output = Result<tonic::Response<A>, tonic::Status>> + Send,
    {
        let mut service = self.peer.clone();
        let (parts, mut body) = request.into_parts();
        Box::pin(async move {
            match unary::read(&mut body, bytes_max).await {
                UnaryRequest::Message(message, _) => {
                    let result = handle(tonic::Request::new(message)).await;
                    unary::respond(result.map(tonic::Response::into_inner), body.response_budget())
                }
                UnaryRequest::Fallback(buffered) => {
                    let request = Request::from_parts(parts, Body::new(buffered.chain(body)));
                    let Ok(response) = service.call(request).await;
                    response
                }
            }
        })
    }
}

/// Serves an AppendEntries stream.
fn serve_appends(peer: grpc::peer::PeerService, request: Request<PeerBody<Incoming>>) -> ResponseFuture {
    let requests = bidi::RequestStream::<LazyMessage, _>::new(request.into_body(), MESSAGE_BYTES_MAX);
    Box::pin(async move {
        match peer.serve_appends(requests).await {
            Ok(responses) => bidi::streaming_response(responses),
            Err(rejection) => rejection.into_http(),
        }
    })
}

/// Serves a peer's multiplexed request stream.
fn serve_multiplexed(peer: &grpc::peer::PeerService, request: Request<PeerBody<Incoming>>) -> ResponseFuture {
    let requests = bidi::RequestStream::<Question, _>::new(request.into_body(), MUX_REQUEST_BYTES_MAX);
    Box::pin(std::future::ready(bidi::streaming_response(peer.serve_multiplexed(requests))))
}

struct ClientServices {
    node: Arc<Node>,
    metrics: Arc<Metrics>,
    slow_log: Arc<SlowLog>,
    rate_limiter: RateLimiter,
    /// True once the member has had no leader for long enough to end `hasleader` streams.
    leader_lost: channel::Receiver<bool>,
    kv: pb::kv_server::KvServer<grpc::kv::Kv>,
    /// The KV service without tonic's wrapper, for the unary fast path.
    kv_direct: Arc<grpc::kv::Kv>,
    message_bytes_max: usize,
    request_budget: RequestBudget,
    watch: grpc::watch::WatchService,
    watch_encoder: Arc<watch_body::WatchEncoder>,
    lease: pb::lease_server::LeaseServer<grpc::lease::Lease>,
    cluster: pb::cluster_server::ClusterServer<grpc::cluster::Cluster>,
    maintenance: pb::maintenance_server::MaintenanceServer<grpc::maintenance::Maintenance>,
    auth: pb::auth_server::AuthServer<grpc::auth::Auth>,
    access: Arc<Authenticator>,
    audit: Option<Arc<Audit>>,
    lock: LockServer<grpc::lock::Lock>,
    election: ElectionServer<grpc::election::Election>,
    health: HealthServer<grpc::health::Health>,
    /// Serves `List`, which the generated health service lacks.
    health_direct: grpc::health::Health,
    reflection: Box<dyn Fn(Request<Body>) -> ResponseFuture + Send + Sync>,
}

impl Services {
    /// Builds the services for a running node and spawns their tasks on the `raft` runtime. Starts
    /// the backup uploader if `backups` is set.
    ///
    /// # Errors
    /// Fails if the audit log cannot be opened.
    pub fn new(
        config: &Arc<Config>,
        tokens: Tokens,
        backups: Option<Arc<dyn BackupStore>>,
        node: &Arc<Node>,
        hub: &Arc<Hub>,
        lessor: &Arc<Lessor>,
        raft: &Handle,
    ) -> io::Result<Self> {
        let Meter { metrics, clock, .. } = node.meter();
        let limits = Limits::from(&**config);
        let message_bytes_max = limits.message_bytes_max();
        let quota = Arc::new(grpc::limits::quota::Quota::new(node.clone(), limits.quota_bytes));
        let (serving, serving_rx) = channel::channel(true);
        let (leader_lost_tx, leader_lost) = channel::channel(false);
        let budget_bytes = client_buffer_bytes(config);
        let response_budget = ResponseBudget::new(budget_bytes);
        let request_budget = RequestBudget::new(
            budget_bytes.max(message_bytes_max.saturating_mul(LARGE_REQUESTS_MIN)),
            response_budget.clone(),
        );
        let access = Arc::new(Authenticator::new(node.clone(), tokens, config));
        let kv = Arc::new(grpc::kv::Kv::new(access.clone(), quota.clone(), limits, response_budget));
        let lease =
            grpc::lease::Lease::new(access.clone(), lessor.clone(), quota).with_shutdown_signal(serving_rx.clone());
        let sessions = grpc::concurrency::Sessions::new(kv.clone(), lease.clone(), hub.clone());
        let maintenance = grpc::maintenance::Maintenance::new(access.clone(), limits, snapshot_source(node));
        let auth = grpc::auth::Auth::new(access.clone(), config.bcrypt_cost, limits);
        let health = grpc::health::Health::new(serving_rx);
        macro_rules! sized {
            ($server:expr) => {
                $server.max_decoding_message_size(message_bytes_max).max_encoding_message_size(usize::MAX)
            };
        }
        let mut slow_log = SlowLog::new(clock.clone(), config.warning_unary_request_duration);
        let exporter = config.distributed_tracing.is_on.then(|| {
            let (traces, exporter) = Tracer::new(&config.distributed_tracing, clock.clone());
            slow_log.traces = Some(traces);
            exporter
        });
        slow_log.slowest = config.enable_ui.then(SlowestCalls::default);
        let slow_log = Arc::new(slow_log);
        let load = config.enable_ui.then(|| Arc::new(ConnStats::new(clock.clone())));
        let grpc = ClientServices {
            node: node.clone(),
            metrics: metrics.clone(),
            slow_log: slow_log.clone(),
            rate_limiter: RateLimiter::new(config.rate_limits),
            leader_lost,
            kv: sized!(pb::kv_server::KvServer::from_arc(kv.clone())),
            kv_direct: kv,
            message_bytes_max,
            request_budget: request_budget.clone(),
            watch: grpc::watch::WatchService::new(hub.clone(), Some(access.clone())),
            watch_encoder: Arc::default(),
            lease: sized!(pb::lease_server::LeaseServer::new(lease)),
            cluster: sized!(pb::cluster_server::ClusterServer::new(grpc::cluster::Cluster::new(access.clone()))),
            maintenance: sized!(pb::maintenance_server::MaintenanceServer::new(maintenance)),
            auth: sized!(pb::auth_server::AuthServer::new(auth)),
            access: access.clone(),
            audit: Audit::open(&config.audit_log, message_bytes_max, access.clone(), clock)?,
            lock: sized!(LockServer::new(grpc::lock::Lock::new(sessions.clone()))),
            election: sized!(ElectionServer::new(grpc::election::Election::new(sessions.clone()))),
            health: HealthServer::new(health.clone()),
            health_direct: health,
            reflection: reflection(),
        };
        let expiry = {
            let (lessor, node, grace) = (lessor.clone(), node.clone(), node.election_timeout());
            raft.spawn(async move { match lessor.run(&node, grace).await {} })
        };
        let shared_access = access.clone();
        let logins = raft.spawn(async move { match access.run().await {} });
        let mut tasks =
            vec![expiry, logins, raft.spawn(require_leader::monitor_leader(node.clone(), hub.clone(), leader_lost_tx))];
        tasks.push(raft.spawn(async move { match sessions.run().await {} }));
        if let Some(exporter) = exporter {
            tasks.push(raft.spawn(async move { match exporter.run().await {} }));
        }
        if let Some(compactor) = Compactor::new(config.auto_compaction, clock.now()) {
            let (node, clock) = (node.clone(), clock.clone());
            tasks.push(raft.spawn(async move { match compactor.run(&node, &clock).await {} }));
        }
        if let Some(dir) = &config.data_dir {
            let disk_usage = node.clone().run_disk_usage(dir.clone(), config.wal_dir.clone());
            tasks.push(raft.spawn(async move { match disk_usage.await {} }));
            let path = dir.join("member/nospace");
            let marker = space_alarm::AlarmMarker::new(Arc::new(RealDisk), path, node.write_gate().clone());
            let (node, memory) =
                (node.clone(), MemoryGuard::new(config.memory_limit_bytes, dir.clone(), config.wal_dir.clone()));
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
            tasks.push(raft.spawn(async move { match probe::record_history(node).await {} }));
        }
        let backups = backups.map(|backup_store| {
            let backup_store = Arc::new(backup::EncryptedStore::new(backup_store, node.wal().cipher().cloned()));
            let status = Arc::new(backup::BackupStatus::new(config.backup.interval));
            let (node, options, task_status) = (node.clone(), config.backup.clone(), status.clone());
            tasks.push(raft.spawn(async move { match backup::run(node, backup_store, options, task_status).await {} }));
            status
        });
        probe::register_gauges(metrics, node, hub);
        let probe = Arc::new(probe::NodeProbe::new(node.clone(), backups));
        // Halved because peers are charged only for partial messages, which also get the unused
        // share of complete ones.
        let peer_budget =
            RequestBudget::new(budget_bytes.max(MESSAGE_BYTES_MAX * 2) / 2, request_budget.response_budget().clone());
        let grpc = Arc::new(grpc);
        let gateway = || Arc::new(Gateway::new(grpc.clone(), message_bytes_max, request_budget.clone()));
        let gateway = config.enable_grpc_gateway.then(gateway);
        let client_http = Arc::new(http::HttpEndpoints::for_clients(config, probe.clone(), metrics.clone()));
        Ok(Self {
            peer: Arc::new(PeerServices::new(grpc::peer::PeerService::new(node.clone(), lessor.clone()), peer_budget)),
            grpc,
            client_http: probe::ClientHandler {
                endpoints: client_http,
                gateway,
                admin: Arc::new(AdminEndpoints::new(shared_access, config.clone(), load, slow_log)),
            },
            metrics_http: Arc::new(http::HttpEndpoints::for_metrics(probe.clone(), metrics.clone())),
            probe: probe.clone(),
            peer_http: Arc::new(http::HttpEndpoints::for_peers(probe, metrics.clone())),
            serving,
            tasks: Mutex::new(tasks),
        })
    }

    /// Returns the probe behind the health endpoints.
    pub fn probe(&self) -> &probe::NodeProbe {
        &self.probe
    }

    /// Returns the memory budget that client connections charge.
    pub fn request_budget(&self) -> RequestBudget {
        self.grpc.request_budget.clone()
    }

    /// Returns the per-connection statistics, if the status page is enabled.
    pub fn conn_stats(&self) -> Option<Arc<ConnStats>> {
        self.client_http.admin.conn_stats.clone()
    }

    /// Returns the gRPC handler for client listeners.
    pub fn client_grpc(&self) -> Arc<dyn GrpcHandler> {
        self.grpc.clone()
    }

    /// Returns the gRPC handler for peer listeners.
    pub fn peer_grpc(&self) -> Arc<dyn GrpcHandler> {
        self.peer.clone()
    }

    /// Returns the HTTP handler for client listeners, including the JSON gateway.
    pub fn client_http(&self) -> Arc<dyn HttpHandler> {
        Arc::new(self.client_http.clone())
    }

    /// Returns the HTTP handler for `--listen-metrics-urls`.
    pub fn metrics_http(&self) -> Arc<dyn HttpHandler> {
        Arc::new(self.metrics_http.clone())
    }

    /// Returns the HTTP handler for `--listen-peer-urls`.
    pub fn peer_http(&self) -> Arc<dyn HttpHandler> {
        Arc::new(self.peer_http.clone())
    }

    /// Marks the member as not serving and aborts the background tasks.
    pub fn stop(&self) {
        self.serving.send_replace(false);
        for task in std::mem::take(&mut *self.tasks.lock()) {
            task.abort();
        }
    }
}

/// Size limit for a multiplexed peer request; enough to renew thousands of leases.
const MUX_REQUEST_BYTES_MAX: usize = 1 << 20;

/// Returns the memory limit for unread responses, which also applies to partial requests.
fn client_buffer_bytes(config: &Config) -> usize {
    match config.unread_answer_bytes {
        0 => memory_budget::UNREAD_RESPONSES.bytes(),
        bytes => bytes,
    }
}

/// Returns the source for `Maintenance.Snapshot`. Its spill file is unlinked, and freed when the
/// last reader drops it.
fn snapshot_source(node: &Arc<Node>) -> SnapshotSource {
    let node = node.clone();
    Arc::new(move || {
        let ClientSnapshot { bytes, file, produce: fill } = node.snapshot_file().map_err(|error| error.to_string())?;
        let fill = Box::new(move |to| fill(to).map_err(|error| error.to_string()));
        Ok(SnapshotExport { bytes, file, fill })
    })
}

impl Drop for Services {
    fn drop(&mut self) {
        self.stop();
    }
}

impl GrpcHandler for ClientServices {
    fn call(&self, request: Request<Incoming>, remote_addr: Option<SocketAddr>) -> ResponseFuture {
        self.dispatch_audited(request, remote_addr)
    }
}

impl gateway::GrpcHandler for ClientServices {
    fn call(&self, request: Request<Body>) -> ResponseFuture {
        let remote_addr = request.extensions().get::<ConnectionHandle>().and_then(|connection| connection.remote_addr);
        self.dispatch_audited(request, remote_addr)
    }

    fn record_rejection(&self, call: Request<()>, rejection: &tonic::Status) {
        if let Some(audit) = &self.audit {
            audit.record_rejection(
                &call,
                call.extensions().get::<ConnectionHandle>().and_then(|connection| connection.remote_addr),
                rejection,
            );
        }
    }
}

/// A request body, from a connection or from the JSON gateway.
trait RequestBody: http_body::Body<Data = Bytes, Error: Into<BoxError> + Send + Unpin> + Send + Unpin + 'static {}

impl<B> RequestBody for B where
    B: http_body::Body<Data = Bytes, Error: Into<BoxError> + Send + Unpin> + Send + Unpin + 'static
{
}

fn reject(rejection: tonic::Status) -> ResponseFuture {
    Box::pin(std::future::ready(rejection.into_http()))
}

impl ClientServices {
    /// Dispatches a call, through the audit log if it is enabled.
    fn dispatch_audited<B: RequestBody>(&self, request: Request<B>, remote_addr: Option<SocketAddr>) -> ResponseFuture {
        match &self.audit {
            None => self.dispatch(request, remote_addr),
            Some(audit) => {
                let is_streaming = STREAMING_METHODS.contains(&request.uri().path());
                audit.observe(request, remote_addr, is_streaming, |request| self.dispatch(request, remote_addr))
            }
        }
    }

    fn dispatch<B: RequestBody>(&self, request: Request<B>, remote_addr: Option<SocketAddr>) -> ResponseFuture {
        let grpc_headers = match GrpcHeaders::parse(&request) {
            Ok(grpc_headers) => grpc_headers,
            Err(rejection) => return Box::pin(std::future::ready(*rejection)),
        };
        let call = match self.begin_call(&request, grpc_headers, remote_addr) {
            Ok(call) => call,
            Err(rejection) => return reject(rejection),
        };
        let request = headers::strip_unused(request);
        if !grpc_headers.is_gzip && request.uri().path().starts_with("/etcdserverpb.KV/") {
            return self.dispatch_kv(request, call);
        }
        let request = self.prepare_request(request, grpc_headers, call.as_ref());
        match service_name(request.uri().path()) {
            KV => serve(&self.kv, request, call),
            "etcdserverpb.Watch" => self.serve_watch(request, call),
            "etcdserverpb.Lease" => serve(&self.lease, request, call),
            "etcdserverpb.Cluster" => serve(&self.cluster, request, call),
            "etcdserverpb.Maintenance" => serve(&self.maintenance, request, call),
            "etcdserverpb.Auth" => serve(&self.auth, request, call),
            "v3lockpb.Lock" => serve(&self.lock, request, call),
            "v3electionpb.Election" => serve(&self.election, request, call),
            "grpc.health.v1.Health" if request.uri().path() == grpc::health::LIST_PATH => {
                with_deadline(self.health_direct.clone().list(request), call)
            }
            "grpc.health.v1.Health" => serve(&self.health, request, call),
            REFLECTION => (self.reflection)(request),
            _ => Box::pin(std::future::ready(finish_response(unknown_method(&request, false).into_http(), call))),
        }
    }

    fn dispatch_kv<B: RequestBody>(&self, request: Request<B>, call: Option<Call>) -> ResponseFuture {
        let (kv, credentials) =
            (self.kv_direct.clone(), self.access.credentials_if_enabled(request.headers(), request.extensions()));
        match request.uri().path() {
            "/etcdserverpb.KV/Range" => {
                self.unary(request, call, async move |message| kv.range(&credentials, &message).await)
            }
            "/etcdserverpb.KV/Put" => {
                self.unary(request, call, async move |message| kv.put(&credentials, message).await)
            }
            "/etcdserverpb.KV/DeleteRange" => {
                self.unary(request, call, async move |message| kv.delete_range(&credentials, message).await)
            }
            "/etcdserverpb.KV/Txn" => {
                self.unary(request, call, async move |message| kv.txn(&credentials, message).await)
            }
            _ => {
                serve(&self.kv, request.map(|body| counted_body(self.request_budget.track(body), call.as_ref())), call)
            }
        }
    }

    /// Wraps a request's body with memory accounting, decompression and message counting, for
    /// tonic's services.
    fn prepare_request<B: RequestBody>(
        &self,
        mut request: Request<B>,
        grpc_headers: GrpcHeaders,
        call: Option<&Call>,
    ) -> Request<Body> {
        let bidi_streams = request.extensions_mut().remove::<StreamSet>();
        let is_bidi = BIDI_METHODS.contains(&request.uri().path());
        let mut request = request.map(|body| match bidi_streams {
            Some(bidi_streams) => bidi_streams.track(body),
            // The gateway accounts for its own streams.
            None if is_bidi => Body::new(body),
            None => Body::new(self.request_budget.track(body)),
        });
        if !grpc_headers.is_gzip {
            return request.map(|body| counted_body(body, call));
        }
        request.headers_mut().remove(headers::GRPC_ENCODING);
        let direction = Direction::Inflate { bytes_max: self.message_bytes_max };
        request.map(|body| counted_body(GzipBody::new(body, direction), call))
    }

    /// Serves a Watch stream, using the shared response encoder.
    fn serve_watch(&self, request: Request<Body>, call: Option<Call>) -> ResponseFuture {
        let (service, encoder, bytes_max) = (self.watch.clone(), self.watch_encoder.clone(), self.message_bytes_max);
        let future = async move {
            let decoder = Codec::<pb::WatchResponse, pb::WatchRequest>::default().decoder();
            let request = request.map(|body| Streaming::new_request(decoder, body, None, Some(bytes_max)));
            match service.watch(tonic::Request::from_http(request)).await {
                Ok(stream) => {
                    let mut response = Response::new(WatchBody::body(stream.into_inner(), encoder));
                    response.headers_mut().insert(CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
                    response
                }
                Err(rejection) => rejection.into_http(),
            }
        };
        with_deadline(future, call)
    }

    /// Serves a unary KV call with `handle` on the fast path, falling back to tonic.
    fn unary<B, Q, A, F, R>(&self, request: Request<B>, call: Option<Call>, handle: F) -> ResponseFuture
    where
        B: RequestBody,
        Q: Message + Default + 'static,
        A: unary::UnaryResponse,
        F: FnOnce(Q) -> R + Send + 'static,
        R: Future<Output = Result<A, grpc::Error>> + Send,
    {
        let (bytes_max, mut service) = (self.message_bytes_max, self.kv.clone());
        let (parts, body) = request.into_parts();
        // The request stays charged until the response is ready.
        let mut body = self.request_budget.track(body);
        let timing = call.as_ref().map(|call| (call.slow_log.clone(), call.started));
        let future = async move {
            match unary::read(&mut body, bytes_max).await {
                UnaryRequest::Message(message, encoded) => {
                    let result = handle(message).await.map_err(tonic::Status::from);
                    let stats = timing.and_then(|(slow_log, started)| {
                        let now = slow_log.clock.now();
                        slow_log
                            .needs_stats(now.saturating_sub(started), now)
                            .then(|| Box::new(request_stats(encoded, result.as_ref().ok())))
                    });
                    let mut response = unary::respond(result, body.response_budget());
                    if let Some(stats) = stats {
                        response.extensions_mut().insert(stats);
                    }
                    response
                }
                UnaryRequest::Fallback(buffered) => {
                    let request = Request::from_parts(parts, Body::new(buffered.chain(body)));
                    let Ok(response) = service.call(request).await;
                    response
                }
            }
        };
        with_deadline(future, call)
    }

    /// Admits a call and starts tracking it. Returns `None` for reflection, which has no metrics.
    fn begin_call<B>(
        &self,
        request: &Request<B>,
        grpc_headers: GrpcHeaders,
        remote_addr: Option<SocketAddr>,
    ) -> Result<Option<Call>, tonic::Status> {
        let path = request.uri().path();
        let Some(method) = self.metrics.grpc.method(path).filter(|_| request.uri().query().is_none()) else {
            let service = service_name(path);
            return if service == REFLECTION {
                Ok(None)
            } else {
                Err(unknown_method(request, SERVICES.contains(&service)))
            };
        };
        let admitted = self.admit(request, remote_addr);
        method.started.inc();
        let (is_streaming, needs_leader, started) =
            admitted.inspect_err(|rejection| method.record_rejected(rejection.code()))?;
        // The hub ends watch streams itself, on a response boundary.
        let leader_lost = (needs_leader && is_streaming && path != WATCH).then(|| self.leader_lost.clone());
        let (method, slow_log) = (method.clone(), self.slow_log.clone());
        let trace = slow_log.traces.as_ref().and_then(|traces| traces.begin(request.headers())).map(Box::new);
        Ok(Some(Call {
            method,
            started,
            slow_log,
            is_streaming,
            leader_lost,
            grpc_headers,
            remote_addr,
            trace,
            stats: None,
            is_finished: false,
        }))
    }

    /// Runs the admission checks. Returns `(is_streaming, needs_leader, started)`.
    fn admit<B>(
        &self,
        request: &Request<B>,
        remote_addr: Option<SocketAddr>,
    ) -> Result<(bool, bool, Duration), tonic::Status> {
        let path = request.uri().path();
        if self.node.is_learner() && !LEARNER_METHODS.contains(&path) {
            return Err(grpc::Error::Learner.into());
        }
        let is_streaming = STREAMING_METHODS.contains(&path);
        let version = grpc::validate::client_api_version(request.headers()).map_err(grpc::Error::from)?;
        self.metrics.server.client_requests.count(version, is_streaming);
        let needs_leader = grpc::validate::requires_leader(request.headers());
        if needs_leader && self.node.leadership().leader.is_none() {
            return Err(grpc::Error::from(raft::Error::NoLeader).into());
        }
        let started = self.slow_log.clock.now();
        self.rate_limiter.admit(started, remote_addr.map(|remote_addr| remote_addr.ip()), || {
            let credentials = self.access.credentials_if_enabled(request.headers(), request.extensions());
            // An invalid token is rejected later, by the service.
            self.access.identify(&credentials).ok().flatten().map(|user| user.name().into())
        })?;
        Ok((is_streaming, needs_leader, started))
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

/// The request budget always fits at least this many requests of the maximum size.
const LARGE_REQUESTS_MIN: usize = 8;

/// Methods that a learner serves. The KV service further restricts `Range` to serializable reads.
const LEARNER_METHODS: [&str; 6] = [
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Maintenance/Snapshot",
    "/etcdserverpb.KV/Range",
    "/grpc.health.v1.Health/Check",
    grpc::health::LIST_PATH,
    "/grpc.health.v1.Health/Watch",
];

const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// Methods with a streaming response, whose status arrives in the trailers.
const STREAMING_METHODS: [&str; 6] = [
    WATCH,
    "/etcdserverpb.KV/RangeStream",
    "/etcdserverpb.Lease/LeaseKeepAlive",
    "/etcdserverpb.Maintenance/Snapshot",
    "/v3electionpb.Election/Observe",
    "/grpc.health.v1.Health/Watch",
];

/// Methods that wait for other clients by design, and so are excluded from the slow log.
const BLOCKING_METHODS: [&str; 2] = ["/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"];

/// Tracks a call in flight. A call that is dropped before it finishes is recorded as cancelled.
struct Call {
    method: Arc<GrpcMethod>,
    slow_log: Arc<SlowLog>,
    started: Duration,
    is_streaming: bool,
    /// Set for a stream that must end when the leader is lost.
    leader_lost: Option<channel::Receiver<bool>>,
    grpc_headers: GrpcHeaders,
    remote_addr: Option<SocketAddr>,
    /// Set if the call is sampled for tracing.
    trace: Option<Box<SpanContext>>,
    /// Set if the slow log needs the request's details.
    stats: Option<Box<RequestStats>>,
    is_finished: bool,
}

impl Drop for Call {
    fn drop(&mut self) {
        if !self.is_finished {
            self.finish(Code::Cancelled);
        }
    }
}

impl Call {
    /// Returns the time until the client's deadline, if it set one.
    fn time_left(&self) -> Option<Duration> {
        let waited = || self.slow_log.clock.now().saturating_sub(self.started);
        self.grpc_headers.timeout.map(|timeout| timeout.saturating_sub(waited()))
    }

    fn finish(&mut self, code: Code) {
        self.is_finished = true;
        let now = self.slow_log.clock.now();
        let elapsed = now.saturating_sub(self.started);
        self.method.record_handled(code, elapsed);
        if let (Some(trace), Some(traces)) = (self.trace.take(), &self.slow_log.traces) {
            traces.end(*trace, &self.method.path, code, elapsed);
        }
        if !self.is_streaming
            && self.slow_log.needs_stats(elapsed, now)
            && !BLOCKING_METHODS.contains(&&*self.method.path)
        {
            let (method, remote_addr, stats) = (&*self.method.path, self.remote_addr, self.stats.as_deref());
            self.slow_log.record(&FinishedCall { method, remote_addr, code, elapsed, stats }, now);
        }
    }
}

/// Converts a request body for tonic, counting its messages if the call is streaming.
fn counted_body<B>(body: B, call: Option<&Call>) -> Body
where
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    match call.filter(|call| call.is_streaming) {
        Some(call) => message_count::count_received(body, call.method.clone()),
        None => Body::new(body),
    }
}

fn serve<S, B>(service: &S, request: Request<B>, call: Option<Call>) -> ResponseFuture
where
    S: Service<Request<B>, Response = Response<Body>, Error = Infallible> + Clone,
    S::Future: Send + 'static,
{
    let outcome = service.clone().call(request).map(|response| {
        let Ok(response) = response;
        response
    });
    with_deadline(outcome, call)
}

/// Drives a call's future and records its outcome. If the deadline passes first, the future is
/// dropped, which cancels the work.
fn with_deadline(future: impl Future<Output = Response<Body>> + Send + 'static, call: Option<Call>) -> ResponseFuture {
    // Use combinators: an `async` block would store the inner future twice and make every move
    // larger.
    let Some(time_left) = call.as_ref().and_then(Call::time_left) else {
        return Box::pin(future.map(|response| finish_response(response, call)));
    };
    let future = tokio::time::timeout(time_left, Box::pin(future));
    Box::pin(future.map(|result| {
        // The timer is coarse, so check the deadline again.
        let response = match result {
            Ok(response) if call.as_ref().and_then(Call::time_left) > Some(Duration::ZERO) => response,
            Ok(_) | Err(_) => headers::deadline_exceeded().into_http(),
        };
        finish_response(response, call)
    }))
}

/// Collects the request details for the slow log.
fn request_stats(request: Bytes, response: Option<&impl unary::UnaryResponse>) -> RequestStats {
    let (request_count, response_count) = response.map_or((0, 0), unary::UnaryResponse::counts);
    RequestStats { request, request_count, response_count, response_bytes: response.map_or(0, Message::encoded_len) }
}

/// Translates errors and applies compression. Finishes a unary call, or wraps a stream so that its
/// call finishes with it.
fn finish_response(mut response: Response<Body>, call: Option<Call>) -> Response<Body> {
    let has_only_content_type = response.headers().len() <= 1;
    if !has_only_content_type {
        grpc::limits::request_size::translate_headers(response.headers_mut());
        grpc::limits::txn_depth::translate_headers(response.headers_mut());
    }
    let Some(mut call) = call else { return response };
    call.stats = response.extensions_mut().remove::<Box<RequestStats>>();
    // Skip the lookup in the common case.
    let code = if has_only_content_type { None } else { response.headers().get(GRPC_STATUS) };
    let code = code.map(|code| Code::from_bytes(code.as_bytes()));
    if call.grpc_headers.is_gzip && code.is_none() {
        response.headers_mut().insert(headers::GRPC_ENCODING, HeaderValue::from_static("gzip"));
        response = response.map(|body| Body::new(GzipBody::new(body, Direction::Deflate)));
    }
    if call.is_streaming && code.is_none() {
        let abort = abort_signal(&mut call);
        return response
            .map(|body| Body::new(StreamingBody { body, call: Some(call), sent: MessageCounter::default(), abort }));
    }
    // A unary response has a status in its headers only if it is an error.
    call.finish(code.unwrap_or(Code::Ok));
    response
}

fn reflection() -> Box<dyn Fn(Request<Body>) -> ResponseFuture + Send + Sync> {
    let service = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(crate::proto::DESCRIPTORS)
        .build_v1()
        .expect("the embedded descriptors are valid");
    Box::new(move |request| serve(&service, request, None))
}

fn status_code(headers: &HeaderMap) -> Code {
    headers.get(GRPC_STATUS).map_or(Code::Unknown, |code| Code::from_bytes(code.as_bytes()))
}

/// Resolves to a status when a stream must end before its service ends it.
type AbortSignal = Pin<Box<dyn Future<Output = tonic::Status> + Send>>;

/// Returns a signal for the call's deadline and for leader loss, if either applies.
fn abort_signal(call: &mut Call) -> Option<AbortSignal> {
    let (leader_lost, time_left) = (call.leader_lost.take(), call.time_left());
    if leader_lost.is_none() && time_left.is_none() {
        return None;
    }
    Some(Box::pin(async move {
        tokio::select! {
            () = wait_for_leader_loss(leader_lost) => grpc::Error::from(raft::Error::NoLeader).into(),
            () = wait_for_deadline(time_left) => headers::deadline_exceeded(),
        }
    }))
}

/// Waits until the grace period without a leader expires.
async fn wait_for_leader_loss(leader_lost: Option<channel::Receiver<bool>>) {
    if let Some(mut leader_lost) = leader_lost
        && leader_lost.wait_for(|&leader_lost_tx| leader_lost_tx).await.is_ok()
    {
        return;
    }
    // The call needs no leader, or the member is shutting down, which ends streams with a different
    // status.
    std::future::pending().await
}

async fn wait_for_deadline(time_left: Option<Duration>) {
    match time_left {
        Some(time_left) => tokio::time::sleep(time_left).await,
        None => std::future::pending().await,
    }
}

/// Body of a streaming response. Counts messages, finishes the call with the code in the trailers,
/// and ends the stream early when `abort` fires.
struct StreamingBody {
    body: Body,
    call: Option<Call>,
    sent: MessageCounter,
    abort: Option<AbortSignal>,
}

impl StreamingBody {
    fn finish(&mut self, trailers: &HeaderMap) {
        if let Some(mut call) = self.call.take() {
            call.finish(status_code(trailers));
        }
    }
}

impl http_body::Body for StreamingBody {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, tonic::Status>>> {
        if let Some(abort) = &mut self.abort
            && let Poll::Ready(status) = abort.as_mut().poll(cx)
        {
            (self.abort, self.body) = (None, Body::empty());
            let trailers = trailers(&status);
            self.finish(&trailers);
            return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
        }
        let frame = std::task::ready!(Pin::new(&mut self.body).poll_frame(cx));
        let Some(Ok(forwarded)) = &frame else { return Poll::Ready(frame) };
        if let Some(trailers) = forwarded.trailers_ref() {
            self.finish(trailers);
            self.abort = None;
        } else if let (Some(data), Self { call: Some(call), sent, .. }) = (forwarded.data_ref(), &mut *self) {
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
