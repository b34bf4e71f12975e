//! `kelson recover`: salvages a corrupt data directory into a new one, as a last resort.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use kelson::internal::offline::salvage::{SalvageReport, recover};

use crate::flags::{self, Flag, Given};

const HELP: &str = "Creates a new data directory from the readable part of a corrupt one, and reports what was lost.
Use it only for a single member or the last surviving member. If other members are running, start
the corrupt member with --resync-from-peers instead, which loses nothing. If you have backups,
check `kelson backup list` first.

The result is a new single-member cluster with all keys, revisions, leases, users and roles up to
some revision. Recovery stops at the first WAL entry that is neither intact nor already part of the
stored state.

The corrupt directory is not modified and may be mounted read-only. The new directory temporarily
needs additional space equal to the size of the corrupt one.

Usage:
  kelson recover DIRECTORY --data-dir NEW_DIRECTORY [flags]

Example:
  kelson recover /var/lib/kelson --data-dir /var/lib/kelson-new
  kelson --data-dir /var/lib/kelson-new
";

const FLAGS: &[Flag] = &[
    Flag::text("data-dir", "DIR", "Data directory to create. Default: NAME.etcd"),
    Flag::text("wal-dir", "DIR", "New WAL directory, if it should be outside the data directory."),
    Flag::text("from-wal-dir", "DIR", "WAL directory of the corrupt member, if it used --wal-dir."),
    Flag::text("name", "NAME", "Name of the new member. Default: default"),
    Flag::text("initial-advertise-peer-urls", "URLS", "Peer URLs of the new member. Default: http://localhost:2380"),
    Flag::text(
        "initial-cluster-token",
        "TEXT",
        "Token from which the cluster and member IDs are derived. Default: etcd-cluster",
    ),
    flags::KEY_FILE,
    flags::KMS,
];

/// Runs the command.
pub fn run(args: Vec<OsString>) -> ExitCode {
    let result = Given::parse(args, FLAGS).and_then(|matches| match matches {
        None => Ok(format!("{HELP}\nFlags:\n{}", flags::describe(FLAGS))),
        Some(matches) => {
            let config = crate::cmd::snapshot::config(&matches)?;
            let recovered = recover(&config, Path::new(matches.file()?), matches.value("from-wal-dir").map(Path::new))?;
            Ok(format_summary(&recovered))
        }
    });
    match result {
        Ok(text) => crate::print(&text),
        Err(reason) => crate::print_error(&format!("error: {reason}\nsee: kelson recover --help")),
    }
}

fn format_summary(recovered: &SalvageReport) -> String {
    let SalvageReport { data_dir, revision, keys, index, lost, corruptions: damage } = recovered;
    let mut out = String::new();
    for location in damage {
        out.push_str(&format!("corrupt: {location}\n"));
    }
    match lost {
        None if damage.is_empty() => out.push_str("No corruption found; no data was lost\n"),
        None => out.push_str("No data loss detected\n"),
        Some((first, last)) => out
            .push_str(&format!("LOST: every revision from {} onward (WAL entries {first} to {last})\n", revision + 1)),
    }
    let dir = data_dir.display();
    out + &format!("Recovered into {dir}: revision {revision}, {keys} key(s), up to WAL entry {index}\n")
}
