//! etcd's Raft log, the directory `member/wal`: what of it lies behind its database, and a new one for a database that etcd
//! is to start on. Also the file that keeps etcd from starting where kelson's data is.
//!
//! It is read as etcd 3.4 to 3.7 read it (`storage/wal`), and never changed. What an entry asks for is not known here.
//!
//! ```text
//! <number>-<index>.wal     both as 16 hex digits: counted from 0, and the first entry that may be in it
//! file    := frame*  zeroes
//! frame   := length:u64le  record  padding to a multiple of 8 bytes
//! length  := bytes of the record, and in the highest byte 0x80 | bytes of the padding, if there is any
//! record  := walpb.Record{type, crc, data}, see `message`
//! ```
//! A file begins with the checksum where the file before ended, the ids of member and cluster, and the hard state.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use prost::Message;

pub use self::members::Members;
#[cfg(test)]
pub use self::members::encode as encode_members;
use self::message::{CRC, ENTRY, METADATA, Metadata, Record, SNAPSHOT, STATE};
pub use self::message::{ConfChange, ConfState, Entry, HardState, Snapshot};
use self::segment::Segment;
pub use self::tail::{Tail, tail};
use super::etcd_snapshot::{Error, io_error};
use super::fs::{self, Disk};

mod members;
mod message;
mod segment;
mod tail;
#[cfg(test)]
mod tests;

/// The name of a new log's only file.
pub const FIRST_FILE: &str = "0000000000000000-0000000000000000.wal";
/// A file that etcd takes for the last one of its log and cannot read.
pub const GUARD_FILE: &str = "ffffffffffffffff-ffffffffffffffff.wal";
const GUARD_TEXT: &str = "\n\n\
    The data in this directory is kelson's, and this file keeps etcd from starting beside it with older data or none.\n\
    To go back to etcd with everything: `kelson snapshot export DIRECTORY --data-dir NEW_DIRECTORY`, then start etcd on\n\
    the new one.\n\
    If there was an etcd here before, its data is kept: without this file it starts with what it had then. Leave the\n\
    files in member/snap as they are, also an empty `db`.\n\n";

/// Who a log belongs to, and what is in it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct WalContents {
    /// The member's id.
    pub member_id: u64,
    /// Its cluster's.
    pub cluster_id: u64,
    /// The newest hard state.
    pub state: HardState,
    /// Where there were snapshots, oldest first.
    pub snapshots: Vec<Snapshot>,
    /// The entry behind which `entries` begin: the one asked for, or the last in a newer snapshot of a leader's.
    pub after: u64,
    /// Its term; `None` if the log does not hold it any more.
    pub prev_term: Option<u64>,
    /// All entries behind it, without a gap.
    pub entries: Vec<Entry>,
}

/// Reads the log behind entry `after`. Half a record at its end was never acknowledged, and is passed over.
///
/// # Errors
/// [`Error`]; [`Error::Corrupt`] also when the log begins later.
pub fn read(disk: &dyn Disk, dir: &Path, after: u64) -> Result<WalContents, Error> {
    read_filtered(disk, dir, after, |_| true)
}

/// The changes of the membership behind entry `after`, in a log that has all entries from there to `until`.
fn read_conf_changes(disk: &dyn Disk, dir: &Path, after: u64, until: u64) -> Result<Vec<Entry>, Error> {
    let is_change = |entry: &Entry| entry.kind == Some(Entry::CONF_CHANGE);
    let wal = read_filtered(disk, dir, after, is_change)?;
    if wal.after != after || after.saturating_add(wal.entries.len() as u64) < until {
        return Err(Error::corrupt(dir, format!("the WAL does not cover entries {after} to {until}")));
    }
    Ok(wal.entries.into_iter().filter(is_change).collect())
}

/// As [`read`]; entries that are not kept come without their data, which may be more than fits into memory.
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
        let path = dir.join(name);
        let bytes = Bytes::from(fs::read(disk, &path).map_err(io_error("read", &path))?);
        let mut segment = Segment { path, bytes, offset: 0, is_last: position + 1 == files.len() };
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
    /// Whether an entry's data is wanted.
    keep_data: fn(&Entry) -> bool,
    /// Of all records so far.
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

    /// A snapshot of what the log does not hold came from a leader, and the log goes on behind it.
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

    /// An entry takes the place of an earlier one of its index, and of all behind that.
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
        // What is kept must not keep the whole file.
        let data = entry.data.filter(|_| is_kept).map(|data| Bytes::copy_from_slice(&data));
        entries.push(Entry { data, ..entry });
        Ok(())
    }
}

/// Whether a name is that of a file of etcd's WAL. The guard file is none.
pub fn is_segment(name: &str) -> bool {
    parse_name(name).is_some()
}

/// Number and first index in a file's name; `None` if it is not one of etcd's.
fn parse_name(name: &str) -> Option<(u64, u64)> {
    let (sequence, index) = name.strip_suffix(".wal").filter(|_| name != GUARD_FILE)?.split_once('-')?;
    let parse = |digits: &str| u64::from_str_radix(digits, 16).ok().filter(|_| digits.len() == 16);
    Some((parse(sequence)?, parse(index)?))
}

/// The first file of a new log, with a snapshot at its end, as `etcdutl snapshot restore` writes it.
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

/// Leaves a file in `dir`, where etcd looks for its log, that makes it end with an error instead of beginning anew there.
/// Durable on return.
///
/// # Errors
/// The disk's.
pub fn write_guard(disk: &dyn Disk, dir: &Path) -> std::io::Result<()> {
    let path: PathBuf = dir.join(GUARD_FILE);
    if disk.exists(&path)? {
        return Ok(());
    }
    disk.create_dir_all(dir)?;
    let mut bytes = Vec::new();
    let bad_crc = !crc32c::crc32c(GUARD_TEXT.as_bytes());
    segment::append_frame(
        &mut bytes,
        &Record { kind: Some(METADATA), crc: Some(bad_crc), data: Some(Bytes::from_static(GUARD_TEXT.as_bytes())) },
    );
    fs::replace(disk, &path, &bytes)
}
