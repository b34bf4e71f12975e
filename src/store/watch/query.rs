//! An unsynced watcher's query for history, and its result. `slice` executes it.

use super::range_index::KeyRange;
use crate::state::SharedBatch;

/// The history that a watcher needs next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Query {
    pub range: KeyRange,
    /// The first revision.
    pub from: i64,
    pub prev_kv: bool,
    /// The compacted revision before the read.
    pub compacted: i64,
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
}
