//! The table of all flags, in the groups of `--help`: every flag of etcd 3.7, those that older releases had, and
//! kelson's own. A row says what the flag does here; `flag` says how rows are read.

use super::builder::ConfigBuilder;
use super::flag::{Flag, Kind, Support, Syntax};

/// Flags under one title of `--help`.
pub struct Group {
    /// The title.
    pub title: &'static str,
    /// The flags, in the order of `--help`.
    pub flags: &'static [Flag],
}

const EXTENSIONS_TITLE: &str = "Kelson";
const NO_PEER_TIMEOUTS: &str =
    "a peer's connection is tried for life every two seconds, and every call has its own deadline";
const NO_V2_DISCOVERY: &str = "discovery of version 2 is gone; use --discovery-endpoints";
const NO_SELF_CALLS: &str = "the member never calls its own port";
const NO_BBOLT: &str = "the store is not bbolt";
const OBSOLETE: &str = "etcd dropped the flag as well";

/// All groups, in the order of `--help`.
pub static GROUPS: &[Group] = &[
    Group { title: "Member", flags: MEMBER },
    Group { title: "Clustering", flags: CLUSTERING },
    Group { title: "Security", flags: SECURITY },
    Group { title: "Auth", flags: AUTH },
    Group { title: "Profiling and monitoring", flags: MONITORING },
    Group { title: "Logging", flags: LOGGING },
    Group { title: "Distributed tracing", flags: TRACING },
    Group { title: "Features", flags: FEATURES },
    Group { title: "Unsafe", flags: UNSAFE },
    Group { title: EXTENSIONS_TITLE, flags: EXTENSIONS },
];

