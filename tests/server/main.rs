//! Integration tests of single members and clusters through their public interfaces: gRPC, HTTP and
//! the command line.
//!
//! The tests share one binary so that the server is linked only once. Run a single file with
//! `cargo test --test server watch::`.

#[path = "../common/authority.rs"]
mod authority;
#[path = "../common/bucket_server.rs"]
mod bucket_server;
#[path = "../common/clients.rs"]
mod clients;
#[path = "../common/mod.rs"]
mod common;
#[path = "../common/namespaces.rs"]
mod namespaces;
#[path = "../support/operator/mod.rs"]
mod operator;
#[path = "../common/processes.rs"]
mod processes;
#[path = "../common/stores.rs"]
mod stores;

mod audit;
mod auth;
mod autopilot;
mod backup;
mod blocked_log;
mod certificate_expiry;
mod certificates;
mod cli;
mod cluster;
mod cluster_guards;
mod corrupt;
mod data_files;
mod degraded;
mod direct;
mod disaster;
mod disk;
mod disk_pressure;
mod embed;
mod encryption;
mod etcd_file;
mod explain;
mod failover;
mod first_start;
mod flags;
mod former_etcd;
mod gateway;
mod grpc_proxy;
mod guest;
mod host;
mod http_access;
mod in_process;
mod input;
mod kv;
mod leaderless;
mod leaks;
mod lease;
mod legacy_settings;
mod legacy_tools;
mod lock;
mod machine;
mod maintenance;
mod members;
mod memory;
mod metrics;
mod migrate;
mod migrate_live;
mod migrate_users;
mod nemesis;
mod operate;
mod process;
mod progress;
mod readable;
mod recovery;
mod releases;
mod repair;
mod requests;
mod rot;
mod round_trip;
mod runbooks;
#[cfg(target_os = "linux")]
mod seccomp;
mod self_heal;
mod settings;
mod snapshot;
mod state;
mod tls;
mod tools;
mod ui;
mod undo;
mod watch;

use common::port;
