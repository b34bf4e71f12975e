//! The body of `/debug/load`: the busiest clients and the slowest calls of all members.
//! `member_health` fetches them over the peer connections.

use std::sync::Arc;

use kelson_base::blocking::Pool;
use kelson_base::metrics::code_name;
use kelson_base::proto::etcdserverpb::Member;
use kelson_base::proto::peer::HealthResponse;
use serde_json::{Value, json};

use super::grpc::authn::Authenticator;
use super::middleware::conn_stats::{CLIENTS_MAX, ConnStats, weight};
use super::middleware::slow_log::SlowLog;
use super::router::format_remote_addr;

/// Maximum requests queued for a scan of the connections.
const QUEUED_SCANS_MAX: usize = 8;

/// Reports the load on this member.
pub(crate) struct LocalLoad {
    authn: Arc<Authenticator>,
    conn_stats: Arc<ConnStats>,
    slow_log: Arc<SlowLog>,
    pool: Pool,
}

impl LocalLoad {
    pub(crate) fn new(authn: Arc<Authenticator>, conn_stats: Arc<ConnStats>, slow_log: Arc<SlowLog>) -> Self {
        Self { authn, conn_stats, slow_log, pool: Pool::new(1, QUEUED_SCANS_MAX) }
    }

    /// Returns `None` if too many requests are queued.
    pub(crate) async fn to_json(&self) -> Option<Value> {
        let (conn_stats, authn) = (self.conn_stats.clone(), self.authn.clone());
        let clients = self.pool.run(move || conn_stats.top_clients(|who| authn.display_name(who))).await.ok()?;
        let clients = clients.iter().map(|client| {
            let [requests, received_bytes, sent_bytes] = client.rates;
            json!({
                "address": format_remote_addr(client.address),
                "connections": client.connections,
                "agent": client.user_agent.as_ref().and_then(|agent| agent.to_str().ok()),
                "user": client.user.as_deref(),
                "requests_per_second": requests,
                "received_bytes_per_second": received_bytes,
                "sent_bytes_per_second": sent_bytes,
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
        Some(json!({ "clients": Value::from_iter(clients), "slowest": Value::from_iter(slowest) }))
    }
}

/// Merges the reports of `members`. `missing` names those that gave none.
pub(crate) fn merge(members: &[Member], responses: Vec<Result<HealthResponse, String>>) -> Value {
    let (mut clients, mut slowest, mut missing) = (Vec::new(), Vec::new(), Vec::new());
    for (member, response) in members.iter().zip(responses) {
        let name = if member.name.is_empty() { format!("{:x}", member.id) } else { member.name.clone() };
        let Some(load) = response.ok().and_then(|health| serde_json::from_str::<Value>(&health.load).ok()) else {
            missing.push(name);
            continue;
        };
        for (list, field) in [(&mut clients, "clients"), (&mut slowest, "slowest")] {
            for mut entry in load[field].as_array().into_iter().flatten().filter_map(Value::as_object).cloned() {
                entry.insert("member".into(), name.clone().into());
                list.push(Value::Object(entry));
            }
        }
    }
    let number = |entry: &Value, field: &str| entry[field].as_f64().unwrap_or(0.0);
    let rates = ["requests_per_second", "received_bytes_per_second", "sent_bytes_per_second"];
    let load_of = |client: &Value| weight(rates.map(|rate| number(client, rate)));
    clients.sort_by(|a, b| load_of(b).total_cmp(&load_of(a)));
    slowest.sort_by(|a, b| number(b, "seconds").total_cmp(&number(a, "seconds")));
    clients.truncate(CLIENTS_MAX);
    slowest.truncate(CLIENTS_MAX);
    json!({ "clients": clients, "slowest": slowest, "missing": missing })
}
