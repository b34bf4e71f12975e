//! Replaces a member's corrupt data with a copy from its peers. Called during startup when recovery
//! fails.
//!
//! Damaged data files need only their lost records (`files`). Failing that, a snapshot replaces the
//! state. If the WAL is lost, the member must also honour the votes and acknowledgements that it
//! recorded there; `raft::resync` explains how.

mod files;
mod responder;
pub(crate) mod superseded;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kelson_base::blocking;
use kelson_base::clock::Clock;
use kelson_base::config::Config;
use kelson_store::persist::applied_state::AppliedState;
use kelson_store::persist::manifest::Manifest;
use kelson_store::persist::snapshot::Snapshots;
use kelson_store::storage::data_dir::DataDir;
use kelson_store::storage::data_file::peer_records::Unfetched;
use kelson_store::storage::fs::RealDisk;
use kelson_store::storage::wal::{Wal, WalOptions};

use self::files::FileRepair;
use super::cluster_guards::stored_lineage;
use super::identity;
use crate::bootstrap::Error;
use crate::raft::guards::member_files::{MemberFiles, ORIGIN_FILE, ROLLED_BACK_FILE};
use crate::raft::log_store;
use crate::raft::resync::ResyncClient;
use crate::raft::transport::Dial;
use crate::tls::Transports;

/// Number of times that all peers are tried.
const ATTEMPTS: u32 = 60;
/// Number of attempts in which an unavailable peer is no reason to copy a whole snapshot.
const RECORD_ATTEMPTS: u32 = 10;
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// This case is checked before anything is written, so that the failed start changes nothing.
const NO_PEERS: &str = "--initial-cluster names no other member; if there are any, list them there";

/// Repairs the data files, or fetches a snapshot that covers entry `index`, from the peers in
/// `--initial-cluster` or the manifest. May leave corrupt records to the running member.
///
/// # Errors
/// Fails if no peer provides one. The error includes `reason`, the original recovery failure.
pub(crate) async fn resync_state(
    config: &Config,
    dir: &Path,
    index: u64,
    reason: String,
    dial: &Arc<dyn Dial>,
    transports: &Transports,
) -> Result<(), Error> {
    let data_dir = DataDir::open(Arc::new(RealDisk), dir, config.wal_dir.as_deref())?.unlock(&config.encryption)?;
    let Some((member_id, cluster_id)) = identity::load_ids(&data_dir)? else { return Err(Error::Recovery(reason)) };
    let stored = Snapshots::scan_member(&data_dir, false)?.1.newest;
    let state = stored.as_ref().and_then(|stored| AppliedState::decode(&stored.applied_state).ok()).unwrap_or_default();
    let mut peers = configured_peers(config);
    // The first member of a cluster that has grown is not configured with the others.
    for (id, member) in state.membership.nodes().filter(|_| !config.force_new_cluster) {
        if *id != member_id && !peers.contains(&member.peer_urls) {
            peers.push(member.peer_urls.clone());
        }
    }
    if peers.is_empty() {
        return Err(Error::Recovery(format!("{reason}; no other member has sent its state ({NO_PEERS})")));
    }
    let fetcher = Arc::new(ResyncClient::new(member_id, cluster_id, stored_lineage(&RealDisk, dir), dial.clone()));
    let snapshots = Snapshots::for_replacement(&data_dir, config.compresses_encrypted)?;
    snapshots.release_interrupted_repair(stored.as_ref())?;
    let others = state.membership.nodes().filter(|(id, _)| **id != member_id);
    let members: Vec<_> = others.map(|(id, member)| (*id, member.peer_urls.clone())).collect();
    let files = match stored.filter(|_| state.index() >= index && !members.is_empty() && !config.force_new_cluster) {
        Some(stored) => {
            let snapshots = snapshots.clone();
            let fetcher = fetcher.clone();
            let plan = blocking::spawn(move || FileRepair::plan(snapshots, fetcher, members, stored));
            plan.await.map_err(io::Error::other)??
        }
        None => None,
    };
    let repairing = repair_state(files.clone(), &peers, &reason, &snapshots, &fetcher, index);
    responder::serve_during(config, transports, &fetcher, files, repairing).await
}

