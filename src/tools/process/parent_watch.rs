//! Detects the exit of the parent process, so that a member started by a test does not outlive the
//! test.
//!
//! `PR_SET_PDEATHSIG` is unsuitable: it fires when the parent *thread* exits, and test runners
//! spawn processes from short-lived threads.

use std::time::Duration;

use rustix::process::getppid;

/// Interval between checks of the parent PID, which changes when the process is orphaned.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Resolves shortly after the current parent exits. Never resolves if the process has no parent.
pub(crate) fn exited() -> impl Future<Output = ()> {
    let parent = getppid();
    async move {
        while parent.is_none() || getppid() == parent {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
