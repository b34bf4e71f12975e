//! The durable form of the applied state: data files, the manifest that names them, and the index.
//!
//! None of them is on the write path, where the WAL alone provides durability. They bound the length
//! of the WAL, the history on the heap and the time that a restart takes.

pub mod applied_state;

pub mod compaction_hash;
pub mod flush;
pub mod flusher;
pub mod gc;
pub mod index;
mod live_state;
pub mod manifest;
pub mod raft_format;
pub mod raft_types;
pub mod replay;
pub mod snapshot;
mod storage;
#[cfg(test)]
pub mod tests;
pub mod upgrade;
pub mod wal_entry;
pub mod wal_readers;
pub mod write_failures;
pub mod write_stall;

pub use live_state::LiveState;
pub use storage::Storage;
