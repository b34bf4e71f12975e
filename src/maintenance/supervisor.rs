//! Stops a member that fails inside another program's process, where it cannot simply exit, and
//! watches the files of such a member. `embed` starts these tasks.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use tokio::runtime::Handle;
use tokio::task::JoinSet;

use crate::base::blocking;
use crate::base::member_scope::{self, MemberScope};
use crate::persist::Storage;
use crate::raft::Node;
use crate::storage::wal::verify::Corruption;

/// Interval between checks of the files.
const INTERVAL: Duration = Duration::from_secs(1);
/// Size of the WAL entries that one check reads.
const WAL_SLICE_BYTES: usize = 1 << 20;
/// A failing member waits up to ten minutes for its last snapshot.
const SAVE_POLL_INTERVAL: Duration = Duration::from_millis(100);
const SAVE_POLLS_MAX: u32 = 6000;

/// Background tasks whose panics fail the member. Dropping the set aborts them.
#[derive(Default)]
pub struct SupervisedTasks(JoinSet<Infallible>);

impl SupervisedTasks {
    /// Spawns `task` on one of the member's runtimes.
    pub fn spawn_on(&mut self, task: impl Future<Output = Infallible> + Send + 'static, runtime: &Handle) {
        self.0.spawn_on(member_scope::supervise_task(Box::pin(task)), runtime);
    }

    /// Aborts all tasks.
    pub fn abort_all(&mut self) {
        self.0.abort_all();
    }
}

/// Waits for a failure in the member's scope. Then stops persisting and takes the member out of
/// Raft, so that its peers elect another leader.
pub async fn halt_on_failure(node: Arc<Node>) -> Infallible {
    let reason = MemberScope::current().failed().await;
    tracing::error!(reason, "the member has failed and stops");
    node.storage().checkpoint.mark_corrupt();
    node.storage().snapshots.stop();
    node.halt(reason).await;
    std::future::pending().await
}

/// Checks the WAL and the snapshot much sooner than the scrubber does. An embedded member has no
/// checkpoint, so these files are the only durable copy of its state.
pub async fn watch_files(node: Arc<Node>) -> Infallible {
    let (mut next_entry, mut verified) = (0, None);
    loop {
        tokio::time::sleep(node.meter().clock.until_next(INTERVAL)).await;
        let (storage, previous) = (node.storage().clone(), verified.take());
        let check = move || (check_snapshot(&storage, previous), storage.wal.verify_files(next_entry, WAL_SLICE_BYTES));
        // A panic has already failed the member.
        let Ok((snapshot, wal)) = blocking::spawn(check).await else { break };
        verified = snapshot;
        match wal {
            Ok(next) => next_entry = next,
            Err(Corruption { error, purge_index: Some(index) }) => {
                tracing::error!(%error, "replacing a corrupt WAL segment with a snapshot");
                node.storage().corrupt_wal_index.fetch_max(index, Ordering::AcqRel);
            }
            Err(Corruption { error, purge_index: None }) => {
                save_sole_copy(&node).await;
                MemberScope::current().fail(error.to_string());
                break;
            }
        }
    }
    std::future::pending().await
}

/// A file's path, and its length and modification time if they can be read.
type FileStamp = (PathBuf, Option<(u64, SystemTime)>);

/// Verifies the snapshot unless it still has the stamp `verified`, which quarantines a corrupt
/// file and makes a new snapshot due. Returns the stamp of an intact file. Blocks.
fn check_snapshot(storage: &Storage, verified: Option<FileStamp>) -> Option<FileStamp> {
    let file = storage.snapshots.finished()?.snapshot;
    let metadata = file.path().metadata().and_then(|metadata| Ok((metadata.len(), metadata.modified()?)));
    let stamp = (file.path().to_owned(), metadata.ok());
    if verified.is_none_or(|verified| verified != stamp)
        && let Err(error) = file.verify()
    {
        tracing::warn!(%error, "cannot verify the snapshot");
        return None;
    }
    Some(stamp)
}

/// Replaces a corrupt snapshot or WAL segment before an embedded member shuts down. The shutdown
/// would cancel that repair, and lose the only intact copy of the state.
pub async fn finish_repair(node: &Node) {
    let storage = node.storage();
    let is_pending =
        storage.snapshots.is_missing() || storage.corrupt_wal_index.load(Ordering::Acquire) > storage.snapshot_index();
    if is_pending && member_scope::is_embedded() {
        tokio::select! {
            () = save_sole_copy(node) => {}
            _ = node.failed() => {}
        }
    }
}

/// Rejects further writes and saves a snapshot if there is no other member. Memory then holds the
/// only intact copy of the acknowledged writes, and `kelson recover` finds them in the snapshot.
async fn save_sole_copy(node: &Node) {
    if node.member_ids().len() > 1 {
        return;
    }
    node.reject_proposals();
    let storage = node.storage();
    storage.snapshots.clear_last_error();
    // The lock waits for an entry whose writes may already be acknowledged.
    let state = storage.state.clone();
    let applied = blocking::spawn(move || state.applied_state.lock().log_id.map_or(0, |id| id.index));
    let Ok(acknowledged) = applied.await else { return };
    if storage.snapshot_index() < acknowledged {
        // Leave the writing to the retention task, which may be at work already.
        storage.snapshot_requested.notify_one();
    }
    for _ in 0..SAVE_POLLS_MAX {
        tokio::time::sleep(SAVE_POLL_INTERVAL).await;
        if storage.snapshot_index() >= acknowledged {
            return;
        }
        if storage.snapshots.last_error().is_some() {
            break;
        }
    }
    tracing::error!("cannot save the state of a member whose files are corrupt");
}
