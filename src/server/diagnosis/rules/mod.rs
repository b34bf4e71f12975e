//! The diagnostic rules of `kelson explain`. Each rule examines data already collected from the
//! members and reports findings with a suggested fix. This module sends no requests.

mod availability;
mod space;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use kelson_base::clock::Clock;
use kelson_base::config::go_parse::{byte_size, go_duration};
use kelson_base::printable::{MESSAGE_CHARS_MAX, format_millis, plural, printable, shell_quote};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use self::availability::check_availability;
use super::cluster::{Cluster, FROZEN, Sample, previous_sample, quota_usage};
use super::encryption;
use crate::maintenance::usage;
use crate::tls::expiry::Expiry;

/// A problem or suggestion, with advice for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// True if the cluster is affected now or will be soon; false for a suggestion.
    pub is_problem: bool,
    summary: String,
    advice: String,
}

impl Finding {
    /// Returns the finding as `--write-out json` prints it.
    pub fn to_json(&self) -> Value {
        let severity = if self.is_problem { "problem" } else { "suggestion" };
        json!({ "severity": severity, "summary": printable(&self.summary, MESSAGE_CHARS_MAX), "advice": self.advice })
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. {}", printable(&self.summary, MESSAGE_CHARS_MAX), self.advice)
    }
}

/// The responses of a member's optional HTTP endpoints.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct MemberReport {
    /// The settings, disks and warnings from `/debug/report`; null if unavailable.
    pub report: Value,
    /// The body of `/readyz/backup`.
    pub backup: Option<String>,
    /// The body of `/debug/usage`.
    pub usage: Option<usage::Report>,
}

/// Where the members were polled from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Vantage {
    /// A client polled their client URLs.
    Client,
    /// One member polled its peers. If it reaches too few, it may be the one that is cut off.
    Member,
}

/// A slower disk delays elections as well as writes.
const FSYNC_SECONDS_MAX: f64 = 0.05;
/// The threshold of etcd's alerting rules.
const COMMIT_SECONDS_MAX: f64 = 0.25;
const APPLY_SECONDS_MAX: f64 = 0.1;
/// The default heartbeat interval.
const ROUND_TRIP_SECONDS_MAX: f64 = 0.1;
/// The apply lag above which etcd rejects writes.
const LAG_ENTRIES_MAX: u64 = 5000;
/// Clock offsets are accurate only to one second.
const SKEW_SECONDS_MIN: i64 = 2;
/// This many leader timeouts, at a rate of at least one per day, are reported.
const LEADER_TIMEOUTS_MAX: f64 = 3.0;
/// The same threshold for leader changes, which include the first leader that a member sees.
const LEADER_CHANGES_MAX: f64 = LEADER_TIMEOUTS_MAX + 1.0;
const DAY_SECONDS: f64 = 86_400.0;
/// The fraction of the quota or open file limit at which usage is reported.
const USAGE_RATIO_MAX: f64 = 0.8;
/// A disk with a smaller fraction of free space is reported.
const DISK_FREE_RATIO_MIN: f64 = 0.1;
/// Such a disk is only a suggestion while its free space holds the quota this many times: once for
/// the data, and once for the WAL or a snapshot.
const FREE_QUOTAS_MIN: f64 = 2.0;

/// A replica that lacks more revisions than this is reported as a problem.
const REPLICA_LAG_REVISIONS_MAX: i64 = 1000;
/// `kelson migrate` reports to its replica twice a second, and after each batch of a backlog.
const REPLICA_SILENCE_SECONDS_MAX: i64 = 10;

/// Collects the findings of all rules.
#[derive(Default)]
struct Findings(Vec<Finding>);

impl Findings {
    fn problem(&mut self, summary: impl Into<String>, advice: impl Into<String>) {
        self.0.push(Finding { is_problem: true, summary: summary.into(), advice: advice.into() });
    }

