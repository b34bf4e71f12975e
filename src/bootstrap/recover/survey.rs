//! The read-only phase of recovery. Reads the WAL and the metadata of each stored state, and
//! decides whether the member can serve every acknowledged write. Startup and the offline tools
//! share this code, so `kelson verify` fails whenever a start would.
//!
//! The checks, in order:
//!
//! 1. The WAL is intact and reaches its watermark.
//! 2. No index image, snapshot or checkpoint proves that the WAL has lost entries.
//! 3. The WAL continues the index image, the newest intact snapshot or, failing those, an intact
//!    copy of the checkpoint.

use std::path::PathBuf;
use std::sync::Arc;

use super::image;
use super::probe::{Depth, Probe, ProbeOutcome};
use super::span::{Span, index_of};
use crate::base::mmap;
use crate::bootstrap::Error;
use crate::persist::index_image::{IndexImage, read_header};
use crate::persist::snapshot::Snapshots;
use crate::storage::blob_store::BlobStore;
use crate::storage::data_dir::DataDir;
use crate::storage::wal::{Repair, Wal, WalOptions, WalState};

/// A checkpoint from an older release has no applied-index hint. If there is a usable index image,
/// such a checkpoint is probed only up to this size, to keep the first start after an upgrade fast.
const UNHINTED_PROBE_BYTES_MAX: u64 = 64 << 20;

/// The intended use of the recovered state.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The member rejoins its cluster, which supplies any missing entries.
    Rejoin,
    /// The member has the only copy, so a checkpoint that is ahead of the WAL must not be skipped.
    LastCopy,
}

/// A data directory from which a member can start. Nothing in it has been changed.
pub struct Survey {
    /// Read-only until `repair` has run.
    pub wal: Arc<Wal>,
    /// The result of scanning the WAL.
    pub recovered: WalState,
    pub(super) repair: Repair,
    pub(super) span: Span,
    /// The snapshot files.
    pub snapshots: Snapshots,
    /// The last entry of the newest usable snapshot; 0 without one.
    pub snapshot_index: u64,
    pub(super) blobs: Arc<BlobStore>,
    /// The index image, if the member can start from it.
    pub image: Option<IndexImage>,
}

/// The file that records how far the WAL is durable.
pub fn watermark_path(data_dir: &DataDir) -> PathBuf {
    data_dir.state_dir().join("wal-watermark")
}

/// Returns true if records may be stored in blob files, which are mapped and not encrypted.
pub fn uses_blob_files(data_dir: &DataDir) -> bool {
    mmap::is_enabled() && data_dir.cipher().is_none_or(|cipher| cipher.current().is_none())
}

/// Lists the blob files and the index image.
pub fn open_blobs(data_dir: &DataDir) -> std::io::Result<BlobStore> {
    BlobStore::open(data_dir.disk().clone(), data_dir.state_dir().join("records"))
}

/// Checks a data directory without changing it, except that a new directory gets a WAL. `probe` is
/// `None` if the checkpoint is not on a real disk.
///
/// # Errors
/// Returns the reason why the member cannot start.
pub fn survey(
    data_dir: &DataDir,
    options: WalOptions,
    probe: Option<&Probe>,
    purpose: Purpose,
) -> Result<Survey, Error> {
    let (disk, member_id) = (data_dir.disk(), data_dir.member_id()?);
    let options = WalOptions { must_exist: !data_dir.is_new(), cipher: data_dir.cipher().cloned(), ..options };
    let blobs = Arc::new(open_blobs(data_dir)?);
    let (scanned, image) = image::read_during(uses_blob_files(data_dir).then_some(&*blobs), || {
        Wal::scan(disk.clone(), data_dir.wal_dir(), options)
    });
    let (wal, recovered, repair) = scanned?;
    let wal = Arc::new(wal);
    let span = Span::new(&wal, &recovered, member_id)?;

    // Check the header even if the rest of the image is unusable.
    if let Ok(Some(header)) = read_header(&blobs) {
        span.check_covers("the index image", &header.applied_state)?;
    }
    let write_gate = data_dir.write_gate().clone();
    let snapshots = Snapshots::scan(write_gate, disk.clone(), data_dir.snapshot_dir(), data_dir.cipher())?;
    let snapshot_index = check_snapshot(data_dir, &span, &snapshots)?;
    let image = image.and_then(|image| image::accept(image, &wal, &span, snapshot_index));
    let mut survey = Survey { wal, recovered, repair, span, snapshots, snapshot_index, blobs, image };
    if let Some(probe) = probe {
        survey.check_checkpoint_ahead(probe, purpose)?;
        if survey.image.is_none() {
            survey.check_state_exists(data_dir, probe)?;
        }
    }
    Ok(survey)
}

