//! `kelson explain`: diagnoses a cluster from its members' status, metrics and debug reports, and
//! suggests fixes.
//!
//! This module collects the data and prints the result. The rules are in the library's `diagnosis`.

use std::collections::BTreeMap;
use std::fs::{OpenOptions, Permissions};
use std::io::Write;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::time::Duration;

use futures_util::future::join_all;
use kelson_base::clock::Clock;
use kelson_server::diagnosis::cluster::{Cluster, Sample};
use kelson_server::diagnosis::encryption;
use kelson_server::diagnosis::rules::{Finding, MemberReport, Vantage, diagnose_all, may_have_backups};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::args::{Command, ExitError, Matches, duration, exit, print, text};
use crate::cluster_status::{Poller, require_status, usage, view};
use crate::json::message;
use crate::printable::{MESSAGE_CHARS_MAX, printable};
use crate::terminal;

/// The definition of the `explain` command.
pub(crate) const EXPLAIN: Command = Command {
    name: "explain",
    usage: "[address ...]",
    short: "Diagnoses cluster problems and suggests fixes",
    long: "Collects the status, metrics, settings, disk usage and recent warnings of every member of a kelson or
etcd cluster, and reports problems with suggested fixes. One endpoint is enough to find all members.

Exits with status 0 if there are no problems, 1 if there are, and 2 if no member responds. When
authentication is enabled, only root can read settings and warnings.

With --write-out json (-w json), prints the members and findings as one JSON object.",
    example: "  kelson explain
  kelson explain 10.0.0.1:2379 -w json
  kelson explain --endpoints https://10.0.0.1:2379 --cacert ca.pem --cert me.pem --key me.key
  kelson explain --user root --bundle report.json",
    flags: &[
        text(
            "bundle",
            "",
            "write all collected data to this file for a bug report; may contain key names, but no values or \
             passwords",
        ),
        duration("time", "2s", "how long to observe the cluster"),
    ],
    run: Some(|matches| Box::pin(explain(matches))),
    ..Command::EMPTY
};

/// The timeout for each request to a member.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of recent warnings shown per member.
const WARNINGS_SHOWN: usize = 5;
/// Longer warnings are truncated.
const WARNING_CHARS_MAX: usize = 300;

async fn explain(matches: Matches) -> Result<(), ExitError> {
    let mut poller = Poller::new(&matches, MEMBER_TIMEOUT).await?;
    let (previous, current) = match poller.poll().await {
        // The second poll measures activity over an interval, so skip it if no member responds.
        first if is_unreachable(&first) => (Vec::new(), first),
        first => {
            sleep(matches.duration("time")).await;
            (first, poller.poll().await)
        }
    };
    let endpoints = current.iter().flat_map(|cluster| &cluster.members).filter(|entry| entry.sample.is_ok());
    let poller = &poller;
    let reports =
        endpoints.map(|entry| async move { (entry.endpoint.clone(), fetch_report(poller, &entry.endpoint).await) });
    let reports: BTreeMap<_, _> = join_all(reports).await.into_iter().collect();
    let findings = diagnose_all(&current, &previous, &reports, Vantage::Client);
    let diagnoses = current.iter().zip(&findings);
    let is_json = matches.text("write-out") == "json";
    if is_json {
        let clusters: Vec<_> = diagnoses.map(|(cluster, findings)| cluster_json(cluster, findings, &reports)).collect();
        let is_healthy = !findings.iter().flatten().any(|finding| finding.is_problem);
        print(format!("{}\n", json!({ "healthy": is_healthy, "clusters": clusters })))?;
    } else {
        let sections = diagnoses.map(|(cluster, findings)| {
            let members = view::render_cluster(cluster, &previous, terminal::output_width());
            [members + &encryption::summary(cluster), format_findings(findings), format_warnings(cluster, &reports)]
                .join("\n")
        });
        print(sections.collect::<String>().trim_end().to_owned() + "\n")?;
    }
    let findings = findings.concat();
    let path = matches.text("bundle");
    if !path.is_empty() {
        write_bundle(path, &current, &reports, &findings)?;
        if !is_json {
            print(format!("Diagnostic bundle written to {path}\n"))?;
        }
    }
    require_status(&current)?;
    match findings.iter().any(|finding| finding.is_problem) {
        true => Err(ExitError::silent(exit::ERROR)),
        false => Ok(()),
    }
}

