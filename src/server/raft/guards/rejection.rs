//! [`Rejection`]: the reasons for which a member rejects a peer's message.

use super::divergence::Divergence;
use crate::raft::transport;
use crate::raft::transport::codec::Malformed;

/// Likely causes of a cluster ID mismatch.
const CLUSTER_MISMATCH_HINT: &str = "the two members were not started with the same --initial-cluster and \
    --initial-cluster-token, or one of them has the data of another cluster";

/// The reason why a peer's message is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// The sender belongs to another cluster.
    #[error("cluster ID mismatch: {CLUSTER_MISMATCH_HINT}")]
    ClusterMismatch,
    /// The message is addressed to a different member.
    #[error("member ID mismatch: this is member {actual:x}, not {expected:x}")]
    MemberMismatch {
        /// This member's ID.
        actual: u64,
        /// The ID to which the message is addressed.
        expected: u64,
    },
    /// The sender has been removed from the cluster.
    #[error("{}", transport::REMOVED)]
    Removed,
    /// The claimed sender is unknown, or did not confirm the secret.
    #[error("the sender could not be authenticated as member {0:x}")]
    Unauthenticated(u64),
    /// The sender's release is too old.
    #[error("{}", transport::release::describe_outdated(&format!("{:x}", .0)))]
    Outdated(u64),
    /// The message names an unknown Raft group.
    #[error("no Raft group {0}")]
    UnknownGroup(u32),
    /// The announced snapshot does not fit on the disk.
    #[error("not enough disk space for a snapshot of {bytes} bytes: {free_bytes} bytes available")]
    NoSpace {
        /// Announced size of the snapshot.
        bytes: u64,
        /// Disk space available for the snapshot.
        free_bytes: u64,
    },
    /// The sender leads a cluster that was restored without this member, or vice versa.
    #[error(transparent)]
    Diverged(#[from] Divergence),
    /// The sender was restored from a different snapshot than this member.
    #[error("the two members were not restored from the same snapshot")]
    OriginMismatch,
    /// The sender's data belongs to another history than this member's.
    #[error("the data of the two members belongs to different histories")]
    HistoryMismatch,
    /// The sender encrypts its data, and this member would not.
    #[error("the receiver has no encryption key")]
    NoKey,
    /// This member, or the sender, has lost something that it acknowledged.
    #[error("a rolled-back member takes no part in Raft")]
    RolledBack,
    /// The message is invalid.
    #[error(transparent)]
    Malformed(#[from] Malformed),
}
