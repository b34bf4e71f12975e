//! How openraft comes to a snapshot of this member: it hears of a file when it is finished; what goes wrong before costs
//! nothing but the log, which is kept meanwhile.

use std::io;
use std::sync::Arc;

use openraft::storage::RaftSnapshotBuilder;

use super::files::SnapshotFile;
use super::{Snapshot, Snapshots, StateView};
use crate::base::mutants::{Mutant, planted};
use crate::persist::raft_types::TypeConfig;
use crate::raft::applier::Applier;

/// Gives openraft a snapshot: the newest finished one, or, where it cannot go on without, one that is written now.
pub struct SnapshotBuilder {
    applier: Arc<Applier>,
    snapshots: Snapshots,
    finished: Option<Snapshot>,
}

impl SnapshotBuilder {
    /// Of `finished`, or of the state as it is when the build begins.
    pub fn new(applier: Arc<Applier>, snapshots: Snapshots, finished: Option<Snapshot>) -> Self {
        Self { applier, snapshots, finished }
    }
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotFile;

    /// Fails only with the machine: for openraft an error here is the end of the member.
    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        if let Some(finished) = self.finished.take() {
            return Ok(finished);
        }
        let (applier, snapshots) = (self.applier.clone(), self.snapshots.clone());
        let build = move || {
            let state = StateView::capture(&applier);
            snapshots.save(&state).or_else(|error| {
                if planted(Mutant::SnapshotErrorFatal) {
                    return Err(error);
                }
                if error.kind() != io::ErrorKind::Interrupted {
                    tracing::warn!(%error, "cannot write a snapshot; will retry");
                }
                snapshots.register_placeholder(&state.applied_state)
            })
        };
        crate::base::blocking::spawn(build).await.map_err(io::Error::other)?
    }
}