/// Returns true if no member responded.
fn is_unreachable(clusters: &[Cluster]) -> bool {
    clusters.iter().all(|cluster| cluster.samples().next().is_none())
}

/// Fetches a member's debug report, backup status and usage. Endpoints that the member lacks, as etcd
/// does, are skipped.
async fn fetch_report(poller: &Poller, endpoint: &str) -> MemberReport {
    let get = async |path: &str| {
        let response = poller.client(endpoint)?.http_get(path).await.ok()?;
        Some((response.status(), String::from_utf8_lossy(response.body()).into_owned()))
    };
    let json = |response: Option<(http::StatusCode, String)>| {
        let (_, text) = response.filter(|(status, _)| status.is_success())?;
        serde_json::from_str::<Value>(&text).ok()
    };
    let report = json(get("/debug/report").await).unwrap_or_default();
    // Without backups configured, the probe would only add a warning to the member's log.
    let backup = if may_have_backups(&report) { get("/readyz/backup?verbose").await } else { None };
    let backup = backup.filter(|(status, _)| *status != http::StatusCode::NOT_FOUND).map(|(_, text)| text);
    let usage = async { usage::fetch(poller.client(endpoint)?, "", 0, usage::OVERVIEW_ROWS).await.ok() }.await;
    MemberReport { report, backup, usage }
}

/// Describes a cluster for `--write-out json`. IDs are hexadecimal, and unknown values are null.
fn cluster_json(cluster: &Cluster, findings: &[Finding], reports: &BTreeMap<String, MemberReport>) -> Value {
    let hex = |id: u64| (id != 0).then(|| format!("{id:x}"));
    let members = cluster.members.iter().map(|entry| {
        let sample = entry.sample.as_ref().ok();
        json!({
            "id": hex(entry.member.id),
            "name": entry.name(),
            "endpoint": entry.endpoint,
            "role": sample.map(Sample::role),
            "encryption": sample.and_then(encryption::State::of),
            "version": sample.map(Sample::version),
            "error": entry.sample.as_ref().err().map(|reason| printable(reason, MESSAGE_CHARS_MAX)),
            "warnings": reports.get(&entry.endpoint).map(|member| &member.report["warnings"]),
        })
    });
    json!({
        "id": hex(cluster.id),
        "leader": cluster.leader().and_then(hex),
        "autopilot": cluster.autopilot,
        "members": members.collect::<Vec<_>>(),
        "findings": findings.iter().map(Finding::to_json).collect::<Vec<_>>(),
    })
}

fn format_findings(findings: &[Finding]) -> String {
    let [problems, hints] = [true, false].map(|is_problem| {
        let lines = findings.iter().filter(|finding| finding.is_problem == is_problem);
        lines.map(|finding| format!("  {finding}\n")).collect::<Vec<_>>()
    });
    let mut text = match problems.len() {
        0 => "No problems found.\n".to_owned(),
        1 => "1 problem:\n".to_owned(),
        count => format!("{count} problems:\n"),
    };
    text += &problems.concat();
    if !hints.is_empty() {
        text += &format!("Suggestions:\n{}", hints.concat());
    }
    text
}

