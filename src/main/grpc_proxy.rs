//! `grpc-proxy start`: a door for gRPC in front of a cluster, as etcd's binary has it. Each call goes to a member as it is, and
//! the answer back; beside it are the pages by which the proxy and the cluster behind it are watched.
//!
//! etcd's proxy also puts the watches of many clients together and keeps answers. Nothing of that is done here, and flags that ask
//! for it are refused.

#[path = "grpc_proxy/namespace.rs"]
mod namespace;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use http::{HeaderValue, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use kelson::Config;
use kelson::clock::Clock;
use kelson::config::logging::list;
use kelson::config::number::parse_duration;
use kelson::config::{Discovery, Log, LogLevel, TlsConfig, TlsVersion, Url, tls};
use kelson::metrics::Metrics;
use kelson::proto::etcdserverpb as pb;
use kelson::raft::peers::Io;
use kelson::tls::{Transports, Visitor, name_shown};
use namespace::Namespace;
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tonic::body::Body;
use tonic::codegen::StdError;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use tower::ServiceExt;

use crate::client::{self, Remote};
use crate::flags::{Flag, Given};
use crate::source::innermost;

/// Before the flags.
pub const HELP: &str = "Passes gRPC calls on to the members of a cluster.

Usage:
  kelson grpc-proxy start --endpoints=10.0.0.1:2379,10.0.0.2:2379 [--listen-addr 127.0.0.1:23790]
  etcd grpc-proxy start …      The same under the name etcd.

By HTTP it answers /metrics and /health for the cluster, /proxy/metrics and /proxy/health for itself.
";

const NO_EFFECT: &str = "Accepted without effect.";
const REFUSED: &str = "Refused: this proxy only passes calls on.";

/// Its flags, which are etcd's.
pub const FLAGS: &[Flag] = &[
    Flag::text("endpoints", "LIST", "The members' clients' addresses, comma-separated. Default: 127.0.0.1:2379"),
    Flag::text(
        "endpoints-auto-sync-interval",
        "TIME",
        "How often the cluster is asked for its members' addresses, which then take the place of --endpoints. 0, the default, is never.",
    ),
    Flag::text("listen-addr", "ADDRESS", "Where to listen. Default: 127.0.0.1:23790"),
    Flag::text("metrics-addr", "URL", "Where the pages are served besides, by http://."),
    Flag::text("namespace", "PREFIX", "What the keys of all clients begin with in the cluster. They do not see it."),
    Flag::text("cert", "FILE", "Certificate to show to the members, PEM. It must have no common name."),
    Flag::text("key", "FILE", "Its key."),
    Flag::text(
        "cacert",
        "FILE",
        "CAs of the members' certificates, PEM. With one of the three, members named without http:// are met with TLS.",
    ),
    Flag::switch("insecure-skip-tls-verify", "Meet them with TLS, and believe whoever answers."),
    Flag::text("cert-file", "FILE", "Certificate to show to clients, PEM."),
    Flag::text("key-file", "FILE", "Its key."),
    Flag::text("trusted-ca-file", "FILE", "CAs of the clients' certificates, PEM. Given, clients must show one."),
    Flag::text("client-crl-file", "FILE", "Revoked certificates of clients."),
    Flag::text("listen-cipher-suites", "LIST", "Cipher suites of TLS 1.2 that clients may use."),
    Flag::text("tls-min-version", "VERSION", "Least version of TLS: TLS1.2 or TLS1.3."),
    Flag::text("tls-max-version", "VERSION", "Greatest version of TLS."),
    Flag::switch("auto-tls", "Make a certificate for clients if none is given."),
    Flag::text("data-dir", "DIR", "Where such a certificate is kept. Default: default.proxy"),
    Flag::switch("debug", "Log everything."),
    Flag::text("advertise-client-url", "URL", NO_EFFECT),
    Flag::text("dial-keepalive-time", "TIME", NO_EFFECT),
    Flag::text("dial-keepalive-timeout", "TIME", NO_EFFECT),
    Flag::text("grpc-keepalive-interval", "TIME", NO_EFFECT),
    Flag::text("grpc-keepalive-min-time", "TIME", NO_EFFECT),
    Flag::text("grpc-keepalive-timeout", "TIME", NO_EFFECT),
    Flag::text("max-concurrent-streams", "COUNT", NO_EFFECT),
    Flag::text("max-recv-bytes", "BYTES", NO_EFFECT),
    Flag::text("max-send-bytes", "BYTES", NO_EFFECT),
    Flag::text("self-signed-cert-validity", "YEARS", NO_EFFECT),
    Flag::switch("enable-pprof", NO_EFFECT),
    Flag::switch("experimental-enable-grpc-logging", NO_EFFECT),
    Flag::switch("permit-without-stream", NO_EFFECT),
    Flag::text("discovery-srv", "DOMAIN", REFUSED),
    Flag::text("discovery-srv-name", "NAME", REFUSED),
    Flag::text("experimental-leasing-prefix", "PREFIX", REFUSED),
    Flag::switch("experimental-serializable-ordering", REFUSED),
    Flag::switch("insecure-discovery", REFUSED),
    Flag::text("resolver-prefix", "PREFIX", REFUSED),
    Flag::text("resolver-ttl", "SECONDS", REFUSED),
];

/// How messages are compressed, and how they may be.
const ENCODING: &str = "grpc-encoding";
const ACCEPTED_ENCODINGS: &str = "grpc-accept-encoding";
/// A client's message that has to be written anew, as long as one may be that etcd's proxy takes.
const MESSAGE_BYTES_MAX: usize = 4 << 20;

/// How long a connection to a member may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the cluster may take to show that it is well, and a member to give its metrics.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(1);
const METRICS_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the cluster may take to say who its members are.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// What each connection is served by.
struct Proxy {
    /// Never empty.
    members: ArcSwap<Vec<Arc<Member>>>,
    /// The member that calls go to; the next one, when it cannot be reached.
    current: AtomicUsize,
    namespace: Namespace,
    metrics: Metrics,
}

struct Member {
    remote: Remote,
    channel: Channel,
}

/// Runs until it is stopped.
pub fn run(given: &Given) -> Result<ExitCode, String> {
    if let Some(refused) = FLAGS.iter().find(|flag| flag.help == REFUSED && given.value(flag.name).is_some()) {
        return Err(format!("--{} is refused: this proxy only passes calls on", refused.name));
    }
    let level = if given.is_on("debug")? { LogLevel::Debug } else { LogLevel::Info };
    crate::init_log(&Log { level, ..Config::default().log }).map_err(|error| error.to_string())?;
    let config = config(given)?;
    let endpoints = given.value("endpoints").unwrap_or("127.0.0.1:2379").to_owned();
    let pages = given.value("metrics-addr").filter(|url| !url.is_empty()).map(Url::parse).transpose()?;
    let sync_interval = parse_duration(given.value("endpoints-auto-sync-interval").unwrap_or("0"))
        .map_err(|error| format!("invalid value for --endpoints-auto-sync-interval: {error}"))?;
    let namespace = Namespace::new(given.value("namespace").unwrap_or_default());
    Ok(crate::block_on(serve(config, endpoints, namespace, pages, sync_interval)))
}

/// The proxy's settings, as a member would have them.
fn config(given: &Given) -> Result<Config, String> {
    for [certificate, key] in [["cert", "key"], ["cert-file", "key-file"]] {
        let [certificate, key] = [certificate, key].map(|name| given.value(name).unwrap_or_default());
        if certificate.is_empty() != key.is_empty() {
            return Err(format!("KeyFile and CertFile must both be present[key: {key}, cert: {certificate}]"));
        }
    }
    if let Some(cert) = given.value("cert").filter(|path| !path.is_empty()) {
        demand_nameless(cert)?;
    }
    let path = |name: &str| given.value(name).filter(|path| !path.is_empty()).map(Into::into);
    let client_tls = TlsConfig {
        cert_file: path("cert-file"),
        key_file: path("key-file"),
        trusted_ca_file: path("trusted-ca-file"),
        crl_file: path("client-crl-file"),
        auto_tls: given.is_on("auto-tls")?,
        ..TlsConfig::default()
    };
    let version = |name: &str| {
        let version = given.value(name).filter(|version| !version.is_empty()).map(TlsVersion::parse).transpose();
        version.map_err(|error| format!("--{name}: {error}"))
    };
    let suites = given.value("listen-cipher-suites").unwrap_or_default().split(',').filter(|suite| !suite.is_empty());
    let (cipher_suites, missing) = tls::parse_suites(&suites.map(str::to_owned).collect::<Vec<_>>())?;
    if let Some(missing) = missing {
        tracing::warn!("{missing}");
    }
    let scheme = if client_tls.has_certificate() { "https" } else { "http" };
    let address = given.value("listen-addr").unwrap_or("127.0.0.1:23790");
    Ok(Config {
        data_dir: Some(path("data-dir").unwrap_or_else(|| "default.proxy".into())),
        listen_client_urls: vec![Url::parse(&format!("{scheme}://{address}"))?],
        listen_peer_urls: Vec::new(),
        client_tls,
        tls_min_version: version("tls-min-version")?.unwrap_or(TlsVersion::Tls12),
        tls_max_version: version("tls-max-version")?,
        cipher_suites,
        discovery: Discovery {
            cert_file: path("cert"),
            key_file: path("key"),
            ca_file: path("cacert"),
            insecure_skip_tls_verify: given.is_on("insecure-skip-tls-verify")?,
            ..Discovery::default()
        },
        ..Config::default()
    })
}

/// Refuses a certificate with a common name, in etcd's words: members may take that for a user, and so everybody who comes
/// through here for him.
fn demand_nameless(cert: &str) -> Result<(), String> {
    let pem = std::fs::read(cert).map_err(|error| format!("open {cert}: {error}"))?;
    match name_shown(&pem) {
        Ok(name) if name.is_empty() => Ok(()),
        Ok(name) => Err(format!("cert has non empty Common Name ({name}): {cert}")),
        Err(reason) => Err(format!("--cert: {cert} {reason}")),
    }
}

async fn serve(
    config: Config,
    endpoints: String,
    namespace: Namespace,
    pages: Option<Url>,
    sync_interval: Duration,
) -> Result<(), String> {
    let members = endpoints.split(',').map(str::trim).filter(|endpoint| !endpoint.is_empty());
    let members: Vec<_> =
        members.map(|endpoint| Member::new(&config, endpoint).map(Arc::new)).collect::<Result<_, _>>()?;
    if members.is_empty() {
        return Err("no endpoints found".into());
    }
    let proxy = Arc::new(Proxy {
        members: ArcSwap::from_pointee(members),
        current: AtomicUsize::new(0),
        namespace,
        metrics: Metrics::new(&config),
    });
    let transports = Transports::open(&config, &Clock::system()).map_err(|error| error.to_string())?;
    let url = &config.listen_client_urls[0];
    let listener = listen(url).await?;
    tracing::info!(address = %url, "listening for gRPC proxy client requests");
    if let Some(url) = pages {
        let (listener, proxy) = (listen(&url).await?, proxy.clone());
        tracing::info!(address = %url, "gRPC proxy listening for metrics");
        let tls = transports.client.clone().filter(|_| url.is_tls());
        if url.is_tls() && tls.is_none() {
            return Err(format!("--metrics-addr {url} needs --cert-file and --key-file"));
        }
        tokio::spawn(async move { proxy.accept(listener, tls).await });
    }
    tracing::info!(address = %url, "started gRPC proxy");
    crate::tell_manager("READY=1");
    tokio::select! {
        () = proxy.clone().accept(listener, transports.client) => Err("the listener ended".into()),
        () = proxy.follow(&config, sync_interval), if !sync_interval.is_zero() => Err("the members were lost".into()),
        signal = crate::stop::asked() => {
            tracing::info!(signal, "received signal; shutting down");
            tracing::info!(address = %url, "stop listening gRPC proxy client requests");
            Ok(())
        }
    }
}

async fn listen(url: &Url) -> Result<TcpListener, String> {
    let address = format!("{}:{}", url.host(), url.port().unwrap_or(0));
    TcpListener::bind((url.host(), url.port().unwrap_or(0)))
        .await
        .map_err(|error| format!("listen tcp {address}: {error}"))
}

impl Member {
    fn new(config: &Config, endpoint: &str) -> Result<Self, String> {
        let remote = Remote::new(config, endpoint)?;
        let how = Endpoint::from_static("http://member").connect_timeout(CONNECT_TIMEOUT);
        Ok(Self { channel: remote.connect_lazily(&how), remote })
    }

