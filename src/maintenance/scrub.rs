//! Reads again what lies on the disk and is seldom read, log, checkpoint and snapshot, so that damage is found while there
//! is still another copy of everything: the state in memory. Slowly, and without end.
//!
//! What is found mends itself. A damaged snapshot is written anew, a damaged checkpoint is rebuilt, and of a log with a
//! damaged entry the part up to the end of its file is purged behind a new snapshot. Only where the state itself is
//! damaged, which reads much from files, does the member end: everything else would be made of it.

use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::base::blocking::Later;
use crate::base::mmap;
use crate::raft::Node;
use crate::storage::etcd_snapshot::{self, HashCheck};
use crate::storage::{backend, wal};

/// From a start to the first pass, and between two.
const FIRST_AFTER: Duration = Duration::from_secs(60);
const INTERVAL: Duration = Duration::from_secs(600);
/// So long records that were found right are read without another comparison, while all fit into the memory.
const AGE: Duration = Duration::from_secs(10);
/// Bytes read at a time, and in a second.
const SLICE_BYTES: usize = 1 << 20;
const BYTES_PER_SECOND: u64 = 4 << 20;

/// Reads for as long as there is a node.
pub(crate) async fn run(node: Weak<Node>) {
    futures_util::future::join(begin_ages(&node), read(&node)).await;
}

/// Lets whoever reads a record compare it again. Not on the checkpoint's thread, which may be busy for minutes.
async fn begin_ages(node: &Weak<Node>) {
    while let Some(rest) = node.upgrade().map(|node| node.meter().clock.until_next(AGE)) {
        tokio::time::sleep(rest).await;
        mmap::begin_age();
    }
}

async fn read(node: &Weak<Node>) {
    tokio::time::sleep(FIRST_AFTER).await;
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
        self.scrub_log().await;
        self.scrub_records().await;
        self.scrub_checkpoint().await;
        self.scrub_snapshot().await;
    }

    async fn scrub_log(&self) {
        let found = self.log.state();
        let (mut next, end) = (found.first_index, found.last.map_or(0, |(index, _)| index + 1));
        let mut slice_bytes = SLICE_BYTES;
        while next < end {
            let (log, from) = (self.log.clone(), next);
            let read = crate::base::blocking::spawn(move || log.read(from, end, slice_bytes)).await;
            match read {
                Ok(Ok(entries)) => {
                    let Some(last) = entries.last() else { return };
                    next = last.index + 1;
                    self.note_read(entries.iter().map(|entry| entry.payload.len() as u64).sum()).await;
                }
                Ok(Err(wal::Error::Purged { first })) => next = first,
                // Which entry it is, is seen when they are read one by one.
                Ok(Err(wal::Error::Damaged { .. })) if slice_bytes > 1 => slice_bytes = 1,
                Ok(Err(error @ wal::Error::Damaged { .. })) => {
                    self.note_damage(&format!("entry {next} of the log: {error}"));
                    // A start reads what is purged, too, as long as its file is there.
                    self.damaged_index.fetch_max(self.log.last_beside(next), Ordering::AcqRel);
                    (next, slice_bytes) = (next + 1, SLICE_BYTES);
                    // A bad sector may hold many entries, and a snapshot rids the log of them meanwhile.
                    self.note_read(SLICE_BYTES as u64).await;
                }
                Ok(Err(error)) => return tracing::debug!(%error, "the log is not read through"),
                Err(error) => return tracing::debug!(%error, "the log is not read through"),
            }
        }
    }

    async fn scrub_records(&self) {
        for file in self.checkpoint.held_files() {
            match crate::base::blocking::spawn(move || file.check()).await {
                Ok(Ok(bytes)) => self.note_read(bytes).await,
                Ok(Err(error)) => {
                    self.meter().metrics.disk.scrub_damage.inc();
                    tracing::error!(%error, "the disk has damaged records of this member's state; it ends, and starts without them");
                    return self.checkpoint.distrust();
                }
                Err(error) => return tracing::debug!(%error, "the records are not read through"),
            }
        }
    }

    /// At its own pace, on its own thread.
    async fn scrub_checkpoint(&self) {
        match self.checkpoint.recount().await {
            Ok(bytes) => self.meter().metrics.disk.scrubbed_bytes.inc_by(bytes),
            Err(error @ backend::Error::NoRoom { .. }) => tracing::debug!(%error, "the checkpoint is not read through"),
            Err(error) => self.note_damage(&format!("the checkpoint: {error}")),
        }
    }

    async fn scrub_snapshot(&self) {
        let Some(snapshot) = self.snapshots.finished().map(Later::new) else { return };
        let mut begun = None;
        loop {
            let (file, check) = (snapshot.snapshot.clone(), begun.take());
            // What is damaged is set aside there, too.
            let read = crate::base::blocking::spawn(move || {
                let step = || {
                    let mut check: HashCheck = check.map_or_else(|| file.begin_check(), Ok)?;
                    let is_done = check.step(SLICE_BYTES)?;
                    Ok::<_, etcd_snapshot::Error>((!is_done).then_some(check))
                };
                step().inspect_err(|error| file.condemn(error))
            });
            match read.await {
                Ok(Ok(Some(unfinished))) => begun = Some(unfinished),
                Ok(Ok(None)) => return,
                Ok(Err(error)) if error.is_damage() => return self.note_damage(&format!("the snapshot: {error}")),
                Ok(Err(error)) => return tracing::debug!(%error, "the snapshot is not read through"),
                Err(error) => return tracing::debug!(%error, "the snapshot is not read through"),
            }
            self.note_read(SLICE_BYTES as u64).await;
        }
    }

    async fn note_read(&self, bytes: u64) {
        self.meter().metrics.disk.scrubbed_bytes.inc_by(bytes);
        tokio::time::sleep(Duration::from_nanos(bytes * 1_000_000_000 / BYTES_PER_SECOND)).await;
    }

    fn note_damage(&self, what: &str) {
        self.meter().metrics.disk.scrub_damage.inc();
        tracing::error!(what, "the disk has damaged a file of this member, which is made anew from memory");
    }
}
