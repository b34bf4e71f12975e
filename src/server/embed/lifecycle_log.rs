//! The log lines that a member writes when it starts, serves and stops. Messages and field names
//! match etcd's, because container tools, tests and operators wait for them.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use kelson_base::config::go_parse::{byte_size, go_duration};
use kelson_base::config::{AutoCompaction, ClusterState, Config, ETCD_VERSION, Url, help, minor_of};
use kelson_base::logging::field_list;
use kelson_base::proto::etcdserverpb as pb;
use kelson_store::state::Store;
use serde_json::{Value, json};

use crate::raft::Identity;

/// Logs the member's configuration, before the storage is opened.
pub(crate) fn log_starting(config: &Config, is_initialized: bool) {
    let path = |path: Option<&Path>| path.map(|path| path.display().to_string()).unwrap_or_default();
    let cluster = config.initial_cluster.iter().flat_map(|(name, urls)| urls.iter().map(move |url| (name, url)));
    let cluster: Vec<_> = cluster.map(|(name, url)| format!("{name}={url}")).collect();
    let gates = config.feature_gates.iter().filter(|(gate, on)| gate.default != *on);
    let gates: Vec<_> = gates.map(|(gate, on)| format!("{}={on}", gate.name)).collect();
    let (mode, retention) = match config.auto_compaction {
        AutoCompaction::Off => ("periodic", "0s".to_owned()),
        AutoCompaction::Periodic(period) => ("periodic", go_duration(period)),
        AutoCompaction::Revision(revisions) => ("revision", revisions.to_string()),
    };
    let state = match config.initial_cluster_state {
        ClusterState::New => "new",
        ClusterState::Existing => "existing",
    };
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let source = config.peer_source();
    if source.is_none() && config.feature_gates.is_on("SetMemberLocalAddr") {
        tracing::warn!("unable to set a member local address due to lack of suitable local addresses");
    }
    let fields = [
        ("etcd-version", json!(ETCD_VERSION)),
        ("kelson-version", json!(env!("CARGO_PKG_VERSION"))),
        ("kelson-commit", json!(help::commit().unwrap_or_default())),
        ("max-cpu-available", json!(cores)),
        ("member-initialized", json!(is_initialized)),
        ("name", json!(config.name)),
        ("data-dir", json!(path(config.data_dir.as_deref()))),
        ("wal-dir", json!(path(config.wal_dir.as_deref()))),
        ("member-dir", json!(path(config.data_dir.as_ref().map(|dir| dir.join("member")).as_deref()))),
        ("force-new-cluster", json!(config.force_new_cluster)),
        ("heartbeat-interval", json!(go_duration(Duration::from_millis(config.heartbeat_interval_ms)))),
        ("election-timeout", json!(go_duration(Duration::from_millis(config.election_timeout_ms)))),
        ("snapshot-count", json!(config.snapshot_count)),
        ("snapshot-catchup-entries", json!(config.snapshot_catchup_entries)),
        ("initial-advertise-peer-urls", urls(&config.initial_advertise_peer_urls)),
        ("listen-peer-urls", urls(&config.listen_peer_urls)),
        ("advertise-client-urls", urls(&config.advertise_client_urls)),
        ("listen-client-urls", urls(&config.listen_client_urls)),
        ("listen-metrics-urls", urls(&config.listen_metrics_urls)),
        ("local-address", json!(source.map(|address| address.to_string()).unwrap_or_default())),
        ("cors", json!(config.cors)),
        ("host-whitelist", json!(config.host_whitelist)),
        ("initial-cluster", json!(cluster.join(","))),
        ("initial-cluster-state", json!(state)),
        ("initial-cluster-token", json!(config.initial_cluster_token)),
        ("quota-backend-bytes", json!(config.quota_backend_bytes.map_or(-1, |bytes| bytes.cast_signed()))),
        ("max-request-bytes", json!(config.max_request_bytes)),
        ("max-concurrent-streams", json!(config.max_concurrent_streams)),
        ("pre-vote", json!(config.pre_vote)),
        ("feature-gates", json!(gates.join(","))),
        ("initial-corrupt-check", json!(config.feature_gates.is_on("InitialCorruptCheck"))),
        ("corrupt-check-time-interval", json!(go_duration(config.corrupt_check_time))),
        ("compact-check-time-interval", json!(go_duration(config.compact_hash_check_time))),
        ("auto-compaction-mode", json!(mode)),
        ("auto-compaction-retention", json!(retention)),
        ("discovery-srv", json!(config.discovery.srv)),
        ("discovery-token", json!(config.discovery.token)),
        ("discovery-endpoints", json!(config.discovery.endpoints.join(","))),
        ("max-learners", json!(config.max_learners)),
        ("v2-deprecation", json!("write-only")),
    ];
    tracing::info!(fields = field_list(&fields), "starting an etcd server");
}

