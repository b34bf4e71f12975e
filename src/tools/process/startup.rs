//! Process setup for the long-running commands: the server, `dev` and the proxies.

use std::path::Path;
use std::process::ExitCode;

use kelson_base::clock::Clock;
use kelson_base::config::{self, LogFormat};
use kelson_base::logging;
use kelson_base::os;
use kelson_base::task;
use kelson_server::raft::transport::REMOVED;

use super::{memory_tuning, seccomp_probe};

/// Returns true if the binary was invoked under the file name `name`.
pub(crate) fn is_invoked_as(name: &str) -> bool {
    std::env::args_os().next().is_some_and(|program| Path::new(&program).file_name().is_some_and(|file| file == name))
}

/// Installs the global logger.
pub(crate) fn init_log(log: &config::Log) -> Result<(), logging::Error> {
    let (clock, mut log) = (Clock::system(), log.clone());
    if is_invoked_as("etcd") {
        // Default to JSON even on a terminal, because tools parse etcd's log there too.
        log.format.get_or_insert(LogFormat::Json);
    }
    logging::init(&log, move || clock.now())
}

/// Raises the soft open file limit to the hard limit, because each connection needs a descriptor.
pub(crate) fn raise_open_file_limit() {
    if let Err(error) = os::process::raise_descriptor_limit(u64::MAX) {
        tracing::warn!(%error, "cannot raise the open file limit");
    }
}

/// Runs a member or proxy on a new runtime, and logs its failure.
pub(crate) fn block_on(member: impl Future<Output = Result<(), String>>) -> ExitCode {
    raise_open_file_limit();
    seccomp_probe::probe_all();
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            tracing::error!(%error, "cannot start the runtime");
            return ExitCode::FAILURE;
        }
    };
    task::spawn_on(runtime.handle(), memory_tuning::tune_huge_pages());
    match runtime.block_on(member) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!(error, "the member failed");
            ExitCode::FAILURE
        }
    }
}

/// Logs that this member was removed from the cluster. As in etcd, the process then exits
/// successfully, so that a supervisor that restarts on failure leaves it stopped.
pub(crate) fn log_removal(reason: &str) {
    tracing::warn!(error = reason, "server error");
    // After a forced recovery, the directory may hold the only copy of a write. The reason then
    // continues with its own advice.
    if !reason.starts_with(&format!("{REMOVED}: ")) {
        tracing::warn!("data-dir used by this member must be removed");
    }
}
