//! Connects the HTTP endpoints to a running member: the listeners' request handlers, the [`Probe`]
//! for health checks, and the gauges that are refreshed on each scrape.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use ::http::Request;
use bytes::{Bytes, BytesMut};
use http_body::Body as _;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use kelson_base::blocking::Pool;
use kelson_base::config::{Config, Url};
use kelson_base::metrics::{Metrics, SAMPLE_INTERVAL};
use kelson_base::proto::etcdserverpb as pb;
use kelson_store::state::HashKv;
use kelson_store::watch::Hub;
use tonic::body::Body;

use super::admin_endpoints::AdminEndpoints;
use super::router::{HttpHandler, ResponseFuture};
use crate::api::gateway::Gateway;
use crate::api::grpc::authn::Credentials;
use crate::api::http::{self, CheckFuture, HashFuture, Probe, RaftStatus, key_names};
use crate::backup;
use crate::maintenance::disk_usage::db_file_bytes;
use crate::maintenance::usage::UsageMeter;
use crate::raft::Node;
use crate::raft::guards::hang_monitor::Hang;
use crate::raft::metrics::Meter;
use crate::tls::Encrypted;

/// Limit on the request body read for an HTTP endpoint.
const BODY_BYTES_MAX: usize = 64 << 10;
const BODY_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of key prefixes exported as metrics.
const PREFIXES_MAX: usize = 50;
/// Maximum number of queued hash requests.
const QUEUED_HASHES_MAX: usize = 8;

impl HttpHandler for Arc<http::HttpEndpoints> {
    fn call(&self, request: Request<Incoming>) -> ResponseFuture {
        let endpoints = self.clone();
        Box::pin(async move {
            let (parts, body) = request.into_parts();
            endpoints.handle(Request::from_parts(parts, read_body(body).await)).await.map(Body::new)
        })
    }
}

/// Reads the request body, within size and time limits. This is needed even if the endpoint ignores
/// it: a client that is still sending may see a reset instead of the response.
async fn read_body(mut body: Incoming) -> Bytes {
    let mut buffer = BytesMut::new();
    if body.is_end_stream() {
        return Bytes::new();
    }
    let reading = async {
        while let Some(Ok(frame)) = body.frame().await {
            buffer.extend_from_slice(frame.data_ref().map_or(&[][..], |data| data));
            if buffer.len() > BODY_BYTES_MAX {
                return;
            }
        }
    };
    // On timeout, use the bytes received so far.
    let _is_complete = tokio::time::timeout(BODY_TIMEOUT, reading).await.is_ok();
    buffer.freeze()
}

/// The HTTP handler of one listener. Marks the requests whose responses may contain key names.
pub struct ListenerHandler {
    endpoints: Arc<dyn HttpHandler>,
    /// For plaintext and for TLS connections, because one port can serve both.
    has_key_names: [bool; 2],
}

impl ListenerHandler {
    /// Wraps `endpoints` for the listener with these URLs.
    pub(crate) fn wrap(endpoints: Arc<dyn HttpHandler>, urls: &[&Url], config: &Config) -> Arc<dyn HttpHandler> {
        let has_key_names = [false, true]
            .map(|is_tls| urls.iter().any(|url| url.is_tls() == is_tls && key_names::are_visible_at(url, config)));
        Arc::new(Self { endpoints, has_key_names })
    }
}

impl HttpHandler for ListenerHandler {
    fn call(&self, mut request: Request<Incoming>) -> ResponseFuture {
        let is_tls = request.extensions().get::<Encrypted>().is_some();
        if self.has_key_names[usize::from(is_tls)] {
            request.extensions_mut().insert(key_names::Visible);
        }
        self.endpoints.call(request)
    }
}

/// The HTTP handler of client listeners. Routes `/v3/` to the JSON gateway and other paths to the
/// endpoints.
#[derive(Clone)]
pub struct ClientHandler {
    /// The public endpoints. They also provide the host and origin checks.
    pub endpoints: Arc<http::HttpEndpoints>,
    /// `None` if `--enable-grpc-gateway` is false.
    pub gateway: Option<Arc<Gateway>>,
    /// Endpoints that expose names, and so require a login when authentication is enabled.
    pub admin: Arc<AdminEndpoints>,
}

impl HttpHandler for ClientHandler {
    fn call(&self, mut request: Request<Incoming>) -> ResponseFuture {
        if request.uri().path() == "/metrics"
            && self.admin.authn.is_root(&Credentials::from_headers(request.headers(), request.extensions()))
        {
            request.extensions_mut().insert(key_names::FromRoot);
        }
        let path = request.uri().path();
        if self.admin.matches(&request) {
            return self.admin.serve(request, self.endpoints.clone());
        }
        let Some(gateway) = self.gateway.clone().filter(|_| path.starts_with("/v3/") || path.starts_with("/v3beta/"))
        else {
            return self.endpoints.call(request);
        };
        let endpoints = self.endpoints.clone();
        Box::pin(async move {
            let (parts, body) = request.into_parts();
            if let Some(response) = endpoints.intercept(&parts) {
                return response.map(Body::new);
            }
            let cors = endpoints.cors_headers(&parts);
            let mut response = gateway.serve(Request::from_parts(parts, body)).await;
            response.headers_mut().extend(cors);
            response
        })
    }
}

