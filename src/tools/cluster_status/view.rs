//! Renders the status of clusters as tables, for `top` and `explain`.

use kelson_base::config::go_parse::byte_size;
use kelson_server::diagnosis::autopilot::Report;
use kelson_server::diagnosis::cluster::{Cluster, MemberStatus, NO_LEADER_ADVICE, Sample, previous_sample};

use super::capacity;
use crate::printable::{MESSAGE_CHARS_MAX, NAME_CHARS_MAX, format_millis, printable};
use crate::table::{compact_table, table};
use crate::terminal;

const COLUMNS: [&str; 12] = [
    "member",
    "role",
    "version",
    "db size",
    "lag",
    "puts/s",
    "reads/s",
    "watchers",
    "fsync p99",
    "apply p99",
    "cpu",
    "memory",
];
/// Indexes into [`COLUMNS`] of the two tables, state and load, shown on a narrow terminal.
const NARROW_TABLES: [&[usize]; 2] = [&[0, 1, 2, 3, 4, 7], &[0, 5, 6, 8, 9, 10, 11]];
/// The width of a typical member table with borders. Narrower terminals get compact tables.
const BORDERED_WIDTH_MIN: usize = 120;

/// Renders a cluster in `width` columns for `top`. Rates are computed against the `previous` poll.
pub(crate) fn render_section(cluster: &Cluster, previous: &[Cluster], width: usize) -> String {
    let pending = cluster.autopilot.as_ref().map(|report| render_pending(report, width)).unwrap_or_default();
    format!("{}{}{pending}", render_cluster(cluster, previous, width), capacity::render(cluster, width))
}

/// Renders a cluster's summary line and member table in `width` columns.
pub(crate) fn render_cluster(cluster: &Cluster, previous: &[Cluster], width: usize) -> String {
    let name = |id: u64| {
        let observed = cluster.members.iter().find(|observed| observed.member.id == id);
        observed.map_or_else(|| format!("{id:x}"), MemberStatus::name)
    };
    let leader = cluster.leader().map_or("none".to_owned(), name);
    let revisions = cluster.samples().map(|sample| sample.status.header.unwrap_or_default().revision);
    let revision = revisions.max().unwrap_or(0);
    let index = cluster.max_raft_index();
    let mut rows = Vec::new();
    let mut errors = String::new();
    for observed in &cluster.members {
        match &observed.sample {
            Ok(sample) => {
                let role = cluster.managed_role(sample.member_id()).unwrap_or(sample.role()).to_owned();
                let figures = member_row(sample, previous_sample(previous, sample), index);
                rows.push([vec![observed.name(), role], figures].concat());
            }
            Err(reason) => {
                let state = match observed.is_running() {
                    true => "running",
                    false if observed.is_waiting() => "waiting",
                    false => "absent",
                };
                rows.push([vec![observed.name(), state.to_owned()], vec!["-".to_owned(); COLUMNS.len() - 2]].concat());
                let error = format!("{}: {}", observed.name(), printable(reason, MESSAGE_CHARS_MAX));
                errors += &(terminal::wrap(&error, width) + "\n");
            }
        }
    }
    let alarms = cluster.alarms();
    let alarms = if alarms.is_empty() { "none".to_owned() } else { printable(&alarms.join(", "), MESSAGE_CHARS_MAX) };
    let title = match cluster.id {
        0 if cluster.samples().next().is_some() => "cluster membership is unknown".to_owned(),
        0 => match cluster.members.iter().find_map(MemberStatus::authentication_advice) {
            Some(advice) => format!("authentication required. {advice}"),
            None if cluster.members.iter().any(MemberStatus::cannot_check_login) => {
                format!("no leader. {NO_LEADER_ADVICE}")
            }
            None if cluster.members.iter().any(MemberStatus::is_waiting) => "no member is serving".to_owned(),
            None => "no member responds".to_owned(),
        },
        id => format!("cluster {id:x}: leader {leader}, revision {revision}, alarms {alarms}"),
    };
    let members = bordered_table(&COLUMNS, &rows, width).unwrap_or_else(|| narrow_member_tables(&rows, width));
    let redundancy = cluster.autopilot.as_ref().map(|report| terminal::wrap(&redundancy(report), width) + "\n");
    format!("{}\n{}{members}{errors}", terminal::wrap(&title, width), redundancy.unwrap_or_default())
}

