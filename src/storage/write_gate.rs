//! Who changes a member's files on a thread that may outlive the member.
//!
//! Helper threads finish what they have begun, whoever waited for it: a snapshot is written to its end, its name takes the place of
//! the one before, a KMS answers and the list of keys is written. The directory may be another member's by then, in the same
//! process. So each of them [enters](Workplace::enter) before it changes anything, and the lock on the directory is kept until all
//! have left ([`Workplace::close`]).

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{RwLock, RwLockReadGuard};

/// The files of one member.
#[derive(Debug, Default)]
pub struct WriteGate {
    is_closed: AtomicBool,
    // Shared by those who work there; taken alone by nobody but who waits for them.
    writers: RwLock<()>,
}

impl WriteGate {
    /// Lets a thread change files until what this gives is dropped; it may enter once more meanwhile.
    ///
    /// # Errors
    /// [`io::ErrorKind::Interrupted`]: the member has ended.
    pub fn enter(&self) -> io::Result<RwLockReadGuard<'_, ()>> {
        // Not held up by whoever waits for all to leave, for that one may wait for this thread.
        let guard = self.writers.read_recursive();
        match self.is_closed.load(Ordering::Acquire) {
            true => Err(io::Error::new(io::ErrorKind::Interrupted, "the member has stopped")),
            false => Ok(guard),
        }
    }

    /// Lets nobody in any more, and waits until all have left. Blocks.
    pub fn close(&self) {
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
