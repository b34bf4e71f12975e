//! Gives back, by the clock, the memory that looks at records in files have taken. Not on the checkpoint's thread: behind a compaction
//! that is busy for many seconds, in which readers come to have every file in memory.

use std::sync::Arc;
use std::time::Duration;

use crate::clock::Clock;
use crate::storage::shelf::Shelf;
use crate::{blocking, paging};

/// How often it is looked whether scattered looks have brought much.
const INTERVAL: Duration = Duration::from_secs(1);
/// After so many intervals everything is given back, …
const FORGET_INTERVALS: u32 = 10;
/// … and after these for the first time, for a start may read everything.
const FIRST_FORGET_INTERVALS: u32 = 2;

/// Goes on until it is aborted, where there are files.
pub(super) async fn run(shelf: Option<Arc<Shelf>>, clock: Clock) {
    // The files of a simulation are on the heap.
    let Some(shelf) = shelf.filter(|_| !cfg!(feature = "simulation")) else { return };
    let mut intervals = FIRST_FORGET_INTERVALS;
    loop {
        for _ in 1..intervals {
            tokio::time::sleep(clock.until_next(INTERVAL)).await;
            if shelf.is_to_be_trimmed() {
                aside(&shelf, trim).await;
            }
        }
        tokio::time::sleep(clock.until_next(INTERVAL)).await;
        if shelf.is_to_be_forgotten() {
            aside(&shelf, Shelf::forget).await;
        }
        intervals = FORGET_INTERVALS;
    }
}

fn trim(shelf: &Shelf) {
    if let Some(resident_bytes) = paging::resident_bytes() {
        shelf.trim(resident_bytes);
    }
}

async fn aside(shelf: &Arc<Shelf>, work: fn(&Shelf)) {
    let shelf = shelf.clone();
    if let Err(error) = blocking::spawn(move || work(&shelf)).await {
        tracing::debug!(%error, "pages of records stay in memory");
    }
}