/// Retries until `files` are repaired, or a peer has sent a snapshot with entry `index`.
async fn repair_state(
    mut files: Option<Arc<FileRepair>>,
    peers: &[Vec<String>],
    reason: &str,
    snapshots: &Snapshots,
    fetcher: &ResyncClient,
    mut index: u64,
) -> Result<(), Error> {
    let mut cause = String::new();
    let lacks_space = &AtomicBool::new(false);
    let mut is_superseded = false;
    for attempt in 0..ATTEMPTS {
        if let Some(repair) = &files {
            let Err(error) = repair.attempt(peers).await else { return Ok(()) };
            cause = error.to_string();
            match Unfetched::of(&error) {
                Some(Unfetched::Unavailable) => {}
                // A failed write is final, as in `commit`.
                None if error.kind() != io::ErrorKind::InvalidData => {
                    return Err(io::Error::new(error.kind(), format!("cannot repair a data file: {error}")).into());
                }
                _ => {
                    tracing::warn!(cause, "cannot fetch the lost records alone; requesting a snapshot");
                    files = None;
                }
            }
        }
        if files.is_none() || attempt >= RECORD_ATTEMPTS {
            let fetch = move |urls| async move {
                fetcher.fetch(urls, index, snapshots).await.inspect_err(|error| {
                    lacks_space.fetch_or(error.kind() == io::ErrorKind::StorageFull, Ordering::Relaxed);
                })
            };
            match try_each(peers, &fetch).await {
                Ok((from, manifest)) => {
                    commit(snapshots, manifest).await?;
                    tracing::warn!(from, reason, "replaced the corrupt state with a snapshot from a peer");
                    return Ok(());
                }
                Err(error) => cause = error,
            }
        }
        // The barrier proves that a quorum has the state without this member, so the snapshot may
        // take the space of the local files.
        if lacks_space.load(Ordering::Relaxed)
            && !is_superseded
            && let Ok((_, barrier)) = try_each(peers, &|urls| fetcher.barrier(urls)).await
        {
            index = index.max(barrier);
            snapshots.supersede_files(index)?;
            is_superseded = true;
            files = None;
        }
        pause(attempt, reason, &cause).await;
    }
    Err(Error::Recovery(format!("{reason}; no other member has sent its state ({cause})")))
}

/// Implements `--resync-from-peers`: quarantines the WAL and the state, and fetches a replacement
/// from the peers in `--initial-cluster`. The member keeps its ID.
///
/// # Errors
/// The error includes `reason`, the original recovery failure. Either nothing was changed, or the
/// next start resumes the resync.
pub(crate) async fn resync_all(
    config: &Config,
    dir: &Path,
    reason: String,
    dial: &Arc<dyn Dial>,
    transports: &Transports,
) -> Result<(), Error> {
    if identity::other_peer_urls(config).next().is_none() {
        return Err(no_quorum_error(&reason, NO_PEERS));
    }
    let data_dir = DataDir::open_for_resync(Arc::new(RealDisk), dir, config.wal_dir.as_deref())?;
    data_dir.quarantine_corrupt_keys()?;
    let data_dir = data_dir.unlock(&config.encryption)?;
    let Some((member_id, cluster_id)) = identity::load_ids(&data_dir)? else { return Err(Error::Recovery(reason)) };
    let fetcher = Arc::new(ResyncClient::new(member_id, cluster_id, stored_lineage(&RealDisk, dir), dial.clone()));
    responder::serve_during(
        config,
        transports,
        &fetcher,
        None,
        replace_all(config, &data_dir, member_id, reason, &fetcher),
    )
    .await
}

/// A failure is final. The files may be named by then, so each new download would add a copy.
async fn commit(snapshots: &Snapshots, manifest: Arc<Manifest>) -> io::Result<()> {
    let snapshots = snapshots.clone();
    blocking::spawn(move || snapshots.commit(manifest)).await.map_err(io::Error::other)?
}

