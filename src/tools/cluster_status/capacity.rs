//! The part of `top` that shows a cluster's reserves: quota, disk space, failure tolerance and backups.

use std::time::Duration;

use kelson_base::clock::Clock;
use kelson_base::config::go_parse::{byte_size, go_duration};
use kelson_server::diagnosis::cluster::{Cluster, MemberStatus, Sample, quota_usage};

use crate::printable::plural;
use crate::table::compact_table;
use crate::terminal;

const COLUMNS: [&str; 5] = ["member", "id", "uptime", "quota used", "disk free"];

/// Renders a table and a summary in `width` columns, or nothing if the members are unknown.
pub(crate) fn render(cluster: &Cluster, width: usize) -> String {
    if cluster.id == 0 {
        return String::new();
    }
    let rows: Vec<_> = cluster.members.iter().map(row).collect();
    let facts = [tolerance(cluster), backup_age(cluster)].into_iter().flatten();
    let summary: String = facts.map(|fact| terminal::wrap(&fact, width) + "\n").collect();
    format!("\n{}{summary}", compact_table(&COLUMNS, &rows, width))
}

pub(crate) fn describe_tolerance(failures: usize) -> String {
    format!("tolerates {}", plural(failures, "more failure"))
}

fn row(entry: &MemberStatus) -> Vec<String> {
    let sample = entry.sample.as_ref().ok();
    let usage = sample.map(quota_usage).filter(|(_, quota)| *quota > 0.0);
    let cells = [
        Some(entry.name()),
        Some(format!("{:x}", entry.member.id)),
        sample.and_then(|sample| age(sample, "process_start_time_seconds")),
        usage.map(|(used, quota)| format!("{:.0}% of {}", used / quota * 100.0, byte_size(quota as u64))),
        sample.and_then(|sample| sample.try_metric("kelson_disk_free_bytes")).map(|free| byte_size(free as u64)),
    ];
    cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned())).into()
}

/// Counts the voters that are seen to work. With an autopilot, the cluster's heading has the figure.
fn tolerance(cluster: &Cluster) -> Option<String> {
    if cluster.autopilot.is_some() {
        return None;
    }
    let voters = || cluster.members.iter().filter(|entry| !entry.member.is_learner);
    let is_working = |sample: &Sample| sample.leader().is_some() && sample.metric("kelson_disk_hung") < 1.0;
    let working = voters().filter(|entry| entry.sample.as_ref().is_ok_and(is_working)).count();
    let spare = working.checked_sub(voters().count() / 2 + 1);
    Some(spare.map_or_else(|| "no quorum of working voters responded".to_owned(), describe_tolerance))
}

/// Only a kelson leader reports backups.
fn backup_age(cluster: &Cluster) -> Option<String> {
    let leader = cluster.samples().find(|sample| sample.is_leader() && sample.is_kelson())?;
    let ago = |metric: &str| age(leader, metric).map_or_else(|| "none".to_owned(), |age| age + " ago");
    let base = ago("kelson_backup_snapshot_timestamp_seconds");
    let recovery_point = ago("kelson_backup_kept_timestamp_seconds");
    let is_failing = leader.try_metric("kelson_backup_healthy").is_some_and(|healthy| healthy < 1.0);
    let warning = if is_failing { "; backups are failing" } else { "" };
    Some(format!("last base backup: {base}; latest recovery point: {recovery_point}{warning}"))
}

/// Formats the time since the Unix time in `metric`, by the member's clock.
fn age(sample: &Sample, metric: &str) -> Option<String> {
    let time = sample.try_metric(metric).filter(|time| *time > 0.0)?;
    let now = Clock::system().unix_time().as_secs().saturating_add_signed(sample.clock_offset_seconds.unwrap_or(0));
    Some(go_duration(Duration::from_secs(now.saturating_sub(time as u64))))
}
