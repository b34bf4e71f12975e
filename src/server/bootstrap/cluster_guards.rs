//! Startup checks of a member against its cluster's history: the rollback marker
//! (`raft::guards::rollback`), the marker of a second cluster (`raft::guards::second_cluster`), the
//! history ID (`raft::guards::history`), the cluster's encryption (`raft::guards::encryption`) and the
//! origin of a restored cluster (`raft::transport::restore_digest`).

use std::io;
use std::path::Path;
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use kelson_base::blocking;
use kelson_base::config::{Config, Encryption};
use kelson_base::proto::peer::{ConfirmRequest, Envelope, Lineage, MembersResponse, ProbeRequest};
use kelson_store::storage::data_dir::read_evidence;
use kelson_store::storage::fs::{self, Disk};

use super::commands;
use super::identity::{load_ids, other_peer_urls, url_strings};
use super::recover::MemberStorage;
use crate::bootstrap::Error;
use crate::raft::Identity;
use crate::raft::guards::member_files::{
    HISTORY_FILE, MemberFiles, ORIGIN_FILE, ROLLED_BACK_FILE, SECOND_CLUSTER_FILE,
};
use crate::raft::guards::{encryption, history, second_cluster};
use crate::raft::transport::restore_digest::Origin;
use crate::raft::transport::{Dial, REMOVED, call_once, fetch_members, release, response_timeout};

/// Rejects a data directory that is marked as rolled back, without opening it.
///
/// # Errors
/// [`Error::Recovery`] if the marker exists, or an I/O error.
pub fn reject_rolled_back(disk: &dyn Disk, data_dir: &Path) -> Result<(), Error> {
    let marker = data_dir.join(ROLLED_BACK_FILE);
    match disk.exists(&marker) {
        Ok(true) => Err(Error::Recovery(format!(
            "this member was rolled back and must not vote: it has lost votes or log entries that it acknowledged, \
             as {} records. Start it with --resync-from-peers, or remove it from the cluster and add it again \
             without data. Remove that file only if the member's newest files are back in place, or before \
             --force-new-cluster on the last member",
            marker.display()
        ))),
        // Opening the directory reports these with their remedy.
        Err(error) if matches!(error.kind(), io::ErrorKind::NotADirectory | io::ErrorKind::PermissionDenied) => Ok(()),
        exists => Ok(exists.map(drop)?),
    }
}

/// Rejects a data directory that is marked as holding a second cluster, without opening it.
///
/// # Errors
/// [`Error::Recovery`] if the marker exists, or an I/O error.
pub(crate) fn reject_second_cluster(config: &Config, disk: &dyn Disk) -> Result<(), Error> {
    let Some(dir) = &config.data_dir else { return Ok(()) };
    let Some(evidence) = read_evidence(disk, &dir.join(SECOND_CLUSTER_FILE))? else { return Ok(()) };
    Err(Error::Recovery(format!(
        "{}. Its data may hold writes that the first cluster lacks. To return to the first cluster, move that data \
         away with {}. Then put the original data back or, if it is lost, {}. To keep the second cluster instead, \
         stop the members of the first one for good, and run {}",
        second_cluster::describe(&evidence),
        commands::set_aside(config),
        commands::REPLACE_MEMBER,
        commands::remove_file(config, SECOND_CLUSTER_FILE)
    )))
}

/// Returns the lineage in the history file of `data_dir`, if that is intact. Otherwise recovery
/// takes it from the state.
pub fn stored_lineage(disk: &dyn Disk, data_dir: &Path) -> Option<Lineage> {
    Lineage::from_file(&fs::read(disk, &data_dir.join(HISTORY_FILE)).ok()?)
}