fn configured_peers(config: &Config) -> Vec<Vec<String>> {
    identity::other_peer_urls(config).map(identity::url_strings).collect()
}

fn no_quorum_error(reason: &str, cause: &str) -> Error {
    Error::Recovery(format!("{reason}. --resync-from-peers needs a quorum without this member: {cause}"))
}

/// Replaces the WAL and the state with a peer's snapshot.
async fn replace_all(
    config: &Config,
    data_dir: &DataDir,
    member_id: u64,
    reason: String,
    fetcher: &ResyncClient,
) -> Result<(), Error> {
    let peers = configured_peers(config);
    let to_error = |cause: String| no_quorum_error(&reason, &cause);
    // Reach a quorum before changing anything. Without one, the local data may be the only copy.
    let (_, index) = try_peers(&peers, &reason, |urls| fetcher.barrier(urls)).await.map_err(to_error)?;
    let quarantine_name = data_dir.begin_resync()?;
    let snapshots = Snapshots::for_replacement(data_dir, config.compresses_encrypted)?;
    let fetched = try_peers(&peers, &reason, |urls| fetcher.fetch(urls, index, &snapshots)).await;
    let (from, manifest) = fetched.map_err(to_error)?;
    commit(&snapshots, manifest).await?;
    let fetched = snapshots.current().and_then(|snapshot| snapshot.meta.last_log_id);
    let last = fetched.ok_or_else(|| Error::Recovery("the received snapshot has no applied entry".to_owned()))?;
    let cipher = data_dir.cipher().cloned();
    let options = WalOptions { preallocate: false, cipher, ..WalOptions::new(Clock::system()) };
    let (wal, _) = Wal::open(data_dir.disk().clone(), data_dir.wal_dir(), options)?;
    log_store::start_log_after(&wal, member_id, last, last.leader_id.term)?;
    drop(wal);
    // Both files describe the quarantined data.
    let files = MemberFiles::new(data_dir);
    files.remove(ORIGIN_FILE)?;
    files.remove(ROLLED_BACK_FILE)?;
    data_dir.finish_resync()?;
    tracing::warn!(
        from,
        reason,
        quarantined_wal = %data_dir.wal_dir().join(&quarantine_name).display(),
        quarantined_state = %data_dir.state_dir().join(&quarantine_name).display(),
        "replaced the corrupt data with a copy from a peer; the quarantined files can be deleted"
    );
    Ok(())
}

/// Tries `request` on each peer in turn, with retries. Returns the URLs and response of the first
/// peer that succeeds, or the last error.
async fn try_peers<T, F>(
    peers: &[Vec<String>],
    reason: &str,
    request: impl Fn(Vec<String>) -> F,
) -> Result<(String, T), String>
where
    F: Future<Output = io::Result<T>>,
{
    let mut last_error = NO_PEERS.to_owned();
    for attempt in 0..ATTEMPTS {
        match try_each(peers, &request).await {
            Ok(response) => return Ok(response),
            Err(error) => last_error = error,
        }
        pause(attempt, reason, &last_error).await;
    }
    Err(last_error)
}

/// Like [`try_peers`], without retries.
async fn try_each<T, F>(peers: &[Vec<String>], request: &impl Fn(Vec<String>) -> F) -> Result<(String, T), String>
where
    F: Future<Output = io::Result<T>>,
{
    let mut last_error = NO_PEERS.to_owned();
    for urls in peers {
        let from = urls.join(",");
        match request(urls.clone()).await {
            Ok(response) => return Ok((from, response)),
            Err(error) => last_error = format!("{from}: {error}"),
        }
    }
    Err(last_error)
}

/// Waits after a failed attempt, and logs the first one.
async fn pause(attempt: u32, reason: &str, error: &str) {
    if attempt == 0 {
        tracing::error!(reason, error, "local data is corrupt; requesting a copy from the peers");
    }
    tokio::time::sleep(RETRY_DELAY).await;
}
