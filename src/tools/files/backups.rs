//! Opens and replays backups for the commands, and shows retries and progress on stderr.

use std::io::{self, IsTerminal};
use std::sync::Arc;

use kelson_base::config::Encryption;
use kelson_server::backup;
use kelson_server::backup::catalog::{Catalog, RestorePoint};
use kelson_server::backup::read::{Phase, Workspace};
use kelson_server::backup::restore::{RestoredState, restore_in};
use kelson_server::backup::store::BackupStore;
use parking_lot::Mutex;

use crate::args::print_stderr;
use crate::progress::Progress;

/// Opens the backups at `from`. Blocks.
pub(crate) fn open_location(from: &str, encryption: &Encryption) -> Result<(Arc<dyn BackupStore>, Catalog), String> {
    let erase_progress = if io::stderr().is_terminal() { "\r\x1b[K" } else { "" };
    let on_retry = move |notice: &str| print_stderr(&format!("{erase_progress}warning: {notice}"));
    backup::open_with(from, encryption, Box::new(on_retry))
}

/// Rebuilds the state that `--from` and `--at` name. Blocks.
pub(crate) fn replay(
    from: &str,
    at: Option<&str>,
    encryption: &Encryption,
    workspace: Workspace<'_>,
) -> Result<RestoredState, String> {
    let target = at.map_or(Ok(RestorePoint::Newest), backup::parse_at).map_err(|reason| format!("--at: {reason}"))?;
    let (store, catalog) = open_location(from, encryption)?;
    let progress = Mutex::new(Progress::new());
    let on_progress = |phase, bytes, total| progress.lock().update_step(label(phase), bytes, total);
    let mut workspace = workspace;
    workspace.on_progress = &on_progress;
    restore_in(&*store, &catalog, target, &workspace).map_err(|reason| format!("{from}: {reason}"))
}

fn label(phase: Phase) -> &'static str {
    match phase {
        Phase::Download => "1/3 downloading the base",
        Phase::Load => "2/3 loading the base",
        Phase::Replay => "3/3 replaying the log",
    }
}
