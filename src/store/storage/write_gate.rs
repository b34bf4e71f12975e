//! A gate that keeps background threads from changing a member's files after the member has
//! stopped.
//!
//! A blocking task runs to completion even if its caller is gone: it may finish a snapshot and
//! rename it, or write the key list after a KMS response. By then another member in the same
//! process could own the directory. Each task therefore [enters](WriteGate::enter) the gate before
//! changing anything, and the directory stays locked until [`WriteGate::close`] returns.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{RecursiveRwLock, RecursiveRwLockReadGuard};

/// Guards writes to one member's files.
#[derive(Debug, Default)]
pub struct WriteGate {
    is_closed: AtomicBool,
    // Each writer holds a shared lock. `close` takes the exclusive lock to wait for them.
    writers: RecursiveRwLock<()>,
}

impl WriteGate {
    /// Allows the calling thread to change files until the guard is dropped. Reentrant.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::Interrupted`] if the member has stopped.
    pub fn enter(&self) -> io::Result<RecursiveRwLockReadGuard<'_, ()>> {
        // Do not queue behind `close`, which may be waiting for a guard that this thread already
        // holds.
        let guard = self.writers.read();
        match self.is_closed.load(Ordering::Acquire) {
            true => Err(io::Error::new(io::ErrorKind::Interrupted, "the member has stopped")),
            false => Ok(guard),
        }
    }

    /// Rejects new writers and blocks until the current ones have finished.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        drop(self.writers.write());
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;

    use super::*;

    #[test]
    fn close_waits_for_writers_and_rejects_new_ones() {
        let gate = WriteGate::default();
        let (closed, is_closed) = sync_channel(1);
        std::thread::scope(|scope| {
            let guard = gate.enter().unwrap();
            scope.spawn(|| {
                gate.close();
                closed.send(()).unwrap();
            });
            while gate.enter().is_ok() {
                std::thread::yield_now();
            }
            assert!(is_closed.try_recv().is_err(), "close returned while a guard was held");
            drop(guard);
            is_closed.recv().unwrap();
        });
        assert_eq!(gate.enter().unwrap_err().kind(), io::ErrorKind::Interrupted);
    }
}
