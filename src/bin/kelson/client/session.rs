//! Connects and authenticates to a running kelson or etcd member using etcdctl's flags, and
//! downloads its snapshot. Shared by the subcommands that read from a live cluster.

use std::error::Error;
use std::io::{self, BufRead, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256};
use kelson::Config;
use kelson::config::go_parse::parse_duration_or_zero;
use kelson::config::{Discovery, endpoint};
use kelson::internal::api::grpc::maintenance::UNLESS_ENCRYPTED;
use kelson::internal::storage::etcd_snapshot::SnapshotReader;
use kelson::internal::storage::fs::{Disk, File};
use kelson::proto::etcdserverpb::auth_client::AuthClient;
use kelson::proto::etcdserverpb::cluster_client::ClusterClient;
use kelson::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use kelson::proto::etcdserverpb::{AuthenticateRequest, MemberListRequest, SnapshotRequest};
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

use crate::args::{Flag, Matches, option, switch};
use crate::client::dial::Remote;
use crate::progress::Progress;

/// The connection flags. `--endpoints` must stay first.
pub const FLAGS: &[Flag] = &[
    option("endpoints", "URL", "Client URL of one member. Default: 127.0.0.1:2379"),
    option("cacert", "FILE", "CA certificates (PEM) for verifying the member. Default: the system's CAs"),
    option("cert", "FILE", "Client certificate (PEM) to present to the member."),
    option("key", "FILE", "Private key for --cert."),
    switch("insecure-skip-tls-verify", "Use TLS without verifying the member's certificate."),
    switch("insecure-transport", "Set to false to use TLS for endpoints that have no scheme."),
    option("user", "NAME[:PASSWORD]", "User to authenticate as. Prompts for the password if none is given."),
    option("password", "PASSWORD", "Password for --user, instead of NAME:PASSWORD."),
    option("auth-jwt-token", "TOKEN", "Auth token to use instead of a user and password."),
    option("dial-timeout", "TIME", "Timeout for connecting. Default: 5s"),
    option("command-timeout", "TIME", "Timeout for the whole command. Default: none"),
    option("keepalive-time", "TIME", "Idle time before a keepalive ping is sent. Default and minimum: 10s"),
    option("keepalive-timeout", "TIME", "Timeout for keepalive pings. Default: 6s"),
];

/// The connection flags of a command that has its own flag for the endpoints.
pub const FLAGS_WITHOUT_ENDPOINTS: &[Flag] = FLAGS.split_at(1).1;

const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Servers disconnect clients that ping too often, so grpc-go also enforces this minimum.
const KEEPALIVE_INTERVAL_MIN: Duration = Duration::from_secs(10);
/// etcdctl's default timeout for a keepalive ping.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(6);
/// The error from Authenticate when auth is disabled. The client then needs no token.
const AUTH_DISABLED: &str = "authentication is not enabled";
/// Frames are read one at a time, so HTTP/2's default of 16 KiB limits throughput.
const FRAME_BYTES_MAX: u32 = 256 << 10;

/// A member to read from, with its connection settings.
#[derive(Clone)]
pub struct Source {
    /// The endpoint as the user typed it.
    pub endpoint: String,
    remote: Remote,
    transport: Endpoint,
    identity: Identity,
    /// The timeout for a whole snapshot download.
    timeout: Option<Duration>,
    /// If true, a member that encrypts its data at rest rejects the snapshot request.
    pub unless_encrypted: bool,
    /// If true, the snapshot holds every write that was acknowledged before it was requested.
    pub is_linearizable: bool,
}

/// The TLS settings, timeouts and credentials that all endpoints of a command share.
#[derive(Clone)]
pub struct ConnectOptions {
    /// Carries the TLS files in its `discovery` field.
    pub config: Config,
    /// The HTTP/2 keepalive and frame settings.
    pub transport: Endpoint,
    /// The timeout for establishing a connection.
    pub dial_timeout: Duration,
    /// The credentials.
    pub identity: Identity,
}

/// A connection to a member, with its auth token.
#[derive(Clone)]
pub struct Session {
    /// The gRPC channel.
    pub channel: Channel,
    /// The token to send with each request, if any.
    pub token: Option<MetadataValue<Ascii>>,
}