    fn hint(&mut self, summary: impl Into<String>, advice: impl Into<String>) {
        self.0.push(Finding { is_problem: false, summary: summary.into(), advice: advice.into() });
    }
}

/// Runs all rules on each of the `current` clusters. `previous` is an earlier poll, and `reports` is
/// keyed by endpoint.
pub fn diagnose_all(
    current: &[Cluster],
    previous: &[Cluster],
    reports: &BTreeMap<String, MemberReport>,
    vantage: Vantage,
) -> Vec<Vec<Finding>> {
    let findings = |cluster| {
        let split = find_split(cluster, current, previous).or_else(|| find_other_cluster(cluster, current));
        split.into_iter().chain(diagnose(cluster, previous, reports, vantage))
    };
    current.iter().map(|cluster| findings(cluster).collect()).collect()
}

/// Reports endpoints that respond with another cluster ID than the members of `cluster`.
fn find_other_cluster(cluster: &Cluster, current: &[Cluster]) -> Option<Finding> {
    let id = cluster.samples().next()?.cluster_id();
    let other = current.iter().flat_map(Cluster::samples).map(Sample::cluster_id).find(|other| *other != id)?;
    Some(Finding {
        is_problem: true,
        summary: format!("the endpoints belong to separate clusters, with the cluster IDs {id:x} and {other:x}"),
        advice: "Each accepts its own writes. If they should be one cluster, stop all members and restore each with \
                 the same --initial-cluster. Otherwise examine one cluster at a time"
            .to_owned(),
    })
}

/// Reports members with one cluster ID that follow different leaders. The parts of a split cluster
/// have different member lists, so they can be in different groups of `current`.
fn find_split(cluster: &Cluster, current: &[Cluster], previous: &[Cluster]) -> Option<Finding> {
    // Members disagree briefly during an election, so only a leader in both polls counts.
    let steady = |group: &Cluster| {
        let followed = group.members.iter().filter_map(|entry| {
            let sample = entry.sample.as_ref().ok()?;
            let leader =
                sample.leader().filter(|id| previous_sample(previous, sample).and_then(Sample::leader) == Some(*id))?;
            Some((entry.name(), sample.cluster_id(), leader))
        });
        followed.collect::<Vec<_>>()
    };
    let all: Vec<_> = current.iter().flat_map(steady).collect();
    steady(cluster).into_iter().find_map(|(name, id, leader)| {
        let (other, _, rival) = all.iter().find(|(_, other_id, rival)| *other_id == id && *rival != leader)?;
        Some(Finding {
            is_problem: true,
            summary: format!("cluster {id:x} is split: the leader is {leader:x} for {name}, but {rival:x} for {other}"),
            advice: "Both parts may accept writes. This happens if old members start after --force-new-cluster or a \
                     restore. Stop one part, and keep its files"
                .to_owned(),
        })
    })
}

/// Runs the rules that need only one cluster.
fn diagnose(
    cluster: &Cluster,
    previous: &[Cluster],
    reports: &BTreeMap<String, MemberReport>,
    vantage: Vantage,
) -> Vec<Finding> {
    let mut findings = Findings::default();
    let is_quorum_lost = check_availability(cluster, vantage, &mut findings);
    check_repairs(cluster, is_quorum_lost, &mut findings);
    check_alarms(cluster, reports, is_quorum_lost, &mut findings);
    space::check_usage(cluster, reports, &mut findings);
    check_replica(cluster, &mut findings);
    check_versions(cluster, &mut findings);
    check_clock_skew(cluster, &mut findings);
    check_leader_changes(cluster, &mut findings);
    check_backups(cluster, reports, &mut findings);
    check_backup_settings(cluster, reports, &mut findings);
    check_encryption(cluster, reports, &mut findings);
    for entry in &cluster.members {
        let Ok(sample) = &entry.sample else { continue };
        let (name, previous) = (entry.name(), previous_sample(previous, sample));
        check_status(&name, sample, is_quorum_lost, &mut findings);
        check_certificates(&name, sample, &mut findings);
        space::check_db_size(&name, sample, &mut findings);
        check_lag(&name, cluster, sample, previous, &mut findings);
        check_latency(&name, sample, previous, &mut findings);
        check_resources(&name, sample, previous, &mut findings);
        if let Some(member) = reports.get(&entry.endpoint) {
            check_debug_report(&name, sample, &member.report, &mut findings);
        }
    }
    findings.0
}

