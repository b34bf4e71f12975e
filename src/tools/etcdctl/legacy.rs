//! Commands of etcdctl 3.4 and 3.5 that later releases removed, and the handling of `ETCDCTL_API=2`.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use kelson_store::storage::etcd_snapshot::{Error, SnapshotReader};

use crate::args::{self, Command, ExitError, Matches, resolve, switch, text};
use crate::etcdutl;

/// The `snapshot status` command.
pub(crate) const STATUS: Command = Command {
    name: "status",
    usage: "<filename>",
    short: "Prints the hash, revision, record count and size of a snapshot file",
    run: Some(|matches| Box::pin(status(matches))),
    ..Command::EMPTY
};

/// The `migrate` command of 3.4, which converted v2 keys. It only explains why it cannot.
pub(crate) const MIGRATE: Command = Command {
    name: "migrate",
    short: NO_V2_DATA,
    flags: &[text("data-dir", "", ""), text("wal-dir", "", ""), text("transformer", "", ""), switch("no-ttl", "")],
    run: Some(|_| Box::pin(async { Err(ExitError::error(NO_V2_DATA)) })),
    ..Command::EMPTY
};

const NO_V2_DATA: &str = "kelson cannot convert v2 keys: run this command with etcdctl 3.4 before you switch";

/// The part of the v2 mode that does not use the v2 API.
const V2_ROOT: Command = Command { name: "etcdctl", commands: &[&etcdutl::legacy::V2_BACKUP], ..Command::EMPTY };

/// Runs a command line under `ETCDCTL_API=2`. A v3 command runs as it does in etcdctl 3.7, with a
/// warning, because some have the name of a v2 command but other data or output.
pub(crate) fn run_v2(args: Vec<OsString>) -> ExitCode {
    if resolve::find(&V2_ROOT, args.clone()).is_ok_and(|(path, _)| path.len() > 1) {
        return args::run(&V2_ROOT, args.into_iter().map(with_two_dashes).collect());
    }
    if args == ["--version"] || args == ["-v"] {
        return args::run(&super::ROOT, vec!["version".into()]);
    }
    args::print_stderr("Warning: ETCDCTL_API=2 selects the v2 API, which kelson does not have; using the v3 commands");
    args::run(&super::ROOT, args)
}

/// Rewrites `-name` to `--name`, because the v2 mode accepts both.
fn with_two_dashes(arg: OsString) -> OsString {
    match arg.to_str() {
        Some(flag) if flag.len() > 2 && flag.starts_with('-') && !flag.starts_with("--") => format!("-{flag}").into(),
        _ => arg,
    }
}

/// Prints the four columns of 3.4 and 3.5, in which every record of the database counts as a key.
async fn status(matches: Matches) -> Result<(), ExitError> {
    let [hash, revision, mut keys, size, _] = etcdutl::status_items(&matches)?;
    let file = String::from_utf8_lossy(&matches.args[0]);
    let records = count_records(Path::new(&*file)).map_err(ExitError::error)?;
    keys.display = records.to_string();
    keys.value = records.into();
    etcdutl::print_items(&matches, &[hash, revision, keys, size])
}

fn count_records(path: &Path) -> Result<u64, Error> {
    let file = SnapshotReader::open(path)?;
    let mut count = 0;
    for name in file.buckets()? {
        let Some(mut records) = file.bucket_named(&name)? else { continue };
        while records.advance()?.is_some() {
            count += 1;
        }
    }
    Ok(count)
}
