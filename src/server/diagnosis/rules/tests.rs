//! Tests of the diagnostic rules on made-up clusters.

use kelson_base::proto::etcdserverpb::{Member, ResponseHeader, StatusResponse};

use super::*;
use crate::diagnosis::cluster::MemberStatus;
use crate::diagnosis::scrape::Scrape;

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

fn summaries_with(change: impl FnOnce(&mut Vec<MemberStatus>), reports: BTreeMap<String, MemberReport>) -> Vec<String> {
    findings(change, &reports)
        .iter()
        .map(|finding| format!("{}{}", if finding.is_problem { "! " } else { "" }, finding.summary))
        .collect()
}

fn findings(change: impl FnOnce(&mut Vec<MemberStatus>), reports: &BTreeMap<String, MemberReport>) -> Vec<Finding> {
    let mut members = vec![member(1, ""), member(2, ""), member(3, "")];
    change(&mut members);
    diagnose(&Cluster { id: 9, members, autopilot: None }, &[], reports, Vantage::Client)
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
        let absent = findings(lost, &BTreeMap::new()).into_iter().find(|finding| finding.summary.starts_with("m3 "));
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
        let reports = BTreeMap::from([("e1".to_owned(), MemberReport { report, backup: None, usage: None })]);
        let alarm = findings(full, &reports).into_iter().find(|finding| finding.summary.starts_with("alarm"));
        alarm.unwrap().advice
    };
    assert!(advice(10, 1 << 20).contains("disk is nearly full"));
    assert!(advice(990, 1 << 39).contains("quota is exhausted"));
    assert!(advice(10, 1 << 39).ends_with("kelson ctl alarm disarm"));
}

#[test]
fn cause_is_named_and_deleting_is_advised_only_for_live_keys() {
    let text = |live_bytes: u64, history_bytes: u64| {
        let figures = usage::Figures { live_bytes, history_bytes, written_bytes_per_second: 2.0, ..Default::default() };
        let (key, manager) = (usage::Key(b"/hot".to_vec()), Some("argo".to_owned()));
        let rows = vec![usage::Row { key, manager, figures, ..Default::default() }];
        let usage = Some(usage::Report { quota_bytes: Some(1000), total: figures, rows, ..Default::default() });
        let full = |members: &mut Vec<MemberStatus>| {
            let metrics = format!("kelson_build_info 1\netcd_mvcc_db_logical_size_in_bytes {live_bytes}\n");
            members[0] = member(1, &metrics);
            let status = status(&mut members[0]);
            (status.db_size_in_use, status.db_size_quota) = (900, 1000);
        };
        let reports = BTreeMap::from([("e1".to_owned(), MemberReport { usage, ..Default::default() })]);
        findings(full, &reports).iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
    };
    let history = text(100, 800);
    assert!(history.contains("is /hot: 100 B live and 800 B of history, last written by argo"), "{history}");
    assert!(history.contains("is full in 50s") && !history.to_lowercase().contains("delete"), "{history}");
    assert!(!text(550, 350).contains("Delete") && text(800, 100).contains("Delete those"));
}

#[test]
fn member_without_a_quorum_advises_no_recovery() {
    let mut members = Vec::from([1, 2, 3].map(|id| member(id, "")));
    members[1..].iter_mut().for_each(|peer| peer.sample = Err("no response on its peer port".into()));
    status(&mut members[0]).leader = 0;
    let cluster = Cluster { id: 9, members, autopilot: None };
    let text = |vantage| format!("{:?}", diagnose(&cluster, &[], &BTreeMap::new(), vantage));
    assert!(text(Vantage::Client).contains("--restore-from"));
    let own = text(Vantage::Member);
    assert!(own.contains("cut off") && !own.contains("--restore-from") && !own.contains("member remove"), "{own}");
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
        assert_eq!(summaries(|members| status(&mut members[0]).errors = vec![error.into()]), ["! alarm NOSPACE on m2"]);
    }
}

#[test]
fn disabled_backups_are_detected_without_settings() {
    let backup = Some("[-]backup failed: there are none: set --backup-dir or --backup-url\n".to_owned());
    let reports = BTreeMap::from([("e1".to_owned(), MemberReport { report: Value::Null, backup, usage: None })]);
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
    let findings = diagnose(&cluster, &[], &BTreeMap::new(), Vantage::Client);
    let actual: Vec<_> = findings.iter().map(|finding| (finding.is_problem, finding.summary.as_str())).collect();
    assert_eq!(actual, [(true, "start b"), (false, "upgrade c")]);
}

