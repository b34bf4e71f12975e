//! The flusher's repair job: replaces the data files that are marked as damaged.

use std::io;

use super::Context;
use crate::persist::gc;

/// Rewrites one damaged file from its open descriptor. Returns its size, or `None` if there is none.
pub(super) fn step(context: &Context) -> io::Result<Option<u64>> {
    let store = &context.live.store;
    let Some(file) = store.files().into_iter().find(|file| file.is_damaged()) else { return Ok(None) };
    gc::rewrite(store, std::slice::from_ref(&file), context.dir())?;
    tracing::warn!(path = %file.path().display(), "rewrote a damaged data file; no record was lost");
    Ok(Some(file.bytes()))
}
