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
use origin_check::Access;
pub use ui::Ui;

/// A check under way: `Err` says what is wrong.
pub type Check<'a> = Pin<Box<dyn Future<Output = Result<(), String>> + Send + 'a>>;

/// A hash being computed.
pub type Hashing<'a> = Pin<Box<dyn Future<Output = Result<pb::HashKvResponse, String>> + Send + 'a>>;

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
    fn backup(&self) -> Result<String, String>;
    /// Whether there are to be any.
    fn keeps_backups(&self) -> bool {
        true
    }
    /// Reads as a client would that must see the newest state. It has a deadline of its own; the error is the text
    /// that the client would get.
    fn linearizable_read(&self) -> Check<'_>;
    /// Reads this member's state, however old.
    fn serializable_read(&self) -> Check<'_>;
    /// Where the member's Raft stands.
    fn raft(&self) -> RaftStatus;
    /// The cluster's id.
    fn cluster_id(&self) -> u64;
    /// Who is in the cluster.
    fn members(&self) -> Vec<pb::Member>;
    /// The hash of everything at a revision, 0 = the newest; the error is the text that a client would get.
    fn hash_kv(&self, revision: i64) -> Hashing<'_>;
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
pub struct Pages {
    probe: Arc<dyn Probe>,
    metrics: Arc<Metrics>,
    port: Port,
    has_profiles: bool,
    /// Where the last hour is kept for it.
    ui: Option<Ui>,
}

/// Whom the pages are for.
enum Port {
    Clients(Access),
    /// Anybody may ask, and there are fewer pages.
    Metrics,
    /// Other members need no page; scripts look for the version there, and who is in the cluster.
    Peers,
}

impl Pages {
    /// All pages, for the clients' port.
    pub fn for_clients(config: &Config, probe: Arc<dyn Probe>, metrics: Arc<Metrics>) -> Self {
        let ui = config.enable_ui.then(|| Ui::new(config.control_url.as_deref()));
        Self { probe, metrics, port: Port::Clients(Access::new(config)), has_profiles: config.enable_pprof, ui }
    }

    /// Metrics and health only, for `--listen-metrics-urls`.
    pub fn for_metrics(probe: Arc<dyn Probe>, metrics: Arc<Metrics>) -> Self {
        let ui = metrics.history.as_ref().map(|_| Ui::new(None));
        Self { probe, metrics, port: Port::Metrics, has_profiles: false, ui }
    }

    /// `/version` and what etcd's members ask each other, for `--listen-peer-urls`.
    pub fn for_peers(probe: Arc<dyn Probe>, metrics: Arc<Metrics>) -> Self {
        Self { probe, metrics, port: Port::Peers, has_profiles: false, ui: None }
    }

    /// Answers one request. Few pages look at its body, of which the beginning will do.
    pub async fn handle(&self, request: Request<Bytes>) -> Response<Full<Bytes>> {
        let (request, body) = request.into_parts();
        if let Some(answer) = self.first_answer(&request) {
            return answer;
        }
        if matches!(self.port, Port::Peers) && request.uri.path() != "/version" {
            return peer::answer(self, &Request::from_parts(request, body)).await;
        }
        let mut response = self.answer(&request).await;
        response.headers_mut().extend(self.cors(&request));
        response
    }

    /// The answer to a request that no page need see: it may not ask, asks only whether it may, or asks in the wrong place.
    /// Also for the JSON gateway.
    pub fn first_answer(&self, request: &http::request::Parts) -> Option<Response<Full<Bytes>>> {
        let mut response = match &self.port {
            Port::Clients(access) => match access.refusal(request, &*self.probe) {
                Some(refusal) => return Some(refusal),
                None if request.method == Method::OPTIONS => response::empty(),
                None => response::moved(path::location(&request.uri)?),
            },
            Port::Metrics | Port::Peers => response::moved(path::location(&request.uri)?),
        };
        response.headers_mut().extend(self.cors(request));
        Some(response)
    }

    /// The headers that let pages of allowed origins read an answer.
    pub fn cors(&self, request: &http::request::Parts) -> HeaderMap {
        match &self.port {
            Port::Clients(access) => access.cors(request, &*self.probe),
            Port::Metrics | Port::Peers => HeaderMap::new(),
        }
    }

    async fn answer(&self, request: &http::request::Parts) -> Response<Full<Bytes>> {
        let path = request.uri.path();
        let is_get = request.method == Method::GET;
        match path {
            "/metrics" => self.scrape(request).await,
            "/health" if is_get => health::health(self, &response::Query::of(request)).await,
            "/health" => response::only_get(),
            _ if ui::has(path) => match self.ui.as_ref().zip(self.metrics.history.as_ref()) {
                Some((ui, history)) if is_get => ui.answer(path, &response::Query::of(request), history),
                Some(_) => response::only_get(),
                None => response::not_found(),
            },
            "/version" | "/debug/vars" if matches!(self.port, Port::Metrics) => response::not_found(),
            "/version" if is_get => response::json(
                {
                    let cluster = self.probe.cluster_version();
                    format!(r#"{{"etcdserver":"{ETCD_VERSION}","etcdcluster":"{cluster}","storage":"{cluster}"}}"#)
                },
                "application/json",
            ),
            "/version" => response::only_get(),
            _ if self.has_profiles && (path == pprof::PATH || path.starts_with("/debug/pprof/")) => {
                pprof::answer(path, &response::Query::of(request)).await
            }
            "/debug/memory" if is_get => response::json(self.metrics.memory().await, "application/json; charset=utf-8"),
            "/debug/memory" => response::only_get(),
            "/debug/vars" => response::json(self.variables(), "application/json; charset=utf-8"),
            _ => match health::Endpoint::of(path) {
                Some(endpoint) if is_get => endpoint.answer(self, &response::Query::of(request)).await,
                Some(_) => response::only_get(),
                None => response::not_found(),
            },
        }
    }

    async fn scrape(&self, request: &http::request::Parts) -> response::Page {
        let is_compressed = response::takes_gzip(request);
        let has_key_names = request.extensions.get::<key_names::Visible>().is_some();
        let scrapes = &self.metrics.scrapes;
        let in_flight = InFlight::begin(&scrapes.in_flight);
        let body = if is_compressed {
            self.metrics.compressed_page(has_key_names).await
        } else {
            self.metrics.page(has_key_names).await
        };
        drop(in_flight);
        scrapes.successes.inc();
        response::metrics(body, is_compressed)
    }

    /// Go's `expvar` page, without what only a Go program has.
    fn variables(&self) -> String {
        let raft = self.probe.raft();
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
    fn begin(count: &prometheus::IntGauge) -> Self {
        count.inc();
        Self(count.clone())
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.dec();
    }
}

#[cfg(test)]
mod tests;
