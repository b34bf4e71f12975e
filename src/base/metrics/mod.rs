//! Prometheus metrics, with the names, labels and buckets of etcd 3.7, so that existing dashboards
//! and alerts keep working.
//!
//! Each server owns a [`Metrics`]. There is no global registry, so several servers can share a
//! process. Counters are updated where the work happens; gauges that reflect other state are
//! refreshed by callbacks on each scrape.
//!
//! Go runtime metrics are omitted. Other etcd metrics that do not apply are exported as zero (see
//! `placeholders`).

mod autopilot;
mod exposition;
mod grpc;
mod history;
mod memory;
pub mod peers;
mod placeholders;
mod prefixes;
mod process;
mod requests;

use std::sync::OnceLock;

use parking_lot::Mutex;
use prometheus::{
    GaugeVec, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry,
    TextEncoder,
};

use crate::config::{Config, ETCD_VERSION, MetricsLevel, help, minor_of};
use crate::proto::etcdserverpb as pb;
use memory::Memory;
use process::Process;

pub use autopilot::{Autopilot, AutopilotAction};
pub use grpc::{Grpc, GrpcMethod, code_name};
pub use history::{BucketCounts, History, INTERVAL as SAMPLE_INTERVAL};
pub use memory::{MemoryPart, set_allocated};
pub use peers::Peers;
pub use prefixes::Prefixes;
pub use requests::Op;
pub(crate) use requests::{ClientRequests, OpLatencies};

/// All metrics of one server.
pub struct Metrics {
    registry: Registry,
    /// Raft, requests and the member itself.
    pub server: Server,
    /// Keys, revisions and watches.
    pub mvcc: Mvcc,
    /// Keys, bytes, writes and watchers by key prefix.
    pub prefixes: Prefixes,
    /// The WAL, data files, the index and snapshots.
    pub disk: Disk,
    /// Backups.
    pub backup: Backup,
    /// Automatic repairs and leader placement.
    pub autopilot: Autopilot,
    /// Leases.
    pub lease: Lease,
    /// Bytes to and from clients.
    pub network: Network,
    /// Traffic to and from other members.
    pub peers: Peers,
    /// Health checks.
    pub health: Health,
    /// Requests for `/metrics`.
    pub scrapes: Scrapes,
    /// Calls by method and code.
    pub grpc: Grpc,
    /// By `source`, `common_name` and `serial`.
    pub certificate_expiry: IntGaugeVec,
    /// The last hour of samples, if `--enable-ui` is set.
    pub history: Option<History>,
    process: Process,
    memory: Memory,
    refresh: OnceLock<RefreshFn>,
    refresh_prefixes: OnceLock<RefreshFn>,
    refresh_certificates: OnceLock<RefreshFn>,
    // Serializes refreshes. Some counters are advanced by a computed delta, which concurrent
    // scrapes would add twice.
    render_lock: Mutex<()>,
    renderer: exposition::Renderer,
}

/// Approximate size of the text exposition.
const EXPOSITION_BYTES: usize = 256 << 10;

type RefreshFn = Box<dyn Fn(&Metrics) + Send + Sync>;

/// Raft, requests and the member itself.
#[expect(missing_docs, reason = "each field is described by its help text")]
pub struct Server {
    pub has_leader: IntGauge,
    pub is_leader: IntGauge,
    pub is_learner: IntGauge,
    pub is_replica: IntGauge,
    pub replica_source_revision: IntGauge,
    pub replica_heard_time: IntGauge,
    pub leader_changes_seen: IntCounter,
    pub leader_timeouts: IntCounter,
    /// Elections that this member started ahead of the election timeout.
    pub fast_elections: IntCounter,
    pub heartbeat_send_failures: IntCounter,
    pub learner_promote_successes: IntCounter,
    /// By `Reason`, which is etcd's error message.
    pub learner_promote_failures: IntCounterVec,
    pub proposals_committed: IntGauge,
    pub proposals_applied: IntGauge,
    pub proposals_pending: IntGauge,
    pub proposals_failed: IntCounter,
    pub read_indexes_failed: IntCounter,
    pub slow_read_indexes: IntCounter,
    pub slow_apply: IntCounter,
    pub snapshot_apply_in_progress: IntGauge,
    pub quota_backend_bytes: IntGauge,
    pub auth_revision: IntGauge,
    /// By `server_id` and `alarm_type`; see [`Server::set_alarm`].
    pub alarms: IntGaugeVec,
    /// The alarms whose series are 1.
    raised_alarms: Mutex<Vec<pb::AlarmMember>>,
    cluster_version: IntGaugeVec,
    /// The version whose `cluster_version` series is 1.
    current_cluster_version: Mutex<String>,
    /// By `op`, `success` and `version` (`v3`).
    pub apply_duration_seconds: OpLatencies,
    /// By `success` and `type`.
    pub request_duration_seconds: OpLatencies,
    /// By `success`.
    pub range_duration_seconds: OpLatencies,
    /// By `client_api_version` and `type` (`unary` or `stream`).
    pub client_requests: ClientRequests,
    id: IntGaugeVec,
}

