//! Clusters of several members: bootstrap, membership, failover, faults and self-healing.

mod autopilot;
mod corruption_checks;
mod degraded;
mod diverged_history;
mod failover;
mod faults;
mod first_start;
mod force_new_cluster;
mod lost_founder;
pub mod multi_process;
mod restore;
mod self_heal;
