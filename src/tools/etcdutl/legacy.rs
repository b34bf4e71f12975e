//! Commands of etcdutl 3.5 that later releases removed. etcdctl's v2 mode shares `backup`.

use std::fs;
use std::path::Path;

use kelson_store::storage::data_dir::DataDir;
use kelson_store::storage::fs::RealDisk;

use super::database::is_kelson_dir;
use crate::args::{Command, ExitError, Flag, Matches, print, print_stderr, switch, text};
use crate::snapshot::export;

const DATA_DIR: Flag = text("data-dir", "", "The member's data directory").required();
const WAL_DIR: Flag = text("wal-dir", "", "The member's WAL directory, if it is separate");
const BACKUP_DIR: Flag = text("backup-dir", "", "The data directory to create").required();
const BACKUP_WAL_DIR: Flag = text("backup-wal-dir", "", "The WAL directory to create, if it should be separate");
const WITH_V3: Flag = switch("with-v3", "Fail if the member is running, instead of copying nothing");

/// The `backup` command.
pub(crate) const BACKUP: Command = Command {
    name: "backup",
    short: "Copies a stopped member into the data directory of a new cluster",
    flags: &[DATA_DIR, WAL_DIR, BACKUP_DIR, BACKUP_WAL_DIR, WITH_V3.default_true()],
    run: Some(|matches| Box::pin(backup(matches))),
    ..Command::EMPTY
};

/// The `backup` command of etcdctl, which succeeds on a running member unless it has `--with-v3`.
pub(crate) const V2_BACKUP: Command =
    Command { flags: &[DATA_DIR, WAL_DIR, BACKUP_DIR, BACKUP_WAL_DIR, WITH_V3], ..BACKUP };

/// The `check` command.
pub(crate) const CHECK: Command = Command {
    name: "check",
    short: "Checks a data directory",
    commands: &[&Command {
        name: "v2store",
        short: "Checks that a data directory holds no v2 keys",
        flags: &[DATA_DIR, WAL_DIR],
        run: Some(|matches| Box::pin(check_v2_store(matches))),
        ..Command::EMPTY
    }],
    ..Command::EMPTY
};

/// The `snapshot save` command. It fails, as in 3.5, whereas an unknown subcommand would exit with 0.
pub(crate) const SAVE: Command = Command {
    name: "save",
    run: Some(|_| {
        Box::pin(async { Err(ExitError::args("etcdutl cannot save a snapshot: use etcdctl snapshot save")) })
    }),
    ..Command::EMPTY
};

/// Fails for any directory that could hold v2 keys.
fn require_kelson_dir(directory: &str) -> Result<(), ExitError> {
    if is_kelson_dir(directory)? {
        return Ok(());
    }
    Err(ExitError::error(format!(
        "{directory} is not a kelson data directory: check --data-dir, or use etcd's own tool, which can read v2 data"
    )))
}

async fn check_v2_store(matches: Matches) -> Result<(), ExitError> {
    require_kelson_dir(matches.text("data-dir"))?;
    print("No custom content found in both v2store and WAL records.\n")
}

async fn backup(matches: Matches) -> Result<(), ExitError> {
    let source = matches.text("data-dir");
    let target = matches.text("backup-dir");
    require_kelson_dir(source)?;
    if target.is_empty() {
        return Err(ExitError::args("--backup-dir must not be empty"));
    }
    if !matches.is_on("with-v3") && DataDir::is_in_use(&RealDisk, Path::new(source)) {
        // kubespray runs this step on a running member before `snapshot save`, and stops if it fails.
        fs::create_dir_all(target).map_err(|error| ExitError::error(format!("cannot create {target}: {error}")))?;
        print_stderr(&format!(
            "Warning: nothing was copied to {target}, because the member is running and has no v2 keys; back up \
             its data with etcdctl snapshot save"
        ));
        return Ok(());
    }
    let names = [("data-dir", "backup-dir"), ("wal-dir", "backup-wal-dir"), ("from-wal-dir", "wal-dir")];
    let values = names.map(|(name, own)| (name, matches.text(own).to_owned()));
    let mut export_args = Matches::from_values(values.into_iter().filter(|(_, value)| !value.is_empty()));
    export_args.args.push(source.to_owned().into());
    let summary = export::run(&export_args).map_err(|error| {
        ExitError::error(format!(
            "cannot copy {source} to {target} ({error}); for a running member, use etcdctl snapshot save"
        ))
    })?;
    print_stderr(summary.trim_end());
    Ok(())
}