/// Reports the repairs and features that are waiting.
fn check_repairs(cluster: &Cluster, is_quorum_lost: bool, findings: &mut Findings) {
    let Some(report) = &cluster.autopilot else { return };
    for need in &report.waiting_for {
        if !need.starts_with("no quorum") {
            findings.problem(need, "The repair continues by itself once that is resolved");
        } else if !is_quorum_lost {
            findings.problem(need, "First check that the members can reach each other's peer URLs");
        }
    }
    for feature in &report.awaiting_upgrade {
        findings.hint(feature, "Finish the upgrade, one member at a time");
    }
}

fn check_alarms(
    cluster: &Cluster,
    reports: &BTreeMap<String, MemberReport>,
    is_quorum_lost: bool,
    findings: &mut Findings,
) {
    let first = findings.0.len();
    for alarm in cluster.alarms() {
        let advice = match alarm.starts_with("CORRUPT") {
            _ if alarm == FROZEN => {
                "The cluster rejects writes, and its data is intact. Clients belong on the migration's other \
                 cluster. If that one has taken no writes, go back with: kelson migrate --from URLS --unfreeze"
            }
            true if is_quorum_lost => "Bring the quorum back first, and keep every member's files",
            true => {
                "The member's data differs from its peers'. Stop it, remove it from the cluster, and add it again \
                 with an empty data directory. Then: kelson ctl alarm disarm"
            }
            false => {
                let name = alarm.split_once(" on ").map_or("", |(_, name)| name);
                let alarmed = cluster.members.iter().find(|entry| entry.name() == name);
                &space::nospace_advice(alarmed, reports)
            }
        };
        match (findings.0[first..].iter_mut().find(|found| found.advice == advice), alarm.split_once(" on ")) {
            (Some(same), Some((_, member))) => same.summary += &format!(", {member}"),
            _ => findings.problem(format!("alarm {alarm}"), advice),
        }
    }
}

/// Reports replica mode with its lag. Only the member that `kelson migrate` uses knows the source's
/// revision, so the newest report counts.
fn check_replica(cluster: &Cluster, findings: &mut Findings) {
    const SUMMARY: &str = "this cluster is a read-only replica";
    const STALLED_ADVICE: &str = "It rejects writes, and its reads may be stale. Check that kelson migrate is running \
        and reaches the source. If the source is lost: kelson migrate --to URLS --finish --without-source";
    let heard_at = |sample: &Sample| sample.metric("kelson_replica_heard_timestamp_seconds") as i64;
    let replicas = cluster.samples().filter(|sample| sample.metric("kelson_replica") > 0.0);
    let Some(sample) = replicas.max_by_key(|sample| heard_at(sample)) else { return };
    if heard_at(sample) == 0 {
        let summary = format!("{SUMMARY}, and it is unknown how far behind: no kelson migrate has reported to it");
        return findings.problem(summary, STALLED_ADVICE);
    }
    let revision = sample.metric("etcd_debugging_mvcc_current_revision") as i64;
    let lag = (sample.metric("kelson_replica_source_revision") as i64).saturating_sub(revision).max(0);
    let behind = format!("{} behind its source", plural(lag.unsigned_abs(), "revision"));
    let now = Clock::system().unix_time().as_secs().cast_signed();
    let silence_seconds = now.saturating_add(sample.clock_offset_seconds.unwrap_or(0)).saturating_sub(heard_at(sample));
    if silence_seconds > REPLICA_SILENCE_SECONDS_MAX {
        let silence = go_duration(Duration::from_secs(silence_seconds.unsigned_abs()));
        findings
            .problem(format!("{SUMMARY}, at least {behind}, and has not heard of it for {silence}"), STALLED_ADVICE);
    } else if lag > REPLICA_LAG_REVISIONS_MAX {
        findings.problem(
            format!("{SUMMARY}, {behind}"),
            "It rejects writes, and its reads are stale. If the lag keeps growing, check the log of kelson migrate",
        );
    } else {
        findings.hint(format!("{SUMMARY}, {behind}"), "It rejects writes until a switch or kelson migrate --finish");
    }
}

