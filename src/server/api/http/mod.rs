//! HTTP endpoints for operators, probes and Prometheus: `/health`, `/livez`, `/readyz`, `/version`,
//! `/metrics`, `/debug/vars` and, if enabled, `/debug/pprof`.
//!
//! Responses match etcd's byte for byte, except for the order of health checks and the wording of
//! rejections. `/debug/memory` and the status page at `/ui` are kelson extensions.
//!
//! This module does no networking. Listeners pass requests to [`HttpEndpoints`], which queries the
//! member through [`Probe`].

mod health;
pub mod key_names;
mod origin_check;
pub mod path;
pub mod peer;
#[cfg_attr(not(feature = "full"), path = "pprof/absent.rs")]
mod pprof;
mod response;
mod ui;

pub(crate) use response::Query;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response};
use http_body_util::Full;
use serde_json::json;

use kelson_base::config::{Config, ETCD_VERSION, without_passwords};
use kelson_base::metrics::Metrics;
use kelson_base::proto::etcdserverpb as pb;
use origin_check::OriginPolicy;

pub(crate) use health::readiness_problem;
pub use ui::Ui;

/// A running health check. The error is the reason for the failure.
pub type CheckFuture<'a> = Pin<Box<dyn Future<Output = Result<(), String>> + Send + 'a>>;

/// A hash being computed.
pub type HashFuture<'a> = Pin<Box<dyn Future<Output = Result<pb::HashKvResponse, String>> + Send + 'a>>;

/// The member state that the endpoints report. Methods return current values and must not block.
pub trait Probe: Send + Sync {
    /// Returns true if the member knows a leader that a quorum has acknowledged.
    fn has_leader(&self) -> bool;
    /// Returns true if the member is a learner other than a spare.
    fn is_learner(&self) -> bool;
    /// Returns the active alarms.
    fn alarms(&self) -> Vec<pb::AlarmMember>;
    /// Returns the etcd version that the cluster advertises.
    fn cluster_version(&self) -> String;
    /// Returns true if a downgrade is enabled.
    fn is_downgrading(&self) -> bool;
    /// Returns problems that do not stop the member from serving.
    fn warnings(&self) -> Vec<String>;
    /// Returns true if clients must log in.
    fn is_auth_enabled(&self) -> bool;

    /// Returns the age of the last base backup, or the reason why backups are failing.
    fn backup_status(&self) -> Result<String, String>;
    /// Returns true if backups are configured.
    fn has_backups_enabled(&self) -> bool {
        true
    }
    /// Performs a linearizable read, with its own timeout. The error is the message that a client
    /// would get.
    fn linearizable_read(&self) -> CheckFuture<'_>;
    /// Performs a read of the local state, which may be stale.
    fn serializable_read(&self) -> CheckFuture<'_>;
    /// Returns the member's Raft status.
    fn raft_status(&self) -> RaftStatus;
    /// Returns the cluster ID.
    fn cluster_id(&self) -> u64;
    /// Records that the etcd member `from` of cluster `cluster_id` has called the peer port.
    fn record_etcd_call(&self, cluster_id: u64, from: u64);
    /// Returns the cluster's members.
    fn members(&self) -> Vec<pb::Member>;
    /// Computes the KV hash at a revision, where 0 means the latest. The error is the message that
    /// a client would get.
    fn hash_kv(&self, revision: i64) -> HashFuture<'_>;
}

/// The `raft.status` object of `/debug/vars`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftStatus {
    /// The member's id.
    pub id: u64,
    /// The current term.
    pub term: u64,
    /// The leader's id; 0 if none is known.
    pub leader: u64,
    /// Index of the last committed entry.
    pub committed_index: u64,
    /// Index of the last applied entry.
    pub applied_index: u64,
}

/// The HTTP endpoints of one kind of listener.
pub struct HttpEndpoints {
    probe: Arc<dyn Probe>,
    metrics: Arc<Metrics>,
    listener: ListenerKind,
    has_pprof: bool,
    /// Set if the status page is enabled.
    ui: Option<Ui>,
}

/// Selects the endpoints that a listener serves.
enum ListenerKind {
    Clients(OriginPolicy),
    /// A subset of the endpoints, without host or origin checks.
    Metrics,
    /// Version and membership, for scripts. Members themselves use gRPC.
    Peers,
}

impl HttpEndpoints {
    /// Creates the full set of endpoints, for client listeners.
    pub(crate) fn for_clients(config: &Config, probe: Arc<dyn Probe>, metrics: Arc<Metrics>) -> Self {
        let ui = config.enable_ui.then(|| Ui::new(config.control_url.as_deref()));
        Self {
            probe,
            metrics,
            listener: ListenerKind::Clients(OriginPolicy::new(config)),
            has_pprof: config.enable_pprof,
            ui,
        }
    }

    /// Creates the metrics and health endpoints, for `--listen-metrics-urls`.
    pub(crate) fn for_metrics(config: &Config, probe: Arc<dyn Probe>, metrics: Arc<Metrics>) -> Self {
        let ui = metrics.history.as_ref().map(|_| Ui::new(None).with_client_port(config));
        Self { probe, metrics, listener: ListenerKind::Metrics, has_pprof: false, ui }
    }

    /// Creates `/version` and etcd's peer endpoints, for `--listen-peer-urls`.
    pub(crate) fn for_peers(probe: Arc<dyn Probe>, metrics: Arc<Metrics>) -> Self {
        Self { probe, metrics, listener: ListenerKind::Peers, has_pprof: false, ui: None }
    }

