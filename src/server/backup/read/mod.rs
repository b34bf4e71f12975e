//! Reads backups for the tools: `restore`, the `backup` commands, `history`, `diff` and `undo`.
//!
//! [`base`] and [`segment`] read one object each. Their [`ReadError`] tells an object that is lost
//! from one that is only unavailable. The store that `backup::open` returns retries and prefetches
//! beneath them. All functions block.

mod error;
mod prefetcher;
mod retry;
mod store;
mod workspace;

use std::io;
use std::path::Path;

pub use self::error::{ReadError, is_transient};
pub(crate) use self::retry::{OnRetry, RETRY_TIMEOUT};
pub use self::store::RetryingStore;
pub use self::workspace::{Phase, Workspace};
use kelson_base::chunk_reader::read_chunk;
use kelson_store::persist::applied_state::LoadedState;
use kelson_store::persist::snapshot::bbolt;
use kelson_store::storage::disk_space::require_free_space;
use kelson_store::storage::fs::{OpenMode, RealDisk};
use kelson_store::storage::temp_dir::ScratchDir;

use super::catalog::{BaseBackup, Segment};
use super::segment::{NEWER_FORMAT, Record, decode};
use super::store::{BackupStore, ObjectInfo};

/// The size of each write to a downloaded file.
const WRITE_BYTES: usize = 1 << 20;

/// Announces the segments that the caller will read, in that order.
pub fn prefetch<'a>(store: &dyn BackupStore, segments: impl IntoIterator<Item = &'a Segment>) {
    let objects = segments.into_iter().map(|segment| ObjectInfo { name: segment.name.clone(), bytes: segment.bytes });
    store.prefetch(objects.collect());
}

/// Reads and decodes a segment.
///
/// # Errors
/// See [`ReadError`].
pub fn segment(store: &dyn BackupStore, segment: &Segment) -> Result<Vec<Record>, ReadError> {
    confirm_corruption(|| {
        decode(store.get(&segment.name)?).map_err(|reason| match reason.ends_with(NEWER_FORMAT) {
            true => ReadError::Unavailable(reason),
            false => ReadError::Corrupt(reason),
        })
    })
}

/// Verifies a base backup, and loads it into the workspace's data files.
///
/// # Errors
/// See [`ReadError`].
pub fn base(store: &dyn BackupStore, base: &BaseBackup, workspace: &Workspace<'_>) -> Result<LoadedState, ReadError> {
    let state = confirm_corruption(|| match store.local_path(&base.name) {
        None => download_and_load(store, base, workspace),
        Some(path) => load(store, &path, workspace).or_else(|error| match error.kind() {
            io::ErrorKind::InvalidData => Err(error.into()),
            io::ErrorKind::StorageFull => Err(workspace.error(&error)),
            // A download retries, and shows which of the two file systems fails.
            _ => download_and_load(store, base, workspace),
        }),
    })?;
    let index = state.applied_state.index();
    let revision = state.store.revision();
    if index != base.index || revision != base.revision {
        let reason = format!("contents do not match the name: found revision {revision}, entry {index}");
        return Err(ReadError::Corrupt(reason));
    }
    Ok(state)
}

/// Reads a second time before it reports corruption, which may have happened in transit.
fn confirm_corruption<T>(read: impl Fn() -> Result<T, ReadError>) -> Result<T, ReadError> {
    match read() {
        Err(ReadError::Corrupt(_)) => read(),
        result => result,
    }
}

/// Loads a base backup through a temporary file, because etcd's format needs random access.
fn download_and_load(
    store: &dyn BackupStore,
    base: &BaseBackup,
    workspace: &Workspace<'_>,
) -> Result<LoadedState, ReadError> {
    let local = |error: io::Error| workspace.error(&error);
    workspace.files.remove_unused();
    let mut content = store.reader(&base.name)?;
    let dir = ScratchDir::create_in(workspace.dir()).map_err(local)?;
    require_free_space(&RealDisk, dir.path(), base.bytes).map_err(local)?;
    let path = dir.path().join("base.db");
    // The store's disk encrypts the file if there is a key.
    let file = store.disk().open(&path, OpenMode::Create).map_err(local)?;
    let mut offset = 0;
    while let Some(chunk) = read_chunk(&mut content, WRITE_BYTES)? {
        file.write_at(offset, &chunk).map_err(local)?;
        offset += chunk.len() as u64;
        (workspace.on_progress)(Phase::Download, store.streamed_bytes(), base.bytes);
    }
    load(store, &path, workspace).map_err(|error| match error.kind() {
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
            ReadError::Corrupt(error.to_string().replace(&format!("{}: ", path.display()), ""))
        }
        _ => local(error),
    })
}

fn load(store: &dyn BackupStore, path: &Path, workspace: &Workspace<'_>) -> io::Result<LoadedState> {
    // An earlier attempt may have left files.
    workspace.files.remove_unused();
    let on_progress = |bytes, total| (workspace.on_progress)(Phase::Load, bytes, total);
    bbolt::load(&*store.disk(), path, &workspace.files, &on_progress)
}
