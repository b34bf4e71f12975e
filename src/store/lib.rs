//! One member's data, with no network and no consensus: the files on disk, the state machine, the
//! flusher between them, and watches.
//!
//! This crate is a part of `kelson`, and its API changes without notice.

#![deny(unsafe_code)]
// The default build finds unused code. The others leave out some callers.
#![cfg_attr(any(not(feature = "full"), feature = "simulation"), allow(dead_code, unused_imports, unreachable_pub))]

cfg_if::cfg_if! {
    if #[cfg(feature = "mutants")] {
        // The same modules, from a copy that build.rs has patched.
        include!(concat!(env!("OUT_DIR"), "/patched/src/crate/modules.rs"));
    } else {
        pub mod persist;
        pub mod response_cache;
        pub mod state;
        pub mod storage;
        pub mod test_util;
        pub mod watch;
    }
}

#[cfg(test)]
mod tests;
