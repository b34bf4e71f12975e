//! Durable copies of the applied state: the checkpoint, the index image and snapshot files. None
//! of them is on the write path, where the WAL alone provides durability. They bound the length
//! of the WAL and the time that a restart takes.

pub mod applied_state;
pub mod checkpoint;
pub mod compaction_hash;
pub mod flush_policy;
pub mod index_image;
mod live_state;
pub mod prefix_writes;
pub mod raft_types;
pub mod snapshot;
mod storage;
pub mod wal_entry;

pub use live_state::LiveState;
pub use storage::Storage;
