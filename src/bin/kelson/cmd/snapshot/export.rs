//! `kelson export etcd-data-dir`: a data directory for etcd, from a snapshot file or a stopped member.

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

const GROUP_HELP: &str = "Writes kelson's data as something else takes it.

Usage:
  kelson export etcd-data-dir SOURCE --data-dir DIR   Make an etcd member's directory from a file or a stopped member.

  kelson export etcd-data-dir --help                  All its flags, and what etcd cannot be given.
";

/// Before the flags.
pub const HELP: &str =
    "Makes a data directory on which etcd starts, from a snapshot file, kelson's or etcd's, or from the data
directory of a kelson member that does not run: the way back to etcd. It has all keys, revisions, leases, alarms, users
and roles, and a new cluster with one member, or those of --initial-cluster, for each of which the directory is made
by itself, with its --name. What etcd cannot be given: who was in the cluster before, the tokens of users who are
logged in (they log in again), and how much of a lease's time has passed (it begins anew). Start etcd with the same
--name and --initial-* flags, if any were given here. The directory is in clear, also of encrypted data: etcd reads no other.

Usage:
  kelson export etcd-data-dir FILE_OR_DIRECTORY --data-dir DIR [flags]

Examples:
  kelson export etcd-data-dir /var/lib/kelson --data-dir /var/lib/etcd
  etcd --data-dir /var/lib/etcd
";

/// Its flags.
pub const FLAGS: &[Flag] = &[
    Flag::text("data-dir", "DIR", "The directory to make. Default: the name and \".etcd\""),
    Flag::text("wal-dir", "DIR", "A directory for etcd's log, if it is not to be below the data directory."),
    Flag::text("from-wal-dir", "DIR", "Where the log of the stopped member is, if it had a --wal-dir."),
    Flag::text("name", "NAME", "The member's name. Default: default"),
    Flag::text(
        "initial-cluster",
        "NAME=URL,…",
        "The members and their peer URLs. Default: the name with --initial-advertise-peer-urls",
    ),
    Flag::text("initial-cluster-token", "TEXT", "Goes into the ids of cluster and member. Default: etcd-cluster"),
    Flag::text("initial-advertise-peer-urls", "URLS", "The member's peer URLs. Default: http://localhost:2380"),
    Flag {
        name: "skip-hash-check",
        short: None,
        value: None,
        help: "Do not check the SHA-256 behind the data of a snapshot file.",
    },
    flags::KEY_FILE,
    flags::KMS,
];

/// Runs the command that the arguments after `export` name.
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
    Ok(format!("Exported into {dir} for etcd: revision {revision}, {keys} keys, {leases} leases, {users} users\n"))
}
