//! The rules by which something is wrong with a cluster, each with its way out. They read what members said, and ask nobody.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use kelson::config::go_parse::{byte_size, go_duration};
use kelson::internal::base::clock::Clock;
use serde_json::Value;

use crate::client::cluster_status::{Cluster, MemberStatus, Sample, WRONG_MEMBER};
use crate::cmd::top::{format_millis, previous_sample};
use crate::printable::{MESSAGE_CHARS_MAX, printable, shell_quote};

/// What was found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// Whether it costs something now, or will soon; else it is a hint.
    pub is_problem: bool,
    summary: String,
    advice: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. {}", printable(&self.summary, MESSAGE_CHARS_MAX), self.advice)
    }
}

/// What a member's pages say, as far as it has them.
#[derive(Debug, Default)]
pub struct MemberReport {
    /// Settings, disks and warnings.
    pub report: Value,
    /// How the backups are.
    pub backup: Option<String>,
}

/// A slower disk holds up elections as well as writes.
const FSYNC_SECONDS_MAX: f64 = 0.05;
/// As etcd's alerts have it.
const COMMIT_SECONDS_MAX: f64 = 0.25;
const APPLY_SECONDS_MAX: f64 = 0.1;
/// The usual time between two heartbeats.
const ROUND_TRIP_SECONDS_MAX: f64 = 0.1;
/// etcd refuses writes from here on.
const LAG_ENTRIES_MAX: u64 = 5000;
/// To the second is all that is known.
const SKEW_SECONDS_MIN: i64 = 2;
/// So many, and one a day at least, are more than restarts.
const LEADER_CHANGES_MAX: f64 = 4.0;
const DAY_SECONDS: f64 = 86_400.0;
/// Of the quota, of files that may be open.
const USAGE_RATIO_MAX: f64 = 0.8;
/// Of a disk.
const DISK_FREE_RATIO_MIN: f64 = 0.1;
/// Less than twice the usual reserve of a disk: who refuses writes and has no more does it for that.
const LOW_DISK_BYTES: u64 = 128 << 20;
/// A smaller file is not worth the pause.
const FRAGMENTED_BYTES_MIN: f64 = 100e6;
/// Revisions that nobody compacts.
const HISTORY_REVISIONS_MAX: f64 = 5e6;

/// Findings in the making.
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