/// Keys, revisions and watches.
#[expect(missing_docs, reason = "each field is described by its help text")]
pub struct Mvcc {
    pub put: IntCounter,
    pub delete: IntCounter,
    pub range: IntCounter,
    pub txn: IntCounter,
    pub keys: IntGauge,
    pub current_revision: IntGauge,
    pub compact_revision: IntGauge,
    pub total_put_bytes: IntGauge,
    pub db_total_bytes: IntGauge,
    pub db_in_use_bytes: IntGauge,
    pub db_logical_bytes: IntGauge,
    pub db_compaction_keys: IntCounter,
    pub db_compaction_last: IntGauge,
    pub db_compaction_pause_milliseconds: Histogram,
    pub db_compaction_total_milliseconds: Histogram,
    pub index_compaction_pause_milliseconds: Histogram,
    pub hash_seconds: Histogram,
    pub hash_rev_seconds: Histogram,
    pub events: IntCounter,
    pub pending_events: IntGauge,
    pub watchers: IntGauge,
    pub watch_streams: IntGauge,
    pub slow_watchers: IntGauge,
}

/// The WAL, data files, the index and snapshots.
#[expect(missing_docs, reason = "each field is described by its help text")]
pub struct Disk {
    pub wal_fsync_seconds: Histogram,
    pub wal_write_bytes: IntGauge,
    /// Times manifest commits, which correspond to bbolt commits.
    pub backend_commit_seconds: Histogram,
    pub backend_snapshot_seconds: Histogram,
    pub backend_defrag_seconds: Histogram,
    pub defrag_inflight: IntGauge,
    pub snap_save_seconds: Histogram,
    pub snapshot_failures: IntCounter,
    pub scrubbed_bytes: IntCounter,
    pub corruptions: IntCounter,
    pub checkpoint_failures: IntGauge,
    pub hung: IntGauge,
    pub free_bytes: IntGaugeVec,
    pub capacity_bytes: IntGaugeVec,
    pub encryption_info: IntGaugeVec,
    pub key_file_available: IntGaugeVec,
    pub kms_available: IntGaugeVec,
    pub leftover_files: IntGauge,
    pub outdated_bytes: IntGauge,
    pub wal_bytes: IntGauge,
    pub snapshot_bytes: IntGauge,
    pub state_bytes: IntGauge,
    pub checkpoint_bytes: IntGauge,
}

/// Backups.
#[expect(missing_docs, reason = "each field is described by its help text")]
pub struct Backup {
    /// Has no labels. A vector, so that the series can be absent.
    healthy: IntGaugeVec,
    pub expiry_failing: IntGauge,
    pub snapshot_time: IntGauge,
    pub backed_up_time: IntGauge,
    pub backed_up_revision: IntGauge,
    pub failures: IntCounter,
    pub gaps: IntCounter,
}

/// Leases.
#[expect(missing_docs, reason = "each field is described by its help text")]
pub struct Lease {
    pub count: IntGauge,
    pub granted: IntCounter,
    pub renewed: IntCounter,
    pub revoked: IntCounter,
    pub expired: IntCounter,
    pub ttl_seconds: Histogram,
}

/// Bytes to and from clients.
#[expect(missing_docs, reason = "each field is described by its help text")]
pub struct Network {
    pub client_received_bytes: IntCounter,
    pub client_sent_bytes: IntCounter,
}

