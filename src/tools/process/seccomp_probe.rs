//! Tries [optional system calls](optional) in a child process, which a seccomp filter may kill in
//! the member's place. The child is this binary under another name. Without a filter, none starts.

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, ExitCode};

use kelson_base::os::{self, optional};
use optional::Call;

/// The program name of the child.
pub(crate) const PROGRAM: &str = "kelson-seccomp-probe";

/// Returns true if a child process survives `call`.
pub(crate) fn survives(call: Call) -> bool {
    let child = std::env::current_exe().and_then(|binary| Command::new(binary).arg0(PROGRAM).arg(call.name()).output());
    child.is_ok_and(|child| child.status.success())
}

/// Probes all calls now, so that no request waits for a child process.
pub(crate) fn probe_all() {
    for call in Call::ALL.into_iter().filter(|call| !call.is_safe()) {
        tracing::info!(call = call.name(), "skipping an optional system call, because of the seccomp filter");
    }
}

/// Runs the child, which makes the call that its argument names, without any effect.
pub(crate) fn run() -> ExitCode {
    let name = std::env::args_os().nth(1).unwrap_or_default();
    let (Some(call), Ok(())) = (Call::ALL.into_iter().find(|call| name == call.name()), optional::become_probe())
    else {
        return ExitCode::FAILURE;
    };
    // Every caller handles an error, so only survival counts.
    let _has_succeeded = match call {
        Call::Lchown => os::fs::set_owner(Path::new(""), 0, 0).is_ok(),
    };
    ExitCode::SUCCESS
}
