//! Renders the server's `--help` from the flag table, and its `--version` output.

use std::sync::OnceLock;

use super::flag::{Flag, Support};
use super::gates::GATES;
use super::{ETCD_VERSION, flags};
use crate::mutants;

const WIDTH: usize = 100;

/// The part of `kelson --help` that precedes the flags.
pub const USAGE: &str = "Usage:
  kelson [server] [flags]    Run a member.
  kelson dev                 Run an in-memory member or cluster for development and tests.
  kelson dev --ui            Run three members, with a web page to kill, pause and partition them.
  kelson check-config        Validate server flags without starting a member.
  kelson gateway start       Run a TCP proxy in front of a cluster.
  kelson grpc-proxy start    Run a gRPC proxy in front of a cluster.
  kelson snapshot COMMAND    Save, inspect and restore snapshots.
  kelson backup COMMAND      List, verify and test backups.
  kelson restore --at WHEN   Restore a data directory from backups, at a revision or time.
  kelson export etcd-data-dir
                             Create an etcd data directory, to migrate back to etcd.
  kelson migrate --from URL  Migrate a running etcd cluster into a data directory.
  kelson verify DIRECTORY    Verify a member's checksums, or compare members.
  kelson recover DIRECTORY   Salvage a corrupt data directory into a new single-member cluster.
  kelson inspect DIRECTORY   Summarize a kelson or etcd data directory.
  kelson explain             Diagnose cluster problems and suggest fixes.
  kelson top                 Show live cluster status.
  kelson usage               Show which keys take the space and the writes.
  kelson quota COMMAND       Limit the size of key prefixes.
  kelson history KEY         List the versions of a key.
  kelson diff --prefix P     Compare a prefix at two revisions.
  kelson undo --prefix P     Write back an earlier state of a prefix.
  kelson ctl COMMAND         Manage keys, watches, leases, members and users, like etcdctl.
  kelson utl COMMAND         Work on snapshot files and data directories, like etcdutl.
  kelson completion SHELL    Print a shell completion script.
  kelson man                 Print the man page.
  kelson version             Print the version and commit.
  etcd [flags]               Invoked as etcd, etcdctl or etcdutl, the binary acts as that tool.

  --help                     List all flags and defaults. For a command: kelson COMMAND --help.
  --version                  Print the version in etcd's format.
  --config-file FILE         Read settings from a YAML or JSON file, ignoring flags and environment.
                             Keys are flag names, and durations are integer nanoseconds.
                             kelson's own durations also take a unit, as in 7d.

Every flag has an environment variable, such as ETCD_LISTEN_CLIENT_URLS for --listen-client-urls.
Flags specific to kelson use the prefix KELSON_, as in KELSON_ENABLE_UI. Setting both a flag and its
variable is an error.

Examples:
  kelson                                                Serve on 127.0.0.1:2379 from ./default.etcd
  kelson --data-dir /var/lib/kelson --listen-client-urls http://10.0.0.1:2379 \\
         --advertise-client-urls http://10.0.0.1:2379
  ETCD_NAME=a ETCD_AUTO_COMPACTION_RETENTION=8 kelson   Keep eight hours of history
";

/// The part of `kelson server --help` that precedes the flags.
const SERVER_USAGE: &str = "Runs a member, standalone or as part of a cluster.

Usage:
  kelson server [flags]
  kelson [flags]
";

/// Returns the output of `kelson --help`.
pub fn text() -> String {
    format!("{USAGE}{}", render_flags())
}

/// Returns the output of `kelson server --help`.
pub fn server() -> String {
    format!("{SERVER_USAGE}{}", render_flags())
}

fn render_flags() -> String {
    let mut text = String::new();
    for group in flags::GROUPS {
        text += &format!("\n{}:\n", group.title);
        for flag in group.flags {
            render_flag(&mut text, flag);
        }
    }
    text
}

/// The commit of a release build.
const RELEASE_COMMIT: Option<&str> = option_env!("KELSON_COMMIT");
/// The commit of any other build. The binary sets it at startup, because embedding it here would
/// recompile the library after every commit.
static CHECKOUT_COMMIT: OnceLock<Option<&str>> = OnceLock::new();

/// Records the commit from which the binary was built. Only the first call has an effect.
pub fn set_commit(commit: Option<&'static str>) {
    CHECKOUT_COMMIT.get_or_init(|| commit);
}

/// Returns kelson's version and commit, also for a development build. For display only.
pub fn display_version() -> String {
    with_commit(commit())
}

/// Returns the abbreviated commit hash, if the build recorded one.
pub fn commit() -> Option<&'static str> {
    RELEASE_COMMIT.or(CHECKOUT_COMMIT.get().copied().flatten())
}

fn with_commit(commit: Option<&str>) -> String {
    let commit = commit.map(|commit| format!("+{commit}"));
    format!("{}{}", env!("CARGO_PKG_VERSION"), commit.unwrap_or_default())
}

/// Returns the four lines of `etcd --version`, which scripts parse. A fifth line has kelson's own
/// version. It lacks the word "Version", for which scripts search.
pub fn version() -> String {
    let warning = mutants::warning().map(|warning| format!("{warning}\n")).unwrap_or_default();
    let own = display_version();
    format!(
        "etcd Version: {ETCD_VERSION}\nGit SHA: kelson-{own}\nGo Version: none (Rust)\nGo OS/Arch: {}/{}\n\
         kelson: {own}\n{warning}",
        std::env::consts::OS,
        go_arch(std::env::consts::ARCH),
    )
}

/// Translates a Rust architecture name to Go's.
fn go_arch(arch: &str) -> &str {
    match arch {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "powerpc64" => "ppc64le",
        other => other,
    }
}

fn render_flag(text: &mut String, flag: &Flag) {
    let default = if flag.default.is_empty() { "''".into() } else { format!("'{}'", flag.default) };
    *text += &format!("  --{} {default}\n", flag.name);
    wrap(text, flag.help);
    match flag.honour {
        Support::Full => {}
        Support::Ignored(reason) => wrap(text, &format!("Has no effect: {reason}.")),
    }
    if flag.name == "feature-gates" {
        for gate in &GATES {
            wrap(text, &format!("{}=true|false ({}, {}): {}", gate.name, gate.stage.name(), gate.default, gate.here));
        }
    }
}

/// Appends a paragraph, indented by four columns and wrapped at [`WIDTH`].
fn wrap(text: &mut String, paragraph: &str) {
    let mut column = 0;
    for word in paragraph.split_whitespace() {
        if column > 0 && column + 1 + word.len() > WIDTH {
            text.push('\n');
            column = 0;
        }
        let gap = if column == 0 { "    " } else { " " };
        *text += gap;
        *text += word;
        column += gap.len() + word.len();
    }
    text.push('\n');
}
