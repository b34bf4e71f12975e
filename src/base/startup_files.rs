//! Files that a member reads only at startup: its configuration file, its JWT keys and the CA
//! bundle of its object store.
//!
//! A member that restarts itself must not read them again. A pipe would be empty, and an edit would
//! take effect at a moment that the operator did not choose. The binary therefore retains their
//! contents, and passes them to the process that replaces it.

use std::ffi::OsString;
use std::io;
use std::path::Path;

use parking_lot::Mutex;

/// Paths and their contents.
pub type Contents = Vec<(OsString, Vec<u8>)>;

/// `None` in an embedded member, whose host may start it again with other files at the same paths.
static RETAINED: Mutex<Option<Contents>> = Mutex::new(None);

/// Makes this process read each startup file only once, and those in `inherited` not at all.
pub fn retain(inherited: Contents) {
    *RETAINED.lock() = Some(inherited);
}

/// Returns the files that have been retained so far.
pub fn retained() -> Contents {
    RETAINED.lock().clone().unwrap_or_default()
}

/// Returns the retained content of `path`, or else calls `read_file`.
///
/// # Errors
/// Those of `read_file`.
pub fn read(path: &Path, read_file: impl FnOnce() -> io::Result<Vec<u8>>) -> io::Result<Vec<u8>> {
    if let Some((_, bytes)) = RETAINED.lock().iter().flatten().find(|(retained, _)| retained == path) {
        return Ok(bytes.clone());
    }
    let bytes = read_file()?;
    if let Some(retained) = &mut *RETAINED.lock() {
        retained.push((path.into(), bytes.clone()));
    }
    Ok(bytes)
}
