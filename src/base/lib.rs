//! Foundations with no knowledge of the store: the configuration, wire types, metrics, logging, the
//! clock, thread pools, memory budgets, DNS and OS-specific calls.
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
        pub mod backoff;
        pub mod blocking;
        pub mod charge;
        pub mod chunk_reader;
        pub mod clock;
        pub mod config;
        pub mod dns;
        pub mod escape;
        pub mod file_reads;
        pub mod host_lookup;
        pub mod log_backlog;
        pub mod logging;
        pub mod member_scope;
        pub mod memory_budget;
        pub mod metrics;
        pub mod mutants;
        pub mod os;
        pub mod pending_io;
        pub mod printable;
        pub mod proto;
        mod read_queue;
        pub mod rounds;
        pub mod shell;
        pub mod small_file;
        pub mod startup_files;
        pub mod task;
        pub mod tunable;
    }
}
