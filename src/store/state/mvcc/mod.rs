//! The multi-version data structures of the store, modelled on etcd's `mvcc` package. `key_index`
//! maps keys to their versions, and `records` holds the values in revision order.
//! `write_txn` changes them and `view` reads them.

pub(crate) mod bulk_deletes;
pub(crate) mod change_list;
pub(crate) mod compaction_cursor;
pub mod compare;
mod crc_combine;
pub(crate) mod event;
pub mod hash;
pub mod history;
pub(crate) mod key_index;
pub mod range;
pub(crate) mod read_budget;
pub(crate) mod records;
pub mod response;
pub(crate) mod revision_iter;
mod revision_parts;
pub mod txn;
pub mod usage;
pub mod view;
pub(crate) mod write_txn;
