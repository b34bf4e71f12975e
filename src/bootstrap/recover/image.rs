//! Decides whether recovery can use the [index image](index_image). Only [`commit`] changes the
//! disk.

use std::io;

use super::span::Span;
use crate::base::member_scope;
use crate::base::tunable::Tunable;
use crate::persist::index_image::{self, IndexImage, VerifyMode};
use crate::storage::blob_store::BlobStore;
use crate::storage::wal::Wal;

/// The simulation and tests that count disk calls need a deterministic order.
const READ_IN_PARALLEL: Tunable<bool> = Tunable::small_in_simulation(true, false);

/// Reads the image while `work` runs, because loading it takes about as long as opening the WAL. An
/// unusable image is logged and ignored.
pub(super) fn read_during<T>(blob_store: Option<&BlobStore>, work: impl FnOnce() -> T) -> (T, Option<IndexImage>) {
    let Some(blob_store) = blob_store else { return (work(), None) };
    let read = || {
        index_image::read(blob_store, VerifyMode::AsNeeded).unwrap_or_else(|error| {
            tracing::warn!(%error, "the index image is unusable; starting without it");
            None
        })
    };
    if !READ_IN_PARALLEL.get() {
        return (work(), read());
    }
    let builder = std::thread::Builder::new().name("image".to_owned());
    std::thread::scope(|scope| match builder.spawn_scoped(scope, member_scope::inherit(read)) {
        Ok(thread) => (work(), thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))),
        Err(_) => (work(), read()),
    })
}

/// Returns the image if the member can continue from it with this WAL and this snapshot.
pub(super) fn accept(image: IndexImage, wal: &Wal, span: &Span, snapshot_index: u64) -> Option<IndexImage> {
    let checked = check(&image, wal, span, snapshot_index);
    checked.inspect_err(|reason| tracing::info!(%reason, "the index image is not used")).ok().map(|()| image)
}

fn check(image: &IndexImage, wal: &Wal, span: &Span, snapshot_index: u64) -> Result<(), String> {
    let (applied_state, position) = (&image.loaded.applied_state, image.origin.position);
    span.check_continues(applied_state)?;
    let reason = if !position.is_valid(wal) {
        "too much of the WAL follows it"
    } else if position.index > span.last.max(image.origin.backend_state.durable.index) {
        // openraft would purge the WAL, which the checkpoint still needs.
        "it is ahead of both the WAL and the checkpoint"
    } else if span.is_superseded(applied_state, snapshot_index) {
        "a snapshot was installed after it"
    } else {
        // Reject the image if a later WAL entry is corrupt. The checkpoint may be past that entry.
        return wal.verify_from(position.index).map_err(|error| error.to_string());
    };
    Err(reason.to_owned())
}

/// Deletes what the previous process left in the blob store, except the accepted image and its blob
/// files. The member must not serve before this call.
pub(super) fn commit(blob_store: &BlobStore, accepted: Option<&IndexImage>) -> io::Result<()> {
    if let Some(image) = accepted {
        image.adopt(blob_store)?;
    }
    blob_store.sweep()
}
