//! What an operator may choose: [`Config`], and how it is made from flags, the environment or a file.
//!
//! Reading is a pure function of its arguments ([`Config::from_args`]); nothing here listens, opens or starts
//! anything. `main` makes a `Config`, every other module reads it.

mod args;
mod audit;
mod builder;
mod cluster;
#[doc(hidden)]
pub mod endpoint;
mod file;
pub(crate) mod flag;
#[doc(hidden)]
pub mod flags;
pub mod gates;
#[doc(hidden)]
pub mod go_parse;
#[doc(hidden)]
pub mod help;
#[doc(hidden)]
pub mod ids;
mod list;
#[doc(hidden)]
pub mod suggest;
pub(crate) mod text;
pub mod tls;
pub mod url;
mod yaml;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

pub use args::{Error, Parsed};
pub use audit::{AuditFilter, AuditLog};
// The former path of `logging`, for programs written against an earlier release.
#[doc(hidden)]
pub use crate::internal::logging;
pub use gates::FeatureGates;
pub use tls::{TlsConfig, TlsVersion};
pub use url::{Address, Scheme, Url};

/// Why something cannot be had in a build without the feature `full`.
#[cfg(not(feature = "full"))]
pub(crate) fn missing_feature(feature: &str) -> String {
    format!(
        "this binary was built without {feature}: rebuild it with kelson's `full` feature, which is enabled by \
         default"
    )
}

/// The etcd release whose behaviour clients are promised; what `/version` and `Maintenance.Status` report.
pub const ETCD_VERSION: &str = "3.7.3";
/// The etcd minor release that the cluster as a whole speaks.
pub const ETCD_CLUSTER_VERSION: &str = "3.7.0";

/// Whether nobody is to see what a flag says.
pub fn is_secret(name: &str) -> bool {
    name.contains("password") || name == "discovery-user"
}

/// The program's arguments as they may be logged and shown.
pub fn without_passwords(args: &[OsString]) -> Vec<String> {
    let mut next_is_secret = false;
    let redacted = args.iter().map(|arg| {
        let arg = arg.to_string_lossy();
        let is_value = std::mem::take(&mut next_is_secret);
        match arg.split_once('=') {
            _ if is_value => "***".to_owned(),
            Some((flag, _)) if is_secret(flag.trim_start_matches('-')) => format!("{flag}=***"),
            Some(_) => arg.into_owned(),
            None => {
                next_is_secret = arg.starts_with('-') && is_secret(arg.trim_start_matches('-'));
                arg.into_owned()
            }
        }
    });
    redacted.collect()
}

/// `major.minor` of a release, as logs, metrics and answers name it.
pub fn minor_of(version: &str) -> &str {
    version.rsplit_once('.').map_or(version, |(minor, _)| minor)
}

/// Used when `--quota-backend-bytes` is 0, as etcd.
pub const QUOTA_BYTES_DEFAULT: u64 = 2 * 1024 * 1024 * 1024;

