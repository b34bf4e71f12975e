//! Members that run inside a host program, through the library.

mod direct_client;
mod host_isolation;
mod host_runtime;
mod leaks;
mod lifecycle;
mod without_listeners;
