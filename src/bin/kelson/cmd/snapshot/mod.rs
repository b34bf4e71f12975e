//! `kelson snapshot save|status|hashkv|restore|export`: what `etcdctl` and `etcdutl` do with snapshots, for kelson's data directory.
//!
//! Here is the command line; the work is done in the files below, in `kelson::restore` and `kelson::export`.

pub mod export;
pub mod hashkv;
pub mod output;
pub mod plaintext;
pub mod restore;
pub mod save;
pub mod status;

use std::ffi::OsString;
use std::process::ExitCode;

use kelson::config::suggest;
pub use restore::config;

use crate::flags::{self, Flag, Given};

/// Exit code when the command line cannot be read.
const EXIT_USAGE: u8 = 2;

const HELP: &str = "Saves, inspects and restores snapshots. The files use etcd's format, so kelson and etcd's tools can
read each other's snapshots.

Usage:
  kelson snapshot save FILE [--endpoints URL]         Save a running member's data to a file.
  kelson snapshot status FILE [-w json|table|simple]  Summarize a snapshot file.
  kelson snapshot hashkv FILE [--rev N]               Print the KV hash of a snapshot file.
  kelson snapshot restore FILE --data-dir DIR         Create a data directory from a file.
  kelson snapshot export SOURCE --data-dir DIR        Alias of kelson export etcd-data-dir.

  kelson snapshot COMMAND --help                      List the flags of a command.

Examples:
  From etcd to kelson, with the same keys, revisions and leases:
    etcdctl snapshot save backup.db
    kelson snapshot restore backup.db --data-dir /var/lib/kelson
    kelson --data-dir /var/lib/kelson
  From kelson to etcd:
    kelson snapshot save backup.db
    kelson export etcd-data-dir backup.db --data-dir /var/lib/etcd
    etcd --data-dir /var/lib/etcd
";

/// One command.
pub struct Command {
    /// The word for it.
    pub name: &'static str,
    /// Stands before the flags in its help.
    pub help: &'static str,
    /// All it takes.
    pub flags: &'static [Flag],
    /// Does it and returns what to print.
    pub run: fn(&Given) -> Result<String, CommandError>,
}

impl Command {
    /// Runs it on the arguments behind its name; `before` is what stood before that.
    pub fn execute(&self, parent: &str, args: Vec<OsString>) -> ExitCode {
        let Self { name, help, flags, run } = self;
        let outcome = match Given::parse(args, flags) {
            Ok(None) => return crate::print(&format!("{help}\nFlags:\n{}", flags::describe(flags))),
            Ok(Some(matches)) => run(&matches),
            Err(reason) => Err(CommandError::Usage(reason)),
        };
        match outcome {
            Ok(text) => crate::print(&text),
            Err(CommandError::Usage(reason)) => usage_error(&format!("{reason}\nsee: {parent} {name} --help")),
            Err(CommandError::Failed(reason)) => crate::print_error(&format!("error: {reason}")),
        }
    }
}

/// One command in three places: by itself, and among those for snapshots and for backups.
pub const RESTORE: Command = Command { name: "restore", help: restore::HELP, flags: restore::FLAGS, run: restore::run };

const COMMANDS: [Command; 5] = [
    Command { name: "save", help: save::HELP, flags: save::FLAGS, run: save::run },
    Command { name: "status", help: status::HELP, flags: status::FLAGS, run: status::run },
    Command { name: "hashkv", help: hashkv::HELP, flags: hashkv::FLAGS, run: hashkv::run },
    RESTORE,
    Command { name: "export", help: export::HELP, flags: export::FLAGS, run: export::run },
];

/// Why a command did nothing.
pub enum CommandError {
    /// It was asked for wrongly.
    Usage(String),
    /// It did not succeed.
    Failed(String),
}

impl CommandError {
    /// With the words of an error.
    pub fn failed(error: impl std::fmt::Display) -> Self {
        Self::Failed(error.to_string())
    }
}

/// Runs the command that the arguments after `snapshot` name.
pub fn run(args: Vec<OsString>) -> ExitCode {
    dispatch("snapshot", HELP, &COMMANDS, args)
}

/// Runs the command of a group that the arguments name.
pub fn dispatch(group: &str, group_help: &str, commands: &[Command], mut args: Vec<OsString>) -> ExitCode {
    if args.is_empty() {
        return usage_error(&format!("missing command\n\n{group_help}"));
    }
    let name = args.remove(0);
    if ["help", "--help", "-h"].iter().any(|help| name == *help) {
        return crate::print(group_help);
    }
    let Some(command) = commands.iter().find(|command| name == *command.name) else {
        let suggestion = suggest::did_you_mean(&name.to_string_lossy(), commands.iter().map(|command| command.name));
        return usage_error(&format!(
            "unknown command: {group} {}{suggestion}\nsee: kelson {group} --help",
            name.display()
        ));
    };
    command.execute(&format!("kelson {group}"), args)
}

fn usage_error(text: &str) -> ExitCode {
    crate::print_error(text.trim_end());
    ExitCode::from(EXIT_USAGE)
}
