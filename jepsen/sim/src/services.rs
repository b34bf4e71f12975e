//! The services of a running member, which the simulated clients call directly.

use std::sync::Arc;

use kelson_server::api::grpc::kv::Kv;
use kelson_server::api::grpc::lease::Lease;
use kelson_server::raft::Node;
use kelson_store::watch::Hub;

/// Handles to the services of a ready member.
#[derive(Clone)]
pub struct Services {
    /// The Raft node.
    pub node: Arc<Node>,
    /// The KV service.
    pub kv: Arc<Kv>,
    /// The Lease service.
    pub lease: Arc<Lease>,
    /// The watch hub.
    pub hub: Arc<Hub>,
}
