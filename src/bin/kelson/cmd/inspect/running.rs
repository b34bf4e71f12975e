//! `kelson inspect URL`: prints the memory breakdown that running members serve at `/debug/memory`.
//! A data directory cannot provide these figures.

use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use kelson::config::go_parse::byte_size;
use serde_json::Value;

use crate::args::{self, Command, ExitError, Matches, exit, print};
use crate::client::cluster_status::{MemberStatus, Poller};
use crate::etcdctl;

/// Inherits the endpoint, TLS and authentication flags of `kelson ctl`.
const ROOT: Command =
    Command { name: "kelson", persistent_flags: etcdctl::FLAGS, commands: &[&INSPECT], ..Command::EMPTY };

const INSPECT: Command = Command {
    name: "inspect",
    usage: "[URL ...]",
    short: "Shows the memory usage of running members",
    run: Some(|matches| Box::pin(inspect(matches))),
    ..Command::EMPTY
};

/// Time limit for querying one member.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns true if the arguments name endpoints rather than a data directory.
pub fn has_endpoints(args: &[OsString]) -> bool {
    let words: Vec<_> = args.iter().map(|arg| arg.to_string_lossy()).collect();
    words.iter().enumerate().any(|(index, word)| {
        // The value of `--prefix` may itself look like a URL.
        let is_prefix = index > 0 && words[index - 1] == "--prefix";
        !is_prefix && ["http://", "https://", "--endpoints"].iter().any(|prefix| word.starts_with(prefix))
    })
}

/// Runs the command.
pub fn run(mut args: Vec<OsString>) -> ExitCode {
    args.insert(0, INSPECT.name.into());
    args::run(&ROOT, args)
}

async fn inspect(matches: Matches) -> Result<(), ExitError> {
    let mut observer = Poller::new(&matches, MEMBER_TIMEOUT).await?;
    let mut any_succeeded = false;
    for member in observer.poll().await.iter().flat_map(|cluster| &cluster.members) {
        let report = fetch_memory_report(&observer, member).await;
        any_succeeded |= report.is_ok();
        print(format!("{}: {}\n", member.name(), report.unwrap_or_else(|reason| reason)))?;
    }
    if any_succeeded { Ok(()) } else { Err(ExitError::silent(exit::CONNECTION)) }
}

/// Fetches and formats one member's memory breakdown.
async fn fetch_memory_report(observer: &Poller, member: &MemberStatus) -> Result<String, String> {
    let unsupported = || "no memory report available (only kelson serves /debug/memory)".to_owned();
    member.sample.as_ref().map_err(String::clone)?;
    let response = observer.client(&member.endpoint).ok_or_else(unsupported)?.http_get("/debug/memory").await?;
    serde_json::from_slice(response.body()).ok().as_ref().and_then(format_report).ok_or_else(unsupported)
}

fn format_report(report: &Value) -> Option<String> {
    let mut lines = vec![format!("{} resident", byte_size(report["resident_bytes"].as_u64()?))];
    for part in report["parts"].as_array()? {
        let (name, bytes) = (part["part"].as_str()?, part["bytes"].as_u64()?);
        // The name comes from the server and could contain terminal escape sequences.
        lines.push(format!("  {:<12}{:>8}", kelson::internal::base::escape::name(name), byte_size(bytes)));
    }
    Some(lines.join("\n"))
}
