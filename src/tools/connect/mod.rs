//! Turns a command line into connections to running members.

pub mod flags;
pub mod settings;
pub mod source;