impl Session {
    /// Wraps a message in a request that carries the auth token.
    pub fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }
}

/// The credentials of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Identity {
    /// No password or token.
    Anonymous,
    /// Password authentication.
    User {
        /// The user name.
        name: String,
        /// The user's password.
        password: String,
    },
    /// A previously issued auth token.
    Token(String),
}

/// The value of a duration flag, if it was given.
fn duration(matches: &Matches, name: &str) -> Result<Option<Duration>, String> {
    let parse =
        |text| parse_duration_or_zero(text).map_err(|error| format!("invalid value {text:?} for --{name}: {error}"));
    matches.value(name).map(parse).transpose()
}

impl ConnectOptions {
    /// Reads the connection flags. Calls `read_password` if a user is given without a password.
    pub fn new(matches: &Matches, read_password: impl FnOnce() -> io::Result<String>) -> Result<Self, String> {
        let path = |name: &str| match matches.value(name) {
            Some("") => Err(format!("empty string is passed to --{name} option")),
            path => Ok(path.map(PathBuf::from)),
        };
        let discovery = Discovery {
            cert_file: path("cert")?,
            key_file: path("key")?,
            ca_file: path("cacert")?,
            insecure_skip_tls_verify: matches.try_is_on("insecure-skip-tls-verify")?,
            insecure_transport: matches.value("insecure-transport").is_none()
                || matches.try_is_on("insecure-transport")?,
            ..Discovery::default()
        };
        if discovery.cert_file.is_some() != discovery.key_file.is_some() {
            return Err("--cert and --key must be set together".to_owned());
        }
        let duration_flag = |name: &str| duration(matches, name);
        let transport = Endpoint::from_static("http://member")
            .max_frame_size(FRAME_BYTES_MAX)
            .http2_keep_alive_interval(keepalive_interval(duration_flag("keepalive-time")?))
            .keep_alive_timeout(duration_flag("keepalive-timeout")?.unwrap_or(KEEPALIVE_TIMEOUT));
        let identity = Identity::new(matches, read_password)?;
        // 0 disables the timeout.
        let dial_timeout = duration_flag("dial-timeout")?.unwrap_or(DIAL_TIMEOUT);
        let dial_timeout = if dial_timeout.is_zero() { Duration::MAX } else { dial_timeout };
        Ok(Self { config: Config { discovery, ..Config::default() }, transport, dial_timeout, identity })
    }
}

impl Source {
    /// Creates a source for a single endpoint, configured by the flags.
    pub fn new(matches: &Matches, endpoint: &str) -> Result<Self, String> {
        if endpoint::split(endpoint).len() > 1 {
            return Err(format!(
                "a snapshot must be requested from a single member; specify one of the endpoints {endpoint}"
            ));
        }
        Ok(Self::for_endpoints(matches, endpoint)?.remove(0))
    }

    /// Creates a source for each item of a comma-separated list. Fails if the list is empty.
    pub fn for_endpoints(matches: &Matches, endpoints: &str) -> Result<Vec<Self>, String> {
        Self::connector(matches)?(endpoints)
    }

    /// Like [`Source::for_endpoints`], for several lists. It prompts for a password only once.
    pub fn connector(matches: &Matches) -> Result<impl Fn(&str) -> Result<Vec<Self>, String> + use<>, String> {
        let options = ConnectOptions::new(matches, || prompt_for_password(io::stderr(), "Password: "))?;
        let timeout = duration(matches, "command-timeout")?;
        Ok(move |endpoints: &str| {
            let list = endpoint::split(endpoints);
            if list.is_empty() {
                return Err(format!("no endpoint in {endpoints:?}: expected HOST:PORT or a URL"));
            }
            list.iter().map(|endpoint| Self::with_options(options.clone(), endpoint, timeout)).collect()
        })
    }

    /// Returns the member's address and TLS settings.
    pub fn remote(&self) -> &Remote {
        &self.remote
    }

    /// Creates a source from options that are already parsed.
    pub fn with_options(options: ConnectOptions, endpoint: &str, timeout: Option<Duration>) -> Result<Self, String> {
        let ConnectOptions { config, transport, dial_timeout, identity } = options;
        let (remote, transport) = (Remote::new(&config, endpoint)?, transport.connect_timeout(dial_timeout));
        Ok(Self {
            endpoint: endpoint.to_owned(),
            remote,
            transport,
            identity,
            timeout,
            unless_encrypted: false,
            is_linearizable: false,
        })
    }