/// Health checks.
#[expect(missing_docs, reason = "each field is described by its help text")]
pub struct Health {
    pub success: IntCounter,
    pub failures: IntCounter,
    /// By `name` and `type` (`livez` or `readyz`); 1 means healthy.
    pub check: GaugeVec,
    /// By `name`, `status` (`success` or `error`) and `type`.
    pub checks: IntCounterVec,
}

/// Requests for `/metrics`, as Go's `promhttp` counts them.
#[expect(missing_docs, reason = "each field is described by its help text")]
pub struct Scrapes {
    pub in_flight: IntGauge,
    pub successes: IntCounter,
}

impl Metrics {
    /// Creates and registers all metrics of a member.
    pub fn new(config: &Config) -> Self {
        let registrar = Registrar(Registry::new());
        register_constants(&registrar);
        let metrics = Self {
            server: Server::new(&registrar),
            mvcc: Mvcc::new(&registrar),
            prefixes: Prefixes::new(&registrar),
            disk: Disk::new(&registrar),
            backup: Backup::new(&registrar),
            autopilot: Autopilot::new(&registrar),
            lease: Lease::new(&registrar),
            network: Network::new(&registrar),
            peers: Peers::new(&registrar),
            health: Health::new(&registrar),
            scrapes: Scrapes::new(&registrar),
            grpc: Grpc::new(&registrar, config.metrics == MetricsLevel::Extensive),
            certificate_expiry: registrar.gauge_vec(
                "kelson_certificate_expiry_timestamp_seconds",
                "Unix time at which a certificate or CA in use expires. The source is its flag or variable.",
                &["source", "common_name", "serial"],
            ),
            process: Process::new(&registrar),
            memory: Memory::new(&registrar),
            history: config.enable_ui.then(History::default),
            refresh: OnceLock::new(),
            refresh_prefixes: OnceLock::new(),
            refresh_certificates: OnceLock::new(),
            render_lock: Mutex::default(),
            renderer: exposition::Renderer::default(),
            registry: registrar.0.clone(),
        };
        let quota = config.quota_backend_bytes.map_or(-1, |bytes| i64::try_from(bytes).unwrap_or(i64::MAX));
        metrics.server.quota_backend_bytes.set(quota);
        metrics.register_info(&registrar, config);
        placeholders::register(&registrar);
        metrics
    }

    /// Sets the callback that refreshes gauges before each scrape or sample. Only the first call
    /// has an effect.
    pub fn set_refresh(&self, refresh: impl Fn(&Self) + Send + Sync + 'static) {
        self.refresh.get_or_init(|| Box::new(refresh));
    }

    /// Like [`Metrics::set_refresh`], for the per-prefix metrics, which take milliseconds to
    /// compute.
    pub fn set_refresh_prefixes(&self, refresh: impl Fn(&Self) + Send + Sync + 'static) {
        self.refresh_prefixes.get_or_init(|| Box::new(refresh));
    }

    /// Like [`Metrics::set_refresh`], for the expiry of certificates.
    pub fn set_refresh_certificates(&self, refresh: impl Fn(&Self) + Send + Sync + 'static) {
        self.refresh_certificates.get_or_init(|| Box::new(refresh));
    }

    /// Publishes the member ID once it is known.
    pub fn set_member_id(&self, id: u64) {
        self.server.id.reset();
        self.server.id.with_label_values(&[&format!("{id:x}")]).set(1);
        self.peers.register_local(id);
    }

    /// Renders all metrics in the Prometheus text format.
    pub fn render(&self) -> String {
        self.render_with(true)
    }

    fn render_with(&self, has_key_names: bool) -> String {
        let _guard = self.render_lock.lock();
        self.refresh();
        if let Some(refresh) = self.refresh_prefixes.get().filter(|_| has_key_names) {
            refresh(self);
        }
        if let Some(refresh) = self.refresh_certificates.get() {
            refresh(self);
        }
        self.memory.refresh();
        self.encode(has_key_names).expect("gathered metrics are valid, and writing to a String cannot fail")
    }

    /// Runs the cheap refreshes. The caller must hold `render_lock`.
    fn refresh(&self) {
        if let Some(refresh) = self.refresh.get() {
            refresh(self);
        }
        self.process.refresh();
    }

