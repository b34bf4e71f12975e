//! `kelson backup list|verify|drill|save|restore`: what there is in `--backup-dir`, whether it is good, and the way back.
//!
//! Here is the command line; the work is done in `kelson::backup`.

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

const HELP: &str =
    "Works on the backups that a cluster keeps with --backup-dir or --backup-url, whether it runs or not.

Usage:
  kelson backup list --from PLACE                     Say which points in time can be had.
  kelson backup verify --from PLACE                   Read everything and say what is damaged or missing.
  kelson backup drill --from PLACE                    Start a member in memory on the newest state, compare hashes.
  kelson backup save FILE --from PLACE [--at WHEN]    Make a snapshot file of a point in time, also for etcdutl.
  kelson backup restore --from PLACE [--at WHEN] --data-dir DIR
                                                      Make a member's data directory of it; kelson restore for short.

  kelson backup COMMAND --help                        All flags of a command.

WHEN is a revision, such as 1234, or a time, such as 2026-12-19T01:07:33Z. PLACE is what --backup-dir or
--backup-url was; it may end with the name of a timeline, as `list` prints them, where a restored cluster has made the
same revisions again.

Examples:
  Two seconds before everything was deleted:
    kelson restore --from /backup/kelson --at 2026-12-19T01:07:31Z --data-dir /var/lib/kelson
";

const FROM: Flag =
    Flag { name: "from", short: None, value: Some("PLACE"), help: "What --backup-dir or --backup-url was." };
const AT: Flag = Flag {
    name: "at",
    short: None,
    value: Some("REVISION|TIME"),
    help: "Which state, such as 1234 or 2026-12-19T01:07:33Z. Default: the newest",
};

const COMMANDS: [Command; 5] = [
    Command {
        name: "list",
        help: "Says which points in time can be had.\n\nUsage:\n  kelson backup list --from PLACE\n",
        flags: &[FROM, flags::KEY_FILE, flags::KMS],
        run: |given| Ok(format_catalog(&open(given)?.1)),
    },
    Command {
        name: "verify",
        help: "Reads everything and says what is damaged or missing; then the exit code is 1.\n\nUsage:\n  kelson backup \
               verify --from PLACE\n",
        flags: &[FROM, flags::KEY_FILE, flags::KMS],
        run: |given| {
            let (store, catalog) = open(given)?;
            summarize_report(&verify(&*store, &catalog))
        },
    },
    Command { name: "drill", help: drill::HELP, flags: &[FROM, flags::KEY_FILE, flags::KMS], run: drill::run },
    Command {
        name: "save",
        help: "Makes a snapshot file of a point in time, in etcd's format. Where keys are given the file is encrypted, too;\n\
               with --in-clear it is not, and etcd's tools read it.\n\nUsage:\n  kelson backup save FILE --from PLACE \
               [--at REVISION|TIME]\n",
        flags: &[FROM, AT, flags::KEY_FILE, flags::KMS, plaintext::FLAG],
        run: save,
    },
    RESTORE,
];

/// Runs the command that the arguments after `backup` name.
pub fn run(args: Vec<OsString>) -> ExitCode {
    dispatch("backup", HELP, &COMMANDS, args)
}

fn location(given: &Given) -> Result<&str, CommandError> {
    given.value("from").ok_or_else(|| CommandError::Usage("where are the backups? --from says it".to_owned()))
}

fn open(given: &Given) -> Result<(std::sync::Arc<dyn BackupStore>, Catalog), CommandError> {
    if let Some(extra) = given.positional.first() {
        return Err(CommandError::Usage(format!("what is {extra}?")));
    }
    backup::open(location(given)?, &given.encryption()).map_err(CommandError::Failed)
}

fn save(given: &Given) -> Result<String, CommandError> {
    let file = given.file().map_err(CommandError::Usage)?;
    if Path::new(file).exists() {
        return Err(CommandError::Failed(format!("{file} is there already: choose another name, or move it away")));
    }
    // Without keys no encrypted backup is read, so that what nobody has spoken of was in clear before.
    let (from, at, output) = (location(given)?, given.value("at"), OutputMode::new(given)?);
    let restored = backup::write_snapshot_on(from, at, &given.encryption(), &output.disk(), Path::new(file))
        .map_err(CommandError::Failed)?;
    Ok(format!("Found {restored}\nSnapshot saved at {file}\n{}", output.notice()))
}

fn format_catalog(catalog: &Catalog) -> String {
    if catalog.timelines.is_empty() {
        return "there are no backups\n".to_owned();
    }
    catalog.timelines.iter().map(format_timeline).collect()
}

fn format_timeline(timeline: &Timeline) -> String {
    let mut text = format!("{}\n", timeline.name);
    let mut line = |label: &str, time: u64, revision: i64, bytes: u64| {
        writeln!(text, "  {label:<10} {}  revision {revision:<10} {}", timestamp::format(time), byte_size(bytes))
            .expect("a text takes what is written to it");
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
    let summary = format!("{} objects read, {}", report.objects, byte_size(report.bytes));
    match &report.findings[..] {
        [] => Ok(format!("{summary}: all are good, and nothing is missing between them\n")),
        findings => Err(CommandError::Failed(format!("{summary}; wrong is:\n{}", findings.join("\n")))),
    }
}
