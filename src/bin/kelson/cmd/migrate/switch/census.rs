//! Finds the clients that use a cluster directly, which a switch would lock out or leave with stale
//! data.
//!
//! Every member counts its gRPC calls in `/metrics`, including those of the JSON gateway. The calls
//! that the [`Tally`] does not explain are other clients'. An idle client, such as an API server
//! without traffic, shows by its open streams. Calls during a scrape are given the benefit of the
//! doubt, so a rare direct call can hide among many forwarded ones.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use kelson::internal::diagnosis::scrape::Scrape;

use crate::client::session::Source;
use crate::cmd::migrate::cluster::{self, Cluster};
use crate::cmd::migrate::error::{Error, Result};
use crate::cmd::migrate::tally::{Counts, Tally, Use};

/// Time for which a cluster must show no direct call.
pub const WINDOW: Duration = Duration::from_secs(10);
const INTERVAL: Duration = Duration::from_millis(500);
/// Number of consecutive readings that must show a client. A member learns late of the end of a
/// stream.
const CONFIRMATIONS: usize = 4;
/// Time for which the census waits for the slower members.
const MEMBER_GRACE: Duration = Duration::from_secs(2);
const WAY_ON: &str = "--allow-direct-clients";

/// Makes sources for a list of endpoints, with the TLS flags of the command.
pub type Connector = Arc<dyn Fn(&str) -> Result<Vec<Source>, String> + Send + Sync>;

/// Bounds on the direct calls since an unknown time, from one scrape of all members.
struct Reading {
    calls_min: Counts,
    calls_max: Counts,
    open_min: Counts,
}

/// Observes `cluster` for [`WINDOW`], and fails as soon as a direct client is proven.
pub async fn require_no_direct_clients(cluster: Cluster, connector: Connector) -> Result<()> {
    let members = find_members(&cluster, &connector).await?;
    let mut baseline = [i64::MAX; Use::ALL.len()];
    let mut streak = 0;
    let readings_min = WINDOW.div_duration_f64(INTERVAL) as usize;
    for count in 0..readings_min + CONFIRMATIONS {
        let reading = read(cluster.tally(), &members).await?;
        let evidence = reading.evidence(&baseline);
        baseline = std::array::from_fn(|index| baseline[index].min(reading.calls_max[index]));
        streak = if evidence.is_empty() { 0 } else { streak + 1 };
        if streak == CONFIRMATIONS {
            return Err(Error::Fatal(format!(
                "clients still use {cluster} directly ({}), and a switch would cut them off. Point them at \
                 --listen-addr or stop them. To cut them off, add {WAY_ON} to --switch-to",
                evidence.join(", ")
            )));
        }
        if streak == 0 && count >= readings_min {
            break;
        }
        tokio::time::sleep(INTERVAL).await;
    }
    Ok(())
}

/// Returns an address for each running member by its ID. Clients can also use a member that the
/// flags omit, so its advertised URLs are tried.
async fn find_members(cluster: &Cluster, connector: &Connector) -> Result<BTreeMap<u64, Source>> {
    let responses = cluster.survey(MEMBER_GRACE).await?;
    let mut members = BTreeMap::new();
    for (connection, status) in &responses {
        members.insert(status.member_id(), connection.member.source.clone());
    }
    let mut candidates = Vec::new();
    for member in cluster::member_list(&responses[0].0).await? {
        // An advertised URL that these TLS flags cannot serve is as unreachable as any other.
        for source in member.client_ur_ls.iter().filter_map(|url| connector(url).ok()).flatten() {
            candidates.extend((!members.contains_key(&member.id)).then_some((member.id, source)));
        }
    }
    let scrapes = join_all(candidates.iter().map(|(id, source)| scrape(*id, source))).await;
    members.extend(candidates.into_iter().zip(scrapes).filter(|(_, scrape)| scrape.is_ok()).map(|(found, _)| found));
    Ok(members)
}

