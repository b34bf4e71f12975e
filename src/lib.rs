//! kelson is a replicated key-value store that implements etcd's v3 API. This crate is the library
//! behind the `kelson` binary.
//!
//! - [`testing`] starts real clusters inside a test and injects faults.
//! - [`client`] is a small client for tests.
//! - [`Server`] runs one member inside your program, configured by [`Config`].
//!
//! Members in one process are independent, except that they share
//! [the memory limit](Config::memory_limit_bytes). [`Config::for_test`] keeps all data in memory
//! and picks a free port:
//!
//! ```
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
//! let server = kelson::Server::start(kelson::Config::for_test()).await?;
//! println!("etcd clients can connect to {}", server.client_endpoint());
//! assert_eq!(server.client().put("greeting", "hello").await?, 2); // the revision
//! server.shutdown().await;
//! # Ok(())
//! # })
//! # }
//! ```
//!
//! Tests need none of the default features. `default-features = false` shortens the build by
//! leaving out TLS, the JSON gateway, object stores and the on-disk checkpoint. Using one of those
//! then returns an error that names the missing feature.
//!
//! Items that are hidden from this documentation serve kelson's own binary and tests, and may
//! change without notice. `ARCHITECTURE.md` describes the design.

#![deny(unsafe_code)]

mod api;
mod backup;
mod base;
mod bootstrap;
pub mod client;
mod compat;
pub mod config;
mod embed;
#[doc(hidden)]
pub mod internal;
mod lease;
mod logging;
mod maintenance;
mod metrics;
mod net;
mod offline;
mod persist;
#[doc(hidden)]
pub mod proto;
mod state;
pub mod testing;
mod watch;

// These three are public only because `Error` wraps their error types.
#[doc(hidden)]
pub mod raft;
#[doc(hidden)]
pub mod storage;
#[cfg_attr(not(feature = "full"), path = "tls/absent.rs")]
#[doc(hidden)]
pub mod tls;

#[doc(hidden)]
pub use bootstrap::restore;
#[doc(hidden)]
pub use compat::{cipher, corrupt, rpc};
pub use config::Config;
pub use embed::{Error, Server};
