//! The request path above the sockets. `router` sends each request to the gRPC `services` or to
//! the `http` endpoints, `middleware` wraps the gRPC calls, `grpc` has one handler per etcd
//! service, and `gateway` translates JSON to gRPC.

pub mod admin_endpoints;
pub mod faults;
#[cfg_attr(not(feature = "full"), path = "gateway/absent.rs")]
pub mod gateway;
pub mod grpc;
pub mod http;
mod member_health;
pub mod middleware;
pub mod probe;
pub mod router;
pub mod services;
