//! What backups take from a member: its state in a file, and the entries behind it, of which only applied ones are given.
//! `crate::backup` keeps both elsewhere, and [`Past`] makes a state of them again.

use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::persist::applied_state::{AppliedState, LoadedState};
use crate::persist::flush_policy::blob_sink;
use crate::persist::snapshot::{self, StateView};
use crate::raft::Node;
use crate::raft::log_store::is_proposal;
use crate::state::{Command, ResponseMode, Store};
use crate::storage::etcd_snapshot::FileSummary;
use crate::storage::fs::Disk;
use crate::storage::wal::{self, LogEntry};

/// Keys looked at by one step of physical compaction.
const COMPACTION_STEP_KEYS: usize = 10_000;

/// How far a member was at a time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TimeMark {
    /// The last applied entry with commands; 0 before the first.
    pub index: u64,
    /// The state's revision behind it.
    pub revision: i64,
    /// Milliseconds since 1970; nothing that the state holds came later.
    pub unix_millis: u64,
}

impl Node {
    /// How far this member is. Waits for an entry that is being applied, so not for a thread that serves others.
    pub fn time_mark(&self) -> TimeMark {
        let applied_state = self.applier.applied_state.lock();
        self.time_mark_of(&applied_state, self.store().revision())
    }

    fn time_mark_of(&self, applied_state: &AppliedState, revision: i64) -> TimeMark {
        let index = applied_state.batches.values().map(|batch| batch.index).max().unwrap_or(0);
        TimeMark { index, revision, unix_millis: self.meter().clock.unix_millis() }
    }

    /// Index of the last applied entry of any kind; never waits.
    pub fn applied_index(&self) -> u64 {
        self.applier.applied_index()
    }

    /// Writes the state to a snapshot file at `path` of `disk`, slowly enough for the log to have the disk; gives the index of its last
    /// entry. Blocks.
    ///
    /// # Errors
    /// The disk's; [`io::ErrorKind::StorageFull`] without having begun; [`io::ErrorKind::Interrupted`] when the member ends.
    pub fn write_base_backup(&self, disk: &Arc<dyn Disk>, path: &Path) -> io::Result<(u64, TimeMark)> {
        let state = StateView::capture(&self.applier);
        let index = state.applied_state.log_id.map_or(0, |id| id.index);
        let mark = self.time_mark_of(&state.applied_state, state.view.revision());
        let sizes = self.store().sizes();
        let bytes = sizes.live_bytes + sizes.history_bytes;
        self.snapshots.export_throttled(&state, disk, path, bytes, &self.meter().clock)?;
        Ok((index, mark))
    }

    /// Applied entries from `start` to `end`, both with, about `bytes_max` bytes of them but at least one, if there is one.
    /// Blocks.
    ///
    /// # Errors
    /// [`log::Error::Purged`]; the disk's.
    pub fn applied_entries(&self, start: u64, end: u64, bytes_max: usize) -> Result<Vec<LogEntry>, wal::Error> {
        let end = end.min(self.applied_index());
        if start > end { Ok(Vec::new()) } else { self.wal.read(start, end + 1, bytes_max) }
    }
}

/// Whether an entry holds commands. Such a one is like no other: who proposed it has drawn a number for itself.
pub fn has_commands(entry: &LogEntry) -> bool {
    is_proposal(entry)
}

/// A state of before, on its way forward.
pub struct ReplayState {
    store: Store,
    applied_state: AppliedState,
}

impl ReplayState {
    /// The state in a file that [`Node::copy_to`] wrote, whose hash is checked. Blocks.
    ///
    /// # Errors
    /// The disk's; [`io::ErrorKind::InvalidData`] and others when the file is damaged.
    pub fn open(disk: &dyn Disk, path: &Path) -> io::Result<Self> {
        let LoadedState { store, applied_state } = snapshot::load(disk, path, blob_sink(None))?;
        Ok(Self { store, applied_state })
    }

    /// The last entry applied.
    pub fn index(&self) -> u64 {
        self.applied_state.log_id.map_or(0, |id| id.index)
    }

    /// What it has become.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Applies the next entry, but nothing that comes after `revision`; whether it has come there.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`] when it is not the next, or cannot be read.
    pub fn apply(&mut self, entry: LogEntry, revision: i64) -> io::Result<bool> {
        if self.store.revision() >= revision {
            return Ok(true);
        }
        if entry.index != self.index() + 1 {
            let reason = format!("entry {} follows entry {}", entry.index, self.index());
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        for command in self.applied_state.advance_raw(entry)? {
            // The answers belong to clients that have them.
            self.store.apply_with_mode(&command, ResponseMode::StatusOnly);
            if matches!(command.split_caller().1, Command::Compact(_)) {
                while !self.store.compact_slice(self.store.revision(), COMPACTION_STEP_KEYS).done {}
            }
            if self.store.revision() >= revision {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Writes it to a snapshot file. Blocks.
    ///
    /// # Errors
    /// The disk's.
    pub fn write(&self, disk: &Arc<dyn Disk>, path: &Path) -> io::Result<FileSummary> {
        let state =
            StateView { applied_state: self.applied_state.clone(), meta: self.store.meta(), view: self.store.view() };
        Ok(state.write(disk, path)?)
    }
}