/// Implements [`Probe`] for a running node.
pub struct NodeProbe {
    node: Arc<Node>,
    /// Computes one hash at a time, because each scans the whole store.
    hash_pool: Pool,
    backups: Option<Arc<backup::BackupStatus>>,
    /// True until the initial corruption check has compared this member's data with its peers'.
    is_check_pending: AtomicBool,
}

impl NodeProbe {
    /// Creates a probe. `backups` is `None` if backups are disabled.
    pub fn new(node: Arc<Node>, backups: Option<Arc<backup::BackupStatus>>) -> Self {
        Self { node, hash_pool: Pool::new(1, QUEUED_HASHES_MAX), backups, is_check_pending: AtomicBool::new(false) }
    }

    /// Marks the initial corruption check as pending or done. Read checks fail while it is pending.
    pub(crate) fn set_check_pending(&self, is_check_pending: bool) {
        self.is_check_pending.store(is_check_pending, Ordering::Release);
    }

    fn hash_response(&self, hash: HashKv) -> pb::HashKvResponse {
        pb::HashKvResponse {
            header: Some(self.node.header(self.node.store().revision())),
            hash: hash.hash,
            compact_revision: hash.compact_revision,
            hash_revision: hash.revision,
        }
    }
}

impl Probe for NodeProbe {
    fn has_leader(&self) -> bool {
        self.node.status().leader.is_some()
    }

    fn is_auth_enabled(&self) -> bool {
        self.node.store().auth().is_enabled()
    }

    fn is_learner(&self) -> bool {
        crate::autopilot::rejects_clients(&self.node)
    }

    fn alarms(&self) -> Vec<pb::AlarmMember> {
        self.node.store().alarms()
    }

    fn cluster_version(&self) -> String {
        self.node.store().cluster_version()
    }

    fn is_downgrading(&self) -> bool {
        self.node.store().downgrade().is_some()
    }

    fn warnings(&self) -> Vec<String> {
        let now = self.node.meter().clock.unix_millis();
        let problem = self.backups.as_ref().and_then(|backups| backups.problem(now));
        self.node.storage().warnings().into_iter().chain(problem.map(|problem| format!("backup: {problem}"))).collect()
    }

    fn backup_status(&self) -> Result<String, String> {
        let now = self.node.meter().clock.unix_millis();
        let backups = self.backups.as_ref().ok_or("there are none: set --backup-dir or --backup-url")?;
        backups.report(self.node.is_leader(), now)
    }

    fn has_backups_enabled(&self) -> bool {
        self.backups.is_some()
    }

    fn linearizable_read(&self) -> CheckFuture<'_> {
        Box::pin(async {
            // Reads need no disk, and would succeed.
            if let Some(hang) = self.node.hang() {
                return Err(hang.to_string());
            }
            self.node.read_barrier().await.map_err(|error| format!("etcdserver: {error}"))?;
            if crate::autopilot::is_joining(&self.node) {
                return Err("this member is not a voter yet".to_owned());
            }
            self.serializable_read().await
        })
    }

    fn serializable_read(&self) -> CheckFuture<'_> {
        if self.is_check_pending.load(Ordering::Acquire) {
            let reason = "etcdserver: initial corruption check is in progress".to_owned();
            return Box::pin(std::future::ready(Err(reason)));
        }
        if let Some(hang @ Hang::Unwritable) = self.node.hang() {
            return Box::pin(std::future::ready(Err(hang.to_string())));
        }
        Box::pin(async {
            self.node.wait_for_index().await.map_err(|error| error.to_string())?;
            let view = self.node.store().view();
            let request = pb::RangeRequest { key: "\0".into(), keys_only: true, ..pb::RangeRequest::default() };
            view.range(&request).map(drop).map_err(|error| format!("etcdserver: mvcc: {error}"))
        })
    }

    fn raft_status(&self) -> RaftStatus {
        let status = self.node.status();
        RaftStatus {
            id: status.member_id,
            term: status.term,
            leader: status.leader.unwrap_or(0),
            committed_index: status.committed_index,
            applied_index: status.applied_index,
        }
    }

    fn cluster_id(&self) -> u64 {
        self.node.header(0).cluster_id
    }

    fn record_etcd_call(&self, cluster_id: u64, from: u64) {
        self.node.record_etcd_call(cluster_id, from);
    }

    fn members(&self) -> Vec<pb::Member> {
        self.node.members()
    }

    fn hash_kv(&self, revision: i64) -> HashFuture<'_> {
        Box::pin(async move {
            if let Some(hash) = self.node.storage().state.compactions.hash(revision).await {
                return Ok(self.hash_response(hash));
            }
            let store = self.node.store().clone();
            let hash = self.hash_pool.run(move || store.hash_kv(revision)).await.map_err(|error| error.to_string())?;
            let hash = hash.map_err(|error| format!("mvcc: {error}"))?;
            Ok(self.hash_response(hash))
        })
    }
}

