//! Opens the [`Engine`] that a checkpoint has on a disk. The only place that says which one that is: whoever starts, verifies or salvages a
//! member gets it here, and knows the trait alone. `tests/tidy.rs` keeps it so.

use std::io;
use std::path::Path;

use super::sled::SledBackend;
pub use super::sled::SledConfig as Options;
use super::{Backend, Error};

/// An engine that can be used.
pub struct OpenedBackend {
    /// It.
    pub backend: Box<dyn Backend>,
    /// Whether it is an empty one, in the place of one that was damaged or did not fit, and was set aside.
    pub is_replaced: bool,
}

/// Opens the engine in a directory that no other process has open, or makes an empty one. `check` looks at it, on another thread, and says
/// what does not fit; what it has read is worth something only if the engine is not replaced.
///
/// # Errors
/// When the machine is at fault, and not the store.
pub fn open(
    options: Options,
    check: impl FnOnce(&dyn Backend) -> Result<(), String> + Send + 'static,
) -> Result<OpenedBackend, Error> {
    let (backend, quarantined) = SledBackend::reopen_or_quarantine(options, move |backend| check(backend))?;
    Ok(OpenedBackend { backend: Box::new(backend), is_replaced: quarantined.is_some() })
}

/// As [`open`], without a check. With `may_renew` an empty one takes the place of one whose values are not encrypted as they would be now.
///
/// # Errors
/// As there.
pub fn reopen(options: &Options, may_rotate_key: bool) -> Result<Box<dyn Backend>, Error> {
    let empty = if may_rotate_key { SledBackend::replace_outdated(options)? } else { None };
    match empty {
        Some(empty) => Ok(Box::new(empty)),
        None => Ok(open(options.clone(), |_| Ok(()))?.backend),
    }
}

/// Opens the engine for `check` and closes it. If something is wrong with it, it stays where it is, and `Err` within `Ok` says what.
///
/// # Errors
/// When the machine is at fault.
pub fn examine(
    options: Options,
    check: impl FnOnce(&dyn Backend) -> Result<(), String> + Send + 'static,
) -> Result<Result<(), String>, Error> {
    SledBackend::examine(options, move |backend| check(backend))
}

/// The last WAL entry that the engine probably holds, read without opening it.
pub fn applied_hint(options: &Options) -> Option<u64> {
    SledBackend::applied_hint(&options.dir)
}

/// Copies the engine to the new directory `to` and returns the options that open the copy. Opening
/// an engine writes to it, so read-only callers open a copy. The copy refers to the original's
/// blob files.
///
/// # Errors
/// Any I/O error but corruption; [`io::ErrorKind::FileTooLarge`] above `bytes_max` bytes.
pub fn copy(options: &Options, to: &Path, bytes_max: u64) -> io::Result<Options> {
    SledBackend::copy(&options.dir, to, bytes_max)?;
    Ok(Options { dir: to.to_owned(), ..options.clone() })
}
