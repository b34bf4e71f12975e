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

use crate::args::{Command, native};
use crate::etcdctl;

/// The parent of the commands that inherit the connection flags of `kelson ctl`.
pub const CLIENT_ROOT: Command = Command {
    footer: "\nEndpoints, TLS and credentials use the flags and ETCDCTL_ variables of kelson ctl; see\n\
             kelson ctl options.\n",
    persistent_flags: etcdctl::FLAGS,
    ..native::ROOT
};