fn check_versions(cluster: &Cluster, findings: &mut Findings) {
    // kelson reports its own version only in its metrics, so without them it looks like etcd.
    let has_known_version = |sample: &&Sample| sample.metrics.is_ok() || !cluster.samples().any(Sample::is_kelson);
    let members = cluster.members.iter().filter_map(|entry| {
        let sample = entry.sample.as_ref().ok().filter(has_known_version)?;
        Some((entry.name(), sample.version()))
    });
    let members: Vec<_> = members.collect();
    if members.iter().map(|(_, version)| version).collect::<BTreeSet<_>>().len() > 1 {
        let members: Vec<_> = members.iter().map(|(name, version)| format!("{name} runs {version}")).collect();
        findings.problem(
            format!("members run different versions: {}", members.join(", ")),
            "Mix versions only during an upgrade. Finish it, one member at a time",
        );
    }
}

/// Compares each member's clock with the leader's.
fn check_clock_skew(cluster: &Cluster, findings: &mut Findings) {
    let Some(leader) =
        cluster.samples().find(|sample| sample.is_leader()).and_then(|leader| leader.clock_offset_seconds)
    else {
        return;
    };
    for entry in &cluster.members {
        let Some(offset) = entry.sample.as_ref().ok().and_then(|sample| sample.clock_offset_seconds) else { continue };
        let skew = offset - leader;
        if skew.abs() >= SKEW_SECONDS_MIN {
            let direction = if skew > 0 { "ahead of" } else { "behind" };
            findings.problem(
                format!("{}: its clock is {} s {direction} the leader's", entry.name(), skew.abs()),
                "Certificates, tokens and log timestamps depend on the clock. Synchronize it with chrony or \
                 systemd-timesyncd",
            );
        }
    }
}

/// Reports an unstable leader. Planned transfers are ignored if the member can tell them apart.
fn check_leader_changes(cluster: &Cluster, findings: &mut Findings) {
    const TIMEOUTS: &str = "kelson_leader_timeouts_total";
    let unclassified = cluster.samples().filter(|sample| sample.try_metric(TIMEOUTS).is_none());
    if let Some(frequency) = highest_frequency(cluster.samples(), TIMEOUTS, LEADER_TIMEOUTS_MAX) {
        findings.problem(
            format!("the leader timed out {frequency}"),
            "Check the logs for crashes, and the other findings for slow disks, busy CPUs or network problems. On a \
             high-latency network, raise --heartbeat-interval and --election-timeout on all members",
        );
    } else if let Some(frequency) =
        highest_frequency(unclassified, "etcd_server_leader_changes_seen_total", LEADER_CHANGES_MAX)
    {
        findings.problem(
            format!("the leader changed {frequency}"),
            "The cause is unknown, because etcd and older kelson members count planned transfers and failures \
             together. If restarts, move-leader or member removals do not explain it, check the members' logs",
        );
    }
}

