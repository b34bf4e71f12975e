//! Decides if `snapshot save` and `backup save` encrypt their output. Encrypted data is written as
//! plaintext only when the operator passes `--in-clear`.

use std::sync::Arc;

use kelson_store::storage::encryption::Cipher;
use kelson_store::storage::fs::{Disk, RealDisk, encrypted};

use crate::args::{CommandError, Flag, Matches, switch};
use crate::common::encryption;

/// The `--in-clear` flag.
pub(crate) const FLAG: Flag =
    switch("in-clear", "Write an unencrypted file, as etcd's tools require, even if the source is encrypted.");

/// The encryption of the output file, as selected by the flags.
pub(crate) enum OutputMode {
    /// Encrypt with the first configured key, by writing through this disk.
    Encrypted(Arc<dyn Disk>),
    /// Plaintext, requested with `--in-clear`.
    Plaintext,
    /// Plaintext by default: neither keys nor `--in-clear` were given.
    Unspecified,
}

impl OutputMode {
    /// Derives the mode from [`FLAG`] and the key flags. Blocks while loading the keys.
    pub(crate) fn new(matches: &Matches) -> Result<Self, CommandError> {
        if matches.try_is_on(FLAG.name).map_err(CommandError::Usage)? {
            return Ok(Self::Plaintext);
        }
        match Cipher::for_files(&encryption(matches)).map_err(CommandError::failed)? {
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

    /// Returns the disk through which to write the file.
    pub(crate) fn disk(&self) -> Arc<dyn Disk> {
        match self {
            Self::Encrypted(disk) => disk.clone(),
            Self::Plaintext | Self::Unspecified => Arc::new(RealDisk),
        }
    }

    /// Returns a line to print after saving an encrypted file, or an empty string for plaintext.
    pub(crate) fn notice(&self) -> &'static str {
        match self {
            Self::Encrypted(_) => {
                "The file is encrypted: kelson needs the same keys to read it, and etcd's tools cannot read it\n"
            }
            Self::Plaintext | Self::Unspecified => "",
        }
    }
}
