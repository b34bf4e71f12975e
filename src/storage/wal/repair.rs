//! Prepares a [scanned](super::recover) WAL for writing: cuts a torn tail, makes the tail durable
//! and removes unneeded files. Called once a start is known to go ahead.
//!
//! The power may fail again, so nothing that may have been acknowledged is overwritten. A segment
//! whose end needs repair is written to a new file, which then takes the name of the old one.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use super::preallocate::Stock;
use super::recover::{Ending, Patch, Pending, Rest, Tail, damaged};
use super::segment::{self, FIRST_OFFSET, Maker, Segment};
use super::{Error, at, segment_index};
use crate::base::mutants::{Mutant, planted};
use crate::storage::encryption::Cipher;
use crate::storage::fs::{Disk, PAGE_BYTES, PageBuffer};
use crate::storage::wal::format::{Kind, Position, RECORD_HEADER_BYTES, Record, STUBS, Stub};

/// Does what the scan left pending, durably. The tail's segment may be a new file afterwards.
pub(super) fn repair(
    disk: &dyn Disk,
    segments: &BTreeMap<u32, Arc<Segment>>,
    patches: &[Patch],
    pending: Pending,
) -> Result<Tail, Error> {
    let Pending { mut tail, ending, mut rest, leftovers, unusable, stale_outlines, drafts } = pending;
    for path in &leftovers {
        disk.remove(path).map_err(at("remove", path))?;
    }
    for Patch { at: place, page } in patches.iter().filter(|patch| patch.at.segment() < tail.segment.number()) {
        let Segment { file, path, .. } = &*segments[&place.segment()];
        file.write_at(place.offset().into(), page).and_then(|()| file.sync_data()).map_err(at("write", path))?;
    }
    for path in &stale_outlines {
        segment_index::remove(disk, path).map_err(at("remove the outline of", path))?;
    }
    if !stale_outlines.is_empty() {
        // An outline proves that the next segment exists, and that one may be removed below.
        disk.sync_dir(&tail.stock.dir).map_err(at("sync", &tail.stock.dir))?;
    }
    settle_tail(disk, &mut tail, ending, &mut rest)?;
    settle_rest(disk, &mut tail, rest, unusable)?;
    for (draft, end) in drafts {
        draft.leave(disk, &segments[&end.segment()], end);
    }
    Ok(tail)
}

/// Writes the tail's pages that only stubs held to their place. A page that is readable there is
/// written too if its stub holds all that matters of it: an earlier start may have written it and
/// then failed to sync it.
fn write_missing(segment: &Segment, bytes: &[u8], stubs: &[Stub], content_end: Position) -> io::Result<()> {
    let has_all = |stub: &Stub| content_end <= Position::new(segment.number(), stub.end as u32);
    for stub in stubs.iter().filter(|stub| stub.is_missing || has_all(stub)) {
        segment.file.write_at(stub.offset as u64, &bytes[stub.offset..stub.offset + PAGE_BYTES])?;
        segment.file.sync_data()?;
    }
    Ok(())
}

/// Makes the tail durable at its place, so that the log goes on behind it with a new page.
///
/// What no record states as durable is written again, and not only synced: if the last process ended because an fsync
/// failed, its pages are readable but count as clean, and a sync alone would promise what the disk does not have.
fn settle_tail(disk: &dyn Disk, tail: &mut Tail, ending: Ending, rest: &mut Rest) -> Result<(), Error> {
    let Ending { mut bytes, mut stubs, is_torn } = ending;
    let segment = tail.segment.clone();
    let end = tail.end.offset() as usize;
    if is_torn {
        if planted(Mutant::TornTailFatal) {
            return Err(damaged(&segment.path, end as u64, "no valid record stands there".to_owned()));
        }
        tracing::warn!(file = %segment.path.display(), offset = end, "torn tail of the log cut");
    }
    bytes.truncate(end);
    if segment.header.has_stubs() && !end.is_multiple_of(PAGE_BYTES) {
        let rest = vec![0; PAGE_BYTES - end % PAGE_BYTES - RECORD_HEADER_BYTES];
        let mut filling = Vec::new();
        Record::plain(Kind::Durable, &rest).encode(segment.header.epoch, tail.stated.min(tail.end), &mut filling);
        bytes.push(&filling);
    }
    if is_torn || tail.stated < tail.content_end {
        let dir = segment.path.parent().expect("a file lies in a directory");
        let maker = Maker { disk, dir, header: segment.header, key: segment.key.clone() };
        let mut rewritten = maker.rewrite(&bytes);
        let is_full = rewritten.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::StorageFull);
        if is_full && make_room(disk, &mut tail.stock, rest)? {
            rewritten = maker.rewrite(&bytes);
        }
        match rewritten {
            Ok(rewritten) => tail.segment = Arc::new(rewritten),
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                tracing::warn!(%error, file = %segment.path.display(), "no room to write the log's tail anew: it is written over");
                write_over(disk, &segment, &bytes, tail.stated).map_err(at("write", &segment.path))?;
            }
            Err(error) => return Err(at("write anew", &segment.path)(error)),
        }
    } else {
        // These pages are not good at their place, and the stubs stay until the log has gone on.
        stubs.retain(|stub| stub.offset / PAGE_BYTES < end / PAGE_BYTES);
        if bytes.len() > end {
            let offset = end / PAGE_BYTES * PAGE_BYTES;
            stubs.push(Stub { offset, end, durable: tail.stated, is_missing: true });
        }
        write_missing(&segment, &bytes, &stubs, tail.content_end).map_err(at("write", &segment.path))?;
        segment.file.sync_data().map_err(at("sync", &segment.path))?;
    }
    tail.end = Position::new(segment.number(), bytes.len() as u32);
    tail.stated = tail.stated.max(tail.content_end);
    Ok(())
}

