//! Clients of running kelson and etcd members. Nothing here parses flags or prints; `connect` builds
//! these clients from a command line.

mod cluster;
pub mod dial;
mod error;
pub mod pool;
mod pool_dialer;
mod requests;
pub mod resumable_watch;
pub mod retry;
pub mod same_cluster;
pub mod session;

pub use cluster::Client;
pub use error::Error;