/// Samples the metrics periodically for the status page's history.
pub(crate) async fn record_history(node: Arc<Node>) -> ! {
    let Meter { metrics, clock, .. } = node.meter();
    loop {
        metrics.sample(clock).await;
        tokio::time::sleep(clock.until_next(SAMPLE_INTERVAL)).await;
    }
}

/// Registers callbacks that refresh the node's and the hub's gauges whenever metrics are read.
pub(crate) fn register_gauges(metrics: &Metrics, node: &Arc<Node>, hub: &Arc<Hub>, usage: &Arc<UsageMeter>) {
    let usage = Arc::downgrade(usage);
    let (node, hub): (Weak<Node>, Weak<Hub>) = (Arc::downgrade(node), Arc::downgrade(hub));
    let weak_node = node.clone();
    metrics.set_refresh(move |metrics| {
        if let (Some(node), Some(hub)) = (weak_node.upgrade(), hub.upgrade()) {
            refresh_node_gauges(metrics, &node);
            refresh_watch_gauges(metrics, &hub);
        }
    });
    metrics.set_refresh_prefixes(move |metrics| {
        if let (Some(node), Some(usage)) = (node.upgrade(), usage.upgrade()) {
            refresh_prefix_gauges(metrics, &node, &usage);
        }
    });
}

fn refresh_node_gauges(metrics: &Metrics, node: &Node) {
    let (status, store) = (node.status(), node.store());
    let server = &metrics.server;
    server.has_leader.set(i64::from(status.leader.is_some()));
    server.is_leader.set(i64::from(node.is_leader()));
    server.is_learner.set(i64::from(status.is_learner));
    server.is_replica.set(i64::from(store.is_replica()));
    server.proposals_committed.set(saturating_i64(status.committed_index));
    server.proposals_applied.set(saturating_i64(status.applied_index));
    server.proposals_pending.set(saturating_i64(node.proposals_pending() as u64));
    server.auth_revision.set(saturating_i64(store.auth().load().revision()));
    server.set_cluster_version(&store.cluster_version());
    server.set_active_alarms(&store.alarms());
    let (sizes, db_bytes) = (store.sizes(), saturating_i64(node.db_bytes()));
    let mvcc = &metrics.mvcc;
    mvcc.keys.set(saturating_i64(sizes.keys));
    mvcc.current_revision.set(store.revision());
    mvcc.compact_revision.set(store.compact_revision());
    mvcc.total_put_bytes.set(saturating_i64(sizes.put_bytes));
    mvcc.db_in_use_bytes.set(db_bytes);
    mvcc.db_total_bytes.set(saturating_i64(db_file_bytes(node)).max(db_bytes));
    mvcc.db_logical_bytes.set(saturating_i64(sizes.live_bytes));
    if !store.is_unloaded() {
        let quotas = store.prefix_quotas().into_iter();
        let ratios = quotas.map(|quota| (quota.live_bytes + quota.history_bytes) as f64 / quota.quota_bytes as f64);
        metrics.prefixes.fullest_ratio.set(ratios.fold(0.0, f64::max));
    }
    // The autopilot sets this only while it runs.
    metrics.autopilot.failure_tolerance.set(crate::autopilot::status(node).failure_tolerance as i64);
    metrics.lease.count.set(saturating_i64(store.lease_count() as u64));
    metrics.disk.wal_write_bytes.set(saturating_i64(node.storage().wal.sizes().written_bytes));
    metrics.disk.checkpoint_failures.set(node.storage().flusher.has_index_failed().into());
}

fn refresh_prefix_gauges(metrics: &Metrics, node: &Node, usage: &UsageMeter) {
    if node.store().is_unloaded() {
        return;
    }
    metrics.prefixes.set(usage.prefixes().iter().take(PREFIXES_MAX).map(|usage| {
        let counts =
            [usage.space.keys, usage.space.live_bytes, usage.space.history_bytes, usage.writes, usage.watchers];
        (&usage.name, counts)
    }));
    metrics.prefixes.set_quotas(&node.store().prefix_quotas());
}

fn refresh_watch_gauges(metrics: &Metrics, hub: &Hub) {
    let mvcc = &metrics.mvcc;
    mvcc.watchers.set(saturating_i64(hub.watchers() as u64));
    mvcc.watch_streams.set(saturating_i64(hub.streams() as u64));
    mvcc.slow_watchers.set(saturating_i64(hub.unsynced_watchers() as u64));
    mvcc.pending_events.set(saturating_i64(hub.pending_batches() as u64));
    mvcc.events.inc_by((hub.events_sent() as u64).saturating_sub(mvcc.events.get()));
}

fn saturating_i64(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}
