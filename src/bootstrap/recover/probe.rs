//! Examines a checkpoint without changing it. Opening the backend rewrites its files, so the probe
//! opens a temporary copy. Called by the [survey](super::survey()) when the checkpoint decides
//! whether a start may go ahead.

use std::io;
use std::path::PathBuf;
use std::sync::mpsc::sync_channel;

use crate::persist::applied_state::AppliedState;
use crate::persist::checkpoint;
use crate::storage::backend::open;

/// A checkpoint to examine and a directory for its temporary copy.
pub struct Probe {
    /// Options of the original checkpoint.
    pub checkpoint: open::Options,
    /// A directory that only the probe uses; its parent exists.
    pub temp_dir: PathBuf,
}

/// The part of the checkpoint to read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Depth {
    /// Only the applied state.
    AppliedState,
    /// Every entry, verified against the content checksum.
    Full,
}

/// The outcome of examining a checkpoint.
pub(super) enum ProbeOutcome {
    State(Box<AppliedState>),
    /// The checkpoint holds no usable state, for the given reason.
    Unusable(String),
    /// No copy could be made or opened, for example on a full disk.
    Unknown,
}

impl Probe {
    /// Returns the likely applied index of the checkpoint, or 0 if there is no checkpoint.
    pub(super) fn applied_hint(&self) -> Option<u64> {
        if self.checkpoint.dir.exists() { open::applied_hint(&self.checkpoint) } else { Some(0) }
    }

    /// Examines a copy of at most `bytes_max` bytes.
    pub(super) fn examine(&self, depth: Depth, bytes_max: u64) -> ProbeOutcome {
        if !self.checkpoint.dir.exists() {
            return ProbeOutcome::Unusable("it does not exist".to_owned());
        }
        self.remove_copy();
        let outcome = self.examine_copy(depth, bytes_max).unwrap_or_else(|error| {
            tracing::info!(%error, "cannot examine a copy of the checkpoint; continuing without that check");
            ProbeOutcome::Unknown
        });
        self.remove_copy();
        outcome
    }

    fn examine_copy(&self, depth: Depth, bytes_max: u64) -> io::Result<ProbeOutcome> {
        let copy = open::copy(&self.checkpoint, &self.temp_dir, bytes_max)?;
        let (sender, receiver) = sync_channel(1);
        let result = open::examine(copy, move |backend| {
            let state = checkpoint::applied_state(backend).map_err(|error| error.to_string())?;
            sender.send(state.ok_or("it is empty")?).map_err(|error| error.to_string())?;
            // An error ends the examination before the entries are verified.
            if depth == Depth::Full { Ok(()) } else { Err(String::new()) }
        });
        Ok(match (result.map_err(io::Error::other)?, receiver.try_recv()) {
            (Ok(()), Ok(state)) => ProbeOutcome::State(Box::new(state)),
            (Err(_), Ok(state)) if depth == Depth::AppliedState => ProbeOutcome::State(Box::new(state)),
            (Err(reason), _) => {
                let [copy, original] = [&self.temp_dir, &self.checkpoint.dir].map(|dir| dir.display().to_string());
                ProbeOutcome::Unusable(reason.replace(&copy, &original))
            }
            (Ok(()), Err(_)) => ProbeOutcome::Unknown,
        })
    }

    /// Removes the copy, including one that a killed process has left.
    pub(super) fn remove_copy(&self) {
        match std::fs::remove_dir_all(&self.temp_dir) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(%error, dir = %self.temp_dir.display(), "cannot remove a copy of the checkpoint");
            }
            _ => {}
        }
    }
}
