//! Periodically logs the unreachable peers while a starting member waits for a leader.

use std::convert::Infallible;
use std::time::Duration;

use crate::base::mutants::{Mutant, planted};
use crate::config::{Config, ids};
use crate::raft::Node;
use crate::raft::transport::Peer;

/// Time between warnings. A peer that has been silent for this long is reported as missing.
const INTERVAL: Duration = Duration::from_secs(5);

/// Logs a warning every [`INTERVAL`] while there is no leader. Runs until it is dropped.
pub async fn log_missing_peers(node: &Node, config: &Config) -> Infallible {
    let mut waited = Duration::ZERO;
    loop {
        tokio::time::sleep(INTERVAL).await;
        waited += INTERVAL;
        if node.leadership().leader.is_some() || planted(Mutant::MissingUnnamed) {
            continue;
        }
        let peers = node.peers().all();
        let missing = peers.iter().filter(|peer| peer.time_since_response().is_none_or(|silence| silence > INTERVAL));
        let missing: Vec<_> = missing.map(|peer| describe_peer(peer, node, config)).collect();
        let (missing, waited) = (missing.join(", "), format!("{waited:?}"));
        tracing::warn!(missing, waited, "no leader yet; waiting for unreachable members");
    }
}

/// Formats a peer's name and URLs. Uses the published name, then the name in `--initial-cluster`,
/// then the ID.
fn describe_peer(peer: &Peer, node: &Node, config: &Config) -> String {
    let members = node.store().members();
    let known = members.iter().find(|member| member.id == peer.id && !member.name.is_empty());
    let id = |urls: &[_]| ids::member_id(urls, &config.initial_cluster_token, None);
    let initial = || config.initial_cluster.iter().find(|(_, urls)| id(urls) == peer.id).map(|(name, _)| name.clone());
    let name = known.map(|member| member.name.clone()).or_else(initial);
    format!("{} at {}", name.unwrap_or_else(|| format!("{:x}", peer.id)), peer.urls().join(","))
}
