//! Connections to running members, shared by the subcommands.

pub mod dial;
pub mod session;
