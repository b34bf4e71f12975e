//! The diagnostic rules of `kelson explain`. Each rule examines data already collected from the
//! members and reports findings with a suggested fix. This module sends no requests.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use kelson::config::go_parse::{byte_size, go_duration};
use kelson::internal::base::clock::Clock;
use kelson::internal::tls::expiry::Expiry;
use serde_json::{Value, json};

use super::encryption;
use crate::cmd::cluster_status::{Cluster, MemberStatus, NO_LEADER_ADVICE, Sample, WRONG_MEMBER};
use crate::cmd::top::{format_millis, previous_sample};
use crate::common::plural;
use crate::printable::{MESSAGE_CHARS_MAX, printable, shell_quote};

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
#[derive(Debug, Default)]
pub struct MemberReport {
    /// The settings, disks and warnings from `/debug/report`; null if unavailable.
    pub report: Value,
    /// The body of `/readyz/backup`.
    pub backup: Option<String>,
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
/// Twice the default disk reserve. With less free space, a NOSPACE alarm is attributed to the disk.
const LOW_DISK_BYTES: u64 = 128 << 20;
/// A smaller database is not worth the pause that defragmentation causes.
const FRAGMENTED_BYTES_MIN: f64 = 100e6;
/// More uncompacted revisions than this suggest that compaction is not running.
const HISTORY_REVISIONS_MAX: f64 = 5e6;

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
) -> Vec<Vec<Finding>> {
    let findings =
        |cluster| find_split(cluster, current, previous).into_iter().chain(diagnose(cluster, previous, reports));
    current.iter().map(|cluster| findings(cluster).collect()).collect()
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
fn diagnose(cluster: &Cluster, previous: &[Cluster], reports: &BTreeMap<String, MemberReport>) -> Vec<Finding> {
    let mut findings = Findings::default();
    let is_quorum_lost = check_availability(cluster, &mut findings);
    check_repairs(cluster, is_quorum_lost, &mut findings);
    check_alarms(cluster, reports, &mut findings);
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
        check_db_size(&name, sample, &mut findings);
        check_lag(&name, cluster, sample, previous, &mut findings);
        check_latency(&name, sample, previous, &mut findings);
        check_resources(&name, sample, previous, &mut findings);
        if let Some(member) = reports.get(&entry.endpoint) {
            check_debug_report(&name, &member.report, &mut findings);
        }
    }
    findings.0
}

