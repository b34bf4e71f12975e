//! Test runners. Each executes a plan against a target, checks the result and reports it.

pub mod alone;
mod api;
pub mod chaos;
pub mod crash;
pub mod endurance;
pub mod faults;
pub mod load;
pub mod operator;
pub mod prove;
mod reading;
pub mod repair;
pub mod shrink;
mod state;
pub mod suite;
