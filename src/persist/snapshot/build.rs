//! The snapshot builder for openraft.
//!
//! openraft treats a build error as fatal. Snapshots are therefore normally written in the
//! background and handed over once they are finished. A failed write then only delays WAL purging.

use std::io;
use std::sync::Arc;

use openraft::storage::RaftSnapshotBuilder;

use super::files::SnapshotFile;
use super::{Snapshot, Snapshots, StateView};
use crate::persist::LiveState;
use crate::persist::raft_types::TypeConfig;

/// Provides openraft with the newest finished snapshot, or writes one if openraft cannot proceed
/// without it.
pub struct SnapshotBuilder {
    live: Arc<LiveState>,
    snapshots: Snapshots,
    finished: Option<Snapshot>,
}

impl SnapshotBuilder {
    /// Creates a builder that returns `finished`, or snapshots the current state if that is `None`.
    pub fn new(live: Arc<LiveState>, snapshots: Snapshots, finished: Option<Snapshot>) -> Self {
        Self { live, snapshots, finished }
    }
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotFile;

    /// Returns a placeholder if the file cannot be written, because an error here would stop the
    /// member.
    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        if let Some(finished) = self.finished.take() {
            return Ok(finished);
        }
        let (live, snapshots) = (self.live.clone(), self.snapshots.clone());
        let build = move || {
            let state = StateView::capture(&live);
            snapshots.save(&state).or_else(|error| {
                if error.kind() != io::ErrorKind::Interrupted {
                    tracing::warn!(%error, "cannot write a snapshot; will retry");
                }
                snapshots.register_placeholder(&state.applied_state)
            })
        };
        crate::base::blocking::spawn(build).await.map_err(io::Error::other)?
    }
}
