//! Process-wide setup that a library must not do: memory tuning, signals and service notifications.

pub(crate) mod memory_tuning;
pub(crate) mod notify;
pub(crate) mod parent_watch;
pub(crate) mod restart;
pub(crate) mod seccomp_probe;
pub(crate) mod signals;
pub(crate) mod sled_workaround;
pub(crate) mod startup;
