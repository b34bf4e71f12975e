//! Errors from loading, wrapping and unwrapping encryption keys.

use std::path::PathBuf;

/// A key management failure. Each message is a single line.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The key file cannot be read.
    #[error("--encryption-key-file: cannot read {}: {source}", .path.display())]
    File {
        /// The key file.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// A line in the key file is invalid.
    #[error(
        "--encryption-key-file: line {line} of {} is not a valid key; expected 32 bytes in base64 (openssl rand \
         -base64 32)",
        .path.display()
    )]
    Line {
        /// The key file.
        path: PathBuf,
        /// The line number, starting at 1.
        line: usize,
    },
    /// The key file has no entries.
    #[error("--encryption-key-file: there is no key in {}", .0.display())]
    NoKey(PathBuf),
    /// The KMS address is invalid.
    #[error("--encryption-kms: invalid address \"{0}\"; expected a socket such as unix:///run/kms.sock")]
    Address(String),
    /// A KMS call failed.
    #[error("the KMS at {address} {reason}")]
    Kms {
        /// The plugin's socket address.
        address: String,
        /// The plugin's error or the connection failure.
        reason: String,
    },
    /// No configured provider has the required key-encryption key.
    #[error("the data is encrypted with {what} {id}, which is not available: {there}")]
    Missing {
        /// Distinguishes a key in a file from a KMS key.
        what: &'static str,
        /// The key ID.
        id: String,
        /// Lists the configured keys and the flags that supply keys.
        there: String,
    },
    /// A key with the required ID exists but fails to unwrap the data key.
    #[error("key {id} does not decrypt the data keys: either it is the wrong key or the data keys are corrupt")]
    Wrong {
        /// The key ID.
        id: String,
    },
    /// The list of data keys is corrupt.
    #[error("the list of data keys is corrupt")]
    Damaged,
    /// A file was encrypted with a data key that is not in the list.
    #[error("the data is encrypted with data key {0:016x}, which this member does not have")]
    Unknown(u64),
    /// The KMS encrypted with a different key than its status reported.
    #[error("the KMS reports key {says} as current but encrypted with key {uses}")]
    Changing {
        /// The key ID returned by `Status`.
        says: String,
        /// The key ID returned by `Encrypt`.
        uses: String,
    },
    /// The list of data keys could not be written.
    #[error("cannot write the list of data keys: {0}")]
    Write(#[from] std::io::Error),
}

impl Error {
    /// Returns true if the key is missing or wrong, so retrying cannot help.
    pub(crate) fn is_key_unavailable(&self) -> bool {
        matches!(self, Self::Missing { .. } | Self::Wrong { .. })
    }

    /// Returns true if the error came from a KMS and may be transient.
    pub(crate) fn is_kms_error(&self) -> bool {
        matches!(self, Self::Kms { .. } | Self::Changing { .. })
    }
}
