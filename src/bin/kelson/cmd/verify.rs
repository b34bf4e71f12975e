//! `kelson verify`: checks the integrity of a stopped member's data directory, or compares the
//! hashes of running members.

use std::ffi::OsString;
use std::fmt::Write;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use kelson::internal::offline::verify::{Finding, verify};
use kelson::proto::etcdserverpb as pb;
use pb::maintenance_client::MaintenanceClient;

use crate::client::session::{self, Session, Source};
use crate::flags::{self, Flag, Given};

const HELP: &str = "Verifies all checksums in the data directory of a stopped member, or compares the hashes of running
members. Works with both kelson and etcd. Exits with status 1 if a check fails or the member would
refuse to start. Nothing is written to the directory; the checkpoint is read from a temporary copy
in $TMPDIR.

Usage:
  kelson verify DIRECTORY [--wal-dir DIR]
  kelson verify --endpoints URL,URL,… [flags]

Examples:
  kelson verify /var/lib/kelson
  kelson verify --endpoints http://10.0.0.1:2379,http://10.0.0.2:2379,http://10.0.0.3:2379
";

const ENDPOINTS: Flag =
    Flag { name: "endpoints", short: None, value: Some("URLS"), help: "Client URLs of the members to compare." };
const WAL_DIR: Flag = Flag {
    name: "wal-dir",
    short: None,
    value: Some("DIR"),
    help: "WAL directory, if it is outside the data directory.",
};

/// Members under write load are rarely in step, so the comparison is retried.
const ATTEMPTS_MAX: u32 = 20;
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Runs the command.
pub fn run(args: Vec<OsString>) -> ExitCode {
    let flags = [&[ENDPOINTS, WAL_DIR, flags::KEY_FILE, flags::KMS], &session::FLAGS[1..]].concat();
    let result = Given::parse(args, &flags).and_then(|matches| match matches {
        None => Ok((format!("{HELP}\nFlags:\n{}", flags::describe(&flags)), true)),
        Some(matches) => match matches.value("endpoints") {
            None => verify_dir(&matches),
            Some(_) if !matches.positional.is_empty() => {
                Err("a data directory and --endpoints are mutually exclusive".to_owned())
            }
            Some(endpoints) => verify_members(&matches, endpoints),
        },
    });
    match result {
        Ok((text, passed)) => match crate::print(&text) {
            ExitCode::SUCCESS if passed => ExitCode::SUCCESS,
            _ => ExitCode::FAILURE,
        },
        Err(reason) => crate::print_error(&format!("error: {reason}\nsee: kelson verify --help")),
    }
}

/// Verifies a data directory. Returns the report, and true if every check passed.
fn verify_dir(matches: &Given) -> Result<(String, bool), String> {
    let findings = verify(Path::new(matches.file()?), matches.value("wal-dir").map(Path::new), &matches.encryption())?;
    let lines = findings.iter().map(|Finding { component: what, result: found }| match found {
        Ok(summary) => format!("ok       {what}: {summary}\n"),
        Err(reason) => format!("CORRUPT  {what}: {reason}\n"),
    });
    Ok((lines.collect(), findings.iter().all(|finding| finding.result.is_ok())))
}

fn verify_members(matches: &Given, endpoints: &str) -> Result<(String, bool), String> {
    let sources = Source::for_endpoints(matches, endpoints)?;
    if sources.len() < 2 {
        return Err("--endpoints must list at least two members to compare".to_owned());
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| format!("cannot start the runtime: {error}"))?.block_on(compare_hashes(&sources))
}

async fn compare_hashes(sources: &[Source]) -> Result<(String, bool), String> {
    let mut sessions = Vec::new();
    for source in sources {
        sessions.push((source, source.log_in().await?));
    }
    for _ in 0..ATTEMPTS_MAX {
        let mut revision = i64::MAX;
        for (source, session) in &sessions {
            revision = revision.min(fetch_revision(source, session).await?);
        }
        let mut hashes = Vec::new();
        for (source, session) in &sessions {
            let request = session.request(pb::HashKvRequest { revision });
            let hash = MaintenanceClient::new(session.channel.clone()).hash_kv(request).await;
            hashes.push((source, hash.map(tonic::Response::into_inner)));
        }
        // Retry if some members have compacted or applied entries in the meantime. Any other error
        // recurs until the attempts run out.
        let compactions: Option<Vec<i64>> =
            hashes.iter().map(|(_, hash)| Some(hash.as_ref().ok()?.compact_revision)).collect();
        let is_comparable =
            compactions.is_some_and(|compactions| compactions.iter().all(|compaction| *compaction == compactions[0]));
        if !is_comparable {
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        }
        let hashes: Vec<_> = hashes.iter().filter_map(|(source, hash)| Some((source, hash.as_ref().ok()?))).collect();
        let is_same = hashes.iter().all(|(_, hash)| hash.hash == hashes[0].1.hash);
        let mut out = String::new();
        for (source, hash) in &hashes {
            let (hash, compacted) = (hash.hash, hash.compact_revision);
            writeln!(out, "{}: hash {hash} at revision {revision}, compacted at {compacted}", source.endpoint)
                .map_err(|error| error.to_string())?;
        }
        out += if is_same { "all hashes match\n" } else { "DIFFERENT: at least one member has corrupt data\n" };
        return Ok((out, is_same));
    }
    Err("the members did not reach a common revision and compaction revision; check for a lagging member".to_owned())
}

/// Returns a member's current revision.
async fn fetch_revision(source: &Source, session: &Session) -> Result<i64, String> {
    let status = MaintenanceClient::new(session.channel.clone()).status(session.request(pb::StatusRequest {})).await;
    let status = status.map_err(|status| source.describe_error(&status))?.into_inner();
    Ok(status.header.map_or(0, |header| header.revision))
}
