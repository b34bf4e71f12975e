//! Reads and creates etcd's WAL (`member/wal`). An import reads the entries that are newer than
//! etcd's database, and an export creates a WAL on which etcd can start. This module also writes
//! the guard file that keeps etcd from starting on kelson's data directory.
//!
//! Reading follows `storage/wal` of etcd 3.4 to 3.7, and never modifies the WAL. Entry payloads are
//! opaque here, except to `v2_keys`.
//!
//! ```text
//! <sequence>-<index>.wal   16 hex digits each: sequence number from 0, first possible entry
//! file    := frame*  zeroes
//! frame   := length:u64le  record  padding to a multiple of 8 bytes
//! length  := record size; if padded, the top byte is 0x80 | padding size
//! record  := walpb.Record{type, crc, data}, see `message`
//! ```
//!
//! Each segment starts with the previous segment's final CRC, the member and cluster IDs, and the
//! hard state.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use prost::Message;

use self::message::{CRC, ENTRY, METADATA, Metadata, Record, SNAPSHOT, STATE};
use self::segment::Segment;
use super::etcd_snapshot::{Error, io_error};
use super::fs::{self, Disk};

pub use self::members::encode as encode_members;
pub use self::members::{Members, snap_file};
pub use self::message::{ConfChange, ConfState, Entry, HardState, Snapshot};
pub use self::tail::{Tail, tail};
pub use self::v2_keys::count_v2_keys;

mod members;
mod message;
mod segment;
mod tail;
#[cfg(test)]
mod tests;
mod v2_keys;

/// File name of the first segment of a new WAL.
pub const FIRST_FILE: &str = "0000000000000000-0000000000000000.wal";
/// File name of the guard. etcd takes it for the last WAL segment and fails to read it.
pub(crate) const GUARD_FILE: &str = "ffffffffffffffff-ffffffffffffffff.wal";
const GUARD_TEXT: &str = "\n\n\
    The data in this directory is kelson's, and this file keeps etcd from starting beside it with older data or none.\n\
    To go back to etcd with everything: `kelson snapshot export DIRECTORY --data-dir NEW_DIRECTORY`, then start \
    etcd on\n\
    the new one.\n\
    If there was an etcd here before, its data is kept: without this file it starts with what it had then. Leave the\n\
    files in member/snap as they are, also an empty `db`.\n\n";
const PLACEHOLDER_TEXT: &str = "\n\n\
    `kelson export` did not finish, and this file keeps etcd from starting without the data.\n\
    Remove the data directory and this file, and export again.\n\n";

/// The decoded content of an etcd WAL.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct WalContents {
    /// ID of the member that wrote the WAL.
    pub member_id: u64,
    /// ID of the member's cluster.
    pub cluster_id: u64,
    /// The newest hard state.
    pub state: HardState,
    /// The snapshot markers, oldest first.
    pub snapshots: Vec<Snapshot>,
    /// The index that precedes `entries`: the requested index, or that of a newer snapshot from a
    /// leader.
    pub after: u64,
    /// Term of entry `after`, or `None` if the WAL no longer holds that entry.
    pub prev_term: Option<u64>,
    /// The contiguous entries that follow `after`.
    pub entries: Vec<Entry>,
}

/// Reads the entries that follow index `after`. A torn final record was never acknowledged and is
/// ignored.
///
/// # Errors
/// Fails on I/O errors or corruption, or if the WAL does not reach back to `after`.
pub fn read(disk: &dyn Disk, dir: &Path, after: u64) -> Result<WalContents, Error> {
    read_filtered(disk, dir, after, |_| true)
}

/// Returns the configuration changes that follow index `after`. The WAL must be contiguous from
/// there through `until`.
fn read_conf_changes(disk: &dyn Disk, dir: &Path, after: u64, until: u64) -> Result<Vec<Entry>, Error> {
    let is_change = |entry: &Entry| entry.kind == Some(Entry::CONF_CHANGE);
    let wal = read_filtered(disk, dir, after, is_change)?;
    if wal.after != after || after.saturating_add(wal.entries.len() as u64) < until {
        return Err(Error::corrupt(dir, format!("the WAL does not cover entries {after} to {until}")));
    }
    Ok(wal.entries.into_iter().filter(is_change).collect())
}