/// Logs that `--bootstrap-defrag-threshold-megabytes` found nothing to do. That is always the case,
/// because compaction already frees space.
pub(crate) fn log_defrag_skipped(config: &Config, store: &Store) {
    let threshold = config.bootstrap_defrag_threshold_megabytes << 20;
    if threshold == 0 {
        return;
    }
    let size = store.fill().used_bytes;
    let fields = [
        ("current-db-size-bytes", json!(size)),
        ("current-db-size", json!(byte_size(size))),
        ("current-db-size-in-use-bytes", json!(size)),
        ("current-db-size-in-use", json!(byte_size(size))),
        ("bootstrap-defrag-threshold-bytes", json!(threshold)),
        ("bootstrap-defrag-threshold", json!(byte_size(threshold))),
    ];
    tracing::info!(fields = field_list(&fields), "Skipping defragmentation");
}

/// Logs that the member has published its name and client URLs.
pub(crate) fn log_published(config: &Config, identity: &Identity) {
    let fields = [
        ("local-member-id", hex(identity.member_id)),
        ("name", json!(config.name)),
        ("client-urls", urls(&config.advertise_client_urls)),
        ("cluster-id", hex(identity.cluster_id)),
    ];
    tracing::info!(fields = field_list(&fields), "published local member to cluster through raft");
}

/// Logs the cluster version. The "initial" lines appear only when the cluster is new.
pub(crate) fn log_cluster_version(identity: &Identity, is_new: bool, store: &Store) {
    let version = store.cluster_version();
    let version = minor_of(&version);
    if let Some(target) = store.downgrade() {
        tracing::info!(
            "target-cluster-version" = target,
            "current-server-version" = ETCD_VERSION,
            "cluster is downgrading to target version"
        );
    }
    if !is_new {
        tracing::info!("cluster-version" = version, "set cluster version from store");
        return;
    }
    let fields = [
        ("cluster-id", hex(identity.cluster_id)),
        ("local-member-id", hex(identity.member_id)),
        ("cluster-version", json!(version)),
    ];
    tracing::info!(fields = field_list(&fields), "set initial cluster version");
    // Older etcd releases use this wording, and some tools still wait for it.
    tracing::info!("cluster-version" = version, "set the initial cluster version");
}

/// Warns if `--initial-advertise-peer-urls`, which applies only to the first start, differs from
/// the stored peer URLs.
pub(crate) fn warn_if_peer_urls_ignored(config: &Config, identity: &Identity, members: &[pb::Member]) {
    let Some(member) = members.iter().find(|member| member.id == identity.member_id) else { return };
    let stored: BTreeSet<String> = member.peer_ur_ls.iter().cloned().collect();
    let matches_stored = |urls: &Vec<Url>| urls.iter().map(ToString::to_string).collect::<BTreeSet<_>>() == stored;
    // The member may have been added under other URLs than it advertises.
    let matches_initial_cluster = config.initial_cluster.get(&config.name).is_some_and(matches_stored);
    let is_flag_set = config.settings.contains_key("initial-advertise-peer-urls");
    if is_flag_set && !matches_initial_cluster && !matches_stored(&config.initial_advertise_peer_urls) {
        tracing::warn!(
            "--initial-advertise-peer-urls has no effect: the stored peer URLs are {}; change them with etcdctl \
             member update",
            member.peer_ur_ls.join(",")
        );
    }
}

/// Warns if the flags list peers that a single member does not have. Each of them may be serving a
/// cluster of its own.
pub(crate) fn warn_if_only_member(config: &Config, members: &[pb::Member]) {
    if members.len() == 1 && config.initial_cluster.len() > 1 {
        tracing::warn!(
            "this is the only member of its cluster, although --initial-cluster lists others. If they were restored \
             without --initial-cluster, each is a separate cluster: stop them all and restore them with that flag"
        );
    }
}

/// The protocols that a client listener serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TrafficKind {
    /// `grpc`, `http` or `grpc+http`.
    pub kind: &'static str,
    /// True if the listener uses TLS.
    pub is_secure: bool,
}

/// Logs that the member is serving clients.
pub(crate) fn log_serving(listeners: &[(TrafficKind, String)]) {
    tracing::info!("ready to serve client requests");
    tracing::info!(service = "", status = "SERVING", "grpc service status changed");
    for (TrafficKind { kind, is_secure }, address) in listeners {
        if *is_secure {
            tracing::info!(traffic = kind, address, "serving client traffic securely");
        } else {
            tracing::info!(traffic = kind, address, "serving client traffic insecurely; this is strongly discouraged!");
        }
    }
}

/// Logs the start of shutdown, or its end if `is_done` is set.
pub(crate) fn log_closing(config: &Config, is_done: bool) {
    let fields = [
        ("name", json!(config.name)),
        ("data-dir", json!(config.data_dir.as_ref().map(|dir| dir.display().to_string()).unwrap_or_default())),
        ("advertise-peer-urls", urls(&config.initial_advertise_peer_urls)),
        ("advertise-client-urls", urls(&config.advertise_client_urls)),
    ];
    let fields = field_list(&fields);
    if is_done {
        tracing::info!(fields, "closed etcd server");
    } else {
        tracing::info!(fields, "closing etcd server");
    }
}

fn urls(urls: &[Url]) -> Value {
    urls.iter().map(ToString::to_string).collect()
}

fn hex(id: u64) -> Value {
    json!(format!("{id:x}"))
}
