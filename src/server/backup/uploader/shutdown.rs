//! Coordinates a graceful shutdown with the uploader, so that a leader uploads its last writes
//! before it exits. The server drives the phases.

use std::time::Duration;

use tokio::sync::watch;

#[derive(Clone, Copy, Default, PartialEq, PartialOrd)]
pub(super) enum Phase {
    #[default]
    Running,
    /// The member transfers its leadership and drains its calls.
    Stopping,
    /// The member acknowledges no more writes.
    Drained,
    /// The uploader has made its last attempt.
    Done,
}

/// The shutdown phase that a server shares with its uploader.
#[derive(Clone, Default)]
pub struct Shutdown(watch::Sender<Phase>);

impl Shutdown {
    /// Starts to upload the pending writes. Must precede the leadership transfer, after which the
    /// uploader would drop its position.
    pub(crate) fn begin(&self) {
        self.enter(Phase::Stopping);
    }

    /// Waits up to `timeout` for the upload of all applied writes, and logs a failure.
    pub(crate) async fn finish(&self, timeout: Duration) {
        self.enter(Phase::Drained);
        if tokio::time::timeout(timeout, self.reached(Phase::Done)).await.is_err() {
            warn_incomplete("the upload did not finish in time");
        }
    }

    /// Returns true after [`Shutdown::begin`].
    pub(crate) fn has_begun(&self) -> bool {
        *self.0.borrow() > Phase::Running
    }

    pub(super) fn enter(&self, phase: Phase) {
        self.0.send_replace(phase);
    }

    pub(super) async fn reached(&self, phase: Phase) {
        let mut phases = self.0.subscribe();
        drop(phases.wait_for(|current| *current >= phase).await.expect("this handle keeps the channel open"));
    }
}

pub(super) fn warn_incomplete(reason: &str) {
    tracing::warn!(reason, "backup: stopping before the last writes are backed up; the next leader uploads them");
}
