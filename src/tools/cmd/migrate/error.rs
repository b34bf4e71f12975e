//! The errors of a migration, classified by what the caller does next.

use kelson_server::bootstrap;

/// The result of a step of a migration.
pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// The reason why a step failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// A member is unreachable or rejected a request. The caller reconnects.
    #[error("{0}")]
    Unavailable(String),
    /// A watch cannot bring the target up to date, so it needs a new snapshot.
    #[error("{0}")]
    NeedsSnapshot(String),
    /// The target's data differs from the source's.
    #[error("{0}")]
    Diverged(String),
    /// Any other error that a retry cannot fix.
    #[error("{0}")]
    Fatal(String),
}

impl Error {
    /// Combines the failures of all endpoints of a cluster.
    pub(crate) fn all_unavailable(failures: Vec<Self>) -> Self {
        Self::Unavailable(failures.iter().map(Self::to_string).collect::<Vec<_>>().join("; "))
    }
}

impl From<bootstrap::Error> for Error {
    fn from(error: bootstrap::Error) -> Self {
        Self::Fatal(error.to_string())
    }
}
