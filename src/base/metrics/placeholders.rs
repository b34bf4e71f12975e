//! etcd metrics that do not apply to kelson. They are exported at zero for tools that expect all of
//! etcd's names, and their help text gives the reason. Go runtime metrics are omitted, because they
//! are meaningless outside Go.

use super::{Buckets, Registrar};

const NO_BBOLT: &str = "Always 0: kelson does not use bbolt and has no such commit phase.";
const UNTIMED: &str = "Always 0: watch responses are not timed, to avoid the overhead.";
const NO_V2: &str = "Always 0: kelson has no v2 store.";
const NO_PROXY: &str = "Always 0: this process is not a gRPC proxy.";

const HISTOGRAMS: [(&str, &str); 7] = [
    ("etcd_debugging_disk_backend_commit_rebalance_duration_seconds", NO_BBOLT),
    ("etcd_debugging_disk_backend_commit_spill_duration_seconds", NO_BBOLT),
    ("etcd_debugging_disk_backend_commit_write_duration_seconds", NO_BBOLT),
    ("etcd_debugging_server_watch_send_loop_control_stream_duration_seconds", UNTIMED),
    ("etcd_debugging_server_watch_send_loop_progress_duration_seconds", UNTIMED),
    ("etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds", UNTIMED),
    ("etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds", UNTIMED),
];

const COUNTERS: [(&str, &str); 3] = [
    ("etcd_debugging_store_expires_total", NO_V2),
    ("etcd_debugging_store_watch_requests_total", NO_V2),
    ("etcd_grpc_proxy_events_coalescing_total", NO_PROXY),
];

const GAUGES: [(&str, &str); 5] = [
    ("etcd_debugging_store_watchers", NO_V2),
    ("etcd_grpc_proxy_cache_hits_total", NO_PROXY),
    ("etcd_grpc_proxy_cache_keys_total", NO_PROXY),
    ("etcd_grpc_proxy_cache_misses_total", NO_PROXY),
    ("etcd_grpc_proxy_watchers_coalescing_total", NO_PROXY),
];

/// Registers the placeholder metrics.
pub(super) fn register(registrar: &Registrar) {
    for (name, help) in HISTOGRAMS {
        registrar.histogram(name, help, Buckets::LATENCY);
    }
    for (name, help) in COUNTERS {
        registrar.counter(name, help);
    }
    for (name, help) in GAUGES {
        registrar.gauge(name, help);
    }
    let go = registrar.gauge_vec(
        "etcd_server_go_version",
        "Always reports the version none: kelson is not written in Go.",
        &["server_go_version"],
    );
    go.with_label_values(&["none"]).set(1);
}
