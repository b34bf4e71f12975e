//! An `etcdctl` replacement, run as `kelson ctl` or when the binary is named `etcdctl`. It talks to
//! a running kelson or etcd cluster, and its output and exit codes match the original's.
//!
//! This module defines the command tree. Each command's flags, requests and output formatting
//! live in a submodule.

mod auth;
mod check;
mod client;
mod concurrency;
mod endpoint;
mod exec;
mod get;
mod kv;
mod lease;
mod legacy;
mod maintenance;
mod member;
mod mirror;
mod print;
mod refresh;
mod split;
mod txn;
mod watch;

use std::ffi::OsString;
use std::process::ExitCode;

use crate::args::{self, Command, ExitError, Matches, complete, help, switch};
use crate::common::print_version;
use crate::connect::settings::FLAGS;
use crate::process::startup::is_invoked_as;
use auth::{role, user};

/// Group headings in the command list.
const GROUP_KV: &str = "Key-value commands";
const GROUP_MAINTENANCE: &str = "Cluster maintenance commands";
const GROUP_CONCURRENCY: &str = "Concurrency commands";
const GROUP_AUTH: &str = "Authentication commands";
const GROUP_UTILITY: &str = "Utility commands";

/// The command tree.
pub(crate) const ROOT: Command = Command {
    name: "etcdctl",
    short: "A simple command line client for etcd3.",
    footer: "Use \"etcdctl options\" for a list of global command-line options (applies to all commands).",
    flags: &[switch("help", "help for etcdctl").short('h').hidden()],
    persistent_flags: FLAGS,
    legacy_commands: &[&legacy::MIGRATE],
    commands: &[
        &get::GET,
        &kv::PUT,
        &kv::DEL,
        &txn::TXN,
        &kv::COMPACTION,
        &watch::WATCH,
        &lease::LEASE,
        &maintenance::ALARM,
        &maintenance::DEFRAG,
        &endpoint::ENDPOINT,
        &maintenance::MOVE_LEADER,
        &member::MEMBER,
        &maintenance::SNAPSHOT,
        &maintenance::DOWNGRADE,
        &concurrency::LOCK,
        &concurrency::ELECT,
        &auth::AUTH,
        &user::USER,
        &role::ROLE,
        &mirror::MAKE_MIRROR,
        &check::CHECK,
        &Command {
            name: "version",
            short: "Prints the version of etcdctl",
            group: GROUP_UTILITY,
            run: Some(|_| Box::pin(async { print_version("etcdctl") })),
            ..Command::EMPTY
        },
        &Command {
            name: "options",
            short: "Show the global command-line flags",
            group: GROUP_UTILITY,
            run: Some(|matches| Box::pin(options(matches))),
            ..Command::EMPTY
        },
        &Command {
            name: "completion",
            usage: "[bash|zsh|fish|powershell]",
            short: "Generate completion script",
            long: COMPLETION_HELP,
            group: GROUP_UTILITY,
            choices: complete::SHELLS,
            args: Some(1),
            run: Some(|matches| Box::pin(complete::print_script(matches))),
            ..Command::EMPTY
        },
        &Command {
            name: "help",
            usage: "[command]",
            short: "Help about any command",
            long: "Help provides help for any command in the application.\n\
                   Simply type etcdctl help [path to command] for full details.",
            group: GROUP_UTILITY,
            run: Some(|matches| Box::pin(complete::print_help(matches))),
            ..Command::EMPTY
        },
    ],
    ..Command::EMPTY
};

const COMPLETION_HELP: &str = r#"To load completions:

Bash:

  $ source <(etcdctl completion bash)

  # To load completions for each session, execute once:
  # Linux:
  $ etcdctl completion bash > /etc/bash_completion.d/etcdctl
  # macOS:
  $ etcdctl completion bash > /usr/local/etc/bash_completion.d/etcdctl

Zsh:

  # If shell completion is not already enabled in your environment,
  # you will need to enable it.  You can execute the following once:

  $ echo "autoload -U compinit; compinit" >> ~/.zshrc

  # To load completions for each session, execute once:
  $ etcdctl completion zsh > "${fpath[1]}/_etcdctl"

  # You will need to start a new shell for this setup to take effect.

fish:

  $ etcdctl completion fish | source

  # To load completions for each session, execute once:
  $ etcdctl completion fish > ~/.config/fish/completions/etcdctl.fish

PowerShell:

  PS> etcdctl completion powershell | Out-String | Invoke-Expression

  # To load completions for every new session, run:
  PS> etcdctl completion powershell > etcdctl.ps1
  # and source this file from your PowerShell profile.
"#;

/// Returns true if `name` is a top-level etcdctl command.
pub(crate) fn has_command(name: &str) -> bool {
    ROOT.commands.iter().any(|command| command.name == name)
}

/// Runs etcdctl with `args`.
pub(crate) fn run(args: Vec<OsString>) -> ExitCode {
    // Scripts for the v2 API never call `kelson ctl`.
    if is_invoked_as("etcdctl") && std::env::var_os("ETCDCTL_API").is_some_and(|api| api == "2") {
        return legacy::run_v2(args);
    }
    args::run(&ROOT, args)
}

async fn options(_: Matches) -> Result<(), ExitError> {
    args::print(format!("The following options can be passed to any command:\n\n{}", help::render_flags(FLAGS, None)))
}