/// Describes the failure tolerance, the spares and the leader priorities in one line.
fn redundancy(report: &Report) -> String {
    let tolerance = match report.failure_tolerance {
        _ if !report.has_quorum => "no quorum".to_owned(),
        count => capacity::describe_tolerance(count),
    };
    let (mut spares, mut priorities) = (Vec::new(), Vec::new());
    for member in &report.members {
        let name = printable(if member.name.is_empty() { &member.id } else { &member.name }, NAME_CHARS_MAX);
        priorities.extend(member.leader_priority.map(|priority| format!("{name}={priority}")));
        if member.role == "spare" {
            spares.push(if member.reachable { name } else { format!("{name} (unreachable)") });
        }
    }
    let [spares, priorities] = [spares, priorities].map(|mut names| {
        names.sort();
        if names.is_empty() { "none".to_owned() } else { names.join(", ") }
    });
    format!("{tolerance}; spares: {spares}; leader priorities: {priorities}")
}

/// Renders the repairs and features that are waiting, one per line.
fn render_pending(report: &Report, width: usize) -> String {
    let sentences = report.waiting_for.iter().chain(&report.awaiting_upgrade);
    sentences.map(|text| terminal::wrap(&printable(text, MESSAGE_CHARS_MAX), width) + "\n").collect()
}

/// Renders a table with borders, or returns `None` if the terminal is too narrow.
fn bordered_table(titles: &[&str], rows: &[Vec<String>], width: usize) -> Option<String> {
    let text = table(titles, rows);
    let fits = width >= BORDERED_WIDTH_MIN && text.lines().all(|line| line.chars().count() <= width);
    fits.then_some(text)
}

fn narrow_member_tables(rows: &[Vec<String>], width: usize) -> String {
    let tables = NARROW_TABLES.map(|columns| {
        let titles: Vec<_> = columns.iter().map(|&column| COLUMNS[column]).collect();
        let rows: Vec<Vec<_>> =
            rows.iter().map(|row| columns.iter().map(|&column| row[column].clone()).collect()).collect();
        compact_table(&titles, &rows, width)
    });
    tables.join("\n")
}

