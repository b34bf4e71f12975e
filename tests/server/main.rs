//! Integration tests of single members and clusters through their public interfaces: gRPC, HTTP and
//! the command line.
//!
//! The tests share one binary so that the server is linked only once. Select a topic or a file by
//! its module path: `cargo test --test server api::watch::`.

mod helpers;

mod api;
mod backup;
mod cluster;
mod commands;
mod config;
mod embedding;
mod migration;
mod operations;
mod releases;
mod resources;
mod security;
mod storage;
mod undo;