    /// Encodes all families, sorted by name as in the Go client.
    fn encode(&self, has_key_names: bool) -> Result<String, Box<dyn std::error::Error>> {
        let mut families = self.registry.gather();
        families.retain(|family| has_key_names || !family.name().starts_with(Prefixes::FAMILY));
        let (before, after) = families.split_at(families.partition_point(|family| family.name() < "grpc_server"));
        let mut out = String::with_capacity(EXPOSITION_BYTES);
        TextEncoder::new().encode_utf8(before, &mut out)?;
        self.grpc.write(&mut out)?;
        TextEncoder::new().encode_utf8(after, &mut out)?;
        Ok(out)
    }

    /// Registers the constant metrics: versions and feature gates.
    fn register_info(&self, registrar: &Registrar, config: &Config) {
        let version = registrar.gauge_vec(
            "etcd_server_version",
            "The etcd version that this member is compatible with.",
            &["server_version"],
        );
        version.with_label_values(&[ETCD_VERSION]).set(1);
        let build_info = registrar.gauge_vec(
            "kelson_build_info",
            "The kelson version and commit of this member.",
            &["version", "commit"],
        );
        build_info.with_label_values(&[env!("CARGO_PKG_VERSION"), help::commit().unwrap_or_default()]).set(1);
        let gates = registrar.gauge_vec(
            "etcd_server_feature_enabled",
            "1 if the feature gate is enabled, otherwise 0.",
            &["name", "stage"],
        );
        for (gate, on) in config.feature_gates.iter() {
            gates.with_label_values(&[gate.name, gate.stage.name()]).set(i64::from(on));
        }
    }
}

impl Server {
    fn new(registrar: &Registrar) -> Self {
        Self {
            has_leader: registrar.gauge("etcd_server_has_leader", "1 if this member knows a leader, otherwise 0."),
            is_leader: registrar.gauge("etcd_server_is_leader", "1 if this member is the leader, otherwise 0."),
            is_learner: registrar.gauge("etcd_server_is_learner", "1 if this member is a learner, otherwise 0."),
            is_replica: registrar
                .gauge("kelson_replica", "1 if the cluster is the read-only replica of a migration, otherwise 0."),
            replica_source_revision: registrar.gauge(
                "kelson_replica_source_revision",
                "The source's revision, as kelson migrate last reported it to this member.",
            ),
            replica_heard_time: registrar.gauge(
                "kelson_replica_heard_timestamp_seconds",
                "Unix time of that report; 0 if this member has had none since its start.",
            ),
            leader_changes_seen: registrar
                .counter("etcd_server_leader_changes_seen_total", "Leader changes seen by this member."),
            leader_timeouts: registrar.counter(
                "kelson_leader_timeouts_total",
                "Times that this member's leader went silent or lost its quorum. Excludes planned transfers.",
            ),
            fast_elections: registrar.counter(
                "kelson_fast_elections_total",
                "Elections that this member started early because its leader refused connections.",
            ),
            heartbeat_send_failures: registrar.counter(
                "etcd_server_heartbeat_send_failures_total",
                "Heartbeats that this member sent late while it was the leader; a sign of overload.",
            ),
            learner_promote_successes: registrar
                .counter("etcd_server_learner_promote_successes", "Successful learner promotions."),
            learner_promote_failures: registrar.counter_vec(
                "etcd_server_learner_promote_failures",
                "Failed learner promotions, by reason.",
                &["Reason"],
            ),
            proposals_committed: registrar
                .gauge("etcd_server_proposals_committed_total", "Index of the last committed log entry."),
            proposals_applied: registrar
                .gauge("etcd_server_proposals_applied_total", "Index of the last applied log entry."),
            proposals_pending: registrar
                .gauge("etcd_server_proposals_pending", "Proposals that are not committed yet."),
            proposals_failed: registrar.counter("etcd_server_proposals_failed_total", "Proposals that failed."),
            read_indexes_failed: registrar.counter(
                "etcd_server_read_indexes_failed_total",
                "Linearizable reads that failed to obtain a read index.",
            ),
            slow_read_indexes: registrar
                .counter("etcd_server_slow_read_indexes_total", "ReadIndex requests that were slow or timed out."),
            slow_apply: registrar
                .counter("etcd_server_slow_apply_total", "Applies that took longer than --warning-apply-duration."),
            snapshot_apply_in_progress: registrar.gauge(
                "etcd_server_snapshot_apply_in_progress_total",
                "1 while a state transfer is being installed, otherwise 0.",
            ),
            quota_backend_bytes: registrar
                .gauge("etcd_server_quota_backend_bytes", "Storage quota in bytes; -1 if disabled."),
            auth_revision: registrar.gauge("etcd_debugging_auth_revision", "Current revision of the auth store."),
            alarms: registrar.gauge_vec(
                "etcd_debugging_server_alarms",
                "1 if the alarm is active for the member, otherwise 0.",
                &["server_id", "alarm_type"],
            ),
            apply_duration_seconds: OpLatencies::applies(registrar),
            request_duration_seconds: OpLatencies::requests(registrar),
            range_duration_seconds: OpLatencies::ranges(registrar),
            client_requests: ClientRequests::new(registrar),
            cluster_version: registrar.gauge_vec(
                "etcd_cluster_version",
                "1 for the etcd version that the cluster currently advertises.",
                &["cluster_version"],
            ),
            current_cluster_version: Mutex::default(),
            raised_alarms: Mutex::default(),
            id: registrar.gauge_vec("etcd_server_id", "This member's ID, in hexadecimal.", &["server_id"]),
        }
    }
}

