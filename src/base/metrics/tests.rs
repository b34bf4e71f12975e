//! Tests of the Prometheus exposition against that of etcd 3.7.3. Also generates the metrics
//! reference page.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::*;

/// Series that the etcd mixin and kube-prometheus query on a single member.
const REQUIRED_SERIES: [&str; 23] = [
    "etcd_server_has_leader 0",
    "etcd_server_is_leader 0",
    "etcd_server_leader_changes_seen_total 0",
    "etcd_server_proposals_failed_total 0",
    "etcd_server_proposals_pending 0",
    "etcd_server_proposals_committed_total 0",
    "etcd_server_proposals_applied_total 0",
    "etcd_disk_wal_fsync_duration_seconds_count 0",
    "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"8.192\"} 0",
    "etcd_disk_backend_commit_duration_seconds_bucket{le=\"0.001\"} 0",
    "etcd_mvcc_db_total_size_in_bytes 0",
    "etcd_mvcc_db_total_size_in_use_in_bytes 0",
    "etcd_server_quota_backend_bytes 2147483648",
    "etcd_network_client_grpc_sent_bytes_total 0",
    "etcd_network_client_grpc_received_bytes_total 0",
    "etcd_server_version{server_version=\"3.7.5\"} 1",
    "etcd_server_slow_apply_total 0",
    "etcd_server_slow_read_indexes_total 0",
    "etcd_debugging_mvcc_keys_total 0",
    "etcd_disk_defrag_inflight 0",
    "etcd_server_feature_enabled{name=\"InitialCorruptCheck\",stage=\"ALPHA\"} 0",
    "grpc_server_started_total{grpc_method=\"Watch\",grpc_service=\"etcdserverpb.Watch\",grpc_type=\"bidi_stream\"} 0",
    "grpc_server_handled_total{grpc_code=\"Unauthenticated\",grpc_method=\"Check\",\
     grpc_service=\"grpc.health.v1.Health\",grpc_type=\"unary\"} 0",
];

#[test]
fn new_member_exports_all_series_used_by_alerts() {
    let text = Metrics::new(&Config::for_test()).render();
    let lines: BTreeSet<_> = text.lines().collect();
    for line in REQUIRED_SERIES {
        assert!(lines.contains(line), "missing {line}");
    }
    assert!(!text.contains("grpc_server_handling_seconds"), "timed without --metrics=extensive");
}

#[test]
fn process_metrics_are_populated() {
    let metrics = Metrics::new(&Config::for_test());
    let text = metrics.render();
    for name in ["process_resident_memory_bytes", "process_open_fds", "os_fd_used", "os_fd_limit", "process_threads"] {
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok());
        assert!(value.is_some_and(|value| value > 0.0), "{name} is {value:?}");
    }
}

#[test]
fn calls_are_counted_by_code_and_timed() {
    let metrics = Metrics::new(&Config { metrics: MetricsLevel::Extensive, ..Config::for_test() });
    let method = metrics.grpc.method("/etcdserverpb.KV/Put").unwrap();
    method.started.inc();
    method.record_handled(tonic::Code::ResourceExhausted, Duration::from_millis(20));
    let text = metrics.render();
    let labels = "grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"";
    assert!(text.contains(&format!("grpc_server_handled_total{{grpc_code=\"ResourceExhausted\",{labels}}} 1\n")));
    assert!(text.contains(&format!("grpc_server_handling_seconds_bucket{{{labels},le=\"0.025\"}} 1\n")));
    assert!(text.contains(&format!("grpc_server_handling_seconds_bucket{{{labels},le=\"0.01\"}} 0\n")));
    assert!(metrics.grpc.method("/etcdserverpb.KV/Nope").is_none());
    assert_eq!((method.received.get(), method.sent.get()), (1, 1), "an error is a message");
    let watch = metrics.grpc.method("/etcdserverpb.Watch/Watch").unwrap();
    watch.record_rejected(tonic::Code::Unavailable);
    assert_eq!((watch.received.get(), watch.sent.get()), (0, 0));
    watch.record_handled(tonic::Code::Ok, Duration::ZERO);
    assert_eq!((watch.received.get(), watch.sent.get()), (1, 0), "etcd counts the final, empty receive");
}

#[test]
fn client_version_cardinality_is_bounded() {
    let metrics = Metrics::new(&Config::for_test());
    for version in 0..1000 {
        metrics.server.client_requests.count(&version.to_string(), false);
    }
    metrics.server.client_requests.count("7", true);
    metrics.server.client_requests.count(&"9".repeat(10_000), true);
    let text = metrics.render();
    let series = |kind: &str, version: &str| {
        let name = format!("etcd_server_client_requests_total{{client_api_version=\"{version}\",type=\"{kind}\"}}");
        text.lines().find_map(|line| line.strip_prefix(&*name)?.trim().parse::<u64>().ok())
    };
    assert_eq!((series("unary", "7"), series("stream", "7")), (Some(1), Some(1)));
    assert_eq!((series("unary", "999"), series("stream", "other")), (None, Some(1)));
    assert!(series("unary", "other") > Some(900));
}

