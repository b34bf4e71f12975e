//! A member's stored state: data files, snapshots, corruption and recovery.

mod data_corruption;
pub mod data_files;
mod mvcc;
mod peer_repair;
mod revision_bump;
mod snapshot;
pub mod wal_recovery;
