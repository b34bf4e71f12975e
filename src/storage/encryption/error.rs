//! Why keys are not to be had.

use std::path::PathBuf;

/// Why data cannot be read, or cannot be encrypted. Each is one line.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file with the keys cannot be read.
    #[error("--encryption-key-file: cannot read {}: {source}", .path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The system's words.
        source: std::io::Error,
    },
    /// There is something else in it.
    #[error(
        "--encryption-key-file: line {line} of {} is not a valid key; expected 32 bytes in base64 (openssl rand \
         -base64 32)",
        .path.display()
    )]
    Line {
        /// The file.
        path: PathBuf,
        /// From 1 on.
        line: usize,
    },
    /// It holds nothing.
    #[error("--encryption-key-file: there is no key in {}", .0.display())]
    NoKey(PathBuf),
    /// The address of a KMS is none.
    #[error("--encryption-kms: invalid address \"{0}\"; expected a socket such as unix:///run/kms.sock")]
    Address(String),
    /// The KMS did not do it.
    #[error("the KMS at {address} {reason}")]
    Kms {
        /// Its socket.
        address: String,
        /// What it says, or what became of the connection.
        reason: String,
    },
    /// Nobody has the key.
    #[error("the data is encrypted with {what} {id}, which is not available: {there}")]
    Missing {
        /// What kind of key it is.
        what: &'static str,
        /// Which.
        id: String,
        /// What is, and which flag takes it.
        there: String,
    },
    /// There is a key of this name, and it is not the one.
    #[error("key {id} does not decrypt the data keys: either it is the wrong key or the data keys are corrupt")]
    Wrong {
        /// Which.
        id: String,
    },
    /// The list of data keys is damaged.
    #[error("the list of data keys is corrupt")]
    Damaged,
    /// A file was encrypted with a data key that is not in the list.
    #[error("the data is encrypted with data key {0:016x}, which this member does not have")]
    Unknown(u64),
    /// The KMS names one key and uses another.
    #[error("the KMS reports key {says} as current but encrypted with key {uses}")]
    Changing {
        /// The one that it names.
        says: String,
        /// The other one.
        uses: String,
    },
    /// The list could not be written.
    #[error("cannot write the list of data keys: {0}")]
    Write(#[from] std::io::Error),
}

impl Error {
    /// Whether nobody has the key, now and later.
    pub fn is_key_unavailable(&self) -> bool {
        matches!(self, Self::Missing { .. } | Self::Wrong { .. })
    }

    /// Whether a KMS may do later what it did not do.
    pub fn is_kms_error(&self) -> bool {
        matches!(self, Self::Kms { .. } | Self::Changing { .. })
    }
}