/// Describes the highest value of `counter` that reaches both `threshold` and one per day. Each
/// member counts from its own start, so its count is judged against its own uptime.
fn highest_frequency<'a>(samples: impl Iterator<Item = &'a Sample>, counter: &str, threshold: f64) -> Option<String> {
    let (count, seconds) = samples
        .map(|sample| (sample.metric(counter), uptime_seconds(sample)))
        .filter(|(count, seconds)| *count >= threshold && count * DAY_SECONDS >= *seconds)
        .max_by(|one, other| one.0.total_cmp(&other.0))?;
    Some(format!("{count} times in {}", go_duration(Duration::from_secs(seconds as u64))))
}

fn uptime_seconds(sample: &Sample) -> f64 {
    let now = Clock::system().unix_millis() as f64 / 1000.0;
    (now - sample.metric("process_start_time_seconds")).max(0.0)
}

fn check_backups(cluster: &Cluster, reports: &BTreeMap<String, MemberReport>, findings: &mut Findings) {
    let leader = cluster.members.iter().find(|entry| matches!(&entry.sample, Ok(sample) if sample.is_leader()));
    let Some(leader_report) = leader.and_then(|leader| reports.get(&leader.endpoint)) else { return };
    let reason = leader_report
        .backup
        .as_ref()
        .and_then(|text| text.trim().split_once("backup failed: "))
        .map(|(_, reason)| reason);
    // An in-memory member needs no backups.
    let has_disks = || leader_report.report["disks"].as_array().is_some_and(|disks| !disks.is_empty());
    // If this user may not read the settings, the readiness check still shows that backups are off.
    let is_disabled = reason.is_some_and(|reason| reason.starts_with("there are none"));
    if is_disabled || (!may_have_backups(&leader_report.report) && has_disks()) {
        findings.hint(
            "backups are not configured",
            "Set the same --backup-dir or --backup-url on all members, or save snapshots regularly: kelson ctl \
             snapshot save",
        );
    } else if let Some(reason) = reason {
        findings.problem(
            format!("backups: {}", reason.trim()),
            "Check the leader's log, and that it can write to --backup-dir or --backup-url",
        );
    } else if leader_report.backup.is_none() && has_disks() {
        findings.problem("backups: the leader did not report their state", "Check its /readyz/backup and its log");
    }
}

/// Reports the members under whose leadership backups stop.
fn check_backup_settings(cluster: &Cluster, reports: &BTreeMap<String, MemberReport>, findings: &mut Findings) {
    let known = cluster.members.iter().filter_map(|entry| {
        let report = &reports.get(&entry.endpoint)?.report;
        report["settings"].is_object().then(|| (entry.name(), may_have_backups(report)))
    });
    if let Some(names) = members_without(known) {
        findings.problem(
            format!("backups are configured on some members, but not on {names}"),
            "Only the leader makes backups. Set the same --backup-dir or --backup-url on all members",
        );
    }
}

/// Lists the members that lack a feature, provided that another member has it.
fn members_without(members: impl Iterator<Item = (String, bool)>) -> Option<String> {
    let (with, without): (Vec<_>, Vec<_>) = members.partition(|(_, has_feature)| *has_feature);
    let names: Vec<_> = without.into_iter().map(|(name, _)| name).collect();
    (!with.is_empty() && !names.is_empty()).then(|| names.join(", "))
}

