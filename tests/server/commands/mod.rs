//! The command-line tools: kelson's own commands, and its `etcdctl`, `etcdutl` and gRPC proxy.

mod conventions;
pub mod etcd_tools;
mod explain;
mod grpc_proxy;
mod kubernetes_decoder;
mod legacy_tools;
mod usage;
