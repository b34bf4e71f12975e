//! What `--help` and `--version` print, made from the table of flags.

use std::sync::OnceLock;

use super::flag::{Flag, Support};
use super::gates::GATES;
use super::{ETCD_VERSION, flags};
use crate::base::mutants;

const WIDTH: usize = 100;

/// What stands before the flags.
const USAGE: &str = "Usage:
  kelson [server] [flags]    Run a member.
  kelson dev                 Run a member or a cluster in memory, for tests and trials: see kelson dev --help.
  kelson dev --ui            Run three members, with a page on which they can be killed, paused and cut off.
  kelson check-config        Say whether a member would start with the flags behind it, and start none.
  kelson gateway start       Pass connections on to a cluster's members: see kelson gateway --help.
  kelson grpc-proxy start    Pass gRPC calls on to them: see kelson grpc-proxy --help.
  kelson snapshot COMMAND    Save, look at and restore snapshots: see kelson snapshot --help.
  kelson backup COMMAND      Look at backups, and try them: see kelson backup --help.
  kelson restore --at WHEN   Make a data directory of any revision or time in backups: see kelson restore --help.
  kelson export etcd-data-dir
                             Make one for etcd, to go back: see kelson export etcd-data-dir --help.
  kelson migrate --from URL  Move a running etcd into a data directory: see kelson migrate --help.
  kelson verify DIRECTORY    Compare a member's data with its checksums, or members: see kelson verify --help.
  kelson recover DIRECTORY   Make a new one of what can still be read of it, alone: see kelson recover --help.
  kelson inspect DIRECTORY   Say what is in a data directory, kelson's or etcd's: see kelson inspect --help.
  kelson explain             Say what is wrong with a cluster, and the way out: see kelson explain --help.
  kelson top                 Show clusters live, as they are: see kelson top --help.
  kelson ctl COMMAND         etcdctl: keys, watches, leases, members, users: see kelson ctl --help.
  kelson utl COMMAND         etcdutl: snapshot files and data directories: see kelson utl --help.
  kelson version             The version, and of which commit it is.
  etcd [flags]               The same program under the name etcd. Called etcdctl or etcdutl, it is these.

  --help, -h                 All flags with their defaults.
  --version                  The version, in etcd's form.
  --config-file FILE         Read everything from a YAML or JSON file; flags and environment are then ignored.
                             Keys are the flags' names, durations are whole nanoseconds.

Every flag is also an environment variable: --listen-client-urls is ETCD_LISTEN_CLIENT_URLS, and one that
etcd does not have begins with KELSON_, such as KELSON_ENABLE_UI. Giving both is an error.

Examples:
  kelson                                                Clients on 127.0.0.1:2379, data in ./default.etcd
  kelson --data-dir /var/lib/kelson --listen-client-urls http://10.0.0.1:2379 \\
         --advertise-client-urls http://10.0.0.1:2379
  ETCD_NAME=a ETCD_AUTO_COMPACTION_RETENTION=8 kelson   Keep eight hours of history
";

/// What stands before the flags of one command.
const SERVER_USAGE: &str = "Runs a member: one that is alone, or one of a cluster.

Usage:
  kelson server [flags]
  kelson [flags]
";

/// The whole help.
pub fn text() -> String {
    format!("{USAGE}{}", render_flags())
}

/// That of `kelson server`.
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

/// The commit that a release is made of.
const RELEASE_COMMIT: Option<&str> = option_env!("KELSON_COMMIT");
/// The one that any other program is made of, as it says itself: were it known here, each commit would compile the library again.
static CHECKOUT_COMMIT: OnceLock<Option<&str>> = OnceLock::new();

/// Lets the program say once which commit was checked out when it was compiled.
pub fn set_commit(commit: Option<&'static str>) {
    CHECKOUT_COMMIT.get_or_init(|| commit);
}

/// Kelson's own version, and a release's commit. It is the same in all programs that are made of one library.
pub fn build_version() -> String {
    with_commit(RELEASE_COMMIT)
}

/// As [`build`], for people: with the commit of a checkout, too.
pub fn display_version() -> String {
    with_commit(RELEASE_COMMIT.or(CHECKOUT_COMMIT.get().copied().flatten()))
}

fn with_commit(commit: Option<&str>) -> String {
    let commit = commit.map(|commit| format!("+{commit}"));
    format!("{}{}", env!("CARGO_PKG_VERSION"), commit.unwrap_or_default())
}

/// The four lines of `etcd --version`, which scripts take apart, with what stands behind the compatibility.
pub fn version() -> String {
    let warning = mutants::warning().map(|warning| format!("{warning}\n")).unwrap_or_default();
    format!(
        "etcd Version: {ETCD_VERSION}\nGit SHA: kelson-{}\nGo Version: none (Rust)\nGo OS/Arch: {}/{}\n{warning}",
        display_version(),
        std::env::consts::OS,
        go_arch(std::env::consts::ARCH),
    )
}

/// Go's name of an architecture.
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
        Support::Ignored(reason) => wrap(text, &format!("Accepted without effect: {reason}.")),
        Support::Removed(reason) => wrap(text, &format!("Not taken any more: {reason}.")),
    }
    if flag.name == "feature-gates" {
        for gate in &GATES {
            wrap(text, &format!("{}=true|false ({}, {}): {}", gate.name, gate.stage.name(), gate.default, gate.here));
        }
    }
}

/// Breaks a sentence at blanks, four columns in.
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
