//! Process-wide counts of the log lines and audit records that are queued or were dropped. An exit
//! waits for the queued ones, and `metrics` exports the dropped lines.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// Time for which an exit waits for a blocked output.
pub const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

static UNWRITTEN: AtomicU64 = AtomicU64::new(0);
static DROPPED_LINES: AtomicU64 = AtomicU64::new(0);
static IS_ABANDONED: AtomicBool = AtomicBool::new(false);

/// Travels with queued output, and makes [`flush`] wait until it is dropped.
pub struct Unwritten(());

impl Default for Unwritten {
    fn default() -> Self {
        UNWRITTEN.fetch_add(1, Ordering::AcqRel);
        Self(())
    }
}

impl Drop for Unwritten {
    fn drop(&mut self) {
        UNWRITTEN.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Waits until all queued output is written, for about `timeout` at most. It polls instead of
/// locking, so that signal handlers and exit handlers can call it.
pub fn flush(timeout: Duration) {
    let mut left = timeout;
    while UNWRITTEN.load(Ordering::Acquire) > 0 && !left.is_zero() && !IS_ABANDONED.load(Ordering::Relaxed) {
        std::thread::sleep(POLL_INTERVAL);
        left = left.saturating_sub(POLL_INTERVAL);
    }
}

/// Ends the current and all later calls of [`flush`], because the process must exit now.
pub fn abandon() {
    IS_ABANDONED.store(true, Ordering::Relaxed);
}

/// Counts log lines that did not reach an output.
pub(crate) fn count_dropped(lines: u64) {
    DROPPED_LINES.fetch_add(lines, Ordering::Relaxed);
}

/// Returns the number of dropped log lines, summed over all outputs.
pub(crate) fn dropped_lines() -> u64 {
    DROPPED_LINES.load(Ordering::Relaxed)
}
