//! Rebuilding the state from an engine. Long records stay where they are: the file that has them is mapped, and is a volume of the
//! state as it is, unless the engine has something else for its revisions. Then they are copied, like short ones.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::ControlFlow;
use std::panic::resume_unwind;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::thread;

use bytes::Bytes;

use super::{APPLIED_STATE_KEY, META_KEY, record_group};
use crate::persist::applied_state::{AppliedState, LoadedState};
use crate::persist::flush_policy::keep_on;
use crate::proto::Record;
use crate::state::meta::Meta;
use crate::state::{Item, Restore, Revision, Volume};
use crate::storage::backend::{self, Engine, Found, PageKey, RevisionKey, Stored};
use crate::storage::blob_store::Shelf;

/// So many bytes of entries are handed from the thread that reads them to the one that uses them at a time, and so many such parts may wait.
const PART_BYTES: usize = if cfg!(test) { 100 } else { 256 << 10 };
const PARTS_MAX: usize = 32;

/// Rebuilds the state from an engine, with its records on the shelf if there is one; `None` when it is empty.
///
/// # Errors
/// When what it holds is not a state; the caller sets the engine aside and rebuilds from snapshot and log. Not so an error that
/// [passes](crate::storage::fs::is_passing).
pub fn load(engine: &dyn Engine, shelf: Option<&Arc<Shelf>>) -> io::Result<Option<LoadedState>> {
    let Some(applied_state) = applied_state(engine)? else { return Ok(None) };
    let meta = engine
        .get(&backend::meta_key(META_KEY))
        .map_err(io::Error::other)?
        .ok_or_else(|| invalid("it has an applied index but no state"))?;
    let meta = Meta::decode(&meta).map_err(io::Error::other)?;
    let restore = Restore::new(meta, keep_on(shelf.cloned()));
    let (files, page, short, long, open, opened) = Default::default();
    let mut loading = Loading { shelf, files, page, short, long, restore, open, opened };
    if cfg!(feature = "simulation") {
        scan(engine, shelf.is_some(), |part| loading.take(part))?;
    } else {
        scan_beside(engine, &mut loading)?;
    }
    loading.add()?;
    loading.close()?;
    Ok(Some(LoadedState { store: loading.restore.finish()?, applied_state }))
}

/// How far the log is applied to an engine; `None` when it is empty.
///
/// # Errors
/// When that cannot be read or decoded.
pub fn applied_state(engine: &dyn Engine) -> io::Result<Option<AppliedState>> {
    let bytes = engine.get(&backend::meta_key(APPLIED_STATE_KEY)).map_err(io::Error::other)?;
    bytes.map(|bytes| AppliedState::decode(&bytes)).transpose()
}

/// Reads the engine here, while another thread makes a state of it.
fn scan_beside(engine: &dyn Engine, loading: &mut Loading<'_>) -> io::Result<()> {
    let has_shelf = loading.shelf.is_some();
    let (give, parts) = sync_channel(PARTS_MAX);
    thread::scope(|scope| {
        // It has the name of this one, by which whoever waits for the engine sees that something is being done.
        let taking = thread::Builder::new()
            .spawn_scoped(scope, || parts.into_iter().try_for_each(|part| loading.take(part)))
            .map_err(|error| io::Error::new(io::ErrorKind::OutOfMemory, error))?;
        let scanned =
            scan(engine, has_shelf, move |part| give.send(part).map_err(|_| io::ErrorKind::BrokenPipe.into()));
        // If it has ended early, it says why.
        taking.join().unwrap_or_else(|panic| resume_unwind(panic)).and(scanned)
    })
}