async fn scrape(id: u64, member: &Source) -> Result<Scrape> {
    let is_own =
        |scrape: &Scrape| scrape.by_label("etcd_server_id", "server_id").any(|(own, _)| own == format!("{id:x}"));
    let reason = match cluster::scrape(member).await {
        Ok(scrape) if is_own(&scrape) && scrape.sum("grpc_server_started_total").is_some() => return Ok(scrape),
        Ok(_) => "it does not count this member's calls".to_owned(),
        Err(reason) => reason,
    };
    Err(Error::Fatal(format!(
        "cannot tell if clients still use {} directly, because its /metrics is unusable: {reason}. Try again, or make \
         sure that all clients use --listen-addr and add {WAY_ON} to --switch-to",
        member.endpoint
    )))
}

async fn read(tally: &Tally, members: &BTreeMap<u64, Source>) -> Result<Reading> {
    let ended_before = tally.ended();
    let scrapes = try_join_all(members.iter().map(|(id, member)| scrape(*id, member))).await?;
    Ok(Reading::new(&scrapes, &ended_before, &tally.started()))
}

impl Reading {
    fn new(scrapes: &[Scrape], own_ended_before: &Counts, own_started_after: &Counts) -> Self {
        let total = |metric: &str| {
            let mut counts = Counts::default();
            let series = scrapes.iter().flat_map(|scrape| scrape.by_labels(metric, ["grpc_service", "grpc_method"]));
            for ([service, method], count) in series {
                match Use::of(&service, &method) {
                    Some(kind) => counts[kind as usize] += count as i64,
                    // `etcdctl endpoint health` reads a key and lists the alarms. It is no client.
                    None if method == "Alarm" => counts[Use::Read as usize] -= count as i64,
                    None => {}
                }
            }
            counts
        };
        let started = total("grpc_server_started_total");
        let handled = total("grpc_server_handled_total");
        let calls_min: Counts = std::array::from_fn(|index| started[index] - own_started_after[index]);
        Self {
            calls_min,
            calls_max: std::array::from_fn(|index| started[index] - own_ended_before[index]),
            open_min: std::array::from_fn(|index| calls_min[index] - handled[index] + own_ended_before[index]),
        }
    }

    /// Describes the direct calls that are open, or newer than the lowest earlier `calls_max`.
    fn evidence(&self, baseline: &Counts) -> Vec<String> {
        let describe = |kind: Use| {
            let index = kind as usize;
            let open = if kind.stays_open() { self.open_min[index] } else { 0 };
            let count = open.max(self.calls_min[index].saturating_sub(baseline[index]));
            let name = match kind {
                Use::Write => "writes and transactions",
                Use::Watch => "watch streams",
                Use::KeepAlive => "keep-alive streams",
                Use::Wait => "calls for a lock",
                Use::Read => "reads",
            };
            (count > 0).then(|| format!("{name}: {count}"))
        };
        Use::ALL.into_iter().filter_map(describe).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_calls_that_the_tally_cannot_explain_are_evidence() {
        // Each row: the method, the member's started and handled calls, and our ended and started ones.
        for (method, started, handled, own_ended, own_started, expected) in [
            ("Put", 9, 9, 9, 9, ""),
            ("Put", 9, 7, 5, 12, ""),
            ("Put", 9, 9, 7, 7, "writes and transactions: 2"),
            ("Range", 3, 3, 0, 0, "reads: 3"),
            ("Status", 3, 3, 0, 0, ""),
            ("Watch", 4, 0, 0, 4, ""),
            // Calls that never reached the member do not hide an open stream.
            ("Watch", 5, 0, 20, 24, "watch streams: 1"),
        ] {
            let labels = format!(r#"{{grpc_method="{method}",grpc_service="etcdserverpb.KV"}}"#);
            let text =
                format!("grpc_server_started_total{labels} {started}\ngrpc_server_handled_total{labels} {handled}");
            let own = |count| Use::ALL.map(|kind| if Use::of("", method) == Some(kind) { count } else { 0 });
            let reading = Reading::new(&[Scrape::parse(&text)], &own(own_ended), &own(own_started));
            assert_eq!(reading.evidence(&Counts::default()).concat(), expected, "{method} {started}");
        }
    }
}
