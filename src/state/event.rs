//! Change events, in the form shared by the history and watchers.

use std::sync::Arc;

use crate::proto::Record;
pub use crate::proto::Revision;

/// The type of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    /// The key was written.
    Put,
    /// The key was removed; the record is a tombstone (key and mod_revision only).
    Delete,
}

/// A change to one key. Its sub-revision is its index in [`EventBatch::changes`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// Put or delete.
    pub kind: ChangeKind,
    /// The record after the change.
    pub record: Record,
    /// The record before the change, or `None` if the key did not exist.
    pub previous: Option<Record>,
}

/// All changes of one main revision. A batch is never split and never empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventBatch {
    /// The main revision.
    pub revision: i64,
    /// The changes in sub-revision order.
    pub changes: Vec<Change>,
}

impl EventBatch {
    /// Yields each change's revision, tombstone flag and record.
    pub fn records(&self) -> impl Iterator<Item = (Revision, bool, &Record)> {
        let revision_of = |sub| Revision { main: self.revision, sub };
        self.changes
            .iter()
            .zip(0..)
            .map(move |(change, sub)| (revision_of(sub), change.kind == ChangeKind::Delete, &change.record))
    }
}

/// A reference-counted event batch.
pub type SharedBatch = Arc<EventBatch>;
