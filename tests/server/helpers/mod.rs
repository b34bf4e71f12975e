//! The helpers that need kelson's types or its binary. All others are in the `test-support` crate.

pub mod clients;
pub mod dataset;
pub mod embedded_cluster;
pub mod grpc;
pub mod http2;
pub mod processes;
pub mod test_server;

/// Path of the binary under test.
pub const KELSON: &str = env!("CARGO_BIN_EXE_kelson");
