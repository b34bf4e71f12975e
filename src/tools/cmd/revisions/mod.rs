//! `kelson history`, `diff` and `undo`: read earlier revisions from a cluster, a backup or a
//! snapshot file. They use only etcd's public API. This file has their shared arguments and output.

mod archive;
mod backoff;
mod deletions;
pub(crate) mod diff;
pub(crate) mod history;
mod kubernetes;
mod list;
mod live;
mod moment;
mod plan;
mod readable;
mod replay;
mod report;
mod scan;
mod scope;
mod search;
mod server;
mod state;
mod steps;
pub(crate) mod undo;
mod writer;

use std::os::unix::ffi::OsStringExt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use kelson_base::escape;
use kelson_base::proto::Record;
use kelson_base::proto::etcdserverpb::RangeRequest;
use kelson_server::backup::{self, catalog::RestorePoint};
use serde_json::{Value, json};

use crate::args::quote::quote;
use crate::args::{ExitError, Flag, Matches, option, print, print_stderr};
use crate::common::{is_json, json_line};
use crate::connect::settings::Settings;

const PREFIX: Flag = option("prefix", "PREFIX", "Prefix of the keys. '' selects all keys.");
const FROM: Flag = option(
    "from",
    "LOCATION",
    "Read earlier revisions from a snapshot file, or from a member's --backup-dir or --backup-url.",
);

/// The exit code of a command that ran to its end, but had to leave out keys or revisions.
const INCOMPLETE: u8 = 3;

/// A key or a range of keys, in the form of etcd's requests.
#[derive(Clone)]
struct Keys {
    key: Bytes,
    range_end: Bytes,
}

impl Keys {
    fn single(key: &[u8]) -> Self {
        Self { key: Bytes::copy_from_slice(key), range_end: Bytes::new() }
    }

    /// Reads `--prefix`.
    fn prefix(matches: &Matches) -> Self {
        Self::starting_with(&prefix_bytes(matches))
    }

    fn starting_with(prefix: &[u8]) -> Self {
        let key = Bytes::copy_from_slice(if prefix.is_empty() { &[0] } else { prefix });
        Self { key, range_end: kelson_server::client::prefix_end(prefix) }
    }

    fn is_single(&self) -> bool {
        self.range_end.is_empty()
    }

    fn contains(&self, key: &[u8]) -> bool {
        match &*self.range_end {
            [] => key == self.key,
            end => key >= &*self.key && (end == [0] || key < end),
        }
    }

    /// Builds a request for the keys at `revision`, where 0 is the latest.
    fn at(&self, revision: i64) -> RangeRequest {
        RangeRequest { key: self.key.clone(), range_end: self.range_end.clone(), revision, ..Default::default() }
    }
}

/// Returns the original bytes of `--prefix`, in which the parser replaces invalid UTF-8.
fn prefix_bytes(matches: &Matches) -> Vec<u8> {
    let text = matches.text(PREFIX.name);
    let args = std::env::args_os().map(OsStringExt::into_vec);
    let mut values = args.map(|arg| arg.strip_prefix(b"--prefix=").unwrap_or(&arg).to_vec());
    values.rfind(|value| String::from_utf8_lossy(value) == text).unwrap_or_else(|| text.into())
}

fn check_order(first: i64, last: i64) -> Result<(), ExitError> {
    if first > last {
        return Err(failure(format!("FROM (revision {first}) is after TO (revision {last})")));
    }
    Ok(())
}

/// Parses the revision or time that the usage calls `name`.
fn parse_point(name: &str, text: &str) -> Result<RestorePoint, ExitError> {
    backup::parse_at(text).map_err(|reason| failure(format!("{name}: {reason}")))
}

/// Parses the positional argument at `index`, if it is present.
fn point_arg(matches: &Matches, index: usize, name: &str) -> Result<Option<RestorePoint>, ExitError> {
    matches.args.get(index).map(|arg| parse_point(name, &String::from_utf8_lossy(arg))).transpose()
}

/// Builds an error from a message that may quote a file or a server.
fn failure(reason: impl ToString) -> ExitError {
    ExitError::error(escape::text(reason.to_string()))
}

fn warn(text: &str) {
    print_stderr(&format!("warning: {}", escape::text(text)));
}

/// Prints results as they are found, as text or as JSON Lines.
#[derive(Clone, Copy)]
struct Output {
    is_json: bool,
    is_hex: bool,
}

impl Output {
    fn new(settings: &Settings) -> Result<Self, ExitError> {
        Ok(Self { is_json: is_json(&settings.matches).map_err(failure)?, is_hex: settings.matches.is_on("hex") })
    }

    fn print(self, text: impl FnOnce() -> String, json: impl FnOnce() -> Value) -> Result<(), ExitError> {
        print(if self.is_json { json_line(&json()) } else { text() + "\n" })
    }

    /// Formats a key or a value without loss, so that it cannot act on a terminal.
    fn quote(self, bytes: &[u8]) -> String {
        match self.is_hex {
            true => bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect(),
            false => escape::text(quote(bytes)),
        }
    }

    fn value_and_lease(self, record: &Record) -> String {
        match record.lease() {
            0 => self.quote(record.value()),
            lease => format!("{} (lease {lease:016x})", self.quote(record.value())),
        }
    }
}

fn base64(bytes: &[u8]) -> String {
    BASE64.encode(bytes)
}

/// Formats a record with the field names and the encoding of `etcdctl get -w json`.
fn record_json(record: &Record) -> Value {
    json!({
        "key": base64(record.key()),
        "value": base64(record.value()),
        "create_revision": record.create_revision(),
        "mod_revision": record.mod_revision(),
        "version": record.version(),
        "lease": record.lease(),
    })
}