    /// Handles one request. The body may be truncated, because the few endpoints that read it need
    /// only a short one.
    pub async fn handle(&self, request: Request<Bytes>) -> Response<Full<Bytes>> {
        let (request, body) = request.into_parts();
        if let Some(response) = self.intercept(&request) {
            return response;
        }
        if matches!(self.listener, ListenerKind::Peers) && request.uri.path() != "/version" {
            return peer::handle(self, &Request::from_parts(request, body)).await;
        }
        let mut response = self.route(&request).await;
        response.headers_mut().extend(self.cors_headers(&request));
        response
    }

    /// Returns a response if the request must not reach an endpoint: a host or origin rejection, a
    /// CORS preflight or a redirect to the canonical path. Also used for the JSON gateway.
    pub(crate) fn intercept(&self, request: &http::request::Parts) -> Option<Response<Full<Bytes>>> {
        let mut response = match &self.listener {
            ListenerKind::Clients(policy) => match policy.rejection(request, &*self.probe) {
                Some(rejection) => return Some(rejection),
                None if request.method == Method::OPTIONS => response::empty(),
                None => response::redirect(path::redirect_location(&request.uri)?),
            },
            ListenerKind::Metrics | ListenerKind::Peers => response::redirect(path::redirect_location(&request.uri)?),
        };
        response.headers_mut().extend(self.cors_headers(request));
        Some(response)
    }

    /// Returns the CORS headers to add to the response.
    pub(crate) fn cors_headers(&self, request: &http::request::Parts) -> HeaderMap {
        match &self.listener {
            ListenerKind::Clients(policy) => policy.cors_headers(request, &*self.probe),
            ListenerKind::Metrics | ListenerKind::Peers => HeaderMap::new(),
        }
    }

    async fn route(&self, request: &http::request::Parts) -> Response<Full<Bytes>> {
        let path = request.uri.path();
        let is_get = request.method == Method::GET;
        match path {
            "/metrics" => self.scrape(request).await,
            "/health" if is_get => health::health(self, &response::Query::parse(request)).await,
            "/health" => response::method_not_allowed(),
            _ if ui::is_ui_path(path) => match self.ui.as_ref().zip(self.metrics.history.as_ref()) {
                Some((ui, history)) if is_get => ui.handle(path, &response::Query::parse(request), history),
                Some(_) => response::method_not_allowed(),
                None => response::not_found(),
            },
            "/version" | "/debug/vars" if matches!(self.listener, ListenerKind::Metrics) => response::not_found(),
            "/version" if is_get => response::json(
                {
                    let cluster = self.probe.cluster_version();
                    format!(r#"{{"etcdserver":"{ETCD_VERSION}","etcdcluster":"{cluster}","storage":"{cluster}"}}"#)
                },
                "application/json",
            ),
            "/version" => response::method_not_allowed(),
            _ if self.has_pprof && (path == pprof::PATH || path.starts_with("/debug/pprof/")) => {
                pprof::handle(path, &response::Query::parse(request)).await
            }
            "/debug/memory" if is_get => {
                response::json(self.metrics.memory_report().await, "application/json; charset=utf-8")
            }
            "/debug/memory" => response::method_not_allowed(),
            "/debug/vars" => response::json(self.debug_vars(), "application/json; charset=utf-8"),
            _ => match health::HealthEndpoint::from_path(path) {
                Some(endpoint) if is_get => endpoint.handle(self, &response::Query::parse(request)).await,
                Some(_) => response::method_not_allowed(),
                None => response::not_found(),
            },
        }
    }

    async fn scrape(&self, request: &http::request::Parts) -> response::HttpResponse {
        let is_compressed = response::accepts_gzip(request);
        let has_key_names = request.extensions.get::<key_names::Visible>().is_some()
            && (request.extensions.get::<key_names::FromRoot>().is_some() || !self.probe.is_auth_enabled());
        let scrapes = &self.metrics.scrapes;
        let in_flight = InFlight::begin(&scrapes.in_flight);
        let body = if is_compressed {
            self.metrics.scrape_gzip(has_key_names).await
        } else {
            self.metrics.scrape(has_key_names).await
        };
        drop(in_flight);
        scrapes.successes.inc();
        response::metrics(body, is_compressed)
    }

    /// Renders `/debug/vars`: Go's `expvar` output, without the Go runtime's variables.
    fn debug_vars(&self) -> String {
        let raft = self.probe.raft_status();
        let state = match raft.leader {
            0 => "StateCandidate",
            leader if leader == raft.id => "StateLeader",
            _ => "StateFollower",
        };
        let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        let variables = json!({
            "cmdline": without_passwords(&std::env::args_os().collect::<Vec<_>>()),
            "file_descriptor_limit": limit,
            "raft.status": {
                "id": format!("{:x}", raft.id),
                "term": raft.term,
                "commit": raft.committed_index,
                "lead": format!("{:x}", raft.leader),
                "raftState": state,
                "applied": raft.applied_index,
            },
        });
        format!("{variables:#}\n")
    }
}

/// Counts a scrape as in flight until it completes or is cancelled.
struct InFlight(prometheus::IntGauge);

impl InFlight {
    fn begin(gauge: &prometheus::IntGauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.dec();
    }
}

#[cfg(test)]
mod tests;