/// Reports unreachable members and their effect on the quorum. Returns true if it is lost.
fn check_availability(cluster: &Cluster, findings: &mut Findings) -> bool {
    let first_finding = findings.0.len();
    let voters: Vec<_> =
        cluster.members.iter().filter(|entry| !entry.member.is_learner && entry.member.id != 0).collect();
    let reachable = voters.iter().filter(|entry| entry.is_running()).count();
    let quorum = voters.len() / 2 + 1;
    // A leader steps down without a quorum, so a leader implies one even if this client cannot
    // reach it.
    let has_leader = cluster.leader().is_some();
    // Membership changes need a quorum.
    let can_reconfigure = reachable >= quorum || has_leader;
    for entry @ MemberStatus { member, sample, endpoint, .. } in
        cluster.members.iter().filter(|entry| entry.sample.is_err())
    {
        let (id, reason) = (member.id, sample.as_ref().err().cloned().unwrap_or_default());
        if let Some(advice) = entry.authentication_advice() {
            findings.problem(format!("authentication required by {}: {reason}", entry.name()), advice);
            continue;
        }
        let self_heals =
            cluster.autopilot.as_ref().and_then(|report| report.member(id)).is_some_and(|member| member.self_heal);
        match member {
            _ if entry.cannot_check_login() => {
                findings.problem(format!("{}: {reason}", entry.name()), NO_LEADER_ADVICE)
            }
            _ if entry.is_waiting() => findings.problem(
                format!("{} is {reason}", entry.name()),
                "Leave it running. It retries until it is admitted or its files are back",
            ),
            _ if reason.contains("certificate has expired") || reason.contains("expired certificate") => findings
                .problem(
                    format!("{endpoint}: {reason}"),
                    "Check the clocks, and renew the expired certificate: the member's, this client's or their CA's. \
                 The member reloads its files",
                ),
            _ if id == 0 && reason.contains("Connection refused") => findings.problem(
                reason,
                "Nothing is listening at this address. Start a member, or pass its client address: kelson explain \
                 HOST:PORT. A member that has restarted listens only once it has a quorum",
            ),
            _ if id == 0 => findings.problem(
                format!("{endpoint}: {reason}"),
                "Check that a member is running at this address. For TLS, prefix the address with https:// and \
                 pass --cacert, --cert and --key",
            ),
            _ if reason.starts_with(WRONG_MEMBER) => findings.problem(
                format!("clients cannot reach {} at its advertised URL: {reason}", entry.name()),
                "Set its --advertise-client-urls to an address that is unique to it and reachable by clients",
            ),
            _ if self_heals => findings.problem(
                format!("{} is not responding: {reason}", entry.name()),
                "Restart it with the same flags and check its log. If its data is lost, it rejoins by itself while the \
                 other members have a quorum",
            ),
            _ if member.name.is_empty() => {
                let mut advice = "Start it with --initial-cluster-state=existing".to_owned();
                if can_reconfigure {
                    advice += &format!(", or remove it: kelson ctl member remove {id:x}");
                }
                findings.problem(format!("member {id:x} was added and has never started"), advice);
            }
            _ => {
                let mut advice = "Restart it and check its log".to_owned();
                if can_reconfigure {
                    // Replace a learner with a learner, because another voter could raise the
                    // quorum.
                    let learner = if member.is_learner { "--learner " } else { "" };
                    advice += &format!(
                        ". If its machine is permanently lost: kelson ctl member remove {id:x}, then kelson ctl \
                         member add {} {learner}--peer-urls {}",
                        shell_quote(&member.name),
                        shell_quote(&member.peer_ur_ls.join(","))
                    );
                }
                findings.problem(format!("{} is not responding: {reason}", entry.name()), advice);
            }
        }
    }
    for entry in cluster.members.iter().filter(|entry| entry.member.id == 0 && entry.sample.is_ok()) {
        findings.hint(
            format!("{} did not return a member list, so no other members were checked", entry.name()),
            "Pass the endpoint of a voting member",
        );
    }
    if !voters.is_empty() && reachable < quorum && has_leader {
        findings.hint(
            format!(
                "only {reachable} of {} voters responded, but there is a leader, so more are running",
                voters.len()
            ),
            "Run this command from a host that can reach the advertised client URLs of all members",
        );
    } else if !voters.is_empty() && reachable < quorum {
        // The outage is one problem. The findings on its members are the steps to end it.
        findings.0[first_finding..].iter_mut().for_each(|finding| finding.is_problem = false);
        findings.problem(
            format!(
                "only {reachable} of {} voters responded, and the quorum is {quorum}: writes are unavailable",
                voters.len()
            ),
            quorum_advice(&voters, quorum),
        );
    } else if reachable < voters.len() && reachable == quorum {
        findings.problem("one more member failure will stop all writes", "Bring the unreachable members back first");
    } else if voters.len() > 1 && voters.len() % 2 == 0 {
        findings.hint(
            format!("{} voters tolerate no more failures than {}", voters.len(), voters.len() - 1),
            "Use an odd number of voters: kelson ctl member add, or kelson ctl member remove",
        );
    }
    !voters.is_empty() && !can_reconfigure
}

/// Returns the way back to a quorum. Starting members does not help once too many are wiped.
fn quorum_advice(voters: &[&MemberStatus], quorum: usize) -> &'static str {
    if voters.iter().filter(|entry| !entry.is_waiting()).count() >= quorum {
        return "Start the other members. If they are lost, restore a snapshot or use --force-new-cluster; both can \
                lose recent writes";
    }
    "Too many voters have lost their data for an automatic repair. Reattach their disks if they still exist. \
     Otherwise restore a snapshot, or restart a member that has data once with --force-new-cluster; both can lose \
     recent writes"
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

fn check_alarms(cluster: &Cluster, reports: &BTreeMap<String, MemberReport>, findings: &mut Findings) {
    for alarm in cluster.alarms() {
        let advice = match alarm.starts_with("CORRUPT") {
            true => {
                "The member's data differs from its peers'. Stop it, remove it from the cluster, and add it again \
                 with an empty data directory. Then: kelson ctl alarm disarm"
            }
            false => {
                let name = alarm.split_once(" on ").map_or("", |(_, name)| name);
                let alarmed = cluster.members.iter().find(|entry| entry.name() == name);
                alarmed.map_or(NOSPACE_ADVICE, |alarmed| nospace_advice(alarmed, reports))
            }
        };
        findings.problem(format!("alarm {alarm}"), advice);
    }
}

