//! The body of `/debug/member`: the health of any member, fetched over the peer connections. The
//! status page reads it, because a browser often can reach only the member that serves the page.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{OptionFuture, join_all};
use kelson_base::metrics::Metrics;
use kelson_base::proto::peer::{HealthRequest, HealthResponse};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::client_load::{self, LocalLoad};
use super::debug_report::Reporter;
use super::grpc::maintenance::Maintenance;
use super::grpc::peer::HealthSource;
use super::http::{self, Probe};
use crate::diagnosis::rules::MemberReport;
use crate::raft::Node;

/// Time for a member's readiness checks.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for a peer's response. The page waits four seconds.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);
/// Prefixes of the series that the page shows.
const SERIES: [&str; 10] = [
    "process_start_time_seconds",
    "kelson_disk_free_bytes",
    "kelson_disk_capacity_bytes",
    "kelson_build_info",
    "kelson_backup_",
    "kelson_encryption_",
    "kelson_replica",
    "etcd_debugging_mvcc_compact_revision",
    "etcd_debugging_mvcc_db_compaction_last",
    "kelson_certificate_expiry_",
];
/// Limit on the series per prefix. A CA bundle can have any number of certificates.
const SERIES_MAX: usize = 256;

/// Returns the check of the local member.
pub(crate) fn source(
    maintenance: Arc<Maintenance>,
    probe: Arc<dyn Probe>,
    node: Arc<Node>,
    reporter: Arc<Reporter>,
    load: Option<Arc<LocalLoad>>,
) -> HealthSource {
    Arc::new(move |request: HealthRequest| {
        if request.wants_load {
            local_load(load.clone()).boxed()
        } else if request.wants_diagnostics {
            diagnostics(maintenance.clone(), probe.clone(), node.clone(), reporter.clone()).boxed()
        } else {
            check(maintenance.clone(), probe.clone(), node.meter().metrics.clone()).boxed()
        }
    })
}

/// The content of `HealthResponse.diagnostics`: the data that `kelson explain` reads over HTTP.
#[derive(Deserialize, Serialize)]
pub(crate) struct Diagnostics {
    /// `None` if the scrape timed out.
    pub metrics: Option<String>,
    pub report: MemberReport,
    pub unix_millis: u64,
}

async fn diagnostics(
    maintenance: Arc<Maintenance>,
    probe: Arc<dyn Probe>,
    node: Arc<Node>,
    reporter: Arc<Reporter>,
) -> HealthResponse {
    let (mut report, scrape) =
        tokio::join!(reporter.report(), tokio::time::timeout(CHECK_TIMEOUT, node.meter().metrics.scrape(false)));
    // No rule reads the warnings, the comments or the series per gRPC method, which are most of the bytes.
    report["warnings"] = Value::Null;
    let is_needed = |line: &&str| !line.starts_with('#') && !line.starts_with("grpc_");
    let metrics =
        scrape.ok().map(|scrape| String::from_utf8_lossy(&scrape).split_inclusive('\n').filter(is_needed).collect());
    let backup = probe.backup_status().unwrap_or_else(|reason| format!("backup failed: {reason}"));
    let report = MemberReport { report, backup: probe.has_backups_enabled().then_some(backup), usage: None };
    let diagnostics = Diagnostics { metrics, report, unix_millis: node.meter().clock.unix_millis() };
    HealthResponse {
        status: Some(maintenance.status()),
        diagnostics: json!(diagnostics).to_string(),
        ..Default::default()
    }
}

async fn local_load(load: Option<Arc<LocalLoad>>) -> HealthResponse {
    let json = OptionFuture::from(load.as_deref().map(LocalLoad::to_json)).await.flatten();
    HealthResponse { load: json.map(|json| json.to_string()).unwrap_or_default(), ..Default::default() }
}

async fn check(maintenance: Arc<Maintenance>, probe: Arc<dyn Probe>, metrics: Arc<Metrics>) -> HealthResponse {
    let (problem, scrape) = tokio::join!(
        tokio::time::timeout(CHECK_TIMEOUT, http::readiness_problem(&*probe)),
        tokio::time::timeout(CHECK_TIMEOUT, metrics.scrape(false)),
    );
    // Without the series, the page shows these facts as unknown.
    let scrape = scrape.unwrap_or_default();
    let scrape = String::from_utf8_lossy(&scrape);
    let series =
        SERIES.iter().flat_map(|prefix| scrape.lines().filter(move |line| line.starts_with(*prefix)).take(SERIES_MAX));
    let mut status = maintenance.status();
    let warnings: Vec<_> = probe.warnings().into_iter().filter(|warning| !status.errors.contains(warning)).collect();
    status.errors.extend(warnings);
    HealthResponse {
        status: Some(status),
        problem: problem
            .unwrap_or_else(|_| Some("running, but its readiness check timed out".into()))
            .unwrap_or_default(),
        metrics: series.collect::<Vec<_>>().join("\n"),
        ..Default::default()
    }
}

/// Describes the member `id`, or returns `None` if there is none. `status` and `metrics` are null
/// if the member does not respond.
pub(crate) async fn describe(node: &Node, local: &HealthSource, id: u64) -> Option<Value> {
    node.members().iter().find(|member| member.id == id)?;
    let health = fetch(node, local, id, HealthRequest::default()).await;
    Some(health.map_or_else(|problem| json!({ "status": null, "problem": problem, "metrics": null }), to_json))
}

/// Returns the load on all members.
pub(crate) async fn cluster_load(node: &Node, local: &HealthSource) -> Value {
    let (members, request) = (node.members(), HealthRequest { wants_load: true, ..Default::default() });
    client_load::merge(&members, join_all(members.iter().map(|member| fetch(node, local, member.id, request))).await)
}

/// Sends `request` to the member `id`, which may be this one.
pub(crate) async fn fetch(
    node: &Node,
    local: &HealthSource,
    id: u64,
    request: HealthRequest,
) -> Result<HealthResponse, String> {
    if id == node.status().member_id {
        return Ok(local(request).await);
    }
    let peer = node.peers().get(id).ok_or("no connection to its peer port")?;
    let request = HealthRequest { envelope: peer.envelope(), ..request };
    peer.call_control(PEER_TIMEOUT, &request).await.map_err(|error| format!("no response on its peer port: {error}"))
}

/// Uses the JSON gateway's field names. IDs are strings, because JavaScript would round them.
fn to_json(health: HealthResponse) -> Value {
    let status = health.status.map(|status| {
        json!({
            "header": { "revision": status.header.unwrap_or_default().revision },
            "version": status.version,
            "leader": status.leader.to_string(),
            "raftTerm": status.raft_term,
            "raftIndex": status.raft_index,
            "raftAppliedIndex": status.raft_applied_index,
            "dbSizeInUse": status.db_size_in_use,
            "dbSizeQuota": status.db_size_quota,
            "errors": status.errors,
        })
    });
    let problem = Some(health.problem).filter(|problem| !problem.is_empty());
    json!({ "status": status, "problem": problem, "metrics": health.metrics })
}