/// All that is wrong with a cluster; `before` is an earlier look.
pub fn diagnose(cluster: &Cluster, previous: &[Cluster], reports: &BTreeMap<String, MemberReport>) -> Vec<Finding> {
    let mut findings = Findings::default();
    check_availability(cluster, &mut findings);
    check_alarms(cluster, reports, &mut findings);
    check_versions(cluster, &mut findings);
    check_clock_skew(cluster, &mut findings);
    check_leader_changes(cluster, &mut findings);
    check_backups(cluster, reports, &mut findings);
    for entry in &cluster.members {
        let Ok(sample) = &entry.sample else { continue };
        let (name, previous) = (entry.name(), previous_sample(previous, sample));
        check_status(&name, sample, &mut findings);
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

/// Members that do not answer, and what that means for the others.
fn check_availability(cluster: &Cluster, findings: &mut Findings) {
    let voters: Vec<_> =
        cluster.members.iter().filter(|entry| !entry.member.is_learner && entry.member.id != 0).collect();
    let reachable =
        voters.iter().filter(|entry| entry.sample.is_ok() || entry.authentication_advice().is_some()).count();
    let quorum = voters.len() / 2 + 1;
    // A leader is one only as long as a quorum answers it, whomever we reach.
    let has_leader = cluster.leader().is_some();
    // Without a quorum nobody can be removed or added.
    let can_reconfigure = reachable >= quorum || has_leader;
    for entry @ MemberStatus { member, sample, endpoint, .. } in
        cluster.members.iter().filter(|entry| entry.sample.is_err())
    {
        let (id, reason) = (member.id, sample.as_ref().err().cloned().unwrap_or_default());
        if let Some(advice) = entry.authentication_advice() {
            findings.problem(format!("authentication required by {}: {reason}", entry.name()), advice);
            continue;
        }
        match member {
            _ if id == 0 && reason.contains("Connection refused") => findings.problem(
                reason,
                "Nothing listens there: start a member, or give the address at which one has its clients: kelson explain HOST:PORT",
            ),
            _ if id == 0 => findings.problem(
                format!("{endpoint}: {reason}"),
                "Is a member running there? Over TLS write https:// before the address, and give --cacert, --cert and --key",
            ),
            _ if reason.starts_with(WRONG_MEMBER) => findings.problem(
                format!("{} is not seen, nor by clients: {reason}", entry.name()),
                "Give it --advertise-client-urls that lead to it alone, from wherever clients are",
            ),
            _ if member.name.is_empty() => {
                let mut advice = "Start it with --initial-cluster-state=existing".to_owned();
                if can_reconfigure {
                    advice += &format!(", or take it back: kelson ctl member remove {id:x}");
                }
                findings.problem(format!("member {id:x} was added and has never started"), advice);
            }
            _ => {
                let mut advice = "Start it again and look at its log".to_owned();
                if can_reconfigure {
                    // One more vote would raise the quorum.
                    let learner = if member.is_learner { "--learner " } else { "" };
                    advice += &format!(
                        ". If its machine is gone for good: kelson ctl member remove {id:x}, then kelson ctl member add {} \
                         {learner}--peer-urls {}",
                        shell_quote(&member.name),
                        shell_quote(&member.peer_ur_ls.join(","))
                    );
                }
                findings.problem(format!("{} does not answer: {reason}", entry.name()), advice);
            }
        }
    }
    for entry in cluster.members.iter().filter(|entry| entry.member.id == 0 && entry.sample.is_ok()) {
        findings.hint(
            format!("{} does not say who else is in its cluster, and so nobody else was asked", entry.name()),
            "Ask a member that has a vote",
        );
    }
    if !voters.is_empty() && reachable < quorum && has_leader {
        findings.hint(
            format!("{reachable} of {} voters are reached from here, but there is a leader: more are up", voters.len()),
            "Ask where all members can be reached at the addresses that they give their clients",
        );
    } else if !voters.is_empty() && reachable < quorum {
        findings.problem(
            format!("{reachable} of {} voters answer, and {quorum} are needed: nothing can be written", voters.len()),
            "Start the others; if they are lost, a snapshot or --force-new-cluster makes a new cluster of this one",
        );
    } else if reachable < voters.len() && reachable == quorum {
        findings.problem("one more member that fails stops all writes", "Bring back those that are absent first");
    } else if voters.len() > 1 && voters.len() % 2 == 0 {
        findings.hint(
            format!("{} voters bear no more failures than {}", voters.len(), voters.len() - 1),
            "Add one or remove one: kelson ctl member add, kelson ctl member remove",
        );
    }
}

fn check_alarms(cluster: &Cluster, reports: &BTreeMap<String, MemberReport>, findings: &mut Findings) {
    for alarm in cluster.alarms() {
        let advice = match alarm.starts_with("CORRUPT") {
            true => {
                "Its data is not that of the others: stop it, remove it from the cluster, and add it anew with an empty \
                 directory. Then: kelson ctl alarm disarm"
            }
            false => {
                let name = alarm.split_once(" of ").map_or("", |(_, name)| name);
                let alarmed = cluster.members.iter().find(|entry| entry.name() == name);
                alarmed.map_or(NOSPACE_ADVICE, |alarmed| nospace_advice(alarmed, reports))
            }
        };
        findings.problem(format!("alarm {alarm}"), advice);
    }
}

const NOSPACE_ADVICE: &str = "Writes are refused. Delete keys and compact. If its disk or memory is short, which its log \
                                  says, the alarm then goes by itself; if the quota is used up: kelson ctl alarm disarm";

/// The way out of NOSPACE, which etcd raises for the quota, and kelson also for its disk and memory.
fn nospace_advice(alarmed: &MemberStatus, reports: &BTreeMap<String, MemberReport>) -> &'static str {
    let Ok(sample) = &alarmed.sample else { return NOSPACE_ADVICE };
    let (used, quota) = quota_usage(sample);
    let is_quota_used = !sample.is_kelson() || (quota > 0.0 && used >= quota * USAGE_RATIO_MAX);
    let disks = reports.get(&alarmed.endpoint).and_then(|member| member.report["disks"].as_array());
    let is_disk_full =
        disks.into_iter().flatten().any(|disk| disk["free_bytes"].as_u64().is_some_and(|free| free < LOW_DISK_BYTES));
    match (is_quota_used, is_disk_full) {
        (true, false) => {
            "Writes are refused: the quota is used up. Delete keys and compact (kelson ctl compaction REVISION, then defrag \
             for etcd), or raise --quota-backend-bytes. Then: kelson ctl alarm disarm"
        }
        (false, true) => {
            "Writes are refused: its disk is nearly full. Delete keys and compact, or give the disk more room; the alarm \
             then goes by itself"
        }
        (true, true) | (false, false) => NOSPACE_ADVICE,
    }
}

/// How many bytes count against the quota, and the quota; 0 if it is not known.
fn quota_usage(sample: &Sample) -> (f64, f64) {
    let status = &sample.status;
    let quota = match status.db_size_quota {
        0 => sample.metric("etcd_server_quota_backend_bytes"),
        quota => quota as f64,
    };
    // etcd's file stays as large as it was; kelson counts what is in it.
    let used = if is_etcd(sample) { status.db_size } else { status.db_size_in_use };
    (used as f64, quota)
}

/// Whether it is known to be one: without its metrics it may be a kelson, whose files pass the quota while there is room.
fn is_etcd(sample: &Sample) -> bool {
    sample.metrics.is_ok() && !sample.is_kelson()
}

fn check_versions(cluster: &Cluster, findings: &mut Findings) {
    // kelson's own version is in its metrics only: without them it seems to be an etcd.
    let has_known_version = |sample: &&Sample| sample.metrics.is_ok() || !cluster.samples().any(Sample::is_kelson);
    let members = cluster.members.iter().filter_map(|entry| {
        let sample = entry.sample.as_ref().ok().filter(has_known_version)?;
        Some((entry.name(), sample.version()))
    });
    let members: Vec<_> = members.collect();
    if members.iter().map(|(_, version)| version).collect::<BTreeSet<_>>().len() > 1 {
        let members: Vec<_> = members.iter().map(|(name, version)| format!("{name} runs {version}")).collect();
        findings.problem(
            format!("members are of different versions: {}", members.join(", ")),
            "That is for the time of an upgrade only: finish it, one member after the other",
        );
    }
}

/// Clocks are compared with the leader's.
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
                "Certificates, tokens and times in the logs go by it: let chrony or systemd-timesyncd set it",
            );
        }
    }
}

