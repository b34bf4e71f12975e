//! The replicated state: a deterministic machine fed by the Raft log. Commands in, [`Applied`] and [`Effects`] out.
//!
//! No clock, no randomness, no tokio, no thread, no hash-map order: the same commands give the same bytes on every
//! member. Time, ids and tokens that matter are chosen by whoever proposes and travel inside the command.

pub mod auth;
pub mod command;
pub mod error;
pub mod meta;
pub mod mvcc;

mod alarm;
mod apply;
mod lease;
mod response;

#[cfg(test)]
mod tests;

pub use auth::permission::Authorizer;
pub use command::{ApplyResult, Command, Effects, LeaseChange, Response};
pub use error::Error;
pub use lease::{LeaseInfo, TTL_SECONDS_MAX};
pub use meta::{LeaseMeta, Meta, MetaError, RestoreError};
pub use mvcc::blob_file::{BlobBuilder, BlobFile, BlobItem};
pub use mvcc::compaction::CompactSlice;
pub use mvcc::event::{Change, ChangeKind, EventBatch, Revision, SharedBatch};
pub use mvcc::hash::HashKv;
pub use mvcc::index_image::StoreImage;
pub use mvcc::memory_usage::MemoryUsage;
pub use mvcc::prefix_stats::{PrefixStats, prefix_of};
pub use mvcc::read_budget::{ReadBudget, WaiterToken};
pub use mvcc::restore::{FlushFn, StoreBuilder};
pub use mvcc::revision_iter::{RecordAccess, VersionedRecord};
pub use mvcc::store::{CompactedAt, Sizes, Store};
pub use mvcc::view::{Page, View};
pub use mvcc::write_txn::OpCounts;
pub use response::{DeferredTxn, ResponseMode};
