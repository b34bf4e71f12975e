//! Everything that happens before Raft starts: recovery from the data directory, member identity,
//! discovery, restores, import from etcd and resync from peers. `plan` chooses among them. Called by
//! `embed`, `offline` and the binary.

pub mod cluster_guards;
pub(crate) mod cluster_restore;
mod commands;
pub(crate) mod discovery;
mod error;
mod etcd_client;
pub mod etcd_import;
pub(crate) mod etcd_lineage;
pub(crate) mod etcd_peers;
pub(crate) mod first_start;
pub mod force_new_cluster;
pub(crate) mod former_peers;
pub mod identity;
pub(crate) mod objection;
pub(crate) mod plan;
pub mod recover;
pub mod replayed_restore;
pub mod restore;
pub(crate) mod resync;
pub mod revision_bump;
pub mod self_heal;
mod startup_ports;
pub(crate) mod wait_leader;

pub use error::Error;
pub(crate) use error::migration_message;