impl Server {
    /// Publishes the cluster version. The series of earlier versions remain, at 0.
    pub fn set_cluster_version(&self, version: &str) {
        let mut current_cluster_version = self.current_cluster_version.lock();
        if *current_cluster_version == version {
            return;
        }
        if !current_cluster_version.is_empty() {
            self.cluster_version.with_label_values(&[minor_of(&current_cluster_version)]).set(0);
        }
        self.cluster_version.with_label_values(&[minor_of(version)]).set(1);
        version.clone_into(&mut current_cluster_version);
    }

    /// Publishes the state of an alarm.
    pub fn set_alarm(&self, alarm: &pb::AlarmMember, is_raised: bool) {
        let labels = [&format!("{:x}", alarm.member_id), alarm.alarm().as_str_name()];
        let mut raised_alarms = self.raised_alarms.lock();
        raised_alarms.retain(|raised| raised != alarm);
        raised_alarms.extend(is_raised.then_some(*alarm));
        self.alarms.with_label_values(&labels).set(i64::from(is_raised));
    }

    /// Publishes that exactly these alarms are active. A start and a state transfer change the alarms
    /// without applying the requests that raised or cleared them.
    pub fn set_active_alarms(&self, active: &[pb::AlarmMember]) {
        let raised_alarms = self.raised_alarms.lock().clone();
        for alarm in raised_alarms.iter().chain(active) {
            self.set_alarm(alarm, active.contains(alarm));
        }
    }
}

impl Mvcc {
    fn new(registrar: &Registrar) -> Self {
        Self {
            put: registrar.counter("etcd_mvcc_put_total", "Puts applied."),
            delete: registrar.counter("etcd_mvcc_delete_total", "Range deletions applied."),
            range: registrar.counter("etcd_mvcc_range_total", "Range requests served."),
            txn: registrar.counter("etcd_mvcc_txn_total", "Transactions with more than one operation."),
            keys: registrar.gauge("etcd_debugging_mvcc_keys_total", "Number of keys."),
            current_revision: registrar.gauge("etcd_debugging_mvcc_current_revision", "Current revision of the store."),
            compact_revision: registrar
                .gauge("etcd_debugging_mvcc_compact_revision", "Revision of the last compaction."),
            total_put_bytes: registrar
                .gauge("etcd_debugging_mvcc_total_put_size_in_bytes", "Bytes of keys and values that were put."),
            db_total_bytes: registrar.gauge(
                "etcd_mvcc_db_total_size_in_bytes",
                "Bytes in use, plus the bytes that a defragmentation would free.",
            ),
            db_in_use_bytes: registrar
                .gauge("etcd_mvcc_db_total_size_in_use_in_bytes", "Bytes that count against the storage quota."),
            db_logical_bytes: registrar
                .gauge("etcd_mvcc_db_logical_size_in_bytes", "Size of all live keys in bytes, excluding history."),
            db_compaction_keys: registrar
                .counter("etcd_debugging_mvcc_db_compaction_keys_total", "Revisions dropped by compactions."),
            db_compaction_last: registrar.gauge(
                "etcd_debugging_mvcc_db_compaction_last",
                "Unix time of the last compaction; 0 if there has been none.",
            ),
            db_compaction_pause_milliseconds: registrar.histogram(
                "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
                "Duration of one compaction batch, in milliseconds.",
                Buckets(1.0, 2.0, 13),
            ),
            db_compaction_total_milliseconds: registrar.histogram(
                "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
                "Total duration of a compaction, in milliseconds.",
                Buckets(100.0, 2.0, 14),
            ),
            index_compaction_pause_milliseconds: registrar.histogram(
                "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds",
                "Time for which a compaction locks the index, in milliseconds.",
                Buckets(0.5, 2.0, 14),
            ),
            hash_seconds: registrar.histogram(
                "etcd_mvcc_hash_duration_seconds",
                "Time to compute a hash for the Hash RPC.",
                Buckets(0.01, 2.0, 15),
            ),
            hash_rev_seconds: registrar.histogram(
                "etcd_mvcc_hash_rev_duration_seconds",
                "Time to compute a hash for the HashKV RPC.",
                Buckets(0.01, 2.0, 15),
            ),
            events: registrar.counter("etcd_debugging_mvcc_events_total", "Events sent to watchers."),
            pending_events: registrar
                .gauge("etcd_debugging_mvcc_pending_events_total", "Events waiting to be sent to watchers."),
            watchers: registrar.gauge("etcd_debugging_mvcc_watcher_total", "Number of watchers."),
            watch_streams: registrar.gauge("etcd_debugging_mvcc_watch_stream_total", "Number of watch streams."),
            slow_watchers: registrar.gauge("etcd_debugging_mvcc_slow_watcher_total", "Number of unsynced watchers."),
        }
    }
}

