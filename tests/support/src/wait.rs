//! Waits for conditions. A member's background work needs [`until_stalled`]: a busy machine may
//! slow the threads that write data files and backups by any factor, so no fixed timeout fits.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::{Duration, SystemTime};

/// Timeout for any wait. It is long enough for a busy machine, so only a failing test reaches it.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Ends a wait for a member that keeps writing and never reaches the goal.
const PERIODS_MAX: usize = 15;

/// Polls until `holds` returns true. Panics with `what` on timeout.
pub async fn until<F: Future<Output = bool>>(what: &str, mut holds: impl FnMut() -> F) {
    let waiting = async {
        while !holds().await {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, waiting).await.unwrap_or_else(|_| panic!("timed out waiting for: {what}"));
}

/// The size and modification time of every file below `directory`, except the members' log output.
fn files(directory: &Path, is_top: bool) -> BTreeMap<PathBuf, (u64, SystemTime)> {
    let mut found = BTreeMap::new();
    // A running member deletes files and directories at any time.
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => found.append(&mut files(&entry.path(), false)),
            Ok(metadata) if !is_top => drop(found.insert(entry.path(), (metadata.len(), metadata.modified().unwrap()))),
            Ok(_) | Err(_) => {}
        }
    }
    found
}

/// Polls until `holds` returns true, for as long as the data directories in `root` keep changing.
/// Panics if no file changes for a full timeout period.
pub async fn until_stalled<F: Future<Output = bool>>(root: &Path, what: &str, holds: impl FnMut() -> F) {
    until_unchanged(|| files(root, true), what, holds).await;
}

/// Like [`until_stalled`], for the files that `list` returns, such as those in an object store.
pub async fn until_unchanged<L: PartialEq, F: Future<Output = bool>>(
    list: impl Fn() -> L,
    what: &str,
    mut holds: impl FnMut() -> F,
) {
    let mut waiting = pin!(async {
        while !holds().await {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    });
    let mut before = list();
    for _ in 0..PERIODS_MAX {
        if tokio::time::timeout(WAIT_TIMEOUT, &mut waiting).await.is_ok() {
            return;
        }
        let now = list();
        assert!(now != before, "no file changed for {WAIT_TIMEOUT:?} while waiting until {what}");
        before = now;
    }
    panic!("files keep changing, but never so that {what}");
}
