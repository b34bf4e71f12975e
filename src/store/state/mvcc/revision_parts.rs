//! Reads one revision a few changes at a time, for the watchers of a revision that is too large to
//! hold in memory. Called by `watch`.

use std::io;
use std::ops::{ControlFlow, Range};

use kelson_base::proto::{Record, RecordRef, Revision, Version};
use kelson_base::tunable::Tunable;

use super::key_index::KeyRange;
use super::view::View;
use crate::state::{Change, ChangeKind, Previous};

/// The size of a part that comes from the heap. A part from a data file is one block.
const PART_BYTES: Tunable<usize> = Tunable::small_in_simulation(4 << 10, 16);
/// The index entries that are worth a scan however few changes the revision has.
const SCANNED_ENTRIES_MIN: Tunable<u32> = Tunable::small_in_simulation(2048, 4);

impl View {
    /// Returns sub-revisions that include all changes of revision `main` to a key range. They come
    /// from the index, unless the range has so many keys that reading the whole revision is cheaper.
    pub(crate) fn sub_revisions_in(&self, main: i64, key: &[u8], range_end: &[u8]) -> Range<u32> {
        let revisions = Revision { main, sub: 0 }..Revision { main, sub: i64::MAX };
        let mut entries_left = self.records.estimate_change_count(main).max(SCANNED_ENTRIES_MIN.get());
        let mut first = u32::MAX;
        let mut end = 0;
        let flow = self.index.scan_changed(KeyRange::new(key, range_end), main, |entry| {
            entry.revisions_in(revisions.clone()).for_each(|revision| {
                first = first.min(revision.sub as u32);
                end = end.max(revision.sub as u32 + 1);
            });
            entries_left -= 1;
            if entries_left == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        if flow.is_break() { 0..u32::MAX } else { first.min(end)..end }
    }

    /// Returns the first changes of revision `main` in `subs`, each with its sub-revision. The result
    /// is empty only if there are none. With `needs_previous`, a change that replaced a record has the
    /// one from before the revision, as in etcd's `prev_kv`. Blocks.
    ///
    /// # Errors
    /// Fails if a file is unreadable.
    pub(crate) fn read_part(
        &self,
        main: i64,
        subs: Range<u32>,
        needs_previous: bool,
    ) -> io::Result<Vec<(u32, Change)>> {
        let first = Revision { main, sub: subs.start.into() };
        let end = Revision { main, sub: subs.end.into() };
        let mut part = Vec::new();
        let mut push = |revision: Revision, is_tombstone, record: Record| {
            let previous = needs_previous.then(|| self.version_before_batch(record.key(), revision)).flatten();
            let previous = previous.map(Previous::Unloaded);
            part.push((revision.sub as u32, Change { kind: ChangeKind::new(is_tombstone), record, previous }));
        };
        if let Some(batch) = self.records.batch(main) {
            let mut bytes = 0;
            for (revision, is_tombstone, record) in batch.records_from(subs.start) {
                if revision >= end || bytes >= PART_BYTES.get() {
                    break;
                }
                bytes += record.size();
                push(revision, is_tombstone, record);
            }
        } else if let Some(file) = self.records.file_from(first) {
            for (version, record) in file.read_from(first)?.into_iter().filter(|(version, _)| version.revision() < end)
            {
                push(version.revision(), version.is_tombstone, record);
            }
        }
        Ok(part)
    }

    fn version_before_batch(&self, key: &[u8], revision: Revision) -> Option<Version> {
        let entry = self.index.get(key)?;
        let replaced = entry.live_before(revision)?;
        if replaced.main < revision.main { Some(replaced) } else { entry.live_at(revision.main - 1) }
    }

    /// Finds the record of a superseded version of `key`. Returns `None` if a compaction has dropped it.
    pub(crate) fn locate_version(&self, key: &[u8], version: Version) -> Option<RecordRef> {
        let next = Revision { main: version.main, sub: i64::from(version.sub) + 1 };
        (self.index.get(key)?.version_before(next)? == version).then(|| self.records.locate_previous(version))
    }
}
