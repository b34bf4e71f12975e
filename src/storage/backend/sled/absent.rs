//! Stand-in for the sled backend in builds without the `full` feature. The index stays in memory,
//! so a member rebuilds it from the data files at every start. An existing on-disk index is left
//! untouched, and a full build later treats it as stale.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::Error;
use super::memory::MemoryBackend;
use crate::storage::encryption::Cipher;

/// The in-memory backend, under the name that the full build uses.
pub type SledBackend = MemoryBackend;

/// Mirrors the configuration of the real sled backend.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the fields are documented in the full build")]
pub struct SledConfig {
    pub dir: PathBuf,
    pub cache_bytes: usize,
    pub open_timeout: Duration,
    pub cipher: Option<Cipher>,
}

impl SledBackend {
    /// Returns an empty backend. Nothing is ever quarantined.
    ///
    /// # Errors
    /// Fails if `check` fails.
    pub fn reopen_or_quarantine(
        config: SledConfig,
        check: impl FnOnce(&Self) -> Result<(), String>,
    ) -> Result<(Self, Option<!>), Error> {
        let backend = Self::default();
        check(&backend).map_err(|reason| Error::Corrupt { path: config.dir, reason })?;
        Ok((backend, None))
    }

    /// Returns `None`, because there is no on-disk backend to replace.
    ///
    /// # Errors
    /// Never fails.
    pub fn replace_outdated(_: &SledConfig) -> Result<Option<Self>, Error> {
        Ok(None)
    }

    /// Deletes nothing, because this build cannot show that sled's files are redundant.
    ///
    /// # Errors
    /// Never fails.
    pub fn discard(_: &Path) -> Result<(), Error> {
        Ok(())
    }

    /// This build writes no hint.
    pub fn applied_hint(_: &Path) -> Option<u64> {
        None
    }

    /// Copies nothing, because this build cannot open the copy.
    ///
    /// # Errors
    /// Never fails.
    pub fn copy(_: &Path, _: &Path, _: u64) -> io::Result<()> {
        Ok(())
    }

    /// Reports, as `Ok(Err(reason))`, that this build cannot read sled's files.
    ///
    /// # Errors
    /// Never fails.
    pub fn examine(_: SledConfig, _: impl FnOnce(&Self) -> Result<(), String>) -> Result<Result<(), String>, Error> {
        Ok(Err(crate::config::missing_feature("on-disk indexes")))
    }
}
