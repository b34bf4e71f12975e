//! kelson's own subcommands, one module each.

pub mod backup;
pub mod check_config;
pub mod common;
pub mod dev;
pub mod explain;
pub mod grpc_proxy;
pub mod inspect;
pub mod migrate;
pub mod proxy;
pub mod recover;
pub mod server;
pub mod snapshot;
pub mod tcp_proxy;
pub mod top;
pub mod verify;
