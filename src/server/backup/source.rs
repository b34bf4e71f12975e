//! The data that backups read from a running member: a snapshot of its state, and its applied log
//! entries. The uploader stores both, and [`ReplayState`] rebuilds a state from them.

use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kelson_base::chunk_reader::ChunkReader;
use kelson_store::persist::Storage;
use kelson_store::persist::applied_state::{AppliedState, LoadedState};
use kelson_store::persist::replay;
use kelson_store::persist::snapshot::{ExportStream, StateView};
use kelson_store::persist::wal_entry::is_proposal;
use kelson_store::state::Store;
use kelson_store::storage::data_file::DataFiles;
use kelson_store::storage::etcd_snapshot::FileSummary;
use kelson_store::storage::fs::Disk;
use kelson_store::storage::transfer_pace::BACKUP_IDLE_MAX;
use kelson_store::storage::wal::{self, LogEntry};

/// The rate limit of a base backup, which leaves disk bandwidth for the WAL.
const BASE_BYTES_PER_SECOND: u64 = 64 << 20;

/// A base backup that has yet to be stored.
pub(super) struct CapturedBase<R> {
    /// The applied index.
    pub index: u64,
    pub mark: TimeMark,
    /// The size of `content`.
    pub bytes: u64,
    /// The snapshot file, which is produced as it is read.
    pub content: R,
}

/// A member's applied position at a wall-clock time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TimeMark {
    /// Index of the last applied entry that holds commands, or 0 if there is none.
    pub index: u64,
    /// Revision after that entry.
    pub revision: i64,
    /// Wall-clock time. Every write in the state happened at or before this time.
    pub unix_millis: u64,
}

/// Reads a running member's storage for the uploader.
#[derive(Clone)]
pub struct BackupSource {
    storage: Arc<Storage>,
}

impl BackupSource {
    /// Creates a source over `storage`.
    pub fn new(storage: Arc<Storage>) -> Self {
        Self { storage }
    }

    /// Returns the current time mark. Blocks while an entry is being applied, so it must not be
    /// called on a runtime thread.
    pub(crate) fn time_mark(&self) -> TimeMark {
        let applied_state = self.storage.state.applied_state.lock();
        self.time_mark_of(&applied_state, self.storage.state.store.revision())
    }

    fn time_mark_of(&self, applied_state: &AppliedState, revision: i64) -> TimeMark {
        let index = applied_state.batches.values().map(|batch| batch.index).max().unwrap_or(0);
        TimeMark { index, revision, unix_millis: self.storage.state.clock.unix_millis() }
    }

    /// Returns the index of the last applied entry of any kind. Never blocks.
    pub(crate) fn applied_index(&self) -> u64 {
        self.storage.state.applied_index()
    }

    /// Returns the term of the last applied entry. Blocks like [`BackupSource::time_mark`].
    pub(crate) fn applied_term(&self) -> u64 {
        self.storage.state.applied_state.lock().log_id.map_or(0, |id| id.leader_id.term)
    }

    /// Captures the state for a base backup. Blocks.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub(super) fn capture_base(&self) -> io::Result<CapturedBase<impl Read + '_>> {
        let state = StateView::capture(&self.storage.state);
        let index = state.applied_state.index();
        let mark = self.time_mark_of(&state.applied_state, state.meta.revision);
        let storage = self.storage.clone();
        let mut stream = ExportStream::start(state, move || check_may_continue(&storage))?;
        let bytes = stream.bytes;
        let progress = self.storage.snapshots.dir().transfer_pace().begin(bytes, BACKUP_IDLE_MAX);
        let clock = &self.storage.state.clock;
        let mut due_at = clock.now();
        let content = ChunkReader::new(move || {
            let Some(chunk) = stream.next().transpose()? else { return Ok(None) };
            progress.advance(chunk.len());
            due_at += Duration::from_secs_f64(chunk.len() as f64 / BASE_BYTES_PER_SECOND as f64);
            std::thread::sleep(due_at.saturating_sub(clock.now()));
            Ok(Some(chunk))
        });
        Ok(CapturedBase { index, mark, bytes, content })
    }

    /// Reads the applied entries in `start..=end`, up to about `bytes_max` bytes. Returns at least
    /// one entry if there is any. Blocks.
    ///
    /// # Errors
    /// Fails if `start` has been purged, and on I/O errors.
    pub(crate) fn applied_entries(&self, start: u64, end: u64, bytes_max: usize) -> Result<Vec<LogEntry>, wal::Error> {
        let end = end.min(self.applied_index());
        if start > end { Ok(Vec::new()) } else { self.storage.wal.read(start, end + 1, bytes_max) }
    }
}

fn check_may_continue(storage: &Storage) -> io::Result<()> {
    if storage.snapshots.has_stopped() {
        return Err(io::Error::other("the member is stopping"));
    }
    if storage.must_release_files() {
        return Err(io::Error::other("a data file of this transfer was deleted to free disk space"));
    }
    Ok(())
}

/// Returns true if `entry` holds commands. Such an entry is unique even across clusters, because it
/// carries its proposer's random session ID.
pub(crate) fn has_commands(entry: &LogEntry) -> bool {
    is_proposal(entry)
}

/// A state loaded from a base backup, onto which log entries are replayed.
pub struct ReplayState {
    files: Arc<DataFiles>,
    store: Store,
    applied_state: AppliedState,
}

impl ReplayState {
    /// Continues from a state whose records are in `files`.
    pub fn new(LoadedState { store, applied_state }: LoadedState, files: Arc<DataFiles>) -> Self {
        Self { files, store, applied_state }
    }

    /// Ends the replay.
    pub fn into_loaded(self) -> LoadedState {
        LoadedState { store: self.store, applied_state: self.applied_state }
    }

    /// Returns the index of the last applied entry.
    pub fn index(&self) -> u64 {
        self.applied_state.log_id.map_or(0, |id| id.index)
    }

    /// Returns the store as replayed so far.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Applies the next entry, stopping at `revision`. Returns true if `revision` was reached.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`] if the entry is out of sequence or cannot be decoded.
    pub fn apply(&mut self, entry: LogEntry, revision: i64) -> io::Result<bool> {
        if self.store.revision() >= revision {
            return Ok(true);
        }
        if entry.index != self.index() + 1 {
            let reason = format!("entry {} follows entry {}", entry.index, self.index());
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        for command in self.applied_state.advance_raw(entry)? {
            replay::command(&command, &self.store, &self.files)?;
            if self.store.revision() >= revision {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Writes the state to a snapshot file. Blocks.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn write(&self, disk: &Arc<dyn Disk>, path: &Path) -> io::Result<FileSummary> {
        let state =
            StateView { applied_state: self.applied_state.clone(), meta: self.store.meta(), view: self.store.view() };
        Ok(state.write(disk, path)?)
    }
}