    /// Returns the user name and password, if password authentication is used.
    pub fn credentials(&self) -> Option<(&str, &str)> {
        match &self.identity {
            Identity::User { name, password } => Some((name, password)),
            Identity::Anonymous | Identity::Token(_) => None,
        }
    }

    /// Connects to the member and authenticates.
    pub async fn log_in(&self) -> Result<Session, String> {
        let endpoint = &self.endpoint;
        let channel = self.remote.connect(&self.transport).await.map_err(|error| {
            let reason = root_cause(&error);
            match reason.ends_with("unknown authority") || reason.starts_with("no trusted CA") {
                true => {
                    format!("{endpoint} presented a certificate from an unknown CA: specify the CA with --cacert")
                }
                false if reason.contains("failed to verify certificate") => {
                    format!("cannot trust {endpoint}: {reason}")
                }
                false => format!("cannot reach {endpoint} ({reason}): check that a member is running at this address"),
            }
        })?;
        let token = self.identity.token(&channel).await.map_err(|status| self.describe_error(&status))?;
        let token = token
            .map(|token| token.parse().map_err(|_| "the auth token contains invalid characters".to_owned()))
            .transpose()?;
        Ok(Session { channel, token })
    }

    /// Downloads the member's snapshot to `path`, then syncs and verifies the file. Returns the
    /// storage version of the snapshot.
    pub async fn save(&self, disk: &dyn Disk, path: &Path) -> Result<String, String> {
        let write_error = |error: io::Error| format!("cannot write {}: {error}", path.display());
        let out = disk.create_sequential(path).map_err(write_error)?;
        let mut verifier = TrailerVerifier::new();
        let download = self.fetch(&*out, path, &mut verifier);
        let version = match self.timeout {
            None => download.await,
            Some(timeout) => tokio::time::timeout(timeout, download).await.unwrap_or_else(|_| {
                Err(format!("{} did not send the complete snapshot within {timeout:?}", self.endpoint))
            }),
        }?;
        out.sync_all().map_err(write_error)?;
        let corrupt = |reason: &dyn std::fmt::Display| {
            format!("the snapshot from {} is corrupt ({reason}): try again", self.endpoint)
        };
        SnapshotReader::open_on(disk, path).map_err(|error| corrupt(&error))?;
        if verifier.verify() { Ok(version) } else { Err(corrupt(&"the SHA-256 does not match")) }
    }

    async fn fetch(&self, out: &dyn File, path: &Path, verifier: &mut TrailerVerifier) -> Result<String, String> {
        let session = self.log_in().await?;
        if self.is_linearizable {
            self.read_barrier(&session).await?;
        }
        let mut client = MaintenanceClient::new(session.channel.clone()).max_decoding_message_size(usize::MAX);
        let mut request = session.request(SnapshotRequest {});
        if self.unless_encrypted {
            request.metadata_mut().insert(UNLESS_ENCRYPTED, MetadataValue::from_static("true"));
        }
        let stream = client.snapshot(request).await;
        let mut stream = stream.map_err(|status| self.describe_error(&status))?.into_inner();
        let (mut version, mut progress, mut offset) = (String::new(), Progress::new(), 0_u64);
        while let Some(chunk) = stream.message().await.map_err(|status| self.describe_error(&status))? {
            // A blocking write is fine here, because the runtime has no other work.
            out.write_at(offset, &chunk.blob).map_err(|error| format!("cannot write {}: {error}", path.display()))?;
            offset += chunk.blob.len() as u64;
            progress.update(offset, offset.saturating_add(chunk.remaining_bytes));
            if !chunk.version.is_empty() {
                version = chunk.version;
            }
            verifier.update(&chunk.blob);
        }
        Ok(version)
    }

