//! The background scrubber. It slowly and continuously rereads the WAL, blob files, checkpoint and
//! snapshot, to find corruption while the in-memory state can still replace the data.
//!
//! | Corruption in | Repair |
//! |---|---|
//! | the snapshot | A new snapshot is written. |
//! | the checkpoint | The checkpoint is rebuilt. |
//! | a WAL entry | A snapshot is written, and the WAL is purged through the end of that segment. |
//! | a blob file | The member exits, because blob files back the state that all repairs use. |

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::base::blocking::DeferredDrop;
use crate::base::clock::Clock;
use crate::base::mmap;
use crate::persist::Storage;
use crate::storage::etcd_snapshot::{self, HashCheck};
use crate::storage::{backend, wal};

/// Delay before the first pass. Later passes are `INTERVAL` apart.
const INITIAL_DELAY: Duration = Duration::from_secs(60);
const INTERVAL: Duration = Duration::from_secs(600);
/// Time for which a verified record can be read without another checksum check, as long as all blob
/// files fit in memory.
const VERIFICATION_TTL: Duration = Duration::from_secs(10);
/// Size of one read. `BYTES_PER_SECOND` limits the rate.
const SLICE_BYTES: usize = 1 << 20;
const BYTES_PER_SECOND: u64 = 4 << 20;

/// Periodically expires cached checksum results, so that readers verify records again. This does
/// not run on the checkpoint thread, which can be busy for minutes.
pub(super) async fn expire_verifications(clock: Clock) {
    loop {
        tokio::time::sleep(clock.until_next(VERIFICATION_TTL)).await;
        mmap::advance_checksum_epoch();
    }
}

/// The scrub task.
pub struct Scrubber {
    storage: Arc<Storage>,
}

impl Scrubber {
    /// Creates a scrubber for a running member's files.
    pub fn new(storage: Arc<Storage>) -> Self {
        Self { storage }
    }

    /// Scrubs periodically until the future is dropped.
    pub async fn run(self) {
        tokio::time::sleep(INITIAL_DELAY).await;
        loop {
            self.scrub().await;
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Runs one pass over all files.
    pub(crate) async fn scrub(&self) {
        self.scrub_wal().await;
        self.scrub_blob_files().await;
        self.scrub_checkpoint().await;
        self.scrub_snapshot().await;
    }

    async fn scrub_wal(&self) {
        let state = self.storage.wal.state();
        let (mut next, end) = (state.first_index, state.last.map_or(0, |(index, _)| index + 1));
        let mut slice_bytes = SLICE_BYTES;
        while next < end {
            let (wal, from) = (self.storage.wal.clone(), next);
            let read = crate::base::blocking::spawn(move || wal.read(from, end, slice_bytes)).await;
            match read {
                Ok(Ok(entries)) => {
                    let Some(last) = entries.last() else { return };
                    next = last.index + 1;
                    self.throttle(entries.iter().map(|entry| entry.payload.len() as u64).sum()).await;
                }
                Ok(Err(wal::Error::Purged { first })) => next = first,
                // Read one entry at a time to find the corrupt one.
                Ok(Err(wal::Error::Damaged { .. })) if slice_bytes > 1 => slice_bytes = 1,
                Ok(Err(error @ wal::Error::Damaged { .. })) => {
                    self.report_corruption(&format!("WAL entry {next}: {error}"));
                    // The whole segment must go, because recovery also scans purged entries while
                    // their file exists.
                    self.storage
                        .corrupt_wal_index
                        .fetch_max(self.storage.wal.last_index_in_same_segment(next), Ordering::AcqRel);
                    (next, slice_bytes) = (next + 1, SLICE_BYTES);
                    // A bad sector may span many entries. Slow down, so that a snapshot can purge
                    // them in the meantime.
                    self.throttle(SLICE_BYTES as u64).await;
                }
                Ok(Err(error)) => return tracing::debug!(%error, "WAL scrub aborted"),
                Err(error) => return tracing::debug!(%error, "WAL scrub aborted"),
            }
        }
    }

    async fn scrub_blob_files(&self) {
        for file in self.storage.checkpoint.live_blob_files() {
            match crate::base::blocking::spawn(move || file.verify()).await {
                Ok(Ok(bytes)) => self.throttle(bytes).await,
                Ok(Err(error)) => {
                    self.storage.state.metrics.disk.scrub_corruptions.inc();
                    tracing::error!(
                        %error,
                        "checksum mismatch in a blob file; exiting. The next start rebuilds the state without this \
                         file."
                    );
                    return self.storage.checkpoint.mark_corrupt();
                }
                Err(error) => return tracing::debug!(%error, "blob file scrub aborted"),
            }
        }
    }

    /// Verifies the checkpoint, which uses its own thread and rate limit.
    async fn scrub_checkpoint(&self) {
        match self.storage.checkpoint.verify().await {
            Ok(bytes) => self.storage.state.metrics.disk.scrubbed_bytes.inc_by(bytes),
            Err(error @ backend::Error::NoRoom { .. }) => tracing::debug!(%error, "checkpoint scrub aborted"),
            Err(error) => self.report_corruption(&format!("the checkpoint: {error}")),
        }
    }

    async fn scrub_snapshot(&self) {
        let Some(snapshot) = self.storage.snapshots.finished().map(DeferredDrop::new) else { return };
        let mut in_progress = None;
        loop {
            let (file, check) = (snapshot.snapshot.clone(), in_progress.take());
            // Quarantining does I/O, so it also runs on the blocking pool.
            let read = crate::base::blocking::spawn(move || {
                let step = || {
                    let mut check: HashCheck = check.map_or_else(|| file.begin_verify(), Ok)?;
                    let is_done = check.step(SLICE_BYTES)?;
                    Ok::<_, etcd_snapshot::Error>((!is_done).then_some(check))
                };
                step().inspect_err(|error| file.quarantine_if_corrupt(error))
            });
            match read.await {
                Ok(Ok(Some(unfinished))) => in_progress = Some(unfinished),
                Ok(Ok(None)) => return,
                Ok(Err(error)) if error.is_corruption() => {
                    return self.report_corruption(&format!("the snapshot: {error}"));
                }
                Ok(Err(error)) => return tracing::debug!(%error, "snapshot scrub aborted"),
                Err(error) => return tracing::debug!(%error, "snapshot scrub aborted"),
            }
            self.throttle(SLICE_BYTES as u64).await;
        }
    }

    async fn throttle(&self, bytes: u64) {
        self.storage.state.metrics.disk.scrubbed_bytes.inc_by(bytes);
        tokio::time::sleep(Duration::from_nanos(bytes * 1_000_000_000 / BYTES_PER_SECOND)).await;
    }

    fn report_corruption(&self, detail: &str) {
        self.storage.state.metrics.disk.scrub_corruptions.inc();
        tracing::error!(detail, "scrub found a corrupt file; rebuilding it from memory");
    }
}
