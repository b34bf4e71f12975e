//! Prepares a [scanned](super::recover) WAL for writing: discards a torn tail, makes the remaining
//! data durable and removes unneeded files. Runs once startup is known to proceed.
//!
//! The power may fail again, so nothing that may have been acknowledged is overwritten. A segment
//! that needs repair is written to a new file and renamed over the old one.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use super::preallocate::SegmentInventory;
use super::recover::{Patch, RepairPlan, ResumeState, TailContents, TrailingSegments};
use super::segment::{self, FIRST_OFFSET, Segment, SegmentBuilder};
use super::{Error, io_error, segment_index};
use crate::storage::encryption::Cipher;
use crate::storage::fs::{Disk, PAGE_BYTES, PageBuffer};
use crate::storage::wal::format::{Kind, Position, RECORD_HEADER_BYTES, Record, TAIL_PAGES, TailPage};

/// Executes the repair plan durably. The active segment may be replaced by a new file.
pub(super) fn repair(
    disk: &dyn Disk,
    segments: &BTreeMap<u32, Arc<Segment>>,
    patches: &[Patch],
    plan: RepairPlan,
) -> Result<ResumeState, Error> {
    let RepairPlan { mut tail, contents, mut trailing, leftovers, unusable, stale_indexes, new_indexes } = plan;
    for path in &leftovers {
        disk.remove(path).map_err(io_error("remove", path))?;
    }
    for Patch { position, page } in patches.iter().filter(|patch| patch.position.segment() < tail.segment.number()) {
        let Segment { file, path, .. } = &*segments[&position.segment()];
        file.write_at(position.offset().into(), page)
            .and_then(|()| file.sync_data())
            .map_err(io_error("write", path))?;
    }
    for path in &stale_indexes {
        segment_index::remove(disk, path).map_err(io_error("remove the segment index of", path))?;
    }
    if !stale_indexes.is_empty() {
        // A segment index proves that the next segment exists, so its removal must be durable
        // before that segment is removed below.
        disk.sync_dir(&tail.inventory.dir).map_err(io_error("sync", &tail.inventory.dir))?;
    }
    repair_tail(disk, &mut tail, contents, &mut trailing)?;
    clean_up_segments(disk, &mut tail, trailing, unusable)?;
    for (builder, end) in new_indexes {
        builder.write(disk, &segments[&end.segment()], end);
    }
    Ok(tail)
}

/// Writes pages that exist only in a tail page to their final offsets. A page that already reads
/// correctly is rewritten too if the tail page holds all of its acknowledged data, because an
/// earlier start may have written it and then failed to sync.
fn write_missing_pages(
    segment: &Segment,
    bytes: &[u8],
    tail_pages: &[TailPage],
    content_end: Position,
) -> io::Result<()> {
    let covers_content = |tail_page: &TailPage| content_end <= Position::new(segment.number(), tail_page.end as u32);
    for tail_page in tail_pages.iter().filter(|tail_page| tail_page.is_missing || covers_content(tail_page)) {
        segment.file.write_at(tail_page.offset as u64, &bytes[tail_page.offset..tail_page.offset + PAGE_BYTES])?;
        segment.file.sync_data()?;
    }
    Ok(())
}

/// Makes the active segment's records durable at their final offsets, so that the writer resumes on
/// a new page.
///
/// Data that is not recorded as durable is rewritten, not just synced. If the previous process
/// exited after a failed fsync, its pages are readable but marked clean, and another fsync would
/// succeed without persisting them.
fn repair_tail(
    disk: &dyn Disk,
    tail: &mut ResumeState,
    contents: TailContents,
    trailing: &mut TrailingSegments,
) -> Result<(), Error> {
    let TailContents { mut bytes, mut tail_pages, is_torn } = contents;
    let segment = tail.segment.clone();
    let end = tail.end.offset() as usize;
    if is_torn {
        tracing::warn!(file = %segment.path.display(), offset = end, "discarding the torn tail of the WAL");
    }
    bytes.truncate(end);
    if segment.header.has_tail_pages() && !end.is_multiple_of(PAGE_BYTES) {
        let padding = vec![0; PAGE_BYTES - end % PAGE_BYTES - RECORD_HEADER_BYTES];
        let mut filler = Vec::new();
        Record::plain(Kind::Durable, &padding).encode(
            segment.header.epoch,
            tail.recorded_durable.min(tail.end),
            &mut filler,
        );
        bytes.extend_from_slice(&filler);
    }
    if is_torn || tail.recorded_durable < tail.content_end {
        let dir = segment.path.parent().expect("a segment path has a parent directory");
        let builder = SegmentBuilder { disk, dir, header: segment.header, key: segment.key.clone() };
        let mut rewritten = builder.rewrite(&bytes);
        let is_full = rewritten.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::StorageFull);
        if is_full && free_space(disk, &mut tail.inventory, trailing)? {
            rewritten = builder.rewrite(&bytes);
        }
        match rewritten {
            Ok(rewritten) => tail.segment = Arc::new(rewritten),
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                tracing::warn!(
                    %error,
                    file = %segment.path.display(),
                    "not enough disk space to copy the last WAL segment; repairing it in place"
                );
                repair_in_place(disk, &segment, &bytes, tail.recorded_durable)
                    .map_err(io_error("write", &segment.path))?;
            }
            Err(error) => return Err(io_error("rewrite", &segment.path)(error)),
        }
    } else {
        // Writing in place is safe: these pages are not valid in the record area, and the tail
        // pages stay intact until the writer resumes.
        tail_pages.retain(|tail_page| tail_page.offset / PAGE_BYTES < end / PAGE_BYTES);
        if bytes.len() > end {
            let offset = end / PAGE_BYTES * PAGE_BYTES;
            tail_pages.push(TailPage { offset, end, durable: tail.recorded_durable, is_missing: true });
        }
        write_missing_pages(&segment, &bytes, &tail_pages, tail.content_end)
            .map_err(io_error("write", &segment.path))?;
        segment.file.sync_data().map_err(io_error("sync", &segment.path))?;
    }
    tail.end = Position::new(segment.number(), bytes.len() as u32);
    tail.recorded_durable = tail.recorded_durable.max(tail.content_end);
    Ok(())
}

