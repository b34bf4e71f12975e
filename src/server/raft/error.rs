//! Errors of proposals and linearizable reads.

/// The reason why a proposal or read failed. `api::grpc::errors` maps each variant to etcd's status
/// code and text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// No leader is known; nothing was proposed.
    #[error("no leader")]
    NoLeader,
    /// This member is not the leader and the request cannot be forwarded; nothing was proposed.
    #[error("not leader")]
    NotLeader,
    /// Leadership changed while the request was in flight; the outcome is unknown.
    #[error("leader changed")]
    LeaderChanged,
    /// The request's deadline passed; the outcome is unknown.
    #[error("request timed out")]
    Timeout,
    /// Too many requests are queued; nothing was proposed.
    #[error("too many requests")]
    TooManyRequests,
    /// The member with this ID has not confirmed that it can decode the command (see
    /// `guards::entry_format`); nothing was proposed.
    #[error("member {0:x} is unreachable, or runs an older build that may not support this request")]
    Unreadable(u64),
    /// The member is shutting down; the outcome is unknown.
    #[error("server stopped")]
    Stopped,
    /// Storage or Raft failed and the member is about to exit; the outcome is unknown.
    #[error("fatal: {0}")]
    Fatal(String),
}
