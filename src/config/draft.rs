//! A [`Config`] in the making: the fields that flags fill one by one, and the rules that hold between them.
//!
//! The texts of etcd's own rules are etcd's, because operators search for them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::path::PathBuf;
use std::time::Duration;

use super::gates::Gate;
use super::list::{parse_urls, split_list};
use super::number::{parse_bytes, parse_duration, parse_int, parse_uint};
use super::tls::{self, TlsVersion};
use super::{
    AuditFilter, AuthToken, AutoCompaction, ClusterState, CompactionPauses, Config, DiskReserve, JwtOptions, LogFormat,
    LogLevel, LogOutput, MetricsLevel, QUOTA_BYTES_DEFAULT, Url, is_secret,
};

/// A message between members has 64 MiB, and more than a request in it.
const REQUEST_BYTES_LIMIT: usize = 48 << 20;
/// How long a signed token counts, unless it is said.
const JWT_TTL: Duration = Duration::from_secs(5 * 60);
/// Longest election timeout, in milliseconds, as etcd.
const ELECTION_TIMEOUT_MS_MAX: u64 = 50_000;
/// Least number of heartbeats in an election timeout, as etcd.
const HEARTBEATS_PER_ELECTION_MIN: u64 = 5;

/// A sampling rate by which every call is traced.
const SAMPLES_ALL: u32 = 1_000_000;

/// etcd's pauses in a compaction, which are there because one without them is felt.
const COMPACTION_PAUSES: CompactionPauses = CompactionPauses { revisions: 1000, time: Duration::from_millis(10) };

/// Schemes of URLs, as etcd has them.
const SCHEMES: [&str; 4] = ["http://", "https://", "unix://", "unixs://"];

/// The stages of etcd's way out of version 2 that it still takes.
const V2_DEPRECATIONS: [&str; 4] = ["write-only", "write-only-skip-check", "write-only-drop-data", "gone"];

/// A configuration in the making.
pub struct Draft {
    /// What is known so far; the defaults at first.
    pub config: Config,
    /// `--auto-compaction-mode`, which gives the retention its meaning.
    pub compaction_mode: String,
    /// `--auto-compaction-retention`.
    pub compaction_retention: String,
    /// `--cipher-suites`.
    pub cipher_suites: Vec<String>,
    /// Whether it comes from a configuration file.
    is_of_file: bool,
    /// `--tls-min-version`; empty is the default.
    pub tls_min_version: String,
    /// `--tls-max-version`; empty is no limit.
    pub tls_max_version: String,
    /// `--enable-log-rotation`.
    pub rotates_log: bool,
    /// `--log-rotation-config-json`.
    pub log_rotation: String,
    /// `--distributed-tracing-sampling-rate`.
    sampling_rate: i64,
    /// `--compaction-batch-limit` and `--compaction-sleep-interval`.
    pub compaction_pauses: CompactionPauses,
    /// Flags that were given, in whatever way.
    given: BTreeSet<&'static str>,
    /// What they said.
    settings: BTreeMap<&'static str, String>,
    warnings: Vec<String>,
    refusals: Vec<String>,
}

impl Default for Draft {
    fn default() -> Self {
        Self {
            config: Config::default(),
            compaction_mode: "periodic".into(),
            compaction_retention: "0".into(),
            cipher_suites: Vec::new(),
            is_of_file: false,
            tls_min_version: String::new(),
            tls_max_version: String::new(),
            rotates_log: false,
            log_rotation: "{}".into(),
            sampling_rate: 0,
            compaction_pauses: COMPACTION_PAUSES,
            given: BTreeSet::new(),
            settings: BTreeMap::new(),
            warnings: Vec::new(),
            refusals: Vec::new(),
        }
    }
}

impl Draft {
    /// Nothing yet, of a configuration file.
    pub fn of_file() -> Self {
        Self { is_of_file: true, ..Self::default() }
    }

    /// Notes that a flag was given; `false` if it was already.
    pub fn note_given(&mut self, name: &'static str) -> bool {
        self.given.insert(name)
    }

