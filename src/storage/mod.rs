//! Bytes on disk. Knows no clients, no Raft and no meaning of what it keeps; `state` and `raft` use it.

pub mod backend;
pub mod blob_store;
pub mod data_dir;
pub mod disk_space;
pub mod disk_usage;
pub mod encryption;
pub mod etcd_snapshot;
pub mod etcd_wal;
pub mod fs;
pub mod temp_dir;
pub mod wal;
pub mod write_gate;

// Former names, under which programs reach the error types that `kelson::Error` wraps.
#[doc(hidden)]
pub use self::{backend as engine, etcd_snapshot as etcd_file, wal as log};
