//! Garbage collection: replaces adjacent data files with their live records. It also merges small
//! files and carries out key rotation. The old files are deleted after the next manifest.
//!
//! A [`rewrite`] never decompresses, so that it frees space on a nearly full disk. [`decompress`] is
//! a separate step.

use std::io;
use std::sync::Arc;

use crate::state::Store;
use crate::storage::data_file::{DataFile, DataFiles, Writer, is_data_loss};

/// A file is small if its live records are below 1/N of the target size.
const SMALL_DIVISOR: u64 = 16;
/// This many adjacent small files are merged.
const SMALL_FILES_MAX: usize = 8;
/// Garbage may take 1/N of all files. With uniformly random updates, each byte is then rewritten
/// less than twice.
const TOTAL_GARBAGE_DIVISOR: u64 = 5;

/// The garbage that is worth a rewrite.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effort {
    /// Half of a file, or a fifth of all files.
    Normal,
    /// Any, for a defragmentation or because the disk is nearly full.
    Full,
}

/// Returns the adjacent files to rewrite next. Files without live records come first, because they
/// need no free space.
pub fn select<'a>(files: &'a [Arc<DataFile>], dir: &DataFiles, effort: Effort) -> Option<&'a [Arc<DataFile>]> {
    // The repair job rewrites a damaged file, and may have to wait for a peer.
    files.split(|file| file.is_damaged()).find_map(|files| select_intact(files, dir, effort))
}

fn select_intact<'a>(files: &'a [Arc<DataFile>], dir: &DataFiles, effort: Effort) -> Option<&'a [Arc<DataFile>]> {
    let garbage: Vec<u64> = files.iter().map(|file| file.garbage_bytes()).collect();
    let live = |pos: usize| files[pos].bytes() - garbage[pos];
    let target = dir.file_bytes() as u64;
    let is_small = |pos: usize| live(pos) < target / SMALL_DIVISOR;
    let has_excess = garbage.iter().sum::<u64>() * TOTAL_GARBAGE_DIVISOR > files.iter().map(|file| file.bytes()).sum();
    let divisor = match effort {
        Effort::Normal if has_excess => TOTAL_GARBAGE_DIVISOR,
        Effort::Normal => 2,
        Effort::Full => u64::MAX,
    };
    let wasteful = (0..files.len()).filter(|pos| garbage[*pos].saturating_mul(divisor) >= files[*pos].bytes());
    let first = wasteful
        .min_by_key(|pos| (live(*pos) << 20).div_ceil(files[*pos].bytes()))
        .or_else(|| files.iter().position(|file| file.has_old_key()))
        .or_else(|| {
            (0..(files.len() + 1).saturating_sub(SMALL_FILES_MAX))
                .find(|pos| (*pos..pos + SMALL_FILES_MAX).all(is_small))
        })?;
    let joins = |pos: &usize| if live(first) == 0 { live(*pos) == 0 } else { is_small(*pos) };
    let neighbours = (first + 1..files.len()).take(SMALL_FILES_MAX - 1).take_while(joins).count();
    Some(&files[first..=first + neighbours])
}

/// Replaces adjacent `files` of `store` with their live records. Blocks.
///
/// # Errors
/// Fails on an I/O error, which leaves the store unchanged. For a corrupt live record, see
/// [`DataFile::copy_repaired`].
pub fn rewrite(store: &Store, files: &[Arc<DataFile>], dir: &Arc<DataFiles>) -> io::Result<()> {
    replace(store, files, dir, false)
}

/// Like [`rewrite`], for a file that [needs decompression](DataFile::needs_decompression).
///
/// # Errors
/// See [`rewrite`].
pub fn decompress(store: &Store, file: &Arc<DataFile>, dir: &Arc<DataFiles>) -> io::Result<()> {
    replace(store, std::slice::from_ref(file), dir, true)
}

fn replace(store: &Store, files: &[Arc<DataFile>], dir: &Arc<DataFiles>, decompresses: bool) -> io::Result<()> {
    let mut writer = Writer::new(dir);
    for file in files.iter().filter(|file| file.garbage_bytes() < file.bytes()) {
        let has_lost_records = || file.verify_live().is_err_and(|error| is_data_loss(&error));
        let was_damaged = file.is_damaged();
        if was_damaged && has_lost_records() {
            file.copy_repaired(&mut writer)?;
        } else if let Err(error) = writer.copy_live(file, decompresses) {
            // The error may be from the new file.
            if !was_damaged && is_data_loss(&error) && has_lost_records() {
                tracing::error!(%error, "a read found a corrupt data file");
                file.mark_damaged();
                drop(writer);
                dir.remove_unused();
                return replace(store, files, dir, decompresses);
            }
            return Err(error);
        }
    }
    let rewritten = writer.finish()?;
    // A block that disagrees with its file's index has failed the copy, and only this thread marks
    // records as dead.
    let live_records = |files: &[Arc<DataFile>]| files.iter().map(|file| file.live_record_count()).sum::<usize>();
    assert_eq!(live_records(&rewritten), live_records(files), "a rewrite keeps every live record");
    store.replace_files(files, rewritten);
    Ok(())
}