const MEMBER: &[Flag] = &[
    Flag::new("name", "default", Kind::Text(|b| &mut b.config.name), "The member's name, as in --initial-cluster."),
    Flag::new(
        "data-dir",
        "${name}.etcd",
        Kind::Custom(ConfigBuilder::set_data_dir),
        "Where the member keeps its files.",
    ),
    Flag::new(
        "wal-dir",
        "",
        Kind::Custom(ConfigBuilder::set_wal_dir),
        "Where the Raft log is, if on a disk of its own.",
    ),
    Flag::new(
        "snapshot-count",
        "10000",
        Kind::U64(|b| &mut b.config.snapshot_count),
        "Applied log entries between two snapshots.",
    ),
    Flag::new(
        "heartbeat-interval",
        "100",
        Kind::U64(|b| &mut b.config.heartbeat_interval_ms),
        "Between two heartbeats of a leader, in milliseconds.",
    ),
    Flag::new(
        "election-timeout",
        "1000",
        Kind::U64(|b| &mut b.config.election_timeout_ms),
        "Silence after which a follower stands for election, in milliseconds; at least five heartbeats.",
    ),
    Flag::new(
        "initial-election-tick-advance",
        "true",
        Kind::Unused(Syntax::Bool),
        "Stand for election sooner after a start.",
    )
    .ignored("a member that is alone elects itself at once, and others wait for the leader there may be"),
    Flag::new(
        "listen-peer-urls",
        "http://localhost:2380",
        Kind::Urls(|b| &mut b.config.listen_peer_urls),
        "Where other members may connect, comma-separated.",
    ),
    Flag::new(
        "listen-client-urls",
        "http://localhost:2379",
        Kind::Urls(|b| &mut b.config.listen_client_urls),
        "Where clients may connect: gRPC, and HTTP too unless --listen-client-http-urls is given. IP addresses, \
         localhost or unix:// paths.",
    ),
    Flag::new(
        "listen-client-http-urls",
        "",
        Kind::OptionalUrls(|b| &mut b.config.listen_client_http_urls),
        "Where clients may connect with HTTP only; takes HTTP away from --listen-client-urls.",
    ),
    Flag::new(
        "max-snapshots",
        "5",
        Kind::Custom(ConfigBuilder::set_max_snapshots),
        "Snapshot files to keep; one verified snapshot is. Deprecated in etcd, too.",
    ),
    Flag::new("max-wals", "5", Kind::Unused(Syntax::Uint), "Log files to keep.")
        .ignored("the log is kept as long as a snapshot or a follower needs it"),
    Flag::new("memory-mlock", "false", Kind::Unused(Syntax::Bool), "Lock the process in memory.")
        .ignored("memory is not locked; turn swap off instead"),
    Flag::new(
        "quota-backend-bytes",
        "0",
        Kind::Custom(ConfigBuilder::set_quota),
        "Most bytes that the store may take before writes are refused; 0 is 2 GiB, negative is no limit.",
    ),
    Flag::new("backend-bbolt-freelist-type", "map", Kind::Unused(Syntax::Text), "bbolt's list of free pages.")
        .ignored(NO_BBOLT),
    Flag::new("backend-batch-interval", "", Kind::Unused(Syntax::Duration), "Longest wait before a commit.")
        .ignored(NO_BBOLT),
    Flag::new("backend-batch-limit", "0", Kind::Unused(Syntax::Int), "Most operations in a commit.").ignored(NO_BBOLT),
    Flag::new("max-txn-ops", "128", Kind::Usize(|b| &mut b.config.max_txn_ops), "Most operations in one transaction."),
    Flag::new(
        "max-request-bytes",
        "1572864",
        Kind::Usize(|b| &mut b.config.max_request_bytes),
        "Most bytes of one request.",
    ),
    Flag::new(
        "max-concurrent-streams",
        "4294967295",
        Kind::U32(|b| &mut b.config.max_concurrent_streams),
        "Most open streams of one client connection.",
    ),
    Flag::new(
        "grpc-keepalive-min-time",
        "5s",
        Kind::Duration(|b| &mut b.config.grpc_keepalive_min_time),
        "Least time between two pings of a client; one that pings more often is sent away.",
    ),
    Flag::new(
        "grpc-keepalive-interval",
        "2h",
        Kind::Duration(|b| &mut b.config.grpc_keepalive_interval),
        "Between two pings of a silent client; 0 is never.",
    ),
    Flag::new(
        "grpc-keepalive-timeout",
        "20s",
        Kind::Duration(|b| &mut b.config.grpc_keepalive_timeout),
        "How long a client may take to answer a ping; 0 is for ever.",
    ),
    Flag::new(
        "socket-reuse-port",
        "false",
        Kind::Bool(|b| &mut b.config.socket_reuse_port),
        "Listen with SO_REUSEPORT, so that two processes may share a port.",
    ),
    Flag::new(
        "socket-reuse-address",
        "false",
        Kind::Bool(|b| &mut b.config.socket_reuse_address),
        "Listen with SO_REUSEADDR, so that a port in TIME_WAIT may be taken.",
    ),
    Flag::new(
        "enable-grpc-gateway",
        "true",
        Kind::Bool(|b| &mut b.config.enable_grpc_gateway),
        "Serve the API as JSON too, by HTTP and WebSocket below /v3/.",
    ),
    Flag::new("raft-read-timeout", "5s", Kind::Unused(Syntax::Duration), "Longest silence of a peer's connection.")
        .ignored(NO_PEER_TIMEOUTS),
    Flag::new("raft-write-timeout", "5s", Kind::Unused(Syntax::Duration), "Longest write to a peer's connection.")
        .ignored(NO_PEER_TIMEOUTS),
    Flag::new("feature-gates", "", Kind::Custom(ConfigBuilder::set_feature_gates), "Switches, as gate=true|false,…:"),
];

