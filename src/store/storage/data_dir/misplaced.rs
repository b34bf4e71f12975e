//! Finds a member's files that a move or a copy has left outside `member/`, where a start would
//! ignore them.

use std::io;
use std::path::{Path, PathBuf};

use super::etcd_files::is_empty_file;
use super::pairing::Labels;
use super::quarantine::QUARANTINE_PREFIX;
use super::{Error, IDENTITY, MEMBER, Paths, Stage, identity, is_same_dir, is_segment, kind, lifecycle, list};
use crate::storage::fs::{Disk, Kind, OpenMode};
use crate::storage::wal::format::SegmentHeader;

/// Maximum number of subdirectories that [`find_member_nearby`] examines in one directory.
const SUBDIRECTORIES_MAX: usize = 1000;
/// Number of directories above the data directory that [`find_member_nearby`] examines.
const PARENTS_MAX: usize = 2;
/// Number of bytes read from a file that is named like an identity or a WAL segment.
const HEAD_BYTES: usize = 1024;

/// Rejects a data directory that has a member's files one level above or below `member/`. `mv`
/// renames `member/` if its target is missing, and nests it if the target exists.
pub(super) fn reject(disk: &dyn Disk, paths: &Paths) -> Result<(), Error> {
    let nested = paths.member.join(MEMBER);
    if kind(disk, &nested)? == Some(Kind::Dir) {
        // The service user cannot read a copy that root has made.
        list(disk, &nested)?;
    }
    let Some(found) = find_misplaced_member(disk, &paths.root) else { return Ok(()) };
    match lifecycle::read(disk, paths)? {
        // The cluster has already replaced this member's ID, and will send it the data.
        Some(Stage::Joining | Stage::Quarantining { .. }) => Ok(()),
        Some(Stage::Empty { .. } | Stage::Member { .. }) | None => {
            Err(Error::Misplaced { found, expected: paths.member.clone() })
        }
    }
}

/// Returns the directory one level above or below `member/` that has a member's files. A
/// `member/member` that cannot be listed or entered counts as one.
pub fn find_misplaced_member(disk: &dyn Disk, data_dir: &Path) -> Option<PathBuf> {
    let member = data_dir.join(MEMBER);
    let nested = member.join(MEMBER);
    let is_unreadable = |dir: &Path| {
        has_kind(disk, dir, Kind::Dir) && (disk.read_dir(dir).is_err() || disk.kind(&dir.join("state")).is_err())
    };
    [data_dir, &nested]
        .into_iter()
        // A link can make either of them another name of `member/`.
        .filter(|dir| !is_same_dir(dir, &member))
        .find(|dir| holds_member_files(disk, dir) || *dir == nested && is_unreadable(dir))
        .map(Path::to_owned)
}

/// Returns a directory with a member's files near `data_dir`: a subdirectory of `data_dir` or of
/// its `member/`, the `member/` of such a subdirectory, or the `member/` of a parent. An operator may
/// keep an old copy there, so this only forbids a bootstrap.
pub fn find_member_nearby(disk: &dyn Disk, data_dir: &Path) -> Option<PathBuf> {
    let member = data_dir.join(MEMBER);
    let subdirectories = [subdirectories(disk, data_dir, |_| false), subdirectories(disk, &member, is_quarantine)];
    let below = subdirectories.into_iter().flatten().flat_map(|dir| [dir.join(MEMBER), dir]);
    let absolute = std::path::absolute(data_dir).unwrap_or_default();
    let above = absolute.ancestors().skip(1).take(PARENTS_MAX).map(|dir| dir.join(MEMBER));
    below.chain(above).find(|dir| holds_member_files(disk, dir))
}

/// Returns the `member/` of `data_dir`, if it has a member's files.
pub fn find_member_in(disk: &dyn Disk, data_dir: &Path) -> Option<PathBuf> {
    Some(data_dir.join(MEMBER)).filter(|member| holds_member_files(disk, member))
}