/// All the choices of one member. Fields are named after etcd's flags and mean what they mean there, unless said.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// The member's name in `initial_cluster`.
    pub name: String,
    /// Where the member's files are; `None` keeps everything in memory and nothing over a restart.
    pub data_dir: Option<PathBuf>,
    /// Where the Raft log is, when not below `data_dir`.
    pub wal_dir: Option<PathBuf>,
    /// Start as the only member of a new cluster, with the data that is there.
    pub force_new_cluster: bool,
    /// Whether an etcd member's data directory is taken over.
    pub migrate_from_etcd: bool,
    /// Whether damaged data is replaced by that of the other members. Kelson's own.
    pub resync_from_peers: bool,
    /// Answer before the log is on disk. Loses acknowledged writes when the machine stops.
    pub unsafe_no_fsync: bool,

    /// gRPC, and HTTP too unless `listen_client_http_urls` is set.
    pub listen_client_urls: Vec<Url>,
    /// HTTP only; when set, `listen_client_urls` serve gRPC only.
    pub listen_client_http_urls: Vec<Url>,
    /// `/metrics` and the health pages.
    pub listen_metrics_urls: Vec<Url>,
    /// What other members connect to.
    pub listen_peer_urls: Vec<Url>,
    /// What this member tells clients to use.
    pub advertise_client_urls: Vec<Url>,
    /// What this member tells the others to use; also decides its id.
    pub initial_advertise_peer_urls: Vec<Url>,
    /// Members by name at the first start of the cluster.
    pub initial_cluster: BTreeMap<String, Vec<Url>>,
    /// How the members are found, where they are not named.
    pub discovery: Discovery,
    /// Why the fields above make no cluster with this member in it. As with etcd only a first start asks: a member that has
    /// data knows its cluster.
    pub initial_refusal: Option<String>,
    /// Whether a first start makes a cluster or joins one.
    pub initial_cluster_state: ClusterState,
    /// Enters the ids, so that clusters made alike are not mistaken for each other.
    pub initial_cluster_token: String,

    /// TLS of `listen_client_urls`, `listen_client_http_urls` and `listen_metrics_urls`, where those say https.
    pub client_tls: TlsConfig,
    /// TLS between members, where their URLs say https.
    pub peer_tls: TlsConfig,
    /// The oldest version of TLS that is spoken.
    pub tls_min_version: TlsVersion,
    /// The newest; `None` is no limit.
    pub tls_max_version: Option<TlsVersion>,
    /// Names out of [`tls::CIPHER_SUITES`]; empty is all. As with etcd, those of TLS 1.3 are always on.
    pub cipher_suites: Vec<&'static str>,
    /// How long a certificate made by `auto_tls` is valid, in years.
    pub self_signed_cert_validity_years: u32,

    /// What users' tokens are.
    pub auth_token: AuthToken,
    /// How long a token counts that nobody uses.
    pub auth_token_ttl: Duration,
    /// Cost of a password's hash: so many doublings of its work.
    pub bcrypt_cost: u32,

    /// A leader's heartbeat, in milliseconds.
    pub heartbeat_interval_ms: u64,
    /// Silence after which a follower stands for election, in milliseconds.
    pub election_timeout_ms: u64,
    /// Ask for votes before raising the term.
    pub pre_vote: bool,
    /// Refuse membership changes that would lose quorum.
    pub strict_reconfig_check: bool,
    /// Most learners in a cluster.
    pub max_learners: usize,
    /// Applied entries between two snapshots.
    pub snapshot_count: u64,
    /// Log entries kept behind a snapshot for slow followers.
    pub snapshot_catchup_entries: u64,
    /// Log bytes between two snapshots, and kept behind one; 0 is by the size of the store.
    pub snapshot_log_bytes: u64,

    /// Most bytes that the store may take before it refuses writes; `None` is no limit.
    pub quota_backend_bytes: Option<u64>,
    /// What is compacted without being asked.
    pub auto_compaction: AutoCompaction,
    /// `None`: a compaction goes in slices that are too short to be felt, and needs no pauses.
    pub compaction_pauses: Option<CompactionPauses>,
    /// Between two comparisons of all members' hashes; zero is never.
    pub corrupt_check_time: Duration,
    /// Between two comparisons of compaction hashes, when that gate is on.
    pub compact_hash_check_time: Duration,

    /// How much a defragmentation at the start would have to free; 0 asks for none.
    pub bootstrap_defrag_threshold_megabytes: u64,

    /// Most operations in one transaction, in each of its lists.
    pub max_txn_ops: usize,
    /// Most bytes of one request, without gRPC's overhead.
    pub max_request_bytes: usize,
    /// Most streams of one client connection.
    pub max_concurrent_streams: u32,
    /// Least time between two pings of a client, who is sent away otherwise.
    pub grpc_keepalive_min_time: Duration,
    /// How often clients may call.
    pub rate_limits: RateLimits,
    /// Between two pings of a silent client; zero is never.
    pub grpc_keepalive_interval: Duration,
    /// How long a client may take to answer a ping before it is closed.
    pub grpc_keepalive_timeout: Duration,
    /// SO_REUSEPORT on listeners.
    pub socket_reuse_port: bool,
    /// SO_REUSEADDR on listeners.
    pub socket_reuse_address: bool,
    /// Between two progress notifications on an idle watch that asked for them.
    pub watch_progress_notify_interval: Duration,
    /// Serve the JSON gateway.
    pub enable_grpc_gateway: bool,
    /// Web origins that may use the HTTP API and WebSockets; empty or `*` is all.
    pub cors: Vec<String>,
    /// Host names that plain HTTP requests may name; empty or `*` is all.
    pub host_whitelist: Vec<String>,

    /// How much is measured.
    pub metrics: MetricsLevel,
    /// Profiles at `/debug/pprof/`.
    pub enable_pprof: bool,
    /// Traces of calls.
    pub distributed_tracing: DistributedTracing,
    /// A unary request that takes longer is logged.
    pub warning_unary_request_duration: Duration,
    /// An apply that takes longer is logged.
    pub warning_apply_duration: Duration,
    /// What is logged, how and where.
    pub log: Log,
    /// Which calls are written down, and where. Kelson's own.
    pub audit_log: AuditLog,
    /// The flags that were given, in whatever way, as they were written; without passwords. For people who ask.
    pub settings: BTreeMap<&'static str, String>,
    /// etcd's switches for features.
    pub feature_gates: FeatureGates,

    /// The status page at `/ui`. Kelson's own.
    pub enable_ui: bool,
    /// Where that page asks for faults, in `kelson dev`. There is no flag for it.
    pub control_url: Option<String>,
    /// Threads that serve connections; 0 is one for each two cores. Kelson's own.
    pub io_threads: usize,
    /// Most connections of clients at once. Kelson's own.
    pub max_connections: usize,
    /// Memory that the process may have; 0 is what its container or its machine has. Kelson's own.
    ///
    /// This and `hot_bytes` are the process's: of members that share one, all go by what the last one was started with, and each
    /// takes its shares of the whole limit.
    pub memory_limit_bytes: u64,
    /// Bytes of records that are taken to fit into it; 0 is two thirds of it. Kelson's own.
    pub hot_bytes: u64,
    /// Bytes of answers that clients may leave unread, all together, and of requests that they may leave unfinished; 0 is an
    /// eighth of the memory. Kelson's own.
    pub unread_answer_bytes: usize,
    /// What is left free on the disk when writes are refused. Kelson's own.
    pub disk_reserve: DiskReserve,
    /// Which backups are kept, and where. Kelson's own.
    pub backup: Backup,
    /// Who keeps the keys for encryption at rest. Kelson's own.
    pub encryption: Encryption,
}

