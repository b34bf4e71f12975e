//! The kinds of failure to read a backup.

use std::error::Error;
use std::io::{self, ErrorKind};

use kelson_store::storage::encryption;

use crate::backup::encrypted::is_key_error;

/// A failure to read an object. Only a [loss](ReadError::is_loss) justifies going on without its
/// data, or advising an operator to.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The object may be intact. The store is down or denies access, or the object needs another
    /// key or a newer release.
    #[error("{0}")]
    Unavailable(String),
    /// The store responds, and does not have the object.
    #[error("{0}")]
    Missing(String),
    /// The object was read, and is invalid.
    #[error("{0}")]
    Corrupt(String),
    /// This machine cannot store what was read.
    #[error("{0}")]
    Local(String),
}

impl ReadError {
    /// Returns true if the object is missing or corrupt.
    pub fn is_loss(&self) -> bool {
        matches!(self, Self::Missing(_) | Self::Corrupt(_))
    }
}

/// Classifies the error of a `BackupStore`.
impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> Self {
        let text = error.to_string();
        match error.kind() {
            _ if lacks_key(&error) => Self::Unavailable(text),
            ErrorKind::NotFound => Self::Missing(text),
            ErrorKind::InvalidData => Self::Corrupt(text),
            _ => Self::Unavailable(text),
        }
    }
}

fn lacks_key(error: &io::Error) -> bool {
    let causes = std::iter::successors(Some(error as &(dyn Error + 'static)), |&error| error.source());
    causes
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|cause| is_key_error(cause) || cause.get_ref().is_some_and(|inner| inner.is::<encryption::Error>()))
}

/// Returns true if a request to a store may succeed later without an operator's help. That
/// includes `EIO` and `ESTALE`, with which network file systems report outages.
pub fn is_transient(error: &io::Error) -> bool {
    !matches!(
        error.kind(),
        ErrorKind::NotFound
            | ErrorKind::InvalidData
            | ErrorKind::InvalidInput
            | ErrorKind::InvalidFilename
            | ErrorKind::PermissionDenied
            | ErrorKind::NotADirectory
            | ErrorKind::IsADirectory
            | ErrorKind::Unsupported
            | ErrorKind::Other
    )
}
