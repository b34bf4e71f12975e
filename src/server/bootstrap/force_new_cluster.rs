//! `--force-new-cluster`: turns a surviving member into a single-member cluster that keeps all its
//! data. Called during startup, after recovery.
//!
//! Forcing two members would create two clusters, so the flag is rejected while another member is
//! running. Forcing one member twice would remove the members that joined in between, so the flag
//! takes effect only once, until the member is started without it. A directory that is created
//! under the flag counts as forced, because it may replace the disk that was.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join_all;
use kelson_base::clock::Clock;
use kelson_base::config::Config;
use kelson_base::proto::etcdserverpb as pb;
use kelson_store::persist::raft_types::MemberInfo;
use kelson_store::persist::replay;
use kelson_store::state::{Command, ResponseMode, Store};
use kelson_store::storage::data_dir::DataDir;
use kelson_store::storage::fs::RealDisk;

use super::recover::MemberStorage;
use super::{identity, revision_bump};
use crate::bootstrap::Error;
use crate::raft::force_new_cluster;
use crate::raft::guards::history;
use crate::raft::transport::{Dial, fetch_members, first_response_timeout};

/// Removes `--force-new-cluster` from `config` if the data directory has used it, so that it changes
/// nothing. Returns true if it did. The caller must then skip [`apply_if_requested`], which would take
/// the flag for withdrawn and allow it again.
pub(crate) fn drop_used_flag(config: &mut Config) -> bool {
    let is_used =
        config.force_new_cluster && config.data_dir.as_ref().is_some_and(|dir| DataDir::was_forced(&RealDisk, dir));
    if is_used {
        warn_ignored("it was already applied; start once without the flag before using it again");
        config.force_new_cluster = false;
    }
    is_used
}

fn warn_ignored(reason: &str) {
    tracing::warn!("--force-new-cluster has no effect: {reason}");
}

/// Applies `--force-new-cluster` if it is set. Returns `None` if the caller must reopen the
/// storage. `random` identifies the new history.
///
/// # Errors
/// [`Error::Recovery`] if another member is running, or an I/O error.
pub async fn apply_if_requested(
    config: &Arc<Config>,
    storage: MemberStorage,
    dial: &Arc<dyn Dial>,
    random: u64,
) -> Result<Option<MemberStorage>, Error> {
    let Some(data_dir) = &storage.data_dir else { return Ok(Some(storage)) };
    let forced_by = data_dir.forced_by()?;
    if !config.force_new_cluster {
        // Another member that was given this volume by mistake says nothing about its owner's
        // flags.
        if forced_by.is_some_and(|name| name == config.name || !config.initial_cluster.contains_key(&name)) {
            data_dir.set_forced_by(None)?;
        }
        return Ok(Some(storage));
    }
    if forced_by.is_some() {
        // The volume has appeared since `drop_used_flag` looked.
        return Err(Error::Initial("the data directory has changed during this start: start again".to_owned()));
    }
    if storage.applied_state.log_id.is_none() && storage.recovered.last.is_none() {
        warn_ignored("there is no data yet");
        data_dir.set_forced_by(Some(&config.name))?;
        return Ok(Some(storage));
    }
    let Some((own_id, cluster_id)) = identity::load_ids(data_dir)? else {
        warn_ignored("this is already a single-member cluster");
        return Ok(Some(storage));
    };
    let replayed = kelson_base::blocking::spawn(move || {
        let mut storage = storage;
        replay::wal(&storage.wal, &storage.store, &mut storage.applied_state, storage.snapshots.dir()).map(|()| storage)
    });
    let storage = replayed.await.map_err(std::io::Error::other)??;
    let others: BTreeMap<u64, MemberInfo> = storage
        .applied_state
        .membership
        .nodes()
        .filter(|(id, _)| **id != own_id)
        .map(|(&id, info)| (id, info.clone()))
        .collect();
    if let Some(data_dir) = &storage.data_dir
        && data_dir.is_first_start_after_restore()
        && config.autopilot.self_heal
        && !others.is_empty()
    {
        warn_ignored("it may be left over from before the restore; start once without the flag before using it");
        data_dir.set_forced_by(Some(&config.name))?;
        return Ok(None);
    }
    ensure_own_volume(config, own_id, &storage.store)?;
    ensure_no_peer_is_running(&others, cluster_id, dial).await?;
    let config = config.clone();
    let task = kelson_base::blocking::spawn(move || remove_other_members(&config, own_id, &others, &storage, random));
    task.await.map_err(std::io::Error::other)??;
    Ok(None)
}

