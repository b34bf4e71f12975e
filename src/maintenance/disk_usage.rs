//! What the member's files take on the disk, for the metrics and for `Maintenance.Status`.
//!
//! Measured in the background, and not when it is asked for: anybody may ask, and it is wanted most when the disk does not answer.

use std::convert::Infallible;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::Mutex;

use crate::raft::Node;
use crate::storage::disk_usage::Usage;

/// How often the files are looked at.
const INTERVAL: Duration = Duration::from_secs(10);
/// Less than etcdctl waits for an answer: behind a start a round may have to open a large checkpoint first.
const RECLAIM_WAIT_MAX: Duration = Duration::from_secs(2);

/// Where the files are; nowhere, for a member in memory.
// Locked while they are looked at: by one helper at a time, so that the figures are those of the last look.
pub(crate) type MeasuredDirs = OnceLock<Arc<Mutex<(PathBuf, Option<PathBuf>)>>>;

impl Node {
    /// Measures the files in these directories, for ever.
    pub fn run_disk_usage(
        self: Arc<Self>,
        data_dir: PathBuf,
        wal_dir: Option<PathBuf>,
    ) -> impl Future<Output = Infallible> {
        self.file_usage.get_or_init(|| Arc::new(Mutex::new((data_dir, wal_dir))));
        async move {
            loop {
                self.measure_files().await;
                tokio::time::sleep(self.meter().clock.until_next(INTERVAL)).await;
            }
        }
    }

    /// What stands for the size of etcd's file: the checkpoint, as it was last measured. Not the copies of records that are mapped, with which
    /// etcd's alerts would find every member fragmented. Never less than [`Node::db_bytes`], for it may hold records compressed, or not yet, and a
    /// member in memory has none.
    pub fn db_file_bytes(&self) -> u64 {
        self.meter().metrics.disk.checkpoint_bytes.get().unsigned_abs().max(self.db_bytes())
    }

    /// Returns when the files are rid of what the newest compaction lets go, and have been measured; or after two seconds, for it goes
    /// on by itself. Nobody else waits for it.
    pub async fn reclaim(&self) {
        let reclaimed = async {
            if self.file_usage.get().is_some() && self.checkpoint.compaction_done(self.store().compact_revision()).await
            {
                // Out of memory it is by now; a round ends when it is out of the engine, too.
                self.checkpoint.flush().await;
                self.measure_files().await;
            }
        };
        if tokio::time::timeout(RECLAIM_WAIT_MAX, reclaimed).await.is_err() {
            tracing::debug!("defragmentation continues in the background");
        }
    }

    async fn measure_files(&self) {
        let Some(dirs) = self.file_usage.get() else { return };
        let (dirs, metrics) = (dirs.clone().lock_owned().await, self.meter().metrics.clone());
        let measure = move || {
            let (data_dir, wal_dir) = &*dirs;
            let Usage { state_bytes, checkpoint_bytes, snapshot_bytes, wal_bytes: log_bytes } =
                Usage::measure(data_dir, wal_dir.as_deref())?;
            metrics.disk.state_bytes.set(state_bytes.cast_signed());
            metrics.disk.checkpoint_bytes.set(checkpoint_bytes.cast_signed());
            metrics.disk.snapshot_bytes.set(snapshot_bytes.cast_signed());
            metrics.disk.wal_bytes.set(log_bytes.cast_signed());
            io::Result::Ok(())
        };
        if let Err(error) =
            crate::base::blocking::spawn(measure).await.map_err(io::Error::other).and_then(|result| result)
        {
            // Whoever needs these files says more; the figures stay as they were.
            tracing::debug!(%error, "cannot measure disk usage");
        }
    }
}
