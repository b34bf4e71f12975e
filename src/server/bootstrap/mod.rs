//! Everything that happens before Raft starts: recovery from the data directory, member identity,
//! discovery, restores, import from etcd and resync from peers. `plan` chooses among them. Called by
//! `embed`, `offline` and the binary.

pub mod cluster_guards;
pub mod cluster_restore;
mod commands;
pub mod discovery;
mod error;
mod etcd_client;
pub mod etcd_import;
pub mod etcd_lineage;
pub mod etcd_peers;
pub mod first_start;
pub mod force_new_cluster;
pub mod former_peers;
pub mod identity;
pub mod objection;
pub mod plan;
pub mod recover;
pub mod replayed_restore;
pub mod restore;
pub mod resync;
pub mod revision_bump;
pub mod self_heal;
mod startup_ports;
pub mod wait_leader;

pub use error::Error;
pub(crate) use error::migration_message;