const NOSPACE_ADVICE: &str = "Writes are rejected. Delete keys and compact. If the member's log reports low disk \
     space or memory, the alarm then clears automatically. If the quota is exhausted, also run: \
     kelson ctl alarm disarm";

/// Returns the advice for a NOSPACE alarm. etcd raises it only for the quota; kelson also raises it
/// for low disk space or memory.
fn nospace_advice(alarmed: &MemberStatus, reports: &BTreeMap<String, MemberReport>) -> &'static str {
    if !alarmed.is_running() {
        return "Writes are rejected. The member is not responding, so deleting keys may not help, and it cannot \
                clear its alarm. Run: kelson ctl alarm disarm. The alarm returns if space is still short";
    }
    let Ok(sample) = &alarmed.sample else { return NOSPACE_ADVICE };
    let (used, quota) = quota_usage(sample);
    let is_quota_used = !sample.is_kelson() || (quota > 0.0 && used >= quota * USAGE_RATIO_MAX);
    let disks = reports.get(&alarmed.endpoint).and_then(|member| member.report["disks"].as_array());
    let is_disk_full =
        disks.into_iter().flatten().any(|disk| disk["free_bytes"].as_u64().is_some_and(|free| free < LOW_DISK_BYTES));
    match (is_quota_used, is_disk_full) {
        (true, false) => {
            "Writes are rejected because the quota is exhausted. Delete keys and compact (kelson ctl compaction \
             REVISION, then defrag for etcd), or raise --quota-backend-bytes. Then: kelson ctl alarm disarm"
        }
        (false, true) => {
            "Writes are rejected because the member's disk is nearly full. Delete keys and compact, or add disk \
             space; the alarm then clears automatically"
        }
        (true, true) | (false, false) => NOSPACE_ADVICE,
    }
}

/// Returns the bytes that count against the quota, and the quota (0 if unknown).
fn quota_usage(sample: &Sample) -> (f64, f64) {
    let status = &sample.status;
    let quota = match status.db_size_quota {
        0 => sample.metric("etcd_server_quota_backend_bytes"),
        quota => quota as f64,
    };
    // etcd counts the size of its file, which does not shrink. kelson counts only the bytes in use.
    let used = if is_etcd(sample) { status.db_size } else { status.db_size_in_use };
    (used as f64, quota)
}

