//! In place of sled where it is left out: the checkpoint lies in memory, and a member with a data directory begins with its
//! snapshot and its log. One that was written before stays as it is, and whoever has sled finds it too old.

use std::convert::Infallible;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::Error;
use super::memory::MemoryBackend;
use crate::storage::encryption::Cipher;

/// In memory.
pub type SledBackend = MemoryBackend;

/// As sled would have it.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the fields are documented in the full build")]
pub struct SledConfig {
    pub dir: PathBuf,
    pub cache_bytes: usize,
    pub open_timeout: Duration,
    pub bytes_per_second: Option<u64>,
    pub cipher: Option<Cipher>,
}

impl SledBackend {
    /// An empty one; nothing is ever set aside.
    ///
    /// # Errors
    /// What `check` finds wrong with it.
    pub fn reopen_or_quarantine(
        config: SledConfig,
        check: impl FnOnce(&Self) -> Result<(), String>,
    ) -> Result<(Self, Option<Infallible>), Error> {
        let backend = Self::default();
        check(&backend).map_err(|reason| Error::Corrupt { path: config.dir, reason })?;
        Ok((backend, None))
    }

    /// There is none to replace.
    ///
    /// # Errors
    /// None.
    pub fn replace_outdated(_: &SledConfig) -> Result<Option<Self>, Error> {
        Ok(None)
    }

    /// This build writes no hint.
    pub fn applied_hint(_: &Path) -> Option<u64> {
        None
    }

    /// Copies nothing, because this build cannot open the copy.
    ///
    /// # Errors
    /// None.
    pub fn copy(_: &Path, _: &Path, _: u64) -> io::Result<()> {
        Ok(())
    }

    /// Nobody can look at what sled wrote.
    ///
    /// # Errors
    /// None; why it cannot be looked at is `Err` within `Ok`.
    pub fn examine(_: SledConfig, _: impl FnOnce(&Self) -> Result<(), String>) -> Result<Result<(), String>, Error> {
        Ok(Err(crate::config::missing_feature("on-disk checkpoints")))
    }
}
