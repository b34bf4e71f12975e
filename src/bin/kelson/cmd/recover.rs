//! `kelson recover`: the last resort for a damaged data directory.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use kelson::internal::offline::salvage::{SalvageReport, recover};

use crate::flags::{self, Flag, Given};

const HELP: &str = "Makes a new data directory out of what can still be read of a damaged one, which stays as it is, and says what is lost.
It is for a member that was alone, or is the last one: where others run, start the damaged member with
--resync-from-peers, and nothing is lost; where there are backups, see first what `kelson backup list` has.

The new member is the only one of a new cluster, with everything up to a revision: keys, revisions, leases, users and
roles. Behind the first entry of the log that is neither whole nor in the state, nothing can be had.

Nothing is written to the damaged directory, which may be mounted read-only. For a while the new one takes its size, too.

Usage:
  kelson recover DIRECTORY --data-dir NEW_DIRECTORY [flags]

Example:
  kelson recover /var/lib/kelson --data-dir /var/lib/kelson-new
  kelson --data-dir /var/lib/kelson-new
";

const FLAGS: &[Flag] = &[
    Flag::text("data-dir", "DIR", "The directory to make. Default: the name and \".etcd\""),
    Flag::text("wal-dir", "DIR", "A directory for its log, if that is not to be below the data directory."),
    Flag::text("from-wal-dir", "DIR", "Where the log of the damaged member is, if it had a --wal-dir."),
    Flag::text("name", "NAME", "The new member's name. Default: default"),
    Flag::text("initial-advertise-peer-urls", "URLS", "Its peer URLs. Default: http://localhost:2380"),
    Flag::text("initial-cluster-token", "TEXT", "Goes into the ids of cluster and member. Default: etcd-cluster"),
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
        out.push_str(&format!("damaged: {location}\n"));
    }
    match lost {
        None if damage.is_empty() => out.push_str("Nothing is damaged, and nothing lost\n"),
        None => out.push_str("Nothing is lost of which there is a trace\n"),
        Some((first, last)) => out.push_str(&format!(
            "LOST: every revision from {} on, which entries {first} to {last} of the log had made\n",
            revision + 1
        )),
    }
    let dir = data_dir.display();
    out + &format!("Recovered into {dir}: revision {revision}, {keys} keys, up to entry {index} of the log\n")
}
