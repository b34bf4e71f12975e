//! Keeps a member's data directory locked until the last thread that writes to it has stopped.

use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use kelson_base::member_scope;
use kelson_store::persist::flusher::Flusher;
use kelson_store::persist::snapshot::Snapshots;
use kelson_store::storage::data_dir::DataDir;
use kelson_store::storage::wal::Wal;

use crate::raft::NodeParts;

/// Time that dropping a member waits for its background writers.
const WRITERS_TIMEOUT: Duration = Duration::from_secs(10);

/// Owns the member's files. On drop, releases the directory lock once all writers have stopped.
pub(super) struct StorageGuard {
    writers: BackgroundWriters,
    pub data_dir: Option<DataDir>,
}

impl StorageGuard {
    /// Creates a guard for the writers in `parts`. `data_dir` is `None` for an in-memory member.
    pub(crate) fn new(parts: &NodeParts, data_dir: Option<DataDir>) -> Self {
        let writers = BackgroundWriters {
            flusher: parts.flusher.clone(),
            snapshots: parts.snapshots.clone(),
            wal: parts.wal.clone(),
        };
        Self { writers, data_dir }
    }

    /// Blocks until nothing writes to the files any more.
    pub(crate) fn stop_writers(&self) {
        self.writers.snapshots.stop();
        self.writers.stop();
    }
}

/// Components that write files from their own threads or the blocking pool, and so outlive the
/// member's runtimes.
#[derive(Clone)]
struct BackgroundWriters {
    flusher: Flusher,
    snapshots: Snapshots,
    wal: Arc<Wal>,
}

impl BackgroundWriters {
    fn stop(&self) {
        self.flusher.abandon();
        self.snapshots.close();
        self.wal.close();
    }
}

impl Drop for StorageGuard {
    fn drop(&mut self) {
        self.writers.snapshots.stop();
        let (writers, (dir_sender, dir_receiver)) = (self.writers.clone(), sync_channel::<Option<DataDir>>(1));
        let (done, done_receiver) = sync_channel::<()>(1);
        // A separate thread holds the lock until the writers stop, even if the wait below times
        // out.
        let stop_writers = move || {
            let data_dir = dir_receiver.recv();
            writers.stop();
            // Drop `done` last, so that the waiter finds the files released (also for an in-memory
            // member) and the directory unlocked.
            drop((writers, data_dir, done));
        };
        if let Err(error) = member_scope::spawn_thread("shutdown", stop_writers) {
            tracing::debug!(%error, "cannot spawn the shutdown thread; stopping the writers inline");
            return self.writers.stop();
        }
        dir_sender.send(self.data_dir.take()).expect("the shutdown thread holds the receiver");
        if done_receiver.recv_timeout(WRITERS_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            tracing::warn!("the data directory stays locked until pending writes finish");
        }
    }
}