const CLUSTERING: &[Flag] = &[
    Flag::new(
        "initial-advertise-peer-urls",
        "http://localhost:2380",
        Kind::Urls(|b| &mut b.config.initial_advertise_peer_urls),
        "What the other members connect to; the member's id comes from it.",
    ),
    Flag::new(
        "initial-cluster",
        "default=http://localhost:2380",
        Kind::Custom(ConfigBuilder::set_initial_cluster),
        "The members at the first start, as name=url,…. Without it: --name at --initial-advertise-peer-urls. The same \
         on every member; with --initial-cluster-state=existing the members there are, and this one.",
    ),
    Flag::new(
        "initial-cluster-state",
        "new",
        Kind::Custom(ConfigBuilder::set_initial_cluster_state),
        "'new' makes the cluster, 'existing' joins one. Without meaning once the data directory is there.",
    ),
    Flag::new(
        "initial-cluster-token",
        "etcd-cluster",
        Kind::Text(|b| &mut b.config.initial_cluster_token),
        "Enters the ids of cluster and members, so that clusters made alike do not mix.",
    ),
    Flag::new(
        "advertise-client-urls",
        "http://localhost:2379",
        Kind::Urls(|b| &mut b.config.advertise_client_urls),
        "What clients are told to connect to. Needed when --listen-client-urls is given.",
    ),
    Flag::new("discovery", "", Kind::Unused(Syntax::Text), "URL of discovery, version 2.").removed(NO_V2_DISCOVERY),
    Flag::new(
        "discovery-token",
        "",
        Kind::Text(|b| &mut b.config.discovery.token),
        "Finds the members by another cluster, where each writes itself down below this name.",
    ),
    Flag::new(
        "discovery-endpoints",
        "",
        Kind::List(|b| &mut b.config.discovery.endpoints),
        "Discovery: the other cluster's client addresses, comma-separated.",
    ),
    Flag::new(
        "discovery-dial-timeout",
        "2s",
        Kind::Duration(|b| &mut b.config.discovery.dial_timeout),
        "Discovery: longest wait to connect.",
    ),
    Flag::new(
        "discovery-request-timeout",
        "5s",
        Kind::Duration(|b| &mut b.config.discovery.request_timeout),
        "Discovery: longest request.",
    ),
    Flag::new(
        "discovery-keepalive-time",
        "2s",
        Kind::Duration(|b| &mut b.config.discovery.keepalive_time),
        "Discovery: between two pings.",
    ),
    Flag::new(
        "discovery-keepalive-timeout",
        "6s",
        Kind::Duration(|b| &mut b.config.discovery.keepalive_timeout),
        "Discovery: longest ping.",
    ),
    Flag::new(
        "discovery-insecure-transport",
        "true",
        Kind::Bool(|b| &mut b.config.discovery.insecure_transport),
        "Discovery: without TLS, unless an endpoint says https:// or has no scheme and TLS flags are set.",
    ),
    Flag::new(
        "discovery-insecure-skip-tls-verify",
        "false",
        Kind::Bool(|b| &mut b.config.discovery.insecure_skip_tls_verify),
        "Discovery: believe any certificate.",
    ),
    Flag::new(
        "discovery-cert",
        "",
        Kind::Path(|b| &mut b.config.discovery.cert_file),
        "Discovery: client certificate, PEM.",
    ),
    Flag::new("discovery-key", "", Kind::Path(|b| &mut b.config.discovery.key_file), "Discovery: its key."),
    Flag::new(
        "discovery-cacert",
        "",
        Kind::Path(|b| &mut b.config.discovery.ca_file),
        "Discovery: CAs of the other cluster's certificates.",
    ),
    Flag::new("discovery-user", "", Kind::Text(|b| &mut b.config.discovery.user), "Discovery: user, or user:password."),
    Flag::new("discovery-password", "", Kind::Text(|b| &mut b.config.discovery.password), "Discovery: password."),
    Flag::new(
        "discovery-fallback",
        "exit",
        Kind::Custom(ConfigBuilder::set_discovery_fallback),
        "What a failed discovery does.",
    )
    .ignored(NO_V2_DISCOVERY),
    Flag::new("discovery-proxy", "", Kind::Unused(Syntax::Text), "HTTP proxy for discovery.").removed(NO_V2_DISCOVERY),
    Flag::new(
        "discovery-srv",
        "",
        Kind::Text(|b| &mut b.config.discovery.srv),
        "A domain whose SRV records name the members: _etcd-server-ssl._tcp and _etcd-server._tcp.",
    ),
    Flag::new(
        "discovery-srv-name",
        "",
        Kind::Text(|b| &mut b.config.discovery.srv_name),
        "Suffix of the records' names, as in _etcd-server-NAME._tcp.",
    ),
    Flag::new(
        "strict-reconfig-check",
        "true",
        Kind::Bool(|b| &mut b.config.strict_reconfig_check),
        "Refuse membership changes that would lose quorum.",
    ),
    Flag::new(
        "pre-vote",
        "true",
        Kind::Bool(|b| &mut b.config.pre_vote),
        "Ask for votes before raising the term, so that a member that was cut off does not disturb.",
    ),
    Flag::new(
        "auto-compaction-retention",
        "0",
        Kind::Text(|b| &mut b.compaction_retention),
        "What automatic compaction keeps: a duration (a bare number is hours) or a number of revisions. 0 is off.",
    ),
    Flag::new(
        "auto-compaction-mode",
        "periodic",
        Kind::Text(|b| &mut b.compaction_mode),
        "What the retention counts: 'periodic' time, 'revision' revisions.",
    ),
    Flag::new(
        "v2-deprecation",
        "write-only",
        Kind::Custom(ConfigBuilder::set_v2_deprecation),
        "etcd's way out of version 2, of which there is no store here. Deprecated in etcd, too.",
    ),
];

