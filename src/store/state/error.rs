//! Errors of the state machine. A command or read fails identically on every member at the same log
//! index.

/// The reason a command or read was rejected. `api::grpc::errors` maps it to etcd's status code and
/// exact message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The requested revision is older than the compacted revision.
    #[error("required revision has been compacted")]
    Compacted,
    /// The requested revision is newer than the current revision.
    #[error("required revision is a future revision")]
    FutureRevision,
    /// `ignore_value` or `ignore_lease` on a key that does not exist.
    #[error("key not found")]
    KeyNotFound,
    /// No such lease.
    #[error("requested lease not found")]
    LeaseNotFound,
    /// A lease with this ID already exists.
    #[error("lease already exists")]
    LeaseExists,
    /// The NOSPACE alarm is raised and the command would add bytes.
    #[error("database space exceeded")]
    NoSpace,
    /// The CORRUPT alarm is raised and the command would change something.
    #[error("corrupt cluster")]
    Corrupt,
    /// The cluster is in replica mode, and the command is not the replicator's.
    #[error("this cluster is a read-only replica until its migration ends")]
    Replica,
    /// The command is the replicator's, and the cluster is not in replica mode.
    #[error("this cluster is not a replica")]
    NotReplica,
    /// The replicator's command is meant for another revision.
    #[error("the replicated write is out of order")]
    OutOfOrder,
    /// A transaction's ranges return more than one gRPC message can hold.
    #[error("the ranges in this transaction return too many keys in total; request fewer keys")]
    ResponseTooLarge,
    /// An authentication or permission error.
    #[error(transparent)]
    Auth(#[from] super::auth::Error),
}
