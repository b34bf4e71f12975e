//! Handles etcd's files in a data directory: finds them, records which were imported, and renames
//! the imported database so that no backup job mistakes it for current data.
//!
//! ```text
//! member/imported := {
//!     "format": 1,
//!     "wals": [{"file": newest file, "end": offset after its last record,
//!               "crc": CRC-32C of the 4 KiB before and after that offset}],
//!     "database": {"bytes", "crc": of its first 64 KiB, "index", "last_key"} or null
//! }
//! ```
//!
//! Each record in etcd's WAL carries a checksum of all earlier records, and etcd appends whenever
//! it starts a term or accepts a write. The bytes around the end therefore identify the entire WAL.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::error::io_error;
use super::{ETCD_DB, ETCD_SNAP, Error, IDENTITY, IMPORTED, IMPORTING, Paths, kind, list};
use crate::storage::etcd_snapshot::{Bucket, SnapshotReader};
use crate::storage::etcd_wal::{self, Tail};
use crate::storage::fs::{self, Disk, OpenMode};

const RECORD_FORMAT: u32 = 1;
/// Bytes on each side of the end of a WAL that its fingerprint covers.
const WAL_WINDOW_BYTES: u64 = 4096;
/// Bytes at the start of a database that its fingerprint covers: bbolt's meta pages, which change
/// with every commit.
const DATABASE_HEAD_BYTES: usize = 64 << 10;
/// Maximum number of superseded databases in `member/snap`.
const SUPERSEDED_MAX: u32 = 100;

#[derive(Serialize, Deserialize)]
struct ImportRecord {
    format: u32,
    wals: Vec<WalFingerprint>,
    /// `None` once a database named `db` can only be a new restore; see [`freeze`].
    database: Option<DatabaseFingerprint>,
}

#[derive(Serialize, Deserialize)]
struct WalFingerprint {
    file: String,
    end: u64,
    crc: u32,
}

#[derive(Serialize, Deserialize, PartialEq, Eq)]
struct DatabaseFingerprint {
    bytes: u64,
    crc: u32,
    index: u64,
    last_key: Vec<u8>,
}

/// The etcd files that exist in a data directory.
pub(super) struct EtcdInventory {
    /// The newest segment of each WAL, `--wal-dir` first.
    pub wals: Vec<PathBuf>,
    /// The first guard file found, if any.
    pub guard: Option<PathBuf>,
    /// Fingerprint of `member/snap/db`, unless the database is missing or empty.
    database: Option<DatabaseFingerprint>,
}

/// The result of comparing etcd's files with the import record.
pub(super) enum Comparison {
    /// The files match the record, or there are none.
    Imported,
    /// The files differ from the record, for the given reason.
    Changed(String),
    /// There is no readable record.
    Unrecorded,
}

impl EtcdInventory {
    pub(super) fn find(disk: &dyn Disk, paths: &Paths) -> Result<Self, Error> {
        let (mut wals, mut guard) = (Vec::new(), None);
        for dir in paths.etcd_wal_dirs() {
            let names = list(disk, &dir)?;
            wals.extend(names.iter().rfind(|name| etcd_wal::is_segment(name)).map(|name| dir.join(name)));
            if names.iter().any(|name| name == etcd_wal::GUARD_FILE) {
                guard = guard.or(Some(dir.join(etcd_wal::GUARD_FILE)));
            }
        }
        Ok(Self { wals, guard, database: database_fingerprint(disk, &paths.root.join(ETCD_DB))? })
    }

    pub(super) fn has_database(&self) -> bool {
        self.database.is_some()
    }

    pub(super) fn compare(&self, disk: &dyn Disk, paths: &Paths) -> Result<Comparison, Error> {
        if self.wals.is_empty() && self.database.is_none() {
            return Ok(Comparison::Imported);
        }
        let Some(record) = read_record(disk, paths)? else { return Ok(Comparison::Unrecorded) };
        for newest in &self.wals {
            let mut is_imported = false;
            for fingerprint in record.wals.iter().filter(|fingerprint| newest.ends_with(&fingerprint.file)) {
                is_imported |= wal_crc(disk, newest, fingerprint.end)? == fingerprint.crc;
            }
            if !is_imported {
                let cause = "is not what kelson imported, so etcd ran again or a restore was copied in";
                return Ok(Comparison::Changed(format!("{} {cause}", newest.display())));
            }
        }
        Ok(match self.database.is_some() && !self.is_imported_database(disk, paths, &record)? {
            true => Comparison::Changed(format!("{ETCD_DB} was written after kelson's import")),
            false => Comparison::Imported,
        })
    }