    /// Keeps what a flag was set to, unless nobody may see it.
    pub fn note_setting(&mut self, name: &'static str, text: &str) {
        if !is_secret(name) {
            self.settings.insert(name, text.to_owned());
        }
    }

    /// Whether a flag was given.
    pub fn is_given(&self, name: &str) -> bool {
        self.given.contains(name)
    }

    /// All flags that were given.
    pub fn given(&self) -> &BTreeSet<&'static str> {
        &self.given
    }

    /// Notes something to tell the operator once the log is open.
    pub fn warn(&mut self, warning: String) {
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }

    /// Notes something that must stop the start.
    pub fn refuse(&mut self, refusal: String) {
        self.refusals.push(refusal);
    }

    /// `--data-dir`; empty is the default, which follows the name.
    pub fn set_data_dir(&mut self, text: &str) -> Result<(), String> {
        self.config.data_dir = (!text.is_empty()).then(|| text.into());
        Ok(())
    }

    /// `--wal-dir`; empty is below the data directory.
    pub fn set_wal_dir(&mut self, text: &str) -> Result<(), String> {
        self.config.wal_dir = (!text.is_empty()).then(|| text.into());
        Ok(())
    }

    /// `--quota-backend-bytes`: 0 is the default, negative no limit.
    pub fn set_quota(&mut self, text: &str) -> Result<(), String> {
        self.config.quota_backend_bytes = match parse_int(text)? {
            0 => Some(QUOTA_BYTES_DEFAULT),
            bytes => u64::try_from(bytes).ok(),
        };
        Ok(())
    }

    /// `--max-snapshots`: a number, of no use but to be warned of.
    pub fn set_max_snapshots(&mut self, text: &str) -> Result<(), String> {
        parse_uint(text)?;
        self.warn("--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.".into());
        Ok(())
    }

    /// `--v2-deprecation`: one of etcd's stages, of no use but to be warned of.
    pub fn set_v2_deprecation(&mut self, text: &str) -> Result<(), String> {
        if !V2_DEPRECATIONS.contains(&text) {
            return Err(format!("invalid value \"{text}\""));
        }
        self.warn(
            "--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value is enforced, ignoring user \
             input."
                .into(),
        );
        Ok(())
    }

    /// `--discovery-fallback`, of the discovery that is gone.
    pub fn set_discovery_fallback(&mut self, text: &str) -> Result<(), String> {
        match text {
            "exit" => Ok(()),
            "proxy" => {
                self.refuse("v2 proxy is deprecated, and --discovery-fallback can't be configured as \"proxy\"".into());
                Ok(())
            }
            _ => Err("invalid value".into()),
        }
    }

    /// `--cors`: origins, of which etcd looks at the scheme, too.
    pub fn set_cors(&mut self, text: &str) -> Result<(), String> {
        let origins = split_list(text);
        let is_url = |origin: &str| SCHEMES.iter().any(|scheme| origin.starts_with(scheme));
        if let Some(origin) = origins.iter().find(|origin| *origin != "*" && !is_url(origin)) {
            return Err(format!("URL scheme must be http, https, unix, or unixs: {origin}"));
        }
        self.config.cors = origins;
        Ok(())
    }

    /// `--distributed-tracing-sampling-rate`. As with etcd it matters only where calls are traced.
    pub fn set_sampling_rate(&mut self, text: &str) -> Result<(), String> {
        self.sampling_rate = parse_int(text)?;
        Ok(())
    }

    /// `--auth-token`. As with etcd, one that means nothing can be read, and may not be.
    pub fn set_auth_token(&mut self, text: &str) -> Result<(), String> {
        match self.read_auth_token(text) {
            Ok(token) => self.config.auth_token = token,
            Err(error) => self.refuse(error),
        }
        Ok(())
    }

    fn read_auth_token(&mut self, text: &str) -> Result<AuthToken, String> {
        let invalid = |reason: String| format!("--auth-token: auth: invalid auth options: {reason}");
        let (kind, rest) = text.split_once(',').map_or((text, None), |(kind, rest)| (kind, Some(rest)));
        let mut options = BTreeMap::new();
        for option in rest.into_iter().flat_map(|rest| rest.split(',')) {
            let Some((name, value)) = option.split_once('=').filter(|(_, value)| !value.contains('=')) else {
                return Err(invalid(format!("option {option:?}: expected NAME=VALUE with exactly one '='")));
            };
            if options.insert(name, value).is_some() {
                return Err(invalid(format!("option {option:?}: expected {name:?} only once")));
            }
        }
        let mut take = |name| options.remove(name).filter(|value| !value.is_empty());
        let token = match kind {
            // With an empty one etcd starts too, but lets nobody log in.
            "" | "simple" => AuthToken::Simple,
            "jwt" => AuthToken::Jwt(JwtOptions {
                sign_method: take("sign-method").unwrap_or_default().to_owned(),
                public_key: take("pub-key").map(PathBuf::from),
                private_key: take("priv-key").map(PathBuf::from),
                ttl: take("ttl").map_or(Ok(JWT_TTL), |ttl| self.read_jwt_ttl(ttl)).map_err(invalid)?,
            }),
            _ => return Err(invalid(format!("token type {kind:?}: expected simple or jwt"))),
        };
        for name in options.into_keys().filter(|_| kind == "jwt") {
            self.warn(format!("--auth-token has no option {name}"));
        }
        Ok(token)
    }

    /// The `ttl` option of `--auth-token`. etcd accepts a negative one, and issues expired tokens.
    fn read_jwt_ttl(&mut self, text: &str) -> Result<Duration, String> {
        let ttl = match text.strip_prefix('-').filter(|rest| !rest.starts_with(['+', '-'])) {
            Some(magnitude) => parse_duration(magnitude).map(|_| Duration::ZERO),
            None => parse_duration(text),
        };
        let ttl =
            ttl.map_err(|_| format!("ttl={text:?}: expected a duration with a unit, such as 600s, 10m or 24h"))?;
        if ttl.is_zero() {
            self.warn(format!("--auth-token: with ttl={text}, tokens expire immediately"));
        }
        Ok(ttl)
    }

    /// `--auth-token-ttl`; as with etcd, 0 is the default.
    pub fn set_auth_token_ttl(&mut self, text: &str) -> Result<(), String> {
        let seconds = match parse_uint(text)? {
            0 => 300,
            seconds => seconds,
        };
        self.config.auth_token_ttl = Duration::from_secs(seconds);
        Ok(())
    }

    /// `--bcrypt-cost`; as with etcd, one that bcrypt does not know is answered with a warning.
    pub fn set_bcrypt_cost(&mut self, text: &str) -> Result<(), String> {
        self.config.bcrypt_cost = match parse_uint(text)? {
            cost @ 4..=31 => cost as u32,
            cost => {
                self.warn(format!("--bcrypt-cost is 4 to 31, not {cost}; using 10"));
                10
            }
        };
        Ok(())
    }

    /// `--disk-reserve-bytes`.
    pub fn set_disk_reserve(&mut self, text: &str) -> Result<(), String> {
        self.config.disk_reserve = match parse_int(text)? {
            0 => DiskReserve::Usual,
            bytes => u64::try_from(bytes).map_or(DiskReserve::Off, DiskReserve::Bytes),
        };
        Ok(())
    }

    /// `--memory-limit`.
    pub fn set_memory_limit(&mut self, text: &str) -> Result<(), String> {
        self.config.memory_limit_bytes =
            parse_bytes(text).map_err(|_| "expected bytes, or a number such as 500MiB or 2GiB")?;
        Ok(())
    }

    /// `--hot-bytes`.
    pub fn set_hot_bytes(&mut self, text: &str) -> Result<(), String> {
        self.config.hot_bytes = parse_bytes(text).map_err(|_| "expected bytes, or a number such as 64KiB or 2GiB")?;
        Ok(())
    }

    /// `--feature-gates`; a gate that changes nothing here is told.
    pub fn set_feature_gates(&mut self, text: &str) -> Result<(), String> {
        self.config.feature_gates.set(text)?;
        let is_vain = |gate: &Gate, on: bool| on != gate.default && !gate.is_honoured;
        let changed: Vec<_> = self.config.feature_gates.iter().filter(|(gate, on)| is_vain(gate, *on)).collect();
        for (gate, on) in changed {
            self.warn(format!("the feature gate {}={on} has no effect: {}", gate.name, gate.here));
        }
        Ok(())
    }

    /// `--initial-cluster`. What is wrong with it is told by a member that needs it.
    pub fn set_initial_cluster(&mut self, text: &str) -> Result<(), String> {
        let config = &mut self.config;
        (config.initial_cluster, config.initial_refusal) = match parse_cluster(text) {
            Ok(members) => (members, None),
            Err(error) => (BTreeMap::new(), Some(format!("--initial-cluster={text}: {error}"))),
        };
        Ok(())
    }

    /// `--initial-cluster-state`.
    pub fn set_initial_cluster_state(&mut self, text: &str) -> Result<(), String> {
        self.config.initial_cluster_state = match text {
            "new" => ClusterState::New,
            "existing" => ClusterState::Existing,
            _ => return Err("invalid value".into()),
        };
        Ok(())
    }

    /// `--metrics`; as with etcd, what is not extensive is basic.
    pub fn set_metrics(&mut self, text: &str) -> Result<(), String> {
        self.config.metrics = match text {
            "basic" => MetricsLevel::Basic,
            "extensive" => MetricsLevel::Extensive,
            _ => {
                self.warn(format!("--metrics is basic or extensive, not {text}; using basic"));
                MetricsLevel::Basic
            }
        };
        Ok(())
    }

    /// `--logger`.
    pub fn set_logger(&mut self, text: &str) -> Result<(), String> {
        match text {
            "zap" => {}
            "capnslog" => self.refuse("--logger=capnslog is removed in v3.5".into()),
            _ => self.refuse(format!("unknown logger option \"{text}\"")),
        }
        Ok(())
    }

    /// `--log-outputs`.
    pub fn set_log_outputs(&mut self, text: &str) -> Result<(), String> {
        let names = split_list(text);
        if names.is_empty() {
            return Err("expected at least one output".into());
        }
        if names.len() > 1 && names.iter().any(|name| name == "default") {
            self.refuse("multi logoutput for \"default\" is not supported yet".into());
        }
        self.config.log.outputs = names
            .into_iter()
            .map(|name| match name.as_str() {
                "default" | "stderr" => LogOutput::Stderr,
                "stdout" => LogOutput::Stdout,
                "systemd/journal" => LogOutput::Journal,
                _ => LogOutput::File(name.into()),
            })
            .collect();
        Ok(())
    }

    /// `--log-level`.
    pub fn set_log_level(&mut self, text: &str) -> Result<(), String> {
        self.config.log.level = match text.to_ascii_lowercase().as_str() {
            "debug" => LogLevel::Debug,
            "info" | "" => LogLevel::Info,
            "warn" => LogLevel::Warn,
            "error" => LogLevel::Error,
            "panic" | "dpanic" => LogLevel::Panic,
            "fatal" => LogLevel::Fatal,
            _ => return Err(format!("unrecognized level: \"{text}\"")),
        };
        Ok(())
    }

    /// `--log-format`.
    pub fn set_log_format(&mut self, text: &str) -> Result<(), String> {
        self.config.log.format = Some(match text {
            "json" | "" => LogFormat::Json,
            "console" => LogFormat::Console,
            _ => {
                self.refuse(format!("unknown log format: {text}, supported values json, console"));
                return Ok(());
            }
        });
        Ok(())
    }

    /// Which calls the audit log has.
    pub fn set_audit_filter(&mut self, text: &str) -> Result<(), String> {
        self.config.audit_log.filter = AuditFilter::parse(text)?;
        Ok(())
    }

    /// How many of them.
    pub fn set_audit_sample(&mut self, text: &str) -> Result<(), String> {
        let sample = u32::try_from(parse_uint(text)?).ok().filter(|&sample| sample > 0);
        self.config.audit_log.sample = sample.ok_or("it must be 1 or more")?;
        Ok(())
    }

    /// Fills what follows from other fields and checks the rules between fields. Gives the configuration and what to
    /// warn of.
    pub fn finish(mut self) -> Result<(Config, Vec<String>), String> {
        self.follow_up();
        self.check_urls()?;
        self.check_tls()?;
        self.check_discovery()?;
        if self.config.initial_refusal.is_none() && !self.config.discovery.is_asked_for() {
            self.config.initial_refusal = self.check_cluster().err();
        }
        self.check_timing()?;
        let gates = &self.config.feature_gates;
        if gates.is_on("LeaseCheckpointPersist") && !gates.is_on("LeaseCheckpoint") {
            let text = "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint";
            return Err(text.into());
        }
        if self.config.max_request_bytes > REQUEST_BYTES_LIMIT {
            self.config.max_request_bytes = REQUEST_BYTES_LIMIT;
            self.warn(format!(
                "--max-request-bytes is taken for {REQUEST_BYTES_LIMIT}: members send each other no more"
            ));
        }
        self.check_log_rotation()?;
        self.check_backup()?;
        self.check_tracing()?;
        // 0 is the default, as with etcd, here and below.
        let (config, defaults) = (&mut self.config, Config::default());
        for (count, default) in [
            (&mut config.snapshot_count, defaults.snapshot_count),
            (&mut config.snapshot_catchup_entries, defaults.snapshot_catchup_entries),
        ] {
            if *count == 0 {
                *count = default;
            }
        }
        if config.warning_unary_request_duration.is_zero() {
            config.warning_unary_request_duration = defaults.warning_unary_request_duration;
        }
        let CompactionPauses { revisions, time } = self.compaction_pauses;
        let pauses = CompactionPauses {
            revisions: if revisions == 0 { COMPACTION_PAUSES.revisions } else { revisions },
            time: if time.is_zero() { COMPACTION_PAUSES.time } else { time },
        };
        self.config.compaction_pauses = Some(pauses).filter(|pauses| *pauses != COMPACTION_PAUSES);
        self.config.auto_compaction = parse_retention(&self.compaction_mode, &self.compaction_retention)?;
        if let AutoCompaction::Revision(revisions) = self.config.auto_compaction
            && parse_int(&self.compaction_retention).is_err()
        {
            self.warn(format!(
                "--auto-compaction-retention={} is a time, and in revision mode {revisions} revisions, so that nothing is ever \
                 compacted; give a number of revisions, or --auto-compaction-mode=periodic",
                self.compaction_retention
            ));
        }
        if !self.refusals.is_empty() {
            return Err(self.refusals.join("\n"));
        }
        self.config.settings = self.settings;
        Ok((self.config, self.warnings))
    }

    /// What was not given follows the name.
    fn follow_up(&mut self) {
        let config = &mut self.config;
        if config.name.is_empty() {
            config.name = Config::default().name;
        }
        if !self.given.contains("data-dir") || config.data_dir.is_none() {
            config.data_dir = Some(format!("{}.etcd", config.name).into());
        }
        // As etcd: who listens everywhere is to be found at the machine's own address, unless he says where.
        for (flag, listens, advertised) in [
            ("initial-advertise-peer-urls", &config.listen_peer_urls, &mut config.initial_advertise_peer_urls),
            // Only a file may leave it out.
            ("advertise-client-urls", &config.listen_client_urls, &mut config.advertise_client_urls),
        ] {
            let port = listens.first().filter(|url| url.host() == "0.0.0.0").and_then(Url::port);
            if !self.given.contains(flag)
                && let (Some(port), Some(ip)) = (port, own_address())
                && let Ok(urls) = parse_urls(&format!("http://{ip}:{port}"))
            {
                *advertised = urls;
            }
        }
        if !self.given.contains("initial-cluster") {
            let urls = config.initial_advertise_peer_urls.clone();
            config.initial_cluster = BTreeMap::from([(config.name.clone(), urls)]);
        }
    }

    fn check_backup(&self) -> Result<(), String> {
        let backup = &self.config.backup;
        if backup.dir.is_some() && !backup.url.is_empty() {
            return Err("backups go to --backup-dir or to --backup-url: give one of them".into());
        }
        for (name, interval) in [("backup-interval", backup.interval), ("backup-log-interval", backup.log_interval)] {
            if interval.is_zero() {
                return Err(format!(
                    "--{name} must be longer than 0; without --backup-dir and --backup-url there are no backups"
                ));
            }
        }
        Ok(())
    }

    fn check_urls(&self) -> Result<(), String> {
        // A file keeps the default, as with etcd.
        if !self.is_of_file && self.is_given("listen-client-urls") && !self.is_given("advertise-client-urls") {
            return Err("--advertise-client-urls is required when --listen-client-urls is set explicitly".into());
        }
        let config = &self.config;
        let listen = [
            ("listen-peer-urls", &config.listen_peer_urls),
            ("listen-client-urls", &config.listen_client_urls),
            ("listen-client-http-urls", &config.listen_client_http_urls),
            ("listen-metrics-urls", &config.listen_metrics_urls),
        ];
        for url in listen.iter().flat_map(|(_, urls)| urls.iter()) {
            url.listen_address()?;
        }
        let advertised = [
            ("initial-advertise-peer-urls", &config.initial_advertise_peer_urls),
            ("advertise-client-urls", &config.advertise_client_urls),
        ];
        for url in advertised.iter().flat_map(|(_, urls)| urls.iter()) {
            if url.host().is_empty() {
                return Err(format!("unexpected empty host ({url})"));
            }
        }
        Ok(())
    }

    fn check_tls(&mut self) -> Result<(), String> {
        if !self.tls_min_version.is_empty() {
            self.config.tls_min_version =
                TlsVersion::parse(&self.tls_min_version).map_err(|error| format!("--tls-min-version: {error}"))?;
        }
        if !self.tls_max_version.is_empty() {
            let version = TlsVersion::parse(&self.tls_max_version);
            self.config.tls_max_version = Some(version.map_err(|error| format!("--tls-max-version: {error}"))?);
        }
        let (cipher_suites, missing) = tls::parse_suites(&self.cipher_suites)?;
        self.config.cipher_suites = cipher_suites;
        for warning in missing.into_iter().chain(tls::check(&mut self.config)?) {
            self.warn(warning);
        }
        Ok(())
    }

    /// By etcd's rules members are named, or found in one way.
    fn check_discovery(&self) -> Result<(), String> {
        let Config { discovery, initial_cluster, initial_refusal, .. } = &self.config;
        let are_named = self.is_given("initial-cluster") && (!initial_cluster.is_empty() || initial_refusal.is_some());
        let ways = [are_named, !discovery.srv.is_empty(), !discovery.endpoints.is_empty()];
        if ways.into_iter().filter(|&is_given| is_given).count() > 1 {
            return Err("multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \
                        \"discovery-endpoints\" or \"discovery-srv\""
                .into());
        }
        if discovery.token.is_empty() != discovery.endpoints.is_empty() {
            return Err("both --discovery-token and --discovery-endpoints must be set".into());
        }
        if discovery.is_asked_for() && discovery.cert_file.is_some() != discovery.key_file.is_some() {
            return Err("--discovery-cert and --discovery-key go together".into());
        }
        Ok(())
    }

    fn check_cluster(&self) -> Result<(), String> {
        let config = &self.config;
        let Some(urls) = config.initial_cluster.get(&config.name) else {
            return Err(format!("couldn't find local name \"{}\" in the initial cluster configuration", config.name));
        };
        let advertised = &config.initial_advertise_peer_urls;
        // A member that joins is known by what the cluster was told.
        if config.initial_cluster_state == ClusterState::New && !is_same_hosts(urls, advertised) {
            return Err(format!(
                "--initial-cluster has {} but missing from --initial-advertise-peer-urls={}",
                urls.iter().map(|url| format!("{}={url}", config.name)).collect::<Vec<_>>().join(","),
                advertised.iter().map(ToString::to_string).collect::<Vec<_>>().join(","),
            ));
        }
        Ok(())
    }

    fn check_log_rotation(&mut self) -> Result<(), String> {
        if !self.rotates_log {
            return Ok(());
        }
        let log = &mut self.config.log;
        if log.outputs.iter().filter(|output| matches!(output, LogOutput::File(_))).count() != 1 {
            return Err("--log-outputs requires a single file path when --log-rotate-config-json is defined".into());
        }
        let rotation = serde_json::from_str(&self.log_rotation);
        log.rotation = Some(rotation.map_err(|error| format!("improperly formatted log rotation config: {error}"))?);
        Ok(())
    }

    fn check_tracing(&mut self) -> Result<(), String> {
        let tracing = &mut self.config.distributed_tracing;
        if !tracing.is_on {
            return Ok(());
        }
        let samples = u32::try_from(self.sampling_rate).ok().filter(|&samples| samples <= SAMPLES_ALL);
        tracing.samples_per_million = samples.ok_or_else(|| {
            let side = if self.sampling_rate < 0 { "positive".into() } else { format!("less than {SAMPLES_ALL}") };
            format!("distributed tracing configurition is not valid: (tracing sampling rate must be {side})")
        })?;
        let address = &tracing.address;
        let is_address = format!("http://{address}/")
            .parse::<http::Uri>()
            .is_ok_and(|url| url.port().is_some() && url.path() == "/");
        if is_address { Ok(()) } else { Err(format!("--distributed-tracing-address={address} is no host:port")) }
    }

    fn check_timing(&self) -> Result<(), String> {
        if self.config.compact_hash_check_time.is_zero() {
            return Err("--compact-hash-check-time must be >0 (set to 0s)".into());
        }
        let (heartbeat, election) = (self.config.heartbeat_interval_ms, self.config.election_timeout_ms);
        if heartbeat == 0 {
            return Err("--heartbeat-interval must be >0 (set to 0ms)".into());
        }
        if election == 0 {
            return Err("--election-timeout must be >0 (set to 0ms)".into());
        }
        if heartbeat.saturating_mul(HEARTBEATS_PER_ELECTION_MIN) > election {
            return Err(format!(
                "--election-timeout[{election}ms] should be at least as 5 times as --heartbeat-interval[{heartbeat}ms]"
            ));
        }
        if election > ELECTION_TIMEOUT_MS_MAX {
            return Err(format!(
                "--election-timeout[{election}ms] is too long, and should be set less than {ELECTION_TIMEOUT_MS_MAX}ms"
            ));
        }
        Ok(())
    }
}

