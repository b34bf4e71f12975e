//! How far physical compaction has come. `compaction` moves it on; the store keeps it for whoever writes.

/// One walk over the whole index, in slices.
#[derive(Debug, Default)]
pub struct Pass {
    /// The last pass that came to its end compacted at this main revision.
    pub reached: i64,
    /// The index has forgotten creations and removals up to this main revision.
    pub forgotten: i64,
    /// The pass under way.
    pub current: Option<Current>,
}

/// A pass that has not come to its end.
#[derive(Debug)]
pub struct Current {
    /// Compacts at this main revision.
    pub at: i64,
    /// Goes on from this key.
    pub from: Option<Vec<u8>>,
}
