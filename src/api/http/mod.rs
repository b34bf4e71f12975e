//! The pages that people, probes and Prometheus read: `/health`, `/livez`, `/readyz`, `/version`, `/metrics`,
//! `/debug/vars`, and profiles where they are asked for. Answers are etcd's to the byte, but for the order of checks and the
//! words of refusals; `/debug/memory` and the status page at `/ui` are ours.
//!
//! It opens no port and knows no connection: whoever serves hands over a request and sends the answer back. What it
//! asks about the member goes through [`Probe`].

mod health;
pub mod key_names;
mod origin_check;
pub mod path;
mod peer;
#[cfg_attr(not(feature = "full"), path = "pprof/absent.rs")]
mod pprof;
mod response;
mod ui;

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response};
use http_body_util::Full;
use serde_json::json;

use crate::config::{Config, ETCD_VERSION, without_passwords};
use crate::metrics::Metrics;
use crate::proto::etcdserverpb as pb;
use origin_check::OriginPolicy;
pub use ui::Ui;

/// A check under way: `Err` says what is wrong.
pub type CheckFuture<'a> = Pin<Box<dyn Future<Output = Result<(), String>> + Send + 'a>>;

/// A hash being computed.
pub type HashFuture<'a> = Pin<Box<dyn Future<Output = Result<pb::HashKvResponse, String>> + Send + 'a>>;

/// What the pages ask of a member. Every answer is of now; nothing may block.
pub trait Probe: Send + Sync {
    /// Whether a leader is known and can be one, that is, was heard by a quorum.
    fn has_leader(&self) -> bool;
    /// Whether the member is a learner.
    fn is_learner(&self) -> bool;
    /// Alarms that are on.
    fn alarms(&self) -> Vec<pb::AlarmMember>;
    /// Which release of etcd the cluster acts as.
    fn cluster_version(&self) -> String;
    /// Whether that is an older one, to which it is to go back.
    fn is_downgrading(&self) -> bool;
    /// What is wrong though the member serves.
    fn warnings(&self) -> Vec<String>;
    /// How old the last good backup is, or what is wrong with them.
    fn backup_status(&self) -> Result<String, String>;
    /// Whether there are to be any.
    fn has_backups_enabled(&self) -> bool {
        true
    }
    /// Reads as a client would that must see the newest state. It has a deadline of its own; the error is the text
    /// that the client would get.
    fn linearizable_read(&self) -> CheckFuture<'_>;
    /// Reads this member's state, however old.
    fn serializable_read(&self) -> CheckFuture<'_>;
    /// Where the member's Raft stands.
    fn raft_status(&self) -> RaftStatus;
    /// The cluster's id.
    fn cluster_id(&self) -> u64;
    /// Who is in the cluster.
    fn members(&self) -> Vec<pb::Member>;
    /// The hash of everything at a revision, 0 = the newest; the error is the text that a client would get.
    fn hash_kv(&self, revision: i64) -> HashFuture<'_>;
}

/// What `/debug/vars` says of Raft.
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

/// The pages of one member on one kind of port.
pub struct HttpEndpoints {
    probe: Arc<dyn Probe>,
    metrics: Arc<Metrics>,
    listener: ListenerKind,
    has_pprof: bool,
    /// Where the last hour is kept for it.
    ui: Option<Ui>,
}

/// Whom the pages are for.
enum ListenerKind {
    Clients(OriginPolicy),
    /// Anybody may ask, and there are fewer pages.
    Metrics,
    /// Other members need no page; scripts look for the version there, and who is in the cluster.
    Peers,
}

impl HttpEndpoints {
    /// All pages, for the clients' port.
    pub fn for_clients(config: &Config, probe: Arc<dyn Probe>, metrics: Arc<Metrics>) -> Self {
        let ui = config.enable_ui.then(|| Ui::new(config.control_url.as_deref()));
        Self {
            probe,
            metrics,
            listener: ListenerKind::Clients(OriginPolicy::new(config)),
            has_pprof: config.enable_pprof,
            ui,
        }
    }

    /// Metrics and health only, for `--listen-metrics-urls`.
    pub fn for_metrics(probe: Arc<dyn Probe>, metrics: Arc<Metrics>) -> Self {
        let ui = metrics.history.as_ref().map(|_| Ui::new(None));
        Self { probe, metrics, listener: ListenerKind::Metrics, has_pprof: false, ui }
    }

    /// `/version` and what etcd's members ask each other, for `--listen-peer-urls`.
    pub fn for_peers(probe: Arc<dyn Probe>, metrics: Arc<Metrics>) -> Self {
        Self { probe, metrics, listener: ListenerKind::Peers, has_pprof: false, ui: None }
    }

    /// Answers one request. Few pages look at its body, of which the beginning will do.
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

    /// The answer to a request that no page need see: it may not ask, asks only whether it may, or asks in the wrong place.
    /// Also for the JSON gateway.
    pub fn intercept(&self, request: &http::request::Parts) -> Option<Response<Full<Bytes>>> {
        let mut response = match &self.listener {
            ListenerKind::Clients(access) => match access.rejection(request, &*self.probe) {
                Some(rejection) => return Some(rejection),
                None if request.method == Method::OPTIONS => response::empty(),
                None => response::redirect(path::redirect_location(&request.uri)?),
            },
            ListenerKind::Metrics | ListenerKind::Peers => response::redirect(path::redirect_location(&request.uri)?),
        };
        response.headers_mut().extend(self.cors_headers(request));
        Some(response)
    }

    /// The headers that let pages of allowed origins read an answer.
    pub fn cors_headers(&self, request: &http::request::Parts) -> HeaderMap {
        match &self.listener {
            ListenerKind::Clients(access) => access.cors_headers(request, &*self.probe),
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
        let has_key_names = request.extensions.get::<key_names::Visible>().is_some();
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

    /// Go's `expvar` page, without what only a Go program has.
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

/// A page that is being made, until it is there or nobody waits for it.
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
