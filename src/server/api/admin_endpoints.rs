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
use kelson_store::state::usage::Grouping;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tonic::body::Body;

use super::debug_report::Reporter;
use super::events::EventLog;
use super::findings::Findings;
use super::router::ResponseFuture;
use crate::api::grpc::authn::{Authenticator, Credentials};
use crate::api::grpc::peer::HealthSource;
use crate::api::http::Query;
use crate::api::middleware::conn_stats::ConnStats;
use crate::api::{gateway, http, member_health, render};
use crate::diagnosis;
use crate::maintenance::usage::{self, PrefixUsage, UsageMeter};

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

/// The rows of a usage report without `limit`.
const USAGE_ROWS: usize = 20;
/// Maximum health checks in flight.
const HEALTH_CHECKS_MAX: usize = 64;
/// Maximum request bodies in memory.
const RENDERS_MAX: usize = 4;
/// Maximum requests queued for a scan of the keys.
const QUEUED_SCANS_MAX: usize = 8;

/// The admin endpoints of one member.
pub struct AdminEndpoints {
    /// Authenticates and authorizes requests.
    pub authn: Arc<Authenticator>,
    /// Statistics of the client connections, if enabled.
    pub(crate) conn_stats: Option<Arc<ConnStats>>,
    usage: Arc<UsageMeter>,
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
const BAD_QUERY: HttpError =
    HttpError(StatusCode::BAD_REQUEST, "expected numbers for depth and limit, and a limit of at most 1000\n");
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
        usage: Arc<UsageMeter>,
        local_health: HealthSource,
    ) -> Self {
        Self {
            authn,
            conn_stats,
            usage,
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
        let is_known_path = [REPORT_PATH, PREFIXES_PATH, usage::PATH, diagnosis::autopilot::PATH].contains(&path)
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
                usage::PATH => {
                    this.usage(&credentials, &Query::parse(&parts)).await.map(|it| format!("{}\n", json!(it)))
                }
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
        let (is_root, usage) = (self.authn.is_root(credentials), self.usage(credentials, &Query::default()).await.ok());
        Ok(format!("{:#}\n", self.findings.to_json(self.authn.node(), &self.local_health, is_root, usage).await))
    }

    /// Renders the values in the request for any user, because it reads nothing from the store.
    async fn render(&self, credentials: &Credentials, body: Incoming) -> Result<String, HttpError> {
        self.authn.require_user(credentials).await.map_err(|_| LOGIN_REQUIRED)?;
        let _slot = self.render_slots.try_acquire().map_err(|_| BUSY)?;
        let body = render::read_body(body).await.ok_or(BAD_VALUES)?;
        self.scan_pool.run(move || render::respond(&body)).await.map_err(|_| BUSY)?.ok_or(BAD_VALUES)
    }

    /// Returns the busiest clients and the slowest calls of all members.
    async fn client_load(&self, credentials: &Credentials) -> Result<String, HttpError> {
        self.require_root(credentials).await?;
        let _slot = self.health_slots.try_acquire().map_err(|_| BUSY)?;
        Ok(format!("{:#}\n", member_health::cluster_load(self.authn.node(), &self.local_health).await))
    }

    /// Returns the usage of the keys that the caller may read. The parameters are `prefix`, `depth`
    /// and `limit`.
    async fn usage(&self, credentials: &Credentials, query: &Query) -> Result<usage::Report, HttpError> {
        let readable = self.authn.readable_keys(credentials).await.map_err(|_| USERS_ONLY)?;
        let number = |name, default| query.values(name).next().map_or(Ok(default), str::parse).map_err(|_| BAD_QUERY);
        let grouping = match number("depth", 0)? {
            0 => Grouping::Causes,
            depth => Grouping::Depth(depth),
        };
        let rows_max = Some(number("limit", USAGE_ROWS)?).filter(|rows| *rows <= usage::ROWS_MAX).ok_or(BAD_QUERY)?;
        let (meter, prefix) = (self.usage.clone(), query.bytes("prefix").to_vec());
        self.scan_pool.run(move || meter.report(&prefix, grouping, rows_max, readable.as_ref())).await.map_err(|_| BUSY)
    }

    /// Returns the usage of every prefix of two segments that the caller may read in full, one per
    /// line.
    async fn prefixes(&self, credentials: &Credentials) -> Result<String, HttpError> {
        let readable = self.authn.readable_keys(credentials).await.map_err(|_| USERS_ONLY)?;
        let meter = self.usage.clone();
        let usages = self.scan_pool.run(move || meter.prefixes()).await.map_err(|_| BUSY)?;
        let may_read = |PrefixUsage { name, .. }: &&PrefixUsage| {
            // The keys without a prefix are spread over the whole key space.
            let slash: &[u8] = if name.is_empty() { b"" } else { b"/" };
            usage::may_read_prefix(readable.as_ref(), &[name, slash].concat())
        };
        let lines = usages.iter().filter(may_read).map(|PrefixUsage { name, space, writes, watchers }| {
            json!({
                "prefix": String::from_utf8_lossy(name),
                "keys": space.keys,
                "bytes": space.live_bytes,
                "history_bytes": space.history_bytes,
                "writes": writes,
                "watchers": watchers,
            })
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
