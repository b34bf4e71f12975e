//! The replicated state machine. It applies commands from the Raft log and returns an
//! [`ApplyResult`] and [`Effects`].
//!
//! This module is deterministic: the same commands produce the same bytes on every member. It uses
//! no clock, randomness, async runtime, threads or hash-map iteration order. The proposer chooses
//! any times, IDs and tokens, and puts them in the command.

pub mod auth;
pub mod command;
pub mod error;
pub mod freeze;
pub mod meta;
pub mod mvcc;
pub mod permission;
pub mod replica;
pub mod store;

mod alarm;
mod apply;
mod lease;

#[cfg(test)]
mod tests;

pub use alarm::QUOTA_ALARM;
pub use command::{ApplyResult, Command, Effects, LeaseChange, Response};
pub use error::Error;
pub use lease::TTL_SECONDS_MAX;
pub use meta::{LeaseMeta, Meta};
pub(crate) use mvcc::bulk_deletes::BulkDeletes;
pub use mvcc::change_list::{ChangeList, ListLimits};
pub(crate) use mvcc::event::Previous;
pub use mvcc::event::{Change, ChangeKind, EventBatch, Revision, SharedBatch};
pub use mvcc::hash::HashKv;
pub use mvcc::history::ReadLimits;
pub use mvcc::key_index::Space;
pub use mvcc::range::{Cursor, List};
pub use mvcc::read_budget::{ReadBudget, WaiterToken};
pub use mvcc::response::{Deferred, Partial, ResponseMode};
pub use mvcc::usage;
pub use mvcc::view::{Page, View};
pub use mvcc::write_txn::OpCounts;
pub use permission::Authorizer;
pub(crate) use store::export::{Export, Exportable};
pub(crate) use store::flush::Unflushed;
pub use store::hold::{Eviction, Hold};
pub use store::memory_usage::MemoryUsage;
pub use store::prefix_quota::PREFIX_QUOTAS_MAX;
pub use store::scan::Scan;
pub use store::{CompactedAt, Fill, Store};
