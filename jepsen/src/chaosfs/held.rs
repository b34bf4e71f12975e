//! Deferred syncs. A slow sync completes after its delay, and a held sync fails at the next power
//! cut unless it is released.
//!
//! The FUSE thread queues them here so that other requests proceed, as on a disk whose cache flush
//! hangs.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use fuser::{Errno, FileHandle, ReplyEmpty, ReplyWrite};
use parking_lot::{Condvar, Mutex};

use super::disk::{Disk, Ino};

/// A pending sync request.
pub(super) enum Sync {
    /// `fsync`, `fdatasync` or a sync of a directory.
    Fsync(Ino, ReplyEmpty),
    /// The sync that completes a synchronous write, with the write's offset and length.
    Written(Ino, u64, usize, Caller, ReplyWrite),
}

/// A file handle and the ID of the thread that uses it.
pub(super) type Caller = (FileHandle, u32);

/// Callers whose last request was a successful synchronous write. The kernel follows each such
/// write with a whole-file sync, although only the written range was requested. That sync must not
/// persist other pages.
pub(super) type SyncWriters = Mutex<BTreeSet<Caller>>;

impl Sync {
    /// Performs the sync and replies to the kernel.
    pub(super) fn perform(self, disk: &Mutex<Disk>, sync_writers: &SyncWriters) {
        match self {
            Self::Fsync(ino, reply) => match disk.lock().sync(ino) {
                Ok(()) => reply.ok(),
                Err(error) => reply.error(Errno::from_i32(error.raw_os_error())),
            },
            Self::Written(ino, offset, length, caller, reply) => {
                let result = disk.lock().sync_written(ino, offset, length);
                match result {
                    Ok(()) => {
                        sync_writers.lock().insert(caller);
                        reply.written(length as u32);
                    }
                    Err(error) => reply.error(Errno::from_i32(error.raw_os_error())),
                }
            }
        }
    }

    fn fail(self) {
        match self {
            Self::Fsync(_, reply) => reply.error(Errno::EIO),
            Self::Written(.., reply) => reply.error(Errno::EIO),
        }
    }
}

#[derive(Default)]
struct State {
    /// Pending syncs with their due times, or `None` if held. The kernel bounds their number.
    waiting: Vec<(Option<Instant>, Sync)>,
    holding: bool,
    stopped: bool,
}

/// The queue of deferred syncs, served by a timer thread.
#[derive(Default)]
pub(super) struct Held {
    /// Never locked together with the disk.
    state: Mutex<State>,
    changed: Condvar,
}

impl Held {
    /// Queues `sync` if syncs are held or slow. Otherwise returns it for the caller to perform.
    pub(super) fn take(&self, sync: Sync, slow: Option<Duration>) -> Option<Sync> {
        let mut state = self.state.lock();
        let due = match slow {
            _ if state.holding => None,
            Some(delay) => Some(Instant::now() + delay),
            None => return Some(sync),
        };
        state.waiting.push((due, sync));
        self.changed.notify_one();
        None
    }

    pub(super) fn hold(&self) {
        let mut state = self.state.lock();
        state.holding = true;
        state.waiting.iter_mut().for_each(|(due, _)| *due = None);
    }

    /// Stops holding, and makes the pending syncs due.
    pub(super) fn release(&self) {
        let mut state = self.state.lock();
        state.holding = false;
        state.waiting.iter_mut().for_each(|(due, _)| *due = Some(Instant::now()));
        self.changed.notify_one();
    }

    pub(super) fn pending(&self) -> u64 {
        self.state.lock().waiting.len() as u64
    }

    /// Fails all pending syncs with `EIO`.
    pub(super) fn drop_all(&self) {
        let waiting = std::mem::take(&mut self.state.lock().waiting);
        waiting.into_iter().for_each(|(_, sync)| sync.fail());
    }

    pub(super) fn stop(&self) {
        self.state.lock().stopped = true;
        self.changed.notify_one();
    }

    /// Performs slow syncs when they are due, until [`Held::stop`].
    pub(super) fn run(&self, disk: &Mutex<Disk>, sync_writers: &SyncWriters) {
        let mut state = self.state.lock();
        while !state.stopped {
            let now = Instant::now();
            let due = state.waiting.iter().position(|(due, _)| due.is_some_and(|due| due <= now));
            if let Some(index) = due {
                let (_, sync) = state.waiting.remove(index);
                drop(state);
                sync.perform(disk, sync_writers);
                state = self.state.lock();
                continue;
            }
            match state.waiting.iter().filter_map(|(due, _)| *due).min() {
                Some(next) => {
                    self.changed.wait_until(&mut state, next);
                }
                None => self.changed.wait(&mut state),
            }
        }
    }
}
