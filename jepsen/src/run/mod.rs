//! Test runners. Each executes a plan against a target, checks the result and reports it.

mod api;
pub mod chaos;
pub mod crash;
pub mod endurance;
pub mod faults;
mod idle_learner;
pub mod load;
pub mod migrate;
mod monitor;
pub mod operator;
pub mod pressure;
pub mod prove;
pub mod recovery;
pub mod repair;
pub mod shrink;
pub mod single_member;
mod state;
pub mod suite;
mod watchers;
