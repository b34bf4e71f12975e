//! Connections to a member over plain TCP or TLS, optionally from a network namespace.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint};

use crate::authority::{Authority, Leaf};
use crate::namespaces;

/// Transport settings for connecting to a member.
#[derive(Clone, Default)]
pub struct Route {
    /// TLS configuration, including the client certificate, if any.
    pub tls: Option<Arc<ClientConfig>>,
    /// Network namespace to connect from.
    pub namespace: Option<String>,
}

impl Route {
    /// Creates a TLS route that trusts `authorities` and presents `leaf` as its client certificate.
    pub fn tls(authorities: &[&Authority], leaf: Option<&Leaf>) -> Self {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let mut roots = RootCertStore::empty();
        for authority in authorities {
            roots.add(CertificateDer::from_pem_slice(authority.pem().as_bytes()).unwrap()).unwrap();
        }
        let builder = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(rustls::ALL_VERSIONS)
            .unwrap()
            .with_root_certificates(roots);
        let mut config = match leaf {
            Some(leaf) => {
                let chain = CertificateDer::pem_slice_iter(leaf.cert.as_bytes()).map(Result::unwrap).collect();
                let key = PrivateKeyDer::from_pem_slice(leaf.key.as_bytes()).unwrap();
                builder.with_client_auth_cert(chain, key).unwrap()
            }
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        Self { tls: Some(Arc::new(config)), namespace: None }
    }

    /// Returns a channel to `url` that connects lazily and reconnects after a failure.
    pub fn channel(&self, url: &str) -> Channel {
        let address = url.split_once("://").unwrap().1.to_owned();
        let route = self.clone();
        let connector = tower::service_fn(move |_| {
            let (route, address) = (route.clone(), address.clone());
            async move { route.connect(&address).await.map(TokioIo::new) }
        });
        // The connector handles TLS, so the channel itself uses plain HTTP.
        Endpoint::from_static("http://member").connect_with_connector_lazy(connector)
    }

    /// Sends an HTTP request (HTTP/2 with TLS), a POST if it has a body. Returns the status and the body.
    pub async fn http(&self, url: &str, headers: &[(&str, &str)], body: &str) -> (u16, String) {
        use http_body_util::BodyExt;
        use hyper::client::conn::{http1, http2};

        let request = http::Request::builder().uri(url).method(if body.is_empty() { "GET" } else { "POST" });
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        let request = request.header("host", url.split('/').nth(2).unwrap()).body(body.to_owned()).unwrap();
        let stream = TokioIo::new(self.connect(request.uri().authority().unwrap().as_str()).await.unwrap());
        let response = if self.tls.is_some() {
            let (mut sender, connection) =
                http2::handshake(hyper_util::rt::TokioExecutor::new(), stream).await.unwrap();
            tokio::spawn(connection);
            sender.send_request(request).await.unwrap()
        } else {
            let (mut sender, connection) = http1::handshake(stream).await.unwrap();
            tokio::spawn(connection);
            sender.send_request(request).await.unwrap()
        };
        let status = response.status().as_u16();
        (status, String::from_utf8(response.collect().await.unwrap().to_bytes().into()).unwrap())
    }

    async fn connect(&self, address: &str) -> io::Result<Box<dyn Stream>> {
        let stream = match &self.namespace {
            None => TcpStream::connect(address).await?,
            Some(namespace) => connect_in_namespace(namespace.clone(), address.to_owned()).await?,
        };
        stream.set_nodelay(true)?;
        match &self.tls {
            None => Ok(Box::new(stream)),
            Some(config) => {
                let name = ServerName::try_from("127.0.0.1").unwrap();
                Ok(Box::new(TlsConnector::from(config.clone()).connect(name, stream).await?))
            }
        }
    }
}

/// A byte stream.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Connects from a temporary thread, because a socket stays in the network namespace of the thread
/// that created it.
async fn connect_in_namespace(namespace: String, address: String) -> io::Result<TcpStream> {
    let (answer, connected) = tokio::sync::oneshot::channel::<io::Result<std::net::TcpStream>>();
    std::thread::spawn(move || {
        let connect = || {
            namespaces::enter(&namespace)?;
            let stream = std::net::TcpStream::connect_timeout(&address.parse().unwrap(), Duration::from_secs(2))?;
            stream.set_nonblocking(true)?;
            Ok(stream)
        };
        // The caller may have timed out.
        drop(answer.send(connect()));
    });
    TcpStream::from_std(connected.await.map_err(io::Error::other)??)
}
