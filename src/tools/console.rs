//! Writes command output and errors without the logger, and without panicking on a closed pipe.

use std::io::{self, Write};
use std::process::ExitCode;

/// Prints a line to stderr, without needing the logger.
pub(crate) fn print_stderr(text: &str) {
    // There is nowhere to report that stderr is not writable.
    drop(writeln!(io::stderr(), "{text}"));
}

/// Prints a line to stderr, and returns a failure exit code.
pub(crate) fn print_error(text: &str) -> ExitCode {
    print_stderr(text);
    ExitCode::FAILURE
}

/// Prints the output of a command that exits with a failure whether or not stdout is writable.
pub(crate) fn print_before_failure(text: &str) {
    drop(write_stdout(text));
}

/// Prints a command's output and returns its exit code.
pub(crate) fn print(text: &str) -> ExitCode {
    match write_stdout(text) {
        Ok(()) => ExitCode::SUCCESS,
        // A reader that closes the pipe early, as in `kelson --help | head`, is not an error.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

/// Writes to stdout and flushes it.
pub(crate) fn write_stdout(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()
}
