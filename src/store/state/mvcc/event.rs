//! Change events, in the form shared by the history and watchers.

use std::sync::Arc;

use super::bulk_deletes::BulkDeletes;
pub use kelson_base::proto::Revision;
use kelson_base::proto::{Record, Version};

/// The type of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    /// The key was written.
    Put,
    /// The key was removed; the record is a tombstone (key and mod_revision only).
    Delete,
}

impl ChangeKind {
    /// Returns the type of the change that wrote a version.
    pub fn new(is_tombstone: bool) -> Self {
        if is_tombstone { Self::Delete } else { Self::Put }
    }
}

/// The record that a change replaced. It pins no data file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Previous {
    /// The record was on the heap anyway, so watchers need no lookup.
    Loaded(Record),
    /// The store has the record of this version, until a compaction drops it.
    Unloaded(Version),
}

impl Previous {
    /// Returns the encoded size of the record.
    pub(crate) fn size(&self) -> usize {
        match self {
            Self::Loaded(record) => record.size(),
            Self::Unloaded(version) => version.size as usize,
        }
    }

    /// Returns the revision that wrote the record.
    pub(crate) fn mod_revision(&self) -> i64 {
        match self {
            Self::Loaded(record) => record.mod_revision(),
            Self::Unloaded(version) => version.main,
        }
    }
}

/// A change to one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// Put or delete.
    pub kind: ChangeKind,
    /// The record after the change.
    pub record: Record,
    /// The record before the change, or `None` if the key did not exist.
    pub previous: Option<Previous>,
}

impl Change {
    /// The memory of a change, without the bytes of its records.
    pub(crate) const OVERHEAD_BYTES: usize = size_of::<Self>() + 24;
}

/// All changes of one main revision. A batch is never split, and only a
/// [placeholder](EventBatch::placeholder) is empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventBatch {
    /// The main revision.
    pub revision: i64,
    /// The changes that are not in `bulk`, in sub-revision order.
    pub changes: Vec<Change>,
    /// The deletions that were too many to list. Never empty.
    pub bulk: Option<Box<BulkDeletes>>,
}

impl EventBatch {
    /// Creates a batch that lists all its changes.
    pub fn new(revision: i64, changes: Vec<Change>) -> Self {
        Self { revision, changes, bulk: None }
    }

    /// Creates a batch that stands for a revision which must be read in parts.
    pub(crate) fn placeholder(revision: i64) -> Self {
        Self::new(revision, Vec::new())
    }

    /// Returns true for a [placeholder](EventBatch::placeholder).
    pub(crate) fn is_placeholder(&self) -> bool {
        self.change_count() == 0
    }

    /// Returns the number of changes.
    #[inline]
    pub(crate) fn change_count(&self) -> u32 {
        self.changes.len() as u32 + self.bulk.as_ref().map_or(0, |bulk| bulk.count())
    }

    /// Returns the record of the change at sub-revision `sub`, which must exist.
    #[inline]
    pub(crate) fn record(&self, sub: u32) -> Record {
        match &self.bulk {
            None => self.changes[sub as usize].record.clone(),
            Some(_) => self.records_from(sub).next().expect("the batch has the sub-revision").2,
        }
    }

    /// Yields each change's revision, tombstone flag and record.
    pub(crate) fn records(&self) -> impl Iterator<Item = (Revision, bool, Record)> {
        self.records_from(0)
    }

    /// Like [`EventBatch::records`], from sub-revision `first` on.
    pub(crate) fn records_from(&self, first: u32) -> impl Iterator<Item = (Revision, bool, Record)> {
        let listed_before = first - self.bulk.as_ref().map_or(0, |bulk| bulk.count_before(first));
        let mut listed = self.changes.iter().skip(listed_before as usize);
        let mut deleted = self.bulk.iter().flat_map(move |bulk| bulk.iter_from(first)).peekable();
        (first..self.change_count()).map(move |sub| {
            let revision = Revision { main: self.revision, sub: sub.into() };
            if let Some((_, key)) = deleted.next_if(|(next, _)| *next == sub) {
                return (revision, true, Record::tombstone(&key, self.revision));
            }
            let change = listed.next().expect("every other change is listed");
            (revision, change.kind == ChangeKind::Delete, change.record.clone())
        })
    }
}

/// A reference-counted event batch.
pub type SharedBatch = Arc<EventBatch>;
