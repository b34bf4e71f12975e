//! Replaces a state that the last run has marked as superseded with a peer's snapshot. Called before
//! recovery. `persist::snapshot::superseded` has the safety argument.

use std::sync::Arc;

use kelson_base::config::Config;
use kelson_store::persist::applied_state::AppliedState;
use kelson_store::persist::snapshot::Snapshots;
use kelson_store::persist::snapshot::superseded::Marker;
use kelson_store::storage::data_dir::{DataDir, data_files_path};
use kelson_store::storage::fs::{Disk, RealDisk};

use super::{commit, configured_peers, responder, try_peers};
use crate::bootstrap::cluster_guards::stored_lineage;
use crate::bootstrap::{Error, identity};
use crate::raft::resync::ResyncClient;
use crate::raft::transport::Dial;
use crate::tls::Transports;

/// Does nothing without a marker. After a failure, recovery decides whether the old state is usable.
pub(crate) async fn replace_if_marked(config: &Config, dial: &Arc<dyn Dial>, transports: &Transports) {
    if let Err(error) = replace(config, dial, transports).await {
        tracing::warn!(%error, "cannot replace the outdated state with a snapshot from a peer");
    }
}

async fn replace(config: &Config, dial: &Arc<dyn Dial>, transports: &Transports) -> Result<(), Error> {
    let dir = config.data_dir.as_deref().filter(|dir| !config.force_new_cluster && data_files_path(dir).is_dir());
    let Some(dir) = dir else { return Ok(()) };
    let names = RealDisk.read_dir(&data_files_path(dir))?;
    let Some(marker) = names.iter().filter_map(|name| Marker::parse(name)).max() else { return Ok(()) };
    let data_dir = DataDir::open(Arc::new(RealDisk), dir, config.wal_dir.as_deref())?.unlock(&config.encryption)?;
    let (snapshots, copies) = Snapshots::scan_member(&data_dir, config.compresses_encrypted)?;
    let Some((stored, (member_id, cluster_id))) = copies.newest.zip(identity::load_ids(&data_dir)?) else {
        return Ok(());
    };
    let state = AppliedState::decode(&stored.applied_state)?;
    // An earlier start was interrupted after its commit.
    if state.index() >= marker.index {
        return Ok(());
    }
    // The leader comes first, because the sender retains the entries after its snapshot.
    let mut members: Vec<_> = state.membership.nodes().filter(|(id, _)| **id != member_id).collect();
    members.sort_by_key(|(id, _)| **id != marker.leader);
    let mut peers: Vec<_> = members.into_iter().map(|(_, member)| member.peer_urls.clone()).collect();
    for urls in configured_peers(config) {
        if !peers.contains(&urls) {
            peers.push(urls);
        }
    }
    snapshots.supersede_files(marker.index)?;
    let fetcher = Arc::new(ResyncClient::new(member_id, cluster_id, stored_lineage(&RealDisk, dir), dial.clone()));
    let fetching = async {
        let fetched = try_peers(&peers, "the state is outdated", |urls| fetcher.fetch(urls, marker.index, &snapshots));
        let (from, manifest) = fetched.await.map_err(Error::Recovery)?;
        commit(&snapshots, manifest).await?;
        tracing::info!(from, "replaced the outdated state with a snapshot from a peer");
        Ok(())
    };
    responder::serve_during(config, transports, &fetcher, None, fetching).await
}