/// `name=url`, a name once for each of its URLs.
fn parse_cluster(text: &str) -> Result<BTreeMap<String, Vec<Url>>, String> {
    let mut members = BTreeMap::<String, Vec<Url>>::new();
    for part in split_list(text) {
        let (name, url) = part
            .split_once('=')
            .filter(|(name, url)| !name.is_empty() && !url.is_empty())
            .ok_or_else(|| format!("expected name=url instead of {part}"))?;
        members.entry(name.to_owned()).or_default().extend(parse_urls(url)?);
    }
    for urls in members.values_mut() {
        urls.sort();
        urls.dedup();
    }
    Ok(members)
}

/// Whether two lists name the same places. As etcd looks names up, `localhost` and 127.0.0.1 are one; other names are
/// compared as they are written.
fn is_same_hosts(left: &[Url], right: &[Url]) -> bool {
    let places = |urls: &[Url]| -> BTreeSet<String> {
        urls.iter().map(|url| url.to_string().replace("://localhost:", "://127.0.0.1:")).collect()
    };
    places(left) == places(right)
}

/// From where this machine reaches others. Nothing is sent.
fn own_address() -> Option<IpAddr> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect((Ipv4Addr::new(192, 0, 2, 1), 9)).ok()?;
    socket.local_addr().ok().map(|address| address.ip())
}