/// Formats the members' most recent warnings. Members in one process share a log, which is shown
/// once.
fn format_warnings(cluster: &Cluster, reports: &BTreeMap<String, MemberReport>) -> String {
    let mut logs: Vec<(Vec<String>, &[Value])> = Vec::new();
    for entry in &cluster.members {
        let lines = reports.get(&entry.endpoint).and_then(|member| member.report["warnings"].as_array());
        let Some(lines) = lines.filter(|lines| !lines.is_empty()) else { continue };
        // Timestamps have microsecond precision, so one common line identifies a shared log. The
        // log may have grown between the two responses.
        let is_same = |other: &[Value]| other.contains(&lines[0]) || lines.contains(&other[0]);
        match logs.iter_mut().find(|(_, other)| is_same(other)) {
            Some((names, _)) => names.push(entry.name()),
            None => logs.push((vec![entry.name()], lines)),
        }
    }
    let mut text = String::new();
    for (mut names, lines) in logs {
        names.sort();
        text += &format!("Recent warnings from {}:\n", names.join(", "));
        for line in lines[lines.len().saturating_sub(WARNINGS_SHOWN)..].iter().filter_map(Value::as_str) {
            text += &format!("  {}\n", printable(&format_log_line(line), WARNING_CHARS_MAX));
        }
    }
    text
}

/// Converts a JSON log line to plain text: timestamp, message and remaining fields.
fn format_log_line(line: &str) -> String {
    let Ok(Value::Object(fields)) = serde_json::from_str::<Value>(line) else { return line.to_owned() };
    let text = |name: &str| fields.get(name).and_then(Value::as_str).unwrap_or_default();
    let others = fields.iter().filter(|(name, _)| !["ts", "msg", "level", "caller"].contains(&name.as_str()));
    let others: Vec<_> = others.map(|(name, value)| format!("{name}={value}")).collect();
    let details = if others.is_empty() { String::new() } else { format!(": {}", others.join(", ")) };
    format!("{} {}{details}", text("ts"), text("msg"))
}

fn write_bundle(
    path: &str,
    clusters: &[Cluster],
    reports: &BTreeMap<String, MemberReport>,
    findings: &[Finding],
) -> Result<(), ExitError> {
    let members = clusters.iter().flat_map(|cluster| cluster.members.iter().map(move |entry| (cluster.id, entry)));
    let members = members.map(|(cluster, entry)| {
        let status = entry.sample.as_ref().ok().map(|sample| message("etcdserverpb.StatusResponse", &sample.status));
        let member_report = reports.get(&entry.endpoint);
        json!({
            "cluster": format!("{cluster:x}"),
            "name": entry.name(),
            "endpoint": entry.endpoint,
            "error": entry.sample.as_ref().err(),
            "status": status.and_then(|status| serde_json::from_str::<Value>(&status).ok()),
            "metrics": entry.sample.as_ref().ok()
                .and_then(|sample| sample.metrics.as_ref().ok())
                .map(ToString::to_string),
            "backup": member_report.and_then(|member| member.backup.as_ref()),
            "report": member_report.map(|member| &member.report),
            "usage": member_report.map(|member| &member.usage),
        })
    });
    let bundle = json!({
        "unix_seconds": Clock::system().unix_millis() / 1000,
        "version": env!("CARGO_PKG_VERSION"),
        "commit": kelson_base::config::help::commit(),
        "autopilot": clusters.iter().filter_map(|cluster| cluster.autopilot.as_ref()).collect::<Vec<_>>(),
        "findings": findings.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "members": members.collect::<Vec<_>>(),
    });
    // Settings and key names are sensitive, so only the owner may read the file.
    let file = OpenOptions::new().create(true).truncate(true).write(true).mode(0o600).open(path);
    let written = file.and_then(|mut file| {
        // `mode` applies only to a new file. An existing file may be world-readable.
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
    fn json_log_line_is_formatted_as_text() {
        let line = r#"{"level":"warn","ts":"now","caller":"raft","msg":"lost leader 1 at term 2"}"#;
        assert_eq!(format_log_line(line), "now lost leader 1 at term 2");
        assert_eq!(format_log_line(r#"{"ts":"now","msg":"slow","took":3}"#), "now slow: took=3");
    }
}
