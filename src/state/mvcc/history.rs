//! Reads the event history since the compacted revision, for unsynced watchers. Recent batches are
//! on the heap. Older ones are rebuilt from the data files and the index.

use std::io;
use std::sync::Arc;

use super::records::batch_bytes;
use super::view::View;
use crate::proto::{Record, Revision, Version};
use crate::state::{Change, ChangeKind, EventBatch, SharedBatch};

/// Bounds one read of the history. A read returns at least one batch if any is in range.
#[derive(Clone, Copy, Debug)]
pub struct ReadLimits {
    /// The highest revision to return.
    pub up_to: i64,
    /// The most batches to return.
    pub revisions_max: usize,
    /// A soft limit on the total record size.
    pub bytes_max: usize,
}

impl ReadLimits {
    fn are_reached(&self, revisions: usize, bytes: usize) -> bool {
        revisions > 0 && (revisions >= self.revisions_max || bytes >= self.bytes_max)
    }
}

/// Returns the batches newer than `after`, oldest first. Those from files have previous records only
/// if `needs_previous` is set. Blocks unless the first batch is on the heap.
///
/// # Errors
/// Fails if a file is unreadable.
pub fn read(view: &View, after: i64, limits: ReadLimits, needs_previous: bool) -> io::Result<Vec<SharedBatch>> {
    let (up_to, first_on_heap) = (limits.up_to.min(view.revision), view.records.first_heap_revision());
    let mut batches =
        read_files(view, after, ReadLimits { up_to: up_to.min(first_on_heap - 1), ..limits }, needs_previous)?;
    let mut bytes = batches.iter().map(|batch| batch_bytes(batch)).sum();
    for batch in (first_on_heap.max(after.saturating_add(1))..=up_to).map_while(|main| view.records.batch(main)) {
        if limits.are_reached(batches.len(), bytes) {
            break;
        }
        bytes += batch_bytes(batch);
        batches.push(batch.clone());
    }
    Ok(batches)
}

fn read_files(view: &View, after: i64, limits: ReadLimits, needs_previous: bool) -> io::Result<Vec<SharedBatch>> {
    let (mut batches, mut bytes) = (Vec::<EventBatch>::new(), 0);
    let mut next = Revision { main: after.saturating_add(1), sub: 0 };
    'files: while let Some(file) = view.records.file_from(next).filter(|_| next.main <= limits.up_to) {
        for (version, record) in file.read_from(next)? {
            let starts_batch = batches.last().is_none_or(|last| last.revision < version.main);
            if version.main > limits.up_to || starts_batch && limits.are_reached(batches.len(), bytes) {
                break 'files;
            }
            next = Revision { main: version.main, sub: i64::from(version.sub) + 1 };
            bytes += record.size();
            let previous = needs_previous.then(|| view.index.get(record.key())?.version_before(version.revision()));
            append(&mut batches, view, version, record, previous.flatten());
        }
    }
    Ok(batches.into_iter().map(Arc::new).collect())
}

impl View {
    /// Returns the batches with revisions in `(after, up_to]`, reduced to the changes of the
    /// distinct `keys`. Returns `None` if `after` is below the compacted revision.
    pub fn history_of_keys(&self, keys: &[&[u8]], after: i64, up_to: i64) -> Option<Vec<SharedBatch>> {
        (after >= self.compact_revision).then(|| read_keys(self, keys, after, up_to))
    }
}

/// Rebuilds the changes of the distinct `keys` with revisions in `(after, up_to]`, oldest first.
/// `after` must not be below the compacted revision. Blocks as [`read`] does.
fn read_keys(view: &View, keys: &[&[u8]], after: i64, up_to: i64) -> Vec<SharedBatch> {
    let revisions = Revision { main: after + 1, sub: 0 }..Revision { main: up_to.saturating_add(1), sub: 0 };
    let (mut changes, mut versions, mut batches) = (Vec::new(), Vec::new(), Vec::new());
    for entry in keys.iter().filter_map(|key| view.index.get(key)) {
        entry.for_each_version_in(&revisions, |version| versions.push(version));
        let mut before = entry.version_before(revisions.start);
        changes.extend(versions.drain(..).rev().map(|version| (version, before.replace(version))));
    }
    changes.sort_unstable_by_key(|(version, _)| version.revision());
    for (version, previous) in changes {
        append(&mut batches, view, version, view.records.get(version).must_load(), previous);
    }
    batches.into_iter().map(Arc::new).collect()
}

fn append(batches: &mut Vec<EventBatch>, view: &View, version: Version, record: Record, previous: Option<Version>) {
    let kind = if version.is_tombstone { ChangeKind::Delete } else { ChangeKind::Put };
    let change =
        Change { kind, record, previous: previous.and_then(Version::live).map(|previous| view.records.get(previous)) };
    match batches.last_mut() {
        Some(batch) if batch.revision == version.main => batch.changes.push(change),
        _ => batches.push(EventBatch { revision: version.main, changes: vec![change] }),
    }
}
