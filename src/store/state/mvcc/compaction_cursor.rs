//! The progress of physical compaction. The store keeps it under the writer lock, and
//! `store::compaction` advances it.

/// Tracks compaction across slices. A pass is one scan of the whole index.
#[derive(Debug, Default)]
pub(crate) struct CompactionCursor {
    /// The target main revision of the last completed pass.
    pub(crate) completed_revision: i64,
    /// The main revision up to which the key count log has been pruned.
    pub(crate) pruned_revision: i64,
    /// The pass in progress.
    pub current: Option<CompactionPass>,
}

/// An unfinished pass over the index.
#[derive(Debug)]
pub(crate) struct CompactionPass {
    /// The main revision being compacted to.
    pub revision: i64,
    /// The key at which the next slice resumes.
    pub next_key: Option<Vec<u8>>,
}
