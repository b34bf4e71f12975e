//! A Jepsen-style test harness for servers that implement etcd's v3 API: nemeses, workloads and
//! checkers. `main.rs` is the command-line interface to this library.

#![forbid(unsafe_code)]

pub mod api;
pub mod chaosfs;
pub mod check;
pub mod client;
pub mod cluster;
pub mod decoded;
pub mod doctor;
pub mod export;
pub mod history;
pub mod locate;
pub mod log_pipe;
pub mod nemesis;
pub mod observe;
pub mod overload;
pub mod plan;
pub mod progress;
pub mod proto;
pub mod report;
pub mod resolver;
pub mod rng;
pub mod run;
mod run_dir;
pub mod shrink;
pub mod siege;
pub mod simulate;
pub mod storage;
pub mod target;
pub mod tls;
mod verdict;
pub mod workload;
