//! Listeners and connections: limits, fair scheduling between connections, and flow control.
//! `embed` opens the listeners, and each request goes to `api::router`.

pub mod authority_filter;
mod cancellation;
pub mod conn_limit;
pub mod header_timeout;
pub mod io_threads;
pub mod listener;
mod overflow;
pub mod ping_policy;
pub mod scheduler;
pub mod send_limit;
pub mod socket;
pub mod write_coalesce;
pub mod write_queue;
