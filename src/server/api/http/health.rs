//! Health endpoints: `/health` for etcd's tools, and `/livez` and `/readyz` for Kubernetes probes.

use http::StatusCode;
use kelson_base::proto::etcdserverpb as pb;

use super::response::{self, HttpResponse, Query};
use super::{HttpEndpoints, Probe};

/// A check run by `/livez` or `/readyz`. Variants are in the order of the verbose output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HealthCheck {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
    Backup,
}

const LIVEZ: &[HealthCheck] = &[HealthCheck::SerializableRead];
const READYZ: &[HealthCheck] = &[
    HealthCheck::DataCorruption,
    HealthCheck::SerializableRead,
    HealthCheck::LinearizableRead,
    HealthCheck::NonLearner,
];

/// Checks served only at `/readyz/<name>`. They are not part of `/readyz`, because a failure must
/// not take the member out of a load balancer.
const OPT_IN: &[HealthCheck] = &[HealthCheck::Backup];

/// A path under `/livez` or `/readyz`, resolved to its checks.
pub(crate) struct HealthEndpoint {
    /// `livez` or `readyz`.
    kind: &'static str,
    checks: Vec<HealthCheck>,
}

impl HealthEndpoint {
    /// Resolves `path`, or returns `None` if it is not a health endpoint.
    pub(crate) fn from_path(path: &str) -> Option<Self> {
        for (kind, checks) in [("livez", LIVEZ), ("readyz", READYZ)] {
            let Some(rest) = path.strip_prefix('/').and_then(|path| path.strip_prefix(kind)) else { continue };
            if rest.is_empty() {
                return Some(Self { kind, checks: checks.to_vec() });
            }
            let opt_in = if kind == "readyz" { OPT_IN } else { &[] };
            let mut known = checks.iter().chain(opt_in);
            let selected = rest.strip_prefix('/').and_then(|name| known.find(|check| check.name() == name));
            return selected.map(|check| Self { kind, checks: vec![*check] });
        }
        None
    }

    /// Runs the checks. The response lists each result on failure or with `?verbose`.
    pub(crate) async fn handle(&self, endpoints: &HttpEndpoints, query: &Query) -> HttpResponse {
        let mut lines = String::new();
        let mut failed = Vec::new();
        for check in self.checks.iter().filter(|check| !query.values("exclude").any(|name| name == check.name())) {
            let result = check.run(endpoints.probe.as_ref()).await;
            self.record_metrics(endpoints, *check, result.is_ok());
            match result {
                Ok(detail) => lines += &format!("[+]{} ok{detail}\n", check.name()),
                Err(error) => {
                    lines += &format!("[-]{} failed: {error}\n", check.name());
                    failed.push(check.name());
                }
            }
        }
        if !failed.is_empty() {
            // `kelson explain` probes the backup check even if backups are disabled. Do not warn
            // about that.
            if failed != [HealthCheck::Backup.name()] || endpoints.probe.has_backups_enabled() {
                let path = format!("/{}", self.kind);
                tracing::warn!(path, reason = lines, "status-code" = 503, "Health check error");
            }
            return response::error(StatusCode::SERVICE_UNAVAILABLE, &lines);
        }
        response::no_sniff(response::text(if query.has("verbose") { lines + "ok\n" } else { "ok\n".into() }))
    }

    fn record_metrics(&self, endpoints: &HttpEndpoints, check: HealthCheck, passed: bool) {
        let health = &endpoints.metrics.health;
        let status = if passed { "success" } else { "error" };
        health.check.with_label_values(&[self.kind, check.name()]).set(f64::from(u8::from(passed)));
        health.checks.with_label_values(&[self.kind, check.name(), status]).inc();
    }
}

impl HealthCheck {
    fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
            Self::Backup => "backup",
        }
    }

    /// Runs the check. On success, returns the text to print after `ok`, which is empty for etcd's
    /// checks.
    async fn run(self, probe: &dyn Probe) -> Result<String, String> {
        let result = match self {
            Self::DataCorruption => match probe.alarms().iter().find(|alarm| alarm.alarm() == pb::AlarmType::Corrupt) {
                Some(_) => Err("alarm activated: CORRUPT".into()),
                None => Ok(()),
            },
            Self::SerializableRead => probe.serializable_read().await,
            Self::LinearizableRead => probe.linearizable_read().await,
            Self::NonLearner if probe.is_learner() => Err("not supported for learner".into()),
            Self::NonLearner => Ok(()),
            Self::Backup => return probe.backup_status().map(|age| format!(": {age}")),
        };
        result.map(|()| String::new())
    }
}

/// Returns the first failure among the checks of `/readyz`. Being a learner is none.
pub(crate) async fn readiness_problem(probe: &dyn Probe) -> Option<String> {
    // Without a leader, the linearizable read would wait for its timeout.
    if !probe.has_leader() {
        return Some("running, no leader".to_owned());
    }
    for &check in READYZ {
        if check != HealthCheck::NonLearner
            && let Err(error) = check.run(probe).await
        {
            return Some(format!("{} failed: {error}", check.name()));
        }
    }
    None
}

/// Handles `/health`, which requires no alarms, a leader and a successful read.
/// `?serializable=true` checks only this member, and `?exclude=` ignores the named alarms.
pub(crate) async fn health(endpoints: &HttpEndpoints, query: &Query) -> HttpResponse {
    let serializable = query.values("serializable").next() == Some("true");
    let excluded: Vec<_> = query.values("exclude").collect();
    let reason = unhealthy_reason(endpoints.probe.as_ref(), serializable, &excluded).await;
    let body = |health: bool, reason: &str| {
        let reason = serde_json::Value::from(reason);
        format!(r#"{{"health":"{health}","reason":{reason}}}"#)
    };
    match reason {
        None => {
            endpoints.metrics.health.success.inc();
            // etcd leaves the reason empty on success. kelson uses it for warnings.
            response::text(body(true, &endpoints.probe.warnings().join("; ")))
        }
        Some(reason) => {
            endpoints.metrics.health.failures.inc();
            let output = body(false, &reason);
            tracing::warn!(output, "status-code" = 503, "/health error");
            response::error(StatusCode::SERVICE_UNAVAILABLE, &output)
        }
    }
}

/// Returns the first reason why the member is unhealthy, if any.
async fn unhealthy_reason(probe: &dyn Probe, serializable: bool, excluded: &[&str]) -> Option<String> {
    let alarms = probe.alarms();
    let mut names = alarms.iter().map(|alarm| alarm.alarm().as_str_name());
    if let Some(name) = names.find(|name| !excluded.contains(name)) {
        return Some(format!("ALARM {name}"));
    }
    if !serializable && !probe.has_leader() {
        return Some("RAFT NO LEADER".into());
    }
    // A learner rejects everything but serializable reads.
    if !serializable && probe.is_learner() {
        return Some("RANGE ERROR:etcdserver: rpc not supported for learner".into());
    }
    let read = if serializable { probe.serializable_read().await } else { probe.linearizable_read().await };
    read.err().map(|error| format!("RANGE ERROR:{error}"))
}