/// Returns the subdirectories of `dir` that `is_skipped` does not match, except for `member/`.
fn subdirectories(disk: &dyn Disk, dir: &Path, is_skipped: fn(&str) -> bool) -> Vec<PathBuf> {
    let names = disk.read_dir(dir).unwrap_or_default();
    names
        .iter()
        .filter(|name| *name != MEMBER && !is_skipped(name))
        .map(|name| dir.join(name))
        .filter(|path| has_kind(disk, path, Kind::Dir))
        .take(SUBDIRECTORIES_MAX)
        .collect()
}

fn is_quarantine(name: &str) -> bool {
    name.strip_prefix(QUARANTINE_PREFIX).is_some_and(|number| number.parse::<u32>().is_ok())
}

/// Returns true if `dir` has the entries of kelson's or etcd's `member/`.
fn holds_member_files(disk: &dyn Disk, dir: &Path) -> bool {
    holds_kelson_files(disk, dir) || holds_etcd_database(disk, dir)
}

/// An application that shares the directory may have a `state` and a `log` of its own, so those
/// names alone are no evidence.
fn holds_kelson_files(disk: &dyn Disk, dir: &Path) -> bool {
    let names_in = |dir: &Path| disk.read_dir(dir).unwrap_or_default();
    // A link in `member/` can make `state` or `log` a part of that member.
    let has_dir = |name: &str| {
        let path = dir.join(name);
        has_kind(disk, &path, Kind::Dir) && !is_same_dir(&path, &dir.join(MEMBER).join(name))
    };
    let state = if has_dir("state") { names_in(&dir.join("state")) } else { Vec::new() };
    let log = if has_dir("log") { names_in(&dir.join("log")) } else { Vec::new() };
    let segment = log.iter().find(|name| is_segment(name)).map(|name| dir.join("log").join(name));
    let has_wal = segment.is_some();
    let is_labelled = Labels::parse(&names_in(dir), &[], &state).incarnation().is_some();
    let identities = IDENTITY.map(|name| dir.join(name));
    let has_identity = identities.iter().any(|path| has_kind(disk, path, Kind::File));
    if is_labelled {
        return has_identity || has_wal || has_dir("state");
    }
    // Layout 1 may predate the labels, and a copy may have omitted them because they are empty.
    let has_member_dir = ["state", "log", "wal"].into_iter().any(has_dir);
    has_member_dir && identities.iter().any(|path| may_be_identity(disk, path))
        || has_dir("state/snapshot") && (has_identity || has_wal)
        || has_dir("state/data") && has_identity
        || (has_identity || has_dir("state/data")) && segment.is_some_and(|path| has_segment_header(disk, &path))
}

/// Returns true if `path` is a member's identity, or a file that cannot be read. The service user
/// cannot read a copy that root has made.
fn may_be_identity(disk: &dyn Disk, path: &Path) -> bool {
    has_kind(disk, path, Kind::File) && read_head(disk, path).map_or(true, |text| identity::decode(&text).is_some())
}

fn has_segment_header(disk: &dyn Disk, path: &Path) -> bool {
    read_head(disk, path).is_ok_and(|head| SegmentHeader::decode(&head).is_ok())
}

fn read_head(disk: &dyn Disk, path: &Path) -> io::Result<Vec<u8>> {
    let mut head = vec![0; HEAD_BYTES];
    let read = disk.open(path, OpenMode::Read)?.read_at(0, &mut head)?;
    head.truncate(read);
    Ok(head)
}

fn holds_etcd_database(disk: &dyn Disk, dir: &Path) -> bool {
    let database = dir.join("snap/db");
    match disk.kind(&database) {
        Ok(found) => found == Some(Kind::File) && !is_empty_file(disk, &database),
        // The service user cannot enter the directories of a copy that root has made.
        Err(_) => has_kind(disk, &dir.join("snap"), Kind::Dir),
    }
}

fn has_kind(disk: &dyn Disk, path: &Path, expected: Kind) -> bool {
    disk.kind(path).is_ok_and(|found| found == Some(expected))
}