fn check_leader_changes(cluster: &Cluster, findings: &mut Findings) {
    // Each member counts since its own start, and what is much in a day is little in months. Of those who have seen too many changes
    // the one that has seen most speaks for all.
    let counts = cluster
        .samples()
        .map(|sample| (sample.metric("etcd_server_leader_changes_seen_total"), uptime_seconds(sample)));
    let frequent =
        counts.filter(|(changes, seconds)| *changes >= LEADER_CHANGES_MAX && changes * DAY_SECONDS >= *seconds);
    if let Some((changes, seconds)) = frequent.max_by(|one, other| one.0.total_cmp(&other.0)) {
        findings.problem(
            format!("the leader changed {changes} times in {}", go_duration(Duration::from_secs(seconds as u64))),
            "Slow disks, busy CPUs or a bad network between members do that: see the other lines. On a network that is slow \
             by nature raise --heartbeat-interval and --election-timeout on all members",
        );
    }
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
    // A member in memory has nothing to keep.
    let has_disks = || leader_report.report["disks"].as_array().is_some_and(|disks| !disks.is_empty());
    // Who may not see the settings hears it from the page.
    let is_disabled = reason.is_some_and(|reason| reason.starts_with("there are none"));
    if is_disabled || (!may_have_backups(&leader_report.report) && has_disks()) {
        findings.hint(
            "no backups are kept",
            "Give all members the same --backup-dir or --backup-url, or save a snapshot now and then: kelson ctl snapshot \
             save",
        );
    } else if let Some(reason) = reason {
        findings.problem(
            format!("backups: {}", reason.trim()),
            "See the leader's log, and whether it may write to the place of --backup-dir or --backup-url",
        );
    }
}

