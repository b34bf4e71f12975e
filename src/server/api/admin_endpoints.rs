//! HTTP debug endpoints that reveal key names, users or file paths. The status page and
//! `kelson explain` read them. If authentication is enabled, each user sees only what their roles
//! permit.

use std::sync::Arc;

use ::http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use kelson_base::blocking::Pool;
use kelson_base::escape;
use kelson_base::metrics::code_name;
use kelson_base::proto::etcdserverpb as pb;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tonic::body::Body;

use super::debug_report::Reporter;
use super::events::EventLog;
use super::findings::Findings;
use super::middleware::slow_log::SlowLog;
use super::router::ResponseFuture;
use crate::api::grpc::authn::{Authenticator, Credentials};
use crate::api::grpc::peer::HealthSource;
use crate::api::middleware::conn_stats::ConnStats;
use crate::api::router::format_remote_addr;
use crate::api::{gateway, http, member_health, render};
use crate::diagnosis;
use crate::maintenance::prefix_stats::{PrefixUsage, prefix_usage};

/// Settings, disk space and recent warnings, for `kelson explain`.
const REPORT_PATH: &str = "/debug/report";
/// Usage per key prefix.
const PREFIXES_PATH: &str = "/debug/prefixes";
/// The busiest clients and slowest calls. Requires `--enable-ui`.
const LOAD_PATH: &str = "/debug/load";
/// The health of the member `?id=HEX`. Requires `--enable-ui`.
const MEMBER_PATH: &str = "/debug/member";
/// Recent changes of the leader, the members and the alarms. Requires `--enable-ui`.
const EVENTS_PATH: &str = "/debug/events";
/// The findings of `kelson explain`. Requires `--enable-ui`.
const FINDINGS_PATH: &str = "/debug/findings";
/// Turns posted values into YAML or a diff. Requires `--enable-ui`.
const RENDER_PATH: &str = "/debug/render";

/// Maximum health checks in flight.
const HEALTH_CHECKS_MAX: usize = 64;
/// Maximum request bodies in memory.
const RENDERS_MAX: usize = 4;
/// Maximum requests queued for a scan of the keys or connections.
const QUEUED_SCANS_MAX: usize = 8;

/// The admin endpoints of one member.
pub struct AdminEndpoints {
    /// Authenticates and authorizes requests.
    pub authn: Arc<Authenticator>,
    /// Statistics of the client connections, if enabled.
    pub(crate) conn_stats: Option<Arc<ConnStats>>,
    /// Records the slowest calls.
    pub(crate) slow_log: Arc<SlowLog>,
    scan_pool: Pool,
    local_health: HealthSource,
    health_slots: Semaphore,
    render_slots: Semaphore,
    reporter: Arc<Reporter>,
    events: Arc<EventLog>,
    findings: Findings,
}

