//! Process-wide setup that a library must not do: memory tuning, signals and service notifications.

pub mod memory_tuning;
pub mod notify;
pub mod parent_watch;
pub mod restart;
pub mod seccomp_probe;
pub mod signals;
pub mod sled_workaround;
pub mod startup;
