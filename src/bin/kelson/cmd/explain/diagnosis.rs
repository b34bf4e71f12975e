//! The rules by which something is wrong with a cluster, each with its way out. They read what members said, and ask nobody.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use kelson::config::go_parse::{byte_size, go_duration};
use kelson::internal::base::clock::Clock;
use serde_json::Value;

use crate::client::cluster_status::{Cluster, NOT_ITS_OWN, Seen, Vitals};
use crate::cmd::top::{earlier, milliseconds};
use crate::printable::{MESSAGE_CHARS_MAX, printable, shell_word};

/// What was found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// Whether it costs something now, or will soon; else it is a hint.
    pub is_problem: bool,
    what: String,
    way_out: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. {}", printable(&self.what, MESSAGE_CHARS_MAX), self.way_out)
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
const ENTRIES_BEHIND_MAX: u64 = 5000;
/// To the second is all that is known.
const SKEW_SECONDS_MIN: i64 = 2;
/// So many, and one a day at least, are more than restarts.
const LEADER_CHANGES_MAX: f64 = 4.0;
const DAY_SECONDS: f64 = 86_400.0;
/// Of the quota, of files that may be open.
const FULL: f64 = 0.8;
/// Of a disk.
const FREE_MIN: f64 = 0.1;
/// Less than twice the usual reserve of a disk: who refuses writes and has no more does it for that.
const SHORT_BYTES: u64 = 128 << 20;
/// A smaller file is not worth the pause.
const FRAGMENTED_BYTES_MIN: f64 = 100e6;
/// Revisions that nobody compacts.
const HISTORY_MAX: f64 = 5e6;

/// Findings in the making.
#[derive(Default)]
struct Findings(Vec<Finding>);

impl Findings {
    fn problem(&mut self, what: impl Into<String>, way_out: impl Into<String>) {
        self.0.push(Finding { is_problem: true, what: what.into(), way_out: way_out.into() });
    }

    fn hint(&mut self, what: impl Into<String>, way_out: impl Into<String>) {
        self.0.push(Finding { is_problem: false, what: what.into(), way_out: way_out.into() });
    }
}

/// All that is wrong with a cluster; `before` is an earlier look.
pub fn diagnose(cluster: &Cluster, before: &[Cluster], pages: &BTreeMap<String, MemberReport>) -> Vec<Finding> {
    let mut findings = Findings::default();
    find_absent(cluster, &mut findings);
    find_alarms(cluster, pages, &mut findings);
    find_mixture(cluster, &mut findings);
    find_skew(cluster, &mut findings);
    find_leader_changes(cluster, &mut findings);
    find_backup(cluster, pages, &mut findings);
    for seen in &cluster.members {
        let Ok(vitals) = &seen.vitals else { continue };
        let (name, before) = (seen.name(), earlier(before, vitals));
        find_trouble(&name, vitals, &mut findings);
        find_size(&name, vitals, &mut findings);
        find_lag(&name, cluster, vitals, before, &mut findings);
        find_slowness(&name, vitals, before, &mut findings);
        find_shortage(&name, vitals, before, &mut findings);
        if let Some(pages) = pages.get(&seen.endpoint) {
            find_in_report(&name, &pages.report, &mut findings);
        }
    }
    findings.0
}

