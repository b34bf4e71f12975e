//! Runs the child commands of `watch` and `lock`. A child inherits stdout and stderr, and its stdin
//! is empty.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus, Stdio};

use bytes::Bytes;
use kelson_base::task;

use crate::args::quote::quote;
use crate::args::{ExitError, exit};
use crate::common::go_error_text;

/// Go's exit code for a child killed by a signal.
const EXIT_SIGNALED: u8 = 255;

/// Signal names as Go prints them.
const SIGNAL_NAMES: [(i32, &str); 11] = [
    (1, "hangup"),
    (2, "interrupt"),
    (3, "quit"),
    (4, "illegal instruction"),
    (6, "aborted"),
    (7, "bus error"),
    (8, "floating point exception"),
    (9, "killed"),
    (11, "segmentation fault"),
    (13, "broken pipe"),
    (15, "terminated"),
];

/// Runs `argv` to completion. A failure carries Go's error text and the child's exit code.
pub(crate) async fn run(
    argv: &[Bytes],
    environment: impl IntoIterator<Item = (&'static str, String)>,
) -> Result<(), ExitError> {
    let to_os_string = |arg: &Bytes| OsStr::from_bytes(arg).to_owned();
    let (name, arguments) = argv.split_first().expect("argv must not be empty");
    let mut program = Command::new(to_os_string(name));
    program.args(arguments.iter().map(to_os_string)).envs(environment).stdin(Stdio::null());
    match task::spawn_blocking(move || program.status()).await.map_err(ExitError::error)? {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(exit_error(status)),
        Err(error) if error.kind() == io::ErrorKind::NotFound && !name.contains(&b'/') => {
            Err(ExitError::error(format!("exec: {}: executable file not found in $PATH", quote(name))))
        }
        Err(error) => Err(ExitError::error(format!("fork/exec {}: {}", name.escape_ascii(), go_error_text(&error)))),
    }
}

fn exit_error(status: ExitStatus) -> ExitError {
    match (status.code(), status.signal()) {
        (Some(code), _) => ExitError::new(u8::try_from(code).unwrap_or(exit::ERROR), format!("exit status {code}")),
        (None, signal) => {
            let signal = signal.unwrap_or_default();
            let name = SIGNAL_NAMES.iter().find(|(number, _)| *number == signal).map(|(_, name)| (*name).to_owned());
            ExitError::new(EXIT_SIGNALED, format!("signal: {}", name.unwrap_or_else(|| format!("signal {signal}"))))
        }
    }
}
