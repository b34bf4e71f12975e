//! The `jepsen` command. Exit codes: 0 valid, 1 invalid, 2 inconclusive or interrupted.

mod cli;

use std::process::ExitCode;

use clap::Parser;
use jepsen::report::Verdict;

use self::cli::commands::{Cli, Command};
use self::cli::run;
use self::cli::workloads::report_abort;

/// Returns true if this `/proc/PID/status` shows that SIGHUP is ignored, as it is under `nohup`.
fn ignores_hangup(status: &str) -> bool {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).is_some_and(|mask| mask & 1 == 1)
}

/// Waits for SIGHUP. Never completes if the signal is ignored.
async fn wait_for_sighup() {
    let ignored = std::fs::read_to_string("/proc/self/status").is_ok_and(|status| ignores_hangup(&status));
    if !ignored && let Ok(mut hangup) = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::hangup()) {
        hangup.recv().await;
    } else {
        std::future::pending::<()>().await;
    }
}

fn main() -> ExitCode {
    let command = Cli::parse().command;
    // These two run as children of another run. A namespace of their own would pin its mounts.
    if !matches!(command, Command::Impostor { .. } | Command::Attack { .. }) {
        // Only the calling thread moves, so this precedes all other threads. The failure of an
        // unprivileged harness is reported by each run that needs a mount.
        jepsen::chaosfs::enter_mount_namespace().ok();
        jepsen::progress::start();
    }
    run_until_signal(command)
}

#[tokio::main(flavor = "current_thread")]
async fn run_until_signal(command: Command) -> ExitCode {
    let mut terminate = match tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate()) {
        Ok(terminate) => terminate,
        Err(error) => {
            eprintln!("jepsen: {error}");
            return ExitCode::from(2);
        }
    };
    // A signal drops the run, which kills its servers and unmounts its file systems.
    let result = tokio::select! {
        result = run(command) => result,
        _ = tokio::signal::ctrl_c() => Err(anyhow::anyhow!("interrupted")),
        _ = terminate.recv() => Err(anyhow::anyhow!("terminated")),
        // The terminal is gone, so print nothing.
        () = wait_for_sighup() => return ExitCode::from(Verdict::Inconclusive.exit_code()),
    };
    match result {
        Ok(verdict) => ExitCode::from(verdict.exit_code()),
        Err(error) => ExitCode::from(report_abort(&error).exit_code()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_sighup_is_detected() {
        assert!(ignores_hangup("SigBlk:\t0000000000000000\nSigIgn:\t0000000000001001\n"));
        assert!(!ignores_hangup("SigBlk:\t0000000000000001\nSigIgn:\t0000000000001000\n"));
    }
}