const SECURITY: &[Flag] = &[
    Flag::new(
        "cert-file",
        "",
        Kind::Path(|b| &mut b.config.client_tls.cert_file),
        "Certificate of https:// URLs for clients, PEM, with its intermediate ones behind it. Read anew for every \
         connection, as all files here.",
    ),
    Flag::new("key-file", "", Kind::Path(|b| &mut b.config.client_tls.key_file), "Its key, PEM, not encrypted."),
    Flag::new(
        "client-cert-auth",
        "false",
        Kind::Bool(|b| &mut b.config.client_tls.client_cert_auth),
        "Demand a certificate of clients; needs --trusted-ca-file.",
    ),
    Flag::new("client-cert-file", "", Kind::Unused(Syntax::Text), "Certificate for calls to itself.")
        .ignored(NO_SELF_CALLS),
    Flag::new("client-key-file", "", Kind::Unused(Syntax::Text), "Its key.").ignored(NO_SELF_CALLS),
    Flag::new(
        "client-crl-file",
        "",
        Kind::Path(|b| &mut b.config.client_tls.crl_file),
        "Revoked certificates, DER or PEM: whoever has one of these serial numbers in its chain is refused.",
    ),
    Flag::new(
        "client-cert-allowed-hostname",
        "",
        Kind::List(|b| &mut b.config.client_tls.allowed_hostnames),
        "Host names of which a client's certificate must carry one, comma-separated.",
    ),
    Flag::new(
        "trusted-ca-file",
        "",
        Kind::Path(|b| &mut b.config.client_tls.trusted_ca_file),
        "CAs of the clients' certificates, PEM. Given, clients must show one.",
    ),
    Flag::new(
        "auto-tls",
        "false",
        Kind::Bool(|b| &mut b.config.client_tls.auto_tls),
        "Make a certificate for clients if none is given. It encrypts, and proves nothing.",
    ),
    Flag::new(
        "peer-cert-file",
        "",
        Kind::Path(|b| &mut b.config.peer_tls.cert_file),
        "Certificate of https:// URLs for peers; also shown to them when --peer-client-cert-file is not given.",
    ),
    Flag::new("peer-key-file", "", Kind::Path(|b| &mut b.config.peer_tls.key_file), "Its key."),
    Flag::new(
        "peer-client-cert-auth",
        "false",
        Kind::Bool(|b| &mut b.config.peer_tls.client_cert_auth),
        "Demand a certificate of peers; needs --peer-trusted-ca-file.",
    ),
    Flag::new(
        "peer-client-cert-file",
        "",
        Kind::Path(|b| &mut b.config.peer_tls.client_cert_file),
        "Certificate shown to the peers that this member connects to.",
    ),
    Flag::new("peer-client-key-file", "", Kind::Path(|b| &mut b.config.peer_tls.client_key_file), "Its key."),
    Flag::new(
        "peer-trusted-ca-file",
        "",
        Kind::Path(|b| &mut b.config.peer_tls.trusted_ca_file),
        "CAs of the peers' certificates, PEM. Given, peers must show one.",
    ),
    Flag::new(
        "peer-cert-allowed-cn",
        "",
        Kind::List(|b| &mut b.config.peer_tls.allowed_cns),
        "Common names of which a peer's certificate must have one, comma-separated.",
    ),
    Flag::new(
        "peer-cert-allowed-hostname",
        "",
        Kind::List(|b| &mut b.config.peer_tls.allowed_hostnames),
        "Host names of which a peer's certificate must carry one, comma-separated.",
    ),
    Flag::new(
        "peer-auto-tls",
        "false",
        Kind::Bool(|b| &mut b.config.peer_tls.auto_tls),
        "Make a certificate for peers if none is given, and believe theirs. It encrypts, and proves nothing.",
    ),
    Flag::new(
        "self-signed-cert-validity",
        "1",
        Kind::U32(|b| &mut b.config.self_signed_cert_validity_years),
        "Years that a made certificate lasts.",
    ),
    Flag::new(
        "peer-crl-file",
        "",
        Kind::Path(|b| &mut b.config.peer_tls.crl_file),
        "Revoked certificates, DER or PEM, of peers.",
    ),
    Flag::new(
        "cipher-suites",
        "",
        Kind::List(|b| &mut b.cipher_suites),
        "Cipher suites of TLS 1.2 that may be used, by IANA name, comma-separated; empty is all that there are. Those of \
         TLS 1.3 are always on, and those without forward secrecy or with CBC left out of any list.",
    ),
    Flag::new(
        "cors",
        "*",
        Kind::Custom(ConfigBuilder::set_cors),
        "Web origins that may use the HTTP API and WebSockets; empty or * is all.",
    ),
    Flag::new(
        "host-whitelist",
        "*",
        Kind::List(|b| &mut b.config.host_whitelist),
        "Host names that plain HTTP requests may name; empty or * is all.",
    ),
    Flag::new("tls-min-version", "TLS1.2", Kind::Text(|b| &mut b.tls_min_version), "Oldest TLS version."),
    Flag::new(
        "tls-max-version",
        "",
        Kind::Text(|b| &mut b.tls_max_version),
        "Newest TLS version: TLS1.2, TLS1.3, or empty for no limit.",
    ),
];