/// Whether a member is to keep backups, as far as its settings are known.
pub fn may_have_backups(report: &Value) -> bool {
    let settings = &report["settings"];
    settings.is_null() || ["backup-dir", "backup-url"].iter().any(|name| !settings[*name].is_null())
}

/// What the member itself calls wrong, beside alarms.
fn check_status(name: &str, sample: &Sample, findings: &mut Findings) {
    if sample.status.leader == 0 {
        findings.problem(
            format!("{name} knows no leader"),
            "Can the members reach each other's --initial-advertise-peer-urls? More than half must be up",
        );
    }
    let is_other = |error: &&String| !error.contains(" alarm:") && !error.contains("no leader");
    for error in sample.status.errors.iter().filter(is_other) {
        findings.problem(format!("{name}: {error}"), "Its log says more; look at its disk first");
    }
    if let Err(reason) = &sample.metrics {
        findings.hint(
            format!("{name}: no metrics: {reason}"),
            "Without them nothing is known of its disk and load; is there an endpoint that has HTTP?",
        );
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
            true => "Most of the file is free: kelson ctl defrag, one member after the other",
            false => {
                "When it is full, writes are refused. Compact the history (--auto-compaction-retention), delete what nobody \
                 needs, or raise --quota-backend-bytes"
            }
        };
        findings.problem(format!("{name}: {} of the quota of {} are used", size(used), size(quota)), advice);
    } else if is_fragmented {
        let (free, total) = (size((status.db_size - status.db_size_in_use) as f64), size(status.db_size as f64));
        findings
            .hint(format!("{name}: {free} of the {total} of its file are free"), "kelson ctl defrag gives them back");
    }
    let revisions = sample.metric("etcd_debugging_mvcc_current_revision")
        - sample.metric("etcd_debugging_mvcc_compact_revision").max(0.0);
    if revisions > HISTORY_REVISIONS_MAX {
        findings.hint(
            format!("{name} keeps {revisions} revisions of history"),
            "Let it be compacted: --auto-compaction-retention=1h, or kelson ctl compaction REVISION",
        );
    }
}

/// Who is behind, and not on the way to catch up.
fn check_lag(name: &str, cluster: &Cluster, sample: &Sample, previous: Option<&Sample>, findings: &mut Findings) {
    let lag = cluster.max_raft_index().saturating_sub(sample.status.raft_applied_index);
    let applied = previous
        .map_or(0, |previous| sample.status.raft_applied_index.saturating_sub(previous.status.raft_applied_index));
    match sample.status.is_learner {
        _ if lag > LAG_ENTRIES_MAX => findings.problem(
            format!("{name} is {lag} entries behind, and applied {applied} while we looked"),
            "A slow disk or network, or a CPU that is busy otherwise: see its other lines",
        ),
        true => findings.hint(
            format!("{name} is a learner that has caught up, and has no vote"),
            format!("Give it one: kelson ctl member promote {:x}", sample.member_id()),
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
            "Every write waits for it. Give the member an SSD that nobody else writes to, or --wal-dir on one",
        ),
        (
            "etcd_disk_backend_commit_duration_seconds",
            COMMIT_SECONDS_MAX,
            "the disk is slow: commit p99",
            "Look at who else writes there (iostat -x 1), and move the data directory to a faster disk",
        ),
        (
            "etcd_server_apply_duration_seconds",
            APPLY_SECONDS_MAX,
            "requests take long to apply: p99",
            "Large transactions and ranges do that, and a CPU that is busy otherwise; its log names slow requests",
        ),
        (
            "etcd_network_peer_round_trip_time_seconds",
            ROUND_TRIP_SECONDS_MAX,
            "the way to other members is slow: p99",
            "Members belong close together; else raise --heartbeat-interval and --election-timeout on all of them",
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
            format!("{name}: {open} of {limit} files and connections are open"),
            "Raise its limit (LimitNOFILE= in the systemd unit, ulimit -n), or find the client that opens so many",
        );
    }
    let slow = |sample: &Sample| sample.metric("etcd_debugging_mvcc_slow_watcher_total");
    let slow = previous.map_or(0.0, slow).min(slow(sample));
    if slow > 0.0 {
        findings.hint(
            format!("{name}: {slow} watchers do not keep up"),
            "Their clients read too slowly, or began far in the past",
        );
    }
}

