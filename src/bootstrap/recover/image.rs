//! The decisions of a start about the [index image](image). Only [`commit`] changes the disk.

use std::io;

use super::span::Span;
use crate::persist::index_image::{self, Image, Verify};
use crate::storage::blob_store::Shelf;
use crate::storage::wal::Log;

/// Reads the image while `work` runs, because loading it and opening the WAL take about equally
/// long. An unusable image is logged and counts as none.
pub(super) fn read_during<T>(shelf: Option<&Shelf>, work: impl FnOnce() -> T) -> (T, Option<Image>) {
    let Some(shelf) = shelf else { return (work(), None) };
    let read = || {
        index_image::read(shelf, Verify::AsNeeded).unwrap_or_else(|error| {
            tracing::warn!(%error, "the index image is unusable; starting without it");
            None
        })
    };
    // A simulation, and tests that count disk calls, need the same order each time.
    if cfg!(any(test, feature = "simulation")) {
        return (work(), read());
    }
    std::thread::scope(|scope| match std::thread::Builder::new().name("image".to_owned()).spawn_scoped(scope, read) {
        Ok(thread) => (work(), thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))),
        Err(_) => (work(), read()),
    })
}

/// Returns the image if the member can continue from it with this WAL and this snapshot.
pub(super) fn accept(image: Image, log: &Log, span: &Span, snapshot_index: u64) -> Option<Image> {
    let checked = check(&image, log, span, snapshot_index);
    checked.inspect_err(|reason| tracing::info!(%reason, "the index image is not used")).ok().map(|()| image)
}

fn check(image: &Image, log: &Log, span: &Span, snapshot_index: u64) -> Result<(), String> {
    let (applied_state, position) = (&image.loaded.applied_state, image.origin.position);
    span.fits(applied_state)?;
    let reason = if !position.is_valid(log) {
        "too much of the WAL follows it"
    } else if position.index > span.last.max(image.origin.backend.durable.index) {
        // openraft would purge the WAL, which the checkpoint still needs.
        "it is ahead of both the WAL and the checkpoint"
    } else if span.is_superseded(applied_state, snapshot_index) {
        "a snapshot was installed after it"
    } else {
        // The checkpoint may be beyond a corrupt entry.
        return log.check_from(position.index).map_err(|error| error.to_string());
    };
    Err(reason.to_owned())
}

/// Deletes what the previous process left in the blob store, except the accepted image and its blob
/// files. The member must not serve before this call.
pub(super) fn commit(shelf: &Shelf, accepted: Option<&Image>) -> io::Result<()> {
    if let Some(image) = accepted {
        image.adopt(shelf)?;
    }
    shelf.sweep()
}
