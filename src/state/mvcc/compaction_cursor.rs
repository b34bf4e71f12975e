//! How far physical compaction has come. `compaction` moves it on; the store keeps it for whoever writes.

/// One walk over the whole index, in slices.
#[derive(Debug, Default)]
pub struct CompactionCursor {
    /// The last pass that came to its end compacted at this main revision.
    pub completed_revision: i64,
    /// The index has forgotten creations and removals up to this main revision.
    pub pruned_revision: i64,
    /// The pass under way.
    pub current: Option<CompactionPass>,
}

/// A pass that has not come to its end.
#[derive(Debug)]
pub struct CompactionPass {
    /// Compacts at this main revision.
    pub revision: i64,
    /// Goes on from this key.
    pub next_key: Option<Vec<u8>>,
}