/// Reports the data of an encrypted cluster that the current keys do not protect.
fn check_encryption(cluster: &Cluster, reports: &BTreeMap<String, MemberReport>, findings: &mut Findings) {
    let states = cluster.members.iter().filter_map(|entry| {
        let sample = entry.sample.as_ref().ok()?;
        Some((entry, sample, encryption::State::of(sample)?))
    });
    if let Some(names) = members_without(states.clone().map(|(entry, _, state)| (entry.name(), state.is_on()))) {
        findings.problem(
            format!("encryption at rest is on for some members, but not for {names}"),
            "Every member stores all data. Set --encryption-key-file or --encryption-kms on all of them",
        );
    }
    for (entry, sample, state) in states {
        let (name, outdated) = (entry.name(), byte_size(state.outdated_bytes));
        if state.leftovers > 0 {
            let paths =
                reports.get(&entry.endpoint).and_then(|member| member.report["encryption_leftovers"].as_array());
            let paths: Vec<_> = paths.into_iter().flatten().filter_map(Value::as_str).map(shell_quote).collect();
            let paths = if paths.is_empty() { "see the member's log".to_owned() } else { paths.join(" ") };
            findings.problem(
                format!(
                    "{name}: {outdated} may be unencrypted or have an old key, with {}",
                    plural(state.leftovers, "leftover")
                ),
                format!("Leftovers are never rewritten. Move them to safe storage or delete them: {paths}"),
            );
        } else if state.outdated_bytes > 0 {
            findings.hint(
                format!("{name} has {outdated} left to rewrite after a change of its encryption"),
                "Keep the old keys until it has finished",
            );
        }
        if sample.try_metric("kelson_encryption_key_file_available").is_some_and(|usable| usable < 1.0) {
            findings.problem(
                format!("{name} cannot read its keys from its key file, so it could not start again"),
                "Keep the member running. Restore the file, or write a new key to it and wait for the rotation",
            );
        } else if state.provider == "kms"
            && sample.try_metric("kelson_encryption_kms_available").is_some_and(|up| up < 1.0)
        {
            findings.problem(format!("{name} cannot use its KMS"), "Repair the plugin before you restart the member");
        }
    }
}

/// Returns true if backups are configured, or if the member's settings are unknown.
pub fn may_have_backups(report: &Value) -> bool {
    let settings = &report["settings"];
    settings.is_null()
        || ["backup-dir", "backup-url"]
            .iter()
            .any(|name| settings[*name].as_str().is_some_and(|value| !value.is_empty()))
}

/// Reports a missing leader, missing metrics, and errors other than alarms in the member's status.
fn check_status(name: &str, sample: &Sample, is_quorum_lost: bool, findings: &mut Findings) {
    if sample.status.leader == 0 && !is_quorum_lost {
        findings.problem(
            format!("{name} has no leader"),
            "Check that a majority of the members are running and can reach each other's \
             --initial-advertise-peer-urls",
        );
    }
    let is_other = |error: &&String| !error.contains(" alarm:") && !error.contains("no leader");
    for error in sample.status.errors.iter().filter(is_other) {
        findings.problem(format!("{name}: {error}"), "Check the member's disk, and see its log for details");
    }
    if let Err(reason) = &sample.metrics {
        findings.hint(
            format!("{name}: no metrics: {reason}"),
            "Disk and load checks were skipped. Use an endpoint that serves HTTP",
        );
    }
}

fn check_certificates(name: &str, sample: &Sample, findings: &mut Findings) {
    let Ok(metrics) = &sample.metrics else { return };
    let now_seconds = Clock::system().unix_time().as_secs().cast_signed();
    let series = metrics.by_labels("kelson_certificate_expiry_timestamp_seconds", ["source", "common_name", "serial"]);
    for ([source, common_name, serial], not_after) in series {
        let expiry = Expiry { not_after: not_after as i64, source, common_name, serial };
        if let Some(warning) = expiry.warning(now_seconds) {
            findings.problem(format!("{name}: {warning}"), expiry.advice());
        }
    }
}

/// Reports a member whose applied index lags, or a learner that is ready for promotion.
fn check_lag(name: &str, cluster: &Cluster, sample: &Sample, previous: Option<&Sample>, findings: &mut Findings) {
    let lag = cluster.max_raft_index().saturating_sub(sample.status.raft_applied_index);
    let applied = previous
        .map_or(0, |previous| sample.status.raft_applied_index.saturating_sub(previous.status.raft_applied_index));
    match sample.status.is_learner && cluster.managed_role(sample.member_id()).is_none() {
        _ if lag > LAG_ENTRIES_MAX => findings.problem(
            format!("{name} is {lag} entries behind, and applied {applied} during this check"),
            "Check the member's other findings for a slow disk, a slow network or a busy CPU",
        ),
        true => findings.hint(
            format!("{name} has caught up but is still a learner"),
            format!("Promote it: kelson ctl member promote {:x}", sample.member_id()),
        ),
        false => {}
    }
}

