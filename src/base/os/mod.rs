//! Calls that differ between operating systems. The rest of the crate uses only POSIX, and
//! `tests/tidy` enforces that.
//!
//! Each function has a Linux implementation and a portable fallback, which macOS uses. Both are
//! compiled on Linux. In a debug build, `KELSON_PORTABLE_OS=1` selects the fallbacks, so that the
//! tests can run them without a Mac.

pub mod fs;
#[cfg(target_os = "macos")]
mod macos;
pub mod memory;
mod memory_limit;
pub mod net;
pub mod optional;
pub mod process;
pub(crate) mod search_list;
#[cfg(all(test, debug_assertions, target_os = "linux"))]
mod tests;

use std::path::Path;
use std::sync::LazyLock;

const PORTABLE_VARIABLE: &str = "KELSON_PORTABLE_OS";

/// Returns true if the Linux implementations are in use. This is a constant in release builds.
#[inline]
pub fn is_linux() -> bool {
    static IS_PORTABLE: LazyLock<bool> =
        LazyLock::new(|| std::env::var_os(PORTABLE_VARIABLE).is_some_and(|value| value == "1"));
    cfg!(target_os = "linux") && !(cfg!(debug_assertions) && *IS_PORTABLE)
}

/// Reads a file under `/proc` or `/sys`. Returns `None` if the system does not provide it.
fn read_kernel_file(path: impl AsRef<Path>) -> Option<String> {
    if is_linux() { std::fs::read_to_string(path).ok() } else { None }
}
