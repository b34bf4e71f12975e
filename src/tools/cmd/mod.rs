//! kelson's own subcommands, one module each.

pub(crate) mod backup;
pub(crate) mod check_config;
pub(crate) mod dev;
pub(crate) mod explain;
pub(crate) mod grpc_proxy;
pub(crate) mod inspect;
pub(crate) mod migrate;
pub(crate) mod quota;
pub(crate) mod recover;
pub(crate) mod reference;
pub(crate) mod revisions;
pub(crate) mod server;
pub(crate) mod tcp_proxy;
pub(crate) mod top;
pub(crate) mod usage;
pub(crate) mod verify;