fn check_latency(name: &str, sample: &Sample, previous: Option<&Sample>, findings: &mut Findings) {
    for (metric, limit, summary, advice) in [
        (
            "etcd_disk_wal_fsync_duration_seconds",
            FSYNC_SECONDS_MAX,
            "the disk is slow: fsync p99",
            "Every write waits for fsync. Put the data directory or --wal-dir on a dedicated SSD",
        ),
        (
            "etcd_disk_backend_commit_duration_seconds",
            COMMIT_SECONDS_MAX,
            "the disk is slow: commit p99",
            "Check for competing disk I/O (iostat -x 1), and move the data directory to a faster disk",
        ),
        (
            "etcd_server_apply_duration_seconds",
            APPLY_SECONDS_MAX,
            "requests are slow to apply: p99",
            "Likely causes are large transactions, large ranges or a busy CPU. The member's log lists slow requests",
        ),
        (
            "etcd_network_peer_round_trip_time_seconds",
            ROUND_TRIP_SECONDS_MAX,
            "the peer network is slow: round-trip p99",
            "Move the members closer together, or raise --heartbeat-interval and --election-timeout on all of them",
        ),
    ] {
        if let Some(seconds) = sample.p99_since(previous, metric).filter(|seconds| *seconds > limit) {
            findings.problem(format!("{name}: {summary} {}", format_millis(seconds)), advice);
        }
    }
}

fn check_resources(name: &str, sample: &Sample, previous: Option<&Sample>, findings: &mut Findings) {
    let (open, limit) = (sample.metric("process_open_fds"), sample.metric("process_max_fds"));
    if limit > 0.0 && open >= limit * USAGE_RATIO_MAX {
        findings.problem(
            format!("{name}: {open} of {limit} file descriptors are in use"),
            "Raise the limit (LimitNOFILE= in the systemd unit, or ulimit -n), or find the client that opens too \
             many connections",
        );
    }
    let slow = |sample: &Sample| sample.metric("etcd_debugging_mvcc_slow_watcher_total");
    let slow = previous.map_or(0.0, slow).min(slow(sample));
    if slow > 0.0 {
        findings.hint(
            format!("{name}: slow watchers: {slow}"),
            "Their clients read too slowly, or started watching from an old revision",
        );
    }
}

/// Checks the disks and settings in `/debug/report`, which only kelson serves.
fn check_debug_report(name: &str, sample: &Sample, report: &Value, findings: &mut Findings) {
    let (_, quota) = quota_usage(sample);
    for disk in report["disks"].as_array().into_iter().flatten() {
        let [free, total] = ["free_bytes", "total_bytes"].map(|key| disk[key].as_u64().unwrap_or(0));
        if (free as f64) < total as f64 * DISK_FREE_RATIO_MIN {
            let directory = disk["directory"].as_str().unwrap_or_default();
            let summary =
                format!("{name}: the disk of {directory} has {} of {} left", byte_size(free), byte_size(total));
            if quota > 0.0 && free.saturating_sub(space::LOW_DISK_BYTES) as f64 >= FREE_QUOTAS_MIN * quota {
                findings.hint(summary, "That is enough for the quota, unless other programs take it");
            } else {
                findings.problem(
                    summary,
                    "Writes are rejected before the disk is full. Free up space or use a larger disk",
                );
            }
        }
    }
    if report["settings"]["unsafe-no-fsync"] == "true" {
        findings.problem(
            format!("{name} runs with --unsafe-no-fsync"),
            "Acknowledged writes can be lost if the machine crashes. Restart the member without this flag",
        );
    }
}

#[cfg(test)]
mod tests;
