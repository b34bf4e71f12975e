//! Opens the [`Engine`] that a checkpoint has on a disk. The only place that says which one that is: whoever starts, verifies or salvages a
//! member gets it here, and knows the trait alone. `tests/tidy.rs` keeps it so.

use std::io;
use std::path::Path;

pub use super::sled::SledConfig as Options;
use super::sled::SledEngine;
use super::{Engine, Error};

/// An engine that can be used.
pub struct Opened {
    /// It.
    pub engine: Box<dyn Engine>,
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
    check: impl FnOnce(&dyn Engine) -> Result<(), String> + Send + 'static,
) -> Result<Opened, Error> {
    let (engine, aside) = SledEngine::reopen_or_set_aside(options, move |engine| check(engine))?;
    Ok(Opened { engine: Box::new(engine), is_replaced: aside.is_some() })
}

/// As [`open`], without a check. With `may_renew` an empty one takes the place of one whose values are not encrypted as they would be now.
///
/// # Errors
/// As there.
pub fn reopen(options: &Options, may_renew: bool) -> Result<Box<dyn Engine>, Error> {
    let empty = if may_renew { SledEngine::replace_outdated(options)? } else { None };
    match empty {
        Some(empty) => Ok(Box::new(empty)),
        None => Ok(open(options.clone(), |_| Ok(()))?.engine),
    }
}

/// Opens the engine for `check` and closes it. If something is wrong with it, it stays where it is, and `Err` within `Ok` says what.
///
/// # Errors
/// When the machine is at fault.
pub fn examine(
    options: Options,
    check: impl FnOnce(&dyn Engine) -> Result<(), String> + Send + 'static,
) -> Result<Result<(), String>, Error> {
    SledEngine::examine(options, move |engine| check(engine))
}

/// The last WAL entry that the engine probably holds, read without opening it.
pub fn applied_hint(options: &Options) -> Option<u64> {
    SledEngine::applied_hint(&options.dir)
}

/// Copies the engine to the new directory `to` and returns the options that open the copy. Opening
/// an engine writes to it, so read-only callers open a copy. The copy refers to the original's
/// blob files.
///
/// # Errors
/// Any I/O error but corruption; [`io::ErrorKind::FileTooLarge`] above `bytes_max` bytes.
pub fn copy(options: &Options, to: &Path, bytes_max: u64) -> io::Result<Options> {
    SledEngine::copy(&options.dir, to, bytes_max)?;
    Ok(Options { dir: to.to_owned(), ..options.clone() })
}