/// Who keeps the keys with which everything is encrypted that the member writes to a disk. Nobody: it is in clear.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Encryption {
    /// A file with keys, one a line; `cipher` says how it looks.
    pub key_file: Option<PathBuf>,
    /// The socket of a KMS plugin, `unix:///…`. If there is a file as well, this comes first.
    pub kms: String,
    /// No new data key is made, whatever the first of these is: for tools that read a member's data, whose next start has to know all
    /// keys.
    pub is_for_reading: bool,
}

impl Encryption {
    /// The same keys, to read what is there.
    #[must_use]
    pub fn for_reading(&self) -> Self {
        Self { is_for_reading: true, ..self.clone() }
    }
}

/// Which backups are kept, and where.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backup {
    /// The directory.
    pub dir: Option<PathBuf>,
    /// Or the place in an object store. Without either there are none.
    pub url: String,
    /// Between two snapshots.
    pub interval: Duration,
    /// Between two looks for entries that were committed since.
    pub log_interval: Duration,
    /// How far back every point in time can be had.
    pub retention: Duration,
}

impl Default for Backup {
    fn default() -> Self {
        Self {
            dir: None,
            url: String::new(),
            interval: Duration::from_secs(6 * 60 * 60),
            log_interval: Duration::from_secs(5),
            retention: Duration::from_secs(7 * 24 * 60 * 60),
        }
    }
}

/// How the members of a new cluster find each other: by SRV records of a domain, or at another cluster where each writes
/// itself down. Nothing of it is given where they are named.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Discovery {
    /// The domain.
    pub srv: String,
    /// A suffix of the records' names.
    pub srv_name: String,
    /// The new cluster's name at the other one.
    pub token: String,
    /// Client addresses of the other one.
    pub endpoints: Vec<String>,
    /// How long a connection to it may take.
    pub dial_timeout: Duration,
    /// How long it may take to answer.
    pub request_timeout: Duration,
    /// Silence after which a connection is tried for life.
    pub keepalive_time: Duration,
    /// How long that may take.
    pub keepalive_timeout: Duration,
    /// Without TLS.
    pub insecure_transport: bool,
    /// With TLS, but whoever answers is believed.
    pub insecure_skip_tls_verify: bool,
    /// The certificate to show.
    pub cert_file: Option<PathBuf>,
    /// Its key.
    pub key_file: Option<PathBuf>,
    /// Who vouches for the other cluster.
    pub ca_file: Option<PathBuf>,
    /// A user there, perhaps with his password behind a colon.
    pub user: String,
    /// His password.
    pub password: String,
}

impl Default for Discovery {
    fn default() -> Self {
        Self {
            srv: String::new(),
            srv_name: String::new(),
            token: String::new(),
            endpoints: Vec::new(),
            dial_timeout: Duration::from_secs(2),
            request_timeout: Duration::from_secs(5),
            keepalive_time: Duration::from_secs(2),
            keepalive_timeout: Duration::from_secs(6),
            insecure_transport: true,
            insecure_skip_tls_verify: false,
            cert_file: None,
            key_file: None,
            ca_file: None,
            user: String::new(),
            password: String::new(),
        }
    }
}

