//! Labels that tie `member/`, its WAL directory and its state directory to one incarnation, so that
//! `survey` can reject mismatched directories.
//!
//! Creating, restoring or importing a member generates a random incarnation ID. The member and
//! cluster IDs are unsuitable, because a restore with the same flags reproduces them.
//!
//! ```text
//! member/incarnation-ID            ID: 16 hex digits
//! member/incarnation-ID.pending    used instead while the WAL directory may still lack its label
//! member/state/state-of-ID
//! <WAL directory>/wal-of-ID
//! ```
//!
//! A label is an empty file. It cannot be truncated and needs no data block on a full disk. Copying
//! one member over another leaves two labels instead of replacing one. The manifest stores the ID
//! too, because `member/state/data` can be replaced alone.

use std::io;
use std::path::Path;

use super::error::io_error;
use super::{DataDir, Error, Paths, ensure_dir, list, set_marker};
use crate::storage::fs::Disk;

const MEMBER: &str = "incarnation-";
const WAL: &str = "wal-of-";
const STATE: &str = "state-of-";
const PENDING: &str = ".pending";

/// The incarnation IDs found in the three directories.
pub(super) struct Labels {
    member: Vec<u64>,
    pending: Vec<u64>,
    wal: Vec<u64>,
    state: Vec<u64>,
}

impl Labels {
    /// Parses the labels from listings of `member/`, the WAL directory and the state directory.
    pub(super) fn parse(member: &[String], wal: &[String], state: &[String]) -> Self {
        Self {
            member: parse_ids(member, MEMBER, ""),
            pending: parse_ids(member, MEMBER, PENDING),
            wal: parse_ids(wal, WAL, ""),
            state: parse_ids(state, STATE, ""),
        }
    }

    /// Returns the member's incarnation, or `None` for the layout of earlier releases. Falls back
    /// to the state's label if the member's label is lost.
    pub(super) fn incarnation(&self) -> Option<u64> {
        self.member.iter().chain(&self.pending).chain(&self.state).next().copied()
    }

    /// Returns true if the state directory carries the member's label, and no other.
    pub(super) fn owns_state(&self) -> bool {
        self.incarnation().is_some_and(|id| self.state == [id])
    }

    /// Like [`Labels::owns_state`], for the WAL directory.
    pub(super) fn owns_wal(&self) -> bool {
        self.incarnation().is_some_and(|id| self.wal == [id])
    }

    /// Checks that everything in `member/` belongs to one incarnation.
    pub(super) fn check_member(&self, paths: &Paths) -> Result<(), Error> {
        if self.member.len() + self.pending.len() > 1 || self.state.len() > 1 {
            return Err(Error::Mixed(paths.member.clone()));
        }
        match self.state.first() {
            Some(&id) if Some(id) != self.incarnation() => {
                Err(Error::Foreign { member: paths.member.clone(), dir: paths.state.clone() })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Checks that the WAL belongs to the member. Returns `false` if there is no label to confirm
    /// it, as in the layout of earlier releases.
    pub(super) fn check_wal(&self, paths: &Paths) -> Result<bool, Error> {
        match (self.incarnation(), &self.wal[..]) {
            (_, [_, _, ..]) => Err(Error::Mixed(paths.wal.clone())),
            (Some(id), [wal]) if id == *wal => Ok(true),
            (Some(_), [_]) => Err(Error::Foreign { member: paths.member.clone(), dir: paths.wal.clone() }),
            (Some(id), []) if self.pending.is_empty() => Err(Error::Unpaired(paths.wal.join(label_name(WAL, id, "")))),
            (None, [id]) => Err(Error::Unpaired(paths.member.join(label_name(MEMBER, *id, "")))),
            (_, []) => Ok(false),
        }
    }
}

impl DataDir {
    /// Durably labels all three directories, generating an incarnation ID if the member has none. The
    /// caller must have checked that the WAL directory holds no other member's WAL.
    pub(super) fn pair(&self) -> Result<(), Error> {
        let (disk, paths, labels) = (&*self.disk, &self.paths, self.labels()?);
        let id = self.incarnation(&labels, None)?;
        let [pending, done] = [PENDING, ""].map(|suffix| paths.member.join(label_name(MEMBER, id, suffix)));
        if labels.member.is_empty() {
            set_marker(disk, &pending, true)?;
        }
        for &stale in labels.wal.iter().filter(|&&other| other != id) {
            set_marker(disk, &paths.wal.join(label_name(WAL, stale, "")), false)?;
        }
        write_label(disk, &paths.wal, WAL, id)?;
        write_label(disk, &paths.state, STATE, id)?;
        if labels.member.is_empty() {
            // A killed process may have left a label that is not durable.
            disk.sync_dir(&paths.wal).map_err(io_error("sync", &paths.wal))?;
            disk.rename(&pending, &done)
                .and_then(|()| disk.sync_dir(&paths.member))
                .map_err(io_error("write", &done))?;
        }
        Ok(())
    }

    /// Returns the incarnation to store in the manifest, which now has `stored`. Writes nothing.
    ///
    /// # Errors
    /// Fails if the manifest belongs to another incarnation.
    pub(crate) fn pair_manifest(&self, stored: Option<u64>) -> Result<u64, Error> {
        let id = self.incarnation(&self.labels()?, stored)?;
        match stored.is_none_or(|stored| stored == id) {
            true => Ok(id),
            false => Err(Error::Foreign { member: self.paths.member.clone(), dir: self.data_files_dir() }),
        }
    }

    fn labels(&self) -> Result<Labels, Error> {
        let (disk, Paths { member, wal, state, .. }) = (&*self.disk, &self.paths);
        Ok(Labels::parse(&list(disk, member)?, &list(disk, wal)?, &list(disk, state)?))
    }

    /// Without labels, the member keeps the ID `stored` in its manifest, or else gets a new one.
    fn incarnation(&self, labels: &Labels, stored: Option<u64>) -> Result<u64, Error> {
        if let Some(id) = labels.incarnation() {
            return Ok(id);
        }
        let id = stored.map_or_else(getrandom::u64, Ok);
        let id = id.map_err(|error| io_error("label", &self.paths.member)(io::Error::other(error.to_string())))?;
        Ok(*self.unlabelled_incarnation.get_or_init(|| id))
    }
}

fn write_label(disk: &dyn Disk, dir: &Path, prefix: &str, id: u64) -> Result<(), Error> {
    ensure_dir(disk, dir)?;
    set_marker(disk, &dir.join(label_name(prefix, id, "")), true)
}

/// Returns true if `name` is the file name of a label.
pub(super) fn is_label(name: &str) -> bool {
    [MEMBER, WAL, STATE].iter().any(|prefix| name.starts_with(prefix))
}

fn label_name(prefix: &str, id: u64, suffix: &str) -> String {
    format!("{prefix}{id:016x}{suffix}")
}

fn parse_ids(names: &[String], prefix: &str, suffix: &str) -> Vec<u64> {
    let digits = names.iter().filter_map(|name| name.strip_prefix(prefix)?.strip_suffix(suffix));
    digits.filter(|digits| digits.len() == 16).filter_map(|digits| u64::from_str_radix(digits, 16).ok()).collect()
}
