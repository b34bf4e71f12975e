//! A temporary thread for the WAL writer during a restore or `--force-new-cluster`.
//!
//! Both block until their WAL writes are durable, which would deadlock the simulation's only thread.
//! The run stays deterministic, because the caller waits for each write, no timer fires here, and
//! the disks involved are not traced.

use std::io;
use std::sync::mpsc::sync_channel;
use std::thread::JoinHandle;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// Scheduler passes in which a closed WAL writes its last record. It needs one.
const DRAIN_PASSES: usize = 8;

/// A runtime on its own thread. Drop it after the WAL, to wait for the last write.
pub struct WriterThread {
    runtime: Handle,
    running: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl WriterThread {
    /// Starts the thread and waits until it runs.
    ///
    /// # Errors
    /// Fails if the runtime or the thread cannot be created.
    pub fn start() -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_time().build()?;
        let ((stop, stopped), (start, started)) = (oneshot::channel(), sync_channel(1));
        let thread = std::thread::Builder::new().spawn(move || {
            runtime.block_on(async {
                start.send(Handle::current()).expect("the caller waits for the handle");
                stopped.await.expect_err("the sender is only dropped");
                for _ in 0..DRAIN_PASSES {
                    tokio::task::yield_now().await;
                }
            });
        })?;
        Ok(Self { runtime: started.recv().map_err(io::Error::other)?, running: Some((stop, thread)) })
    }

    /// Calls `work` on the caller's thread. The tasks that it spawns run on this one.
    pub fn adopt<T>(&self, work: impl FnOnce() -> T) -> T {
        let _context = self.runtime.enter();
        work()
    }
}

impl Drop for WriterThread {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.running.take() {
            drop(stop);
            thread.join().expect("the runtime catches the panics of its tasks");
        }
    }
}