    /// A page of the member.
    async fn page(&self, path: &str) -> Result<Bytes, StdError> {
        let answer = client::page(self.remote.dial().await?, &self.remote, path, Request::builder()).await?;
        Ok(answer.into_body())
    }
}

impl Proxy {
    async fn accept(self: Arc<Self>, listener: TcpListener, tls: Option<Arc<kelson::tls::Acceptor>>) {
        loop {
            match listener.accept().await {
                Ok((stream, address)) => drop(tokio::spawn(self.clone().connected(stream, address, tls.clone()))),
                Err(error) => {
                    tracing::warn!(%error, "accept failed");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
    }

    async fn connected(
        self: Arc<Self>,
        stream: TcpStream,
        address: SocketAddr,
        tls: Option<Arc<kelson::tls::Acceptor>>,
    ) {
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(%error, "no TCP_NODELAY");
        }
        let stream: Box<dyn Io> = match tls {
            None => Box::new(stream),
            Some(tls) => {
                let mut visitor = Visitor { address: Some(address), ..Visitor::default() };
                match tls.accept(stream, &mut visitor).await {
                    Ok(stream) => Box::new(stream),
                    Err(error) => {
                        return tracing::warn!("remote-addr" = %address, %error, "rejected connection on client endpoint");
                    }
                }
            }
        };
        let service = hyper::service::service_fn(move |request: Request<Incoming>| {
            let proxy = self.clone();
            async move { Ok::<_, Infallible>(proxy.answer(request).await) }
        });
        let server = auto::Builder::new(TokioExecutor::new());
        if let Err(error) = server.serve_connection(TokioIo::new(stream), service).await {
            tracing::debug!(%error, "connection ended");
        }
    }

    async fn answer(&self, request: Request<Incoming>) -> Response<Body> {
        let kind = request.headers().get(header::CONTENT_TYPE);
        if kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc")) {
            return self.relay(request).await;
        }
        match request.uri().path() {
            "/metrics" => {
                let page = tokio::time::timeout(METRICS_TIMEOUT, self.member().0.page("/metrics")).await;
                let reason = match page {
                    Ok(Ok(page)) => return text(StatusCode::OK, page),
                    Ok(Err(error)) => innermost(&*error),
                    Err(_) => format!("no answer after {METRICS_TIMEOUT:?}"),
                };
                tracing::warn!(error = reason, "a member does not give its metrics");
                text(StatusCode::INTERNAL_SERVER_ERROR, "Internal server error\n")
            }
            "/proxy/metrics" => text(StatusCode::OK, self.metrics.render()),
            "/health" | "/proxy/health" => {
                let (status, health, reason) = match self.trouble().await {
                    None => (StatusCode::OK, "true", String::new()),
                    Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, "false", reason),
                };
                let reason = serde_json::Value::from(reason);
                text(status, format!(r#"{{"health":"{health}","reason":{reason}}}"#))
            }
            _ => text(StatusCode::NOT_FOUND, "404 page not found\n"),
        }
    }

    /// The member that calls go to, and what [`Proxy::go_on`] wants to know when it cannot be reached.
    fn member(&self) -> (Arc<Member>, usize) {
        let (members, current) = (self.members.load(), self.current.load(Ordering::Relaxed));
        (members[current % members.len()].clone(), current)
    }

    /// Has calls go to the next member from now on. `false` if they do already.
    fn go_on(&self, current: usize) -> bool {
        let next = current.wrapping_add(1);
        self.current.compare_exchange(current, next, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    }

    /// Asks the cluster for its members again and again, for ever, as etcd's client does.
    async fn follow(&self, config: &Config, interval: Duration) {
        loop {
            tokio::time::sleep(interval).await;
            let (member, current) = self.member();
            let mut cluster = ClusterClient::new(member.channel.clone());
            let asked = cluster.member_list(pb::MemberListRequest { linearizable: true });
            let error = match tokio::time::timeout(SYNC_TIMEOUT, asked).await {
                Ok(Ok(answer)) => match self.take_over(config, &member, &answer.into_inner().members) {
                    Ok(()) => continue,
                    Err(error) => error,
                },
                Ok(Err(status)) => status.message().to_owned(),
                Err(_) => format!("no answer after {SYNC_TIMEOUT:?}"),
            };
            let moved = self.go_on(current);
            tracing::info!(error, moved, "Auto sync endpoints failed.");
        }
    }

    /// Has calls go to the cluster's members as it lists them; to `current` before all others, if it is one still.
    fn take_over(&self, config: &Config, current: &Arc<Member>, listed: &[pb::Member]) -> Result<(), String> {
        let known = self.members.load_full();
        let mut members = Vec::new();
        let voters = listed.iter().filter(|member| !member.name.is_empty() && !member.is_learner);
        for url in voters.flat_map(|member| &member.client_ur_ls) {
            let parsed = Url::parse(url)?;
            members.push(match known.iter().find(|member| member.remote.url == parsed) {
                Some(member) => member.clone(),
                None => Arc::new(Member::new(config, url)?),
            });
        }
        let is_known = |member: &Arc<Member>| known.iter().any(|known| Arc::ptr_eq(known, member));
        let is_same = members.len() == known.len() && members.iter().all(is_known);
        if members.is_empty() || is_same {
            return Ok(());
        }
        members.sort_by_key(|member| !Arc::ptr_eq(member, current));
        let urls: Vec<_> = members.iter().map(|member| member.remote.url.to_string()).collect();
        tracing::info!(fields = list(&[("endpoints", json!(urls))]), "the cluster's endpoints have changed");
        self.members.store(Arc::new(members));
        self.current.store(0, Ordering::Relaxed);
        Ok(())
    }

    /// Passes a call on. What a member says is passed back; where none can be reached the next call goes to another.
    async fn relay(&self, request: Request<Incoming>) -> Response<Body> {
        if let Some(method) = self.metrics.grpc.method(request.uri().path()) {
            method.started.inc();
        }
        let renames = self.namespace.renames(request.uri().path());
        let (mut head, body) = request.into_parts();
        let mut body = Body::new(body);
        // Why it cannot be passed on, which is no fault of the member's.
        let refusal = Arc::<OnceLock<Status>>::default();
        if let Some((there, _)) = renames {
            if let Some(compression) = head.headers.get(ENCODING).filter(|encoding| *encoding != "identity") {
                let refusal = format!("grpc: Decompressor is not installed for grpc-encoding {compression:?}");
                return Status::unimplemented(refusal).into_http();
            }
            // What comes back is read here, too.
            head.headers.remove(ACCEPTED_ENCODINGS);
            let renamed = self.namespace.renamed(&mut head.headers, body, there, MESSAGE_BYTES_MAX);
            let noted = refusal.clone();
            let note = move |reason: Status| noted.get_or_init(|| reason).clone();
            body = Body::new(http_body_util::BodyExt::map_err(renamed, note));
        }
        let (member, current) = self.member();
        match member.channel.clone().oneshot(Request::from_parts(head, body)).await {
            Ok(response) => match renames {
                None => response,
                Some((_, back)) => {
                    let (mut head, body) = response.into_parts();
                    let body = self.namespace.renamed(&mut head.headers, body, back, usize::MAX);
                    Response::from_parts(head, body)
                }
            },
            Err(error) => {
                if let Some(refusal) = refusal.get() {
                    return refusal.clone().into_http();
                }
                // Somebody else may have gone on already.
                let moved = self.go_on(current);
                tracing::warn!(%error, moved, "a member cannot be reached");
                Status::unavailable(error.to_string()).into_http()
            }
        }
    }

    /// Why the cluster does not answer, as etcd's proxy looks for it.
    async fn trouble(&self) -> Option<String> {
        let mut client = KvClient::new(self.member().0.channel.clone());
        let request = pb::RangeRequest { key: "a".into(), ..pb::RangeRequest::default() };
        match tokio::time::timeout(HEALTH_TIMEOUT, client.range(request)).await {
            Ok(Ok(_)) => None,
            Ok(Err(status)) if status.code() == Code::PermissionDenied => None,
            Ok(Err(status)) => Some(format!("GET ERROR:{}", status.message())),
            Err(_) => Some("GET ERROR:context deadline exceeded".into()),
        }
    }
}

fn text(status: StatusCode, page: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(Body::new(http_body_util::Full::new(page.into())));
    *response.status_mut() = status;
    let kind = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_gets_the_name_of_the_proxys_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let cert = dir.path().join("cert").display().to_string();
        let pair = rcgen::KeyPair::generate().unwrap();
        let mut params = rcgen::CertificateParams::new(Vec::<String>::new()).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, "root");
        let config = |pem: String| {
            std::fs::write(&cert, pem).unwrap();
            config(&Given::of([("cert", cert.clone()), ("key", "key".to_owned())])).err()
        };
        let refusal = format!("cert has non empty Common Name (root): {cert}");
        assert_eq!(config(params.self_signed(&pair).unwrap().pem()), Some(refusal));
        params.distinguished_name = rcgen::DistinguishedName::new();
        assert_eq!(config(params.self_signed(&pair).unwrap().pem()), None);
        assert!(config(pair.serialize_pem()).is_some_and(|refusal| refusal.contains("holds no certificate")));
    }

    /// etcd does not speak HTTP/1 where HTTP/2 was agreed upon.
    #[tokio::test]
    async fn metrics_come_over_tls_by_http_2() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let client_tls = TlsConfig { auto_tls: true, ..TlsConfig::default() };
        let etcd = Config { client_tls, listen_client_urls: vec![Url::parse(&url).unwrap()], ..Config::for_test() };
        let acceptor = Transports::open(&etcd, &Clock::system()).unwrap().client.unwrap();
        tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            let stream = acceptor.accept(stream, &mut Visitor::default()).await.unwrap();
            let service = hyper::service::service_fn(|_: Request<Incoming>| async {
                Ok::<_, Infallible>(text(StatusCode::OK, "etcd_server_has_leader 1\n"))
            });
            let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            server.serve_connection(TokioIo::new(stream), service).await
        });
        let discovery = Discovery { insecure_skip_tls_verify: true, ..Discovery::default() };
        let member = Member::new(&Config { discovery, ..Config::default() }, &url).unwrap();
        assert_eq!(member.page("/metrics").await.unwrap(), "etcd_server_has_leader 1\n");
    }
}