    /// Waits until the member has applied every acknowledged write. Unlike a range request, the
    /// member list needs no permission for a key, and etcd serves it under a CORRUPT alarm too.
    async fn read_barrier(&self, session: &Session) -> Result<(), String> {
        let request = session.request(MemberListRequest { linearizable: true });
        let Err(status) = ClusterClient::new(session.channel.clone()).member_list(request).await else { return Ok(()) };
        let is_auth_error =
            matches!(status.code(), Code::InvalidArgument | Code::Unauthenticated | Code::PermissionDenied);
        if is_auth_error || status.source().is_some() {
            return Err(self.describe_error(&status));
        }
        Err(format!(
            "{} cannot confirm that its data is current ({}): save from a voting member that has a quorum, or use \
             `kelson ctl snapshot save` to save what this member has",
            self.endpoint,
            status.message()
        ))
    }

    /// Formats a failed RPC: either the member's error, or the transport error with advice.
    pub fn describe_error(&self, status: &Status) -> String {
        let endpoint = &self.endpoint;
        let Some(cause) = status.source() else {
            return format!("{endpoint} rejected the request: {}", status.message());
        };
        let cause = root_cause(cause);
        let advice = match self.remote.is_tls() {
            _ if cause.starts_with("Connection refused") => "check that a member is running at this address",
            true => "if the member requires a client certificate, pass --cert and --key",
            false => "if the member uses TLS, prefix the address with https:// and pass --cacert, --cert and --key",
        };
        format!("{endpoint} is not responding ({cause}): {advice}")
    }
}

impl Identity {
    /// Reads the credentials by etcdctl's rules. Calls `read_password` if a user is given without a
    /// password.
    fn new(matches: &Matches, read_password: impl FnOnce() -> io::Result<String>) -> Result<Self, String> {
        let value = |name: &str| matches.value(name).unwrap_or_default();
        let (user, password, token) = (value("user"), value("password"), value("auth-jwt-token"));
        if !token.is_empty() {
            return Ok(Self::Token(token.to_owned()));
        }
        let (name, password) = match user.split_once(':') {
            _ if user.is_empty() => return Ok(Self::Anonymous),
            _ if !password.is_empty() => (user, password.to_owned()),
            Some((name, password)) => (name, password.to_owned()),
            None => (user, read_password().map_err(|error| format!("cannot read the password for {user}: {error}"))?),
        };
        // As in etcdctl, an empty password skips the login, so a certificate's common name can
        // apply.
        Ok(if password.is_empty() { Self::Anonymous } else { Self::User { name: name.to_owned(), password } })
    }

    /// Returns the token for later requests, logging in if necessary. Returns `None` for an
    /// anonymous client, or if the login finds auth disabled.
    pub async fn token(&self, channel: &Channel) -> Result<Option<String>, Status> {
        match self {
            Self::Anonymous => Ok(None),
            Self::Token(token) => Ok(Some(token.clone())),
            Self::User { name, password } => {
                let request = AuthenticateRequest { name: name.clone(), password: password.clone() };
                match AuthClient::new(channel.clone()).authenticate(request).await {
                    Ok(response) => Ok(Some(response.into_inner().token)),
                    Err(status) if status.message().contains(AUTH_DISABLED) => Ok(None),
                    Err(status) => Err(status),
                }
            }
        }
    }
}

/// Writes `prompt` to `out` and reads a line from stdin, with terminal echo disabled.
pub fn prompt_for_password(mut out: impl Write, prompt: &str) -> io::Result<String> {
    let input = io::stdin();
    write!(out, "{prompt}")?;
    out.flush()?;
    let original = if input.is_terminal() { Some(tcgetattr(&input)?) } else { None };
    if let Some(original) = &original {
        let mut no_echo = original.clone();
        no_echo.local_modes.remove(LocalModes::ECHO);
        tcsetattr(&input, OptionalActions::Flush, &no_echo)?;
    }
    let mut line = String::new();
    let read = input.lock().read_line(&mut line);
    if let Some(original) = &original {
        tcsetattr(&input, OptionalActions::Now, original)?;
    }
    writeln!(out)?;
    read?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}

/// Verifies a snapshot stream against its trailing SHA-256. Hashing inline is cheaper than on
/// another thread, because the bytes are still in this core's cache.
struct TrailerVerifier {
    hash: Context,
    /// The last bytes received, held back because they are the digest if the stream ends here.
    trailer: Vec<u8>,
}