#[test]
fn refresh_callback_affects_only_its_own_server() {
    let (one, other) = (Metrics::new(&Config::for_test()), Metrics::new(&Config::for_test()));
    one.set_refresh(|metrics| metrics.mvcc.current_revision.set(42));
    one.set_member_id(0x8e9e_05c5_2164_694d);
    let text = one.render();
    assert!(text.contains("etcd_debugging_mvcc_current_revision 42\n"));
    assert!(text.contains("etcd_server_id{server_id=\"8e9e05c52164694d\"} 1\n"));
    assert!(other.render().contains("etcd_debugging_mvcc_current_revision 0\n"));
}

/// Summarizes a scrape as one `type name{labels} buckets` line per family.
fn shape(text: &str) -> BTreeSet<String> {
    let mut families = BTreeMap::<&str, (&str, BTreeSet<&str>, Vec<String>)>::new();
    for line in text.lines() {
        if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' ')) {
            families.insert(name, (kind, BTreeSet::new(), Vec::new()));
        }
        let (series, labels) = line.split_once([' ', '{']).unwrap_or_default();
        let base = ["_bucket", "_sum", "_count"].iter().find_map(|suffix| series.strip_suffix(suffix));
        let name =
            base.filter(|base| families.get(base).is_some_and(|family| family.0 == "histogram")).unwrap_or(series);
        let Some((_, known_labels, buckets)) = families.get_mut(name) else { continue };
        let labels = line.contains('{').then_some(labels).and_then(|rest| rest.rsplit_once('}')).unwrap_or_default().0;
        for (label, value) in labels.split("\",").filter_map(|pair| pair.split_once("=\"")) {
            if label != "le" {
                known_labels.insert(label);
            } else if let Ok(bound) = value.trim_end_matches('"').parse::<f64>() {
                let bound = if bound.is_finite() { to_six_digits(bound) } else { "+Inf".into() };
                if !buckets.contains(&bound) {
                    buckets.push(bound);
                }
            }
        }
    }
    let line = |(name, (kind, labels, buckets)): (&str, (&str, BTreeSet<&str>, Vec<String>))| {
        let labels = labels.into_iter().collect::<Vec<_>>().join(",");
        [vec![format!("{kind} {name}{{{labels}}}")], buckets].concat().join(" ")
    };
    families.into_iter().map(line).collect()
}

/// Rounds a bucket bound to six significant digits, to hide floating-point noise.
fn to_six_digits(bound: f64) -> String {
    format!("{bound:.5e}").parse::<f64>().unwrap().to_string()
}

#[test]
fn types_labels_and_buckets_match_etcd() {
    let metrics = Metrics::new(&Config { metrics: MetricsLevel::Extensive, ..Config::for_test() });
    metrics.set_member_id(1);
    metrics.server.set_cluster_version("3.7.0");
    metrics.server.apply_duration_seconds.observe(Op::Put, true, Duration::ZERO);
    metrics.server.request_duration_seconds.observe(Op::Put, true, Duration::ZERO);
    metrics.peers.peer(1, 2);
    let ours = shape(&metrics.render());
    let theirs = include_str!("etcd-3.7.3.txt");
    let missing: Vec<_> = theirs.lines().filter(|line| !ours.contains(&normalize_bounds(line))).collect();
    assert_eq!(missing, Vec::<&str>::new());
}

/// Formats the bounds in a recorded line as `shape` does.
fn normalize_bounds(line: &str) -> String {
    let plain = |word: &str| word.parse::<f64>().ok().filter(|bound| bound.is_finite()).map(to_six_digits);
    line.split(' ').map(|word| plain(word).unwrap_or_else(|| word.to_owned())).collect::<Vec<_>>().join(" ")
}

#[test]
fn peer_series_start_at_zero_and_transfers_count_once() {
    let metrics = Metrics::new(&Config::for_test());
    let peer = metrics.peers.peer(0xa, 0xb);
    peer.snapshots_sent.begin().succeeded(0.3);
    drop(peer.snapshots_sent.begin());
    let _in_flight = peer.snapshots_received.begin();
    let text = metrics.render();
    for line in [
        "etcd_network_active_peers{Local=\"a\",Remote=\"b\"} 0",
        "etcd_network_disconnected_peers_total{Local=\"a\",Remote=\"b\"} 0",
        "etcd_network_peer_sent_failures_total{To=\"b\"} 0",
        "etcd_network_peer_received_failures_total{From=\"b\"} 0",
        "etcd_network_peer_round_trip_time_seconds_bucket{To=\"b\",le=\"3.2768\"} 0",
        "etcd_network_snapshot_send_success{To=\"b\"} 1",
        "etcd_network_snapshot_send_failures{To=\"b\"} 1",
        "etcd_network_snapshot_send_inflights_total{To=\"b\"} 0",
        "etcd_network_snapshot_send_total_duration_seconds_bucket{To=\"b\",le=\"0.4\"} 1",
        "etcd_network_snapshot_receive_inflights_total{From=\"b\"} 1",
        "etcd_network_snapshot_receive_failures{From=\"b\"} 0",
    ] {
        assert!(text.lines().any(|actual| actual == line), "missing {line}");
    }
}

