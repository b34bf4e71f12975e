//! Flags and output helpers that several subcommands share.

use std::ffi::OsString;
use std::process::ExitCode;

use kelson_base::config::Config;
use kelson_base::config::{self, Encryption, Parsed};
use kelson_base::escape;
pub(crate) use kelson_base::printable::plural;
use serde_json::Value;

use crate::args::{Command, CommandError, ExitError, Flag, Matches, native, option, print};

/// The `--encryption-key-file` flag.
pub(crate) const KEY_FILE: Flag =
    option("encryption-key-file", "FILE", "Encryption keys for data, backups and snapshots, as for the server.");
/// The `--encryption-kms` flag.
pub(crate) const KMS: Flag =
    option("encryption-kms", "unix:///SOCKET", "KMS plugin that holds the keys, as for the server.");
/// The `--write-out` flag of commands that print text or JSON.
pub(crate) const WRITE_OUT: Flag =
    option("write-out", "FORMAT", "Output format: simple or json. Default: simple").short('w');

/// Flags that are passed to the server's configuration parser.
const SERVER_FLAGS: [&str; 8] = [
    "data-dir",
    "wal-dir",
    "name",
    "initial-cluster",
    "initial-cluster-token",
    "initial-advertise-peer-urls",
    KEY_FILE.name,
    KMS.name,
];
/// The etcd release whose tools are emulated.
const ETCD_TOOLS_VERSION: &str = "3.7.5";

/// Reads [`KEY_FILE`] and [`KMS`].
pub(crate) fn encryption(matches: &Matches) -> Encryption {
    let key_file = matches.value(KEY_FILE.name).filter(|path| !path.is_empty()).map(Into::into);
    Encryption { key_file, kms: matches.text(KMS.name).to_owned(), is_for_reading: false }
}

/// Builds a new member's configuration from the flags.
pub(crate) fn member_config(matches: &Matches) -> Result<Config, String> {
    let args =
        SERVER_FLAGS.iter().filter_map(|name| Some(OsString::from(format!("--{name}={}", matches.value(name)?))));
    // Like etcdutl, ignore the environment: its variables are meant for the server.
    match Config::from_args(args, []) {
        Ok(Parsed::Run { mut config, .. }) => {
            config.resolve_initial_cluster();
            Ok(*config)
        }
        Ok(Parsed::Help | Parsed::Print(_)) => Err("the flags do not describe a member".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

/// Returns true if [`WRITE_OUT`] selects JSON. Fails for an unknown format.
pub(crate) fn is_json(matches: &Matches) -> Result<bool, CommandError> {
    match matches.value(WRITE_OUT.name) {
        None | Some("simple") => Ok(false),
        Some("json") => Ok(true),
        Some(other) => {
            Err(CommandError::Usage(format!("invalid value {other:?} for --write-out: expected simple or json")))
        }
    }
}

/// Formats a document as one line that is safe to print on a terminal.
pub(crate) fn json_line(document: &Value) -> String {
    format!("{}\n", escape::json(&document.to_string()))
}

/// Returns the line that reports a bump by `amount` from `revision`, or nothing if there was none.
pub(crate) fn describe_bump(revision: i64, amount: u64) -> String {
    if amount == 0 {
        return String::new();
    }
    let bumped = revision.saturating_add_unsigned(amount);
    format!(
        "Bumped revision {revision} by {amount} to {bumped} and marked it as compacted, so resumed watches fail and \
         their clients list again.\n"
    )
}

/// Reports an error in the server flags that were passed to `command`.
pub(crate) fn report_config_error(command: &'static Command, error: &config::Error) -> ExitCode {
    match error {
        config::Error::Usage(reason) => native::usage_error(&[&native::ROOT, command], reason),
        config::Error::Invalid(reason) => native::failure(reason),
    }
}

/// Prints the `version` output of the emulated `tool`.
pub(crate) fn print_version(tool: &str) -> Result<(), ExitError> {
    let api = ETCD_TOOLS_VERSION.rsplit_once('.').map_or(ETCD_TOOLS_VERSION, |(api, _)| api);
    print(format!("{tool} version: {ETCD_TOOLS_VERSION}\nAPI version: {api}\n"))
}

/// Formats an OS error like Go: with a lowercase initial and without the error number.
pub(crate) fn go_error_text(error: &std::io::Error) -> String {
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or_default();
    text[..1].to_lowercase() + &text[1..]
}
