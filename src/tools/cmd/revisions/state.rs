//! The states that `archive` and `replay` yield to `history`, `diff` and `undo`.

use kelson_base::proto::Record;
use kelson_server::backup::timestamp;
use kelson_store::state::{Store, View};

use super::{Keys, failure};
use crate::args::ExitError;

/// Identifies the cluster that wrote an archive.
#[derive(Clone)]
pub(super) enum Origin {
    Cluster(u64),
    /// A snapshot file has member IDs, but no cluster ID.
    Members(Vec<u64>),
}

/// An archive's keyspace at one revision.
#[derive(Clone)]
pub(super) struct State {
    pub revision: i64,
    pub origin: Origin,
    /// The end of the backup, if that is before the requested time.
    pub early_end_unix_millis: Option<u64>,
    pub view: View,
}

impl State {
    /// Returns the first records of `keys`, and true if there are more.
    pub(crate) fn page(
        &self,
        keys: &Keys,
        keys_max: usize,
        bytes_max: usize,
    ) -> Result<(Vec<Record>, bool), ExitError> {
        let page = self.view.page(&keys.at(self.revision), keys_max, bytes_max).map_err(failure)?;
        Ok((page.records, page.next.is_some()))
    }
}

/// Fails if a backup ends before the requested time, because it may lack writes from before that time.
pub(super) fn check_end(early_end_unix_millis: Option<u64>) -> Result<(), ExitError> {
    let Some(end) = early_end_unix_millis.map(timestamp::format) else { return Ok(()) };
    Err(failure(format!(
        "the backup ends before the requested time, and may lack writes: for its last state, pass {end}"
    )))
}

/// One step of a walk through an archive. Its changes were made by the time `unix_millis`.
#[derive(Clone, Copy)]
pub(super) enum Step<'a> {
    /// The first state, or the first after a gap, with the revisions that were requested of it.
    Loaded { view: &'a View, first: i64, last: i64, unix_millis: Option<u64> },
    /// The store after one more command.
    Replayed { store: &'a Store, unix_millis: u64 },
}

pub(super) type Visitor<'a> = &'a mut dyn FnMut(Step<'_>) -> Result<(), ExitError>;