/// Hands on all entries of revisions; those in files unread, if somebody `maps` these.
fn scan(engine: &dyn Engine, maps: bool, mut hand_on: impl FnMut(Part) -> io::Result<()>) -> io::Result<()> {
    let mut part = Part::default();
    let mut visit = |key: &[u8], found: Found<'_>| {
        part.push(engine, key, found);
        if part.bytes.len() >= PART_BYTES {
            let next = Part { bytes: Vec::with_capacity(2 * PART_BYTES), ..Part::default() };
            hand_on(std::mem::replace(&mut part, next)).map_err(|error| backend::Error::Visitor(Box::new(error)))?;
        }
        Ok(ControlFlow::Continue(()))
    };
    let (from, to) = (backend::REVISIONS_START, backend::REVISIONS_END);
    let scanned = match maps {
        true => engine.scan_unread(from, to, &mut visit),
        false => engine.scan(from, to, &mut |key, value| visit(key, Found::Value(value))),
    };
    scanned.map_err(io::Error::other)?;
    hand_on(part)
}

/// Entries of the engine that follow each other.
#[derive(Default)]
struct Part {
    /// Of each the key, and its value unless that lies in a file.
    bytes: Vec<u8>,
    /// How long key and value are.
    entries: Vec<(usize, usize, Option<Stored>)>,
    /// Where the files are that they name.
    files: BTreeMap<u32, Option<PathBuf>>,
}

impl Part {
    fn push(&mut self, engine: &dyn Engine, key: &[u8], found: Found<'_>) {
        let (value, stored) = match found {
            Found::Value(value) => (value, None),
            Found::Stored(stored) => {
                self.files.entry(stored.file).or_insert_with(|| engine.file(stored.file));
                (&[][..], Some(stored))
            }
        };
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value);
        self.entries.push((key.len(), value.len(), stored));
    }
}

fn invalid(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("checkpoint: {reason}"))
}

/// A change at its place in MVCC time.
struct Change {
    revision: Revision,
    is_tombstone: bool,
    value: Value,
}

enum Value {
    Read(Record),
    Stored(Stored),
}

struct Loading<'a> {
    shelf: Option<&'a Arc<Shelf>>,
    /// The engine's, by their numbers.
    files: BTreeMap<u32, Option<PathBuf>>,
    /// The neighbouring revisions at hand, and their records so far.
    page: Option<PageKey>,
    short: Vec<(Revision, bool, Record)>,
    long: Vec<(Revision, bool, Stored)>,
    restore: Restore,
    open: Option<OpenFile>,
    /// The files that were ever open.
    opened: BTreeSet<u32>,
}

/// A file of the engine, and what that has of its revisions.
struct OpenFile {
    number: u32,
    bytes: Bytes,
    /// `None` if it cannot be one.
    volume: Option<Volume>,
    changes: Vec<Change>,
}

