//! Turns a command line into connections to running members.

pub(crate) mod flags;
pub(crate) mod settings;
pub(crate) mod source;
