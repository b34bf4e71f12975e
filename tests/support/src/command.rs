//! Runs command-line tools and other child processes. `member` runs the members.

use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

/// A child process that is killed on drop, so that a failed test does not leak it.
pub struct ChildGuard(pub Child);

impl ChildGuard {
    /// Returns true if the process has exited.
    pub fn has_exited(&mut self) -> bool {
        self.0.try_wait().expect("a child can be asked").is_some()
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        // In most tests the process has already exited.
        if self.0.kill().is_ok() {
            self.0.wait().expect("a child can be waited for");
        }
    }
}

/// Runs a command to its end.
pub fn run(program: impl AsRef<Path>, args: &[&str]) -> Output {
    let mut command = Command::new(program.as_ref());
    let has = |flag| args.iter().any(|arg| arg.starts_with(flag));
    // On a busy machine, the bcrypt hash of a login outlasts the default timeouts.
    if has("--user") && !has("--dial-timeout") && !has("--command-timeout") {
        command.envs([("ETCDCTL_DIAL_TIMEOUT", "1m"), ("ETCDCTL_COMMAND_TIMEOUT", "1m")]);
    }
    command.args(args).stdin(Stdio::null()).output().expect("the program starts")
}

/// Runs a command that must succeed and returns its stdout.
pub fn stdout_of(program: impl AsRef<Path>, args: &[&str]) -> String {
    let output = run(program, args);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{args:?}: {stderr}");
    String::from_utf8(output.stdout).unwrap()
}

/// Spawns `command` with stdout discarded and stderr inherited.
pub fn spawn(command: &mut Command) -> Child {
    command.stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap()
}