/// The meaning of mode and retention: a bare number is hours, or revisions. A time is its nanoseconds where revisions are
/// asked for, as with etcd.
fn parse_retention(mode: &str, retention: &str) -> Result<AutoCompaction, String> {
    const SECONDS_PER_HOUR: u64 = 3600;
    let retention = if retention.is_empty() { "0" } else { retention };
    let wrong = |error: String| format!("error parsing CompactionRetention: \"{retention}\": {error}");
    match mode {
        "revision" => {
            let nanoseconds =
                |_| parse_duration(retention).map(|time| i64::try_from(time.as_nanos()).unwrap_or(i64::MAX));
            match parse_int(retention).or_else(nanoseconds).map_err(wrong)? {
                0 => Ok(AutoCompaction::Off),
                revisions if revisions > 0 => Ok(AutoCompaction::Revision(revisions)),
                _ => Err(wrong("negative".into())),
            }
        }
        "periodic" => {
            let period = match retention.parse::<u64>() {
                Ok(hours) => Duration::from_secs(hours.saturating_mul(SECONDS_PER_HOUR)),
                Err(_) => parse_duration(retention).map_err(wrong)?,
            };
            Ok(if period.is_zero() { AutoCompaction::Off } else { AutoCompaction::Periodic(period) })
        }
        "" => Err("undefined auto-compaction-mode".into()),
        _ => Err(format!("unknown auto-compaction-mode \"{mode}\"")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_counts_hours_time_or_revisions() {
        let hours = |hours: u64| AutoCompaction::Periodic(Duration::from_secs(hours * 3600));
        for (mode, retention, expected) in [
            ("periodic", "0", AutoCompaction::Off),
            ("periodic", "8", hours(8)),
            ("periodic", "90m", AutoCompaction::Periodic(Duration::from_secs(5400))),
            ("revision", "0", AutoCompaction::Off),
            ("revision", "1000", AutoCompaction::Revision(1000)),
            ("revision", "5m", AutoCompaction::Revision(300_000_000_000)),
        ] {
            assert_eq!(parse_retention(mode, retention), Ok(expected), "{mode} {retention}");
        }
        assert_eq!(parse_retention("foo", "1"), Err("unknown auto-compaction-mode \"foo\"".into()));
        for (mode, retention) in [("periodic", "x"), ("revision", "x"), ("revision", "-1"), ("periodic", "-1")] {
            assert!(parse_retention(mode, retention).is_err(), "{mode} {retention}");
        }
    }

    /// Clients were told to look for it on their own machine.
    #[test]
    fn who_listens_everywhere_is_advertised_by_the_machines_address() {
        let mut draft = Draft::of_file();
        draft.config.listen_client_urls = parse_urls("http://0.0.0.0:4379").unwrap();
        draft.note_given("listen-client-urls");
        let (config, _) = draft.finish().unwrap();
        let found = own_address().map_or("localhost:2379".to_owned(), |ip| format!("{ip}:4379"));
        assert_eq!(config.advertise_client_urls, parse_urls(&format!("http://{found}")).unwrap());
    }

    #[test]
    fn a_negative_quota_is_none_and_zero_is_two_gibibytes() {
        let mut draft = Draft::default();
        draft.set_quota("-1").unwrap();
        assert_eq!(draft.config.quota_backend_bytes, None);
        draft.set_quota("0").unwrap();
        assert_eq!(draft.config.quota_backend_bytes, Some(2 << 30));
    }
}
