//! Loads the store from the backend, at startup and in the offline tools.
//!
//! Large records are not copied. Their blob file is mapped and adopted by the store as it is,
//! unless the backend holds different data for the file's revisions. In that case they are copied
//! like small records.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::panic::resume_unwind;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::{io, thread};

use bytes::Bytes;

use super::{APPLIED_STATE_KEY, META_KEY, record_group};
use crate::base::member_scope;
use crate::base::tunable::Tunable;
use crate::persist::applied_state::{AppliedState, LoadedState};
use crate::persist::flush_policy::blob_sink;
use crate::proto::Record;
use crate::state::meta::Meta;
use crate::state::{BlobFile, BlobItem, Revision, StoreBuilder};
use crate::storage::backend::{self, Backend, BlobRef, LazyValue, PageKey, RevisionKey};
use crate::storage::blob_store::BlobStore;

/// Size of the chunks that the scanning thread sends to the loading thread. Up to
/// `CHUNKS_IN_FLIGHT_MAX` are queued.
const SCAN_CHUNK_BYTES: Tunable<usize> = Tunable::new(256 << 10, 100);
const CHUNKS_IN_FLIGHT_MAX: usize = 32;

/// Loads the state from a backend, placing its records in `blob_store` if one is given. Returns
/// `None` if the backend is empty.
///
/// # Errors
/// Fails if the backend is unreadable or does not hold a valid state. Unless the error is
/// transient, the caller quarantines the backend and recovers from the snapshot and the WAL.
pub fn load(backend: &dyn Backend, blob_store: Option<&Arc<BlobStore>>) -> io::Result<Option<LoadedState>> {
    let Some(applied_state) = applied_state(backend)? else { return Ok(None) };
    let meta = backend
        .get(&backend::meta_key(META_KEY))
        .map_err(io::Error::other)?
        .ok_or_else(|| invalid("found an applied index but no store metadata"))?;
    let meta = Meta::decode(&meta).map_err(io::Error::other)?;
    let restore = StoreBuilder::new(meta, blob_sink(blob_store.cloned()));
    let (files, group, inline, external, open, opened) = Default::default();
    let mut loader = Loader { blob_store, files, group, inline, external, restore, open, opened };
    if cfg!(feature = "simulation") {
        scan(backend, blob_store.is_some(), |chunk| loader.add_chunk(chunk))?;
    } else {
        scan_pipelined(backend, &mut loader)?;
    }
    loader.finish_group()?;
    loader.finish_file()?;
    Ok(Some(LoadedState { store: loader.restore.finish()?, applied_state }))
}

/// Reads the backend's applied state. Returns `None` if the backend is empty.
///
/// # Errors
/// Fails if the applied state cannot be read or decoded.
pub fn applied_state(backend: &dyn Backend) -> io::Result<Option<AppliedState>> {
    let bytes = backend.get(&backend::meta_key(APPLIED_STATE_KEY)).map_err(io::Error::other)?;
    bytes.map(|bytes| AppliedState::decode(&bytes)).transpose()
}

/// Scans the backend on this thread while a second thread builds the store.
fn scan_pipelined(backend: &dyn Backend, loader: &mut Loader<'_>) -> io::Result<()> {
    let has_blob_store = loader.blob_store.is_some();
    let (sender, receiver) = sync_channel(CHUNKS_IN_FLIGHT_MAX);
    thread::scope(|scope| {
        let load = || receiver.into_iter().try_for_each(|chunk| loader.add_chunk(chunk));
        // The thread inherits this thread's name, which is how the hang detector sees its progress.
        let loader_thread = thread::Builder::new()
            .spawn_scoped(scope, member_scope::inherit(load))
            .map_err(|error| io::Error::new(io::ErrorKind::OutOfMemory, error))?;
        let scanned = scan(backend, has_blob_store, move |chunk| {
            sender.send(chunk).map_err(|_| io::ErrorKind::BrokenPipe.into())
        });
        // If the loader exited early, its error is the root cause.
        loader_thread.join().unwrap_or_else(|panic| resume_unwind(panic)).and(scanned)
    })
}

