//! `kelson export etcd-data-dir`: creates an etcd data directory from a snapshot file or a stopped
//! member.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use kelson::internal::offline::export::{ExportSummary, export};
use kelson::restore::Source;
use parking_lot::Mutex;

use super::flags::{self, Flag, Given};
use super::{Command, CommandError, dispatch};
use crate::client::session::Progress;

const GROUP_HELP: &str = "Exports kelson's data in another format.

Usage:
  kelson export etcd-data-dir SOURCE --data-dir DIR   Create an etcd data directory from a
                                                      snapshot file or a stopped member.

  kelson export etcd-data-dir --help                  List the flags and limitations.
";

/// Help text printed above the flag list.
pub const HELP: &str =
    "Creates an etcd data directory from a kelson or etcd snapshot file, or from the data directory of a
stopped kelson member. Use it to migrate back to etcd.

All keys, revisions, leases, alarms, users and roles are exported. The previous membership, auth
tokens (users log in again) and remaining lease times (TTLs restart) are not. The output is
unencrypted even if the source is encrypted, because etcd cannot read encrypted files.

The directory belongs to a new cluster with one member, or with the members of --initial-cluster.
Export once per member, with that member's --name. Start etcd with the same --name and --initial-*
flags as given here.

Usage:
  kelson export etcd-data-dir FILE_OR_DIRECTORY --data-dir DIR [flags]

Examples:
  kelson export etcd-data-dir /var/lib/kelson --data-dir /var/lib/etcd
  etcd --data-dir /var/lib/etcd
";

/// Flags of `export etcd-data-dir`.
pub const FLAGS: &[Flag] = &[
    Flag::text("data-dir", "DIR", "Data directory to create. Default: NAME.etcd"),
    Flag::text("wal-dir", "DIR", "WAL directory for etcd, if it should be outside the data directory."),
    Flag::text("from-wal-dir", "DIR", "WAL directory of the stopped member, if it used --wal-dir."),
    Flag::text("name", "NAME", "The member's name. Default: default"),
    Flag::text(
        "initial-cluster",
        "NAME=URL,…",
        "Member names and peer URLs. Default: from --name and --initial-advertise-peer-urls",
    ),
    Flag::text(
        "initial-cluster-token",
        "TEXT",
        "Token from which the cluster and member IDs are derived. Default: etcd-cluster",
    ),
    Flag::text("initial-advertise-peer-urls", "URLS", "The member's peer URLs. Default: http://localhost:2380"),
    Flag {
        name: "skip-hash-check",
        short: None,
        value: None,
        help: "Do not verify the snapshot file's SHA-256 trailer.",
    },
    flags::KEY_FILE,
    flags::KMS,
];

/// Runs `kelson export` with the arguments that follow it.
pub fn run_group(args: Vec<OsString>) -> ExitCode {
    dispatch("export", GROUP_HELP, &[Command { name: "etcd-data-dir", help: HELP, flags: FLAGS, run }], args)
}

/// Runs the command.
pub fn run(matches: &Given) -> Result<String, CommandError> {
    let file = matches.file().map_err(CommandError::Usage)?.into();
    let skip_hash_check = matches.is_on("skip-hash-check").map_err(CommandError::Usage)?;
    let from = Source { file, skip_hash_check, ..Source::default() };
    let config = super::restore::config(matches).map_err(CommandError::Usage)?;
    let progress = Mutex::new(Progress::new());
    progress.lock().set_message(&format!("reading {}", from.file.display()));
    let on_progress = Arc::new(move |bytes, total| progress.lock().update(bytes, total));
    let from_wal_dir = matches.value("from-wal-dir").map(Path::new);
    let exported = export(&config, &from, from_wal_dir, on_progress).map_err(CommandError::Failed)?;
    let ExportSummary { data_dir, revision, keys, leases, users } = exported;
    let dir = data_dir.display();
    Ok(format!(
        "Exported into {dir} for etcd: revision {revision}, {keys} key(s), {leases} lease(s), {users} user(s)\n"
    ))
}
