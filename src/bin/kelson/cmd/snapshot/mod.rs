//! `kelson snapshot save|status|hashkv|restore|export`: kelson's equivalents of the snapshot
//! commands in `etcdctl` and `etcdutl`.
//!
//! This module parses the command line and dispatches to one submodule per command. Restore and
//! export are implemented in the library.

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

/// Exit code for an invalid command line.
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

/// A subcommand of `snapshot`, `backup` or `export`.
pub struct Command {
    /// The name typed on the command line.
    pub name: &'static str,
    /// Help text printed above the flag list.
    pub help: &'static str,
    /// The accepted flags.
    pub flags: &'static [Flag],
    /// Runs the command and returns its output.
    pub run: fn(&Given) -> Result<String, CommandError>,
}

impl Command {
    /// Parses `args`, runs the command and prints the result. `parent` is the command path for
    /// usage hints, such as `kelson snapshot`.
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

/// The command shared by `kelson restore`, `kelson snapshot restore` and `kelson backup restore`.
pub const RESTORE: Command = Command { name: "restore", help: restore::HELP, flags: restore::FLAGS, run: restore::run };

const COMMANDS: [Command; 5] = [
    Command { name: "save", help: save::HELP, flags: save::FLAGS, run: save::run },
    Command { name: "status", help: status::HELP, flags: status::FLAGS, run: status::run },
    Command { name: "hashkv", help: hashkv::HELP, flags: hashkv::FLAGS, run: hashkv::run },
    RESTORE,
    Command { name: "export", help: export::HELP, flags: export::FLAGS, run: export::run },
];

/// A command failure. The variant determines the exit code.
pub enum CommandError {
    /// The command line is invalid.
    Usage(String),
    /// The operation failed.
    Failed(String),
}

impl CommandError {
    /// Wraps the message of `error` in [`Self::Failed`].
    pub fn failed(error: impl std::fmt::Display) -> Self {
        Self::Failed(error.to_string())
    }
}

/// Runs `kelson snapshot` with the arguments that follow it.
pub fn run(args: Vec<OsString>) -> ExitCode {
    dispatch("snapshot", HELP, &COMMANDS, args)
}

/// Runs the subcommand of `group` named by the first argument.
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
