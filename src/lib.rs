//! kelson: a replicated key-value store that speaks etcd's v3 API, as a library. The program is a thin shell around it.
//!
//! - [`testing`] starts real clusters in tests, and puts faults between their members. Begin there.
//! - [`client`] is what tests speak to them with.
//! - A [`Server`] is one member, for a program that embeds it, and [`Config`] its settings.
//!
//! Members share nothing but [the limit of memory](Config::memory_limit_bytes), and never meet unless told to. [`Config::for_test`] keeps
//! everything in memory, takes a free port and leaves nothing behind:
//!
//! ```
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
//! let server = kelson::Server::start(kelson::Config::for_test()).await?;
//! println!("any client of etcd may connect to {}", server.client_endpoint());
//! assert_eq!(server.client().put("greeting", "hello").await?, 2); // the revision
//! server.shutdown().await;
//! # Ok(())
//! # })
//! # }
//! ```
//!
//! A test needs none of the default features: `default-features = false` leaves out TLS, the JSON gateway, object stores for backups
//! and the checkpoint on disk, and with them half of the crates to build. Whoever asks for one of them is told so.
//!
//! Everything else that can be reached is for kelson's own program, tests and tools, and changes without notice.
//! ARCHITECTURE.md walks through it.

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
