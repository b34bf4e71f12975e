//! An unsynced watcher's query for history, and its result. `slice` executes it.

use std::sync::Arc;

use super::range_index::KeyRange;
use crate::state::{ChangeList, SharedBatch};

/// The history that a watcher needs next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Query {
    pub range: KeyRange,
    /// The first revision.
    pub from: i64,
    pub prev_kv: bool,
    /// The compacted revision before the read.
    pub compacted: i64,
    /// The work that scans may still waste before the key index is searched again; see `slice`.
    pub scan_steps: u32,
}

/// The result of a [`Query`], bounded in revisions and bytes.
#[derive(Debug)]
pub(super) struct Slice {
    pub query: Query,
    /// `batches` has every change in the query's range up to this revision, and possibly others.
    pub to: i64,
    /// The hub's published revision when the slice was read.
    pub(crate) published_revision: i64,
    pub batches: Vec<SharedBatch>,
    /// The value of [`Query::scan_steps`] for the next slice.
    pub scan_steps: u32,
}

/// The changes to one range, from which a stream reads several slices.
#[derive(Clone, Debug)]
pub(super) struct RangeChanges {
    pub range: KeyRange,
    pub list: Arc<ChangeList>,
}

impl RangeChanges {
    /// Returns true if these are the next changes for a watcher of `range` at `revision`.
    pub(crate) fn cover(&self, range: &KeyRange, revision: i64) -> bool {
        self.range == *range && (self.list.from..=self.list.to).contains(&revision)
    }
}