impl Discovery {
    /// True if the settings select TLS for an endpoint whose scheme leaves the choice open.
    pub fn implies_tls(&self) -> bool {
        self.insecure_skip_tls_verify
            || !self.insecure_transport
            || [&self.cert_file, &self.key_file, &self.ca_file].into_iter().any(Option::is_some)
    }

    /// Whether members are to be found.
    pub fn is_enabled(&self) -> bool {
        !self.srv.is_empty() || !self.endpoints.is_empty()
    }
}

/// What users' tokens are.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum AuthToken {
    /// Letters, which each member remembers.
    #[default]
    Simple,
    /// Signed texts that say whose they are.
    Jwt(JwtOptions),
}

/// How tokens are signed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JwtOptions {
    /// The method's name in the token.
    pub sign_method: String,
    /// The key to verify with, where it is not in the private one.
    pub public_key: Option<PathBuf>,
    /// The key to sign with, or the secret; without it no token is made here.
    pub private_key: Option<PathBuf>,
    /// How long a token counts.
    pub ttl: Duration,
}

/// What is left free on the disk when writes are refused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DiskReserve {
    /// 64 MiB, or an eighth of the file system where that is less.
    #[default]
    Usual,
    /// So many bytes.
    Bytes(u64),
    /// Nothing.
    Off,
}

/// Whether a first start makes a cluster or joins one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterState {
    /// Make the cluster of `initial_cluster`.
    New,
    /// Join the cluster that is there.
    Existing,
}

/// What is compacted without being asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    /// Nothing.
    Off,
    /// All that is older than this.
    Periodic(Duration),
    /// All but this many revisions.
    Revision(i64),
}

/// Calls that may begin in a second; 0 is any number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RateLimits {
    /// Of each address.
    pub by_address: u32,
    /// Of each user who has logged in.
    pub by_user: u32,
}

/// Pauses in a compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompactionPauses {
    /// Revisions that are dropped between two of them.
    pub revisions: usize,
    /// How long each is.
    pub time: Duration,
}

/// How much is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricsLevel {
    /// Counters and gauges.
    Basic,
    /// Also how long every gRPC method takes.
    Extensive,
}

/// Traces of calls, and the collector that gets them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DistributedTracing {
    /// Whether there are any.
    pub is_on: bool,
    /// Host and port of the collector, which takes OTLP by gRPC.
    pub address: String,
    /// What the member is called there.
    pub service_name: String,
    /// Which of the members it is; empty is unsaid.
    pub instance_id: String,
    /// Of a million calls whose caller has not decided, so many are traced.
    pub samples_per_million: u32,
}

impl Default for DistributedTracing {
    fn default() -> Self {
        Self {
            is_on: false,
            address: "localhost:4317".into(),
            service_name: "etcd".into(),
            instance_id: String::new(),
            samples_per_million: 0,
        }
    }
}

/// What is logged, how and where.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Log {
    /// The least severe level that is written.
    pub level: LogLevel,
    /// How a line looks; `None` is JSON, or for people when the output is a terminal.
    pub format: Option<LogFormat>,
    /// Where lines go; each gets every line.
    pub outputs: Vec<LogOutput>,
    /// When a file is put aside; `None` is never.
    pub rotation: Option<crate::logging::Rotation>,
    /// The newest warnings, for people who ask; filled by [`logging::init`].
    pub recent: crate::logging::Recent,
}

/// etcd's log levels. `Panic` and `Fatal` write errors only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "the variants are standard log levels")]
pub enum LogLevel {
    Debug,
    Info,
    Warn,
    Error,
    Panic,
    Fatal,
}

/// How a log line looks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// One JSON object a line.
    Json,
    /// For people.
    Console,
}

/// Where log lines go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogOutput {
    /// Standard error; etcd's `default` and `stderr`.
    Stderr,
    /// Standard output.
    Stdout,
    /// systemd's journal, message by message.
    Journal,
    /// Appended to a file.
    File(PathBuf),
    /// Nowhere.
    Off,
}