/// Frees disk space by deleting the spares and the trailing segments, which hold no acknowledged
/// data. Returns true if any file was deleted.
fn free_space(
    disk: &dyn Disk,
    inventory: &mut SegmentInventory,
    trailing: &mut TrailingSegments,
) -> Result<bool, Error> {
    // Draining also closes the files. An open file would keep its disk space.
    let trailing_paths = trailing.drain(..).map(|(segment, _)| segment.path.clone());
    let paths: Vec<PathBuf> = trailing_paths.chain(inventory.spares.drain(..)).collect();
    for path in &paths {
        disk.remove(path).map_err(io_error("remove", path))?;
    }
    disk.sync_dir(&inventory.dir).map_err(io_error("sync", &inventory.dir))?;
    Ok(!paths.is_empty())
}

/// Repairs a segment in place: writes the pages after `recorded_durable` that the disk lacks, and
/// zeroes the rest of the record area.
///
/// A power failure can garble a page that is being written, so pages that are already correct on
/// disk are skipped. Any acknowledged data in the other pages is also in a tail page. Without
/// direct I/O the on-disk contents cannot be checked, and all pages are written.
fn repair_in_place(disk: &dyn Disk, segment: &Segment, bytes: &[u8], recorded_durable: Position) -> io::Result<()> {
    let (file, header) = (&segment.file, segment.header);
    let from =
        if recorded_durable.segment() == segment.number() { recorded_durable.offset() } else { FIRST_OFFSET } as usize;
    let from = from / PAGE_BYTES * PAGE_BYTES;
    let records_end = header.records_end() as usize;
    let end = bytes.len().next_multiple_of(PAGE_BYTES).min(records_end);
    // First erase the discarded records, in the record area and in the tail pages, so that they
    // cannot reappear after the repaired ones.
    file.write_at(end as u64, &vec![0; records_end - end])?;
    for offset in (header.records_end()..header.bytes).step_by(PAGE_BYTES) {
        let mut page = [0; PAGE_BYTES];
        file.read_at(offset, &mut page)?;
        if Record::decode(&page, header.epoch).is_some_and(|(tail_page, _)| tail_page.index >= end as u64) {
            file.write_at(offset, &[0; PAGE_BYTES])?;
        }
    }
    file.sync_data()?;
    // The other tail pages are erased last, because they hold the durable prefix of the first page
    // written here.
    let mut records = bytes[from..].to_vec();
    records.resize(end - from, 0);
    let (direct_file, mut buffer) = (segment::open_direct(disk, &segment.path), PageBuffer::default());
    let mut is_on_disk = |offset: u64, page: &[u8]| {
        let buffer = buffer.fill_from(&[&[0; PAGE_BYTES]]);
        direct_file.as_ref().is_some_and(|file| file.read_at(offset, buffer).is_ok_and(|read| buffer[..read] == *page))
    };
    for (page, offset) in records.chunks(PAGE_BYTES).zip((from as u64..).step_by(PAGE_BYTES)) {
        if !is_on_disk(offset, page) {
            file.write_at(offset, page)?;
        }
    }
    file.sync_data()?;
    if header.has_tail_pages() {
        file.write_at(header.records_end(), &[0; TAIL_PAGES * PAGE_BYTES])?;
        file.sync_data()?;
        let end = Position::new(segment.number(), bytes.len() as u32);
        file.write_at(header.records_end(), &header.encode_tail_page(bytes.len(), &[], end))?;
    }
    Ok(())
}

/// Keeps the segment after the active one as the preallocated segment if it is empty. Deletes the
/// other trailing segments, whose records were never acknowledged, and the `unusable` files.
fn clean_up_segments(
    disk: &dyn Disk,
    tail: &mut ResumeState,
    trailing: TrailingSegments,
    unusable: Vec<PathBuf>,
) -> Result<(), Error> {
    let next = tail.end.segment().checked_add(1);
    let dir = tail.inventory.dir.clone();
    for (segment, has_records) in trailing {
        let key = tail.inventory.cipher.as_ref().map_or(0, Cipher::current_id);
        if !has_records && Some(segment.number()) == next && segment.append_limit(key) > 0 {
            tail.inventory.ready = Arc::into_inner(segment);
            continue;
        }
        if has_records {
            tracing::warn!(
                file = %segment.path.display(),
                "discarding the torn tail of the WAL: removing an unacknowledged segment"
            );
        }
        disk.remove(&segment.path).map_err(io_error("remove", &segment.path))?;
    }
    for path in unusable {
        tracing::warn!(file = %path.display(), "removing a WAL segment that holds no live entries");
        disk.remove(&path).map_err(io_error("remove", &path))?;
    }
    disk.sync_dir(&dir).map_err(io_error("sync", &dir))
}
