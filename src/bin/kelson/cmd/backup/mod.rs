//! `kelson backup list|verify|drill|save|restore`: lists, checks and restores a cluster's backups.
//!
//! This module handles arguments and output. `kelson::backup` does the work.

mod drill;

use std::ffi::OsString;
use std::fmt::Write;
use std::path::Path;
use std::process::ExitCode;

use kelson::config::go_parse::byte_size;
use kelson::internal::backup::catalog::{Catalog, Timeline};
use kelson::internal::backup::store::BackupStore;
use kelson::internal::backup::verify::{Report, verify};
use kelson::internal::backup::{self, timestamp};

use crate::cmd::snapshot::plaintext::{self, OutputMode};
use crate::cmd::snapshot::{Command, CommandError, RESTORE, dispatch};
use crate::flags::{self, Flag, Given};

const HELP: &str = "Manages the backups created with --backup-dir or --backup-url. The cluster need not be running.

Usage:
  kelson backup list --from LOCATION      List the points in time that can be restored.
  kelson backup verify --from LOCATION    Read all backups and report corrupt or missing objects.
  kelson backup drill --from LOCATION     Restore the latest state in memory and compare hashes.
  kelson backup save FILE --from LOCATION [--at WHEN]
                                          Save a point in time as a snapshot file in etcd's format.
  kelson backup restore --from LOCATION [--at WHEN] --data-dir DIR
                                          Restore a data directory. Same as kelson restore.

  kelson backup COMMAND --help            List the flags of a command.

WHEN is a revision, such as 1234, or a time, such as 2026-12-19T01:07:33Z. LOCATION is the value of
--backup-dir or --backup-url. If a restored cluster has reused revision numbers, select a timeline by
appending its name, as printed by `list`.

Examples:
  Restore the state from just before an accidental delete:
    kelson restore --from /backup/kelson --at 2026-12-19T01:07:31Z --data-dir /var/lib/kelson
";

const FROM: Flag = Flag {
    name: "from",
    short: None,
    value: Some("LOCATION"),
    help: "Backup location: the value of --backup-dir or --backup-url.",
};
const AT: Flag = Flag {
    name: "at",
    short: None,
    value: Some("REVISION|TIME"),
    help: "Revision or time to save, such as 1234 or 2026-12-19T01:07:33Z. Default: the latest",
};

const COMMANDS: [Command; 5] = [
    Command {
        name: "list",
        help: "Lists the points in time that can be restored.\n\nUsage:\n  kelson backup list --from LOCATION\n",
        flags: &[FROM, flags::KEY_FILE, flags::KMS],
        run: |given| Ok(format_catalog(&open(given)?.1)),
    },
    Command {
        name: "verify",
        help: "Reads all backups and reports corrupt or missing objects. Exits with status 1 if there are \
             any.\n\nUsage:\n  kelson backup verify --from LOCATION\n",
        flags: &[FROM, flags::KEY_FILE, flags::KMS],
        run: |given| {
            let (store, catalog) = open(given)?;
            summarize_report(&verify(&*store, &catalog))
        },
    },
    Command { name: "drill", help: drill::HELP, flags: &[FROM, flags::KEY_FILE, flags::KMS], run: drill::run },
    Command {
        name: "save",
        help: "Saves a point in time as a snapshot file in etcd's format. If encryption keys are given, the file \
             is\nencrypted. Pass --in-clear for an unencrypted file that etcd's tools can read.\n\nUsage:\n  \
             kelson backup save FILE --from LOCATION [--at REVISION|TIME]\n",
        flags: &[FROM, AT, flags::KEY_FILE, flags::KMS, plaintext::FLAG],
        run: save,
    },
    RESTORE,
];

/// Runs the subcommand named by the arguments after `backup`.
pub fn run(args: Vec<OsString>) -> ExitCode {
    dispatch("backup", HELP, &COMMANDS, args)
}

fn location(given: &Given) -> Result<&str, CommandError> {
    given.value("from").ok_or_else(|| CommandError::Usage("missing required flag --from".to_owned()))
}

fn open(given: &Given) -> Result<(std::sync::Arc<dyn BackupStore>, Catalog), CommandError> {
    if let Some(extra) = given.positional.first() {
        return Err(CommandError::Usage(format!("unexpected argument {extra}")));
    }
    backup::open(location(given)?, &given.encryption()).map_err(CommandError::Failed)
}

fn save(given: &Given) -> Result<String, CommandError> {
    let file = given.file().map_err(CommandError::Usage)?;
    if Path::new(file).exists() {
        return Err(CommandError::Failed(format!("{file} already exists: choose another name, or move the file")));
    }
    // An encrypted backup cannot be read without keys, so unencrypted output is the default only
    // for unencrypted backups.
    let (from, at, output) = (location(given)?, given.value("at"), OutputMode::new(given)?);
    let restored = backup::write_snapshot_on(from, at, &given.encryption(), &output.disk(), Path::new(file))
        .map_err(CommandError::Failed)?;
    Ok(format!("Found {restored}\nSnapshot saved at {file}\n{}", output.notice()))
}

fn format_catalog(catalog: &Catalog) -> String {
    if catalog.timelines.is_empty() {
        return "no backups found\n".to_owned();
    }
    catalog.timelines.iter().map(format_timeline).collect()
}

fn format_timeline(timeline: &Timeline) -> String {
    let mut text = format!("{}\n", timeline.name);
    let mut line = |label: &str, time: u64, revision: i64, bytes: u64| {
        writeln!(text, "  {label:<10} {}  revision {revision:<10} {}", timestamp::format(time), byte_size(bytes))
            .expect("writing to a String cannot fail");
    };
    for base in &timeline.bases {
        line("snapshot", base.unix_millis, base.revision, base.bytes);
    }
    if let Some(last) = timeline.segments.last() {
        let bytes = timeline.segments.iter().map(|segment| segment.bytes).sum();
        line("log until", last.unix_millis, last.revision, bytes);
    }
    text
}

fn summarize_report(report: &Report) -> Result<String, CommandError> {
    let summary = format!("objects read: {} ({})", report.objects, byte_size(report.bytes));
    match &report.findings[..] {
        [] => Ok(format!("{summary}; all are intact and there are no gaps\n")),
        findings => Err(CommandError::Failed(format!("{summary}; problems found:\n{}", findings.join("\n")))),
    }
}
