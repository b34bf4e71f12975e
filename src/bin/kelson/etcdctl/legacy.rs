//! Commands of etcdctl 3.4 and 3.5 that later releases removed, and the handling of `ETCDCTL_API=2`.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use kelson::internal::storage::etcd_snapshot::{Error, SnapshotReader};

use crate::args::{self, Command, ExitError, Matches, resolve, switch, text};
use crate::console::print_error;
use crate::etcdutl;

/// The `snapshot status` command.
pub const STATUS: Command = Command {
    name: "status",
    usage: "<filename>",
    short: "Prints the hash, revision, record count and size of a snapshot file",
    run: Some(|matches| Box::pin(status(matches))),
    ..Command::EMPTY
};

/// The `migrate` command of 3.4, which converted v2 keys. It only explains why it cannot.
pub const MIGRATE: Command = Command {
    name: "migrate",
    short: NO_V2_DATA,
    flags: &[text("data-dir", "", ""), text("wal-dir", "", ""), text("transformer", "", ""), switch("no-ttl", "")],
    run: Some(|_| Box::pin(async { Err(ExitError::error(NO_V2_DATA)) })),
    ..Command::EMPTY
};

const NO_V2_DATA: &str = "kelson cannot convert v2 keys: run this command with etcdctl 3.4 before you switch";

/// The part of the v2 mode that does not use the v2 API.
const V2_ROOT: Command = Command { name: "etcdctl", commands: &[&etcdutl::legacy::V2_BACKUP], ..Command::EMPTY };

/// Commands that both modes have, with different data or output. Their v3 forms would report a v2
/// key as absent, or change the authentication of v3 clients.
const AMBIGUOUS_COMMANDS: [&str; 6] = ["auth", "get", "member", "role", "user", "watch"];

/// Runs a command line under `ETCDCTL_API=2`. A command that only the v3 mode has ignores the
/// variable, as in etcdctl 3.7.
pub fn run_v2(args: Vec<OsString>) -> ExitCode {
    let command = |root: &'static Command| Some(resolve::find(root, args.clone()).ok()?.0.get(1)?.name);
    if command(&V2_ROOT).is_some() {
        return args::run(&V2_ROOT, args.into_iter().map(with_two_dashes).collect());
    }
    if command(&super::ROOT).is_some_and(|name| !AMBIGUOUS_COMMANDS.contains(&name)) {
        return args::run(&super::ROOT, args);
    }
    print_error("Error: ETCDCTL_API=2 selects the v2 API, which kelson does not have: unset it and use the v3 commands")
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
