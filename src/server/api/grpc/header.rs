//! Builds the `ResponseHeader` for the gRPC services. As in etcd, Cluster responses carry no
//! revision, and some Maintenance responses have no header.

use kelson_base::proto::etcdserverpb as pb;

use crate::raft::Node;

/// Returns a header for a response computed at `revision`.
pub fn at(node: &Node, revision: i64) -> Option<pb::ResponseHeader> {
    Some(node.header(revision))
}

/// Returns a header with the store's current revision.
pub(crate) fn current(node: &Node) -> Option<pb::ResponseHeader> {
    at(node, node.store().revision())
}

/// Returns a header with revision 0, for the Cluster service.
pub(crate) fn without_revision(node: &Node) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { revision: 0, ..node.header(0) })
}
