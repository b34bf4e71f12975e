//! Pages that name keys, users or files. Where there are users, each is told what he may see.

use std::sync::Arc;

use ::http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use serde_json::{Value, json};
use tonic::body::Body;

use super::middleware::slow_log::Stopwatch;
use super::router::Answer;
use crate::api::gateway;
use crate::api::grpc::authn::{Access, Credentials};
use crate::api::http;
use crate::base::blocking::Pool;
use crate::base::escape;
use crate::config::Config;
use crate::metrics::code_name;
use crate::net::conn_stats::Load;
use crate::net::listener::remote;
use crate::proto::etcdserverpb as pb;
use crate::raft::Usage;

/// What `kelson explain` asks for beside metrics.
const REPORT: &str = "/debug/report";
/// What the store is used for.
const PREFIXES: &str = "/debug/prefixes";
/// Who uses it, with `--enable-ui`.
const LOAD: &str = "/debug/load";

/// Those who wait while keys or connections are being counted.
const WAITING_MAX: usize = 8;

/// The pages of one member.
pub struct PrivatePages {
    /// Whether there are users, and who they are.
    pub access: Arc<Access>,
    /// Of the member.
    pub config: Arc<Config>,
    /// The clients' connections, if they count.
    pub load: Option<Arc<Load>>,
    /// Knows the slowest calls.
    pub stopwatch: Arc<Stopwatch>,
    counting: Pool,
}

/// Why somebody does not see a page.
struct HttpError(StatusCode, &'static str);

const ROOT_ONLY: HttpError = HttpError(StatusCode::FORBIDDEN, "this is for root only: send his token\n");
const USERS_ONLY: HttpError =
    HttpError(StatusCode::FORBIDDEN, "names of keys are for users only: send the token of one who may read them\n");
const WEAK_LISTENER: HttpError = HttpError(
    StatusCode::FORBIDDEN,
    "this endpoint shows key names: give --listen-client-http-urls the scheme and host of --listen-client-urls\n",
);
const BUSY: HttpError = HttpError(StatusCode::SERVICE_UNAVAILABLE, "too many ask for this at once: try again\n");

impl PrivatePages {
    /// The pages of a member.
    pub fn new(access: Arc<Access>, config: Arc<Config>, load: Option<Arc<Load>>, stopwatch: Arc<Stopwatch>) -> Self {
        Self { access, config, load, stopwatch, counting: Pool::new(1, WAITING_MAX) }
    }

    /// Whether a request is for one of them.
    pub fn has(&self, request: &Request<Incoming>) -> bool {
        let path = request.uri().path();
        let is_there = [REPORT, PREFIXES].contains(&path) || path == LOAD && self.load.is_some();
        is_there && request.method() == Method::GET
    }

    /// Answers; `pages` know who may ask at all, and from where.
    pub fn answer(self: &Arc<Self>, request: Request<Incoming>, pages: Arc<http::Pages>) -> Answer {
        let private = self.clone();
        let (head, _) = request.into_parts();
        Box::pin(async move {
            if let Some(answer) = pages.first_answer(&head) {
                return answer.map(Body::new);
            }
            let who = Credentials::of(&head.headers, &head.extensions);
            let told = match head.uri.path() {
                _ if head.extensions.get::<http::key_names::Visible>().is_none() => Err(WEAK_LISTENER),
                REPORT => private.report(&who).await,
                LOAD => private.load(&who).await,
                _ => private.prefixes(&who).await,
            };
            let mut response =
                told.map_or_else(|HttpError(code, text)| gateway::plain(code, text), |json| shown(&json));
            response.headers_mut().extend::<HeaderMap>(pages.cors(&head));
            response
        })
    }

    async fn allow_root(&self, who: &Credentials) -> Result<(), HttpError> {
        self.access.root(who).await.map_err(|_| ROOT_ONLY)
    }

    /// Settings, disks and the newest warnings.
    async fn report(&self, who: &Credentials) -> Result<String, HttpError> {
        self.allow_root(who).await?;
        let spaces = self.access.node().room().spaces();
        let disks = spaces.iter().map(|(dir, space)| {
            json!({ "directory": dir, "free_bytes": space.free_bytes, "total_bytes": space.total_bytes })
        });
        let report = json!({
            "version": env!("CARGO_PKG_VERSION"),
            "settings": self.config.settings,
            "disks": disks.collect::<Vec<_>>(),
            "warnings": self.config.log.recent.lines(),
        });
        Ok(format!("{report:#}\n"))
    }

    /// The clients that do most, and the calls that took longest.
    async fn load(&self, who: &Credentials) -> Result<String, HttpError> {
        self.allow_root(who).await?;
        let load = self.load.clone().ok_or(BUSY)?;
        let clients = self.counting.run(move || load.look()).await.map_err(|_| BUSY)?;
        let clients = clients.iter().map(|client| {
            json!({
                "address": remote(client.from),
                "connections": client.connections,
                "agent": client.agent.as_ref().and_then(|agent| agent.to_str().ok()),
                "user": self.access.name(&client.credentials),
                "requests_per_second": client.requests,
                "received_bytes_per_second": client.received_bytes,
                "sent_bytes_per_second": client.sent_bytes,
            })
        });
        let slowest = self.stopwatch.slowest.as_ref().map(|slowest| slowest.list(self.stopwatch.clock.now()));
        let slowest = slowest.iter().flatten().map(|slow| {
            json!({
                "seconds": slow.took.as_secs_f64(),
                "ended_unix_seconds": slow.ended_unix_millis / 1000,
                "method": slow.method,
                "request": slow.about,
                "client": remote(slow.from),
                "result": code_name(slow.code),
                "answer_bytes": slow.answer_bytes,
            })
        });
        Ok(format!("{{\"clients\":{},\n\"slowest\":{}}}\n", list(clients), list(slowest)))
    }

    /// What the store is used for, a line a prefix: of those that the client may read as a whole.
    async fn prefixes(&self, who: &Credentials) -> Result<String, HttpError> {
        self.access.anybody(who).await.map_err(|_| USERS_ONLY)?;
        let caller = self.access.identify(who).map_err(|_| USERS_ONLY)?;
        let node = self.access.node().clone();
        let usages = self.counting.run(move || node.usage()).await.map_err(|_| BUSY)?;
        let may_read = |usage: &&Usage| {
            let [key, range_end] = match &usage.name[..] {
                // Those without a slash lie among all others.
                [] => [Bytes::from_static(b"\0"), Bytes::from_static(b"\0")],
                name => [b'/', b'/' + 1].map(|end| [name, &[end]].concat().into()),
            };
            let range = pb::RangeRequest { key, range_end, ..Default::default() };
            self.access.node().store().permit(caller.as_ref(), |guard| guard.range(&range)).is_ok()
        };
        let lines = usages.iter().filter(may_read).map(|Usage { name, keys, bytes, writes, watchers }| {
            let prefix = String::from_utf8_lossy(name);
            json!({ "prefix": prefix, "keys": keys, "bytes": bytes, "writes": writes, "watchers": watchers })
        });
        Ok(format!("{}\n", list(lines)))
    }
}

/// A line for each.
fn list(values: impl Iterator<Item = Value>) -> String {
    let lines: Vec<_> = values.map(|value| value.to_string()).collect();
    format!(
        "[{}]",
        lines.join(
            ",
"
        )
    )
}

fn shown(json: &str) -> Response<Body> {
    let json = escape::json(json).into_owned();
    let mut response = Response::new(Body::new(Full::new(Bytes::from(json))));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json; charset=utf-8"));
    response
}
