//! Reports a `--migrate-from-etcd` that finds nothing to import. Called by `embed` during startup.
//!
//! The flag may stay set on members that never ran etcd. A start is therefore rejected only if there
//! is evidence of a wrong directory.

use std::path::Path;

use crate::bootstrap::{Error, etcd_peers, identity};
use crate::config::{ClusterState, Config};
use crate::raft::transport::Dial;
use crate::storage::data_dir::{ETCD_DB, IMPORT_RECORD};
use crate::storage::fs::{Disk, RealDisk};

const NOTHING_IMPORTED: &str = "--migrate-from-etcd imported nothing";

/// Rejects a first start whose `--data-dir` is inside an etcd member's `member/`, or is the parent
/// of its data directory.
pub fn reject_nearby_data(config: &Config) -> Result<(), Error> {
    let Some(dir) = config.data_dir.as_ref().filter(|_| config.migrate_from_etcd) else { return Ok(()) };
    let mut candidates = Vec::new();
    if dir.ends_with("member/snap") || dir.ends_with("member/wal") {
        candidates.push(dir.with_file_name("snap").join("db"));
    }
    // A member that joins or heals gets its data from the cluster, and may keep old copies here.
    if config.initial_cluster_state == ClusterState::New && !config.autopilot().self_heal {
        // A directory that cannot be listed is no evidence.
        let names = RealDisk.read_dir(dir).unwrap_or_default();
        candidates.extend(names.iter().map(|name| dir.join(name).join(ETCD_DB)));
    }
    let has_data = |db: &Path| db.metadata().is_ok_and(|file| file.len() > 0);
    let Some(db) = candidates.iter().find(|db| has_data(db)) else { return Ok(()) };
    Err(Error::Recovery(format!(
        "{NOTHING_IMPORTED}: {} has no {ETCD_DB}, but {} exists. Set --data-dir to the directory that contains \
         member/, or omit the flag to start without that data",
        dir.display(),
        db.display()
    )))
}

/// Rejects a first start whose peers run etcd. The member would take an etcd member's place without
/// its data, and a majority of such members would serve an empty store.
pub async fn reject_etcd_peers(config: &Config, dial: &dyn Dial) -> Result<(), Error> {
    if !config.migrate_from_etcd || config.initial_cluster_state == ClusterState::Existing {
        return Ok(());
    }
    let peers: Vec<_> = identity::other_peer_urls(config).collect();
    let Some(url) = etcd_peers::find(&peers, dial).await else { return Ok(()) };
    Err(Error::Recovery(format!(
        "{NOTHING_IMPORTED}: this member has no data, but its peer {url} runs etcd. Set --data-dir to the directory \
         that etcd used on this host"
    )))
}

/// Warns on every start of a member that neither was imported nor is configured to join a cluster.
pub fn warn_unless_imported(config: &Config) {
    let was_imported = config.data_dir.as_ref().is_some_and(|dir| dir.join(IMPORT_RECORD).exists());
    if config.migrate_from_etcd && !was_imported && config.initial_cluster_state == ClusterState::New {
        tracing::warn!(
            "data-dir" = config.data_dir.as_ref().map(|dir| dir.display().to_string()),
            "{NOTHING_IMPORTED}: the data directory held no etcd member. If it should have, stop this member and \
             check --data-dir"
        );
    }
}
