//! Connections to running members, shared by the subcommands.

pub mod cluster_status;
pub mod dial;
pub mod scrape;
pub mod session;
