//! Reads the event history since the compacted revision, for unsynced watchers. Recent batches are
//! on the heap. Older ones are rebuilt from the data files and the index.

use std::io;
use std::sync::Arc;

use kelson_base::proto::{Record, Revision, Version};

use super::change_list::ListLimits;
use super::records::batch_bytes;
use super::view::View;
use crate::state::{Change, ChangeKind, EventBatch, SharedBatch};

/// Bounds one read of the history. A read returns at least one batch if any is in range.
#[derive(Clone, Copy, Debug)]
pub struct ReadLimits {
    /// The highest revision to return.
    pub(crate) up_to: i64,
    /// The most batches to return.
    pub(crate) revisions_max: usize,
    /// A soft limit on the total record size.
    pub bytes_max: usize,
    /// The most memory for one batch. A larger revision is returned alone, as a
    /// [placeholder](EventBatch::placeholder).
    pub(crate) batch_bytes_max: usize,
}

impl ReadLimits {
    fn are_reached(&self, revisions: usize, bytes: usize) -> bool {
        revisions > 0 && (revisions >= self.revisions_max || bytes >= self.bytes_max)
    }
}

/// Returns the batches newer than `after`, oldest first. They list all their changes. Those that
/// must be rebuilt have previous records only if `needs_previous` is set. Blocks unless the first
/// batch is on the heap.
///
/// # Errors
/// Fails if a file is unreadable.
pub fn read(view: &View, after: i64, limits: ReadLimits, needs_previous: bool) -> io::Result<Vec<SharedBatch>> {
    let up_to = limits.up_to.min(view.revision);
    let first_on_heap = view.records.first_heap_revision();
    let mut reader = HistoryReader { view, limits, needs_previous, batches: Vec::new(), bytes: 0 };
    if reader.read_files(after, up_to.min(first_on_heap - 1))? {
        reader.read_heap(first_on_heap.max(after.saturating_add(1)), up_to);
    }
    Ok(reader.batches)
}

struct HistoryReader<'a> {
    view: &'a View,
    limits: ReadLimits,
    needs_previous: bool,
    batches: Vec<SharedBatch>,
    /// The total size of the records read so far.
    bytes: usize,
}

impl HistoryReader<'_> {
    /// Returns false if a limit has ended the read.
    fn read_files(&mut self, after: i64, up_to: i64) -> io::Result<bool> {
        let mut next = Revision { main: after.saturating_add(1), sub: 0 };
        let mut last_batch_bytes = 0;
        while let Some(file) = self.view.records.file_from(next).filter(|_| next.main <= up_to) {
            for (version, record) in file.read_cached_from(next)? {
                if version.main > up_to {
                    return Ok(true);
                }
                if self.batches.last().is_none_or(|last| last.revision < version.main) {
                    if self.limits.are_reached(self.batches.len(), self.bytes) {
                        return Ok(false);
                    }
                    last_batch_bytes = 0;
                }
                last_batch_bytes += Change::OVERHEAD_BYTES + record.size();
                if last_batch_bytes > self.limits.batch_bytes_max {
                    self.end_at_large_revision(version.main);
                    return Ok(false);
                }
                next = Revision { main: version.main, sub: i64::from(version.sub) + 1 };
                self.rebuild(version.revision(), version.is_tombstone, record);
            }
        }
        Ok(true)
    }

    fn read_heap(&mut self, from: i64, up_to: i64) {
        for batch in self.view.records.batches(from, up_to) {
            if self.limits.are_reached(self.batches.len(), self.bytes) {
                return;
            }
            let bytes = batch_bytes(batch) + batch.bulk.as_ref().map_or(0, |bulk| bulk.key_bytes() as usize);
            if bytes + batch.change_count() as usize * Change::OVERHEAD_BYTES > self.limits.batch_bytes_max {
                return self.end_at_large_revision(batch.revision);
            }
            if batch.bulk.is_some() {
                batch
                    .records()
                    .for_each(|(revision, is_tombstone, record)| self.rebuild(revision, is_tombstone, record));
            } else {
                self.bytes += bytes;
                self.batches.push(batch.clone());
            }
        }
    }

    fn read_versions(&mut self, versions: &[Version]) {
        for revision in versions.chunk_by(|a, b| a.main == b.main) {
            if self.limits.are_reached(self.batches.len(), self.bytes) {
                return;
            }
            let bytes: usize = revision.iter().map(|version| Change::OVERHEAD_BYTES + version.size as usize).sum();
            if bytes > self.limits.batch_bytes_max {
                return self.end_at_large_revision(revision[0].main);
            }
            for version in revision {
                self.rebuild(version.revision(), version.is_tombstone, self.view.locate(*version).must_load());
            }
        }
    }

    fn rebuild(&mut self, revision: Revision, is_tombstone: bool, record: Record) {
        let previous =
            self.needs_previous.then(|| self.view.index.get(record.key())?.version_before(revision)).flatten();
        // Large previous records end a response early, and the rest of the read would be wasted.
        self.bytes += record.size().max(previous.map_or(0, |previous| previous.size as usize));
        append(&mut self.batches, revision.main, change(self.view, is_tombstone, record, previous));
    }

    fn end_at_large_revision(&mut self, main: i64) {
        self.batches.pop_if(|last| last.revision == main);
        if self.batches.is_empty() {
            self.batches.push(Arc::new(EventBatch::placeholder(main)));
        }
    }
}

impl View {
    /// Like [`read`], but reads only `versions`, which come from a list of changes. Returns `None`
    /// unless they are newer than the compacted revision, because a compaction may have dropped them.
    pub(crate) fn read_changes(
        &self,
        versions: &[Version],
        limits: ReadLimits,
        needs_previous: bool,
    ) -> Option<Vec<SharedBatch>> {
        let is_readable = |version: &Version| (self.compact_revision + 1..=self.revision).contains(&version.main);
        if !versions.first().into_iter().chain(versions.last()).all(is_readable) {
            return None;
        }
        let mut reader = HistoryReader { view: self, limits, needs_previous, batches: Vec::new(), bytes: 0 };
        reader.read_versions(versions);
        Some(reader.batches)
    }

    /// Returns the changes of `key` with revisions in `(after, up_to]`. Returns `None` if `after` is
    /// below the compacted revision. Blocks.
    pub fn history_of_key(&self, key: &[u8], after: i64, up_to: i64) -> Option<Vec<SharedBatch>> {
        const MAX: usize = usize::MAX;
        if after < self.compact_revision {
            return None;
        }
        let list = self.list_changes(key, &[], after + 1..=up_to, ListLimits { changes_max: MAX, steps_max: MAX })?;
        let limits = ReadLimits { up_to, revisions_max: MAX, bytes_max: MAX, batch_bytes_max: MAX };
        self.read_changes(&list.versions, limits, true)
    }
}

fn change(view: &View, is_tombstone: bool, record: Record, previous: Option<Version>) -> Change {
    let previous = previous.and_then(Version::live).map(|previous| view.records.previous(previous));
    Change { kind: ChangeKind::new(is_tombstone), record, previous }
}

fn append(batches: &mut Vec<SharedBatch>, main: i64, change: Change) {
    match batches.last_mut() {
        Some(batch) if batch.revision == main => Arc::make_mut(batch).changes.push(change),
        _ => batches.push(Arc::new(EventBatch::new(main, vec![change]))),
    }
}
