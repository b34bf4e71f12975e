//! The multi-version key-value store, after etcd's `mvcc` package. `store` owns the state,
//! `write_txn` changes it, `view` reads it, `key_index` maps keys to their versions, and `history`
//! holds the changes in revision order for watchers.

pub mod blob_file;
pub mod compaction;
pub mod compaction_cursor;
pub mod compare;
pub mod event;
pub mod evict_behind;
pub mod flush;
pub mod hash;
pub mod history;
pub mod image_codec;
pub mod index_image;
pub mod key_index;
pub mod memory_usage;
pub mod prefix_stats;
pub mod range;
pub mod read_budget;
pub mod restore;
pub mod revision_iter;
pub mod store;
pub mod txn;
pub mod view;
pub mod write_txn;
