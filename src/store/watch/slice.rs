//! Reads the next slice of history for an unsynced watcher. Called by `unsynced`.
//!
//! The key index gives a [`ChangeList`] of the watcher's range, which lasts for several slices, and
//! only those records are read. If the range has many keys and many changes, one search per list
//! would take quadratic time. After a list, the watcher therefore scans the history until it has
//! wasted as much on other ranges' changes as the search has cost. Its total cost is then at most
//! about twice that of the better way.

use std::sync::Arc;

use kelson_base::proto::Version;

use super::hub::Hub;
use super::query::{Query, RangeChanges, Slice};
use super::{CompactedAt, SLICE_REVISIONS_MAX};
use crate::state::{EventBatch, ListLimits, ReadLimits, SharedBatch};

/// Cost of reading a change, in the units of a stream's work budget.
const READ_COST: usize = 20;
/// The steps of a search on the stream's own thread, which take about 50 µs.
const INLINE_STEPS_MAX: usize = 2048;
/// Cost of such a search. Most take far fewer steps.
const SEARCH_COST: usize = 500;
/// Scanning a change costs as much as this many steps of a search, and one more for each
/// [`SCANNED_BYTES_PER_STEP`].
const STEPS_PER_SCANNED_CHANGE: usize = 8;
const SCANNED_BYTES_PER_STEP: usize = 64;

/// Reads one slice.
pub(super) struct Reader<'a> {
    pub hub: &'a Hub,
    /// The list of an earlier read. It is replaced unless it serves this one too.
    pub changes: &'a mut Option<RangeChanges>,
    /// False on a stream's own thread.
    pub may_block: bool,
    /// The work is added to this.
    pub cost: &'a mut usize,
}

/// The reason why a read has no result.
#[derive(Debug)]
pub(super) enum Failure {
    /// The query's first revision has been compacted.
    Compacted(CompactedAt),
    /// The read needs the data files or a long search.
    WouldBlock,
}

impl Reader<'_> {
    /// Reads the first events of `query`.
    pub(crate) fn read(&mut self, query: Query) -> Result<Slice, Failure> {
        let published_revision = self.hub.published();
        let from = query.from;
        let empty = Slice { query, to: from - 1, published_revision, batches: Vec::new(), scan_steps: 0 };
        if from > published_revision {
            return Ok(empty);
        }
        let listed = self.changes.as_ref().filter(|changes| changes.cover(&empty.query.range, from));
        if from < empty.query.compacted || (listed.is_none() && empty.query.scan_steps > 0) {
            return self.scan(empty, published_revision);
        }
        if !self.may_block && self.hub.history.is_unloaded() {
            return Err(Failure::WouldBlock);
        }
        let list = match listed {
            Some(changes) => changes.list.clone(),
            None => self.changes.insert(self.search(&empty)?).list.clone(),
        };
        *self.cost += SEARCH_COST;
        let empty = Slice { scan_steps: list.repeated_steps.try_into().unwrap_or(u32::MAX), ..empty };
        let unread = &list.versions[list.versions.partition_point(|version| version.main < from)..];
        let Some((first, last)) = unread.first().zip(unread.last()) else {
            let placeholder = list.is_too_large.then(|| Arc::new(EventBatch::placeholder(list.to)));
            return Ok(Slice { to: list.to, batches: placeholder.into_iter().collect(), ..empty });
        };
        self.check_blocking(first.main)?;
        let Some(batches) = self.hub.history.read_changes(unread, self.limits(), empty.query.prev_kv) else {
            // Only a scan can tell what is left of the compacted revision.
            return self.scan(Slice { to: first.main - 1, ..empty }, published_revision);
        };
        self.charge(&batches);
        let to = batches.last().map(|batch| batch.revision).filter(|to| *to < last.main).unwrap_or(list.to);
        Ok(Slice { to, batches, ..empty })
    }

    fn search(&self, Slice { query, published_revision, .. }: &Slice) -> Result<RangeChanges, Failure> {
        // A list takes as much memory as a slice.
        let changes_max = (self.limits().bytes_max / size_of::<Version>()).max(1);
        let limits = ListLimits { changes_max, steps_max: if self.may_block { usize::MAX } else { INLINE_STEPS_MAX } };
        let list = self.hub.history.list_changes(&query.range, query.from..=*published_revision, limits);
        let list = list.map_err(Failure::Compacted)?.ok_or(Failure::WouldBlock)?;
        Ok(RangeChanges { range: query.range.clone(), list: Arc::new(list) })
    }

    /// Extends the `empty` slice by all changes of the next revisions, at most through `to`.
    fn scan(&mut self, empty: Slice, to: i64) -> Result<Slice, Failure> {
        let (history, bytes_max) = (&self.hub.history, self.limits().bytes_max);
        if empty.to + 1 >= empty.query.compacted {
            self.check_blocking(empty.to + 1)?;
        }
        let batches = match empty.query.prev_kv {
            true => history.history(empty.to, to, SLICE_REVISIONS_MAX, bytes_max),
            false => history.history_without_previous(empty.to, to, SLICE_REVISIONS_MAX, bytes_max),
        };
        let batches = batches.map_err(Failure::Compacted)?;
        self.charge(&batches);
        let changes = batches.iter().flat_map(|batch| &batch.changes);
        let others = changes.filter(|change| !empty.query.range.contains(change.record.key()));
        let wasted_steps = match batches.first().is_some_and(|batch| batch.is_placeholder()) {
            true => self.limits().batch_bytes_max / SCANNED_BYTES_PER_STEP,
            false => others.map(|other| STEPS_PER_SCANNED_CHANGE + other.record.size() / SCANNED_BYTES_PER_STEP).sum(),
        };
        let scan_steps = (empty.query.scan_steps as usize).saturating_sub(wasted_steps) as u32;
        Ok(Slice { to: batches.last().map_or(to, |last| last.revision), batches, scan_steps, ..empty })
    }

    fn check_blocking(&self, revision: i64) -> Result<(), Failure> {
        if self.may_block || self.hub.history.is_in_memory(revision - 1) { Ok(()) } else { Err(Failure::WouldBlock) }
    }

    fn limits(&self) -> ReadLimits {
        ReadLimits {
            up_to: i64::MAX,
            revisions_max: SLICE_REVISIONS_MAX,
            bytes_max: self.hub.limit_bytes(self.hub.options.slice_bytes_max),
            batch_bytes_max: self.hub.limit_bytes(self.hub.options.response_bytes_max),
        }
    }

    fn charge(&mut self, batches: &[SharedBatch]) {
        *self.cost += READ_COST * batches.iter().map(|batch| batch.changes.len()).sum::<usize>();
    }
}
