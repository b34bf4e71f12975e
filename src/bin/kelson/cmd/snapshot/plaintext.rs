//! Whether a snapshot file is written encrypted or in clear, for `snapshot save` and `backup save`: of what was encrypted, one in
//! clear is made only for whoever says so.

use std::sync::Arc;

use kelson::internal::storage::encryption::Cipher;
use kelson::internal::storage::fs::encrypted;
use kelson::internal::storage::fs::{Disk, RealDisk};

use super::CommandError;
use super::flags::{Flag, Given};

/// Says so.
pub const FLAG: Flag =
    Flag::switch("in-clear", "Write an unencrypted file, as etcd's tools require, even if the source is encrypted.");

/// How the flags have a file written.
pub enum OutputMode {
    /// With the first of the keys, on this disk.
    Encrypted(Arc<dyn Disk>),
    /// In clear, as it was asked for.
    Plaintext,
    /// In clear, for no flag says anything.
    Unspecified,
}

impl OutputMode {
    /// By [`FLAG`] and the flags for keys. Blocks.
    pub fn new(matches: &Given) -> Result<Self, CommandError> {
        if matches.is_on(FLAG.name).map_err(CommandError::Usage)? {
            return Ok(Self::Plaintext);
        }
        match Cipher::for_files(&matches.encryption()).map_err(CommandError::failed)? {
            None => Ok(Self::Unspecified),
            Some(cipher) if cipher.current().is_some() => {
                Ok(Self::Encrypted(encrypted::wrap(Arc::new(RealDisk), Some(&cipher))))
            }
            Some(_) => Err(CommandError::Failed(
                "the first encryption key is \"none\", so the file would be unencrypted: pass --in-clear to allow \
                 this"
                    .to_owned(),
            )),
        }
    }

    /// Where the file is to be written.
    pub fn disk(&self) -> Arc<dyn Disk> {
        match self {
            Self::Encrypted(disk) => disk.clone(),
            Self::Plaintext | Self::Unspecified => Arc::new(RealDisk),
        }
    }

    /// What is said of the file, as a line of its own if it is anything.
    pub fn notice(&self) -> &'static str {
        match self {
            Self::Encrypted(_) => {
                "The file is encrypted: kelson needs the same keys to read it, and etcd's tools cannot read it\n"
            }
            Self::Plaintext | Self::Unspecified => "",
        }
    }
}