/// Rejects the data of another member in `--initial-cluster`, which lacks the marker that disarms a
/// leftover flag. A copy that is started under a list of its own passes.
fn ensure_own_volume(config: &Config, own_id: u64, store: &Store) -> Result<(), Error> {
    let owner = store.member(own_id).unwrap_or_default().name;
    if owner == config.name || !config.initial_cluster.contains_key(&owner) {
        return Ok(());
    }
    Err(Error::Recovery(format!(
        "cannot apply --force-new-cluster: this is the data of member {owner:?}, not of {:?}. Attach this member's own \
         volume or, to continue with this data, remove {owner:?} from --initial-cluster",
        config.name
    )))
}

async fn ensure_no_peer_is_running(
    others: &BTreeMap<u64, MemberInfo>,
    cluster_id: u64,
    dial: &Arc<dyn Dial>,
) -> Result<(), Error> {
    let deadline = first_response_timeout(&**dial);
    let probes = others.values().map(async |info| {
        let response = fetch_members(dial.clone(), info.peer_urls.clone(), false, deadline).await;
        // The member may have healed under another ID since this data was written.
        response.is_ok_and(|response| response.cluster_id == cluster_id)
    });
    let running = join_all(probes).await;
    let Some((_, (id, info))) = running.into_iter().zip(others).find(|(is_running, _)| *is_running) else {
        return Ok(());
    };
    Err(Error::Recovery(format!(
        "cannot apply --force-new-cluster: member {id:x} is running at {}. If that member was started with the \
         flag, it is the new cluster: add this member to it (etcdctl member add) and start with an empty data \
         directory. Otherwise stop that member first, and do not restart it",
        info.peer_urls.join(",")
    )))
}

/// Gives the state a new history ID. Also clears the names of `others`, including those of their
/// former IDs, because the autopilot would take them for members that an operator wants to stay
/// out.
fn start_history(store: &Store, others: &BTreeMap<u64, MemberInfo>, random: u64) {
    store.apply_with_mode(&history::fork(store, random), ResponseMode::StatusOnly);
    let names: Vec<String> = others.keys().filter_map(|id| Some(store.member(*id)?.name)).collect();
    for member in store.members().iter().filter(|member| !member.name.is_empty() && names.contains(&member.name)) {
        let cleared = pb::Member { id: member.id, ..pb::Member::default() };
        store.apply_with_mode(&Command::Publish(cleared), ResponseMode::StatusOnly);
    }
}

/// Removes `others` from the membership and records that the flag was applied. Starts a new
/// history and bumps the revision even without others, because the data may be an old copy from
/// before they joined. Blocks.
fn remove_other_members(
    config: &Config,
    own_id: u64,
    others: &BTreeMap<u64, MemberInfo>,
    storage: &MemberStorage,
    random: u64,
) -> Result<(), Error> {
    let member_id = format!("{own_id:x}");
    let peer_urls = identity::url_strings(&config.initial_advertise_peer_urls);
    let MemberStorage { wal, recovered, store, applied_state, snapshots, .. } = storage;
    start_history(store, others, random);
    let previous_revision = store.revision();
    // A replica receives the missing revisions from its source again.
    if !store.is_replica() {
        store.bump_revision(revision_bump::for_cluster(previous_revision, &Clock::system()));
    }
    force_new_cluster::make_single_member(own_id, peer_urls, wal, recovered, store, applied_state.clone(), snapshots)?;
    let removed = others.keys().map(|id| format!("{id:x}")).collect::<Vec<_>>().join(",");
    tracing::warn!(
        member_id,
        removed,
        previous_revision,
        revision = store.revision(),
        "--force-new-cluster: this is now a single-member cluster; remove the flag before the next start"
    );
    match &storage.data_dir {
        Some(data_dir) => Ok(data_dir.set_forced_by(Some(&config.name))?),
        None => Ok(()),
    }
}
