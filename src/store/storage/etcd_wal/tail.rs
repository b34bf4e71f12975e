//! Finds where etcd's WAL ends, so that a data directory can tell whether etcd has written since an
//! import.

use std::path::Path;

use prost::Message;

use super::message::{CRC, ENTRY, Entry, HardState, METADATA, Metadata, SNAPSHOT, STATE, Snapshot};
use super::parse_name;
use super::segment::Segment;
use crate::storage::etcd_snapshot::{Error, io_error};
use crate::storage::fs::Disk;

/// The end of a WAL.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Tail {
    /// The name of the newest file.
    pub file: String,
    /// The offset after the last intact record of that file.
    pub end: u64,
    /// The member ID and the cluster ID.
    pub ids: (u64, u64),
    /// The newest hard state.
    pub state: HardState,
    /// The index of the last entry, or of a snapshot beyond it.
    pub last_index: u64,
    /// The index of the snapshot from which etcd would start; 0 if it would replay everything.
    pub snapshot_index: u64,
}

impl Tail {
    /// Returns true if a restore wrote the WAL and etcd never ran on it.
    pub fn is_fresh_restore(&self) -> bool {
        self.state.is_as_restored() && self.snapshot_index > 0 && self.snapshot_index == self.last_index
    }
}

/// Reads the segments in `dir` from the newest back to the one with the newest committed snapshot.
///
/// # Errors
/// Fails on I/O errors or corruption, or if there is no segment.
pub fn tail(disk: &dyn Disk, dir: &Path) -> Result<Tail, Error> {
    let names = disk.read_dir(dir).map_err(io_error("read", dir))?;
    let mut newest: Option<Tail> = None;
    for (name, (_, first_index)) in names.iter().rev().filter_map(|name| Some((name, parse_name(name)?))) {
        let mut file = Tail { file: name.clone(), last_index: first_index.saturating_sub(1), ..Tail::default() };
        let snapshots = read_file(disk, dir, &mut file, newest.is_none())?;
        let tail = newest.get_or_insert(file);
        if let Some(&index) = snapshots.iter().rfind(|&&index| index <= tail.state.commit) {
            tail.snapshot_index = index;
            break;
        }
    }
    newest.ok_or_else(|| Error::corrupt(dir, "there is no WAL file"))
}

/// Fills `tail` from the file that it names, and returns the indexes of the file's snapshots.
fn read_file(disk: &dyn Disk, dir: &Path, tail: &mut Tail, is_last: bool) -> Result<Vec<u64>, Error> {
    let path = dir.join(&tail.file);
    let corrupt = |error: prost::DecodeError| Error::corrupt(&path, error.to_string());
    let mut segment = Segment::open(disk, path.clone(), is_last)?;
    let (mut crc, mut snapshots) = (0, Vec::new());
    while let Some(record) = segment.next(&mut crc)? {
        let data = record.data.unwrap_or_default();
        match record.kind.unwrap_or_default() {
            CRC => crc = record.crc.unwrap_or_default(),
            METADATA => {
                let Metadata { member_id, cluster_id } = Metadata::decode(data).map_err(corrupt)?;
                tail.ids = (member_id.unwrap_or_default(), cluster_id.unwrap_or_default());
            }
            STATE => tail.state = HardState::decode(data).map_err(corrupt)?,
            ENTRY => tail.last_index = Entry::decode(data).map_err(corrupt)?.index.unwrap_or_default(),
            SNAPSHOT => {
                let index = Snapshot::decode(data).map_err(corrupt)?.index.unwrap_or_default();
                tail.last_index = tail.last_index.max(index);
                snapshots.push(index);
            }
            kind => return Err(Error::corrupt(&path, format!("a record of unknown kind {kind}"))),
        }
    }
    tail.end = segment.offset as u64;
    Ok(snapshots)
}