/// Rejects a data directory whose place a running cluster of another history has taken, without
/// opening it. This keeps every byte as it is. Safety does not depend on it, so it waits only
/// briefly, and ends at the first response from the member's own history.
///
/// # Errors
/// [`Error::Recovery`], or [`Error::Removed`] after `--force-new-cluster`. Both name both
/// histories.
pub async fn reject_other_history(config: &Config, disk: &dyn Disk, dial: &Arc<dyn Dial>) -> Result<(), Error> {
    let Some(own) = config.data_dir.as_ref().and_then(|dir| stored_lineage(disk, dir)) else { return Ok(()) };
    let (own_urls, timeout) = (url_strings(&config.initial_advertise_peer_urls), response_timeout(&**dial));
    let mut requests = FuturesUnordered::new();
    for urls in other_peer_urls(config).map(url_strings) {
        let list = tokio::time::timeout(timeout, fetch_members(dial.clone(), urls.clone(), false, timeout));
        requests.push(async move { (list.await, urls) });
    }
    let (mut others, mut notices, mut was_forced_out) = (Vec::new(), Vec::new(), false);
    while let Some((list, urls)) = requests.next().await {
        let Ok(Ok(list)) = list else { continue };
        let theirs = list.lineage.unwrap_or_default();
        if theirs.id == own.id {
            return Ok(());
        }
        // Any other cluster has only taken over an old address, and must not keep this one down.
        let place = list.members.iter().find(|member| member.peer_ur_ls.iter().any(|url| own_urls.contains(url)));
        if own.conflicts_with(&theirs) && list.leader != 0 && (place.is_some() || theirs.parent == own.id) {
            others.push(format!("{} has {theirs} of cluster {:x}", urls.join(","), list.cluster_id));
            was_forced_out |= theirs.parent == own.id;
            let exiting_member = place.map_or(0, |member| member.id);
            let notice = ProbeRequest { exiting_member, other_history: own.id, ..ProbeRequest::default() };
            notices.push(async move { call_once(dial.clone(), urls, &notice, timeout).await });
        }
    }
    if others.is_empty() {
        return Ok(());
    }
    // A lost notice only keeps `kelson explain` from naming the cause.
    join_all(notices).await;
    let message = history::conflict_message(&own, &others.join(" and "));
    let message = format!("{message}. This moves the data away: {}", commands::set_aside(config));
    // A supervisor must not restart such a member, which could form a second quorum.
    Err(if was_forced_out { Error::Removed(format!("{REMOVED}: {message}")) } else { Error::Recovery(message) })
}

/// Rejects a start beside a running member whose release is too old. It comes before a data directory
/// is converted, so that its release can still start on it.
///
/// # Errors
/// [`Error::Recovery`].
pub(crate) async fn reject_outdated_peers(config: &Config, dial: &Arc<dyn Dial>) -> Result<(), Error> {
    let (own_urls, timeout) = (url_strings(&config.initial_advertise_peer_urls), response_timeout(&**dial));
    let find_outdated = async |urls: Vec<String>| {
        let list = fetch_members(dial.clone(), urls.clone(), false, timeout).await.ok()?;
        // Any other cluster has only taken over an old address.
        let from = list.members.iter().find(|member| member.peer_ur_ls.iter().any(|url| own_urls.contains(url)))?.id;
        // A sole voter takes an unknown caller for a member of an earlier cluster, and stops.
        let envelope = Envelope { cluster_id: list.cluster_id, from, to: list.member_id, ..Envelope::default() };
        let handshake = ConfirmRequest { envelope: Some(envelope), shown: Some(0), ..ConfirmRequest::default() };
        let response = call_once(dial.clone(), urls, &handshake, timeout).await.ok()?;
        release::is_outdated(&response).then_some(list.member_id)
    };
    let checks =
        other_peer_urls(config).map(|urls| tokio::time::timeout(timeout * 2, find_outdated(url_strings(urls))));
    match join_all(checks).await.into_iter().flatten().flatten().next() {
        Some(id) => Err(Error::Recovery(release::describe_outdated(&format!("{id:x}")))),
        None => Ok(()),
    }
}

/// Rejects a cluster of one that a restore has made without this member's flags, if those list other
/// members. Each of them may have been restored in the same way.
///
/// # Errors
/// [`Error::Recovery`].
pub(crate) fn reject_split_restore(config: &Config, opened: &MemberStorage) -> Result<(), Error> {
    let members: Vec<_> = opened.applied_state.membership.nodes().collect();
    let own_urls = url_strings(&config.initial_advertise_peer_urls);
    let is_unnamed = matches!(members[..], [(_, only)] if !only.peer_urls.iter().any(|url| own_urls.contains(url)));
    if is_unnamed && other_peer_urls(config).next().is_some() {
        return Err(Error::Recovery(
            "this member was restored as a cluster of one, but --initial-cluster lists others, so each of them could \
             become a separate cluster. Restore every member again, with its --name, its --initial-advertise-peer-urls \
             and the whole --initial-cluster. To run it alone, list only this member in --initial-cluster"
                .to_owned(),
        ));
    }
    Ok(())
}

