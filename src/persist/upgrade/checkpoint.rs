//! Reads the checkpoint of an earlier release: a sled database with all records. Opening sled
//! rewrites its files, so only a temporary copy is ever opened.
//!
//! ```text
//! meta "mark"      -> AppliedState
//! meta "state"     -> state::Meta
//! RevisionKey      -> record
//! last:u64be 'p'   -> item*              the small records of the 16 main revisions up to `last`
//! item := tag:u8  length:u16le  record
//! tag  := tombstone:1  0:1  (main % 16):4  sub:2       widths in bits, most significant first
//! ```

use std::io;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::mpsc::sync_channel;

use super::Sink;
use crate::persist::applied_state::AppliedState;
use crate::proto::{Record, Revision};
use crate::state::Meta;
use crate::storage::backend::{self, Backend, RevisionKey, open};
use crate::storage::data_file::invalid;
use crate::storage::temp_dir::ScratchDir;

/// A checkpoint, and the directory in which to copy it.
#[derive(Clone)]
pub struct Checkpoint {
    /// The options of the original.
    pub options: open::Options,
    /// The parent of the temporary copy.
    pub temp_dir: PathBuf,
}

impl Checkpoint {
    /// Runs `read` on a copy, whose content checksum must hold too.
    fn examine<T: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn Backend) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let failed = |error: &dyn std::fmt::Display| {
            io::Error::other(format!(
                "cannot read the checkpoint through a temporary copy in {}: {error}",
                self.temp_dir.display()
            ))
        };
        let scratch = ScratchDir::create_in(&self.temp_dir).map_err(|error| failed(&error))?;
        let copy =
            open::copy(&self.options, &scratch.path().join("checkpoint"), u64::MAX).map_err(|error| failed(&error))?;
        let [copy_dir, original] = [&copy.dir, &self.options.dir].map(|dir| dir.display().to_string());
        let (sender, receiver) = sync_channel(1);
        let examined =
            open::examine(copy, move |backend| sender.send(read(backend)).map_err(|error| error.to_string()));
        match (examined.map_err(|error| failed(&error))?, receiver.try_recv()) {
            (_, Ok(Err(error))) => Err(io::Error::new(error.kind(), error.to_string().replace(&copy_dir, &original))),
            (Ok(()), Ok(result)) => result,
            (Ok(()), Err(_)) => Err(invalid("it is empty")),
            (Err(reason), _) => Err(invalid(reason.replace(&copy_dir, &original))),
        }
    }

    /// Verifies the checkpoint and returns its metadata, unless it is empty.
    pub(super) fn read_header(&self) -> io::Result<Option<(AppliedState, Meta)>> {
        self.examine(|backend| {
            let get = |name| backend.get(&backend::meta_key(name)).map_err(to_io_error);
            let Some(applied_state) = get("mark")? else { return Ok(None) };
            let meta = Meta::decode(&get("state")?.unwrap_or_default()).map_err(|error| invalid(error.to_string()))?;
            Ok(Some((AppliedState::decode(&applied_state)?, meta)))
        })
    }

    /// Passes all records to `sink`, in revision order.
    pub(super) fn read_records(&self, mut sink: Sink) -> io::Result<Sink> {
        self.examine(move |backend| {
            let (mut group, mut records) = (0, Vec::new());
            let mut add = |key: &[u8], value: &[u8]| {
                let first = key.first_chunk().map_or(0, |main| i64::from_be_bytes(*main) & !15);
                if std::mem::replace(&mut group, first) != first {
                    drain(&mut records, &mut sink)?;
                }
                decode(key, value, first, &mut records).ok_or_else(|| invalid("a record is malformed"))
            };
            let mut visit = |key: &[u8], value: &[u8]| {
                add(key, value).map(ControlFlow::Continue).map_err(|error| backend::Error::Visitor(Box::new(error)))
            };
            backend.scan(backend::REVISIONS_START, backend::REVISIONS_END, &mut visit).map_err(to_io_error)?;
            drain(&mut records, &mut sink).map(|()| sink)
        })
    }
}

fn to_io_error(error: backend::Error) -> io::Error {
    match error {
        backend::Error::Visitor(error) => error.downcast().map_or_else(io::Error::other, |error| *error),
        error if crate::storage::fs::is_transient(&error) => io::Error::other(error),
        error => invalid(error.to_string()),
    }
}

/// Records with their own key sort before their group's, so this restores the revision order.
fn drain(records: &mut Vec<(Revision, bool, Record)>, sink: &mut Sink) -> io::Result<()> {
    records.sort_by_key(|(revision, ..)| *revision);
    records.drain(..).try_for_each(|(revision, is_tombstone, record)| sink.push(revision, is_tombstone, &record))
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