const REFERENCE_INTRO: &str = "# Metrics\n\nThis page is generated from the output of `/metrics`. Names, labels and buckets match etcd's, \
     so its dashboards and alerts keep working.\nMetrics that etcd does not have start with `kelson_`. Those that \
     start with `kelson_prefix_` contain key names.\nSee [Monitoring](../run/monitoring.md#metrics) for the most \
     important ones.\n";

/// Section titles of the reference page, with the name prefixes that they cover. The first match
/// wins.
const REFERENCE_GROUPS: [(&str, &[&str]); 9] = [
    ("Extensions", &["kelson_"]),
    (
        "Raft, requests and the member",
        &["etcd_server_", "etcd_cluster_", "etcd_debugging_server_", "etcd_debugging_auth_"],
    ),
    ("Keys, revisions and watches", &["etcd_mvcc_", "etcd_debugging_mvcc_"]),
    ("Leases", &["etcd_debugging_lease_"]),
    ("Disk", &["etcd_disk_", "etcd_snap_", "etcd_debugging_snap_", "etcd_debugging_disk_"]),
    ("Network", &["etcd_network_"]),
    ("gRPC", &["grpc_"]),
    ("Process", &["process_", "os_", "promhttp_"]),
    ("Compatibility placeholders", &["etcd_"]),
];

#[test]
fn alarm_that_a_state_transfer_has_cleared_is_reported_as_cleared() {
    let metrics = Metrics::new(&Config::for_test());
    let [first, second] = [1, 2].map(|member_id| pb::AlarmMember { member_id, alarm: pb::AlarmType::Nospace.into() });
    metrics.server.set_alarm(&first, true);
    metrics.server.set_active_alarms(&[second]);
    assert_eq!(["1", "2"].map(|id| metrics.server.alarms.with_label_values(&[id, "NOSPACE"]).get()), [0, 1]);
}

#[test]
fn metrics_reference_is_up_to_date() {
    let metrics = Metrics::new(&Config { metrics: MetricsLevel::Extensive, ..Config::for_test() });
    // Some families are exported only once they have a series.
    metrics.set_member_id(1);
    metrics.server.set_cluster_version("3.7.0");
    metrics.server.set_alarm(&pb::AlarmMember { member_id: 1, alarm: pb::AlarmType::Nospace.into() }, true);
    metrics.server.learner_promote_failures.with_label_values(&["x"]).inc();
    metrics.server.client_requests.count("3.7", false);
    let server = &metrics.server;
    for timings in [&server.apply_duration_seconds, &server.request_duration_seconds, &server.range_duration_seconds] {
        timings.observe(Op::Put, true, Duration::ZERO);
    }
    metrics.health.check.with_label_values(&["livez", "x"]).set(1.0);
    metrics.health.checks.with_label_values(&["livez", "x", "success"]).inc();
    metrics.disk.encryption_info.with_label_values(&["x"; 2]).set(1);
    metrics.certificate_expiry.with_label_values(&["x"; 3]).set(1);
    metrics.backup.set_healthy(true);
    metrics.disk.key_file_available.with_label_values::<&str>(&[]).set(1);
    metrics.disk.kms_available.with_label_values::<&str>(&[]).set(1);
    metrics.disk.free_bytes.with_label_values::<&str>(&[]).set(1);
    metrics.disk.capacity_bytes.with_label_values::<&str>(&[]).set(1);
    metrics.peers.peer(1, 2);
    metrics.prefixes.set([("/a", [1; 5])]);
    metrics.prefixes.set_quotas(&[Default::default()]);
    metrics.set_measure(crate::clock::Clock::system(), Vec::new);
    let text = metrics.render();

    let help: BTreeMap<&str, &str> =
        text.lines().filter_map(|line| line.strip_prefix("# HELP ")?.split_once(' ')).collect();
    let mut sections = REFERENCE_GROUPS.map(|_| String::new());
    let shape = shape(&text);
    let mut families: Vec<_> =
        shape.iter().map(|line| line.split_once('}').unwrap().0.split_once(' ').unwrap()).collect();
    families.sort_by_key(|(_, series)| *series);
    for (kind, series) in families {
        let (name, labels) = series.split_once('{').unwrap();
        let labels: Vec<_> =
            labels.split(',').filter(|label| !label.is_empty()).map(|label| format!("`{label}`")).collect();
        let matches_group = |(_, begin): &(&str, &[&str])| begin.iter().any(|begin| name.starts_with(begin));
        let group = REFERENCE_GROUPS.iter().position(matches_group).unwrap_or_else(|| panic!("{name} has no group"));
        let help = crate::config::tests::escape_cell(help[name]);
        sections[group] += &format!("| `{name}` | {kind} | {} | {help} |\n", labels.join(", "));
    }
    let mut page = REFERENCE_INTRO.to_owned();
    for ((title, _), rows) in REFERENCE_GROUPS.iter().zip(sections) {
        page += &format!("\n## {title}\n\n| name | type | labels | description |\n|---|---|---|---|\n{rows}");
    }
    crate::config::tests::assert_reference_page("metrics.md", &page);
}
