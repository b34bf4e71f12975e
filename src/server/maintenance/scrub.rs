//! The background scrubber. It slowly and continuously rereads the WAL, the manifest and the data
//! files, to find corruption while a peer or a backup still has the data. It bypasses the page cache.
//!
//! | Corruption in | Repair |
//! |---|---|
//! | a WAL entry | A manifest is written, and the WAL is purged through the end of that segment. |
//! | the manifest | It is written again. |
//! | a data file, outside live records | The file is rewritten. |
//! | a live record | The file is rewritten with a peer's copy. Without one, the member stops. |

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kelson_store::persist::Storage;
use kelson_store::storage::data_file::is_data_loss;
use kelson_store::storage::wal;

/// Delay before the first pass. Later passes are `INTERVAL` apart.
const INITIAL_DELAY: Duration = Duration::from_secs(60);
const INTERVAL: Duration = Duration::from_secs(600);
/// Size of one read. `BYTES_PER_SECOND` limits the rate.
const SLICE_BYTES: usize = 1 << 20;
const BYTES_PER_SECOND: u64 = 4 << 20;

/// The scrub task.
pub(crate) struct Scrubber {
    storage: Arc<Storage>,
}

impl Scrubber {
    /// Creates a scrubber for a running member's files.
    pub(crate) fn new(storage: Arc<Storage>) -> Self {
        Self { storage }
    }

    /// Scrubs periodically until the future is dropped.
    pub(crate) async fn run(self) {
        tokio::time::sleep(INITIAL_DELAY).await;
        loop {
            self.scrub().await;
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Runs one pass over all files.
    pub(crate) async fn scrub(&self) {
        self.scrub_wal().await;
        self.scrub_manifest().await;
        self.scrub_data_files().await;
    }

    async fn scrub_wal(&self) {
        let state = self.storage.wal.state();
        let (mut next, end) = (state.first_index, state.last.map_or(0, |(index, _)| index + 1));
        let mut slice_bytes = SLICE_BYTES;
        while next < end {
            let (wal, from) = (self.storage.wal.clone(), next);
            let read = kelson_base::blocking::spawn(move || wal.read_uncached(from, slice_bytes)).await;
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

    async fn scrub_manifest(&self) {
        let snapshots = self.storage.snapshots.clone();
        match kelson_base::blocking::spawn(move || snapshots.verify_manifest())
            .await
            .map_err(std::io::Error::other)
            .flatten()
        {
            Ok(true) => {}
            Ok(false) => self.report_corruption("a copy of the manifest"),
            Err(error) => tracing::debug!(%error, "manifest scrub aborted"),
        }
    }

    async fn scrub_data_files(&self) {
        // A pass takes long, and must not keep replaced files on the disk.
        let files: Vec<_> = self.storage.state.store.files().iter().map(Arc::downgrade).collect();
        for file in files {
            let Some(file) = file.upgrade() else { continue };
            let bytes = file.bytes();
            let verify = move || {
                file.verify_uncached().inspect_err(|error| {
                    if is_data_loss(error) {
                        file.mark_damaged();
                    }
                })
            };
            match kelson_base::blocking::spawn(verify).await.map_err(std::io::Error::other).flatten() {
                Ok(()) => {}
                // The flusher counts the damaged data files, because reads find them too.
                Err(error) if is_data_loss(&error) => log_corruption(&error.to_string()),
                Err(error) => tracing::debug!(%error, "cannot scrub a data file"),
            }
            self.throttle(bytes).await;
        }
    }

    async fn throttle(&self, bytes: u64) {
        self.storage.state.metrics.disk.scrubbed_bytes.inc_by(bytes);
        tokio::time::sleep(Duration::from_nanos(bytes * 1_000_000_000 / BYTES_PER_SECOND)).await;
    }

    fn report_corruption(&self, detail: &str) {
        self.storage.state.metrics.disk.corruptions.inc();
        log_corruption(detail);
    }
}

fn log_corruption(detail: &str) {
    tracing::error!(detail, "scrub found a corrupt file; repairing it");
}