/// Rejects a member without a key setting if every other voter responds that it encrypts its data.
/// Ends at the first one that does not.
///
/// # Errors
/// [`Error::Recovery`].
pub(crate) async fn reject_missing_key(
    config: &Config,
    opened: &MemberStorage,
    dial: &Arc<dyn Dial>,
) -> Result<(), Error> {
    let ids = opened.data_dir.as_ref().filter(|_| config.encryption == Encryption::default()).map(load_ids);
    let Some((me, cluster_id)) = ids.transpose()?.flatten() else { return Ok(()) };
    let (membership, timeout) = (&opened.applied_state.membership, response_timeout(&**dial));
    let others = membership.voter_ids().filter(|id| *id != me).filter_map(|id| membership.get_node(&id));
    let lists: FuturesUnordered<_> = others
        .map(|voter| {
            tokio::time::timeout(timeout, fetch_members(dial.clone(), voter.peer_urls.clone(), false, timeout))
        })
        .collect();
    let is_encrypted =
        |list| matches!(list, Ok(Ok(MembersResponse { is_encrypted: true, cluster_id: id, .. })) if id == cluster_id);
    if !lists.is_empty() && lists.all(|list| std::future::ready(is_encrypted(list))).await {
        return Err(Error::Recovery(encryption::describe("all other voters encrypt their data")));
    }
    Ok(())
}

/// Determines the lineage of the recovered data, and brings the history file up to date.
async fn recover_lineage(files: &MemberFiles, opened: &MemberStorage) -> Result<Lineage, Error> {
    let stored = files.read(HISTORY_FILE)?.as_deref().and_then(Lineage::from_file);
    let (wal, recovered, store) = (opened.wal.clone(), opened.recovered.clone(), opened.store.clone());
    let (from_file, applied) = (stored.clone(), opened.applied_state.clone());
    let lineage = blocking::spawn(move || history::recover(from_file, &wal, &recovered, &store, applied));
    let lineage = lineage.await.map_err(io::Error::other)??;
    if lineage.id == 0 {
        files.remove(HISTORY_FILE)?;
    } else if stored.as_ref() != Some(&lineage)
        && let Err(error) = files.write(HISTORY_FILE, lineage.to_file()).await
    {
        tracing::warn!(%error, "cannot store the history ID; the next start tries again");
        files.remove(HISTORY_FILE)?;
    }
    Ok(lineage)
}

/// Attaches the member files, the lineage and the cluster's origin to `identity`. Computes the
/// origin on the first start after a restore.
///
/// # Errors
/// Fails on I/O errors.
pub async fn attach(identity: Identity, opened: &MemberStorage) -> Result<Identity, Error> {
    let Some(data_dir) = &opened.data_dir else { return Ok(identity) };
    let (files, state) = (MemberFiles::new(data_dir), &opened.applied_state);
    let stored = files.read(ORIGIN_FILE)?;
    // A restore makes the membership its last entry, and leaves no member published.
    let is_fresh_restore =
        data_dir.was_restored()? && *state.membership.log_id() == state.log_id && opened.store.members().is_empty();
    let origin = match state.log_id.filter(|_| is_fresh_restore) {
        // A cluster of one has no other restored member to compare with.
        Some(_) if state.membership.nodes().nth(1).is_none() => {
            files.remove(ORIGIN_FILE)?;
            None
        }
        Some(first) => {
            let store = opened.store.clone();
            let origin = blocking::spawn(move || Origin::compute(&store, first));
            let origin = origin.await.map_err(io::Error::other)?.map_err(io::Error::other)?;
            if stored.as_deref().and_then(Origin::from_file) != Some(origin) {
                files.write(ORIGIN_FILE, origin.to_file()).await?;
            }
            tracing::info!(%origin, revision = opened.store.revision(), "starting from a restored snapshot");
            Some(origin)
        }
        None => stored.and_then(|stored| {
            let origin = Origin::from_file(&stored);
            if origin.is_none() {
                let file = data_dir.root().join(ORIGIN_FILE);
                tracing::warn!(
                    file = %file.display(),
                    "ignoring a corrupt origin file; the leader's origin replaces it"
                );
            }
            origin
        }),
    };
    let lineage = recover_lineage(&files, opened).await?;
    Ok(identity.with_files(files, origin, lineage))
}
