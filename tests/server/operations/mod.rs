//! A member as its operator sees it: the process, its log, its metrics and the runbooks.

mod blocked_log;
mod metrics;
mod nemesis;
pub mod process_lifecycle;
mod runbooks;
mod runtime_behaviour;
pub mod status_page;
