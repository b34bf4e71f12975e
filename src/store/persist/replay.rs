//! Applies log entries to a state outside Raft: for a stopped member, a backup and `--force-new-cluster`.
//!
//! Such a state has no flusher, so each command may move records from the heap to files in `dir`.

use std::io;
use std::sync::Arc;

use super::applied_state::AppliedState;
use super::flush::spill;
use crate::state::{Command, ResponseMode, Store};
use crate::storage::data_file::DataFiles;
use crate::storage::wal::{LogEntry, Wal};

/// Bytes of entries read at a time.
const READ_BYTES: usize = 8 << 20;

/// Applies all entries of `wal` after the applied index. Blocks.
///
/// # Errors
/// See [`entry`].
pub fn wal(wal: &Wal, store: &Store, applied_state: &mut AppliedState, dir: &Arc<DataFiles>) -> io::Result<()> {
    loop {
        let next = applied_state.log_id.map_or(0, |id| id.index + 1).max(wal.state().first_index);
        let entries = wal.read(next, u64::MAX, READ_BYTES).map_err(io::Error::other)?;
        if entries.is_empty() {
            return Ok(());
        }
        entries.into_iter().try_for_each(|next| entry(next, store, applied_state, dir))?;
    }
}

/// Applies the next entry. Blocks.
///
/// # Errors
/// Fails if the entry cannot be decoded, or see [`command`].
pub fn entry(entry: LogEntry, store: &Store, applied_state: &mut AppliedState, dir: &Arc<DataFiles>) -> io::Result<()> {
    applied_state.advance_raw(entry)?.iter().try_for_each(|next| command(next, store, dir))
}

/// Applies one command of an entry, for a caller that may stop between two of them. Blocks.
///
/// # Errors
/// Fails on an I/O error.
pub fn command(command: &Command, store: &Store, dir: &Arc<DataFiles>) -> io::Result<()> {
    // No client is waiting for the response.
    store.apply_with_mode(command, ResponseMode::StatusOnly);
    // A command that cannot read its records has a wrong result.
    if let Some(reason) = dir.corruption() {
        return Err(io::Error::other(format!("a data file is unreadable: {reason}")));
    }
    spill(store, dir)
}
