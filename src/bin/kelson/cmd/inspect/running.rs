//! `kelson inspect URL`: what the memory of running members is used for, as each says it at `/debug/memory`. Files cannot tell that.

use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use kelson::config::go_parse::byte_size;
use serde_json::Value;

use crate::args::{self, Command, ExitError, Given, exit, print};
use crate::client::cluster_status::{Observer, Seen};
use crate::etcdctl;

/// Endpoints, TLS and users are as for `ctl`.
const ROOT: Command = Command { name: "kelson", inherited: etcdctl::FLAGS, commands: &[&INSPECT], ..Command::EMPTY };

const INSPECT: Command = Command {
    name: "inspect",
    usage: "[URL ...]",
    short: "Says what the memory of running members is used for",
    run: Some(|given| Box::pin(inspect(given))),
    ..Command::EMPTY
};

/// How long one member may take.
const PATIENCE: Duration = Duration::from_secs(5);

/// Whether the arguments name members, and no directory.
pub fn is_meant(args: &[OsString]) -> bool {
    let words: Vec<_> = args.iter().map(|arg| arg.to_string_lossy()).collect();
    words.iter().enumerate().any(|(at, word)| {
        // Keys may begin like a URL.
        let is_prefix = at > 0 && words[at - 1] == "--prefix";
        !is_prefix && ["http://", "https://", "--endpoints"].iter().any(|begin| word.starts_with(begin))
    })
}

/// Runs the command.
pub fn run(mut args: Vec<OsString>) -> ExitCode {
    args.insert(0, INSPECT.name.into());
    args::run(&ROOT, args)
}

async fn inspect(given: Given) -> Result<(), ExitError> {
    let mut observer = Observer::new(&given, PATIENCE).await?;
    let mut is_told = false;
    for seen in observer.look().await.iter().flat_map(|cluster| &cluster.members) {
        let told = memory(&observer, seen).await;
        is_told |= told.is_ok();
        print(format!("{}: {}\n", seen.name(), told.unwrap_or_else(|reason| reason)))?;
    }
    if is_told { Ok(()) } else { Err(ExitError::silent(exit::CONNECTION)) }
}

/// What a member says of its memory, in lines, or why it does not.
async fn memory(observer: &Observer, seen: &Seen) -> Result<String, String> {
    let silent = || "it does not say what its memory is used for, as only kelson does".to_owned();
    seen.vitals.as_ref().map_err(String::clone)?;
    let page = observer.client(&seen.endpoint).ok_or_else(silent)?.page("/debug/memory").await?;
    serde_json::from_slice(page.body()).ok().as_ref().and_then(describe).ok_or_else(silent)
}

fn describe(page: &Value) -> Option<String> {
    let mut lines = vec![format!("{} resident", byte_size(page["resident_bytes"].as_u64()?))];
    for part in page["parts"].as_array()? {
        let (name, bytes) = (part["part"].as_str()?, part["bytes"].as_u64()?);
        // A terminal would obey what is in it.
        lines.push(format!("  {:<12}{:>8}", kelson::internal::base::escape::name(name), byte_size(bytes)));
    }
    Some(lines.join("\n"))
}
