//! Delivers applied changes to clients' watch streams. This is the counterpart of etcd's
//! `watchableStore`.
//!
//! A watcher is a cursor: the next revision to send to its client. Watchers of the same range share
//! a group, which buffers the batches that its streams have not yet taken. A watcher whose cursor
//! is within that buffer is *synced*. An *unsynced* watcher catches up by reading [`History`] in
//! bounded slices. There are no per-watcher queues, and a slow client never delays the writer.
//!
//! The Raft thread calls [`Hub::publish`] once per applied log entry, after the changes become
//! visible and before the proposers get their responses. `api::grpc` creates a [`WatchStream`] for
//! each gRPC stream. This module defines no permissions, does not depend on Raft and persists
//! nothing.
//!
//! An event takes this path:
//!
//! 1. `Hub::publish` finds the matching groups in the [`range_index`].
//! 2. `Group::push` buffers the batch and notifies each stream's inbox, with one wakeup per stream.
//! 3. `WatchStream::poll_next` sends the event when HTTP/2 flow control allows.

mod change_index;
mod group;
mod hub;
mod query;
pub mod range_index;
mod slice;
mod stream;
mod synced;
#[cfg(test)]
mod tests;
mod unclaimed;
mod unsynced;
mod watch_set;
mod watcher;

use std::sync::Arc;
use std::time::Duration;

use crate::base::memory_budget;
use crate::state::EventBatch;

pub use hub::{AccessPolicy, Hub, StreamOptions};
pub use stream::WatchStream;

/// The hub's interface to the store. Methods may be called from any thread, concurrently with the
/// writer, and must not block the writer for long.
pub trait History: Send + Sync {
    /// Returns the latest revision visible to reads. It is never below the hub's published
    /// revision.
    fn revision(&self) -> i64;

    /// Returns the compacted revision, or at most 0 if never compacted.
    fn compact_revision(&self) -> i64;

    /// Returns false if reading the history after revision `after` may block on the disk.
    fn is_in_memory(&self, _after: i64) -> bool {
        true
    }

    /// Returns the batches with revisions in `(after, up_to]`, oldest first. The result has at most
    /// `revisions_max` batches and about `bytes_max` bytes, but at least one batch if any is in
    /// range.
    ///
    /// # Errors
    /// Returns [`CompactedAt`] if `after + 1` is below the compacted revision.
    fn history(
        &self,
        after: i64,
        up_to: i64,
        revisions_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<Arc<EventBatch>>, CompactedAt>;

    /// Like [`History::history`], but may omit the previous records.
    ///
    /// # Errors
    /// See [`History::history`].
    fn history_without_previous(
        &self,
        after: i64,
        up_to: i64,
        revisions_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<Arc<EventBatch>>, CompactedAt> {
        self.history(after, up_to, revisions_max, bytes_max)
    }

    /// Returns the batches with revisions in `(after, up_to]`, reduced to the changes of the
    /// distinct `keys`. Returns `None` if the caller must use [`History::history`] instead.
    fn history_of_keys(&self, _keys: &[&[u8]], _after: i64, _up_to: i64) -> Option<Vec<Arc<EventBatch>>> {
        None
    }
}

/// The requested history has been compacted. Holds the compacted revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompactedAt(pub i64);

/// The hub's settings and limits.
#[derive(Clone, Debug)]
pub struct Options {
    /// The interval between a stream's progress notifications. Up to 10% jitter is added to spread
    /// the streams out.
    pub progress_interval: Duration,
    /// The size at which a response is split for watchers that enabled `fragment`. etcd uses
    /// `--max-request-bytes` plus 512 KiB.
    pub fragment_bytes: usize,
    /// The most watchers per stream. Further create requests are rejected.
    pub watchers_per_stream_max: usize,
    /// The total size of the recent batches that groups may buffer for their streams.
    pub window_bytes_max: usize,
    /// The bytes that a stream takes at once from its groups or from the history. A single batch
    /// may exceed this. With small records, a full slice occupies the thread for about 2 ms.
    pub slice_bytes_max: usize,
    /// The size of the index through which unsynced watchers share their history reads.
    pub change_index_bytes_max: usize,
}

/// The most revisions in one response, as in etcd.
const SLICE_REVISIONS_MAX: usize = 1000;

impl Default for Options {
    fn default() -> Self {
        Self {
            progress_interval: Duration::from_secs(600),
            fragment_bytes: 2 << 20,
            watchers_per_stream_max: 1_000_000,
            window_bytes_max: 64 << 20,
            slice_bytes_max: 256 << 10,
            change_index_bytes_max: memory_budget::WATCH_CHANGE_INDEX.bytes(),
        }
    }
}

impl History for crate::state::Store {
    fn revision(&self) -> i64 {
        Self::revision(self)
    }

    fn compact_revision(&self) -> i64 {
        Self::compact_revision(self)
    }

    fn is_in_memory(&self, after: i64) -> bool {
        self.is_history_on_heap(after)
    }

    fn history(
        &self,
        after: i64,
        up_to: i64,
        revisions_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<Arc<EventBatch>>, CompactedAt> {
        Self::history(self, after, up_to, revisions_max, bytes_max).map_err(|compacted| CompactedAt(compacted.0))
    }

    fn history_without_previous(
        &self,
        after: i64,
        up_to: i64,
        revisions_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<Arc<EventBatch>>, CompactedAt> {
        Self::history_without_previous(self, after, up_to, revisions_max, bytes_max)
            .map_err(|compacted| CompactedAt(compacted.0))
    }

    fn history_of_keys(&self, keys: &[&[u8]], after: i64, up_to: i64) -> Option<Vec<Arc<EventBatch>>> {
        self.view().history_of_keys(keys, after, up_to)
    }
}