    /// Returns true if `member/snap/db` is the database in `record`.
    ///
    /// etcd writes to its database before it stops at the guard file, but applies no entry. Between
    /// the takeover and [`freeze`], the position therefore identifies the database. After that, a
    /// different file is a restore, even if it has the same position.
    fn is_imported_database(&self, disk: &dyn Disk, paths: &Paths, record: &ImportRecord) -> Result<bool, Error> {
        let (Some(found), Some(recorded)) = (&self.database, &record.database) else { return Ok(false) };
        if found == recorded {
            return Ok(true);
        }
        if self.guard.is_none() || found.index != recorded.index || found.last_key != recorded.last_key {
            return Ok(false);
        }
        let Some(newest) = self.wals.first() else { return Ok(false) };
        Ok(kind(disk, &frozen_path(paths, tail(disk, newest)?.snapshot_index))?.is_none())
    }
}

/// A summary of etcd's files, for comparison with kelson's state.
pub struct EtcdFiles {
    /// The end of each WAL.
    pub wals: Vec<Tail>,
    /// The database, if it is still named `db`.
    pub database: Option<PathBuf>,
    /// True if every WAL has a guard file that keeps etcd from starting.
    pub is_guarded: bool,
    /// True if there is at least one guard file. Earlier releases omitted it from some `--wal-dir`
    /// directories.
    pub has_any_guard: bool,
}

impl EtcdFiles {
    pub(super) fn read(disk: &dyn Disk, paths: &Paths) -> Result<Self, Error> {
        let inventory = EtcdInventory::find(disk, paths)?;
        let (mut wals, mut is_guarded) = (Vec::new(), true);
        for dir in inventory.wals.iter().map(|newest| fs::parent_of(newest)) {
            wals.push(etcd_wal::tail(disk, dir).map_err(|error| Error::TwoStores {
                data_dir: paths.root.clone(),
                log_dir: paths.wal.clone(),
                reason: format!("etcd's WAL cannot be compared with kelson's data ({error})"),
            })?);
            is_guarded &= kind(disk, &dir.join(etcd_wal::GUARD_FILE))?.is_some();
        }
        let database = inventory.has_database().then(|| paths.root.join(ETCD_DB));
        Ok(Self { wals, database, is_guarded, has_any_guard: inventory.guard.is_some() })
    }
}

/// Durably records etcd's current files as imported.
pub(super) fn record_import(disk: &dyn Disk, paths: &Paths) -> Result<(), Error> {
    let inventory = EtcdInventory::find(disk, paths)?;
    let mut wals = Vec::new();
    for newest in &inventory.wals {
        let Tail { file, end, .. } = tail(disk, newest)?;
        wals.push(WalFingerprint { file, end, crc: wal_crc(disk, newest, end)? });
    }
    write_record(disk, paths, &ImportRecord { format: RECORD_FORMAT, wals, database: inventory.database })
}

/// Renames the imported `member/snap/db` to `<index>.snap.db`, where the index is that of etcd's
/// newest snapshot, or 0. Every member then gets an empty `db`, because installers take a member
/// without that file for one without data. No tool restores an empty file.
///
/// etcd still starts once the guard file is removed. Without a snapshot it replays its whole WAL.
/// With one it recovers from that file, as after a crash while it installed a leader's snapshot,
/// which also needs `db` to exist.
pub(super) fn freeze(disk: &dyn Disk, paths: &Paths) -> Result<(), Error> {
    let (snap, db) = (paths.root.join(ETCD_SNAP), paths.root.join(ETCD_DB));
    let inventory = EtcdInventory::find(disk, paths)?;
    let mut record = read_record(disk, paths)?;
    if let Some(database) = &inventory.database {
        let Some(record) = record.as_mut() else { return Ok(()) };
        if !inventory.is_imported_database(disk, paths, record)? {
            return Ok(());
        }
        let tail = inventory.wals.first().map(|newest| tail(disk, newest)).transpose()?;
        let index = tail.as_ref().map_or(0, |tail| tail.snapshot_index);
        let frozen = frozen_path(paths, index);
        if database.index < index && kind(disk, &frozen)?.is_some() {
            // etcd stopped before a leader's database had replaced its own.
            keep_superseded(disk, &db)?;
        } else {
            if kind(disk, &frozen)?.is_some() {
                keep_superseded(disk, &frozen)?;
            }
            disk.rename(&db, &frozen).map_err(io_error("rename", &db))?;
        }
        disk.sync_dir(&snap).map_err(io_error("sync", &snap))?;
        tracing::info!(
            file = %frozen.display(),
            "renamed member/snap/db, which is no longer updated and must not be used as a backup"
        );
        // Restoring the same snapshot again gives the same files, and must not be ignored.
        if tail.is_some_and(|tail| tail.is_fresh_restore()) {
            record.database = None;
            write_record(disk, paths, record)?;
        }
    }
    // If the guard file stopped etcd from starting, etcd has left an empty database, which its
    // tools would restore as an empty cluster.
    if !is_empty_file(disk, &db) {
        fs::replace(disk, &db, &[]).map_err(io_error("write", &db))?;
    }
    Ok(())
}