impl Default for Config {
    /// etcd's defaults: data in `default.etcd`, clients on 127.0.0.1:2379.
    fn default() -> Self {
        let client = || vec![local_url(2379)];
        let peer = || vec![local_url(2380)];
        Self {
            name: "default".into(),
            data_dir: Some("default.etcd".into()),
            wal_dir: None,
            force_new_cluster: false,
            migrate_from_etcd: false,
            resync_from_peers: false,
            unsafe_no_fsync: false,
            listen_client_urls: client(),
            listen_client_http_urls: Vec::new(),
            listen_metrics_urls: Vec::new(),
            listen_peer_urls: peer(),
            advertise_client_urls: client(),
            initial_advertise_peer_urls: peer(),
            initial_cluster: BTreeMap::from([("default".into(), peer())]),
            discovery: Discovery::default(),
            initial_refusal: None,
            initial_cluster_state: ClusterState::New,
            initial_cluster_token: "etcd-cluster".into(),
            client_tls: TlsConfig::default(),
            peer_tls: TlsConfig::default(),
            tls_min_version: TlsVersion::Tls12,
            tls_max_version: None,
            cipher_suites: Vec::new(),
            self_signed_cert_validity_years: 1,
            auth_token: AuthToken::Simple,
            auth_token_ttl: Duration::from_secs(300),
            bcrypt_cost: 10,
            heartbeat_interval_ms: 100,
            election_timeout_ms: 1000,
            pre_vote: true,
            strict_reconfig_check: true,
            max_learners: 1,
            snapshot_count: 10_000,
            snapshot_catchup_entries: 5_000,
            snapshot_log_bytes: 0,
            quota_backend_bytes: Some(QUOTA_BYTES_DEFAULT),
            auto_compaction: AutoCompaction::Off,
            compaction_pauses: None,
            corrupt_check_time: Duration::ZERO,
            compact_hash_check_time: Duration::from_secs(60),
            bootstrap_defrag_threshold_megabytes: 0,
            max_txn_ops: 128,
            max_request_bytes: 1_572_864,
            max_concurrent_streams: u32::MAX,
            grpc_keepalive_min_time: Duration::from_secs(5),
            rate_limits: RateLimits::default(),
            grpc_keepalive_interval: Duration::from_secs(2 * 60 * 60),
            grpc_keepalive_timeout: Duration::from_secs(20),
            socket_reuse_port: false,
            socket_reuse_address: false,
            watch_progress_notify_interval: Duration::from_secs(10 * 60),
            enable_grpc_gateway: true,
            cors: vec!["*".into()],
            host_whitelist: vec!["*".into()],
            metrics: MetricsLevel::Basic,
            enable_pprof: false,
            distributed_tracing: DistributedTracing::default(),
            warning_unary_request_duration: Duration::from_millis(300),
            warning_apply_duration: Duration::from_millis(100),
            log: Log {
                level: LogLevel::Info,
                format: None,
                outputs: vec![LogOutput::Stderr],
                rotation: None,
                recent: crate::logging::Recent::default(),
            },
            audit_log: AuditLog::default(),
            settings: BTreeMap::new(),
            feature_gates: FeatureGates::default(),
            enable_ui: false,
            control_url: None,
            io_threads: 0,
            max_connections: 10_000,
            disk_reserve: DiskReserve::Usual,
            memory_limit_bytes: 0,
            hot_bytes: 0,
            unread_answer_bytes: 0,
            backup: Backup::default(),
            encryption: Encryption::default(),
        }
    }
}

impl Config {
    /// From which address the other members are to see this one come, for their certificates may demand it; `None` leaves that to the
    /// system. As etcd chooses it: the first that is advertised to them, but for names and for those that lead nowhere else.
    pub fn peer_source(&self) -> Option<IpAddr> {
        let advertised = self.initial_advertise_peer_urls.iter().filter_map(|url| url.host().parse::<IpAddr>().ok());
        let mut sources = advertised.filter(|address| !address.is_loopback() && !address.is_unspecified());
        sources.next().filter(|_| self.feature_gates.is_on("SetMemberLocalAddr"))
    }

    /// A member for tests and for `kelson dev`: in memory only, on a free port of 127.0.0.1, quiet, no peers' port.
    pub fn for_test() -> Self {
        Self {
            data_dir: None,
            listen_client_urls: vec![Url::parse("http://127.0.0.1:0").expect("the URL is valid")],
            listen_peer_urls: Vec::new(),
            io_threads: 1,
            log: Log {
                level: LogLevel::Error,
                format: None,
                outputs: vec![LogOutput::Off],
                rotation: None,
                recent: crate::logging::Recent::default(),
            },
            ..Self::default()
        }
    }
}

/// As etcd's defaults are written.
fn local_url(port: u16) -> Url {
    Url::parse(&format!("http://localhost:{port}")).expect("a valid URL by construction")
}

#[cfg(test)]
pub mod tests;