/// Removes what is only kept to be used later, and what nobody was promised; whether there was anything.
fn make_room(disk: &dyn Disk, stock: &mut Stock, rest: &mut Rest) -> Result<bool, Error> {
    // Closed, too, or they would keep their room.
    let behind = rest.drain(..).map(|(segment, _)| segment.path.clone());
    let paths: Vec<PathBuf> = behind.chain(stock.spares.drain(..)).collect();
    for path in &paths {
        disk.remove(path).map_err(at("remove", path))?;
    }
    disk.sync_dir(&stock.dir).map_err(at("sync", &stock.dir))?;
    Ok(!paths.is_empty())
}

/// Writes what the disk does not have behind `stated` where it belongs, with nothing behind it. Of a page that is written the power may
/// leave garbage, so that those are left alone that are there as they should be: the rest holds nothing acknowledged that no stub has.
/// Where nobody can look past the cache, all are written.
fn write_over(disk: &dyn Disk, segment: &Segment, bytes: &[u8], stated: Position) -> io::Result<()> {
    let (file, header) = (&segment.file, segment.header);
    let from = if stated.segment() == segment.number() { stated.offset() } else { FIRST_OFFSET } as usize;
    let from = from / PAGE_BYTES * PAGE_BYTES;
    let records_end = header.records_end() as usize;
    let end = bytes.len().next_multiple_of(PAGE_BYTES).min(records_end);
    // First what is cut, which must not follow on these records, in its place or from a stub.
    file.write_at(end as u64, &vec![0; records_end - end])?;
    for at in (header.records_end()..header.bytes).step_by(PAGE_BYTES) {
        let mut page = [0; PAGE_BYTES];
        file.read_at(at, &mut page)?;
        if Record::decode(&page, header.epoch).is_some_and(|(stub, _)| stub.index >= end as u64) {
            file.write_at(at, &[0; PAGE_BYTES])?;
        }
    }
    file.sync_data()?;
    // The other stubs last: they have what is stated of the first of these pages.
    let mut records = bytes[from..].to_vec();
    records.resize(end - from, 0);
    let (past_cache, mut found) = (segment::open_pages(disk, &segment.path), PageBuffer::default());
    let mut is_there = |at: u64, page: &[u8]| {
        let found = found.of(&[&[0; PAGE_BYTES]]);
        past_cache.as_ref().is_some_and(|file| file.read_at(at, found).is_ok_and(|read| found[..read] == *page))
    };
    for (page, at) in records.chunks(PAGE_BYTES).zip((from as u64..).step_by(PAGE_BYTES)) {
        if !is_there(at, page) {
            file.write_at(at, page)?;
        }
    }
    file.sync_data()?;
    if header.has_stubs() {
        file.write_at(header.records_end(), &[0; STUBS * PAGE_BYTES])?;
        file.sync_data()?;
        let end = Position::new(segment.number(), bytes.len() as u32);
        file.write_at(header.records_end(), &header.stub(bytes.len(), &[], end))?;
    }
    Ok(())
}

/// Takes the segment behind the tail for the next one if it was never used; removes others, whose records were never
/// acknowledged, and those that cannot be used. Of each in `rest` it is known whether it has a record.
fn settle_rest(disk: &dyn Disk, found: &mut Tail, rest: Rest, unusable: Vec<PathBuf>) -> Result<(), Error> {
    let next = found.end.segment().checked_add(1);
    let dir = found.stock.dir.clone();
    for (segment, used) in rest {
        let key = found.stock.cipher.as_ref().map_or(0, Cipher::current_id);
        if !used && Some(segment.number()) == next && segment.room_end(key) > 0 {
            found.stock.ready = Arc::into_inner(segment);
            continue;
        }
        if used {
            tracing::warn!(file = %segment.path.display(), "torn tail of the log cut: segment not used");
        }
        disk.remove(&segment.path).map_err(at("remove", &segment.path))?;
    }
    for path in unusable {
        tracing::warn!(file = %path.display(), "log segment removed, its entries are purged or never were");
        disk.remove(&path).map_err(at("remove", &path))?;
    }
    disk.sync_dir(&dir).map_err(at("sync", &dir))
}
