//! Keeps the cluster settings of a member's first start until its log holds the membership. Called
//! by `embed`.
//!
//! Some installers pass the `--initial-*` flags only while the data directory is empty, and
//! discovery runs only once. The record lets an interrupted join or bootstrap resume without them.
//! It only stands in for the flags, so every check of a first start still applies.
//!
//! ```text
//! member/first-start := {"format": 1, "joins": bool, "token": text, "members": {name: [peer URL]}}
//! ```

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use kelson_base::config::{ClusterState, Config, Url};
use kelson_store::storage::data_dir::{DataDir, Lifecycle};
use kelson_store::storage::fs::{self, RealDisk};
use kelson_store::storage::wal::Wal;
use serde::{Deserialize, Serialize};

use super::Error;
use super::identity::{other_peer_urls, url_strings};
use crate::raft::guards::member_files::MemberFiles;

const FILE: &str = "member/first-start";
const FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Record {
    format: u32,
    joins: bool,
    token: String,
    members: BTreeMap<String, Vec<String>>,
}

/// Durably records the settings of a member that has peers. Call this before the member is created.
///
/// # Errors
/// Fails if the data directory is in use or cannot be written.
pub(crate) fn save(config: &Config) -> Result<(), Error> {
    let Some(dir) = config.data_dir.as_ref().filter(|_| has_peers(config)) else { return Ok(()) };
    let record = Record {
        format: FORMAT,
        joins: config.initial_cluster_state == ClusterState::Existing,
        token: config.initial_cluster_token.clone(),
        members: listed_members(config),
    };
    let text = serde_json::to_vec(&record).expect("strings serialize to JSON");
    Ok(Lifecycle::new(Arc::new(RealDisk), dir, config.wal_dir.as_deref()).write_file(&dir.join(FILE), &text)?)
}

/// Puts the recorded settings into `config`, and returns true if it did. Flags that name other
/// peers take precedence, because the recorded members may be gone.
///
/// # Errors
/// [`Error::Recovery`] if the record is needed and unreadable.
pub(crate) fn resume(config: &mut Config) -> Result<bool, Error> {
    let Some(path) = config.data_dir.as_ref().map(|dir| dir.join(FILE)) else { return Ok(false) };
    if config.force_new_cluster || has_peers(config) && !lists_recorded_members(config) {
        return Ok(false);
    }
    let applied = match fs::read(&RealDisk, &path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(error) => Err(error.to_string()),
        Ok(text) => apply(&text, config),
    };
    applied.map_err(|reason| {
        Error::Recovery(format!(
            "cannot resume this member's first start from {} ({reason}): start it with the --initial-cluster flags \
             of that start",
            path.display()
        ))
    })?;
    tracing::info!(file = %path.display(), "resuming an interrupted first start");
    Ok(true)
}

/// Removes the record. Call this once the member has caught up with its cluster.
///
/// # Errors
/// Fails on an I/O error.
pub(crate) async fn finish(dir: &DataDir, wal: &Wal) -> io::Result<()> {
    if !dir.disk().exists(&dir.root().join(FILE))? {
        return Ok(());
    }
    // A follower applies entries before its own WAL has synced them. Appends complete in order.
    let (done, synced) = tokio::sync::oneshot::channel();
    wal.append(Vec::new(), Box::new(move |result| drop(done.send(result))));
    synced.await.map_err(io::Error::other)??;
    MemberFiles::new(dir).remove(FILE)
}

fn has_peers(config: &Config) -> bool {
    other_peer_urls(config).next().is_some()
}

fn listed_members(config: &Config) -> BTreeMap<String, Vec<String>> {
    config.initial_cluster.iter().map(|(name, urls)| (name.clone(), url_strings(urls))).collect()
}

/// Returns true if the member was created with the `--initial-cluster` that it has now. Installers
/// change the state to `existing` once there is data, which would leave no member to bootstrap.
fn lists_recorded_members(config: &Config) -> bool {
    // A self-healing member bootstraps from its own record of the founders.
    let Some(dir) = config.data_dir.as_ref().filter(|_| !config.autopilot.self_heal) else { return false };
    // The flags are the remedy for an unreadable record.
    let record = fs::read(&RealDisk, &dir.join(FILE)).ok().and_then(|text| serde_json::from_slice(&text).ok());
    record.is_some_and(|record: Record| record.format == FORMAT && record.members == listed_members(config))
        && matches!(DataDir::has_member(&RealDisk, dir), Ok(true))
}

fn apply(text: &[u8], config: &mut Config) -> Result<(), String> {
    let record: Record = serde_json::from_slice(text).map_err(|error| error.to_string())?;
    if record.format != FORMAT {
        return Err(format!("unknown format {}", record.format));
    }
    config.initial_cluster.clear();
    for (name, urls) in record.members {
        let urls = urls.iter().map(|url| Url::parse(url)).collect::<Result<_, _>>()?;
        config.initial_cluster.insert(name, urls);
    }
    config.initial_cluster_state = if record.joins { ClusterState::Existing } else { ClusterState::New };
    config.initial_cluster_token = record.token;
    config.initial_refusal = None;
    Ok(())
}