const AUTH: &[Flag] = &[
    Flag::new(
        "auth-token",
        "simple",
        Kind::Custom(ConfigBuilder::set_auth_token),
        "Users' tokens: simple, or jwt,sign-method=RS256,priv-key=FILE (also pub-key, ttl).",
    ),
    Flag::new("bcrypt-cost", "10", Kind::Custom(ConfigBuilder::set_bcrypt_cost), "Cost of a password's hash: 4 to 31."),
    Flag::new(
        "auth-token-ttl",
        "300",
        Kind::Custom(ConfigBuilder::set_auth_token_ttl),
        "Seconds that a simple token counts after its last use.",
    ),
];

const MONITORING: &[Flag] = &[
    Flag::new(
        "enable-pprof",
        "false",
        Kind::Bool(|b| &mut b.config.enable_pprof),
        "Serve a CPU profile for go tool pprof at /debug/pprof/profile. Those of Go's runtime there are not.",
    ),
    Flag::new(
        "metrics",
        "basic",
        Kind::Custom(ConfigBuilder::set_metrics),
        "'extensive' also measures how long every gRPC method takes.",
    ),
    Flag::new(
        "listen-metrics-urls",
        "",
        Kind::OptionalUrls(|b| &mut b.config.listen_metrics_urls),
        "Where /metrics, /health, /livez and /readyz are served besides the clients' port. https:// URLs are as the \
         clients'; http:// ones ask for no certificate.",
    ),
];

const LOGGING: &[Flag] = &[
    Flag::new(
        "logger",
        "zap",
        Kind::Custom(ConfigBuilder::set_logger),
        "Only etcd's 'zap'; names the shape of the lines.",
    ),
    Flag::new(
        "log-outputs",
        "default",
        Kind::Custom(ConfigBuilder::set_log_outputs),
        "'default' and 'stderr' are standard error; or 'stdout', or files, comma-separated.",
    ),
    Flag::new(
        "log-level",
        "info",
        Kind::Custom(ConfigBuilder::set_log_level),
        "The least severe level that is written: debug, info, warn, error, panic or fatal.",
    ),
    Flag::new(
        "log-format",
        "json",
        Kind::Custom(ConfigBuilder::set_log_format),
        "'json' or 'console'. Not given, a terminal gets console.",
    ),
    Flag::new(
        "enable-log-rotation",
        "false",
        Kind::Bool(|b| &mut b.enable_log_rotation),
        "Put the log file aside when it has grown, and begin a new one.",
    ),
    Flag::new(
        "log-rotation-config-json",
        r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#,
        Kind::Text(|b| &mut b.log_rotation),
        "At how many megabytes, and for how many days and files those put aside are kept. Names use UTC; localtime has no effect.",
    ),
    Flag::new(
        "warning-unary-request-duration",
        "300ms",
        Kind::Duration(|b| &mut b.config.warning_unary_request_duration),
        "A unary request that takes longer is logged.",
    ),
];

const TRACING: &[Flag] = &[
    Flag::new(
        "enable-distributed-tracing",
        "false",
        Kind::Bool(|b| &mut b.config.distributed_tracing.is_on),
        "Send a trace of each call that is to be traced, by OpenTelemetry's protocol.",
    ),
    Flag::new(
        "distributed-tracing-address",
        "localhost:4317",
        Kind::Text(|b| &mut b.config.distributed_tracing.address),
        "The collector: host and port, gRPC without TLS.",
    ),
    Flag::new(
        "distributed-tracing-service-name",
        "etcd",
        Kind::Text(|b| &mut b.config.distributed_tracing.service_name),
        "The service's name there; the same on every member.",
    ),
    Flag::new(
        "distributed-tracing-instance-id",
        "",
        Kind::Text(|b| &mut b.config.distributed_tracing.instance_id),
        "The member's name there.",
    ),
    Flag::new(
        "distributed-tracing-sampling-rate",
        "0",
        Kind::Custom(ConfigBuilder::set_sampling_rate),
        "How many of a million calls are traced whose caller has not decided.",
    ),
];

