//! Steps that `api::services` applies around gRPC handlers: header checks, rate limits,
//! compression, framing, auditing, tracing and timing.

pub mod audit;
pub mod bidi;
pub mod gzip;
pub mod headers;
pub mod message_count;
pub mod rate_limit;
pub mod require_leader;
pub mod response_body;
pub mod slow_log;
pub mod slowest;
pub mod traces;
pub mod unary;
pub mod watch_body;