/// Passes all revision entries to `emit` in chunks. With `keep_blob_refs`, values in blob files are
/// passed as references and are not read.
fn scan(
    backend: &dyn Backend,
    keep_blob_refs: bool,
    mut emit: impl FnMut(ScanChunk) -> io::Result<()>,
) -> io::Result<()> {
    let mut chunk = ScanChunk::default();
    let mut visit = |key: &[u8], lazy_value: LazyValue<'_>| {
        chunk.push(backend, key, lazy_value);
        if chunk.bytes.len() >= SCAN_CHUNK_BYTES.get() {
            let next = ScanChunk { bytes: Vec::with_capacity(2 * SCAN_CHUNK_BYTES.get()), ..ScanChunk::default() };
            emit(std::mem::replace(&mut chunk, next)).map_err(|error| backend::Error::Visitor(Box::new(error)))?;
        }
        Ok(ControlFlow::Continue(()))
    };
    let (from, to) = (backend::REVISIONS_START, backend::REVISIONS_END);
    let scanned = match keep_blob_refs {
        true => backend.scan_lazy(from, to, &mut visit),
        false => backend.scan(from, to, &mut |key, value| visit(key, LazyValue::Inline(value))),
    };
    scanned.map_err(io::Error::other)?;
    emit(chunk)
}

/// A run of consecutive backend entries.
#[derive(Default)]
struct ScanChunk {
    /// The concatenated keys and inline values.
    bytes: Vec<u8>,
    /// Each entry's key length, value length and optional blob reference.
    entries: Vec<(usize, usize, Option<BlobRef>)>,
    /// Paths of the referenced blob files.
    files: BTreeMap<u32, Option<PathBuf>>,
}

impl ScanChunk {
    fn push(&mut self, backend: &dyn Backend, key: &[u8], lazy_value: LazyValue<'_>) {
        let (value, blob_ref) = match lazy_value {
            LazyValue::Inline(value) => (value, None),
            LazyValue::Blob(blob_ref) => {
                self.files.entry(blob_ref.file).or_insert_with(|| backend.blob_path(blob_ref.file));
                (&[][..], Some(blob_ref))
            }
        };
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value);
        self.entries.push((key.len(), value.len(), blob_ref));
    }
}

fn invalid(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("checkpoint: {reason}"))
}

/// A put or a deletion at one revision.
struct Change {
    revision: Revision,
    is_tombstone: bool,
    value: Value,
}

enum Value {
    Inline(Record),
    BlobRef(BlobRef),
}

struct Loader<'a> {
    blob_store: Option<&'a Arc<BlobStore>>,
    /// Paths of the backend's blob files, by file number.
    files: BTreeMap<u32, Option<PathBuf>>,
    /// The record group being read. `inline` and `external` collect its records.
    group: Option<PageKey>,
    inline: Vec<(Revision, bool, Record)>,
    external: Vec<(Revision, bool, BlobRef)>,
    restore: StoreBuilder,
    open: Option<OpenFile>,
    /// The blob files that have already been considered for adoption.
    opened: BTreeSet<u32>,
}

/// A blob file that may be adopted, and the backend's changes within its revision range.
struct OpenFile {
    number: u32,
    bytes: Bytes,
    /// `None` if the contents do not parse as a blob file.
    blob_file: Option<BlobFile>,
    changes: Vec<Change>,
}