/// Like [`read`], but drops the payloads of entries that `keep_data` rejects, because all payloads
/// together may not fit in memory.
fn read_filtered(disk: &dyn Disk, dir: &Path, after: u64, keep_data: fn(&Entry) -> bool) -> Result<WalContents, Error> {
    let mut files: Vec<((u64, u64), String)> = disk
        .read_dir(dir)
        .map_err(io_error("read", dir))?
        .into_iter()
        .filter_map(|name| Some((parse_name(&name)?, name)))
        .collect();
    files.sort();
    let Some(first) = files.iter().rposition(|((_, index), _)| *index <= after) else {
        return Err(Error::corrupt(dir, format!("no file holds entry {after}")));
    };
    let files = &files[first..];
    if let Some(gap) = files.windows(2).find(|pair| pair[0].0.0 + 1 != pair[1].0.0) {
        return Err(Error::corrupt(dir, format!("a file is missing between {} and {}", gap[0].1, gap[1].1)));
    }
    let mut decoder =
        WalDecoder { dir, keep_data, crc: 0, metadata: None, wal: WalContents { after, ..WalContents::default() } };
    for (position, (_, name)) in files.iter().enumerate() {
        let mut segment = Segment::open(disk, dir.join(name), position + 1 == files.len())?;
        while let Some(record) = segment.next(&mut decoder.crc)? {
            decoder.apply_record(&segment.path, record)?;
        }
    }
    let Some(Metadata { member_id, cluster_id }) = decoder.metadata else {
        return Err(Error::corrupt(dir, "the WAL has no metadata record"));
    };
    let ids = (member_id.unwrap_or_default(), cluster_id.unwrap_or_default());
    Ok(WalContents { member_id: ids.0, cluster_id: ids.1, ..decoder.wal })
}

struct WalDecoder<'a> {
    dir: &'a Path,
    /// Selects the entries whose payload is kept.
    keep_data: fn(&Entry) -> bool,
    /// Running CRC of all records so far.
    crc: u32,
    metadata: Option<Metadata>,
    wal: WalContents,
}

impl WalDecoder<'_> {
    fn apply_record(&mut self, path: &Path, record: Record) -> Result<(), Error> {
        let Record { kind, crc, data } = record;
        let data = data.unwrap_or_default();
        let corrupt = |problem: &str| Error::corrupt(path, format!("{problem} in a record whose checksum matches"));
        match kind.unwrap_or_default() {
            CRC => {
                let previous = crc.unwrap_or_default();
                if self.crc != 0 && self.crc != previous {
                    return Err(Error::corrupt(path, "the CRC does not continue from the previous WAL file"));
                }
                self.crc = previous;
            }
            METADATA => {
                let metadata = Metadata::decode(data).map_err(|_| corrupt("invalid metadata"))?;
                if self.metadata.is_some_and(|previous| previous != metadata) {
                    return Err(Error::corrupt(
                        path,
                        "the member or cluster ID differs from that of the previous WAL file",
                    ));
                }
                self.metadata = Some(metadata);
            }
            STATE => self.wal.state = HardState::decode(data).map_err(|_| corrupt("invalid hard state"))?,
            SNAPSHOT => self.apply_snapshot(Snapshot::decode(data).map_err(|_| corrupt("invalid snapshot marker"))?),
            ENTRY => self.apply_entry(Entry::decode(data).map_err(|_| corrupt("invalid entry"))?)?,
            kind => return Err(corrupt(&format!("unknown kind {kind}"))),
        }
        Ok(())
    }

    /// Records a snapshot marker. A snapshot beyond the last entry came from a leader, and the log
    /// continues after it.
    fn apply_snapshot(&mut self, snapshot: Snapshot) {
        let (wal, index) = (&mut self.wal, snapshot.index.unwrap_or_default());
        if index.saturating_sub(wal.after) > wal.entries.len() as u64 {
            wal.entries.clear();
            (wal.after, wal.prev_term) = (index, snapshot.term);
        } else if index == wal.after {
            wal.prev_term = wal.prev_term.or(snapshot.term);
        }
        wal.snapshots.push(snapshot);
    }

    /// Appends an entry, discarding any existing entries at or after its index.
    fn apply_entry(&mut self, entry: Entry) -> Result<(), Error> {
        let index = entry.index.unwrap_or_default();
        let WalContents { after, prev_term, entries, .. } = &mut self.wal;
        let Some(position) = index.checked_sub(*after).and_then(|distance| distance.checked_sub(1)) else {
            entries.clear();
            if index == *after {
                *prev_term = entry.term;
            }
            return Ok(());
        };
        if position > entries.len() as u64 {
            let last = *after + entries.len() as u64;
            return Err(Error::corrupt(self.dir, format!("entry {index} follows entry {last}")));
        }
        entries.truncate(position as usize);
        let is_kept = (self.keep_data)(&entry);
        let data = entry.data.filter(|_| is_kept);
        entries.push(Entry { data, ..entry });
        Ok(())
    }
}

