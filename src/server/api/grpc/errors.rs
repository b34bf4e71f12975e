//! Errors of the gRPC services, and the only place that maps them to status codes and messages.
//!
//! Clients match the messages byte for byte. They follow etcd's `rpctypes/error.go`, or what etcd
//! actually sends where the two differ.

use std::borrow::Cow;

use kelson_base::blocking::PoolError;
use kelson_store::state::{self, auth};
use tonic::{Code, Status};

use super::validate;
use crate::raft::{self, membership};

/// Prefix of nearly all of etcd's error messages.
const PREFIX: &str = "etcdserver: ";

/// An error returned to a client.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The request is invalid, whatever the store contains.
    #[error(transparent)]
    Validation(#[from] validate::Error),
    /// The state machine rejected the request.
    #[error(transparent)]
    State(#[from] state::Error),
    /// A write could not be replicated, or a read barrier failed.
    #[error(transparent)]
    Raft(#[from] raft::Error),
    /// A membership change was rejected.
    #[error(transparent)]
    Membership(#[from] membership::Error),
    /// The alarm action is not defined by the API. etcd 3.7.3 crashes on this input.
    #[error("unknown alarm action")]
    UnknownAlarmAction,
    /// The downgrade action is not defined by the API.
    #[error("unknown method")]
    UnknownDowngradeAction,
    /// The downgrade target is not of the form `major.minor` or `major.minor.patch`.
    #[error("wrong downgrade target version format")]
    DowngradeFormat,
    /// The downgrade target is not one minor version below the cluster version.
    #[error("invalid downgrade target version")]
    DowngradeTarget,
    /// A downgrade is already enabled.
    #[error("cluster has a downgrade job in progress")]
    DowngradeInProgress,
    /// Learners do not serve this RPC.
    #[error("rpc not supported for learner")]
    Learner,
    /// The auth token is unknown or has expired.
    #[error("invalid auth token")]
    InvalidToken,
    /// The password exceeds bcrypt's input limit, which etcd also enforces.
    #[error("bcrypt: password length exceeds 72 bytes")]
    PasswordTooLong,
    /// The member has only a public JWT key and cannot issue tokens.
    #[error("auth: token signing attempted with verify-only key")]
    VerifyOnly,
    /// A password could not be hashed.
    #[error("bcrypt: {0}")]
    Bcrypt(String),
    /// A response's revision was compacted while it was sent, and the member needed what it pinned.
    #[error("response aborted because the client read too slowly")]
    ResponseEvicted,
    /// A put would exceed the quota of a prefix. Holds the prefix and the quota, as text.
    #[error("mvcc: database space exceeded: the prefix {0} has reached its quota of {1}")]
    PrefixFull(String, String),
    /// A snapshot could not be created or sent. Holds the cause.
    #[error("snapshot: {0}")]
    Snapshot(String),
}

impl Error {
    /// Returns the gRPC code that etcd sends for this error.
    pub fn code(&self) -> Code {
        match self {
            Self::Validation(error) => validation_code(*error),
            Self::State(error) => state_code(*error),
            Self::Raft(error) => raft_code(error),
            Self::Membership(error) => membership_code(*error),
            Self::Learner | Self::DowngradeInProgress => Code::FailedPrecondition,
            // etcd returns a client-side error without a gRPC status, which arrives as Unknown.
            Self::UnknownDowngradeAction | Self::PasswordTooLong | Self::VerifyOnly | Self::Bcrypt(_) => Code::Unknown,
            Self::InvalidToken => Code::Unauthenticated,
            Self::UnknownAlarmAction | Self::DowngradeFormat | Self::DowngradeTarget => Code::InvalidArgument,
            Self::ResponseEvicted => Code::Aborted,
            Self::PrefixFull(..) => Code::ResourceExhausted,
            Self::Snapshot(_) => Code::Internal,
        }
    }

    /// Returns the message that etcd sends for this error.
    pub(crate) fn message(&self) -> Cow<'static, str> {
        match self {
            Self::Validation(validate::Error::StreamSort) => {
                Cow::Borrowed("RangeStream does not support custom sort orders")
            }
            Self::Validation(validate::Error::StreamFilter) => {
                Cow::Borrowed("RangeStream does not support revision filters")
            }
            Self::Validation(error) => Cow::Owned(format!("{PREFIX}{error}")),
            Self::State(error) => state_message(*error),
            Self::PasswordTooLong | Self::VerifyOnly | Self::Bcrypt(_) => Cow::Owned(self.to_string()),
            Self::Raft(error) => raft_message(error),
            Self::Membership(_)
            | Self::UnknownAlarmAction
            | Self::UnknownDowngradeAction
            | Self::DowngradeFormat
            | Self::DowngradeTarget
            | Self::DowngradeInProgress
            | Self::Learner
            | Self::InvalidToken
            | Self::ResponseEvicted
            | Self::PrefixFull(..)
            | Self::Snapshot(_) => Cow::Owned(format!("{PREFIX}{self}")),
        }
    }
}

/// An error of the Lock or Election service. etcd implements both with an in-process client whose
/// errors carry no gRPC status, so each keeps its usual message but has the code Unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SessionError {
    /// An underlying KV, lease or watch call failed.
    #[error("{}", .0.message())]
    Rpc(#[from] Error),
    /// The session's lease expired while it waited for the lock.
    #[error("mutex: session is expired")]
    Expired,
    /// The client is not the election's leader.
    #[error("election: not leader")]
    NotLeader,
    /// The election has no leader.
    #[error("election: no leader")]
    NoLeader,
    /// The request has no `leader` field.
    #[error("\"leader\" field must be provided")]
    MissingLeaderField,
}

impl From<SessionError> for Status {
    fn from(error: SessionError) -> Self {
        Self::unknown(error.to_string())
    }
}

impl From<membership::ChangeError> for Error {
    fn from(error: membership::ChangeError) -> Self {
        match error {
            membership::ChangeError::Refused(error) => error.into(),
            membership::ChangeError::Raft(error) => error.into(),
        }
    }
}

impl From<auth::Error> for Error {
    fn from(error: auth::Error) -> Self {
        Self::State(error.into())
    }
}

impl From<PoolError> for Error {
    fn from(error: PoolError) -> Self {
        Self::Raft(match error {
            PoolError::Full => raft::Error::TooManyRequests,
            PoolError::ShuttingDown => raft::Error::Stopped,
        })
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        Self::new(error.code(), error.message())
    }
}

fn validation_code(error: validate::Error) -> Code {
    match error {
        validate::Error::EmptyKey
        | validate::Error::EmptyOperation
        | validate::Error::ValueProvided
        | validate::Error::LeaseProvided
        | validate::Error::TooManyOperations
        | validate::Error::DuplicateKey
        | validate::Error::InvalidSortOption
        | validate::Error::TooLarge
        | validate::Error::CopiesTooLarge
        | validate::Error::MemberUrls
        | validate::Error::ClientApiVersion => Code::InvalidArgument,
        validate::Error::CompactionRequired => Code::ResourceExhausted,
        validate::Error::LeaseTtlTooLarge => Code::OutOfRange,
        validate::Error::StreamSort | validate::Error::StreamFilter => Code::Unimplemented,
    }
}

fn membership_code(error: membership::Error) -> Code {
    match error {
        membership::Error::NotFound => Code::NotFound,
        membership::Error::UrlExists
        | membership::Error::NotLearner
        | membership::Error::LearnerNotReady
        | membership::Error::TooManyLearners
        | membership::Error::BadTransferee => Code::FailedPrecondition,
        // etcd returns a client-side error without a gRPC status, which arrives as Unknown.
        membership::Error::NotEnoughStarted => Code::Unknown,
        membership::Error::Unhealthy => Code::Unavailable,
    }
}

fn state_code(error: state::Error) -> Code {
    match error {
        state::Error::Compacted | state::Error::FutureRevision => Code::OutOfRange,
        state::Error::KeyNotFound => Code::InvalidArgument,
        state::Error::LeaseNotFound => Code::NotFound,
        state::Error::LeaseExists | state::Error::Replica | state::Error::NotReplica | state::Error::OutOfOrder => {
            Code::FailedPrecondition
        }
        state::Error::NoSpace | state::Error::ResponseTooLarge => Code::ResourceExhausted,
        state::Error::Corrupt => Code::DataLoss,
        state::Error::Auth(error) => auth_code(error),
    }
}

fn state_message(error: state::Error) -> Cow<'static, str> {
    Cow::Borrowed(match error {
        state::Error::Compacted => "etcdserver: mvcc: required revision has been compacted",
        state::Error::FutureRevision => "etcdserver: mvcc: required revision is a future revision",
        state::Error::KeyNotFound => "etcdserver: key not found",
        state::Error::LeaseNotFound => "etcdserver: requested lease not found",
        state::Error::LeaseExists => "etcdserver: lease already exists",
        state::Error::NoSpace => "etcdserver: mvcc: database space exceeded",
        state::Error::Corrupt => "etcdserver: corrupt cluster",
        state::Error::ResponseTooLarge
        | state::Error::Replica
        | state::Error::NotReplica
        | state::Error::OutOfOrder => {
            return Cow::Owned(format!("{PREFIX}{error}"));
        }
        // Missing from etcd's error table, so it keeps the prefix of the `auth` package.
        state::Error::Auth(error @ auth::Error::NoPasswordUser) => return Cow::Owned(format!("auth: {error}")),
        state::Error::Auth(error) => return Cow::Owned(format!("{PREFIX}{error}")),
    })
}

fn auth_code(error: auth::Error) -> Code {
    use kelson_store::state::auth::Error as E;
    match error {
        E::UserEmpty | E::RoleEmpty | E::Failed | E::PermissionNotGiven | E::OldRevision | E::InvalidManagement => {
            Code::InvalidArgument
        }
        E::Denied => Code::PermissionDenied,
        // etcd assigns no code to this error.
        E::NoPasswordUser => Code::Unknown,
        E::RootUserMissing
        | E::RootRoleMissing
        | E::UserExists
        | E::UserNotFound
        | E::RoleExists
        | E::RoleNotFound
        | E::RoleNotGranted
        | E::PermissionNotGranted
        | E::NotEnabled => Code::FailedPrecondition,
    }
}

fn raft_code(error: &raft::Error) -> Code {
    match error {
        raft::Error::NoLeader
        | raft::Error::LeaderChanged
        | raft::Error::Timeout
        | raft::Error::Stopped
        | raft::Error::Fatal(_) => Code::Unavailable,
        raft::Error::NotLeader | raft::Error::Unreadable(_) => Code::FailedPrecondition,
        // etcd sends this error without a gRPC status.
        raft::Error::TooManyRequests => Code::Unknown,
    }
}

fn raft_message(error: &raft::Error) -> Cow<'static, str> {
    Cow::Borrowed(match error {
        raft::Error::NoLeader => "etcdserver: no leader",
        raft::Error::NotLeader => "etcdserver: not leader",
        raft::Error::LeaderChanged => "etcdserver: leader changed",
        raft::Error::Timeout => "etcdserver: request timed out",
        raft::Error::TooManyRequests => "etcdserver: too many requests",
        // The cause is logged. The client only needs to know that the member is unavailable.
        raft::Error::Stopped | raft::Error::Fatal(_) => "etcdserver: server stopped",
        raft::Error::Unreadable(_) => return Cow::Owned(format!("{PREFIX}{error}")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Covers the rows of etcd's `rpctypes` table that this layer can produce, with the codes seen
    /// on the wire.
    #[test]
    fn codes_and_messages_match_etcd() {
        use crate::api::grpc::validate::Error as C;
        use crate::raft::Error as R;
        use crate::raft::membership::Error as M;
        use kelson_store::state::Error as S;
        use kelson_store::state::auth::Error as A;
        let table: [(Error, Code, &str); 62] = [
            (C::EmptyKey.into(), Code::InvalidArgument, "etcdserver: key is not provided"),
            (C::EmptyOperation.into(), Code::InvalidArgument, "etcdserver: key not found"),
            (C::ValueProvided.into(), Code::InvalidArgument, "etcdserver: value is provided"),
            (C::LeaseProvided.into(), Code::InvalidArgument, "etcdserver: lease is provided"),
            (C::TooManyOperations.into(), Code::InvalidArgument, "etcdserver: too many operations in txn request"),
            (C::DuplicateKey.into(), Code::InvalidArgument, "etcdserver: duplicate key given in txn request"),
            (C::InvalidSortOption.into(), Code::InvalidArgument, "etcdserver: invalid sort option"),
            (C::TooLarge.into(), Code::InvalidArgument, "etcdserver: request is too large"),
            (C::LeaseTtlTooLarge.into(), Code::OutOfRange, "etcdserver: too large lease TTL"),
            (C::MemberUrls.into(), Code::InvalidArgument, "etcdserver: given member URLs are invalid"),
            (C::ClientApiVersion.into(), Code::InvalidArgument, "etcdserver: invalid client api version"),
            (C::StreamSort.into(), Code::Unimplemented, "RangeStream does not support custom sort orders"),
            (C::StreamFilter.into(), Code::Unimplemented, "RangeStream does not support revision filters"),
            (S::Compacted.into(), Code::OutOfRange, "etcdserver: mvcc: required revision has been compacted"),
            (S::FutureRevision.into(), Code::OutOfRange, "etcdserver: mvcc: required revision is a future revision"),
            (S::KeyNotFound.into(), Code::InvalidArgument, "etcdserver: key not found"),
            (S::LeaseNotFound.into(), Code::NotFound, "etcdserver: requested lease not found"),
            (S::LeaseExists.into(), Code::FailedPrecondition, "etcdserver: lease already exists"),
            (S::NoSpace.into(), Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded"),
            (S::Corrupt.into(), Code::DataLoss, "etcdserver: corrupt cluster"),
            (R::NoLeader.into(), Code::Unavailable, "etcdserver: no leader"),
            (R::NotLeader.into(), Code::FailedPrecondition, "etcdserver: not leader"),
            (R::LeaderChanged.into(), Code::Unavailable, "etcdserver: leader changed"),
            (R::Timeout.into(), Code::Unavailable, "etcdserver: request timed out"),
            (R::TooManyRequests.into(), Code::Unknown, "etcdserver: too many requests"),
            (R::Stopped.into(), Code::Unavailable, "etcdserver: server stopped"),
            (R::Fatal("disk".into()).into(), Code::Unavailable, "etcdserver: server stopped"),
            (M::NotFound.into(), Code::NotFound, "etcdserver: member not found"),
            (M::UrlExists.into(), Code::FailedPrecondition, "etcdserver: Peer URLs already exists"),
            (
                M::NotEnoughStarted.into(),
                Code::Unknown,
                "etcdserver: re-configuration failed due to not enough started members",
            ),
            (M::Unhealthy.into(), Code::Unavailable, "etcdserver: unhealthy cluster"),
            (M::NotLearner.into(), Code::FailedPrecondition, "etcdserver: can only promote a learner member"),
            (
                M::LearnerNotReady.into(),
                Code::FailedPrecondition,
                "etcdserver: can only promote a learner member which is in sync with leader",
            ),
            (M::TooManyLearners.into(), Code::FailedPrecondition, "etcdserver: too many learner members in cluster"),
            (M::BadTransferee.into(), Code::FailedPrecondition, "etcdserver: bad leader transferee"),
            (Error::Learner, Code::FailedPrecondition, "etcdserver: rpc not supported for learner"),
            (Error::UnknownAlarmAction, Code::InvalidArgument, "etcdserver: unknown alarm action"),
            (Error::UnknownDowngradeAction, Code::Unknown, "etcdserver: unknown method"),
            (Error::DowngradeFormat, Code::InvalidArgument, "etcdserver: wrong downgrade target version format"),
            (Error::DowngradeTarget, Code::InvalidArgument, "etcdserver: invalid downgrade target version"),
            (
                Error::DowngradeInProgress,
                Code::FailedPrecondition,
                "etcdserver: cluster has a downgrade job in progress",
            ),
            (A::RootUserMissing.into(), Code::FailedPrecondition, "etcdserver: root user does not exist"),
            (A::RootRoleMissing.into(), Code::FailedPrecondition, "etcdserver: root user does not have root role"),
            (A::UserExists.into(), Code::FailedPrecondition, "etcdserver: user name already exists"),
            (A::UserEmpty.into(), Code::InvalidArgument, "etcdserver: user name is empty"),
            (A::UserNotFound.into(), Code::FailedPrecondition, "etcdserver: user name not found"),
            (A::RoleExists.into(), Code::FailedPrecondition, "etcdserver: role name already exists"),
            (A::RoleNotFound.into(), Code::FailedPrecondition, "etcdserver: role name not found"),
            (A::RoleEmpty.into(), Code::InvalidArgument, "etcdserver: role name is empty"),
            (A::Failed.into(), Code::InvalidArgument, "etcdserver: authentication failed, invalid user ID or password"),
            (A::PermissionNotGiven.into(), Code::InvalidArgument, "etcdserver: permission not given"),
            (A::Denied.into(), Code::PermissionDenied, "etcdserver: permission denied"),
            (A::RoleNotGranted.into(), Code::FailedPrecondition, "etcdserver: role is not granted to the user"),
            (
                A::PermissionNotGranted.into(),
                Code::FailedPrecondition,
                "etcdserver: permission is not granted to the role",
            ),
            (A::NotEnabled.into(), Code::FailedPrecondition, "etcdserver: authentication is not enabled"),
            (A::OldRevision.into(), Code::InvalidArgument, "etcdserver: revision of auth store is old"),
            (A::InvalidManagement.into(), Code::InvalidArgument, "etcdserver: invalid auth management"),
            (
                A::NoPasswordUser.into(),
                Code::Unknown,
                "auth: authentication failed, password was given for no password user",
            ),
            (Error::InvalidToken, Code::Unauthenticated, "etcdserver: invalid auth token"),
            (Error::PasswordTooLong, Code::Unknown, "bcrypt: password length exceeds 72 bytes"),
            (Error::VerifyOnly, Code::Unknown, "auth: token signing attempted with verify-only key"),
            (Error::Bcrypt("x".into()), Code::Unknown, "bcrypt: x"),
        ];
        for (error, code, text) in table {
            let status = Status::from(error.clone());
            assert_eq!((status.code(), status.message()), (code, text), "{error:?}");
        }
    }
}
