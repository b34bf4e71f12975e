//! `kelson recover`: salvages a corrupt data directory into a new one, as a last resort.

use std::path::Path;

use kelson_server::offline::salvage::{SalvageReport, recover};

use crate::args::{Command, CommandError, Flag, Matches, option};
use crate::common::{KEY_FILE, KMS, describe_bump, member_config, plural};

/// The `recover` command.
pub(crate) const COMMAND: Command = Command {
    name: "recover",
    usage: "DIRECTORY --data-dir NEW_DIRECTORY",
    long: "Creates a new data directory from the readable part of a corrupt one, and reports what was lost.
Use it only for a single member or the last surviving member. If other members are running, start
the corrupt member with --resync-from-peers instead, which loses nothing. If you have backups,
check `kelson backup list` first.

The result is a new single-member cluster with all keys, revisions, leases, users and roles up to
some revision. Recovery stops at the first WAL entry that is neither intact nor already part of the
stored state. The revision is then bumped and marked as compacted.

The corrupt directory is not modified and may be mounted read-only. The new directory temporarily
needs additional space equal to the size of the corrupt one.",
    example: "  kelson recover /var/lib/kelson --data-dir /var/lib/kelson-new
  kelson --data-dir /var/lib/kelson-new",
    flags: FLAGS,
    run_blocking: Some(run),
    ..Command::EMPTY
};

const FLAGS: &[Flag] = &[
    option("data-dir", "DIR", "Data directory to create. Default: NAME.etcd"),
    option("wal-dir", "DIR", "New WAL directory, if it should be outside the data directory."),
    option("from-wal-dir", "DIR", "WAL directory of the corrupt member, if it used --wal-dir."),
    option("name", "NAME", "Name of the new member. Default: default"),
    option("initial-advertise-peer-urls", "URLS", "Peer URLs of the new member. Default: http://localhost:2380"),
    option(
        "initial-cluster-token",
        "TEXT",
        "Token from which the cluster and member IDs are derived. Default: etcd-cluster",
    ),
    KEY_FILE,
    KMS,
];

fn run(matches: &Matches) -> Result<String, CommandError> {
    let config = member_config(matches).map_err(CommandError::Usage)?;
    let dir = matches.single_arg("DIRECTORY").map_err(CommandError::Usage)?;
    let report = recover(&config, Path::new(dir), matches.value("from-wal-dir").map(Path::new))?;
    Ok(format_summary(&report))
}

fn format_summary(recovered: &SalvageReport) -> String {
    let SalvageReport {
        data_dir,
        revision,
        keys,
        bump_revision,
        index,
        lost,
        is_wal_end_known,
        had_other_voters,
        corruptions,
        lost_records,
    } = recovered;
    let mut out = String::new();
    for location in corruptions {
        out.push_str(&format!("corrupt: {location}\n"));
    }
    for records in lost_records {
        out.push_str(&format!("LOST: {records}\n"));
    }
    if *had_other_voters {
        out.push_str(
            "UNKNOWN: the cluster had other voting members, so it may have acknowledged writes that are missing \
             here, and may have discarded the last writes that are here\n",
        );
    }
    match lost {
        None if !is_wal_end_known => out.push_str(&format!(
            "UNKNOWN: any writes after revision {revision} are lost; the WAL or its watermark is missing or corrupt\n"
        )),
        None if *had_other_voters || !lost_records.is_empty() => {}
        // A zeroed end of the WAL looks like a torn write if the watermark is stale.
        None if corruptions.is_empty() => out.push_str("No corruption found; no data loss detected\n"),
        None => out.push_str("No data loss detected\n"),
        Some((first, last)) => out
            .push_str(&format!("LOST: every revision from {} onward (WAL entries {first} to {last})\n", revision + 1)),
    }
    let (dir, keys) = (data_dir.display(), plural(keys, "key"));
    out.push_str(&format!("Recovered into {dir}: revision {revision}, {keys}, up to WAL entry {index}\n"));
    out + &describe_bump(*revision, *bump_revision)
}