#[test]
fn two_wiped_members_need_a_disk_or_a_forced_cluster() {
    let waiting = crate::diagnosis::cluster::WAITING;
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
        let bucket = |le: &str, count| format!("etcd_disk_wal_fsync_duration_seconds_bucket{{le=\"{le}\"}} {count}\n");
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
    let with =
        |timeouts: &str| findings(|members| members[0] = member(1, &format!("{changes}{timeouts}")), &BTreeMap::new());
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
        (status.db_size, status.db_size_in_use, status.db_size_quota) = (1_700_000_000, 1_600_000_000, 2_000_000_000);
        status.errors = vec!["memberID:2 alarm:NOSPACE ".into(), "index: broken".into()];
    });
    let expected = ["! alarm NOSPACE on m2", "! m1: index: broken", "! m1: 1.7 GB of the 2.0 GB quota is used"];
    assert_eq!(full, expected);
    let disk = json!({ "directory": "/d", "free_bytes": 5_000_000, "total_bytes": 100_000_000 });
    let report = json!({ "disks": [disk], "settings": { "unsafe-no-fsync": "true" } });
    let reports = BTreeMap::from([("e1".to_owned(), MemberReport { report, backup: None, usage: None })]);
    let expected = [
        "backups are not configured",
        "! m1: the disk of /d has 5.0 MB of 100 MB left",
        "! m1 runs with --unsafe-no-fsync",
    ];
    assert_eq!(summaries_with(|_| (), reports), expected);
    let report = json!({ "settings": { "backup-dir": "/b" } });
    let backup = Some("[-]backup failed: no successful backup yet\n".to_owned());
    let reports = BTreeMap::from([("e1".to_owned(), MemberReport { report, backup, usage: None })]);
    assert_eq!(summaries_with(|_| (), reports), ["! backups: no successful backup yet"]);
}

#[test]
fn mostly_full_disk_is_a_problem_only_if_the_quota_may_not_fit() {
    let disk = json!({ "directory": "/d", "free_bytes": 19_000_000_000_u64, "total_bytes": 271_000_000_000_u64 });
    for (quota, mark) in [(2_000_000_000, ""), (10_000_000_000, "! "), (-1, "! ")] {
        let report = MemberReport { report: json!({ "disks": [disk] }), backup: None, usage: None };
        let reports = BTreeMap::from([("e1".to_owned(), report)]);
        let summaries = summaries_with(|members| status(&mut members[0]).db_size_quota = quota, reports);
        assert!(summaries.contains(&format!("{mark}m1: the disk of /d has 19 GB of 271 GB left")), "{summaries:?}");
    }
}

#[test]
fn a_replica_is_reported_with_its_lag() {
    let now = Clock::system().unix_time().as_secs();
    for (heard_at, source_revision, expected) in [
        (0, 0, "! this cluster is a read-only replica, and it is unknown how far behind"),
        (now + 3600, 12, "this cluster is a read-only replica, 2 revisions behind"),
        (now + 3600, 5616, "! this cluster is a read-only replica, 5606 revisions behind"),
        (now - 3600, 12, "! this cluster is a read-only replica, at least 2 revisions behind"),
    ] {
        let actual = summaries(|members| {
            let metrics = format!(
                "kelson_replica 1\netcd_debugging_mvcc_current_revision 10\n\
                 kelson_replica_heard_timestamp_seconds {heard_at}\nkelson_replica_source_revision {source_revision}"
            );
            members[1] = member(2, &metrics);
            members[2] = member(3, "kelson_replica 1");
        });
        assert!(actual.len() == 1 && actual[0].starts_with(expected), "{actual:?}");
    }
}

#[test]
fn a_freeze_is_not_called_corruption() {
    let error = format!("memberID:{} alarm:CORRUPT", kelson_store::state::freeze::alarm(7).member_id);
    assert_eq!(summaries(|members| status(&mut members[0]).errors = vec![error]), ["! alarm FROZEN by a migration"]);
}
