//! etcd's API on a running member: the gRPC services, the JSON gateway and the HTTP/2 layer.

mod cluster_service;
pub mod gateway;
mod kv;
mod lease;
mod lock;
mod maintenance;
pub mod raw_requests;
mod require_leader;
mod watch;