impl Loader<'_> {
    /// Adds the next chunk of entries.
    fn add_chunk(&mut self, chunk: ScanChunk) -> io::Result<()> {
        self.files.extend(chunk.files);
        let mut rest = &chunk.bytes[..];
        for (key_bytes, value_bytes, blob_ref) in chunk.entries {
            let (entry, remainder) = rest.split_at(key_bytes + value_bytes);
            let (key, value) = entry.split_at(key_bytes);
            rest = remainder;
            if std::mem::replace(&mut self.group, PageKey::for_key(key)) != self.group {
                self.finish_group()?;
            }
            match blob_ref {
                None => record_group::read(key, value, &mut self.inline)?,
                Some(blob_ref) => {
                    let key =
                        RevisionKey::decode(key).ok_or_else(|| invalid("a record group refers to a blob file"))?;
                    self.external.push((Revision { main: key.main, sub: key.sub }, key.tombstone, blob_ref));
                }
            }
        }
        Ok(())
    }

    /// Adds the collected records of the current group to the store.
    fn finish_group(&mut self) -> io::Result<()> {
        let Self { inline, external, restore, .. } = self;
        if external.is_empty() && self.open.is_none() {
            // Records with their own entry sort before the group entry, so restore revision order.
            inline.sort_by_key(|(revision, ..)| *revision);
            let push = |(revision, tombstone, record)| restore.push::<io::Error>(revision, tombstone, record);
            return inline.drain(..).try_for_each(push).map_err(io::Error::other);
        }
        let inline_changes = inline.drain(..).map(|(revision, is_tombstone, record)| Change {
            revision,
            is_tombstone,
            value: Value::Inline(record),
        });
        let external_changes = external.drain(..).map(|(revision, is_tombstone, blob_ref)| Change {
            revision,
            is_tombstone,
            value: Value::BlobRef(blob_ref),
        });
        let mut changes: Vec<Change> = inline_changes.chain(external_changes).collect();
        changes.sort_by_key(|change| change.revision);
        let mut changes = changes.into_iter().peekable();
        while let Some(main) = changes.peek().map(|change| change.revision.main) {
            let revision_changes =
                std::iter::from_fn(|| changes.next_if(|change| change.revision.main == main)).collect();
            self.add_revision(main, revision_changes)?;
        }
        Ok(())
    }

    /// Adds all changes of one revision.
    fn add_revision(&mut self, main: i64, changes: Vec<Change>) -> io::Result<()> {
        if self
            .open
            .as_ref()
            .is_some_and(|open| open.blob_file.as_ref().is_none_or(|blob_file| blob_file.last_revision() < main))
        {
            self.finish_file()?;
        }
        if self.open.is_none() {
            let in_file = changes.iter().find_map(|change| match change.value {
                Value::BlobRef(blob_ref) if !self.opened.contains(&blob_ref.file) => Some(blob_ref.file),
                _ => None,
            });
            if let Some(number) = in_file {
                let bytes = self.map_file(number)?;
                let blob_file = BlobFile::recover(bytes.clone(), main);
                self.opened.insert(number);
                self.open = Some(OpenFile { number, bytes, blob_file, changes: Vec::new() });
            }
        }
        match &mut self.open {
            Some(open) => open.changes.extend(changes),
            None => self.copy_changes(None, changes)?,
        }
        Ok(())
    }

    /// Lets the store adopt the open blob file, or copies its changes if that is not possible.
    fn finish_file(&mut self) -> io::Result<()> {
        let Some(open) = self.open.take() else { return Ok(()) };
        if let Some((blob_file, items)) =
            open.blob_file.as_ref().and_then(|blob_file| Some((blob_file, open.items(blob_file)?)))
            && self.restore.push_blob_file(blob_file, &items)?
        {
            return Ok(());
        }
        self.copy_changes(Some((open.number, open.bytes)), open.changes)
    }

    /// Copies changes into the store one by one. `recent` is a file that is already mapped.
    fn copy_changes(&mut self, mut recent: Option<(u32, Bytes)>, changes: Vec<Change>) -> io::Result<()> {
        for Change { revision, is_tombstone, value } in changes {
            let record = match value {
                Value::Inline(record) => record,
                Value::BlobRef(blob_ref) => {
                    let bytes = match &recent {
                        Some((number, bytes)) if *number == blob_ref.file => bytes.clone(),
                        _ => self.map_file(blob_ref.file)?,
                    };
                    let value = blob_ref.read(&bytes).ok_or_else(|| {
                        invalid(&format!(
                            "checksum mismatch at byte {} of blob file {}",
                            blob_ref.offset, blob_ref.file
                        ))
                    })?;
                    let record = Record::from_bytes(value).map_err(io::Error::other)?;
                    recent = Some((blob_ref.file, bytes));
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

    fn map_file(&self, number: u32) -> io::Result<Bytes> {
        let (Some(blob_store), Some(path)) = (self.blob_store, self.files.get(&number).cloned().flatten()) else {
            return Err(invalid("a referenced blob file is missing"));
        };
        let shared = blob_store.map_shared(&path);
        shared.map_err(|source| io::Error::other(backend::Error::Io { what: "read", path, source }))
    }
}

impl OpenFile {
    /// Returns the file's item for each change, or `None` if any change does not match the file.
    fn items(&self, blob_file: &BlobFile) -> Option<Vec<BlobItem>> {
        let mut file_items = blob_file.items(0);
        let find = |change: &Change| {
            let item = file_items.find(|item| item.revision >= change.revision)?;
            let is_same = match &change.value {
                Value::Inline(record) => *record == item.record,
                Value::BlobRef(blob_ref) => {
                    let range = item.record.block_range().map(|(_, range)| range);
                    blob_ref.file == self.number
                        && range == Some(blob_ref.range())
                        && blob_ref.read(&self.bytes).is_some()
                }
            };
            (is_same && (item.revision, item.is_tombstone) == (change.revision, change.is_tombstone)).then_some(item)
        };
        self.changes.iter().map(find).collect()
    }
}
