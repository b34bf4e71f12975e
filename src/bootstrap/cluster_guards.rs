//! Startup checks of a member against its cluster's history: the rollback marker
//! (`raft::guards::rollback`) and the origin of a restored cluster
//! (`raft::transport::restore_digest`).

use std::io;
use std::path::Path;

use super::recover::MemberStorage;
use crate::base::task;
use crate::bootstrap::Error;
use crate::raft::Identity;
use crate::raft::guards::member_files::{MemberFiles, ORIGIN_FILE, ROLLED_BACK_FILE};
use crate::raft::transport::restore_digest::Origin;
use crate::storage::fs::{Disk as _, RealDisk};

/// Rejects a data directory that is marked as rolled back, without opening it.
///
/// # Errors
/// [`Error::Recovery`] if the marker exists, or an I/O error.
pub fn reject_rolled_back(data_dir: &Path) -> Result<(), Error> {
    let marker = data_dir.join(ROLLED_BACK_FILE);
    match RealDisk.exists(&marker) {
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

/// Attaches the member files and the cluster's origin to `identity`. Computes the origin on the
/// first start after a restore.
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
            let origin = task::spawn_blocking(move || Origin::compute(&store, first));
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
    Ok(identity.with_files(files, origin))
}