/// Returns true if `name` is the file name of an etcd WAL segment. The guard file is excluded.
pub fn is_segment(name: &str) -> bool {
    parse_name(name).is_some()
}

/// Parses a segment's file name into its sequence number and first index.
fn parse_name(name: &str) -> Option<(u64, u64)> {
    let (sequence, index) = name.strip_suffix(".wal").filter(|_| name != GUARD_FILE)?.split_once('-')?;
    let parse = |digits: &str| u64::from_str_radix(digits, 16).ok().filter(|_| digits.len() == 16);
    Some((parse(sequence)?, parse(index)?))
}

/// Encodes the first segment of a new WAL, ending with a snapshot marker, as
/// `etcdutl snapshot restore` does.
pub fn encode(member_id: u64, cluster_id: u64, entries: &[Entry], state: HardState, snapshot: &Snapshot) -> Vec<u8> {
    let (mut out, mut crc) = (Vec::new(), 0);
    let mut push = |kind, data: Vec<u8>| {
        crc = crc32c::crc32c_append(crc, &data);
        segment::append_frame(&mut out, &Record { kind: Some(kind), crc: Some(crc), data: Some(data.into()) });
    };
    push(CRC, Vec::new());
    push(METADATA, Metadata { member_id: Some(member_id), cluster_id: Some(cluster_id) }.encode_to_vec());
    push(SNAPSHOT, Snapshot { index: Some(0), term: Some(0), conf_state: None }.encode_to_vec());
    entries.iter().for_each(|entry| push(ENTRY, entry.encode_to_vec()));
    push(STATE, state.encode_to_vec());
    push(SNAPSHOT, snapshot.encode_to_vec());
    out
}

/// Durably writes the guard file to etcd's WAL directory `dir`, so that etcd fails instead of
/// bootstrapping there.
///
/// # Errors
/// Fails if the directory or the file cannot be created.
pub(crate) fn write_guard(disk: &dyn Disk, dir: &Path) -> std::io::Result<()> {
    let path: PathBuf = dir.join(GUARD_FILE);
    if disk.exists(&path)? {
        return Ok(());
    }
    disk.create_dir_all(dir)?;
    fs::replace(disk, &path, &unreadable_segment(GUARD_TEXT))
}

/// Durably writes an unreadable [`FIRST_FILE`] to `dir`, so that etcd fails there until the real WAL
/// replaces it.
///
/// # Errors
/// Fails if the directory or the file cannot be created.
pub fn write_placeholder(disk: &dyn Disk, dir: &Path) -> std::io::Result<()> {
    disk.create_dir_all(dir)?;
    fs::replace(disk, &dir.join(FIRST_FILE), &unreadable_segment(PLACEHOLDER_TEXT))
}

/// Returns a segment whose only record holds `text` and a wrong checksum.
fn unreadable_segment(text: &'static str) -> Vec<u8> {
    let mut bytes = Vec::new();
    let bad_crc = !crc32c::crc32c(text.as_bytes());
    segment::append_frame(
        &mut bytes,
        &Record { kind: Some(METADATA), crc: Some(bad_crc), data: Some(Bytes::from_static(text.as_bytes())) },
    );
    bytes
}
