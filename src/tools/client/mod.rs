//! Clients of running kelson and etcd members. Nothing here parses flags or prints; `connect` builds
//! these clients from a command line.

mod cluster;
pub(crate) mod dial;
mod error;
pub(crate) mod pool;
mod pool_dialer;
mod requests;
pub(crate) mod resumable_watch;
pub(crate) mod retry;
pub(crate) mod same_cluster;
pub(crate) mod session;

pub(crate) use cluster::Client;
pub(crate) use error::Error;
