//! `kelson explain`: what is wrong with a cluster, and what to do about it, from all that its members say of themselves.
//!
//! Here is the reading and the writing; `diagnosis` has the rules.

mod diagnosis;

use std::collections::BTreeMap;
use std::fs::{OpenOptions, Permissions};
use std::io::Write;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::time::Duration;

use futures_util::future::join_all;
use kelson::internal::base::clock::Clock;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::args::{Command, ExitError, Given, duration, exit, print, text};
use crate::client::cluster_status::{Cluster, Observer, require_status};
use crate::cmd::top;
use crate::etcdctl::json::message;
use crate::printable::printable;
use diagnosis::{Finding, MemberReport, diagnose, has_backups};

/// `explain`.
pub const EXPLAIN: Command = Command {
    name: "explain",
    usage: "[address ...]",
    short: "Says what is wrong with a cluster, and the way out",
    long: "Asks all members of a cluster, kelson's or etcd's, for status, metrics, settings, disks and recent
warnings, and says in words what is wrong, and the way out. One endpoint is enough to find the others.

It ends with 0 when nothing is wrong, with 1 when something is, and with 2 when nobody answers. Where there
are users, settings and warnings are for root only.",
    example: "  kelson explain
  kelson explain 10.0.0.1:2379
  kelson explain --endpoints https://10.0.0.1:2379 --cacert ca.pem --cert me.pem --key me.key
  kelson explain --user root --bundle report.json",
    flags: &[
        text(
            "bundle",
            "",
            "file for all that was read, for a report: names of keys may be in it, but no values or passwords",
        ),
        duration("time", "2s", "how long to look at the cluster"),
    ],
    run: Some(|given| Box::pin(explain(given))),
    ..Command::EMPTY
};

/// How long one member may take.
const PATIENCE: Duration = Duration::from_secs(5);
/// Newest warnings that are shown of each member.
const WARNINGS_SHOWN: usize = 5;
/// Of a longer one the beginning.
const WARNING_LETTERS: usize = 300;

async fn explain(given: Given) -> Result<(), ExitError> {
    let mut observer = Observer::new(&given, PATIENCE).await?;
    let (before, now) = match observer.look().await {
        // A second look is for what members do meanwhile.
        first if is_silent(&first) => (Vec::new(), first),
        first => {
            sleep(given.duration("time")).await;
            (first, observer.look().await)
        }
    };
    let endpoints = now.iter().flat_map(|cluster| &cluster.members).filter(|seen| seen.vitals.is_ok());
    let observer = &observer;
    let pages = endpoints.map(|seen| async move { (seen.endpoint.clone(), pages(observer, &seen.endpoint).await) });
    let pages: BTreeMap<_, _> = join_all(pages).await.into_iter().collect();
    let mut findings = Vec::new();
    let mut text = String::new();
    for cluster in &now {
        let found = diagnose(cluster, &before, &pages);
        text += &format!("{}\n{}\n{}", top::describe(cluster, &before), list(&found), warnings(cluster, &pages));
        findings.extend(found);
    }
    print(text.trim_end().to_owned() + "\n")?;
    match given.text("bundle") {
        "" => {}
        path => {
            write_bundle(path, &now, &pages, &findings)?;
            print(format!("All that was read is in {path}\n"))?;
        }
    }
    require_status(&now)?;
    match findings.iter().any(|finding| finding.is_problem) {
        true => Err(ExitError::silent(exit::ERROR)),
        false => Ok(()),
    }
}

/// Whether nobody answers.
fn is_silent(clusters: &[Cluster]) -> bool {
    clusters.iter().all(|cluster| cluster.vitals().next().is_none())
}

/// The pages of one member; etcd has some of them.
async fn pages(observer: &Observer, endpoint: &str) -> MemberReport {
    let page = async |path: &str| {
        let page = observer.client(endpoint)?.page(path).await.ok()?;
        Some((page.status(), String::from_utf8_lossy(page.body()).into_owned()))
    };
    let json = |page: Option<(http::StatusCode, String)>| {
        let (_, text) = page.filter(|(status, _)| status.is_success())?;
        serde_json::from_str::<Value>(&text).ok()
    };
    let report = json(page("/debug/report").await).unwrap_or_default();
    // Where there are none the member would only log that it was asked.
    let backup = if has_backups(&report) { page("/readyz/backup?verbose").await } else { None };
    let backup = backup.filter(|(status, _)| *status != http::StatusCode::NOT_FOUND).map(|(_, text)| text);
    MemberReport { report, backup }
}