/// Members that do not answer, and what that means for the others.
fn find_absent(cluster: &Cluster, findings: &mut Findings) {
    let voters: Vec<_> = cluster.members.iter().filter(|seen| !seen.member.is_learner && seen.member.id != 0).collect();
    let present = voters.iter().filter(|seen| seen.vitals.is_ok() || seen.authentication_advice().is_some()).count();
    let quorum = voters.len() / 2 + 1;
    // A leader is one only as long as a quorum answers it, whomever we reach.
    let is_led = cluster.leader().is_some();
    // Without a quorum nobody can be removed or added.
    let can_change = present >= quorum || is_led;
    for seen @ Seen { member, vitals, endpoint, .. } in cluster.members.iter().filter(|seen| seen.vitals.is_err()) {
        let (id, reason) = (member.id, vitals.as_ref().err().cloned().unwrap_or_default());
        if let Some(advice) = seen.authentication_advice() {
            findings.problem(format!("authentication required by {}: {reason}", seen.name()), advice);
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
            _ if reason.starts_with(NOT_ITS_OWN) => findings.problem(
                format!("{} is not seen, nor by clients: {reason}", seen.name()),
                "Give it --advertise-client-urls that lead to it alone, from wherever clients are",
            ),
            _ if member.name.is_empty() => {
                let mut way_out = "Start it with --initial-cluster-state=existing".to_owned();
                if can_change {
                    way_out += &format!(", or take it back: kelson ctl member remove {id:x}");
                }
                findings.problem(format!("member {id:x} was added and has never started"), way_out);
            }
            _ => {
                let mut way_out = "Start it again and look at its log".to_owned();
                if can_change {
                    // One more vote would raise the quorum.
                    let learner = if member.is_learner { "--learner " } else { "" };
                    way_out += &format!(
                        ". If its machine is gone for good: kelson ctl member remove {id:x}, then kelson ctl member add {} \
                         {learner}--peer-urls {}",
                        shell_word(&member.name),
                        shell_word(&member.peer_ur_ls.join(","))
                    );
                }
                findings.problem(format!("{} does not answer: {reason}", seen.name()), way_out);
            }
        }
    }
    for seen in cluster.members.iter().filter(|seen| seen.member.id == 0 && seen.vitals.is_ok()) {
        findings.hint(
            format!("{} does not say who else is in its cluster, and so nobody else was asked", seen.name()),
            "Ask a member that has a vote",
        );
    }
    if !voters.is_empty() && present < quorum && is_led {
        findings.hint(
            format!("{present} of {} voters are reached from here, but there is a leader: more are up", voters.len()),
            "Ask where all members can be reached at the addresses that they give their clients",
        );
    } else if !voters.is_empty() && present < quorum {
        findings.problem(
            format!("{present} of {} voters answer, and {quorum} are needed: nothing can be written", voters.len()),
            "Start the others; if they are lost, a snapshot or --force-new-cluster makes a new cluster of this one",
        );
    } else if present < voters.len() && present == quorum {
        findings.problem("one more member that fails stops all writes", "Bring back those that are absent first");
    } else if voters.len() > 1 && voters.len() % 2 == 0 {
        findings.hint(
            format!("{} voters bear no more failures than {}", voters.len(), voters.len() - 1),
            "Add one or remove one: kelson ctl member add, kelson ctl member remove",
        );
    }
}

fn find_alarms(cluster: &Cluster, pages: &BTreeMap<String, MemberReport>, findings: &mut Findings) {
    for alarm in cluster.alarms() {
        let way_out = match alarm.starts_with("CORRUPT") {
            true => {
                "Its data is not that of the others: stop it, remove it from the cluster, and add it anew with an empty \
                 directory. Then: kelson ctl alarm disarm"
            }
            false => {
                let name = alarm.split_once(" of ").map_or("", |(_, name)| name);
                let short = cluster.members.iter().find(|seen| seen.name() == name);
                short.map_or(SHORT_OF_SOMETHING, |short| make_room(short, pages))
            }
        };
        findings.problem(format!("alarm {alarm}"), way_out);
    }
}

const SHORT_OF_SOMETHING: &str = "Writes are refused. Delete keys and compact. If its disk or memory is short, which its log \
                                  says, the alarm then goes by itself; if the quota is used up: kelson ctl alarm disarm";

/// The way out of NOSPACE, which etcd raises for the quota, and kelson also for its disk and memory.
fn make_room(short: &Seen, pages: &BTreeMap<String, MemberReport>) -> &'static str {
    let Ok(vitals) = &short.vitals else { return SHORT_OF_SOMETHING };
    let (used, quota) = quota(vitals);
    let is_quota_used = !vitals.is_kelson() || (quota > 0.0 && used >= quota * FULL);
    let disks = pages.get(&short.endpoint).and_then(|pages| pages.report["disks"].as_array());
    let is_disk_full =
        disks.into_iter().flatten().any(|disk| disk["free_bytes"].as_u64().is_some_and(|free| free < SHORT_BYTES));
    match (is_quota_used, is_disk_full) {
        (true, false) => {
            "Writes are refused: the quota is used up. Delete keys and compact (kelson ctl compaction REVISION, then defrag \
             for etcd), or raise --quota-backend-bytes. Then: kelson ctl alarm disarm"
        }
        (false, true) => {
            "Writes are refused: its disk is nearly full. Delete keys and compact, or give the disk more room; the alarm \
             then goes by itself"
        }
        (true, true) | (false, false) => SHORT_OF_SOMETHING,
    }
}

