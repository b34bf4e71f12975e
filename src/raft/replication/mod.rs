//! The leader's side of log replication: openraft's network traits, and the policies that decide
//! when entries and commit indexes are sent.

pub mod commit_notify;
pub mod lazy_replication;
pub mod network;
