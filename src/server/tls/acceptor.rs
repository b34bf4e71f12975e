//! Server side of TLS: runs the handshake on the sockets that listeners accept.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use kelson_base::config::Config;
use kelson_base::config::tls::Side;
use rustls::ServerConfig;
use rustls::crypto::CryptoProvider;
use rustls::server::{Acceptor as HelloAcceptor, NoServerSessionStorage};
use rustls::sign::SingleCertAndKey;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use super::files::{Material, Reloader, Sources};
use super::provider::{provider, settings_error, versions};
use super::sniff::SniffedStream;
use super::verify::{AllowedNames, Verifier, with_reason};
use super::{Error, HANDSHAKE_TIMEOUT, resolver, san_check};

/// Application protocols, in order of preference.
const ALPN_PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];
/// Go's response to a plain HTTP request on a TLS port.
const PLAINTEXT_RESPONSE: &[u8] = b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";

/// Time for which a rejected connection is drained before it is closed.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);
const LINGER_BYTES_MAX: u64 = 64 << 10;

/// Details of an incoming connection, available even if its handshake fails.
#[derive(Clone, Debug, Default)]
pub struct HandshakeInfo {
    /// The client's address, or `None` on a Unix socket.
    pub address: Option<SocketAddr>,
    /// The server name that the client requested (SNI); empty if it has sent none.
    pub server_name: String,
}

/// Accepts TLS connections from clients or from peers.
pub struct Acceptor {
    pub(super) files: Arc<Reloader<ServerConfig>>,
    /// True if a client certificate's SANs must cover its source address.
    checks_addresses: bool,
    handshake_timeout: Duration,
}

impl Acceptor {
    /// Loads the files for `side`. Returns `None` if it has no certificate.
    ///
    /// # Errors
    /// Fails if a file is missing or invalid, or the settings allow no cipher suite.
    pub(super) fn new(side: Side, config: &Config, sources: Sources) -> Result<Option<Self>, Error> {
        if sources.pair.is_none() {
            return Ok(None);
        }
        let tls = match side {
            Side::Client => &config.client_tls,
            Side::Peer => &config.peer_tls,
        };
        let (allowed, provider, versions) = (AllowedNames::new(tls), provider(config), versions(config));
        let build = {
            let provider = provider.clone();
            move |material| server_config(material, &allowed, &provider, &versions)
        };
        Ok(Some(Self {
            files: Arc::new(Reloader::open(sources, provider, build)?),
            checks_addresses: side == Side::Peer && !tls.skip_client_san_verification,
            handshake_timeout: HANDSHAKE_TIMEOUT,
        }))
    }

    /// Runs the handshake, for at most [`HANDSHAKE_TIMEOUT`]. The caller should spawn a task per
    /// connection, so that handshakes do not wait for each other.
    ///
    /// # Errors
    /// Fails if the client is rejected, times out or sends plaintext, or if a file is missing or
    /// invalid.
    pub async fn accept<S>(&self, stream: S, info: &mut HandshakeInfo) -> Result<TlsStream<SniffedStream<S>>, Error>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let handshake =
            async { self.handshake(SniffedStream::sniff(stream).await.map_err(Error::Handshake)?, info).await };
        self.with_timeout(handshake).await
    }

    /// Like [`Acceptor::accept`], for a stream whose first byte has already been sniffed.
    ///
    /// # Errors
    /// See [`Acceptor::accept`].
    pub(crate) async fn accept_sniffed<S>(
        &self,
        stream: SniffedStream<S>,
        info: &mut HandshakeInfo,
    ) -> Result<TlsStream<SniffedStream<S>>, Error>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        self.with_timeout(self.handshake(stream, info)).await
    }

    async fn with_timeout<T>(&self, handshake: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        let handshake = tokio::time::timeout(self.handshake_timeout, with_reason(handshake));
        handshake.await.map_err(|_| Error::Timeout(self.handshake_timeout))?
    }

    async fn handshake<S>(
        &self,
        stream: SniffedStream<S>,
        info: &mut HandshakeInfo,
    ) -> Result<TlsStream<SniffedStream<S>>, Error>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let stream = reject_plaintext(stream).await?;
        let config = self.files.current().await?;
        let mut hello_reader = std::pin::pin!(LazyConfigAcceptor::new(HelloAcceptor::default(), stream));
        let start = match hello_reader.as_mut().await {
            Ok(start) => start,
            Err(error) => {
                if let Some(stream) = hello_reader.take_io() {
                    lingering_close(stream).await;
                }
                return Err(Error::Handshake(error));
            }
        };
        info.server_name = start.client_hello().server_name().unwrap_or_default().to_owned();
        let stream = match start.into_stream(config).into_fallible().await {
            Ok(stream) => stream,
            Err((error, stream)) => {
                lingering_close(stream).await;
                return Err(Error::Handshake(error));
            }
        };
        let certificates = stream.get_ref().1.peer_certificates();
        if let Some(certificate) = certificates.and_then(<[_]>::first).filter(|_| self.checks_addresses)
            && let Some(address) = info.address.as_ref().map(SocketAddr::ip)
        {
            san_check::check(certificate, address, &resolver::System).await?;
        }
        Ok(stream)
    }

    /// Overrides the handshake timeout.
    #[cfg(test)]
    pub(super) fn set_handshake_timeout(&mut self, timeout: Duration) {
        self.handshake_timeout = timeout;
    }
}

fn server_config(
    material: Material,
    allowed: &AllowedNames,
    provider: &Arc<CryptoProvider>,
    versions: &[&'static rustls::SupportedProtocolVersion],
) -> Result<ServerConfig, Error> {
    let builder = ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(versions)
        .map_err(|error| settings_error(&error))?;
    let builder = match material.roots {
        Some(anchors) => {
            builder.with_client_cert_verifier(Arc::new(Verifier::new(anchors, allowed.clone(), material.revoked)))
        }
        None => builder.with_no_client_auth(),
    };
    let pair = material.pair.expect("an acceptor has a certificate");
    let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(pair)));
    config.alpn_protocols = ALPN_PROTOCOLS.map(<[u8]>::to_vec).into();
    // Disable resumption, which would skip the check of a certificate that may since have been
    // revoked.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

/// Rejects a connection that does not start with a TLS handshake. An HTTP/1 client gets an error
/// response; a gRPC client could not parse one.
async fn reject_plaintext<S>(mut stream: SniffedStream<S>) -> Result<SniffedStream<S>, Error>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    if stream.is_tls() {
        return Ok(stream);
    }
    let mut prefix = [0; 4];
    let has_prefix = stream.read_exact(&mut prefix).await.is_ok();
    if prefix[0].is_ascii_uppercase() && has_prefix && prefix != *b"PRI " {
        stream.write_all(PLAINTEXT_RESPONSE).await.map_err(Error::Handshake)?;
    }
    lingering_close(stream).await;
    Err(Error::Plaintext)
}

/// Half-closes and drains a connection. Closing a socket with unread data sends a TCP reset, which
/// many clients report instead of the TLS alert.
async fn lingering_close(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    let drain = async {
        stream.shutdown().await?;
        tokio::io::copy(&mut (&mut stream).take(LINGER_BYTES_MAX), &mut tokio::io::sink()).await
    };
    match tokio::time::timeout(LINGER_TIMEOUT, drain).await {
        Ok(Ok(_)) | Err(_) => {}
        Ok(Err(error)) => tracing::trace!(%error, "connection closed while draining"),
    }
}