const FEATURES: &[Flag] = &[
    Flag::new(
        "corrupt-check-time",
        "0s",
        Kind::Duration(|b| &mut b.config.corrupt_check_time),
        "Between two comparisons of all members' hashes by the leader; 0 is never.",
    ),
    Flag::new(
        "compact-hash-check-time",
        "1m",
        Kind::Duration(|b| &mut b.config.compact_hash_check_time),
        "Between two comparisons of hashes at compactions by the leader, with the gate CompactHashCheck.",
    ),
    Flag::new(
        "compaction-batch-limit",
        "1000",
        Kind::Custom(ConfigBuilder::set_compaction_batch_limit),
        "Revisions that a compaction drops between two pauses. At the defaults there are no pauses: it goes in slices \
         that are too short to be felt.",
    ),
    Flag::new(
        "peer-skip-client-san-verification",
        "false",
        Kind::Bool(|b| &mut b.config.peer_tls.skip_client_san_verification),
        "Let a peer in from an address that its certificate does not name.",
    ),
    Flag::new(
        "watch-progress-notify-interval",
        "10m",
        Kind::Duration(|b| &mut b.config.watch_progress_notify_interval),
        "Between two progress notifications on an idle watch that asked for them.",
    ),
    Flag::new(
        "warning-apply-duration",
        "100ms",
        Kind::Duration(|b| &mut b.config.warning_apply_duration),
        "A request that takes longer to apply is logged.",
    ),
    Flag::new(
        "bootstrap-defrag-threshold-megabytes",
        "0",
        Kind::U64(|b| &mut b.config.bootstrap_defrag_threshold_megabytes),
        "Defragment at the start when it frees at least this much. There is never anything to free so: compaction gives \
         space back by itself.",
    ),
    Flag::new("max-learners", "1", Kind::Custom(ConfigBuilder::set_max_learners), "Most learners in the cluster."),
    Flag::new(
        "compaction-sleep-interval",
        "10ms",
        Kind::Duration(|b| &mut b.compaction_pauses.time),
        "How long such a pause is.",
    ),
    Flag::new("downgrade-check-time", "5s", Kind::Unused(Syntax::Duration), "Between two checks for a downgrade.")
        .ignored("there is no older release to go back to"),
    Flag::new(
        "snapshot-catchup-entries",
        "5000",
        Kind::U64(|b| &mut b.config.snapshot_catchup_entries),
        "Log entries kept behind a snapshot for slow followers. A member that is alone and makes no backups keeps 2 MiB at most.",
    ),
];

const UNSAFE: &[Flag] = &[
    Flag::new(
        "force-new-cluster",
        "false",
        Kind::Bool(|b| &mut b.config.force_new_cluster),
        "Start as the only member of a new cluster, with the data that is there. Refused while another member runs, and without \
         effect when it is given again, until a start without it.",
    ),
    Flag::new(
        "unsafe-no-fsync",
        "false",
        Kind::Bool(|b| &mut b.config.unsafe_no_fsync),
        "Answer before the log is on disk: acknowledged writes are lost when the machine stops.",
    ),
];