fn member_row(sample: &Sample, previous: Option<&Sample>, index: u64) -> Vec<String> {
    let rate = |name: &str| previous.and_then(|previous| sample.rate_since(previous, name));
    let count = |rate: Option<f64>| rate.map_or("-".to_owned(), |rate| format!("{rate:.0}"));
    let p99 = |name: &str| sample.p99_since(previous, name).map_or("-".to_owned(), format_millis);
    vec![
        sample.version(),
        byte_size(sample.status.db_size.max(0).unsigned_abs()),
        index.saturating_sub(sample.status.raft_applied_index).to_string(),
        count(rate("etcd_mvcc_put_total")),
        count(rate("etcd_mvcc_range_total")),
        count(sample.try_metric("etcd_debugging_mvcc_watcher_total")),
        p99("etcd_disk_wal_fsync_duration_seconds"),
        p99("etcd_server_apply_duration_seconds"),
        rate("process_cpu_seconds_total").map_or("-".to_owned(), |cores| format!("{:.0}%", cores * 100.0)),
        sample.try_metric("process_resident_memory_bytes").map_or("-".to_owned(), |bytes| byte_size(bytes as u64)),
    ]
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kelson_base::proto::etcdserverpb::{Member, StatusResponse};
    use kelson_server::diagnosis::scrape::Scrape;

    use super::*;

    fn render_frame(current: &[Cluster], previous: &[Cluster], width: usize) -> String {
        render_section(&current[0], previous, width)
    }

    /// Builds a single-member cluster with the given `/metrics` response.
    fn cluster(at: Duration, metrics: Result<&str, &str>) -> [Cluster; 1] {
        let metrics = metrics.map(Scrape::parse).map_err(str::to_owned);
        let sample =
            Ok(Sample { status: StatusResponse::default(), taken_at: at, metrics, clock_offset_seconds: None });
        let observed = MemberStatus { member: Member::default(), endpoint: "here".to_owned(), sample };
        [Cluster { id: 9, members: vec![observed], autopilot: None }]
    }

    #[test]
    fn text_from_clients_and_servers_is_escaped_and_capped() {
        let text = format!("\x1b[2J\u{9b}\u{202e}{}", "x".repeat(5000));
        let mut clusters = cluster(Duration::ZERO, Ok(""));
        let status = &mut clusters[0].members[0].sample.as_mut().unwrap().status;
        (status.version, status.errors) = (text.clone(), vec![format!("memberID:1 alarm:{text}")]);
        let member = Member { id: 7, name: text.clone(), ..Default::default() };
        clusters[0].members.push(MemberStatus { member, endpoint: String::new(), sample: Err(text) });
        let output = render_frame(&clusters, &[], usize::MAX);
        assert_eq!(output.matches(r"\x1b[2J\u{9b}\u{202e}x").count(), 6, "{output}");
        assert!(!output.contains('\x1b') && output.lines().all(|line| line.chars().count() < 700), "{output}");
    }

    #[test]
    fn narrow_terminal_shows_every_column_and_shortens_names() {
        let metrics: [&str; 5] = [
            "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.064\"} 0",
            "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.128\"} 1000",
            "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"+Inf\"} 1000",
            "process_cpu_seconds_total 3",
            "process_resident_memory_bytes 250000000\n",
        ];
        let previous = cluster(Duration::ZERO, Ok("process_cpu_seconds_total 0\n"));
        let mut current = cluster(Duration::from_secs(2), Ok(&metrics.join("\n")));
        let member = &mut current[0].members[0];
        member.member.name = "production-eu-central-1-control-plane-node-17".to_owned();
        member.sample.as_mut().unwrap().status.errors = vec!["memberID:0 alarm:NOSPACE".to_owned()];
        for width in [80, 100, 130, 200] {
            let text = render_frame(&current, &previous, width);
            assert!(text.lines().all(|line| line.chars().count() <= width), "{text}");
            assert!(COLUMNS.iter().all(|title| text.contains(&title.to_uppercase())), "{text}");
            let has_line = |parts: &[&str]| text.lines().any(|line| parts.iter().all(|part| line.contains(*part)));
            assert!(has_line(&["node-17", "127.4 ms", "150%", "250 MB"]), "{text}");
            assert_eq!(text.contains("│ FSYNC"), width == 200, "{text}");
        }
    }

    #[test]
    fn shows_spares_priorities_tolerance_and_pending_repairs() {
        let mut clusters = cluster(Duration::ZERO, Ok(""));
        assert!(!render_frame(&clusters, &[], usize::MAX).contains("spare"));
        let report = serde_json::json!({
            "has_quorum": true,
            "members": [{ "id": "0", "name": "d\x1b", "role": "spare" }, { "name": "a", "leader_priority": 0 }],
            "waiting_for": ["start b\x1b"],
            "awaiting_upgrade": ["upgrade c"],
        });
        clusters[0].autopilot = serde_json::from_value(report).unwrap();
        let text = render_frame(&clusters, &[], usize::MAX);
        let summary = r"tolerates 0 more failures; spares: d\x1b (unreachable); leader priorities: a=0";
        assert_eq!(text.lines().nth(1), Some(summary));
        assert!(text.contains(" spare │") && text.ends_with("start b\\x1b\nupgrade c\n"), "{text}");
    }

    #[test]
    fn unreachable_leader_is_named_from_follower_status() {
        let mut clusters = cluster(Duration::ZERO, Ok(""));
        clusters[0].members[0].sample.as_mut().unwrap().status.leader = 7;
        let member = Member { id: 7, name: "a".to_owned(), ..Default::default() };
        clusters[0].members.push(MemberStatus { member, endpoint: String::new(), sample: Err("no".to_owned()) });
        let title = |clusters: &[Cluster]| render_frame(clusters, &[], usize::MAX).lines().next().unwrap().to_owned();
        assert_eq!(title(&clusters), "cluster 9: leader a, revision 0, alarms none");
        clusters[0].id = 0;
        assert!(
            !title(&clusters).contains("no member responds"),
            "one member responds, but does not know the membership"
        );
    }

    /// A failed scrape must not count as zero, or a counter's lifetime total would appear as the
    /// rate.
    #[test]
    fn rates_require_metric_in_both_polls() {
        let (metrics_text, other) = ("etcd_mvcc_put_total 7000000\n", "etcd_mvcc_put_total 6999000\n");
        let current = || cluster(Duration::from_secs(2), Ok(metrics_text));
        let rows = |current: &[Cluster], previous| {
            let text = render_frame(current, &cluster(Duration::ZERO, previous), usize::MAX);
            let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
            text.lines().filter(|line| line.starts_with("│ ")).map(words).collect::<Vec<_>>()
        };
        let after_timeout = rows(&current(), Err("it took too long"));
        assert!(after_timeout[1].contains("│ 0 B │ 0 │ - │ - │"), "{after_timeout:?}");
        let both = rows(&current(), Ok(other));
        assert!(both[1].contains("│ 0 B │ 0 │ 500 │ - │"), "{both:?}");
        let unavailable = rows(&cluster(Duration::from_secs(2), Err("404")), Ok(metrics_text));
        assert!(
            unavailable[1].ends_with("│ 0 B │ 0 │ - │ - │ - │ - │ - │ - │ - │"),
            "unknown load must not be shown as zero: {unavailable:?}"
        );
    }
}