impl Loading<'_> {
    /// Takes entries that follow all those before.
    fn take(&mut self, part: Part) -> io::Result<()> {
        self.files.extend(part.files);
        let mut rest = &part.bytes[..];
        for (key_bytes, value_bytes, stored) in part.entries {
            let (entry, behind) = rest.split_at(key_bytes + value_bytes);
            let (key, value) = entry.split_at(key_bytes);
            rest = behind;
            if std::mem::replace(&mut self.page, PageKey::at(key)) != self.page {
                self.add()?;
            }
            match stored {
                None => record_group::read(key, value, &mut self.short)?,
                Some(stored) => {
                    let key = RevisionKey::decode(key).ok_or_else(|| invalid("a page lies in a file"))?;
                    self.long.push((Revision { main: key.main, sub: key.sub }, key.tombstone, stored));
                }
            }
        }
        Ok(())
    }

    /// Adds the records of the revisions at hand.
    fn add(&mut self) -> io::Result<()> {
        let Self { short, long, restore, .. } = self;
        if long.is_empty() && self.open.is_none() {
            // Those with an entry of their own lie before the page of the others.
            short.sort_by_key(|(revision, ..)| *revision);
            let push = |(revision, tombstone, record)| restore.push::<io::Error>(revision, tombstone, record);
            return short.drain(..).try_for_each(push).map_err(io::Error::other);
        }
        let read = short.drain(..).map(|(revision, is_tombstone, record)| Change {
            revision,
            is_tombstone,
            value: Value::Read(record),
        });
        let stored = long.drain(..).map(|(revision, is_tombstone, stored)| Change {
            revision,
            is_tombstone,
            value: Value::Stored(stored),
        });
        let mut changes: Vec<Change> = read.chain(stored).collect();
        changes.sort_by_key(|change| change.revision);
        let mut changes = changes.into_iter().peekable();
        while let Some(main) = changes.peek().map(|change| change.revision.main) {
            let of_one = std::iter::from_fn(|| changes.next_if(|change| change.revision.main == main)).collect();
            self.add_revision(main, of_one)?;
        }
        Ok(())
    }

    /// Adds all changes of one revision.
    fn add_revision(&mut self, main: i64, changes: Vec<Change>) -> io::Result<()> {
        if self.open.as_ref().is_some_and(|open| open.volume.as_ref().is_none_or(|volume| volume.last() < main)) {
            self.close()?;
        }
        if self.open.is_none() {
            let in_file = changes.iter().find_map(|change| match change.value {
                Value::Stored(stored) if !self.opened.contains(&stored.file) => Some(stored.file),
                _ => None,
            });
            if let Some(number) = in_file {
                let bytes = self.map(number)?;
                let volume = Volume::found(bytes.clone(), main);
                self.opened.insert(number);
                self.open = Some(OpenFile { number, bytes, volume, changes: Vec::new() });
            }
        }
        match &mut self.open {
            Some(open) => open.changes.extend(changes),
            None => self.copy(None, changes)?,
        }
        Ok(())
    }

    /// Gives the state the file that is open, or what the engine has of it.
    fn close(&mut self) -> io::Result<()> {
        let Some(open) = self.open.take() else { return Ok(()) };
        if let Some((volume, items)) = open.volume.as_ref().and_then(|volume| Some((volume, open.items(volume)?)))
            && self.restore.push_volume(volume, &items)?
        {
            return Ok(());
        }
        self.copy(Some((open.number, open.bytes)), open.changes)
    }

    /// Adds changes one by one; `recent` is a file that is mapped already.
    fn copy(&mut self, mut recent: Option<(u32, Bytes)>, changes: Vec<Change>) -> io::Result<()> {
        for Change { revision, is_tombstone, value } in changes {
            let record = match value {
                Value::Read(record) => record,
                Value::Stored(stored) => {
                    let bytes = match &recent {
                        Some((number, bytes)) if *number == stored.file => bytes.clone(),
                        _ => self.map(stored.file)?,
                    };
                    let value = stored.read(&bytes).ok_or_else(|| {
                        invalid(&format!("byte {} of file {} is not as it was written", stored.at, stored.file))
                    })?;
                    let record = Record::from_bytes(value).map_err(io::Error::other)?;
                    recent = Some((stored.file, bytes));
                    record
                }
            };
            self.push(revision, is_tombstone, record)?;
        }
        Ok(())
    }

    fn push(&mut self, revision: Revision, is_tombstone: bool, record: Record) -> io::Result<()> {
        self.restore.push::<io::Error>(revision, is_tombstone, record).map_err(io::Error::other)
    }

    fn map(&self, number: u32) -> io::Result<Bytes> {
        let (Some(shelf), Some(path)) = (self.shelf, self.files.get(&number).cloned().flatten()) else {
            return Err(invalid("it has no such file"));
        };
        let shared = shelf.share(&path);
        shared.map_err(|source| io::Error::other(backend::Error::Io { what: "read", path, source }))
    }
}

impl OpenFile {
    /// The changes as they lie in the volume; `None` if one does not.
    fn items(&self, volume: &Volume) -> Option<Vec<Item>> {
        let mut there = volume.items(0);
        let find = |change: &Change| {
            let item = there.find(|item| item.revision >= change.revision)?;
            let is_same = match &change.value {
                Value::Read(record) => *record == item.record,
                Value::Stored(stored) => {
                    let place = item.record.in_block().map(|(_, place)| place);
                    stored.file == self.number && place == Some(stored.place()) && stored.read(&self.bytes).is_some()
                }
            };
            (is_same && (item.revision, item.is_tombstone) == (change.revision, change.is_tombstone)).then_some(item)
        };
        self.changes.iter().map(find).collect()
    }
}