const EXTENSIONS: &[Flag] = &[
    Flag::extension(
        "migrate-from-etcd",
        "false",
        Kind::Bool(|b| &mut b.config.migrate_from_etcd),
        "Where the data directory is an etcd member's, go on as that member, with all its data. etcd's data is kept, and \
         the flag can stay set. What etcdutl snapshot restore has made is taken without.",
    ),
    Flag::extension(
        "resync-from-peers",
        "false",
        Kind::Bool(|b| &mut b.config.resync_from_peers),
        "Where this member's data is damaged, set it aside, get everything from the other members that --initial-cluster names, \
         and go on as the same member. It takes more than half of the members without this one, and changes nothing where the \
         data is whole.",
    ),
    Flag::extension(
        "io-threads",
        "0",
        Kind::Usize(|b| &mut b.config.io_threads),
        "Threads that serve connections; 0 is one for each two cores.",
    ),
    Flag::extension(
        "snapshot-log-bytes",
        "0",
        Kind::U64(|b| &mut b.config.snapshot_log_bytes),
        "Log bytes between two snapshots, and kept behind one; 0 is as many as the store has, and at least 64 MiB.",
    ),
    Flag::extension(
        "enable-ui",
        "false",
        Kind::Bool(|b| &mut b.config.enable_ui),
        "Serve a status page for browsers at /ui, where /metrics is. It shows what whoever looks at it may read. On in kelson \
         dev.",
    ),
    Flag::extension(
        "max-connections",
        "10000",
        Kind::Usize(|b| &mut b.config.max_connections),
        "Most connections of clients at once; more are turned away. Fewer where the system allows few open files (ulimit \
         -n).",
    ),
    Flag::extension(
        "calls-per-address",
        "0",
        Kind::U32(|b| &mut b.config.rate_limits.by_address),
        "Calls that the clients at one address may begin in a second, all together; 0 is no limit.",
    ),
    Flag::extension(
        "calls-per-user",
        "0",
        Kind::U32(|b| &mut b.config.rate_limits.by_user),
        "Calls that one user who has logged in may begin in a second; 0 is no limit.",
    ),
    Flag::extension(
        "audit-log",
        "",
        Kind::Path(|b| &mut b.config.audit_log.path),
        "Write down each call of the API, a JSON object a line: who called, from where, what for, and how it ended. Of values \
         there are only length and hash (by which short ones can be guessed), of passwords nothing. A file, or '-' for standard \
         output.",
    ),
    Flag::extension(
        "audit-log-filter",
        "",
        Kind::Custom(ConfigBuilder::set_audit_filter),
        "Audit log: only these calls, comma-separated: 'writes', 'failures', method=Put (or Auth, for all of a service), \
         prefix=/registry/secrets/, user=alice. Of several methods, prefixes or users one is enough.",
    ),
    Flag::extension(
        "audit-log-sample",
        "1",
        Kind::Custom(ConfigBuilder::set_audit_sample),
        "Audit log: one of so many calls that go well. Those that fail are all there.",
    ),
    Flag::extension(
        "audit-log-maxsize",
        "100",
        Kind::U64(|b| &mut b.config.audit_log.size_megabytes),
        "Audit log: megabytes after which the file is put aside.",
    ),
    Flag::extension(
        "audit-log-maxbackup",
        "10",
        Kind::Usize(|b| &mut b.config.audit_log.files),
        "Audit log: how many files put aside are kept; 0 is all.",
    ),
    Flag::extension(
        "disk-reserve-bytes",
        "0",
        Kind::Custom(ConfigBuilder::set_disk_reserve),
        "When the disk has less left, writes are refused (alarm NOSPACE) until there is room again; 0 is 64 MiB, or an \
         eighth of a smaller file system, negative is no reserve.",
    ),
    Flag::extension(
        "memory-limit",
        "0",
        Kind::Custom(ConfigBuilder::set_memory_limit),
        "Memory that the process may have, as 2GiB, 500MiB or bytes. When an eighth of it is left, writes are refused (alarm \
         NOSPACE) until there is more again; 0 is the limit of its container, or the machine's memory.",
    ),
    Flag::extension(
        "hot-bytes",
        "0",
        Kind::Custom(ConfigBuilder::set_hot_bytes),
        "With more records than this a member reads them as if they came from the disk, and compares each with its \
         checksum every time; it keeps a sixteenth of it as newest history, 8 MiB at most. 0 is two thirds of the memory. \
         Below 32MiB files get small, which is for tests.",
    ),
    Flag::extension(
        "unread-answer-bytes",
        "0",
        Kind::Usize(|b| &mut b.config.unread_answer_bytes),
        "Bytes of answers that clients may leave unread, all together, before long reads wait, and of requests that they may \
         leave unfinished; 0 is an eighth of the memory.",
    ),
    Flag::extension(
        "encryption-key-file",
        "",
        Kind::Path(|b| &mut b.config.encryption.key_file),
        "Encrypt everything that is written to a disk (AES-256-GCM), also for a member that has data: a file of keys, each 32 \
         bytes in base64 (`openssl rand -base64 32`) on a line. The first is for what is new, the others for what is old; \
         `none` in the first place turns encryption off.",
    ),
    Flag::extension(
        "encryption-kms",
        "",
        Kind::Text(|b| &mut b.config.encryption.kms),
        "The same with a key that a KMS keeps: the socket of a plugin for Kubernetes' API servers (KMS v2), such as \
         unix:///run/kms.sock.",
    ),
    Flag::extension(
        "backup-dir",
        "",
        Kind::Path(|b| &mut b.config.backup.dir),
        "Where the leader keeps backups: snapshots in etcd's format, and what is written between them, from which \
         `kelson restore` makes any point in time. Give all members the same directory, on a disk of its own.",
    ),
    Flag::extension(
        "backup-url",
        "",
        Kind::Text(|b| &mut b.config.backup.url),
        "The same in an object store: s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX. Credentials \
         come from the environment, such as AWS_ACCESS_KEY_ID; the manual's page on object stores lists the variables.",
    ),
    Flag::extension(
        "backup-interval",
        "6h",
        Kind::Duration(|b| &mut b.config.backup.interval),
        "Backups: between two snapshots.",
    ),
    Flag::extension(
        "backup-log-interval",
        "5s",
        Kind::Duration(|b| &mut b.config.backup.log_interval),
        "Backups: how long a write may wait until it is kept.",
    ),
    Flag::extension(
        "backup-retention",
        "168h",
        Kind::Duration(|b| &mut b.config.backup.retention),
        "Backups: how far back every point in time can be had.",
    ),
];