/// The status and body of an error response.
struct HttpError(StatusCode, &'static str);

const ROOT_ONLY: HttpError =
    HttpError(StatusCode::FORBIDDEN, "this endpoint requires the root role: send a root user's token\n");
const USERS_ONLY: HttpError =
    HttpError(StatusCode::FORBIDDEN, "this endpoint shows key names: send the token of a user who may read them\n");
const WEAK_LISTENER: HttpError = HttpError(
    StatusCode::FORBIDDEN,
    "this endpoint shows key names: give --listen-client-http-urls the scheme and host of --listen-client-urls\n",
);
const LOGIN_REQUIRED: HttpError = HttpError(StatusCode::FORBIDDEN, "this endpoint requires a user's token\n");
const NO_MEMBER: HttpError = HttpError(StatusCode::NOT_FOUND, "expected ?id= with a member's ID in hexadecimal\n");
const BAD_VALUES: HttpError =
    HttpError(StatusCode::BAD_REQUEST, "expected a JSON object with one or two values of up to 4 MiB each\n");
const BUSY: HttpError =
    HttpError(StatusCode::SERVICE_UNAVAILABLE, "too many concurrent requests for this endpoint: try again\n");

impl AdminEndpoints {
    /// Creates the endpoints.
    pub(super) fn new(
        authn: Arc<Authenticator>,
        reporter: Arc<Reporter>,
        events: Arc<EventLog>,
        conn_stats: Option<Arc<ConnStats>>,
        slow_log: Arc<SlowLog>,
        local_health: HealthSource,
    ) -> Self {
        Self {
            authn,
            conn_stats,
            slow_log,
            scan_pool: Pool::new(1, QUEUED_SCANS_MAX),
            local_health,
            health_slots: Semaphore::new(HEALTH_CHECKS_MAX),
            render_slots: Semaphore::new(RENDERS_MAX),
            reporter,
            events,
            findings: Findings::default(),
        }
    }

    /// Returns true if `request` is for one of these endpoints.
    pub fn matches(&self, request: &Request<Incoming>) -> bool {
        let path = request.uri().path();
        let is_known_path = [REPORT_PATH, PREFIXES_PATH, diagnosis::autopilot::PATH].contains(&path)
            || [LOAD_PATH, MEMBER_PATH, EVENTS_PATH, FINDINGS_PATH, RENDER_PATH].contains(&path)
                && self.conn_stats.is_some();
        let method = if path == RENDER_PATH { Method::POST } else { Method::GET };
        is_known_path && request.method() == method
    }

    /// Serves a request. `endpoints` applies the host check and the CORS policy.
    pub fn serve(self: &Arc<Self>, request: Request<Incoming>, endpoints: Arc<http::HttpEndpoints>) -> ResponseFuture {
        let this = self.clone();
        let (parts, body) = request.into_parts();
        Box::pin(async move {
            if let Some(response) = endpoints.intercept(&parts) {
                return response.map(Body::new);
            }
            let credentials = Credentials::from_headers(&parts.headers, &parts.extensions);
            let result = match parts.uri.path() {
                _ if parts.extensions.get::<http::key_names::Visible>().is_none() => Err(WEAK_LISTENER),
                REPORT_PATH => this.report(&credentials).await,
                diagnosis::autopilot::PATH => this.autopilot(&credentials).await,
                MEMBER_PATH => this.member(&credentials, parts.uri.query().unwrap_or_default()).await,
                EVENTS_PATH => this.events(&credentials).await,
                FINDINGS_PATH => this.findings(&credentials).await,
                RENDER_PATH => this.render(&credentials, body).await,
                LOAD_PATH => this.client_load(&credentials).await,
                _ => this.prefixes(&credentials).await,
            };
            let mut response = result
                .map_or_else(|HttpError(code, text)| gateway::text_error(code, text), |json| json_response(&json));
            response.headers_mut().extend::<HeaderMap>(endpoints.cors_headers(&parts));
            response
        })
    }

    async fn require_root(&self, credentials: &Credentials) -> Result<(), HttpError> {
        self.authn.require_root(credentials).await.map_err(|_| ROOT_ONLY)
    }

    /// Returns the settings, disk space and recent warnings.
    async fn report(&self, credentials: &Credentials) -> Result<String, HttpError> {
        self.require_root(credentials).await?;
        Ok(format!("{:#}\n", self.reporter.report().await))
    }

    /// Returns the state of automatic repair to any user, as the Status RPC does for its data.
    async fn autopilot(&self, credentials: &Credentials) -> Result<String, HttpError> {
        self.authn.require_user(credentials).await.map_err(|_| LOGIN_REQUIRED)?;
        let report = diagnosis::autopilot::Report::from(crate::autopilot::status(self.authn.node()));
        Ok(format!("{:#}\n", json!(report)))
    }

    /// Returns a member's health to any user, as the Status RPC does.
    async fn member(&self, credentials: &Credentials, query: &str) -> Result<String, HttpError> {
        self.authn.require_user(credentials).await.map_err(|_| LOGIN_REQUIRED)?;
        let id = query.strip_prefix("id=").and_then(|id| u64::from_str_radix(id, 16).ok()).ok_or(NO_MEMBER)?;
        let _slot = self.health_slots.try_acquire().map_err(|_| BUSY)?;
        let health = member_health::describe(self.authn.node(), &self.local_health, id).await.ok_or(NO_MEMBER)?;
        Ok(format!("{health:#}\n"))
    }

    /// Returns the recent events to any user. They name members, but no keys.
    async fn events(&self, credentials: &Credentials) -> Result<String, HttpError> {
        self.authn.require_user(credentials).await.map_err(|_| LOGIN_REQUIRED)?;
        Ok(format!("{:#}\n", self.events.to_json()))
    }

    /// Returns the findings that `kelson explain` would show to this user.
    async fn findings(&self, credentials: &Credentials) -> Result<String, HttpError> {
        self.authn.require_user(credentials).await.map_err(|_| LOGIN_REQUIRED)?;
        let _slot = self.health_slots.try_acquire().map_err(|_| BUSY)?;
        // Unlike `require_root`, this check does not wait for a quorum to confirm a denial.
        let caller = self.authn.identify(credentials).map_err(|_| LOGIN_REQUIRED)?;
        let node = self.authn.node();
        let is_root = !self.authn.is_enabled() || node.store().auth().load().check_root(caller.as_ref()).is_ok();
        Ok(format!("{:#}\n", self.findings.to_json(node, &self.local_health, is_root).await))
    }

    /// Renders the values in the request for any user, because it reads nothing from the store.
    async fn render(&self, credentials: &Credentials, body: Incoming) -> Result<String, HttpError> {
        self.authn.require_user(credentials).await.map_err(|_| LOGIN_REQUIRED)?;
        let _slot = self.render_slots.try_acquire().map_err(|_| BUSY)?;
        let body = render::read_body(body).await.ok_or(BAD_VALUES)?;
        self.scan_pool.run(move || render::respond(&body)).await.map_err(|_| BUSY)?.ok_or(BAD_VALUES)
    }

    /// Returns the busiest clients and the slowest calls.
    async fn client_load(&self, credentials: &Credentials) -> Result<String, HttpError> {
        self.require_root(credentials).await?;
        let conn_stats = self.conn_stats.clone().ok_or(BUSY)?;
        let clients = self.scan_pool.run(move || conn_stats.top_clients()).await.map_err(|_| BUSY)?;
        let clients = clients.iter().map(|client| {
            json!({
                "address": format_remote_addr(client.address),
                "connections": client.connections,
                "agent": client.user_agent.as_ref().and_then(|agent| agent.to_str().ok()),
                "user": self.authn.display_name(&client.credentials),
                "requests_per_second": client.requests,
                "received_bytes_per_second": client.received_bytes,
                "sent_bytes_per_second": client.sent_bytes,
            })
        });
        let slowest = self.slow_log.slowest.as_ref().map(|slowest| slowest.list(self.slow_log.clock.now()));
        let slowest = slowest.iter().flatten().map(|slow| {
            json!({
                "seconds": slow.elapsed.as_secs_f64(),
                "ended_unix_seconds": slow.ended_unix_millis / 1000,
                "method": slow.method,
                "request": slow.request_summary,
                "client": format_remote_addr(slow.remote_addr),
                "result": code_name(slow.code),
                "answer_bytes": slow.response_bytes,
            })
        });
        Ok(format!("{{\"clients\":{},\n\"slowest\":{}}}\n", json_array(clients), json_array(slowest)))
    }

    /// Returns the usage of every prefix that the caller may read in full, one per line.
    async fn prefixes(&self, credentials: &Credentials) -> Result<String, HttpError> {
        self.authn.require_user(credentials).await.map_err(|_| USERS_ONLY)?;
        let caller = self.authn.identify(credentials).map_err(|_| USERS_ONLY)?;
        let node = self.authn.node().clone();
        let usages = self.scan_pool.run(move || prefix_usage(&node)).await.map_err(|_| BUSY)?;
        let may_read = |usage: &&PrefixUsage| {
            let [key, range_end] = match &usage.name[..] {
                // Keys without a slash are spread over the whole key space.
                [] => [Bytes::from_static(b"\0"), Bytes::from_static(b"\0")],
                name => [b'/', b'/' + 1].map(|end| [name, &[end]].concat().into()),
            };
            let range = pb::RangeRequest { key, range_end, ..Default::default() };
            self.authn.node().store().authorize_with(caller.as_ref(), |guard| guard.check_range(&range)).is_ok()
        };
        let lines = usages.iter().filter(may_read).map(|PrefixUsage { name, keys, bytes, writes, watchers }| {
            let prefix = String::from_utf8_lossy(name);
            json!({ "prefix": prefix, "keys": keys, "bytes": bytes, "writes": writes, "watchers": watchers })
        });
        Ok(format!("{}\n", json_array(lines)))
    }
}

/// Formats a JSON array with one element per line.
fn json_array(values: impl Iterator<Item = Value>) -> String {
    let lines: Vec<_> = values.map(|value| value.to_string()).collect();
    format!("[{}]", lines.join(",\n"))
}

fn json_response(json: &str) -> Response<Body> {
    let json = escape::json(json).into_owned();
    let mut response = Response::new(Body::new(Full::new(Bytes::from(json))));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json; charset=utf-8"));
    response
}
