//! Opens the on-disk [`Backend`]. Only this module names the implementation. Startup, verification
//! and salvage get their backend here and depend only on the trait, which `tests/tidy` enforces.

use std::io;
use std::path::Path;

use super::sled::SledBackend;
use super::{Backend, Error};

pub use super::sled::SledConfig as Options;

/// The result of [`open`].
pub struct OpenedBackend {
    /// The backend, ready for use.
    pub backend: Box<dyn Backend>,
    /// True if the existing backend was corrupt or failed the check, and was quarantined and
    /// replaced by an empty backend.
    pub is_replaced: bool,
}

/// Opens the backend, or creates an empty one. No other process may have the directory open.
///
/// `check` validates the content on another thread. The caller must discard anything that `check`
/// has read if the backend is replaced.
///
/// # Errors
/// Returns only environment errors, such as a full disk. Corruption leads to quarantine instead.
pub fn open(
    options: Options,
    check: impl FnOnce(&dyn Backend) -> Result<(), String> + Send + 'static,
) -> Result<OpenedBackend, Error> {
    let (backend, quarantined) = SledBackend::reopen_or_quarantine(options, move |backend| check(backend))?;
    Ok(OpenedBackend { backend: Box::new(backend), is_replaced: quarantined.is_some() })
}

/// Like [`open`], without a check. If `may_rotate_key` is set and the backend's encryption differs
/// from the configuration, the backend is replaced by an empty one.
///
/// # Errors
/// See [`open`].
pub fn reopen(options: &Options, may_rotate_key: bool) -> Result<Box<dyn Backend>, Error> {
    let empty = if may_rotate_key { SledBackend::replace_outdated(options)? } else { None };
    match empty {
        Some(empty) => Ok(Box::new(empty)),
        None => Ok(open(options.clone(), |_| Ok(()))?.backend),
    }
}

/// Opens the backend, runs `check` and closes the backend again. Corruption is reported as
/// `Ok(Err(reason))`, and nothing is quarantined.
///
/// # Errors
/// Returns only environment errors.
pub fn examine(
    options: Options,
    check: impl FnOnce(&dyn Backend) -> Result<(), String> + Send + 'static,
) -> Result<Result<(), String>, Error> {
    SledBackend::examine(options, move |backend| check(backend))
}

/// Deletes the backend without opening it. The caller must have shown that it is redundant.
///
/// # Errors
/// Fails on an I/O error.
pub fn discard(options: &Options) -> Result<(), Error> {
    SledBackend::discard(&options.dir)
}

/// Returns the index of the last WAL entry that the backend probably holds, without opening the
/// backend. Only earlier releases wrote this hint.
pub fn applied_hint(options: &Options) -> Option<u64> {
    SledBackend::applied_hint(&options.dir)
}

/// Copies the backend to the new directory `to` and returns the options that open the copy. Opening
/// a backend writes to it, so read-only callers open a copy. The copy shares the blob files of an
/// earlier release.
///
/// # Errors
/// Returns I/O errors other than corruption, or [`io::ErrorKind::FileTooLarge`] if the copy would
/// exceed `bytes_max`.
pub fn copy(options: &Options, to: &Path, bytes_max: u64) -> io::Result<Options> {
    SledBackend::copy(&options.dir, to, bytes_max)?;
    Ok(Options { dir: to.to_owned(), ..options.clone() })
}