/// Registers the metrics of etcd that measure nothing in kelson, because dashboards expect them.
fn register_constants(registrar: &Registrar) {
    let latency = |name, help| registrar.histogram(name, help, Buckets::LATENCY);
    registrar
        .gauge("etcd_mvcc_db_open_read_transactions", "Always 0: reads use immutable views, not backend transactions.");
    latency(
        "etcd_disk_wal_write_duration_seconds",
        "Always 0: a WAL write and its fsync are timed together, in etcd_disk_wal_fsync_duration_seconds.",
    );
    latency(
        "etcd_snap_fsync_duration_seconds",
        "Always 0: the fsync is included in etcd_debugging_snap_save_total_duration_seconds.",
    );
    latency("etcd_snap_db_fsync_duration_seconds", "Always 0: a state transfer is synced as it is received.");
    registrar.histogram(
        "etcd_snap_db_save_total_duration_seconds",
        "Always 0: a state transfer is saved as it is received.",
        Buckets(0.1, 2.0, 10),
    );
    latency(
        "etcd_debugging_snap_save_marshalling_duration_seconds",
        "Always 0: a Raft snapshot is encoded while it is written.",
    );
}

impl Disk {
    fn new(registrar: &Registrar) -> Self {
        let latency = |name, help| registrar.histogram(name, help, Buckets::LATENCY);
        Self {
            wal_fsync_seconds: latency("etcd_disk_wal_fsync_duration_seconds", "Latency of WAL fsyncs."),
            wal_write_bytes: registrar.gauge("etcd_disk_wal_write_bytes_total", "Bytes written to the WAL."),
            backend_commit_seconds: latency(
                "etcd_disk_backend_commit_duration_seconds",
                "Latency of manifest commits.",
            ),
            backend_snapshot_seconds: registrar.histogram(
                "etcd_disk_backend_snapshot_duration_seconds",
                "Time to send a snapshot to a client.",
                Buckets(0.01, 2.0, 17),
            ),
            backend_defrag_seconds: registrar.histogram(
                "etcd_disk_backend_defrag_duration_seconds",
                "Duration of defragmentations.",
                Buckets(0.1, 2.0, 13),
            ),
            defrag_inflight: registrar
                .gauge("etcd_disk_defrag_inflight", "1 while a defragmentation is running, otherwise 0."),
            snap_save_seconds: latency(
                "etcd_debugging_snap_save_total_duration_seconds",
                "Time to save a Raft snapshot.",
            ),
            snapshot_failures: registrar
                .counter("kelson_snapshot_failures_total", "Failed attempts to write a data file or the manifest."),
            scrubbed_bytes: registrar
                .counter("kelson_scrubbed_bytes_total", "Bytes of WAL and data files verified by the scrubber."),
            corruptions: registrar
                .counter("kelson_scrub_damage_total", "Corruptions found in the WAL, the manifest or a data file."),
            wal_bytes: registrar
                .gauge("kelson_disk_log_bytes", "Disk space used by the WAL, including preallocated segments."),
            snapshot_bytes: registrar
                .gauge("kelson_disk_snapshot_bytes", "Disk space used by manifests and temporary transfer files."),
            state_bytes: registrar.gauge("kelson_disk_state_bytes", "Disk space used by the data files and the index."),
            checkpoint_bytes: registrar.gauge(
                "kelson_disk_checkpoint_bytes",
                "Disk space used by the data files and the index; equals kelson_disk_state_bytes.",
            ),
            encryption_info: registrar.gauge_vec(
                "kelson_encryption_info",
                "1 for the key that encrypts new data. The provider is file, kms, or none without encryption.",
                &["provider", "key_id"],
            ),
            key_file_available: registrar.gauge_vec(
                "kelson_encryption_key_file_available",
                "1 if the key file is readable and has this member's keys, as a restart requires. Absent without one.",
                &[],
            ),
            kms_available: registrar.gauge_vec(
                "kelson_encryption_kms_available",
                "1 if the KMS is healthy and decrypts this member's key, as a restart requires. Absent without a KMS.",
                &[],
            ),
            leftover_files: registrar.gauge(
                "kelson_encryption_leftovers",
                "Quarantines, etcd's files and other copies that are never encrypted with the current key.",
            ),
            outdated_bytes: registrar.gauge(
                "kelson_encryption_outdated_bytes",
                "Bytes on disk that are unencrypted or encrypted with an old key, and have yet to be rewritten.",
            ),
            checkpoint_failures: registrar
                .gauge("kelson_checkpoint_failures_total", "1 if the start could not read the on-disk index."),
            free_bytes: registrar.gauge_vec(
                "kelson_disk_free_bytes",
                "Free space for the data directory or the WAL, whichever has less. Absent for a member in memory.",
                &[],
            ),
            capacity_bytes: registrar.gauge_vec(
                "kelson_disk_capacity_bytes",
                "Size of the file system that kelson_disk_free_bytes describes.",
                &[],
            ),
            hung: registrar.gauge("kelson_disk_hung", "1 while a write to the WAL or the data files is overdue."),
        }
    }
}