/// Keys of the file's TLS blocks that are no flags, in etcd neither.
pub static FILE_ONLY: &[Flag] = &[
    Flag::new("client-cert-allowed-cn", "", Kind::List(|b| &mut b.config.client_tls.allowed_cns), ""),
    Flag::new("skip-client-san-verification", "false", Kind::Unused(Syntax::Bool), "")
        .ignored("a client may connect from anywhere, in etcd too"),
];

/// Flags of older releases: accepted, and no part of `--help`.
static LEGACY: &[Flag] = &[
    legacy("cluster-active-size"),
    legacy("cluster-remove-delay"),
    legacy("cluster-sync-interval"),
    legacy("config"),
    legacy("force"),
    legacy("max-result-buffer"),
    legacy("max-retry-attempts"),
    legacy("peer-heartbeat-interval"),
    legacy("peer-election-timeout"),
    legacy("retry-interval"),
    legacy("snapshot"),
    legacy("v"),
    legacy("vv"),
    legacy("enable-v2"),
    legacy("proxy"),
    legacy("proxy-failure-wait"),
    legacy("proxy-refresh-interval"),
    legacy("proxy-dial-timeout"),
    legacy("proxy-write-timeout"),
    legacy("proxy-read-timeout"),
    legacy("experimental-enable-v2v3"),
    legacy("test.coverprofile"),
    legacy("test.outputdir"),
];

const fn legacy(name: &'static str) -> Flag {
    Flag::new(name, "", Kind::Custom(|_, _| Ok(())), "").ignored(OBSOLETE)
}

/// Every flag but those of older releases.
pub fn all() -> impl Iterator<Item = &'static Flag> {
    GROUPS.iter().flat_map(|group| group.flags)
}

/// The flag of this name, if there is one. The names of etcd 3.5, which begin with `experimental-`, lead to the flag
/// that took their place.
pub fn find(name: &str) -> Option<&'static Flag> {
    let is_removed = |flag: &Flag| matches!(flag.honour, Support::Removed(_));
    let by_name = |name: &str| all().chain(LEGACY).find(|flag| flag.name == name && !is_removed(flag));
    by_name(name).or_else(|| name.strip_prefix("experimental-").and_then(by_name))
}

/// True for a flag of the Security group.
pub fn is_security(flag: &Flag) -> bool {
    SECURITY.iter().any(|other| other.name == flag.name)
}

/// Whether a flag of an older release, which may stand without a value, whatever it was then.
pub fn is_old(flag: &Flag) -> bool {
    LEGACY.iter().any(|other| std::ptr::eq(other, flag))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn flag_names_are_unique() {
        let names: Vec<_> = all().chain(LEGACY).map(|flag| flag.name).collect();
        let distinct: BTreeSet<_> = names.iter().collect();
        assert_eq!(names.len(), distinct.len());
    }

    #[test]
    fn extension_flags_use_kelson_env_prefix() {
        assert!(EXTENSIONS.iter().all(|flag| flag.env_var().starts_with("KELSON_")));
    }

    #[test]
    fn documented_defaults_match_config_defaults() {
        for flag in all().filter(|flag| !flag.default.contains("${") && !flag.default.is_empty()) {
            let mut builder = ConfigBuilder::default();
            flag.set(&mut builder, flag.default).unwrap_or_else(|error| panic!("--{}: {error}", flag.name));
            if flag.name == "log-format" {
                continue; // Not given, the output decides.
            }
            assert_eq!(builder.config, ConfigBuilder::default().config, "--{}", flag.name);
        }
    }
}
