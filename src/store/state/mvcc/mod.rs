//! The multi-version data structures of the store, modelled on etcd's `mvcc` package. `key_index`
//! maps keys to their versions, and `records` holds the values in revision order.
//! `write_txn` changes them and `view` reads them.

pub mod bulk_deletes;
pub mod compaction_cursor;
pub mod compare;
mod crc_combine;
pub mod event;
pub mod hash;
pub mod history;
pub mod key_index;
pub mod prefix_stats;
pub mod range;
pub mod read_budget;
pub mod records;
pub mod response;
pub mod revision_iter;
mod revision_parts;
pub mod txn;
pub mod view;
pub mod write_txn;
