//! The read-only phase of recovery. Reads the WAL and the stored state's metadata, and decides
//! whether the member can serve every acknowledged write. Startup and the offline tools share this
//! code, so `kelson verify` fails whenever a start would.
//!
//! The checks, in order:
//!
//! 1. The WAL is intact and reaches its watermark.
//! 2. No stored state proves that the WAL has lost entries.
//! 3. The WAL continues the manifest, and its files are intact. Failing that, it continues a state of
//!    an earlier release, or it has never been purged.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kelson_store::persist::applied_state::AppliedState;
use kelson_store::persist::manifest::{Copies, Manifest};
use kelson_store::persist::snapshot::Snapshots;
use kelson_store::persist::upgrade::{self, Checkpoint, OldState};
use kelson_store::storage::data_dir::DataDir;
use kelson_store::storage::data_file::is_data_loss;
use kelson_store::storage::wal::{Repair, Wal, WalOptions, WalState};

use super::span::Span;
use crate::bootstrap::Error;

/// A start verifies this much of the newest data files. Reads and the scrubber verify the others.
pub(crate) const VERIFIED_BYTES_MAX: u64 = 64 << 20;

/// The intended use of the recovered state.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The member rejoins its cluster, which supplies any missing entries.
    Rejoin,
    /// Like `Rejoin`, and the running member fetches any corrupt records from its peers.
    Repair,
    /// The member has the only copy, so a state that is ahead of the WAL must not be skipped.
    LastCopy,
}

/// The file that records how far the WAL is durable.
pub(crate) fn watermark_path(data_dir: &DataDir) -> PathBuf {
    data_dir.state_dir().join("wal-watermark")
}

/// The state on which the WAL is replayed.
#[expect(clippy::large_enum_variant, reason = "a start creates one")]
pub enum Base {
    /// The normal case.
    Manifest(Manifest),
    /// A state that must be converted first.
    Old(Box<OldState>),
    /// The WAL has every entry.
    Empty,
}

/// A data directory from which a member can start. Nothing in it has been changed.
pub struct Survey {
    /// Read-only until `repair` has run.
    pub wal: Arc<Wal>,
    /// The result of scanning the WAL.
    pub recovered: WalState,
    /// The state to start from.
    pub base: Base,
    pub(super) repair: Repair,
    pub(super) snapshots: Snapshots,
    /// The reasons why stored states were passed over.
    pub(super) problems: Vec<String>,
}

/// The settings of a [`survey()`].
#[derive(Clone, Copy)]
pub struct SurveyOptions<'a> {
    /// The intended use of the state.
    pub(crate) purpose: Purpose,
    /// The directory for a temporary copy of an earlier release's checkpoint.
    pub temp_dir: &'a Path,
    /// `--encryption-compress`.
    pub(crate) compresses_encrypted: bool,
}

/// Checks a data directory without changing it, except that a new directory gets a WAL.
///
/// # Errors
/// Returns the reason why the member cannot start.
pub fn survey(data_dir: &DataDir, wal_options: WalOptions, options: SurveyOptions<'_>) -> Result<Survey, Error> {
    let member_id = data_dir.member_id()?;
    let wal_options = WalOptions { must_exist: !data_dir.is_new(), cipher: data_dir.cipher().cloned(), ..wal_options };
    let (wal, recovered, repair) = Wal::scan(data_dir.disk().clone(), data_dir.wal_dir(), wal_options)?;
    let wal = Arc::new(wal);
    let span = Span::new(&wal, &recovered, member_id)?;
    let (snapshots, copies) = Snapshots::scan_member(data_dir, options.compresses_encrypted)?;
    let mut search = Search { data_dir, options, needed: span.purged, span, problems: Vec::new() };
    let (index, base) = if let Some(manifest) = search.manifest(&snapshots, copies)? {
        (manifest.applied_state.index(), Base::Manifest(manifest))
    } else if let Some(old) = search.old_state()? {
        (old.applied_state.index(), Base::Old(Box::new(old)))
    } else {
        (0, Base::Empty)
    };
    if index < search.needed {
        return Err(search.state_lost());
    }
    wal.verify_from(index)?;
    Ok(Survey { wal, recovered, base, repair, snapshots, problems: search.problems })
}

/// The search for a state that the WAL continues.
struct Search<'a> {
    data_dir: &'a DataDir,
    options: SurveyOptions<'a>,
    span: Span,
    /// The last entry that the member has had and its WAL lacks.
    needed: u64,
    problems: Vec<String>,
}

