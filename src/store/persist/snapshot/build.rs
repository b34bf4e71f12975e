//! The snapshot builder for openraft.
//!
//! openraft treats a build error as fatal. The flusher therefore writes the manifests, and the
//! builder only hands one over. A failed write then only delays WAL purging.

use std::io;

use openraft::RaftSnapshotBuilder;

use super::{Snapshot, SnapshotData, Snapshots};
use crate::persist::raft_types::TypeConfig;

impl RaftSnapshotBuilder<TypeConfig> for Snapshots {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        self.current().ok_or_else(|| io::Error::other("there is no manifest"))
    }
}
