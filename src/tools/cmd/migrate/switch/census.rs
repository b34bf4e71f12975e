//! Finds the clients that use a cluster directly, which a switch would lock out or leave with stale
//! data.
//!
//! Every member counts its gRPC calls in `/metrics`, including those of the JSON gateway. The calls
//! that the [`Tally`] does not explain are other clients'. An idle client, such as an API server
//! without traffic, shows by its open streams. Calls during a scrape are given the benefit of the
//! doubt. Forwarded writes pause for the first and last scrapes, so that no direct write can hide among
//! them, but a rare direct read can.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use kelson_server::diagnosis::scrape::Scrape;

use crate::cmd::migrate::cluster::{self, Cluster};
use crate::cmd::migrate::error::{Error, Result};
use crate::cmd::migrate::tally::{Counts, Tally, Use};
use crate::connect::source::Source;

/// Time for which a cluster must show no direct call.
pub(crate) const WINDOW: Duration = Duration::from_secs(10);
const INTERVAL: Duration = Duration::from_millis(500);
/// Number of consecutive readings that must show a client. A member learns late of the end of a
/// stream.
const CONFIRMATIONS: usize = 4;
/// Time for which the census waits for the slower members.
const MEMBER_GRACE: Duration = Duration::from_secs(2);
/// The longest pause of the forwarded writes. A slower scrape is repeated without one.
const PAUSE_MAX: Duration = Duration::from_secs(1);
const WAY_ON: &str = "--allow-direct-clients";

/// Makes sources for a list of endpoints, with the TLS flags of the command.
pub(crate) type Connector = Arc<dyn Fn(&str) -> Result<Vec<Source>, String> + Send + Sync>;

/// Bounds on the direct calls since an unknown time, from one scrape of all members.
struct Reading {
    calls_min: Counts,
    calls_max: Counts,
    open_min: Counts,
    /// The IDs, in hexadecimal, of the peers that the members are connected to.
    active_peers: BTreeSet<String>,
}

/// Observes `cluster` for [`WINDOW`], and fails as soon as a direct client is proven.
pub(crate) async fn require_no_direct_clients(cluster: Cluster, connector: Connector) -> Result<()> {
    let members = find_members(&cluster, &connector).await?;
    let mut baseline = [i64::MAX; Use::ALL.len()];
    let mut streak = 0;
    let readings_min = WINDOW.div_duration_f64(INTERVAL) as usize;
    for count in 0..readings_min + CONFIRMATIONS {
        let reading = match count == 0 || count >= readings_min {
            true => read_with_pause(cluster.tally(), &members).await?,
            false => read(cluster.tally(), &members).await?,
        };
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
            if let Some(peer) = reading.unobserved_peer(members.keys()) {
                return Err(cannot_tell(&format!("member {}", peer.escape_debug()), "no client URL has served it"));
            }
            break;
        }
        tokio::time::sleep(INTERVAL).await;
    }
    Ok(())
}

/// Returns an address for each running member by its ID. Clients can also use a member that the
/// flags omit, so its advertised URLs are tried. A member that is left out must be down for its peers too.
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
    Err(cannot_tell(&member.endpoint, &reason))
}

fn cannot_tell(member: &str, reason: &str) -> Error {
    Error::Fatal(format!(
        "cannot tell if clients still use {member} directly, because its /metrics is unusable: {reason}. Try again, or \
         make sure that all clients use --listen-addr and add {WAY_ON} to --switch-to"
    ))
}

async fn read_with_pause(tally: &Tally, members: &BTreeMap<u64, Source>) -> Result<Reading> {
    let paused = async {
        let _pause = tally.writes.write().await;
        read(tally, members).await
    };
    match tokio::time::timeout(PAUSE_MAX, paused).await {
        Ok(reading) => reading,
        Err(_) => read(tally, members).await,
    }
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
                if let Some(kind) = Use::of(&service, &method) {
                    counts[kind as usize] += count as i64;
                }
            }
            counts
        };
        let started = total("grpc_server_started_total");
        let handled = total("grpc_server_handled_total");
        let mut calls_min: Counts = std::array::from_fn(|index| started[index] - own_started_after[index]);
        let mut calls_max: Counts = std::array::from_fn(|index| started[index] - own_ended_before[index]);
        let open_min = std::array::from_fn(|index| calls_min[index] - handled[index] + own_ended_before[index]);
        // `etcdctl endpoint health` reads a key and lists the alarms. It is no client.
        calls_min[Use::Read as usize] -= calls_max[Use::Alarm as usize];
        calls_max[Use::Read as usize] -= calls_min[Use::Alarm as usize];
        let peers = scrapes.iter().flat_map(|scrape| scrape.by_label("etcd_network_active_peers", "Remote"));
        let active_peers = peers.filter(|(_, connections)| *connections > 0.0).map(|(id, _)| id).collect();
        Self { calls_min, calls_max, open_min, active_peers }
    }

    /// Returns a member that runs, but is not among the `observed` ones.
    fn unobserved_peer<'a>(&self, observed: impl Iterator<Item = &'a u64>) -> Option<&String> {
        let observed: BTreeSet<_> = observed.map(|id| format!("{id:x}")).collect();
        self.active_peers.iter().find(|peer| !observed.contains(*peer))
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
                Use::Alarm => return None,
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

    #[test]
    fn member_may_be_left_out_only_if_its_peers_have_lost_it() {
        let peer = |id, count| format!("etcd_network_active_peers{{Local=\"a\",Remote=\"{id}\"}} {count}\n");
        let scrape = Scrape::parse(&(peer("b", 0) + &peer("c", 1)));
        let reading = Reading::new(&[scrape], &Counts::default(), &Counts::default());
        assert_eq!(reading.unobserved_peer([0xa].iter()).unwrap(), "c");
        assert_eq!(reading.unobserved_peer([0xa, 0xc].iter()), None);
    }

    #[test]
    fn forwarded_health_checks_hide_no_direct_read() {
        let started = |method, count| {
            format!("grpc_server_started_total{{grpc_method=\"{method}\",grpc_service=\"any\"}} {count}\n")
        };
        // Five checks were forwarded, and two were direct.
        let scrape = Scrape::parse(&(started("Range", 10) + &started("Alarm", 7)));
        let own = Use::ALL.map(|kind| if matches!(kind, Use::Read | Use::Alarm) { 5 } else { 0 });
        assert_eq!(Reading::new(&[scrape], &own, &own).evidence(&Counts::default()), ["reads: 3"]);
    }
}