/// How many bytes count against the quota, and the quota; 0 if it is not known.
fn quota(vitals: &Vitals) -> (f64, f64) {
    let status = &vitals.status;
    let quota = match status.db_size_quota {
        0 => vitals.metric("etcd_server_quota_backend_bytes"),
        quota => quota as f64,
    };
    // etcd's file stays as large as it was; kelson counts what is in it.
    let used = if is_etcd(vitals) { status.db_size } else { status.db_size_in_use };
    (used as f64, quota)
}

/// Whether it is known to be one: without its metrics it may be a kelson, whose files pass the quota while there is room.
fn is_etcd(vitals: &Vitals) -> bool {
    vitals.metrics.is_ok() && !vitals.is_kelson()
}

fn find_mixture(cluster: &Cluster, findings: &mut Findings) {
    // kelson's own version is in its metrics only: without them it seems to be an etcd.
    let is_told = |vitals: &&Vitals| vitals.metrics.is_ok() || !cluster.vitals().any(Vitals::is_kelson);
    let members = cluster.members.iter().filter_map(|seen| {
        let vitals = seen.vitals.as_ref().ok().filter(is_told)?;
        Some((seen.name(), vitals.version()))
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
fn find_skew(cluster: &Cluster, findings: &mut Findings) {
    let Some(leader) = cluster.vitals().find(|vitals| vitals.is_leader()).and_then(|leader| leader.ahead_seconds)
    else {
        return;
    };
    for seen in &cluster.members {
        let Some(ahead) = seen.vitals.as_ref().ok().and_then(|vitals| vitals.ahead_seconds) else { continue };
        let skew = ahead - leader;
        if skew.abs() >= SKEW_SECONDS_MIN {
            let side = if skew > 0 { "ahead of" } else { "behind" };
            findings.problem(
                format!("{}: its clock is {} s {side} the leader's", seen.name(), skew.abs()),
                "Certificates, tokens and times in the logs go by it: let chrony or systemd-timesyncd set it",
            );
        }
    }
}

fn find_leader_changes(cluster: &Cluster, findings: &mut Findings) {
    // Each member counts since its own start, and what is much in a day is little in months. Of those who have seen too many changes
    // the one that has seen most speaks for all.
    let seen = cluster.vitals().map(|vitals| (vitals.metric("etcd_server_leader_changes_seen_total"), uptime(vitals)));
    let often = seen.filter(|(changes, seconds)| *changes >= LEADER_CHANGES_MAX && changes * DAY_SECONDS >= *seconds);
    if let Some((changes, seconds)) = often.max_by(|one, other| one.0.total_cmp(&other.0)) {
        findings.problem(
            format!("the leader changed {changes} times in {}", go_duration(Duration::from_secs(seconds as u64))),
            "Slow disks, busy CPUs or a bad network between members do that: see the other lines. On a network that is slow \
             by nature raise --heartbeat-interval and --election-timeout on all members",
        );
    }
}

fn uptime(vitals: &Vitals) -> f64 {
    let now = Clock::system().unix_millis() as f64 / 1000.0;
    (now - vitals.metric("process_start_time_seconds")).max(0.0)
}

fn find_backup(cluster: &Cluster, pages: &BTreeMap<String, MemberReport>, findings: &mut Findings) {
    let leader = cluster.members.iter().find(|seen| matches!(&seen.vitals, Ok(vitals) if vitals.is_leader()));
    let Some(pages) = leader.and_then(|leader| pages.get(&leader.endpoint)) else { return };
    let reason =
        pages.backup.as_ref().and_then(|text| text.trim().split_once("backup failed: ")).map(|(_, reason)| reason);
    // A member in memory has nothing to keep.
    let has_disks = || pages.report["disks"].as_array().is_some_and(|disks| !disks.is_empty());
    // Who may not see the settings hears it from the page.
    let are_none = reason.is_some_and(|reason| reason.starts_with("there are none"));
    if are_none || (!has_backups(&pages.report) && has_disks()) {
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
pub fn has_backups(report: &Value) -> bool {
    let settings = &report["settings"];
    settings.is_null() || ["backup-dir", "backup-url"].iter().any(|name| !settings[*name].is_null())
}

/// What the member itself calls wrong, beside alarms.
fn find_trouble(name: &str, vitals: &Vitals, findings: &mut Findings) {
    if vitals.status.leader == 0 {
        findings.problem(
            format!("{name} knows no leader"),
            "Can the members reach each other's --initial-advertise-peer-urls? More than half must be up",
        );
    }
    let is_other = |error: &&String| !error.contains(" alarm:") && !error.contains("no leader");
    for error in vitals.status.errors.iter().filter(is_other) {
        findings.problem(format!("{name}: {error}"), "Its log says more; look at its disk first");
    }
    if let Err(reason) = &vitals.metrics {
        findings.hint(
            format!("{name}: no metrics: {reason}"),
            "Without them nothing is known of its disk and load; is there an endpoint that has HTTP?",
        );
    }
}

fn find_size(name: &str, vitals: &Vitals, findings: &mut Findings) {
    let status = &vitals.status;
    let (used, quota) = quota(vitals);
    let is_fragmented =
        is_etcd(vitals) && status.db_size as f64 > FRAGMENTED_BYTES_MIN && status.db_size_in_use < status.db_size / 2;
    let size = |bytes: f64| byte_size(bytes as u64);
    if quota > 0.0 && used >= quota * FULL {
        let way_out = match is_fragmented {
            true => "Most of the file is free: kelson ctl defrag, one member after the other",
            false => {
                "When it is full, writes are refused. Compact the history (--auto-compaction-retention), delete what nobody \
                 needs, or raise --quota-backend-bytes"
            }
        };
        findings.problem(format!("{name}: {} of the quota of {} are used", size(used), size(quota)), way_out);
    } else if is_fragmented {
        let (free, all) = (size((status.db_size - status.db_size_in_use) as f64), size(status.db_size as f64));
        findings.hint(format!("{name}: {free} of the {all} of its file are free"), "kelson ctl defrag gives them back");
    }
    let revisions = vitals.metric("etcd_debugging_mvcc_current_revision")
        - vitals.metric("etcd_debugging_mvcc_compact_revision").max(0.0);
    if revisions > HISTORY_MAX {
        findings.hint(
            format!("{name} keeps {revisions} revisions of history"),
            "Let it be compacted: --auto-compaction-retention=1h, or kelson ctl compaction REVISION",
        );
    }
}

/// Who is behind, and not on the way to catch up.
fn find_lag(name: &str, cluster: &Cluster, vitals: &Vitals, before: Option<&Vitals>, findings: &mut Findings) {
    let behind = cluster.index().saturating_sub(vitals.status.raft_applied_index);
    let applied =
        before.map_or(0, |before| vitals.status.raft_applied_index.saturating_sub(before.status.raft_applied_index));
    match vitals.status.is_learner {
        _ if behind > ENTRIES_BEHIND_MAX => findings.problem(
            format!("{name} is {behind} entries behind, and applied {applied} while we looked"),
            "A slow disk or network, or a CPU that is busy otherwise: see its other lines",
        ),
        true => findings.hint(
            format!("{name} is a learner that has caught up, and has no vote"),
            format!("Give it one: kelson ctl member promote {:x}", vitals.member_id()),
        ),
        false => {}
    }
}

fn find_slowness(name: &str, vitals: &Vitals, before: Option<&Vitals>, findings: &mut Findings) {
    for (metric, limit, what, way_out) in [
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
        if let Some(seconds) = vitals.p99_since(before, metric).filter(|seconds| *seconds > limit) {
            findings.problem(format!("{name}: {what} {}", milliseconds(seconds)), way_out);
        }
    }
}

fn find_shortage(name: &str, vitals: &Vitals, before: Option<&Vitals>, findings: &mut Findings) {
    let (open, most) = (vitals.metric("process_open_fds"), vitals.metric("process_max_fds"));
    if most > 0.0 && open >= most * FULL {
        findings.problem(
            format!("{name}: {open} of {most} files and connections are open"),
            "Raise its limit (LimitNOFILE= in the systemd unit, ulimit -n), or find the client that opens so many",
        );
    }
    let slow = |vitals: &Vitals| vitals.metric("etcd_debugging_mvcc_slow_watcher_total");
    let slow = before.map_or(0.0, slow).min(slow(vitals));
    if slow > 0.0 {
        findings.hint(
            format!("{name}: {slow} watchers do not keep up"),
            "Their clients read too slowly, or began far in the past",
        );
    }
}

/// What only kelson tells.
fn find_in_report(name: &str, report: &Value, findings: &mut Findings) {
    for disk in report["disks"].as_array().into_iter().flatten() {
        let [free, total] = ["free_bytes", "total_bytes"].map(|key| disk[key].as_u64().unwrap_or(0));
        if (free as f64) < total as f64 * FREE_MIN {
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
    fn member(id: u64, metrics: &str) -> Seen {
        let header = Some(ResponseHeader { cluster_id: 9, member_id: id, ..Default::default() });
        let status = StatusResponse { header, leader: 1, version: "3.7.3".into(), ..Default::default() };
        let metrics = Ok(Scrape::parse(metrics));
        let vitals = Vitals { status, at: Duration::ZERO, metrics, ahead_seconds: Some(0) };
        let member = Member { id, name: format!("m{id}"), ..Default::default() };
        Seen { member, endpoint: format!("e{id}"), vitals: Ok(vitals) }
    }

    fn status(seen: &mut Seen) -> &mut StatusResponse {
        &mut seen.vitals.as_mut().unwrap().status
    }

    /// What is found of three members after a change, problems with a `!`.
    fn found(change: impl FnOnce(&mut Vec<Seen>)) -> Vec<String> {
        found_with(change, BTreeMap::new())
    }

    fn found_with(change: impl FnOnce(&mut Vec<Seen>), pages: BTreeMap<String, MemberReport>) -> Vec<String> {
        findings(change, &pages)
            .iter()
            .map(|finding| format!("{}{}", if finding.is_problem { "! " } else { "" }, finding.what))
            .collect()
    }

    fn findings(change: impl FnOnce(&mut Vec<Seen>), pages: &BTreeMap<String, MemberReport>) -> Vec<Finding> {
        let mut members = vec![member(1, ""), member(2, ""), member(3, "")];
        change(&mut members);
        diagnose(&Cluster { id: 9, members }, &[], pages)
    }

    #[test]
    fn names_and_errors_are_escaped_capped_and_quoted() {
        let change = |members: &mut Vec<Seen>| {
            members[2].member.name = "a;b\x1b".into();
            members[2].vitals = Err("\n\u{202e}".repeat(5000));
        };
        let text = findings(change, &BTreeMap::new())[0].to_string();
        assert!(text.starts_with(r"a;b\x1b does not answer: \n\u{202e}") && text.len() < 1000, "{text}");
        assert!(text.contains(r"member add 'a;b\x1b' "), "{text}");
    }

    #[test]
    fn a_member_that_rejects_the_client_counts_as_running() {
        let found = found(|members| members[2].vitals = Err("etcdserver: invalid auth token".into()));
        assert_eq!(found, ["! authentication required by m3: etcdserver: invalid auth token"]);
    }

    #[test]
    fn nobody_is_to_be_removed_where_that_needs_a_quorum_that_is_lost() {
        let lose = |count: usize, leader: u64, is_learner: bool| {
            let lost = |members: &mut Vec<Seen>| {
                members[2].member.is_learner = is_learner;
                members.iter_mut().for_each(|seen| status(seen).leader = leader);
                members.iter_mut().rev().take(count).for_each(|seen| seen.vitals = Err("no".into()));
                members[2].member.peer_ur_ls = vec!["http://c:2380".into()];
            };
            let absent = findings(lost, &BTreeMap::new()).into_iter().find(|finding| finding.what.starts_with("m3 "));
            absent.unwrap().way_out
        };
        let whole = "kelson ctl member remove 3, then kelson ctl member add m3 --peer-urls http://c:2380";
        assert!(lose(1, 1, false).ends_with(whole), "{}", lose(1, 1, false));
        assert!(lose(1, 1, true).ends_with("kelson ctl member add m3 --learner --peer-urls http://c:2380"));
        assert_eq!(lose(2, 0, false), "Start it again and look at its log");
    }

    #[test]
    fn the_alarm_of_a_full_disk_goes_by_itself_and_that_of_the_quota_does_not() {
        let way_out = |used: i64, free: u64| {
            let full = |members: &mut Vec<Seen>| {
                members[0] = member(1, "kelson_build_info{version=\"1\"} 1\n");
                let status = status(&mut members[0]);
                (status.db_size_in_use, status.db_size_quota) = (used, 1000);
                status.errors = vec!["memberID:1 alarm:NOSPACE ".into()];
            };
            let report = json!({ "disks": [{ "directory": "/d", "free_bytes": free, "total_bytes": 1_u64 << 40 }] });
            let pages = BTreeMap::from([("e1".to_owned(), MemberReport { report, backup: None })]);
            let alarm = findings(full, &pages).into_iter().find(|finding| finding.what.starts_with("alarm"));
            alarm.unwrap().way_out
        };
        assert!(way_out(10, 1 << 20).ends_with("the alarm then goes by itself"));
        assert!(way_out(990, 1 << 39).ends_with("Then: kelson ctl alarm disarm"));
    }

    #[test]
    fn an_alarm_is_that_of_a_member_whichever_build_of_etcd_tells_it() {
        for error in ["memberID:2 alarm:NOSPACE ", "memberID:2  alarm:NOSPACE"] {
            assert_eq!(found(|members| status(&mut members[0]).errors = vec![error.into()]), ["! alarm NOSPACE of m2"]);
        }
    }

    #[test]
    fn who_may_not_see_the_settings_is_told_the_same_of_backups() {
        let backup = Some("[-]backup failed: there are none: give --backup-dir or --backup-url\n".to_owned());
        let pages = BTreeMap::from([("e1".to_owned(), MemberReport { report: Value::Null, backup })]);
        assert_eq!(found_with(|_| (), pages), ["no backups are kept"]);
    }

    #[test]
    fn a_cluster_that_is_well_has_no_findings() {
        assert_eq!(found(|_| ()), [""; 0]);
    }

    #[test]
    fn a_slow_disk_is_found_by_enough_fsyncs() {
        let page = |count: u32| {
            let bucket =
                |le: &str, count| format!("etcd_disk_wal_fsync_duration_seconds_bucket{{le=\"{le}\"}} {count}\n");
            [bucket("0.064", 0), bucket("0.128", count), bucket("+Inf", count)].concat()
        };
        assert_eq!(
            found(|members| members[1] = member(2, &page(1000))),
            ["! m2: the disk is slow: fsync p99 127.4 ms"]
        );
        assert_eq!(found(|members| members[1] = member(2, &page(10))), [""; 0]);
    }

    #[test]
    fn who_is_absent_is_named_with_what_that_means() {
        let lose = |count: usize| {
            found(|members| members.iter_mut().rev().take(count).for_each(|seen| seen.vitals = Err("no".into())))
        };
        assert_eq!(lose(1), ["! m3 does not answer: no", "! one more member that fails stops all writes"]);
        assert_eq!(lose(2)[2], "1 of 3 voters are reached from here, but there is a leader: more are up");
        let lost = found(|members| {
            status(&mut members[0]).leader = 0;
            members[1..].iter_mut().for_each(|seen| seen.vitals = Err("no".into()));
            let mut learner = member(4, "");
            (learner.member.is_learner, status(&mut learner).is_learner) = (true, true);
            members.push(learner);
        });
        assert_eq!(lost[2], "! 1 of 3 voters answer, and 2 are needed: nothing can be written");
        let alone = found(|members| {
            members.truncate(1);
            (members[0].member, status(&mut members[0]).is_learner) = (Member::default(), true);
        });
        assert_eq!(alone[0], "e1 does not say who else is in its cluster, and so nobody else was asked");
        let two = found(|members| drop(members.pop()));
        assert_eq!(two, ["2 voters bear no more failures than 1"]);
        let new = found(|members| {
            (members[2].member.name, members[2].vitals) = (String::new(), Err("no URL".into()));
        });
        assert_eq!(new[0], "! member 3 was added and has never started");
    }

    #[test]
    fn members_are_compared_with_each_other() {
        let skewed = found(|members| members[2].vitals.as_mut().unwrap().ahead_seconds = Some(-7));
        assert_eq!(skewed, ["! m3: its clock is 7 s behind the leader's"]);
        let mixed = found(|members| status(&mut members[0]).version = "3.6.1".into());
        assert_eq!(mixed, ["! members are of different versions: m1 runs 3.6.1, m2 runs 3.7.3, m3 runs 3.7.3"]);
        let late = found(|members| {
            let own = "kelson_build_info{version=\"1\"} 1\n";
            *members = vec![member(1, own), member(2, own), member(3, own)];
            members[1].vitals.as_mut().unwrap().metrics = Err("it took too long".into());
        });
        assert_eq!(late.len(), 1, "its version is not known: {late:?}");
        assert!(late[0].starts_with("m2: no metrics"), "{late:?}");
        let behind = found(|members| {
            status(&mut members[0]).raft_index = 9000;
            status(&mut members[0]).raft_applied_index = 9000;
            status(&mut members[1]).raft_applied_index = 8990;
            status(&mut members[1]).is_learner = true;
        });
        assert_eq!(behind[0], "m2 is a learner that has caught up, and has no vote");
        assert_eq!(behind[1], "! m3 is 9000 entries behind, and applied 0 while we looked");
        let page = |changes: u64, hours: u64| {
            let started = Clock::system().unix_millis() / 1000 - hours * 3600;
            format!("etcd_server_leader_changes_seen_total {changes}\nprocess_start_time_seconds {started}\n")
        };
        let changes = found(|members| {
            members[0] = member(1, &page(4, 2));
            // In a hundred days that is nothing.
            members[1] = member(2, &page(9, 2400));
        });
        assert!(changes.len() == 1 && changes[0].starts_with("! the leader changed 4 times in 2h0m"), "{changes:?}");
    }

    #[test]
    fn files_of_a_member_that_may_be_a_kelson_are_neither_held_against_the_quota_nor_fragmented() {
        for is_told in [true, false] {
            let findings = found(|members| {
                members[0] = member(1, "kelson_build_info 1\n");
                let status = status(&mut members[0]);
                (status.db_size, status.db_size_in_use, status.db_size_quota) = (3 << 30, 1 << 30, 2 << 30);
                if !is_told {
                    members[0].vitals.as_mut().unwrap().metrics = Err("refused".into());
                }
            });
            assert!(!findings.iter().any(|line| line.contains("quota") || line.contains("are free")), "{findings:?}");
        }
    }

    #[test]
    fn what_is_nearly_full_and_what_is_refused_is_found() {
        let full = found(|members| {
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
        let pages = BTreeMap::from([("e1".to_owned(), MemberReport { report, backup: None })]);
        let expected = [
            "no backups are kept",
            "! m1: the disk of /d has 5.0 MB of 100 MB left",
            "! m1 runs with --unsafe-no-fsync",
        ];
        assert_eq!(found_with(|_| (), pages), expected);
        let report = json!({ "settings": { "backup-dir": "/b" } });
        let backup = Some("[-]backup failed: there is no good one yet\n".to_owned());
        let pages = BTreeMap::from([("e1".to_owned(), MemberReport { report, backup })]);
        assert_eq!(found_with(|_| (), pages), ["! backups: there is no good one yet"]);
    }
}
