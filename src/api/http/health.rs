//! `/health` for etcd's own tools, `/livez` and `/readyz` for Kubernetes.

use http::StatusCode;

use super::response::{self, HttpResponse, Query};
use super::{HttpEndpoints, Probe};
use crate::proto::etcdserverpb as pb;

/// One check of `/livez` or `/readyz`. Their order is the order of the verbose answer.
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

/// What can be asked by name alone, for a member is ready without it: who is told otherwise sends its clients elsewhere.
const OPT_IN: &[HealthCheck] = &[HealthCheck::Backup];

/// A path under `/livez` or `/readyz`, and the checks that it stands for.
pub struct HealthEndpoint {
    /// `livez` or `readyz`.
    kind: &'static str,
    checks: Vec<HealthCheck>,
}

impl HealthEndpoint {
    /// The endpoint at a path, if there is one.
    pub fn from_path(path: &str) -> Option<Self> {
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

    /// Runs the checks. A failure always shows all of them, a success only if `verbose` is asked for.
    pub async fn handle(&self, endpoints: &HttpEndpoints, query: &Query) -> HttpResponse {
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
            // Who keeps no backups knows it, and is asked for them by `kelson explain`.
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

    /// What is wrong; else what there is to say behind `ok`, which for etcd's own checks is nothing.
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

/// `/health`: no alarm, a leader, a read. With `serializable=true` this member alone is asked; alarms named by
/// `exclude` are passed over.
pub async fn health(endpoints: &HttpEndpoints, query: &Query) -> HttpResponse {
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
            // etcd's reason is empty here; a member that serves although something is wrong says what.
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

/// The first reason not to be well.
async fn unhealthy_reason(probe: &dyn Probe, serializable: bool, excluded: &[&str]) -> Option<String> {
    let alarms = probe.alarms();
    let mut names = alarms.iter().map(|alarm| alarm.alarm().as_str_name());
    if let Some(name) = names.find(|name| !excluded.contains(name)) {
        return Some(format!("ALARM {name}"));
    }
    if !serializable && !probe.has_leader() {
        return Some("RAFT NO LEADER".into());
    }
    let read = if serializable { probe.serializable_read().await } else { probe.linearizable_read().await };
    read.err().map(|error| format!("RANGE ERROR:{error}"))
}
