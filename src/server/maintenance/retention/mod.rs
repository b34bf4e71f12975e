//! The WAL retention policy: decides which manifest becomes Raft's snapshot, and how far to purge
//! (Raft thesis §5.1).
//!
//! The flusher commits a manifest as history accumulates. This task requests one whenever the WAL
//! needs it sooner. The WAL is never purged beyond a durable manifest.
//!
//! `schedule` decides when a snapshot is due, `purge` which entries are no longer useful, and
//! `space` which ones the disk cannot afford.

mod purge;
mod schedule;
mod space;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use kelson_store::persist::Storage;
use kelson_store::persist::manifest::Manifest;

use self::schedule::Source;
use super::key_rotation::KeyRotation;
use crate::raft::Node;

/// Interval between checks of the WAL size.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval while a growing WAL nears the size that the disk affords.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Delay after a failed commit.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The WAL growth that needs a snapshot, unless `--snapshot-log-bytes` is set.
const SNAPSHOT_LOG_BYTES_MIN: u64 = 64 << 20;
/// On a small file system, that growth is lowered to 1/N of its capacity.
const DISK_CAPACITY_DIVISOR: u64 = 16;
/// A state up to this size is snapshotted based on `--snapshot-count`, as etcd does for every
/// state.
const SMALL_STATE_BYTES: u64 = 8 << 20;

/// The state that the retention task keeps between polls.
#[derive(Default)]
struct Progress {
    retry_at: Duration,
    /// Index of the last manifest that was handed to Raft.
    snapshot_index: u64,
    /// True if key rotation needs a new snapshot.
    rotation_needs_snapshot: bool,
    /// The purge index requested at the last poll.
    requested_purge: Option<u64>,
    /// The value of `standalone_purge_index` at the last snapshot.
    standalone_purge_index: u64,
}

/// The retention task.
pub struct Retention {
    node: Arc<Node>,
    storage: Arc<Storage>,
    /// True if backups read the WAL, which is then retained as for a slow follower.
    has_backups: bool,
    progress: Progress,
}

impl Retention {
    /// Creates the policy for a running node.
    pub fn new(node: Arc<Node>, has_backups: bool) -> Self {
        let progress = Progress { snapshot_index: node.storage().snapshot_index(), ..Progress::default() };
        Self { storage: node.storage().clone(), node, has_backups, progress }
    }

    /// Enforces the policy until the future is dropped.
    pub(crate) async fn run(mut self) {
        let mut rotation = KeyRotation::new(self.storage.clone());
        let mut applied = 0;
        loop {
            let previous = std::mem::replace(&mut applied, self.storage.state.applied_index());
            let interval = if self.needs_fast_polls(applied > previous) { FAST_POLL_INTERVAL } else { POLL_INTERVAL };
            let requested = self.storage.snapshot_requested.notified();
            let is_forced = tokio::time::timeout(interval, requested).await.is_ok();
            self.progress.rotation_needs_snapshot = rotation.advance(self.progress.snapshot_index).await;
            self.enforce(is_forced).await;
        }
    }

    /// Runs one poll: gives Raft a snapshot if one is forced or due, and then purges the WAL.
    pub(crate) async fn enforce(&mut self, is_forced: bool) {
        // An installed snapshot purges the WAL without this task.
        self.progress.snapshot_index =
            self.progress.snapshot_index.max(self.storage.wal.first_index().saturating_sub(1));
        let source = if is_forced { Some(Source::NewManifest) } else { self.due_snapshot() };
        if let Some(source) = source
            && let Err(error) = self.take_snapshot(source, is_forced).await
        {
            // The flusher has reported the failure.
            tracing::debug!(%error, "no manifest was handed to Raft");
            self.progress.retry_at = self.storage.state.clock.now() + RETRY_INTERVAL;
        }
        self.purge().await;
    }

    /// Hands a manifest to Raft. The log lines are etcd's.
    async fn take_snapshot(&mut self, source: Source, is_forced: bool) -> io::Result<()> {
        tracing::info!(
            "local-member-id" = format!("{:x}", self.node.status().member_id),
            "local-member-applied-index" = self.storage.state.applied_index(),
            "local-member-snapshot-index" = self.progress.snapshot_index,
            "local-member-snapshot-count" = self.node.options().snapshot_count,
            "snapshot-forced" = is_forced,
            "triggering snapshot"
        );
        if source == Source::NewManifest {
            self.storage.flusher.commit().await?;
        }
        self.progress.snapshot_index = self.storage.snapshot_index();
        self.progress.standalone_purge_index = self.standalone_purge_index();
        self.node.adopt_snapshot().await?;
        tracing::info!("snapshot-index" = self.progress.snapshot_index, "saved snapshot to disk");
        Ok(())
    }

    /// Returns an amount of WAL: `size` of the manifest, subject to a minimum.
    fn default_log_bytes(&self, size: impl Fn(&Manifest) -> u64) -> u64 {
        let min_bytes = SNAPSHOT_LOG_BYTES_MIN
            .min(self.storage.disk_space.total_bytes().map_or(u64::MAX, |total| total / DISK_CAPACITY_DIVISOR));
        min_bytes.max(self.storage.snapshots.manifest().map_or(0, |manifest| size(&manifest)))
    }

    /// Returns `--snapshot-log-bytes` if it is set, and otherwise the default.
    fn log_bytes(&self, size: impl Fn(&Manifest) -> u64) -> u64 {
        match self.node.options().snapshot_log_bytes {
            0 => self.default_log_bytes(size),
            bytes => bytes,
        }
    }
}