/// What only kelson tells.
fn check_debug_report(name: &str, report: &Value, findings: &mut Findings) {
    for disk in report["disks"].as_array().into_iter().flatten() {
        let [free, total] = ["free_bytes", "total_bytes"].map(|key| disk[key].as_u64().unwrap_or(0));
        if (free as f64) < total as f64 * DISK_FREE_RATIO_MIN {
            let directory = disk["directory"].as_str().unwrap_or_default();
            findings.problem(
                format!("{name}: the disk of {directory} has {} of {} left", byte_size(free), byte_size(total)),
                "Writes are refused before it is full: make room there, or give it a larger one",
            );
        }
    }
    if report["settings"]["unsafe-no-fsync"] == "true" {
        findings.problem(
            format!("{name} runs with --unsafe-no-fsync"),
            "Acknowledged writes are lost when its machine stops: start it without",
        );
    }
}

#[cfg(test)]
mod tests {
    use kelson::proto::etcdserverpb::{Member, ResponseHeader, StatusResponse};
    use serde_json::json;

    use super::*;
    use crate::client::scrape::Scrape;

    /// A member of a cluster that member 1 leads.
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

    /// What is found of three members after a change, problems with a `!`.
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
        diagnose(&Cluster { id: 9, members }, &[], reports)
    }

    #[test]
    fn names_and_errors_are_escaped_capped_and_quoted() {
        let change = |members: &mut Vec<MemberStatus>| {
            members[2].member.name = "a;b\x1b".into();
            members[2].sample = Err("\n\u{202e}".repeat(5000));
        };
        let text = findings(change, &BTreeMap::new())[0].to_string();
        assert!(text.starts_with(r"a;b\x1b does not answer: \n\u{202e}") && text.len() < 1000, "{text}");
        assert!(text.contains(r"member add 'a;b\x1b' "), "{text}");
    }

    #[test]
    fn a_member_that_rejects_the_client_counts_as_running() {
        let actual = summaries(|members| members[2].sample = Err("etcdserver: invalid auth token".into()));
        assert_eq!(actual, ["! authentication required by m3: etcdserver: invalid auth token"]);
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
        assert_eq!(lose(2, 0, false), "Start it again and look at its log");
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
        assert!(advice(10, 1 << 20).ends_with("the alarm then goes by itself"));
        assert!(advice(990, 1 << 39).ends_with("Then: kelson ctl alarm disarm"));
    }

    #[test]
    fn alarm_is_parsed_with_either_spacing() {
        for error in ["memberID:2 alarm:NOSPACE ", "memberID:2  alarm:NOSPACE"] {
            assert_eq!(
                summaries(|members| status(&mut members[0]).errors = vec![error.into()]),
                ["! alarm NOSPACE of m2"]
            );
        }
    }

    #[test]
    fn disabled_backups_are_detected_without_settings() {
        let backup = Some("[-]backup failed: there are none: give --backup-dir or --backup-url\n".to_owned());
        let reports = BTreeMap::from([("e1".to_owned(), MemberReport { report: Value::Null, backup })]);
        assert_eq!(summaries_with(|_| (), reports), ["no backups are kept"]);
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
        assert_eq!(lose(1), ["! m3 does not answer: no", "! one more member that fails stops all writes"]);
        assert_eq!(lose(2)[2], "1 of 3 voters are reached from here, but there is a leader: more are up");
        let lost = summaries(|members| {
            status(&mut members[0]).leader = 0;
            members[1..].iter_mut().for_each(|entry| entry.sample = Err("no".into()));
            let mut learner = member(4, "");
            (learner.member.is_learner, status(&mut learner).is_learner) = (true, true);
            members.push(learner);
        });
        assert_eq!(lost[2], "! 1 of 3 voters answer, and 2 are needed: nothing can be written");
        let learner_only = summaries(|members| {
            members.truncate(1);
            (members[0].member, status(&mut members[0]).is_learner) = (Member::default(), true);
        });
        assert_eq!(learner_only[0], "e1 does not say who else is in its cluster, and so nobody else was asked");
        let two = summaries(|members| drop(members.pop()));
        assert_eq!(two, ["2 voters bear no more failures than 1"]);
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
        assert_eq!(mixed, ["! members are of different versions: m1 runs 3.6.1, m2 runs 3.7.3, m3 runs 3.7.3"]);
        let without_metrics = summaries(|members| {
            let build_info = "kelson_build_info{version=\"1\"} 1\n";
            *members = vec![member(1, build_info), member(2, build_info), member(3, build_info)];
            members[1].sample.as_mut().unwrap().metrics = Err("it took too long".into());
        });
        assert_eq!(without_metrics.len(), 1, "its version is not known: {without_metrics:?}");
        assert!(without_metrics[0].starts_with("m2: no metrics"), "{without_metrics:?}");
        let lag = summaries(|members| {
            status(&mut members[0]).raft_index = 9000;
            status(&mut members[0]).raft_applied_index = 9000;
            status(&mut members[1]).raft_applied_index = 8990;
            status(&mut members[1]).is_learner = true;
        });
        assert_eq!(lag[0], "m2 is a learner that has caught up, and has no vote");
        assert_eq!(lag[1], "! m3 is 9000 entries behind, and applied 0 while we looked");
        let metrics_text = |changes: u64, hours: u64| {
            let started = Clock::system().unix_millis() / 1000 - hours * 3600;
            format!("etcd_server_leader_changes_seen_total {changes}\nprocess_start_time_seconds {started}\n")
        };
        let changes = summaries(|members| {
            members[0] = member(1, &metrics_text(4, 2));
            // In a hundred days that is nothing.
            members[1] = member(2, &metrics_text(9, 2400));
        });
        assert!(changes.len() == 1 && changes[0].starts_with("! the leader changed 4 times in 2h0m"), "{changes:?}");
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
            assert!(!findings.iter().any(|line| line.contains("quota") || line.contains("are free")), "{findings:?}");
        }
    }

    #[test]
    fn reports_alarms_low_space_and_backup_failures() {
        let full = summaries(|members| {
            let status = status(&mut members[0]);
            (status.db_size, status.db_size_in_use, status.db_size_quota) =
                (1_700_000_000, 1_600_000_000, 2_000_000_000);
            status.errors = vec!["memberID:2 alarm:NOSPACE ".into(), "checkpoint: broken".into()];
        });
        let expected =
            ["! alarm NOSPACE of m2", "! m1: checkpoint: broken", "! m1: 1.7 GB of the quota of 2.0 GB are used"];
        assert_eq!(full, expected);
        let disk = json!({ "directory": "/d", "free_bytes": 5_000_000, "total_bytes": 100_000_000 });
        let report = json!({ "disks": [disk], "settings": { "unsafe-no-fsync": "true" } });
        let reports = BTreeMap::from([("e1".to_owned(), MemberReport { report, backup: None })]);
        let expected = [
            "no backups are kept",
            "! m1: the disk of /d has 5.0 MB of 100 MB left",
            "! m1 runs with --unsafe-no-fsync",
        ];
        assert_eq!(summaries_with(|_| (), reports), expected);
        let report = json!({ "settings": { "backup-dir": "/b" } });
        let backup = Some("[-]backup failed: there is no good one yet\n".to_owned());
        let reports = BTreeMap::from([("e1".to_owned(), MemberReport { report, backup })]);
        assert_eq!(summaries_with(|_| (), reports), ["! backups: there is no good one yet"]);
    }
}
