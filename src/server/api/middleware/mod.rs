//! Steps that `api::services` applies around gRPC handlers: header checks, rate limits,
//! compression, framing, auditing, tracing and timing. `net` feeds `conn_stats` and
//! `recv_backlog` for each connection.

pub mod audit;
pub mod conn_stats;
pub mod gzip;
pub mod headers;
pub mod message_count;
pub mod peer_stream;
pub mod rate_limit;
pub mod recv_backlog;
pub mod require_leader;
pub mod response_body;
pub mod response_faults;
pub mod slow_log;
pub mod slowest;
pub mod traces;
pub mod unary;
pub mod watch_body;
