//! Lets the metrics say what the member's files take on the disk.
//!
//! In the background, and not when they are read: they are wanted most when the disk does not answer.

use std::convert::Infallible;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::raft::Node;
use crate::raft::meter::Meter;
use crate::storage::usage::Usage;

/// How often the files are looked at.
const INTERVAL: Duration = Duration::from_secs(10);

/// Measures for ever.
pub async fn run(node: Arc<Node>, data_dir: PathBuf, wal_dir: Option<PathBuf>) -> Infallible {
    let Meter { metrics, clock, .. } = node.meter();
    loop {
        let (data_dir, wal_dir) = (data_dir.clone(), wal_dir.clone());
        let usage = crate::blocking::spawn(move || Usage::of(&data_dir, wal_dir.as_deref())).await;
        match usage.map_err(io::Error::other).and_then(|usage| usage) {
            Ok(Usage { state_bytes, snapshot_bytes, log_bytes }) => {
                metrics.disk.state_bytes.set(state_bytes.cast_signed());
                metrics.disk.snapshot_bytes.set(snapshot_bytes.cast_signed());
                metrics.disk.log_bytes.set(log_bytes.cast_signed());
            }
            // Whoever needs these files says more; the figures stay as they were.
            Err(error) => tracing::debug!(%error, "the member's files could not be measured"),
        }
        tokio::time::sleep(clock.until_next(INTERVAL)).await;
    }
}
