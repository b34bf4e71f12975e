//! Periodically logs the unreachable peers while a starting member waits for a leader.

use std::time::Duration;

use kelson_base::config::{Config, ids};
use kelson_store::storage::data_dir::IMPORT_RECORD;

use crate::raft::Node;
use crate::raft::transport::Peer;

/// Time between warnings. A peer that has been silent for this long is reported as missing.
const INTERVAL: Duration = Duration::from_secs(5);
/// Worded as a condition, because the import record remains after the migration is complete.
const MIGRATION_HINT: &str = "this member was imported from etcd, and kelson and etcd cannot replicate to each other. \
    If the missing members still run etcd, this member stays unready until a majority is switched to kelson. \
    Switching the member that completes that majority causes an outage until kelson elects a leader";

/// Logs a warning every `INTERVAL` while there is no leader. Runs until it is dropped.
pub(crate) async fn log_missing_peers(node: &Node, config: &Config) -> ! {
    let mut waited = Duration::ZERO;
    loop {
        tokio::time::sleep(INTERVAL).await;
        waited += INTERVAL;
        if node.leadership().leader.is_some() {
            continue;
        }
        let peers = node.peers().all();
        let missing = peers.iter().filter(|peer| peer.time_since_response().is_none_or(|silence| silence > INTERVAL));
        let missing: Vec<_> = missing.map(|peer| describe_peer(peer, node, config)).collect();
        warn_no_leader(&missing.join(", "), waited, config);
    }
}

fn warn_no_leader(missing: &str, waited: Duration, config: &Config) {
    let waited = format!("{waited:?}");
    let was_imported = config.data_dir.as_ref().is_some_and(|dir| dir.join(IMPORT_RECORD).exists());
    let hint = (was_imported && !missing.is_empty()).then_some(MIGRATION_HINT);
    tracing::warn!(missing, waited, hint, "no leader yet; waiting for unreachable members");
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

#[cfg(test)]
mod tests {
    use super::*;
    use kelson_base::logging::capture_logs;

    #[test]
    fn only_an_imported_member_with_missing_peers_explains_the_migration() {
        let dir = tempfile::tempdir().unwrap();
        let config = Config { data_dir: Some(dir.path().to_owned()), ..Config::default() };
        let warning = |missing: &str| capture_logs(|| warn_no_leader(missing, INTERVAL, &config));
        let line = warning("infra2");
        assert!(line.contains("infra2") && !line.contains("etcd"), "{line}");

        std::fs::create_dir(dir.path().join("member")).unwrap();
        std::fs::write(dir.path().join(IMPORT_RECORD), "").unwrap();
        let line = warning("infra2");
        for expected in ["infra2", "cannot replicate", "unready until a majority", "outage"] {
            assert!(line.contains(expected), "{line}");
        }
        assert!(!warning("").contains("etcd"));
    }
}