impl Backup {
    fn new(registrar: &Registrar) -> Self {
        Self {
            healthy: registrar.gauge_vec(
                "kelson_backup_healthy",
                "1 if the newest state can be restored with the configured keys. Only the leader exports it, \
                 after its first check.",
                &[],
            ),
            expiry_failing: registrar.gauge(
                "kelson_backup_expiry_failing",
                "1 while expired backups cannot be removed; 0 unless this member is the leader.",
            ),
            snapshot_time: registrar.gauge(
                "kelson_backup_snapshot_timestamp_seconds",
                "Unix time of the last successful base backup; 0 unless this member is the leader.",
            ),
            backed_up_time: registrar.gauge(
                "kelson_backup_kept_timestamp_seconds",
                "Unix time up to which all writes are backed up; 0 unless this member is the leader.",
            ),
            backed_up_revision: registrar.gauge(
                "kelson_backup_kept_revision",
                "Latest revision that is backed up; 0 unless this member is the leader.",
            ),
            failures: registrar.counter("kelson_backup_failures_total", "Failed writes to the backup store."),
            gaps: registrar.counter(
                "kelson_backup_gaps_total",
                "Gaps in the backup, where log entries were purged before they were uploaded.",
            ),
        }
    }

    /// Exports whether the newest state can be restored.
    pub fn set_healthy(&self, is_healthy: bool) {
        self.healthy.with_label_values::<&str>(&[]).set(is_healthy.into());
    }

    /// Clears the gauges, which only the leader reports.
    pub fn reset(&self) {
        self.healthy.reset();
        for gauge in [&self.expiry_failing, &self.snapshot_time, &self.backed_up_time, &self.backed_up_revision] {
            gauge.set(0);
        }
    }
}

