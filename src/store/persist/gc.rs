//! Garbage collection: replaces adjacent data files with their live records. It also merges small
//! files and carries out key rotation. The old files are deleted after the next manifest.
//!
//! A [`rewrite`] must free space on a nearly full disk. It has two methods:
//!
//! | Method | Used for | Effect |
//! |---|---|---|
//! | Copy | One large compressed file; the fallback | Keeps the encoding and the dictionary, so it cannot grow |
//! | Encode again | Merges, format 1, all others | Trains a new dictionary, and is abandoned if it grows |
//!
//! A copied dictionary keeps fragments of compacted records, which a defragmentation erases. A [`Plan`]
//! says how much space a rewrite may take beyond what it frees.

use std::io;
use std::sync::Arc;

use crate::state::Store;
use crate::storage::data_file::format::FORMAT;
use crate::storage::data_file::{DataFile, DataFiles, Writer, is_data_loss};

/// A file is small if its live records are below 1/N of the target size.
const SMALL_DIVISOR: u64 = 16;
/// They must also be below 1/N of it before compression.
const SMALL_RECORDS_DIVISOR: u64 = 4;
/// This many adjacent small files are merged.
const SMALL_FILES_MAX: usize = 8;
/// Garbage may take 1/N of all files. With uniformly random updates, each byte is then rewritten
/// less than twice.
const TOTAL_GARBAGE_DIVISOR: u64 = 5;
/// Records that are encoded again may exceed the estimate of their size by 1/N and a few bytes.
const SLACK_DIVISOR: u64 = 8;
const SLACK_BYTES: u64 = 1 << 10;

/// The reason for a rewrite.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Drops the dead records.
    Collection,
    /// Also replaces [stale dictionaries](DataFile::has_stale_dictionary).
    Defragmentation,
    /// For one file that [needs it](DataFile::needs_decompression). The caller has checked the space.
    Decompression,
}

/// The settings of a rewrite.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The reason.
    pub purpose: Purpose,
    /// The most bytes by which the new files may exceed the old ones.
    pub spare_bytes: u64,
}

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
pub(crate) fn select<'a>(files: &'a [Arc<DataFile>], dir: &DataFiles, effort: Effort) -> Option<&'a [Arc<DataFile>]> {
    // The repair job rewrites a damaged file, and may have to wait for a peer.
    files.split(|file| file.is_damaged()).find_map(|files| select_intact(files, dir, effort))
}

fn select_intact<'a>(files: &'a [Arc<DataFile>], dir: &DataFiles, effort: Effort) -> Option<&'a [Arc<DataFile>]> {
    let garbage: Vec<u64> = files.iter().map(|file| file.garbage_bytes()).collect();
    let live = |pos: usize| files[pos].bytes() - garbage[pos];
    let is_small = |pos: usize| is_small(&files[pos], dir);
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
                // Files from both sides of a revision bump stay apart, and would be selected forever.
                .filter(|pos| files[*pos].can_hold(files[pos + SMALL_FILES_MAX - 1].last_revision()))
                .find(|pos| (*pos..pos + SMALL_FILES_MAX).all(is_small))
        })?;
    let joins = |pos: &usize| if live(first) == 0 { live(*pos) == 0 } else { is_small(*pos) };
    let neighbours = (first + 1..files.len()).take(SMALL_FILES_MAX - 1).take_while(joins).count();
    Some(&files[first..=first + neighbours])
}

/// Returns true if `file` is worth merging. A file with a dictionary reaches its target size before
/// compression, so a merge of larger files would leave as many as before.
fn is_small(file: &DataFile, dir: &DataFiles) -> bool {
    let target = dir.file_bytes() as u64;
    file.live_bytes() < target / SMALL_DIVISOR
        && file.estimate_live_record_bytes() < target / SMALL_RECORDS_DIVISOR
        && !file.is_unmergeable()
}

/// Replaces adjacent `files` of `store` with their live records. Blocks.
///
/// # Errors
/// Fails on an I/O error, which leaves the store unchanged. For a corrupt live record, see
/// [`DataFile::copy_repaired`].
pub fn rewrite(store: &Store, files: &[Arc<DataFile>], dir: &Arc<DataFiles>) -> io::Result<()> {
    rewrite_with(store, files, dir, Plan { purpose: Purpose::Collection, spare_bytes: 0 })
}

