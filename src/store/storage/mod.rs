//! On-disk storage: the WAL, data files, sled, the data directory, encryption at rest and
//! etcd's file formats.
//!
//! This layer is independent of clients and of the Raft protocol. Its main users are `persist`,
//! `raft` and `bootstrap`.

pub mod ballast;
pub mod data_dir;
pub mod data_file;
pub mod disk_space;
pub mod disk_usage;
pub mod encryption;
pub mod etcd_snapshot;
pub mod etcd_wal;
pub mod fs;
pub mod revision_key;
#[cfg_attr(not(feature = "full"), path = "sled/absent.rs")]
pub mod sled;
pub mod temp_dir;
pub mod transfer_pace;
pub mod wal;
pub mod write_budget;
pub mod write_gate;
