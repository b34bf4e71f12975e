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
//!
//! A large revision is never in memory at once. Groups and the history yield a placeholder for it, and
//! a `cursor` sends its events from the store.

mod cursor;
mod events;
mod group;
mod held_revision;
mod hub;
mod page_cache;
mod pages;
mod part;
mod query;
pub(crate) mod range_index;
mod slice;
mod stream;
mod synced;
#[cfg(test)]
mod tests;
mod unclaimed;
mod unsynced;
mod watch_set;
mod watcher;

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use kelson_base::memory_budget;
use kelson_base::proto::{RecordRef, Version};

use crate::state::{ChangeList, EventBatch, ListLimits, ReadLimits};
use held_revision::StoreRevision;

pub use held_revision::HeldRevision;
pub use hub::{AccessPolicy, Hub, StreamOptions};
pub use part::Part;
pub use range_index::KeyRange;
pub use stream::WatchStream;

/// The hub's interface to the store. Methods may be called from any thread, concurrently with the
/// writer, and must not block the writer for long.
pub trait History: Send + Sync {
    /// Returns the latest revision visible to reads. It is never below the hub's published
    /// revision.
    fn revision(&self) -> i64;

    /// Returns the compacted revision, or at most 0 if never compacted.
    fn compact_revision(&self) -> i64;

    /// Returns true if every read would wait for a snapshot to be loaded.
    fn is_unloaded(&self) -> bool {
        false
    }

    /// Returns false if reading the history after revision `after` may block on the disk.
    fn is_in_memory(&self, _after: i64) -> bool {
        true
    }

    /// Returns the batches with revisions in `(after, up_to]`, oldest first. The result has at most
    /// `revisions_max` batches and about `bytes_max` bytes, but at least one batch if any is in
    /// range. Each lists all its changes, or is a [placeholder](EventBatch::placeholder) and alone.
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

    /// Lists the first changes to `range` in `revisions`. Returns `None` if that takes too many steps.
    ///
    /// # Errors
    /// Returns [`CompactedAt`] if `revisions` start below the compacted revision.
    fn list_changes(
        &self,
        range: &KeyRange,
        revisions: RangeInclusive<i64>,
        limits: ListLimits,
    ) -> Result<Option<ChangeList>, CompactedAt>;

    /// Like [`History::history`], but reads only the listed `versions`. Returns `None` unless they are
    /// all newer than the compacted revision.
    fn read_changes(
        &self,
        versions: &[Version],
        limits: ReadLimits,
        needs_previous: bool,
    ) -> Option<Vec<Arc<EventBatch>>>;

    /// Finds the record of a version of `key`. Returns `None` if it is compacted.
    fn locate(&self, key: &[u8], version: Version) -> Option<RecordRef>;

    /// Keeps `revision` readable in parts. Returns `None` if it is compacted.
    fn hold(self: Arc<Self>, revision: i64) -> Option<Arc<dyn HeldRevision>>;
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
    /// The time after a progress request in which further notifications are volunteered.
    pub volunteer_time: Duration,
    /// The least time between two volunteered notifications to a watcher.
    pub volunteer_interval: Duration,
    /// The size at which a response is split for watchers that enabled `fragment`. etcd uses
    /// `--max-request-bytes` plus 512 KiB.
    pub fragment_bytes: usize,
    /// The most watchers per stream. Further create requests are rejected.
    pub watchers_per_stream_max: usize,
    /// The total size of the recent batches that groups may buffer for their streams. Cursors
    /// may cache as much again.
    pub window_bytes_max: usize,
    /// The bytes that a stream takes at once from its groups or from the history. A single batch
    /// may exceed this. With small records, a full slice occupies the thread for about 2 ms.
    pub slice_bytes_max: usize,
    /// The most record bytes of a response that is built in memory. A cursor sends a larger revision.
    pub response_bytes_max: usize,
}

/// The most revisions in one response, as in etcd.
const SLICE_REVISIONS_MAX: usize = 1000;
/// The default size of a slice, unless memory is scarce.
const SLICE_BYTES_MAX: usize = 256 << 10;

impl Default for Options {
    fn default() -> Self {
        Self {
            progress_interval: Duration::from_secs(600),
            // kube-apiserver's `progressRequestPeriod`.
            volunteer_time: Duration::from_millis(100),
            volunteer_interval: Duration::from_millis(5),
            fragment_bytes: 2 << 20,
            watchers_per_stream_max: 1_000_000,
            window_bytes_max: memory_budget::WATCH_WINDOW.bytes(),
            slice_bytes_max: SLICE_BYTES_MAX.min(memory_budget::WATCH_RESPONSE.bytes() / 2),
            response_bytes_max: memory_budget::WATCH_RESPONSE.bytes(),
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
        self.is_history_on_heap(after) && !self.is_unloaded()
    }

    fn is_unloaded(&self) -> bool {
        Self::is_unloaded(self)
    }

    fn history(
        &self,
        after: i64,
        up_to: i64,
        revisions_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<Arc<EventBatch>>, CompactedAt> {
        self.batches_after(after, read_limits(up_to, revisions_max, bytes_max), true)
            .map_err(|compacted| CompactedAt(compacted.0))
    }

    fn history_without_previous(
        &self,
        after: i64,
        up_to: i64,
        revisions_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<Arc<EventBatch>>, CompactedAt> {
        self.batches_after(after, read_limits(up_to, revisions_max, bytes_max), false)
            .map_err(|compacted| CompactedAt(compacted.0))
    }

    fn list_changes(
        &self,
        range: &KeyRange,
        revisions: RangeInclusive<i64>,
        limits: ListLimits,
    ) -> Result<Option<ChangeList>, CompactedAt> {
        let view = self.view();
        if *revisions.start() < view.compact_revision() {
            return Err(CompactedAt(view.compact_revision()));
        }
        let (key, range_end) = range.to_request();
        Ok(view.list_changes(key, range_end, revisions, limits))
    }

    fn read_changes(
        &self,
        versions: &[Version],
        limits: ReadLimits,
        needs_previous: bool,
    ) -> Option<Vec<Arc<EventBatch>>> {
        self.view().read_changes(versions, limits, needs_previous)
    }

    fn locate(&self, key: &[u8], version: Version) -> Option<RecordRef> {
        self.view().locate_version(key, version)
    }

    fn hold(self: Arc<Self>, revision: i64) -> Option<Arc<dyn HeldRevision>> {
        Some(Arc::new(StoreRevision::new(self, revision)?))
    }
}

fn read_limits(up_to: i64, revisions_max: usize, bytes_max: usize) -> ReadLimits {
    ReadLimits { up_to, revisions_max, bytes_max, batch_bytes_max: memory_budget::WATCH_RESPONSE.bytes() }
}
