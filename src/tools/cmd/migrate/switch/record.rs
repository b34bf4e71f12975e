//! The state directory, which records the side that serves the clients.
//!
//! ```text
//! lock         held by the running process
//! control      its Unix socket; see `control`
//! switch.json  {"format": 1, "active": [ENDPOINT…], "standby": [ENDPOINT…],
//!               "is_opening": BOOL, "freezes": [OWNER…]}
//! ```
//!
//! Sides are named by their endpoints, so the record keeps its meaning if `--from` and `--to` are
//! exchanged.

use std::fs::{DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use kelson_store::storage::encryption::random_bytes;
use kelson_store::storage::fs::{self, Disk, RealDisk};
use serde::{Deserialize, Serialize};

use super::side::{Side, Sides};
use crate::cmd::migrate::error::{Error, Result};

const FORMAT: u32 = 1;
const RECORD_FILE: &str = "switch.json";
/// Number of freezes that are remembered. An abandoned one can take effect only seconds later.
const FREEZES_MAX: usize = 256;

/// The durable state of the switch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    /// The side that serves the clients.
    pub active: Side,
    /// True from the decision to switch until the active side is known to admit clients.
    pub is_opening: bool,
    /// The owners of the freezes that this directory's processes may have set, oldest first. Each is
    /// recorded before it is used and is never used again, so neither another process nor an old
    /// copy of the record lifts a freeze that a later switch relies on.
    pub freezes: Vec<u32>,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    format: u32,
    active: Vec<String>,
    standby: Vec<String>,
    is_opening: bool,
    freezes: Vec<u32>,
}

/// A locked state directory.
pub(crate) struct StateDir {
    /// The record that was last read or written.
    pub record: Record,
    /// True until a record has been written.
    pub is_new: bool,
    path: PathBuf,
    endpoints: Sides<Vec<String>>,
    _lock: File,
}

impl StateDir {
    /// Opens or creates the directory for a migration between `endpoints`.
    pub(crate) fn open(dir: &Path, endpoints: Sides<Vec<String>>) -> Result<Self> {
        let failure = |error: io::Error| Error::Fatal(format!("--state-dir {}: {error}", dir.display()));
        let missing = dir.ancestors().take_while(|dir| !dir.as_os_str().is_empty() && !dir.exists()).count();
        DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(failure)?;
        dir.ancestors().take(missing).try_for_each(|dir| RealDisk.sync_dir(fs::parent_of(dir))).map_err(failure)?;
        let lock = File::options().write(true).create(true).truncate(true).mode(0o600).open(dir.join("lock"));
        let lock = lock.map_err(failure)?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => failure(io::Error::other("another kelson migrate is using it")),
            TryLockError::Error(error) => failure(error),
        })?;
        let path = dir.join(RECORD_FILE);
        let stored = match std::fs::read(&path) {
            Ok(bytes) => Some(decode(&bytes, &endpoints).map_err(|reason| {
                Error::Fatal(format!(
                    "{} {reason}. Correct the flags, or choose a new --state-dir and give the cluster that has the \
                     latest writes as --from",
                    path.display()
                ))
            })?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(failure(error)),
        };
        // A killed process may have renamed the file without syncing the directory.
        RealDisk.sync_dir(dir).map_err(failure)?;
        let is_new = stored.is_none();
        let record = stored.unwrap_or(Record { active: Side::Source, is_opening: false, freezes: Vec::new() });
        Ok(Self { record, is_new, path, endpoints, _lock: lock })
    }

    /// Changes the record durably. After an error, the file has either the old or the new record.
    pub(crate) fn update(&mut self, change: impl FnOnce(&mut Record)) -> Result<()> {
        let mut record = self.record.clone();
        change(&mut record);
        let stored = Stored {
            format: FORMAT,
            active: self.endpoints[record.active].clone(),
            standby: self.endpoints[record.active.other()].clone(),
            is_opening: record.is_opening,
            freezes: record.freezes.clone(),
        };
        let text = serde_json::to_string(&stored).expect("the record serializes to JSON") + "\n";
        fs::replace(&RealDisk, &self.path, text.as_bytes())
            .map_err(|error| Error::Fatal(format!("cannot write {}: {error}", self.path.display())))?;
        self.record = record;
        self.is_new = false;
        Ok(())
    }

    /// Records and returns the owner for a new freeze.
    pub(crate) fn new_freeze(&mut self) -> Result<u32> {
        // Never 0, which belongs to `--finish`.
        let owner = u32::from_le_bytes(random_bytes()) | 1;
        self.update(|record| {
            record.freezes.push(owner);
            record.freezes.drain(..record.freezes.len().saturating_sub(FREEZES_MAX));
        })?;
        Ok(owner)
    }
}

fn decode(bytes: &[u8], endpoints: &Sides<Vec<String>>) -> Result<Record, String> {
    let stored: Stored = serde_json::from_slice(bytes).map_err(|error| format!("is corrupt ({error})"))?;
    if stored.format != FORMAT {
        return Err(format!("has format {}, and this version supports {FORMAT}", stored.format));
    }
    let overlaps = |side: Side, recorded: &[String]| endpoints[side].iter().any(|endpoint| recorded.contains(endpoint));
    let is_active = |side: &Side| {
        overlaps(*side, &stored.active) && !overlaps(*side, &stored.standby) && !overlaps(side.other(), &stored.active)
    };
    let active = [Side::Source, Side::Target].into_iter().find(is_active).ok_or_else(|| {
        format!("says that {:?} serves the clients, which is neither --from nor --to", stored.active.join(","))
    })?;
    Ok(Record { active, is_opening: stored.is_opening, freezes: stored.freezes })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A record of format 1, which every later release must read.
    const FORMAT_1: &str = r#"{"format":1,"active":["k1","k2"],"standby":["e1"],"is_opening":true,"freezes":[7]}"#;

    fn endpoints(source: &str, target: &str) -> Sides<Vec<String>> {
        Sides { source, target }.map(|list| list.split(',').map(str::to_owned).collect())
    }

    #[test]
    fn active_side_is_found_by_its_endpoints() {
        let read = |source, target| decode(FORMAT_1.as_bytes(), &endpoints(source, target));
        assert_eq!(read("e1", "k1,k2"), Ok(Record { active: Side::Target, is_opening: true, freezes: vec![7] }));
        assert_eq!(read("k2,k3", "e9").unwrap().active, Side::Source);
        for (source, target) in [("e1", "k9"), ("k1", "k2"), ("e9", "k1,e1")] {
            assert!(read(source, target).unwrap_err().contains("neither"), "{source} {target}");
        }
    }

    #[test]
    fn damaged_record_is_not_taken_for_a_new_one() {
        let dir = tempfile::tempdir().unwrap();
        for text in ["", &FORMAT_1[..30], &FORMAT_1.replace(":1,", ":2,")] {
            std::fs::write(dir.path().join(RECORD_FILE), text).unwrap();
            assert!(StateDir::open(dir.path(), endpoints("e1", "k1")).is_err(), "{text}");
        }
    }
}
