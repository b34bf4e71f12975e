//! `kelson inspect URL`: prints the memory breakdown that running members serve at `/debug/memory`.
//! A data directory cannot provide these figures.

use std::ffi::OsString;
use std::time::Duration;

use kelson_base::config::go_parse::byte_size;
use kelson_server::diagnosis::cluster::MemberStatus;
use serde_json::{Value, json};

use crate::args::{Command, ExitError, Matches, exit, print};
use crate::cluster_status::Poller;
use crate::common::json_line;

/// The form of `inspect` that takes URLs.
pub(crate) const COMMAND: Command = Command {
    name: "inspect",
    usage: "[URL ...]",
    short: "Shows the memory usage of running members",
    example: "  kelson inspect http://127.0.0.1:2379 --write-out json",
    run: Some(|matches| Box::pin(inspect(matches))),
    ..Command::EMPTY
};

/// Time limit for querying one member.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns true if the arguments name endpoints rather than a data directory.
pub(crate) fn has_endpoints(args: &[OsString]) -> bool {
    let words: Vec<_> = args.iter().map(|arg| arg.to_string_lossy()).collect();
    words.iter().enumerate().any(|(index, word)| {
        // The value of `--prefix` may itself look like a URL.
        let is_prefix = index > 0 && words[index - 1] == "--prefix";
        !is_prefix && ["http://", "https://", "--endpoints"].iter().any(|prefix| word.starts_with(prefix))
    })
}

async fn inspect(matches: Matches) -> Result<(), ExitError> {
    let mut poller = Poller::new(&matches, MEMBER_TIMEOUT).await?;
    let is_json = matches.text("write-out") == "json";
    let (mut any_succeeded, mut members) = (false, Vec::new());
    for member in poller.poll().await.iter().flat_map(|cluster| &cluster.members) {
        let (name, report) = (member.name(), fetch_memory_report(&poller, member).await);
        any_succeeded |= report.is_ok();
        if is_json {
            let memory = report.as_ref().ok().map(|(memory, _)| memory);
            let error = report.as_ref().err();
            members.push(json!({ "name": name, "endpoint": member.endpoint, "memory": memory, "error": error }));
        } else {
            let (Ok((_, text)) | Err(text)) = report;
            print(format!("{name}: {text}\n"))?;
        }
    }
    if is_json {
        print(json_line(&json!({ "members": members })))?;
    }
    if any_succeeded { Ok(()) } else { Err(ExitError::silent(exit::CONNECTION)) }
}

/// Fetches one member's memory breakdown, and returns it as JSON and as text.
async fn fetch_memory_report(poller: &Poller, member: &MemberStatus) -> Result<(Value, String), String> {
    let unsupported = || "no memory report available (only kelson serves /debug/memory)".to_owned();
    member.sample.as_ref().map_err(String::clone)?;
    let response = poller.client(&member.endpoint).ok_or_else(unsupported)?.http_get("/debug/memory").await?;
    let report = serde_json::from_slice(response.body()).map_err(|_| unsupported())?;
    let text = format_report(&report).ok_or_else(unsupported)?;
    Ok((report, text))
}

fn format_report(report: &Value) -> Option<String> {
    let mut lines = vec![format!("{} resident", byte_size(report["resident_bytes"].as_u64()?))];
    for part in report["parts"].as_array()? {
        let (name, bytes) = (part["part"].as_str()?, part["bytes"].as_u64()?);
        // The name comes from the server and could contain terminal escape sequences.
        lines.push(format!("  {:<12}{:>8}", kelson_base::escape::name(name), byte_size(bytes)));
    }
    Some(lines.join("\n"))
}
