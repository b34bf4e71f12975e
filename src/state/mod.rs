//! The replicated state: a deterministic machine fed by the Raft log. Commands in, [`Applied`] and [`Effects`] out.
//!
//! No clock, no randomness, no tokio, no thread, no hash-map order: the same commands give the same bytes on every
//! member. Time, ids and tokens that matter are chosen by whoever proposes and travel inside the command.

pub mod auth;
pub mod command;
pub mod error;
pub mod event;
pub mod meta;
pub mod store;
pub mod view;

mod alarm;
mod answer;
mod apply;
mod budget;
mod compaction;
mod compare;
mod directories;
mod dormant;
mod draft;
mod footprint;
mod guard;
mod hash;
mod history;
mod image;
mod key_index;
mod lease;
mod order;
mod pass;
mod range;
mod restore;
mod settle;
mod trail;
mod txn;
mod volume;

#[cfg(test)]
mod tests;

pub use answer::{Answers, LongTxn};
pub use budget::{Budget, Wanted};
pub use command::{Applied, Command, Effects, LeaseChange, Response};
pub use compaction::CompactSlice;
pub use directories::{Directory, directory_of};
pub use draft::OpCounts;
pub use error::Error;
pub use event::{Change, ChangeKind, EventBatch, Revision, SharedBatch};
pub use footprint::Footprint;
pub use guard::Guard;
pub use hash::HashKv;
pub use image::StoreImage;
pub use lease::{LeaseInfo, TTL_SECONDS_MAX};
pub use meta::{LeaseMeta, Meta, MetaError, RestoreError};
pub use order::{Placed, Use};
pub use restore::{Keep, Restore};
pub use store::{CompactedAt, Sizes, Store};
pub use view::{Page, View};
pub use volume::{Item, Packing, Volume};