impl TrailerVerifier {
    fn new() -> Self {
        Self { hash: Context::new(&SHA256), trailer: Vec::new() }
    }

    fn update(&mut self, chunk: &[u8]) {
        let length = SHA256.output_len();
        let (image, end) = chunk.split_at(chunk.len().saturating_sub(length));
        let displaced = (self.trailer.len() + end.len()).saturating_sub(length);
        self.hash.update(self.trailer.drain(..displaced).as_slice());
        self.hash.update(image);
        self.trailer.extend_from_slice(end);
    }

    fn verify(self) -> bool {
        self.hash.finish().as_ref() == self.trailer
    }
}

/// Returns the message of the innermost error, usually from the OS. The transport errors that wrap
/// it add no information.
pub fn root_cause(error: &dyn Error) -> String {
    let mut error = error;
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

fn keepalive_interval(requested: Option<Duration>) -> Duration {
    requested.unwrap_or_default().max(KEEPALIVE_INTERVAL_MIN)
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;
    use crate::args::Command;

    fn parse_flags(args: &[&str]) -> Matches {
        const COMMAND: Command = Command { flags: FLAGS, ..Command::EMPTY };
        Matches::parse(&[&COMMAND], args.iter().map(OsString::from).collect()).unwrap()
    }

    /// With more frequent pings, a member that is silent for a few seconds, as before a large
    /// snapshot, would close the connection.
    #[test]
    fn keepalive_interval_is_clamped_to_minimum() {
        let seconds = Duration::from_secs;
        let intervals = [None, Some(seconds(2)), Some(seconds(30))].map(keepalive_interval);
        assert_eq!(intervals, [seconds(10), seconds(10), seconds(30)]);
    }

    #[test]
    fn trailer_is_verified_for_any_chunk_size() {
        let image = [7; 100];
        let mut file = [&image, aws_lc_rs::digest::digest(&SHA256, &image).as_ref()].concat();
        let is_valid = |file: &[u8], bytes| {
            let mut verifier = TrailerVerifier::new();
            file.chunks(bytes).for_each(|chunk| verifier.update(chunk));
            verifier.verify()
        };
        assert!((1..140).all(|bytes| is_valid(&file, bytes)));
        file[99] = 8;
        assert!(!(1..140).any(|bytes| is_valid(&file, bytes)));
    }

    #[test]
    fn scheme_or_flags_select_tls() {
        let is_tls =
            |endpoint, args: &[&str]| Source::new(&parse_flags(args), endpoint).map(|source| source.remote.is_tls());
        assert_eq!(is_tls("127.0.0.1:1", &[]), Ok(false));
        assert_eq!(is_tls("127.0.0.1:1", &["--insecure-skip-tls-verify"]), Ok(true));
        assert_eq!(is_tls("http://h:1", &["--insecure-skip-tls-verify"]), Ok(false), "the scheme wins, as in etcdctl");
        assert_eq!(is_tls("https://h:1", &["--insecure-skip-tls-verify"]), Ok(true));
        for (endpoint, args, reason) in [
            ("a:1,b:1", &[][..], "a single member"),
            ("a:1", &["--cert=c"], "must be set together"),
            ("a:1", &["--cacert="], "empty string"),
            ("https://h:1", &["--cacert=/absent"], "--cacert"),
            ("a:1", &["--dial-timeout=5"], "--dial-timeout"),
        ] {
            let error = is_tls(endpoint, args).unwrap_err();
            assert!(error.contains(reason), "{args:?}: {error}");
        }
    }

    #[test]
    fn prompts_only_for_missing_password() {
        let identity = |args: &[&str]| Identity::new(&parse_flags(args), || Ok("typed".to_owned())).unwrap();
        let user = |name: &str, password: &str| Identity::User { name: name.into(), password: password.into() };
        assert_eq!(identity(&[]), Identity::Anonymous);
        assert_eq!(identity(&["--user=root:a:b"]), user("root", "a:b"));
        assert_eq!(identity(&["--user=root", "--password=x"]), user("root", "x"));
        assert_eq!(identity(&["--user=root"]), user("root", "typed"));
        assert_eq!(identity(&["--auth-jwt-token=t"]), Identity::Token("t".into()));
    }
}