/// Returns true if the member is known to run etcd. A member without metrics may run kelson, whose
/// files can exceed the quota while it still accepts writes.
fn is_etcd(sample: &Sample) -> bool {
    sample.metrics.is_ok() && !sample.is_kelson()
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
        if state.provider == "kms" && sample.try_metric("kelson_encryption_kms_available").is_some_and(|up| up < 1.0) {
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

fn check_db_size(name: &str, sample: &Sample, findings: &mut Findings) {
    let status = &sample.status;
    let (used, quota) = quota_usage(sample);
    let is_fragmented =
        is_etcd(sample) && status.db_size as f64 > FRAGMENTED_BYTES_MIN && status.db_size_in_use < status.db_size / 2;
    let size = |bytes: f64| byte_size(bytes as u64);
    if quota > 0.0 && used >= quota * USAGE_RATIO_MAX {
        let advice = match is_fragmented {
            true => "Most of the database file is unused. Run kelson ctl defrag, one member at a time",
            false => {
                "Writes are rejected once the quota is reached. Compact the history \
                 (--auto-compaction-retention), delete unused keys, or raise --quota-backend-bytes"
            }
        };
        findings.problem(format!("{name}: {} of the {} quota is used", size(used), size(quota)), advice);
    } else if is_fragmented {
        let (free, total) = (size((status.db_size - status.db_size_in_use) as f64), size(status.db_size as f64));
        findings.hint(
            format!("{name}: {free} of the {total} database file is unused"),
            "Reclaim the space: kelson ctl defrag",
        );
    }
    let revisions = sample.metric("etcd_debugging_mvcc_current_revision")
        - sample.metric("etcd_debugging_mvcc_compact_revision").max(0.0);
    if revisions > HISTORY_REVISIONS_MAX {
        findings.hint(
            format!("{name} keeps {revisions} revisions of history"),
            "Compact the history: set --auto-compaction-retention=1h, or run kelson ctl compaction REVISION",
        );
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
fn check_debug_report(name: &str, report: &Value, findings: &mut Findings) {
    for disk in report["disks"].as_array().into_iter().flatten() {
        let [free, total] = ["free_bytes", "total_bytes"].map(|key| disk[key].as_u64().unwrap_or(0));
        if (free as f64) < total as f64 * DISK_FREE_RATIO_MIN {
            let directory = disk["directory"].as_str().unwrap_or_default();
            findings.problem(
                format!("{name}: the disk of {directory} has {} of {} left", byte_size(free), byte_size(total)),
                "Writes are rejected before the disk is full. Free up space or use a larger disk",
            );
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
mod tests {
    use kelson::proto::etcdserverpb::{Member, ResponseHeader, StatusResponse};

    use super::*;
    use crate::client::scrape::Scrape;

    /// Returns a healthy member of a cluster whose leader is member 1.
    fn member(id: u64, metrics: &str) -> MemberStatus {
        let header = Some(ResponseHeader { cluster_id: 9, member_id: id, ..Default::default() });
        let status = StatusResponse { header, leader: 1, version: "3.7.3".into(), ..Default::default() };
        let metrics = Ok(Scrape::parse(metrics));
        let sample = Sample { status, taken_at: Duration::ZERO, metrics, clock_offset_seconds: Some(0) };
        let member = Member { id, name: format!("m{id}"), ..Default::default() };
        MemberStatus { member, endpoint: format!("e{id}"), sample: Ok(sample) }
    }

    fn status(entry: &mut MemberStatus) -> &mut StatusResponse {
        &mut entry.sample.as_mut().unwrap().status
    }

    /// Applies `change` to a healthy three-member cluster and returns the summaries of the
    /// findings. Problems are prefixed with `!`.
    fn summaries(change: impl FnOnce(&mut Vec<MemberStatus>)) -> Vec<String> {
        summaries_with(change, BTreeMap::new())
    }

    fn summaries_with(
        change: impl FnOnce(&mut Vec<MemberStatus>),
        reports: BTreeMap<String, MemberReport>,
    ) -> Vec<String> {
        findings(change, &reports)
            .iter()
            .map(|finding| format!("{}{}", if finding.is_problem { "! " } else { "" }, finding.summary))
            .collect()
    }

    fn findings(change: impl FnOnce(&mut Vec<MemberStatus>), reports: &BTreeMap<String, MemberReport>) -> Vec<Finding> {
        let mut members = vec![member(1, ""), member(2, ""), member(3, "")];
        change(&mut members);
        diagnose(&Cluster { id: 9, members, autopilot: None }, &[], reports)
    }

    #[test]
    fn names_and_errors_are_escaped_capped_and_quoted() {
        let change = |members: &mut Vec<MemberStatus>| {
            members[2].member.name = "a;b\x1b".into();
            members[2].sample = Err("\n\u{202e}".repeat(5000));
        };
        let text = findings(change, &BTreeMap::new())[0].to_string();
        assert!(text.starts_with(r"a;b\x1b is not responding: \n\u{202e}") && text.len() < 1000, "{text}");
        assert!(text.contains(r"member add 'a;b\x1b' "), "{text}");
    }

    #[test]
    fn a_member_that_rejects_the_client_counts_as_running() {
        let actual = summaries(|members| members[2].sample = Err("etcdserver: invalid auth token".into()));
        assert_eq!(actual, ["! authentication required by m3: etcdserver: invalid auth token"]);
    }

    #[test]
    fn different_leaders_are_a_split_only_within_one_cluster_and_in_both_polls() {
        let poll = |leader: u64, cluster_id: u64| {
            let mut other = member(2, "");
            status(&mut other).leader = leader;
            status(&mut other).header = Some(ResponseHeader { cluster_id, member_id: 2, ..Default::default() });
            [(9, member(1, "")), (0, other)].map(|(id, entry)| Cluster { id, members: vec![entry], autopilot: None })
        };
        let is_split = |previous: [Cluster; 2], current: [Cluster; 2]| {
            current.iter().map(|cluster| find_split(cluster, &current, &previous).is_some()).collect::<Vec<_>>()
        };
        assert_eq!(is_split(poll(3, 9), poll(3, 9)), [true; 2]);
        assert_eq!(is_split(poll(1, 9), poll(3, 9)), [false; 2]);
        assert_eq!(is_split(poll(3, 8), poll(3, 8)), [false; 2]);
        assert_eq!(is_split(poll(0, 9), poll(0, 9)), [false; 2]);
    }

    #[test]
    fn member_replacement_is_suggested_only_with_quorum() {
        let lose = |count: usize, leader: u64, is_learner: bool| {
            let lost = |members: &mut Vec<MemberStatus>| {
                members[2].member.is_learner = is_learner;
                members.iter_mut().for_each(|entry| status(entry).leader = leader);
                members.iter_mut().rev().take(count).for_each(|entry| entry.sample = Err("no".into()));
                members[2].member.peer_ur_ls = vec!["http://c:2380".into()];
            };
            let absent =
                findings(lost, &BTreeMap::new()).into_iter().find(|finding| finding.summary.starts_with("m3 "));
            absent.unwrap().advice
        };
        let expected = "kelson ctl member remove 3, then kelson ctl member add m3 --peer-urls http://c:2380";
        assert!(lose(1, 1, false).ends_with(expected), "{}", lose(1, 1, false));
        assert!(lose(1, 1, true).ends_with("kelson ctl member add m3 --learner --peer-urls http://c:2380"));
        assert_eq!(lose(2, 0, false), "Restart it and check its log");
    }

    #[test]
    fn nospace_advice_distinguishes_disk_from_quota() {
        let advice = |used: i64, free: u64| {
            let full = |members: &mut Vec<MemberStatus>| {
                members[0] = member(1, "kelson_build_info{version=\"1\"} 1\n");
                let status = status(&mut members[0]);
                (status.db_size_in_use, status.db_size_quota) = (used, 1000);
                status.errors = vec!["memberID:1 alarm:NOSPACE ".into()];
            };
            let report = json!({ "disks": [{ "directory": "/d", "free_bytes": free, "total_bytes": 1_u64 << 40 }] });
            let reports = BTreeMap::from([("e1".to_owned(), MemberReport { report, backup: None })]);
            let alarm = findings(full, &reports).into_iter().find(|finding| finding.summary.starts_with("alarm"));
            alarm.unwrap().advice
        };
        assert!(advice(10, 1 << 20).ends_with("the alarm then clears automatically"));
        assert!(advice(990, 1 << 39).ends_with("Then: kelson ctl alarm disarm"));
    }

    #[test]
    fn nospace_alarm_of_a_stopped_member_is_to_be_disarmed() {
        let stopped = |members: &mut Vec<MemberStatus>| {
            status(&mut members[0]).errors = vec!["memberID:3 alarm:NOSPACE ".into()];
            members[2].sample = Err("Connection refused".into());
        };
        let alarm = findings(stopped, &BTreeMap::new()).into_iter().find(|found| found.summary.starts_with("alarm"));
        let advice = alarm.unwrap().advice;
        assert!(advice.contains("Run: kelson ctl alarm disarm") && !advice.contains("Delete keys"), "{advice}");
    }

    #[test]
    fn alarm_is_parsed_with_either_spacing() {
        for error in ["memberID:2 alarm:NOSPACE ", "memberID:2  alarm:NOSPACE"] {
            assert_eq!(
                summaries(|members| status(&mut members[0]).errors = vec![error.into()]),
                ["! alarm NOSPACE on m2"]
            );
        }
    }

    #[test]
    fn disabled_backups_are_detected_without_settings() {
        let backup = Some("[-]backup failed: there are none: set --backup-dir or --backup-url\n".to_owned());
        let reports = BTreeMap::from([("e1".to_owned(), MemberReport { report: Value::Null, backup })]);
        assert_eq!(summaries_with(|_| (), reports), ["backups are not configured"]);
    }

    #[test]
    fn pending_repairs_are_reported_and_a_spare_needs_no_promotion() {
        let mut members = Vec::from([1, 2, 3, 4].map(|id| member(id, "")));
        members[3].member.is_learner = true;
        status(&mut members[3]).is_learner = true;
        let spare = json!({ "id": "4", "role": "spare" });
        let report = json!({ "members": [spare], "waiting_for": ["start b"], "awaiting_upgrade": ["upgrade c"] });
        let cluster = Cluster { id: 9, members, autopilot: serde_json::from_value(report).unwrap() };
        let findings = diagnose(&cluster, &[], &BTreeMap::new());
        let actual: Vec<_> = findings.iter().map(|finding| (finding.is_problem, finding.summary.as_str())).collect();
        assert_eq!(actual, [(true, "start b"), (false, "upgrade c")]);
    }

    #[test]
    fn two_wiped_members_need_a_disk_or_a_forced_cluster() {
        let waiting = kelson::internal::bootstrap::self_heal::WAITING;
        let diagnosis = |third: &str| {
            let change = |members: &mut Vec<MemberStatus>| {
                status(&mut members[0]).leader = 0;
                (members[1].sample, members[2].sample) = (Err(waiting.into()), Err(third.into()));
            };
            findings(change, &BTreeMap::new())
        };
        assert!(diagnosis(waiting)[0].summary.starts_with("m2 is waiting to join the cluster"));
        assert!(diagnosis(waiting)[2].advice.starts_with("Too many voters have lost their data"));
        assert!(diagnosis("refused")[2].advice.starts_with("Start the other members"));
        assert!(diagnosis("refused")[2].advice.ends_with("can lose recent writes"));
    }

    #[test]
    fn healthy_cluster_has_no_findings() {
        assert_eq!(summaries(|_| ()), [""; 0]);
    }

    #[test]
    fn slow_disk_is_reported_only_with_enough_samples() {
        let metrics_text = |count: u32| {
            let bucket =
                |le: &str, count| format!("etcd_disk_wal_fsync_duration_seconds_bucket{{le=\"{le}\"}} {count}\n");
            [bucket("0.064", 0), bucket("0.128", count), bucket("+Inf", count)].concat()
        };
        assert_eq!(
            summaries(|members| members[1] = member(2, &metrics_text(1000))),
            ["! m2: the disk is slow: fsync p99 127.4 ms"]
        );
        assert_eq!(summaries(|members| members[1] = member(2, &metrics_text(10))), [""; 0]);
    }

    #[test]
    fn unreachable_members_are_reported_with_quorum_impact() {
        let lose = |count: usize| {
            summaries(|members| members.iter_mut().rev().take(count).for_each(|entry| entry.sample = Err("no".into())))
        };
        assert_eq!(lose(1), ["! m3 is not responding: no", "! one more member failure will stop all writes"]);
        assert_eq!(lose(2)[2], "only 1 of 3 voters responded, but there is a leader, so more are running");
        let lost = summaries(|members| {
            status(&mut members[0]).leader = 0;
            members[1..].iter_mut().for_each(|entry| entry.sample = Err("no".into()));
            let mut learner = member(4, "");
            (learner.member.is_learner, status(&mut learner).is_learner) = (true, true);
            members.push(learner);
        });
        assert_eq!(lost[2], "! only 1 of 3 voters responded, and the quorum is 2: writes are unavailable");
        let learner_only = summaries(|members| {
            members.truncate(1);
            (members[0].member, status(&mut members[0]).is_learner) = (Member::default(), true);
        });
        assert_eq!(learner_only[0], "e1 did not return a member list, so no other members were checked");
        let two = summaries(|members| drop(members.pop()));
        assert_eq!(two, ["2 voters tolerate no more failures than 1"]);
        let new = summaries(|members| {
            (members[2].member.name, members[2].sample) = (String::new(), Err("no URL".into()));
        });
        assert_eq!(new[0], "! member 3 was added and has never started");
    }

    #[test]
    fn reports_skew_mixed_versions_lag_and_leader_changes() {
        let skewed = summaries(|members| members[2].sample.as_mut().unwrap().clock_offset_seconds = Some(-7));
        assert_eq!(skewed, ["! m3: its clock is 7 s behind the leader's"]);
        let mixed = summaries(|members| status(&mut members[0]).version = "3.6.1".into());
        assert_eq!(mixed, ["! members run different versions: m1 runs 3.6.1, m2 runs 3.7.3, m3 runs 3.7.3"]);
        let without_metrics = summaries(|members| {
            let build_info = "kelson_build_info{version=\"1\"} 1\n";
            *members = vec![member(1, build_info), member(2, build_info), member(3, build_info)];
            members[1].sample.as_mut().unwrap().metrics = Err("it took too long".into());
        });
        assert_eq!(without_metrics.len(), 1, "an unknown version is not a mismatch: {without_metrics:?}");
        assert!(without_metrics[0].starts_with("m2: no metrics"), "{without_metrics:?}");
        let lag = summaries(|members| {
            status(&mut members[0]).raft_index = 9000;
            status(&mut members[0]).raft_applied_index = 9000;
            status(&mut members[1]).raft_applied_index = 8990;
            status(&mut members[1]).is_learner = true;
        });
        assert_eq!(lag[0], "m2 has caught up but is still a learner");
        assert_eq!(lag[1], "! m3 is 9000 entries behind, and applied 0 during this check");
        let metrics_text = |changes: u64, hours: u64| {
            let started = Clock::system().unix_millis() / 1000 - hours * 3600;
            format!("etcd_server_leader_changes_seen_total {changes}\nprocess_start_time_seconds {started}\n")
        };
        let changes = summaries(|members| {
            members[0] = member(1, &metrics_text(4, 2));
            // Nine changes in 100 days are below the threshold.
            members[1] = member(2, &metrics_text(9, 2400));
        });
        assert!(changes.len() == 1 && changes[0].starts_with("! the leader changed 4 times in 2h0m"), "{changes:?}");
    }

    #[test]
    fn only_leader_timeouts_are_blamed_on_disks() {
        let started = Clock::system().unix_millis() / 1000 - 3600;
        let changes = format!("etcd_server_leader_changes_seen_total 9\nprocess_start_time_seconds {started}\n");
        let with = |timeouts: &str| {
            findings(|members| members[0] = member(1, &format!("{changes}{timeouts}")), &BTreeMap::new())
        };
        assert!(with("kelson_leader_timeouts_total 2\n").is_empty());
        let unstable = with("kelson_leader_timeouts_total 3\n")[0].to_string();
        assert!(unstable.starts_with("the leader timed out 3 times") && unstable.contains("disks"), "{unstable}");
        let etcd = with("")[0].to_string();
        assert!(etcd.contains("The cause is unknown") && !etcd.contains("disks"), "{etcd}");
    }

    #[test]
    fn file_size_is_ignored_unless_member_runs_etcd() {
        for has_metrics in [true, false] {
            let findings = summaries(|members| {
                members[0] = member(1, "kelson_build_info 1\n");
                let status = status(&mut members[0]);
                (status.db_size, status.db_size_in_use, status.db_size_quota) = (3 << 30, 1 << 30, 2 << 30);
                if !has_metrics {
                    members[0].sample.as_mut().unwrap().metrics = Err("refused".into());
                }
            });
            assert!(!findings.iter().any(|line| line.contains("quota") || line.contains("is unused")), "{findings:?}");
        }
    }

    #[test]
    fn reports_alarms_low_space_and_backup_failures() {
        let full = summaries(|members| {
            let status = status(&mut members[0]);
            (status.db_size, status.db_size_in_use, status.db_size_quota) =
                (1_700_000_000, 1_600_000_000, 2_000_000_000);
            status.errors = vec!["memberID:2 alarm:NOSPACE ".into(), "index: broken".into()];
        });
        let expected = ["! alarm NOSPACE on m2", "! m1: index: broken", "! m1: 1.7 GB of the 2.0 GB quota is used"];
        assert_eq!(full, expected);
        let disk = json!({ "directory": "/d", "free_bytes": 5_000_000, "total_bytes": 100_000_000 });
        let report = json!({ "disks": [disk], "settings": { "unsafe-no-fsync": "true" } });
        let reports = BTreeMap::from([("e1".to_owned(), MemberReport { report, backup: None })]);
        let expected = [
            "backups are not configured",
            "! m1: the disk of /d has 5.0 MB of 100 MB left",
            "! m1 runs with --unsafe-no-fsync",
        ];
        assert_eq!(summaries_with(|_| (), reports), expected);
        let report = json!({ "settings": { "backup-dir": "/b" } });
        let backup = Some("[-]backup failed: no successful backup yet\n".to_owned());
        let reports = BTreeMap::from([("e1".to_owned(), MemberReport { report, backup })]);
        assert_eq!(summaries_with(|_| (), reports), ["! backups: no successful backup yet"]);
    }
}
