//! Makes space on a follower that has had to reject the leader's snapshot. It first frees everything
//! optional. If that is not enough, it restarts to replace its state, as
//! `persist::snapshot::superseded` describes.

use std::io;
use std::time::Duration;

use kelson_base::proto::peer;
use kelson_store::persist::snapshot::superseded::Marker;

use crate::raft::exit::Exit;
use crate::raft::replica::Replica;
use crate::raft::transport::codec;

/// The time allowed for purging the WAL and deleting garbage and caches.
const RECLAIM_TIME: Duration = Duration::from_secs(2);

/// Takes the next step for a snapshot of member `leader`, which repeats its offer until it fits.
pub(in crate::raft) async fn make_space_for_snapshot(
    replica: &Replica,
    exit: &Exit,
    leader: u64,
    header: &peer::SnapshotHead,
) -> io::Result<()> {
    let last = header.last.map(codec::decode_log_id);
    // Only an entry that this member lacks proves that a quorum has the state without it.
    let Some(last) = last.filter(|_| last > replica.log_store.last()) else { return Ok(()) };
    if replica.storage.disk_space.request_space() < RECLAIM_TIME {
        return Ok(());
    }
    let snapshots = replica.storage.snapshots.clone();
    let bytes = header.bytes;
    let mark = move || snapshots.mark_superseded(Marker { index: last.index, leader }, bytes);
    if replica.log_store.catch_up_io.spawn(mark).await.map_err(io::Error::other)?? {
        let reason = "the leader's snapshot does not fit beside this member's outdated state; \
                      start the member again, which replaces that state";
        exit.halt(reason.to_owned()).await;
    }
    Ok(())
}
