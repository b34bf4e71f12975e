//! Reads again what lies on the disk and is seldom read, log, checkpoint and snapshot, so that damage is found while there
//! is still another copy of everything: the state in memory. Slowly, and without end.
//!
//! What is found mends itself. A damaged snapshot is written anew, a damaged checkpoint is rebuilt, and of a log with a
//! damaged entry the part up to the end of its file is purged behind a new snapshot. Only where the state itself is
//! damaged, which reads much from files, does the member end: everything else would be made of it.

use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::base::blocking::DeferredDrop;
use crate::base::mmap;
use crate::raft::Node;
use crate::storage::etcd_snapshot::{self, HashCheck};
use crate::storage::{backend, wal};

/// From a start to the first pass, and between two.
const INITIAL_DELAY: Duration = Duration::from_secs(60);
const INTERVAL: Duration = Duration::from_secs(600);
/// So long records that were found right are read without another comparison, while all fit into the memory.
const VERIFICATION_TTL: Duration = Duration::from_secs(10);
/// Bytes read at a time, and in a second.
const SLICE_BYTES: usize = 1 << 20;
const BYTES_PER_SECOND: u64 = 4 << 20;

/// Reads for as long as there is a node.
pub(crate) async fn run(node: Weak<Node>) {
    futures_util::future::join(expire_verifications(&node), scrub_loop(&node)).await;
}

/// Lets whoever reads a record compare it again. Not on the checkpoint's thread, which may be busy for minutes.
async fn expire_verifications(node: &Weak<Node>) {
    while let Some(delay) = node.upgrade().map(|node| node.meter().clock.until_next(VERIFICATION_TTL)) {
        tokio::time::sleep(delay).await;
        mmap::advance_checksum_epoch();
    }
}

async fn scrub_loop(node: &Weak<Node>) {
    tokio::time::sleep(INITIAL_DELAY).await;
    loop {
        match node.upgrade() {
            Some(node) => node.scrub().await,
            None => return,
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

impl Node {
    /// One pass over everything.
    pub(crate) async fn scrub(&self) {
        self.scrub_wal().await;
        self.scrub_blob_files().await;
        self.scrub_checkpoint().await;
        self.scrub_snapshot().await;
    }

    async fn scrub_wal(&self) {
        let state = self.wal.state();
        let (mut next, end) = (state.first_index, state.last.map_or(0, |(index, _)| index + 1));
        let mut slice_bytes = SLICE_BYTES;
        while next < end {
            let (wal, from) = (self.wal.clone(), next);
            let read = crate::base::blocking::spawn(move || wal.read(from, end, slice_bytes)).await;
            match read {
                Ok(Ok(entries)) => {
                    let Some(last) = entries.last() else { return };
                    next = last.index + 1;
                    self.throttle_scrub(entries.iter().map(|entry| entry.payload.len() as u64).sum()).await;
                }
                Ok(Err(wal::Error::Purged { first })) => next = first,
                // Which entry it is, is seen when they are read one by one.
                Ok(Err(wal::Error::Damaged { .. })) if slice_bytes > 1 => slice_bytes = 1,
                Ok(Err(error @ wal::Error::Damaged { .. })) => {
                    self.report_scrub_corruption(&format!("WAL entry {next}: {error}"));
                    // A start reads what is purged, too, as long as its file is there.
                    self.corrupt_index.fetch_max(self.wal.last_index_in_same_segment(next), Ordering::AcqRel);
                    (next, slice_bytes) = (next + 1, SLICE_BYTES);
                    // A bad sector may hold many entries, and a snapshot rids the log of them meanwhile.
                    self.throttle_scrub(SLICE_BYTES as u64).await;
                }
                Ok(Err(error)) => return tracing::debug!(%error, "WAL scrub aborted"),
                Err(error) => return tracing::debug!(%error, "WAL scrub aborted"),
            }
        }
    }

    async fn scrub_blob_files(&self) {
        for file in self.checkpoint.live_blob_files() {
            match crate::base::blocking::spawn(move || file.verify()).await {
                Ok(Ok(bytes)) => self.throttle_scrub(bytes).await,
                Ok(Err(error)) => {
                    self.meter().metrics.disk.scrub_corruptions.inc();
                    tracing::error!(%error, "checksum mismatch in a blob file; exiting. The next start rebuilds the state without \
                         this file.");
                    return self.checkpoint.mark_corrupt();
                }
                Err(error) => return tracing::debug!(%error, "blob file scrub aborted"),
            }
        }
    }

    /// At its own pace, on its own thread.
    async fn scrub_checkpoint(&self) {
        match self.checkpoint.verify().await {
            Ok(bytes) => self.meter().metrics.disk.scrubbed_bytes.inc_by(bytes),
            Err(error @ backend::Error::NoRoom { .. }) => tracing::debug!(%error, "checkpoint scrub aborted"),
            Err(error) => self.report_scrub_corruption(&format!("the checkpoint: {error}")),
        }
    }

    async fn scrub_snapshot(&self) {
        let Some(snapshot) = self.snapshots.finished().map(DeferredDrop::new) else { return };
        let mut in_progress = None;
        loop {
            let (file, check) = (snapshot.snapshot.clone(), in_progress.take());
            // What is damaged is set aside there, too.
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
                    return self.report_scrub_corruption(&format!("the snapshot: {error}"));
                }
                Ok(Err(error)) => return tracing::debug!(%error, "snapshot scrub aborted"),
                Err(error) => return tracing::debug!(%error, "snapshot scrub aborted"),
            }
            self.throttle_scrub(SLICE_BYTES as u64).await;
        }
    }

    async fn throttle_scrub(&self, bytes: u64) {
        self.meter().metrics.disk.scrubbed_bytes.inc_by(bytes);
        tokio::time::sleep(Duration::from_nanos(bytes * 1_000_000_000 / BYTES_PER_SECOND)).await;
    }

    fn report_scrub_corruption(&self, what: &str) {
        self.meter().metrics.disk.scrub_corruptions.inc();
        tracing::error!(what, "scrub found a corrupt file; rebuilding it from memory");
    }
}
