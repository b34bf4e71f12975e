//! How commands reach a member's clients' port: plainly or with TLS, by the rules of etcd's own client.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use http::{Response, Uri, header, request};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use kelson::Config;
use kelson::config::Url;
use kelson::config::endpoint::Target;
use kelson::internal::raft::transport::{self, Io};
use kelson::internal::tls::Dialer;
use tonic::codegen::StdError;
use tonic::transport::{Channel, Endpoint, Error};
use tower::Service;

/// gRPC metadata that makes `grpc-proxy` forward a MemberList request instead of listing itself.
pub const REAL_MEMBERS: &str = "kelson-real-members";

/// The longest page that is taken.
const BODY_BYTES_MAX: usize = 64 << 20;

/// Where a member listens for clients, and how it is spoken to there.
#[derive(Clone)]
pub struct Remote {
    /// Its address.
    pub url: Url,
    dialer: Option<Arc<Dialer>>,
    /// The domain whose certificate it must have, if DNS has told the address and may have lied; else empty.
    domain: String,
}

impl Remote {
    /// The scheme of `endpoint` says whether there is TLS; without one, or with `unix:`, there is if `config.discovery` names anything for it.
    /// The files are those of `--cacert`, `--cert` and `--key`. With `config.discovery.srv` the certificate must be that domain's.
    pub fn new(config: &Config, endpoint: &str) -> Result<Self, String> {
        let Target { url, tls } = Target::parse(endpoint)?;
        let is_tls = tls.unwrap_or_else(|| config.discovery.implies_tls());
        let dialer = match is_tls {
            true => Some(Arc::new(Dialer::for_cluster(config, "--").map_err(|error| error.to_string())?)),
            false => None,
        };
        Ok(Self { url, dialer, domain: config.discovery.srv.clone() })
    }

    /// Whether it is met with TLS.
    pub fn is_tls(&self) -> bool {
        self.dialer.is_some()
    }

    /// What it is called in requests, as etcd's own client does it: by host and port, or a socket's name. A proxy may go by that.
    fn authority(&self) -> String {
        self.url.to_string().rsplit('/').next().unwrap_or_default().to_owned()
    }

    /// The same, as channels want it.
    pub fn origin(&self) -> Uri {
        let scheme = if self.is_tls() { "https" } else { "http" };
        // A socket's name need not be one for a host.
        format!("{scheme}://{}", self.authority()).parse().unwrap_or_else(|_| Uri::from_static("http://member"))
    }

    /// A channel that is connected; `how` says how long that may take.
    pub async fn connect(&self, options: &Endpoint) -> Result<Channel, Error> {
        options.clone().origin(self.origin()).connect_with_connector(self.connector()).await
    }

    /// A channel that connects when it is used.
    pub fn connect_lazily(&self, options: &Endpoint) -> Channel {
        options.clone().origin(self.origin()).connect_with_connector_lazy(self.connector())
    }

    fn connector(
        &self,
    ) -> impl Service<
        http::Uri,
        Response = TokioIo<Box<dyn Io>>,
        Error = io::Error,
        Future = impl Future<Output = io::Result<TokioIo<Box<dyn Io>>>> + Send,
    > + Send
    + 'static {
        let remote = self.clone();
        tower::service_fn(move |_: http::Uri| {
            let remote = remote.clone();
            async move { remote.dial().await.map(TokioIo::new) }
        })
    }

    /// A new connection.
    pub async fn dial(&self) -> io::Result<Box<dyn Io>> {
        let stream = transport::connect(&self.url).await?;
        let Some(dialer) = &self.dialer else { return Ok(stream) };
        Ok(Box::new(dialer.connect(self.server_name(), stream).await.map_err(io::Error::other)?))
    }

    /// Whose certificate it must show.
    pub fn server_name(&self) -> &str {
        match self.url.port() {
            _ if !self.domain.is_empty() => &self.domain,
            Some(_) => self.url.host(),
            // Of a socket's path its last part is the name, as etcd's client has it.
            None => Path::new(self.url.host()).file_name().and_then(|name| name.to_str()).unwrap_or_default(),
        }
    }
}

/// One of the pages that a member has by HTTP, over a new connection to it; `head` is for the request's headers. With TLS members speak HTTP/2,
/// for that is agreed upon there; in clear they speak it for gRPC only.
pub async fn http_get(
    stream: Box<dyn Io>,
    remote: &Remote,
    path: &str,
    builder: request::Builder,
) -> Result<Response<Bytes>, StdError> {
    let authority = remote.authority();
    let builder = match remote.is_tls() {
        true => builder.uri(format!("https://{authority}{path}")),
        false => builder.uri(path).header(header::HOST, authority),
    };
    let request = builder.body(Empty::<Bytes>::new())?;
    let stream = TokioIo::new(stream);
    let response = if remote.is_tls() {
        let (mut sender, connection) = http2::handshake(TokioExecutor::new(), stream).await?;
        tokio::spawn(connection);
        sender.send_request(request).await?
    } else {
        let (mut sender, connection) = http1::handshake(stream).await?;
        tokio::spawn(connection);
        sender.send_request(request).await?
    };
    let (parts, body) = response.into_parts();
    Ok(Response::from_parts(parts, Limited::new(body, BODY_BYTES_MAX).collect().await?.to_bytes()))
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use hyper::body::Incoming;
    use hyper::service::service_fn;
    use tokio::net::TcpListener;
    use tonic::Status;
    use tonic::body::Body;
    use tonic_health::pb::HealthCheckRequest;
    use tonic_health::pb::health_client::HealthClient;

    use super::*;

    /// They all went to "member", which no proxy that serves several names knows.
    #[tokio::test]
    async fn request_authority_is_the_endpoint() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            let service = service_fn(|request: http::Request<Incoming>| async move {
                let authority = request.uri().authority().map(ToString::to_string).unwrap_or_default();
                Ok::<_, Infallible>(Status::not_found(authority).into_http::<Body>())
            });
            let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            server.serve_connection(TokioIo::new(stream), service).await
        });
        let remote = Remote::new(&Config::default(), &format!("http://{address}")).unwrap();
        let channel = remote.connect_lazily(&Endpoint::from_static("http://member"));
        let response = HealthClient::new(channel).check(HealthCheckRequest::default()).await;
        assert_eq!(response.unwrap_err().message(), address);
        for (endpoint, origin) in [
            ("http://[::1]:2379", "http://[::1]:2379/"),
            ("unix://localhost:20000", "http://localhost:20000/"),
            ("unix:///run/etcd.sock", "http://etcd.sock/"),
        ] {
            assert_eq!(Remote::new(&Config::default(), endpoint).unwrap().origin().to_string(), origin);
        }
    }
}