fn frozen_path(paths: &Paths, snapshot_index: u64) -> PathBuf {
    paths.root.join(ETCD_SNAP).join(format!("{snapshot_index:016x}.snap.db"))
}

pub(super) fn is_empty_file(disk: &dyn Disk, path: &Path) -> bool {
    disk.open(path, OpenMode::Read).and_then(|file| file.is_empty()).unwrap_or(false)
}

fn keep_superseded(disk: &dyn Disk, path: &Path) -> Result<(), Error> {
    for number in 1..=SUPERSEDED_MAX {
        let target = path.with_file_name(format!("superseded-{number}.db"));
        if kind(disk, &target)?.is_none() {
            return disk.rename(path, &target).map_err(io_error("rename", path));
        }
    }
    Err(io_error("rename", path)(io::Error::other("too many superseded-*.db files in the same directory; remove them")))
}

/// Returns a warning that `file` is not a backup, if it is the `member/snap/db` of a kelson member.
pub fn frozen_database_note(disk: &dyn Disk, file: &Path) -> Option<String> {
    let file = std::path::absolute(file).ok()?;
    let member = file.parent()?.parent()?;
    // The database is still etcd's while an import is provisional, and after etcd has undone it.
    let is_kelson = disk.exists(&member.join(IDENTITY[0])).ok()? && !disk.exists(&member.join(IMPORTING)).ok()?;
    (file.ends_with("snap/db") && is_kelson).then(|| {
        format!(
            "{} is a kelson member, which keeps no data in snap/db: take a backup with `kelson snapshot save`, or read \
             the stopped member with `kelson export etcd-data-dir`",
            member.display()
        )
    })
}

fn tail(disk: &dyn Disk, newest: &Path) -> Result<Tail, Error> {
    etcd_wal::tail(disk, fs::parent_of(newest)).map_err(|error| io_error("read", newest)(io::Error::other(error)))
}

/// Reads the import record. Returns `None` if it is missing or corrupt.
fn read_record(disk: &dyn Disk, paths: &Paths) -> Result<Option<ImportRecord>, Error> {
    let path = paths.member.join(IMPORTED);
    if kind(disk, &path)?.is_none() {
        return Ok(None);
    }
    let text = fs::read(disk, &path).map_err(io_error("read", &path))?;
    Ok(serde_json::from_slice::<ImportRecord>(&text).ok().filter(|record| record.format == RECORD_FORMAT))
}

fn write_record(disk: &dyn Disk, paths: &Paths, record: &ImportRecord) -> Result<(), Error> {
    let path = paths.member.join(IMPORTED);
    let text = serde_json::to_vec(record).expect("the import record serializes to JSON");
    fs::replace(disk, &path, &text).map_err(io_error("write", &path))
}

/// Returns the CRC of the bytes around `end`. Bytes past the end of the file count as zeroes,
/// because etcd preallocates.
fn wal_crc(disk: &dyn Disk, path: &Path, end: u64) -> Result<u32, Error> {
    let mut window = vec![0; 2 * WAL_WINDOW_BYTES as usize];
    let file = disk.open(path, OpenMode::Read).map_err(io_error("open", path))?;
    file.read_at(end.saturating_sub(WAL_WINDOW_BYTES), &mut window).map_err(io_error("read", path))?;
    Ok(crc32c::crc32c(&window))
}

/// Returns `None` if the file is missing or empty, or if nothing was ever applied to the database.
fn database_fingerprint(disk: &dyn Disk, path: &Path) -> Result<Option<DatabaseFingerprint>, Error> {
    if kind(disk, path)?.is_none() {
        return Ok(None);
    }
    let file = disk.open(path, OpenMode::Read).map_err(io_error("open", path))?;
    let mut head = vec![0; DATABASE_HEAD_BYTES];
    let bytes = file.read_at(0, &mut head).and_then(|_| file.len()).map_err(io_error("read", path))?;
    let position = SnapshotReader::open_on(disk, path)
        .and_then(|reader| Ok((reader.meta()?.consistent_index, reader.last_key(Bucket::Key)?.unwrap_or_default())));
    if bytes == 0 || position.as_ref().is_ok_and(|(index, last_key)| *index == 0 && last_key.is_empty()) {
        return Ok(None);
    }
    // A corrupt database still counts as present.
    let (index, last_key) = position.unwrap_or_default();
    Ok(Some(DatabaseFingerprint { bytes, crc: crc32c::crc32c(&head), index, last_key }))
}