impl Lease {
    fn new(registrar: &Registrar) -> Self {
        Self {
            count: registrar.gauge("kelson_leases", "Number of leases."),
            granted: registrar.counter("etcd_debugging_lease_granted_total", "Leases granted."),
            renewed: registrar.counter("etcd_debugging_lease_renewed_total", "Leases renewed by the leader."),
            revoked: registrar.counter("etcd_debugging_lease_revoked_total", "Leases revoked."),
            expired: registrar.counter("etcd_debugging_server_lease_expired_total", "Leases expired."),
            ttl_seconds: registrar.histogram(
                "etcd_debugging_lease_ttl_total",
                "TTLs of granted leases, in seconds.",
                Buckets(1.0, 2.0, 24),
            ),
        }
    }
}

impl Network {
    fn new(registrar: &Registrar) -> Self {
        Self {
            client_received_bytes: registrar
                .counter("etcd_network_client_grpc_received_bytes_total", "Bytes received from gRPC clients."),
            client_sent_bytes: registrar
                .counter("etcd_network_client_grpc_sent_bytes_total", "Bytes sent to gRPC clients."),
        }
    }
}

impl Health {
    fn new(registrar: &Registrar) -> Self {
        Self {
            success: registrar.counter("etcd_server_health_success", "Successful /health checks."),
            failures: registrar.counter("etcd_server_health_failures", "Failed /health checks."),
            check: registrar.float_gauge_vec(
                "etcd_server_healthcheck",
                "Last result of each /livez and /readyz check; 1 if it passed.",
                &["type", "name"],
            ),
            checks: registrar.counter_vec(
                "etcd_server_healthchecks_total",
                "Checks run by /livez and /readyz, by result.",
                &["type", "name", "status"],
            ),
        }
    }
}

impl Scrapes {
    fn new(registrar: &Registrar) -> Self {
        let by_code = registrar.counter_vec(
            "promhttp_metric_handler_requests_total",
            "Scrapes of /metrics, by HTTP status code.",
            &["code"],
        );
        // As in Go, the error codes are exported at zero.
        let [successes, ..] = ["200", "500", "503"].map(|code| by_code.with_label_values(&[code]));
        let in_flight = registrar.gauge("promhttp_metric_handler_requests_in_flight", "Scrapes of /metrics in flight.");
        Self { in_flight, successes }
    }
}

/// Exponential buckets: first, factor, count.
#[derive(Clone, Copy)]
struct Buckets(f64, f64, usize);

impl Buckets {
    /// 1 ms to 8.2 s.
    const LATENCY: Self = Self(0.001, 2.0, 14);

    fn bounds(self) -> Vec<f64> {
        std::iter::successors(Some(self.0), |bound| Some(bound * self.1)).take(self.2).collect()
    }
}

/// Creates and registers metrics. All names are literals in this module, so an invalid or duplicate
/// name is a bug.
struct Registrar(Registry);

impl Registrar {
    fn register<M: prometheus::core::Collector + Clone + 'static>(&self, metric: prometheus::Result<M>) -> M {
        let metric = metric.expect("names and labels of this module are valid");
        self.0.register(Box::new(metric.clone())).expect("this module registers each name once");
        metric
    }

    fn counter(&self, name: &str, help: &str) -> IntCounter {
        self.register(IntCounter::new(name, help))
    }

    fn counter_vec(&self, name: &str, help: &str, labels: &[&str]) -> IntCounterVec {
        self.register(IntCounterVec::new(Opts::new(name, help), labels))
    }

    fn gauge(&self, name: &str, help: &str) -> IntGauge {
        self.register(IntGauge::new(name, help))
    }

    fn gauge_vec(&self, name: &str, help: &str, labels: &[&str]) -> IntGaugeVec {
        self.register(IntGaugeVec::new(Opts::new(name, help), labels))
    }

    fn float_gauge_vec(&self, name: &str, help: &str, labels: &[&str]) -> GaugeVec {
        self.register(GaugeVec::new(Opts::new(name, help), labels))
    }

    fn histogram(&self, name: &str, help: &str, buckets: Buckets) -> Histogram {
        self.register(Histogram::with_opts(HistogramOpts::new(name, help).buckets(buckets.bounds())))
    }

    fn histogram_vec(&self, name: &str, help: &str, labels: &[&str], buckets: Buckets) -> HistogramVec {
        self.register(HistogramVec::new(HistogramOpts::new(name, help).buckets(buckets.bounds()), labels))
    }
}

#[cfg(test)]
mod tests;