impl Search<'_> {
    fn manifest(&mut self, snapshots: &Snapshots, copies: Copies) -> Result<Option<Manifest>, Error> {
        self.problems.extend(copies.errors);
        let Some(stored) = copies.newest else { return Ok(None) };
        let Some(state) = self.unless_lost(AppliedState::decode(&stored.applied_state))? else { return Ok(None) };
        if !self.is_continued("the manifest", snapshots.dir().path(), &state)? {
            return Ok(None);
        }
        let opened = Manifest::open(snapshots.dir(), stored);
        self.unless_lost(opened.and_then(|manifest| verify_newest_files(manifest, self.options.purpose)))
    }

    /// Prefers the newest snapshot, unless the checkpoint has entries that it and the WAL lack.
    fn old_state(&mut self) -> Result<Option<OldState>, Error> {
        let (dir, mut found) = (self.data_dir, None);
        let image = upgrade::image_state(dir).unwrap_or_default();
        self.span.check_covers("the index image", &image)?;
        for path in upgrade::snapshot_paths(dir)?.iter().rev() {
            if let Some(old) = self.unless_lost(OldState::from_snapshot(dir, path))?
                && self.is_continued("the newest snapshot", &dir.snapshot_dir(), &old.applied_state)?
            {
                found = Some(old);
                break;
            }
        }
        if !dir.disk().exists(&dir.checkpoint_dir())? {
            return Ok(found);
        }
        let checkpoint = Checkpoint::new(dir, self.options.temp_dir);
        let index = found.as_ref().map_or(0, |old| old.applied_state.index());
        let is_complete = index >= self.needed && self.span.wal.verify_from(index).is_ok();
        let is_redundant = |applied: u64| is_complete && applied <= self.span.last.max(index);
        // The hint is not synced, so it does not decide about the last copy of a cluster's data.
        if self.options.purpose != Purpose::LastCopy && checkpoint.applied_hint().is_some_and(is_redundant) {
            return Ok(found);
        }
        match OldState::from_checkpoint(checkpoint) {
            Ok(None) => {}
            Ok(Some(old)) => {
                self.span.check_covers("the checkpoint", &old.applied_state)?;
                match self.span.check_continues(&old.applied_state) {
                    Ok(()) if old.applied_state.index() > index && !is_redundant(old.applied_state.index()) => {
                        return Ok(Some(old));
                    }
                    Ok(()) => {}
                    Err(reason) => self.problems.push(format!("checkpoint: {reason}")),
                }
            }
            Err(error) if is_data_loss(&error) => self.problems.push(format!("checkpoint: {error}")),
            Err(error) => return Err(error.into()),
        }
        Ok(found)
    }

    /// Returns true if the WAL continues `state`. Fails if the two contradict each other.
    fn is_continued(&mut self, name: &str, dir: &Path, state: &AppliedState) -> Result<bool, Error> {
        self.span.check_covers(name, state)?;
        if self.span.has_diverged(state) {
            return Err(Error::Recovery(format!(
                "the snapshot of entry {} in {} is from another history than the WAL in {}, such as the one before \
                 a restore. Put back the files that belong together, or restore a backup into a new data directory",
                state.index(),
                dir.display(),
                self.data_dir.wal_dir().display()
            )));
        }
        // The member may have acknowledged an installed snapshot before it purged its WAL.
        if state.log_id.is_some_and(|id| self.span.term_at(id.index) != Some(id.leader_id.term)) {
            self.needed = self.needed.max(state.index());
        }
        Ok(self.span.check_continues(state).map_err(|reason| self.problems.push(format!("{name}: {reason}"))).is_ok())
    }

    /// Notes corrupt or missing data. Any other error fails the start.
    fn unless_lost<T>(&mut self, result: io::Result<T>) -> Result<Option<T>, Error> {
        match result {
            Err(error) if is_data_loss(&error) => {
                self.problems.push(error.to_string());
                Ok(None)
            }
            result => Ok(Some(result?)),
        }
    }

    fn state_lost(&self) -> Error {
        let missing = format!("{} has no manifest", self.data_dir.data_files_dir().display());
        state_lost(
            self.data_dir,
            self.needed,
            &if self.problems.is_empty() { missing } else { self.problems.join("; ") },
        )
    }
}

/// Verifies the newest files, and those that an earlier process failed to read.
fn verify_newest_files(manifest: Manifest, purpose: Purpose) -> io::Result<Manifest> {
    let mut bytes = 0;
    for file in manifest.files.iter().rev() {
        let is_suspect = file.is_suspect()?;
        if is_suspect {
            file.verify_live()?;
        }
        if (is_suspect || bytes < VERIFIED_BYTES_MAX) && file.verify().is_err() {
            if purpose != Purpose::Repair {
                file.verify_live()?;
            }
            file.mark_damaged();
        }
        bytes += file.bytes();
    }
    Ok(manifest)
}

/// Builds the error for a directory in which no intact state reaches entry `index`.
pub(super) fn state_lost(data_dir: &DataDir, index: u64, cause: &str) -> Error {
    let reason = format!(
        "the WAL in {} needs the state up to entry {index}, but no intact state reaches that far ({cause}); restore \
         this member from a backup, or remove it from the cluster and add it again. `kelson recover` salvages the \
         rest of a single member",
        data_dir.wal_dir().display(),
    );
    Error::StateLost { index, reason }
}
