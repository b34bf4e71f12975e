//! The client side of a proxy: its TLS flags, its connections and its HTTP responses. Used by
//! `grpc-proxy`, and by `migrate` for its proxy and its metrics.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{self, BoxFuture};
use http::{HeaderValue, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use kelson_base::config::Config;
use kelson_base::config::{TlsConfig, TlsVersion, Url, tls};
use kelson_base::task;
use kelson_server::net::authority_filter::AuthorityFilter;
use kelson_server::net::listener::{HEADER_BYTES_MAX, PENDING_RESETS_MAX};
use kelson_server::net::socket::{enable_keepalive, skip_aborted};
use kelson_server::raft::transport::Io;
use kelson_server::tls::{Acceptor, HandshakeInfo};
use tokio::net::{TcpListener, TcpStream};
use tonic::body::Body;

use crate::args::Matches;

/// Calls per connection. With hyper's default of 200, a client's watches could block its writes.
const STREAMS_MAX: u32 = 65_536;
/// Late frames of rejected calls over a connection's lifetime, after which `h2` closes it. Each
/// queues a reset, so this bounds the memory for a client that does not read. A burst of rejected
/// calls can exceed the default of 1,024.
const ERROR_RESETS_MAX: usize = 65_536;

const NO_BROWSERS: &str = "the proxy accepts no request from a web page: use a member, and add the origin to --cors\n";

/// Responds to a request, given the local address at which it arrived.
pub(crate) type Handler =
    Arc<dyn Fn(Request<Incoming>, SocketAddr) -> BoxFuture<'static, Response<Body>> + Send + Sync>;

/// Translates the listener's flags to a server [`Config`], which the TLS code expects.
pub(crate) fn config(matches: &Matches) -> Result<Config, String> {
    let path = |name: &str| matches.value(name).filter(|path| !path.is_empty()).map(PathBuf::from);
    let client_tls = TlsConfig {
        cert_file: path("cert-file"),
        key_file: path("key-file"),
        trusted_ca_file: path("trusted-ca-file"),
        crl_file: path("client-crl-file"),
        auto_tls: matches.try_is_on("auto-tls")?,
        ..TlsConfig::default()
    };
    for name in ["trusted-ca-file", "client-crl-file"] {
        match matches.value(name) {
            Some("") => return Err(format!("--{name} is empty: name a file, or remove the flag")),
            Some(_) if !client_tls.has_certificate() => {
                return Err(format!(
                    "--{name} requires --cert-file and --key-file, because the proxy would serve without TLS"
                ));
            }
            Some(_) | None => {}
        }
    }
    let version = |name: &str| {
        let version = matches.value(name).filter(|version| !version.is_empty()).map(TlsVersion::parse).transpose();
        version.map_err(|error| format!("--{name}: {error}"))
    };
    let suites = matches.joined("listen-cipher-suites").unwrap_or_default();
    let suites: Vec<_> = suites.split(',').filter(|suite| !suite.is_empty()).map(str::to_owned).collect();
    // The parser's messages name the server's flag.
    let rename_flag = |message: String| message.replacen("--cipher-suites", "--listen-cipher-suites", 1);
    let (cipher_suites, warning) = tls::parse_suites(&suites).map_err(rename_flag)?;
    if let Some(warning) = warning.map(rename_flag) {
        tracing::warn!("{warning}");
    }
    let scheme = if client_tls.has_certificate() { "https" } else { "http" };
    let address = matches.value("listen-addr").unwrap_or("127.0.0.1:23790");
    Ok(Config {
        data_dir: Some(path("data-dir").unwrap_or_else(|| "default.proxy".into())),
        listen_client_urls: vec![Url::parse(&format!("{scheme}://{address}"))?],
        listen_peer_urls: Vec::new(),
        client_tls,
        tls_min_version: version("tls-min-version")?.unwrap_or(TlsVersion::Tls12),
        tls_max_version: version("tls-max-version")?,
        cipher_suites,
        ..Config::default()
    })
}

/// Binds the address of `url`. TCP keepalive ends the watches and the waiting calls of a client
/// whose host has died, which the member cannot detect behind the proxy.
pub(crate) async fn bind(url: &Url) -> Result<TcpListener, String> {
    let (host, port) = (url.host(), url.port().unwrap_or(0));
    let listener = TcpListener::bind((host, port)).await;
    let listener = listener.and_then(|listener| enable_keepalive(&listener).map(|()| listener));
    listener.map_err(|error| format!("listen tcp {host}:{port}: {error}"))
}

/// Accepts connections, and passes their requests to `handler`.
pub(crate) async fn serve(listener: TcpListener, tls: Option<Arc<Acceptor>>, handler: Handler) -> ! {
    loop {
        match skip_aborted(|| listener.accept()).await {
            Ok((stream, address)) => drop(task::spawn(serve_connection(stream, address, tls.clone(), handler.clone()))),
            Err(error) => {
                tracing::warn!(%error, "accept failed");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

async fn serve_connection(stream: TcpStream, address: SocketAddr, tls: Option<Arc<Acceptor>>, handler: Handler) {
    let local = match stream.local_addr() {
        Ok(local) => local,
        Err(error) => return tracing::debug!(%error, "connection ended"),
    };
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%error, "cannot set TCP_NODELAY");
    }
    let stream: Box<dyn Io> = match tls {
        None => Box::new(stream),
        Some(tls) => {
            let mut visitor = HandshakeInfo { address: Some(address), ..HandshakeInfo::default() };
            match tls.accept(stream, &mut visitor).await {
                Ok(stream) => Box::new(stream),
                Err(error) => {
                    tracing::warn!("remote-addr" = %address, %error, "rejected connection on client endpoint");
                    return;
                }
            }
        }
    };
    // The filter also delivers the HTTP/2 preface in one piece, which `auto::Builder` needs.
    let stream = AuthorityFilter::new(stream, Arc::default());
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        // A proxy serves no page, so every origin is foreign. The content type of gRPC does not
        // keep out a site that has pointed its own DNS name at this address.
        let response = match request.headers().contains_key(header::ORIGIN) {
            true => future::ready(text_response(StatusCode::FORBIDDEN, NO_BROWSERS)).boxed(),
            false => handler(request, local),
        };
        response.map(Ok::<_, !>)
    });
    let mut server = auto::Builder::new(TokioExecutor::new());
    server
        .http2()
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(HEADER_BYTES_MAX)
        .max_pending_accept_reset_streams(PENDING_RESETS_MAX)
        .max_local_error_reset_streams(ERROR_RESETS_MAX);
    if let Err(error) = server.serve_connection(TokioIo::new(stream), service).await {
        tracing::debug!(%error, "connection ended");
    }
}

/// Returns true for a gRPC call.
pub(crate) fn is_grpc(request: &Request<Incoming>) -> bool {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    content_type.is_some_and(|content_type| content_type.as_bytes().starts_with(b"application/grpc"))
}

/// Builds the response of `/health` from the error of the check, if any.
pub(crate) fn health_response(error: Option<String>) -> Response<Body> {
    let is_healthy = error.is_none();
    let status = if is_healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let reason = serde_json::Value::from(error.unwrap_or_default());
    text_response(status, format!(r#"{{"health":"{is_healthy}","reason":{reason}}}"#))
}

/// Builds a plain-text response.
pub(crate) fn text_response(status: StatusCode, body: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(Body::new(http_body_util::Full::new(body.into())));
    *response.status_mut() = status;
    let content_type = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response
}
