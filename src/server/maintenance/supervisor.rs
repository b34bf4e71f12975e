//! Stops a member that fails inside another program's process, where it cannot simply exit, and
//! watches the files of such a member. `embed` starts these tasks.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kelson_base::blocking;
use kelson_base::member_scope::{self, MemberScope};
use kelson_store::persist::Storage;
use kelson_store::persist::manifest;
use kelson_store::storage::data_file::is_data_loss;
use kelson_store::storage::fs::FileStat;
use kelson_store::storage::wal::verify::Corruption;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use crate::raft::Node;

/// Interval between checks of the files.
const INTERVAL: Duration = Duration::from_secs(1);
/// Size of the WAL entries that one check reads.
const WAL_SLICE_BYTES: usize = 1 << 20;

/// Background tasks whose panics fail the member. Dropping the set aborts them.
#[derive(Default)]
pub(crate) struct SupervisedTasks(JoinSet<!>);

impl SupervisedTasks {
    /// Spawns `task` on one of the member's runtimes.
    pub(crate) fn spawn_on(&mut self, task: impl Future<Output = !> + Send + 'static, runtime: &Handle) {
        self.0.spawn_on(member_scope::critical_task(Box::pin(task)), runtime);
    }

    /// Aborts all tasks.
    pub(crate) fn abort_all(&mut self) {
        self.0.abort_all();
    }
}

/// Waits for a failure in the member's scope. Then stops persisting and takes the member out of
/// Raft, so that its peers elect another leader.
pub(crate) async fn halt_on_failure(node: Arc<Node>) -> ! {
    let reason = MemberScope::current().failed().await;
    tracing::error!(reason, "the member has failed and stops");

    node.storage().snapshots.stop();
    node.halt(reason).await;
    std::future::pending().await
}

/// Checks the WAL and the data files much sooner than the scrubber does, because an embedded member
/// is usually the only one, and its directory is exposed to the host program.
pub(crate) async fn watch_files(node: Arc<Node>) -> ! {
    let (mut next_entry, mut verified) = (0, FileStamps::new());
    loop {
        tokio::time::sleep(node.meter().clock.until_next(INTERVAL)).await;
        let (storage, previous) = (node.storage().clone(), std::mem::take(&mut verified));
        let check =
            move || (check_data_files(&storage, &previous), storage.wal.verify_files(next_entry, WAL_SLICE_BYTES));
        // A panic has already failed the member.
        let Ok((snapshot, wal)) = blocking::spawn(check).await else { break };
        verified = snapshot;
        match wal {
            Ok(next) => next_entry = next,
            Err(Corruption { error, purge_index: Some(index) }) => {
                tracing::error!(%error, "replacing a corrupt WAL segment with a snapshot");
                node.storage().state.metrics.disk.corruptions.inc();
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

/// The metadata of each file at the last check.
type FileStamps = BTreeMap<PathBuf, Option<FileStat>>;

/// Verifies the files that have changed since the last check, which makes the flusher repair them or
/// stop the member. Blocks.
fn check_data_files(storage: &Storage, previous: &FileStamps) -> FileStamps {
    let (dir, mut stamps) = (storage.snapshots.dir(), FileStamps::new());
    let mut has_changed = |path: PathBuf, if_new: bool| {
        let stamp = dir.disk().stat(&path).ok().flatten();
        let has_changed = previous.get(&path).map_or(if_new || stamp.is_none(), |previous| *previous != stamp);
        stamps.insert(path, stamp);
        has_changed
    };
    if manifest::NAMES.map(|name| has_changed(dir.path().join(name), true)).contains(&true)
        && let Err(error) = check_manifest(storage)
    {
        tracing::warn!(%error, "cannot verify the manifest");
    }
    for file in storage.state.store.files() {
        // The first check finds the files that the start has opened, which may be many.
        if has_changed(file.path(), !previous.is_empty()) && file.verify().is_err_and(|error| is_data_loss(&error)) {
            file.mark_damaged();
        }
    }
    stamps
}

fn check_manifest(storage: &Storage) -> io::Result<()> {
    if !storage.snapshots.verify_manifest()? {
        tracing::error!("a copy of the manifest is corrupt or missing; writing it again");
        storage.state.metrics.disk.corruptions.inc();
    }
    storage.snapshots.find_missing_files(&[])
}

/// Rejects further writes and saves a snapshot if there is no other member. Memory then holds the
/// only intact copy of the acknowledged writes, and `kelson recover` finds them in the snapshot.
async fn save_sole_copy(node: &Node) {
    if node.member_ids().len() > 1 {
        return;
    }
    node.reject_proposals();
    if let Err(error) = node.storage().flusher.commit().await {
        tracing::error!(%error, "cannot save the state of a member whose files are corrupt");
    }
}
