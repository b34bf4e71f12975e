//! Deterministic simulation testing. Runs a kelson cluster in one process, with a simulated
//! network, disks and clocks driven by one seed. See `jepsen/README.md` for usage.

pub mod api;
pub mod clients;
pub mod cluster;
pub mod determinism;
pub mod disk;
pub mod duplicator;
pub mod fast_elections;
pub mod invariant;
pub mod member;
pub mod monitor;
pub mod nemesis;
pub mod network;
pub mod operator;
pub mod plan;
pub mod repair;
pub mod run;
pub mod services;
pub mod startup;
pub mod sweep;
pub mod trace;
pub mod writer_thread;
