//! Measures the disk usage of a member's files, for the metrics and `Maintenance.Status`.
//!
//! Measuring runs in the background rather than per request. Any client can request the figures,
//! and they matter most when the disk is unresponsive.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kelson_store::persist::Storage;
use kelson_store::storage::disk_usage::Usage;
use tokio::sync::Mutex;

use crate::raft::Node;

/// Interval between measurements.
const INTERVAL: Duration = Duration::from_secs(10);
/// Must be shorter than etcdctl's request timeout.
const RECLAIM_WAIT_MAX: Duration = Duration::from_secs(2);

/// Returns the equivalent of etcd's database size: [`Node::db_bytes`] plus the garbage in the data
/// files. Controllers defragment until the two are close, so the difference must not include the
/// index or any other space that a defragmentation cannot free.
pub(crate) fn db_file_bytes(node: &Node) -> u64 {
    let garbage_bytes: u64 = node.store().files().iter().map(|file| file.compacted_bytes()).sum();
    node.db_bytes() + garbage_bytes
}

/// Measures the files of a member that has a data directory.
pub struct DiskUsage {
    storage: Arc<Storage>,
    /// The data directory and the optional WAL directory. Locked during a measurement, so that an
    /// older result cannot overwrite a newer one.
    dirs: Arc<Mutex<(PathBuf, Option<PathBuf>)>>,
}

impl DiskUsage {
    /// Creates a monitor for these directories.
    pub fn new(storage: Arc<Storage>, data_dir: PathBuf, wal_dir: Option<PathBuf>) -> Self {
        Self { storage, dirs: Arc::new(Mutex::new((data_dir, wal_dir))) }
    }

    /// Measures periodically until the future is dropped.
    pub(crate) async fn run(self: Arc<Self>) -> ! {
        loop {
            self.measure_files().await;
            tokio::time::sleep(self.storage.state.clock.until_next(INTERVAL)).await;
        }
    }

    /// Waits until the latest compaction has freed its disk space and the files have been measured
    /// again. Returns after two seconds at most, while the work continues in the background. Does
    /// not block other requests.
    ///
    /// # Errors
    /// Fails if a file cannot be written within that time.
    pub(crate) async fn reclaim(&self) -> io::Result<()> {
        let reclaimed = async {
            self.storage.flusher.defragment().await?;
            self.measure_files().await;
            Ok(())
        };
        tokio::time::timeout(RECLAIM_WAIT_MAX, reclaimed).await.unwrap_or_else(|_| {
            tracing::info!("defragmentation continues in the background");
            Ok(())
        })
    }

    async fn measure_files(&self) {
        let (dirs, metrics) = (self.dirs.clone().lock_owned().await, self.storage.state.metrics.clone());
        let disk_space = self.storage.disk_space.clone();
        let measure = move || {
            if let Some((_, space)) = disk_space.spaces().into_iter().min_by_key(|(_, space)| space.free_bytes) {
                metrics.disk.free_bytes.with_label_values::<&str>(&[]).set(space.free_bytes.cast_signed());
                metrics.disk.capacity_bytes.with_label_values::<&str>(&[]).set(space.total_bytes.cast_signed());
            }
            let (data_dir, wal_dir) = &*dirs;
            let Usage { state_bytes, snapshot_bytes, wal_bytes } = Usage::measure(data_dir, wal_dir.as_deref())?;
            metrics.disk.state_bytes.set(state_bytes.cast_signed());
            metrics.disk.checkpoint_bytes.set(state_bytes.cast_signed());
            metrics.disk.snapshot_bytes.set(snapshot_bytes.cast_signed());
            metrics.disk.wal_bytes.set(wal_bytes.cast_signed());
            io::Result::Ok(())
        };
        if let Err(error) =
            kelson_base::blocking::spawn(measure).await.map_err(io::Error::other).and_then(|result| result)
        {
            // Keep the previous figures. The components that use these files report their own
            // errors.
            tracing::debug!(%error, "cannot measure disk usage");
        }
    }
}