/// Compares the newest snapshot with the WAL, and returns its last entry.
fn check_snapshot(data_dir: &DataDir, span: &Span, snapshots: &Snapshots) -> Result<u64, Error> {
    let Some(state) = snapshots.newest_applied_state()? else { return Ok(0) };
    span.check_covers("the newest snapshot", &state)?;
    if span.has_diverged(&state) {
        return Err(Error::Recovery(format!(
            "the snapshot of entry {} in {} is from another history than the WAL in {}, such as the one before a \
             restore. Put back the files that belong together, or restore a backup into a new data directory",
            index_of(&state),
            data_dir.snapshot_dir().display(),
            data_dir.wal_dir().display()
        )));
    }
    Ok(index_of(&state))
}

impl Survey {
    /// Returns true if there is no checkpoint, or if an intact snapshot and the WAL hold everything
    /// that it does. Opens a copy of the checkpoint only if its hint does not settle that.
    pub(super) fn is_checkpoint_redundant(&self, probe: &Probe, purpose: Purpose) -> Result<bool, Error> {
        if !probe.checkpoint.dir.exists() {
            return Ok(true);
        }
        let snapshot = self.snapshots.newest_verified()?.unwrap_or_default();
        let last = self.span.last.max(index_of(&snapshot));
        if self.span.check_continues(&snapshot).is_err()
            || self.wal.verify_from(index_of(&snapshot)).is_err()
            || self.image.as_ref().is_some_and(|image| index_of(&image.loaded.applied_state) > last)
        {
            return Ok(false);
        }
        // The hint is not synced, so it does not decide about the last copy of a cluster's data.
        if purpose == Purpose::Rejoin && probe.applied_hint().is_some_and(|hint| hint <= last) {
            return Ok(true);
        }
        Ok(match probe.examine(Depth::AppliedState, u64::MAX) {
            ProbeOutcome::State(state) => index_of(&state) <= last,
            ProbeOutcome::Unusable(_) => true,
            ProbeOutcome::Unknown => false,
        })
    }

    /// Checks whether the checkpoint is ahead of the WAL, unless its hint rules that out.
    fn check_checkpoint_ahead(&mut self, probe: &Probe, purpose: Purpose) -> Result<(), Error> {
        let hint = probe.applied_hint();
        let image = self.image.as_ref().map(|image| &image.loaded.applied_state).filter(|_| purpose == Purpose::Rejoin);
        if hint.is_some_and(|hint| hint <= self.span.last) || image.is_some_and(|state| !self.span.is_sole_voter(state))
        {
            return Ok(());
        }
        let bytes_max = if image.is_some() && hint.is_none() { UNHINTED_PROBE_BYTES_MAX } else { u64::MAX };
        let is_ahead = match probe.examine(Depth::AppliedState, bytes_max) {
            ProbeOutcome::State(state) => {
                self.span.check_covers("the checkpoint", &state)?;
                index_of(&state) > self.span.last
            }
            ProbeOutcome::Unusable(_) => false,
            ProbeOutcome::Unknown => true,
        };
        if is_ahead && purpose == Purpose::LastCopy {
            self.image = None;
        }
        Ok(())
    }

    /// Checks that a snapshot or the checkpoint is intact and that the WAL continues it.
    fn check_state_exists(&mut self, data_dir: &DataDir, probe: &Probe) -> Result<(), Error> {
        let snapshot = self.snapshots.newest_verified()?.unwrap_or_default();
        self.snapshot_index = index_of(&snapshot);
        let from_snapshot = self.span.check_continues(&snapshot).map(|()| self.wal.verify_from(self.snapshot_index));
        if matches!(from_snapshot, Ok(Ok(()))) {
            return Ok(());
        }
        let reason = match probe.examine(Depth::Full, u64::MAX) {
            ProbeOutcome::State(state) => match self.span.check_continues(&state) {
                Ok(()) => return Ok(self.wal.verify_from(index_of(&state))?),
                Err(reason) => reason,
            },
            ProbeOutcome::Unusable(reason) => reason,
            // The second phase decides when it opens the real checkpoint.
            ProbeOutcome::Unknown => return Ok(()),
        };
        if let Ok(Err(corrupt_wal)) = from_snapshot {
            return Err(corrupt_wal.into());
        }
        Err(state_lost(data_dir, &self.span, &self.snapshots, Some(reason)))
    }
}

/// Builds the error for a directory in which no stored state reaches the start of the WAL.
pub(super) fn state_lost(data_dir: &DataDir, span: &Span, snapshots: &Snapshots, checkpoint: Option<String>) -> Error {
    let checkpoint = checkpoint.map(|reason| format!("checkpoint: {reason}"));
    let causes: String =
        checkpoint.into_iter().chain(snapshots.corruption_errors()).map(|cause| format!(" ({cause})")).collect();
    let reason = format!(
        "the WAL in {} begins after entry {}, but neither checkpoint nor snapshot reaches that far{causes}; \
         restore this member from a backup, or remove it from the cluster and add it again",
        data_dir.wal_dir().display(),
        span.purged
    );
    Error::StateLost { index: span.purged, reason }
}
