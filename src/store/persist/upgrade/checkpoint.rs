//! Decodes the entries of a checkpoint of release 0.1.0, which `storage::sled::checkpoint` reads.
//!
//! ```text
//! 00*8 "mmark"     -> AppliedState
//! 00*8 "mstate"    -> state::Meta
//! RevisionKey      -> record
//! last:u64be 'p'   -> item*              the small records of the 16 main revisions up to `last`
//! item := tag:u8  length:u16le  record
//! tag  := tombstone:1  0:1  (main % 16):4  sub:2       widths in bits, most significant first
//! ```

use std::io;
use std::path::{Path, PathBuf};

use kelson_base::proto::{Record, Revision};

use super::Sink;
use crate::persist::applied_state::AppliedState;
use crate::state::Meta;
use crate::storage::data_dir::DataDir;
use crate::storage::data_file::invalid;
use crate::storage::encryption::Cipher;
use crate::storage::revision_key::RevisionKey;
use crate::storage::sled::checkpoint;

/// The start of every key that is not a record's.
const META_PREFIX: &[u8] = b"\0\0\0\0\0\0\0\0m";

/// A checkpoint, and the directory in which to copy it.
pub struct Checkpoint {
    dir: PathBuf,
    cipher: Option<Cipher>,
    temp_dir: PathBuf,
}

/// The records of the 16 main revisions from `first` on, on their way to `sink`.
struct Group {
    first: i64,
    records: Vec<(Revision, bool, Record)>,
    sink: Sink,
}

impl Checkpoint {
    /// Refers to the checkpoint of `data_dir`, which is read through a copy in `temp_dir`.
    pub fn new(data_dir: &DataDir, temp_dir: &Path) -> Self {
        Self { dir: data_dir.checkpoint_dir(), cipher: data_dir.cipher().cloned(), temp_dir: temp_dir.to_owned() }
    }

    /// Returns the index of the last WAL entry that it probably holds, without opening it.
    pub fn applied_hint(&self) -> Option<u64> {
        checkpoint::applied_hint(&self.dir)
    }

    /// Verifies the checkpoint and returns its metadata, unless it is empty.
    pub(super) fn read_header(&self) -> io::Result<Option<(AppliedState, Meta)>> {
        let none = (None, Vec::new());
        let header = checkpoint::fold(&self.dir, self.cipher.as_ref(), &self.temp_dir, none, |header, key, value| {
            match key.strip_prefix(META_PREFIX) {
                Some(b"mark") => header.0 = Some(AppliedState::decode(value)?),
                Some(b"state") => header.1 = value.to_vec(),
                _ => {}
            }
            Ok(())
        })?;
        let (Some(applied_state), meta) = header else { return Ok(None) };
        Ok(Some((applied_state, Meta::decode(&meta).map_err(|error| invalid(error.to_string()))?)))
    }

    /// Passes all records to `sink`, in revision order.
    pub(super) fn read_records(&self, sink: Sink) -> io::Result<Sink> {
        let group = Group { first: 0, records: Vec::new(), sink };
        let mut group = checkpoint::fold(&self.dir, self.cipher.as_ref(), &self.temp_dir, group, Group::add)?;
        group.drain().map(|()| group.sink)
    }
}

impl Group {
    fn add(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        if key.starts_with(META_PREFIX) {
            return Ok(());
        }
        let first = key.first_chunk().map_or(0, |main| i64::from_be_bytes(*main) & !15);
        if std::mem::replace(&mut self.first, first) != first {
            self.drain()?;
        }
        decode(key, value, first, &mut self.records).ok_or_else(|| invalid("a record is malformed"))
    }

    /// Records with their own key sort before their group's, so this restores the revision order.
    fn drain(&mut self) -> io::Result<()> {
        self.records.sort_by_key(|(revision, ..)| *revision);
        let mut records = self.records.drain(..);
        records.try_for_each(|(revision, is_tombstone, record)| self.sink.push(revision, is_tombstone, &record))
    }
}

fn decode(key: &[u8], mut value: &[u8], first: i64, records: &mut Vec<(Revision, bool, Record)>) -> Option<()> {
    if let Some(RevisionKey { main, sub, tombstone }) = RevisionKey::decode(key) {
        records.push((Revision { main, sub }, tombstone, Record::from_bytes(value).ok()?));
        return Some(());
    }
    while let [tag, low, high, rest @ ..] = value {
        let record;
        (record, value) = rest.split_at_checked(u16::from_le_bytes([*low, *high]).into())?;
        let revision = Revision { main: first + i64::from(tag >> 2 & 15), sub: (tag & 3).into() };
        records.push((revision, tag >> 7 == 1, Record::from_bytes(record).ok()?));
    }
    (value.is_empty() && key.get(8..) == Some(b"p")).then_some(())
}
