//! The body of `/debug/findings`: the rules of `kelson explain`, applied to data that this member
//! collects over its peer connections. The status page reads it.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use kelson_base::proto::peer::HealthRequest;
use serde_json::{Value, json};
use tokio::sync::Mutex;

use super::grpc::peer::HealthSource;
use super::member_health::{self, Diagnostics};
use crate::diagnosis::autopilot::Report;
use crate::diagnosis::cluster::{Cluster, MemberStatus, Sample};
use crate::diagnosis::rules::{Finding, MemberReport, Vantage, diagnose_all};
use crate::diagnosis::scrape::Scrape;
use crate::maintenance::usage;
use crate::raft::Node;

/// Requests within this time share a poll, which limits the load on the cluster.
const POLL_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// An older poll is no baseline for the current latencies.
const BASELINE_AGE_MAX: Duration = Duration::from_secs(60);
/// A slower response says too little about the member's clock.
const CLOCK_LATENCY_MAX: Duration = Duration::from_secs(1);

/// Keeps the last two polls. Requests queue on the lock while one of them polls.
#[derive(Default)]
pub(crate) struct Findings(Mutex<Polls>);

#[derive(Default)]
struct Polls {
    previous: Option<Cluster>,
    current: Option<Cluster>,
    reports: BTreeMap<String, MemberReport>,
    polled_at: Option<Duration>,
}

impl Findings {
    /// Returns `findings`, or else `unavailable` with a reason. Only root gets the findings that
    /// come from `/debug/report`. `usage` is what this user may see.
    pub(crate) async fn to_json(
        &self,
        node: &Node,
        local: &HealthSource,
        is_root: bool,
        usage: Option<usage::Report>,
    ) -> Value {
        let mut polls = self.0.lock().await;
        let age = polls.polled_at.map_or(Duration::MAX, |time| node.meter().since(time));
        if age >= POLL_INTERVAL_MIN {
            let (cluster, reports) = poll(node, local).await;
            let previous = polls.current.take().filter(|_| age < BASELINE_AGE_MAX);
            *polls = Polls { previous, current: Some(cluster), reports, polled_at: Some(node.meter().clock.now()) };
        }
        let mut reports = polls.reports.clone();
        if !is_root {
            reports.values_mut().for_each(|member| member.report = Value::Null);
        }
        if let Some(member) = reports.values_mut().next() {
            member.usage = usage;
        }
        let (current, previous) = (polls.current.as_slice(), polls.previous.as_slice());
        let findings = diagnose_all(current, previous, &reports, Vantage::Member).concat();
        json!({ "findings": findings.iter().map(Finding::to_json).collect::<Vec<_>>(), "includes_settings": is_root })
    }
}

async fn poll(node: &Node, local: &HealthSource) -> (Cluster, BTreeMap<String, MemberReport>) {
    let members = node.members();
    let responses = join_all(members.iter().map(|member| fetch(node, local, member.id))).await;
    let autopilot = Some(Report::from(crate::autopilot::status(node))).filter(Report::is_relevant);
    let mut cluster = Cluster { id: node.header(0).cluster_id, members: Vec::new(), autopilot };
    let mut reports = BTreeMap::new();
    for (member, response) in members.into_iter().zip(responses) {
        let endpoint = format!("member {:x}", member.id);
        let sample = response.map(|(sample, report)| {
            reports.insert(endpoint.clone(), report);
            sample
        });
        cluster.members.push(MemberStatus { member, endpoint, sample });
    }
    cluster.members.sort_by_cached_key(MemberStatus::name);
    (cluster, reports)
}

async fn fetch(node: &Node, local: &HealthSource, id: u64) -> Result<(Sample, MemberReport), String> {
    let clock = &node.meter().clock;
    let started_at = clock.now();
    let request = HealthRequest { wants_diagnostics: true, ..Default::default() };
    let health = member_health::fetch(node, local, id, request).await?;
    let diagnostics: Diagnostics = serde_json::from_str(&health.diagnostics).map_err(|error| error.to_string())?;
    let offset_millis = diagnostics.unix_millis.wrapping_sub(clock.unix_millis()).cast_signed();
    let sample = Sample {
        status: health.status.unwrap_or_default(),
        taken_at: clock.now(),
        clock_offset_seconds: (node.meter().since(started_at) < CLOCK_LATENCY_MAX).then_some(offset_millis / 1000),
        metrics: diagnostics.metrics.as_deref().map(Scrape::parse).ok_or_else(|| "the scrape timed out".to_owned()),
    };
    Ok((sample, diagnostics.report))
}
