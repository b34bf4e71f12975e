//! Restarts a failed member with the configuration that it was running with. Called by
//! `cmd::server`.
//!
//! The process is replaced, because a restart within it could keep threads, memory and mapped files
//! of the failed member. The new process gets the same arguments and environment, and inherits a
//! descriptor with the contents of the [`startup_files`]. These may hold keys, so they do not travel
//! in the environment. The new process may be a later release, which must still read them:
//!
//! ```text
//! JSON := [[{"Unix": [path bytes]}, [content bytes]], ...]
//! ```

use std::convert::Infallible;
use std::fs::File;
use std::io::{self, BufReader, Seek, Write};
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use kelson_base::{log_backlog, os, startup_files};

/// Holds the number of the inherited descriptor.
const DESCRIPTOR_VARIABLE: &str = "KELSON_RESTART_DESCRIPTOR";

/// Starts to retain the startup files, beginning with those of the process that this one replaced.
/// Must be called while the process has only one thread, and before it opens any file.
///
/// # Errors
/// Fails if the inherited descriptor cannot be read.
#[expect(unsafe_code, reason = "the standard library cannot safely adopt a descriptor or remove a variable")]
pub(crate) fn retain_startup_files() -> io::Result<()> {
    let mut inherited = Vec::new();
    if let Ok(number) = std::env::var(DESCRIPTOR_VARIABLE) {
        let descriptor: RawFd = number.parse::<u16>().map_err(io::Error::other)?.into();
        // SAFETY: no other thread is running yet, and `replace_process` opened the descriptor for
        // this function alone.
        let file = unsafe {
            std::env::remove_var(DESCRIPTOR_VARIABLE);
            File::from_raw_fd(descriptor)
        };
        inherited = serde_json::from_reader(BufReader::new(file))?;
    }
    startup_files::retain(inherited);
    Ok(())
}

/// Replaces this process with a new run of its command line, whose startup makes the repair.
///
/// # Errors
/// Returns only on failure.
pub(crate) fn replace_process() -> io::Result<Infallible> {
    let mut file = os::fs::anonymous_file()?;
    file.write_all(&serde_json::to_vec(&startup_files::retained())?)?;
    file.rewind()?;
    // Unlike the original, a duplicate stays open in the new process.
    let inherited = rustix::io::dup(&file)?;
    log_backlog::flush(log_backlog::EXIT_TIMEOUT);
    let exec = |binary: &Path| {
        let mut args = std::env::args_os();
        let mut command = Command::new(binary);
        command.env(DESCRIPTOR_VARIABLE, inherited.as_raw_fd().to_string());
        command.arg0(args.next().unwrap_or_default()).args(args).exec()
    };
    let binary = std::env::current_exe().unwrap_or_default();
    // Linux adds this suffix after a package upgrade has replaced the file.
    let replaced = binary.to_str().and_then(|path| path.strip_suffix(" (deleted)"));
    let error = exec(replaced.map_or(&binary, Path::new));
    // An upgrade may also have left nothing at that path. This link comes second, because it changes
    // the name of the process.
    Err(os::process::running_binary_link().map_or(error, exec))
}
