//! kelson's own subcommands, one module each.

pub mod backup;
pub mod check_config;
pub mod dev;
pub mod explain;
pub mod grpc_proxy;
pub mod inspect;
pub mod migrate;
pub mod recover;
pub mod reference;
pub mod revisions;
pub mod server;
pub mod tcp_proxy;
pub mod top;
pub mod verify;