/// Like [`rewrite`], for any purpose.
///
/// # Errors
/// Also fails if a stale dictionary is all that is left to remove, and its replacement lacks space.
pub(crate) fn rewrite_with(store: &Store, files: &[Arc<DataFile>], dir: &Arc<DataFiles>, plan: Plan) -> io::Result<()> {
    let sources: Vec<_> = files.iter().map(Arc::as_ref).filter(|file| file.live_record_count() > 0).collect();
    let intact: Vec<_> = sources.iter().filter(|file| !file.is_damaged()).collect();
    let rewritten = match rewrite_all(&sources, dir, plan) {
        Err(error) if is_data_loss(&error) => {
            // The error may be from a new file.
            let Some(damaged) = intact.iter().find(|file| has_lost_records(file)) else { return Err(error) };
            damaged.report_damage(&error);
            dir.remove_unused();
            return rewrite_with(store, files, dir, plan);
        }
        result => result?,
    };
    // A block that disagrees with its file's index has failed the copy, and only this thread marks
    // records as dead.
    let live_records = |files: &[Arc<DataFile>]| files.iter().map(|file| file.live_record_count()).sum::<usize>();
    assert_eq!(live_records(&rewritten), live_records(files), "a rewrite keeps every live record");
    store.replace_files(files, rewritten);
    Ok(())
}

fn has_lost_records(file: &DataFile) -> bool {
    file.verify_live().is_err_and(|error| is_data_loss(&error))
}

fn rewrite_all(files: &[&DataFile], dir: &Arc<DataFiles>, plan: Plan) -> io::Result<Vec<Arc<DataFile>>> {
    let is_compressed = files.iter().any(|file| file.meta().is_compressed);
    let is_large = matches!(files, [file] if file.meta().format() == FORMAT && !is_small(file, dir));
    let keeps_encoding = is_compressed && (is_large || !dir.compresses());
    if !keeps_encoding && !files.iter().any(|file| file.is_damaged()) {
        let live_bytes: u64 = files.iter().map(|file| file.live_bytes()).sum();
        let bytes: u64 = files.iter().map(|file| file.bytes()).sum();
        let bytes_max =
            bytes.saturating_add(plan.spare_bytes).min(live_bytes + live_bytes / SLACK_DIVISOR + SLACK_BYTES);
        match encode_again(files, Writer::new(dir).limited_to(bytes_max)) {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => dir.remove_unused(),
            result => return result,
        }
    }
    let mut rewritten = Vec::new();
    for file in files {
        rewritten.extend(rewrite_alone(file, dir, plan)?);
    }
    if files.len() > 1 {
        // Otherwise `select` would return the same files forever.
        let has_dictionary = rewritten.iter().any(|file| file.has_dictionary());
        let causes = rewritten.iter().filter(|file| file.has_dictionary() == has_dictionary);
        causes.for_each(|file| file.mark_unmergeable());
    }
    Ok(rewritten)
}

fn rewrite_alone(file: &DataFile, dir: &Arc<DataFiles>, plan: Plan) -> io::Result<Vec<Arc<DataFile>>> {
    let mut writer = Writer::new(dir);
    if file.is_damaged() && has_lost_records(file) {
        file.copy_repaired(&mut writer)?;
        return writer.finish();
    }
    if plan.purpose == Purpose::Decompression {
        return encode_again(&[file], writer);
    }
    if plan.purpose == Purpose::Defragmentation && file.has_stale_dictionary() {
        let bytes_max = file.bytes().saturating_add(plan.spare_bytes);
        match encode_again(&[file], writer.keeping_compression().limited_to(bytes_max)) {
            // Collecting all garbage first may free the space.
            Err(error) if error.kind() == io::ErrorKind::StorageFull && file.garbage_bytes() > 0 => dir.remove_unused(),
            result => return result,
        }
    }
    Ok(file.copy_live(dir)?.into_iter().collect())
}

fn encode_again(files: &[&DataFile], mut writer: Writer) -> io::Result<Vec<Arc<DataFile>>> {
    files.iter().try_for_each(|file| file.write_live(&mut writer))?;
    writer.finish()
}
