//! Support for kelson's unit, integration, differential and fuzz tests, and for the fault harness.
//! Start with [`member`].
//!
//! This crate does not depend on kelson, so that the unit tests and the fault harness can use it.
//! The clients that need kelson's types are in `tests/server/helpers`.

pub mod authority;
pub mod bucket_server;
pub mod codec;
pub mod command;
pub mod etcd;
pub mod member;
pub mod namespaces;
pub mod operator;
pub mod port;
pub mod random;
pub mod route;
pub mod scratch;
pub mod wait;

/// Prints the reason why a test is skipped.
pub fn skip(reason: &str) {
    println!("left out: {reason}");
}