fn list(findings: &[Finding]) -> String {
    let [problems, hints] = [true, false].map(|is_problem| {
        let lines = findings.iter().filter(|finding| finding.is_problem == is_problem);
        lines.map(|finding| format!("  {finding}\n")).collect::<Vec<_>>()
    });
    let mut text = match problems.len() {
        0 => "Nothing is wrong.\n".to_owned(),
        1 => "1 problem:\n".to_owned(),
        count => format!("{count} problems:\n"),
    };
    text += &problems.concat();
    if !hints.is_empty() {
        text += &format!("To consider:\n{}", hints.concat());
    }
    text
}

/// The newest lines of the members' logs. Members in one process have one log, which is shown once.
fn warnings(cluster: &Cluster, pages: &BTreeMap<String, MemberReport>) -> String {
    let mut logs: Vec<(Vec<String>, &[Value])> = Vec::new();
    for seen in &cluster.members {
        let lines = pages.get(&seen.endpoint).and_then(|pages| pages.report["warnings"].as_array());
        let Some(lines) = lines.filter(|lines| !lines.is_empty()) else { continue };
        // A line has its time to the microsecond. The log may have grown from one member's answer to another's.
        let is_same = |other: &[Value]| other.contains(&lines[0]) || lines.contains(&other[0]);
        match logs.iter_mut().find(|(_, other)| is_same(other)) {
            Some((names, _)) => names.push(seen.name()),
            None => logs.push((vec![seen.name()], lines)),
        }
    }
    let mut text = String::new();
    for (mut names, lines) in logs {
        names.sort();
        text += &format!("Recent warnings of {}:\n", names.join(", "));
        for line in lines[lines.len().saturating_sub(WARNINGS_SHOWN)..].iter().filter_map(Value::as_str) {
            text += &format!("  {}\n", printable(&in_words(line), WARNING_LETTERS));
        }
    }
    text
}

/// A line of the log for people: when, what, and of what.
fn in_words(line: &str) -> String {
    let Ok(Value::Object(fields)) = serde_json::from_str::<Value>(line) else { return line.to_owned() };
    let text = |name: &str| fields.get(name).and_then(Value::as_str).unwrap_or_default();
    let others = fields.iter().filter(|(name, _)| !["ts", "msg", "level", "caller"].contains(&name.as_str()));
    let others: Vec<_> = others.map(|(name, value)| format!("{name}={value}")).collect();
    let about = if others.is_empty() { String::new() } else { format!(": {}", others.join(", ")) };
    format!("{} {}{about}", text("ts"), text("msg"))
}

fn write_bundle(
    path: &str,
    clusters: &[Cluster],
    pages: &BTreeMap<String, MemberReport>,
    findings: &[Finding],
) -> Result<(), ExitError> {
    let members = clusters.iter().flat_map(|cluster| cluster.members.iter().map(move |seen| (cluster.id, seen)));
    let members = members.map(|(cluster, seen)| {
        let status = seen.vitals.as_ref().ok().map(|vitals| message("etcdserverpb.StatusResponse", &vitals.status));
        let pages = pages.get(&seen.endpoint);
        json!({
            "cluster": format!("{cluster:x}"),
            "name": seen.name(),
            "endpoint": seen.endpoint,
            "error": seen.vitals.as_ref().err(),
            "status": status.and_then(|status| serde_json::from_str::<Value>(&status).ok()),
            "metrics": seen.vitals.as_ref().ok().and_then(|vitals| vitals.metrics.as_ref().ok()).map(ToString::to_string),
            "backup": pages.and_then(|pages| pages.backup.as_ref()),
            "report": pages.map(|pages| &pages.report),
        })
    });
    let bundle = json!({
        "unix_seconds": Clock::system().unix_millis() / 1000,
        "version": env!("CARGO_PKG_VERSION"),
        "findings": findings.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "members": members.collect::<Vec<_>>(),
    });
    // Settings and names of keys are not for everybody.
    let file = OpenOptions::new().create(true).truncate(true).write(true).mode(0o600).open(path);
    let written = file.and_then(|mut file| {
        // One that was there before may be open to all.
        if file.metadata()?.is_file() {
            file.set_permissions(Permissions::from_mode(0o600))?;
        }
        file.write_all(format!("{bundle:#}\n").as_bytes())
    });
    written.map_err(|error| ExitError::error(format!("--bundle {path}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_of_the_log_is_read_by_people() {
        let line = r#"{"level":"warn","ts":"now","caller":"raft","msg":"lost leader 1 at term 2"}"#;
        assert_eq!(in_words(line), "now lost leader 1 at term 2");
        assert_eq!(in_words(r#"{"ts":"now","msg":"slow","took":3}"#), "now slow: took=3");
    }
}
