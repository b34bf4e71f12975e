//! HTTP debug endpoints that reveal key names, users or file paths. The status page and
//! `kelson explain` read them. If authentication is enabled, each user sees only what their roles
//! permit.

use std::sync::Arc;
use std::time::Duration;

use ::http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tonic::body::Body;

use super::middleware::slow_log::SlowLog;
use super::router::ResponseFuture;
use crate::api::grpc::authn::{Authenticator, Credentials};
use crate::api::grpc::peer::HealthSource;
use crate::api::middleware::conn_stats::ConnStats;
use crate::api::router::format_remote_addr;
use crate::api::{gateway, http, member_health};
use crate::base::blocking::Pool;
use crate::base::escape;
use crate::config::{Config, help};
use crate::diagnosis;
use crate::maintenance::prefix_stats::{PrefixUsage, prefix_usage};
use crate::metrics::code_name;
use crate::proto::etcdserverpb as pb;

/// Settings, disk space and recent warnings, for `kelson explain`.
const REPORT_PATH: &str = "/debug/report";
/// Usage per key prefix.
const PREFIXES_PATH: &str = "/debug/prefixes";
/// The busiest clients and slowest calls. Requires `--enable-ui`.
const LOAD_PATH: &str = "/debug/load";
/// The health of the member `?id=HEX`. Requires `--enable-ui`.
const MEMBER_PATH: &str = "/debug/member";

/// Maximum health checks in flight.
const HEALTH_CHECKS_MAX: usize = 64;
/// Time for listing files. The report must also work while the disk hangs.
const LISTING_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum requests queued for a scan of the keys or connections.
const QUEUED_SCANS_MAX: usize = 8;

/// The admin endpoints of one member.
pub struct AdminEndpoints {
    /// Authenticates and authorizes requests.
    pub authn: Arc<Authenticator>,
    /// The member's configuration.
    pub config: Arc<Config>,
    /// Statistics of the client connections, if enabled.
    pub conn_stats: Option<Arc<ConnStats>>,
    /// Records the slowest calls.
    pub slow_log: Arc<SlowLog>,
    scan_pool: Pool,
    local_health: HealthSource,
    health_slots: Semaphore,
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
const BUSY: HttpError =
    HttpError(StatusCode::SERVICE_UNAVAILABLE, "too many concurrent requests for this endpoint: try again\n");

impl AdminEndpoints {
    /// Creates the endpoints.
    pub fn new(
        authn: Arc<Authenticator>,
        config: Arc<Config>,
        conn_stats: Option<Arc<ConnStats>>,
        slow_log: Arc<SlowLog>,
        local_health: HealthSource,
    ) -> Self {
        Self {
            authn,
            config,
            conn_stats,
            slow_log,
            scan_pool: Pool::new(1, QUEUED_SCANS_MAX),
            local_health,
            health_slots: Semaphore::new(HEALTH_CHECKS_MAX),
        }
    }

    /// Returns true if `request` is for one of these endpoints.
    pub fn matches(&self, request: &Request<Incoming>) -> bool {
        let path = request.uri().path();
        let is_known_path = [REPORT_PATH, PREFIXES_PATH, diagnosis::autopilot::PATH].contains(&path)
            || [LOAD_PATH, MEMBER_PATH].contains(&path) && self.conn_stats.is_some();
        is_known_path && request.method() == Method::GET
    }

    /// Serves a request. `endpoints` applies the host check and the CORS policy.
    pub fn serve(self: &Arc<Self>, request: Request<Incoming>, endpoints: Arc<http::HttpEndpoints>) -> ResponseFuture {
        let this = self.clone();
        let (parts, _) = request.into_parts();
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
        let leftovers = self.leftovers().await;
        let spaces = self.authn.node().storage().disk_space.spaces();
        let disks = spaces.iter().map(|(dir, space)| {
            json!({ "directory": dir, "free_bytes": space.free_bytes, "total_bytes": space.total_bytes })
        });
        let report = json!({
            "version": env!("CARGO_PKG_VERSION"),
            "commit": help::commit(),
            "settings": self.config.settings,
            "disks": disks.collect::<Vec<_>>(),
            "encryption_leftovers": leftovers,
            "warnings": self.config.log.recent.lines(),
        });
        Ok(format!("{report:#}\n"))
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

    /// Returns the paths that encryption does not cover, or `None` if they cannot be listed now.
    async fn leftovers(&self) -> Option<Vec<String>> {
        let node = self.authn.node().clone();
        let listing = self.scan_pool.run(move || node.storage().leftovers());
        let Ok(Ok(Ok(paths))) = tokio::time::timeout(LISTING_TIMEOUT, listing).await else { return None };
        Some(paths.iter().map(|path| path.display().to_string()).collect())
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
