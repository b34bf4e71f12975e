//! The server's half: an accepted socket becomes an encrypted one, or an error.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rustls::ServerConfig;
use rustls::crypto::CryptoProvider;
use rustls::server::{Acceptor as Greeting, NoServerSessionStorage};
use rustls::sign::SingleCertAndKey;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use super::files::{Material, Reloading, Sources};
use super::provider::{provider, unusable, versions};
use super::sniff::Begun;
use super::verify::{Allowed, Verifier, with_reason};
use super::{Error, HANDSHAKE_TIMEOUT, resolver, san_check};
use crate::config::Config;
use crate::config::tls::Side;

/// What may follow the handshake, the better first.
const PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];
/// Go's answer to a browser or curl that forgot the s.
const PLAINTEXT_ANSWER: &[u8] = b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";

/// How long, and for how many bytes, a refused client may go on before it is cut.
const PARTING_TIMEOUT: Duration = Duration::from_secs(1);
const PARTING_BYTES_MAX: u64 = 64 << 10;

/// Whoever connects, as far as is known before the handshake is over.
#[derive(Clone, Debug, Default)]
pub struct Visitor {
    /// From where; `None` over a Unix socket.
    pub address: Option<SocketAddr>,
    /// Whom the visitor takes this member for; empty as long as it has not said so.
    pub server_name: String,
}

/// Makes encrypted connections of accepted ones.
pub struct Acceptor {
    files: Arc<Reloading<ServerConfig>>,
    /// Whether a certificate must name the address that it comes from.
    checks_addresses: bool,
    handshake_timeout: Duration,
}

impl Acceptor {
    /// Reads the files of one side; `None` when it has no certificate to show.
    ///
    /// # Errors
    /// When a file is missing or broken, or the settings leave nothing to speak.
    pub(super) fn new(side: Side, config: &Config, sources: Sources) -> Result<Option<Self>, Error> {
        if sources.pair.is_none() {
            return Ok(None);
        }
        let tls = match side {
            Side::Client => &config.client_tls,
            Side::Peer => &config.peer_tls,
        };
        let (allowed, provider, versions) = (Allowed::new(tls), provider(config), versions(config));
        let build = {
            let provider = provider.clone();
            move |material| build(material, &allowed, &provider, &versions)
        };
        Ok(Some(Self {
            files: Arc::new(Reloading::open(sources, provider, build)?),
            checks_addresses: side == Side::Peer && !tls.skip_client_san_verification,
            handshake_timeout: HANDSHAKE_TIMEOUT,
        }))
    }

    /// Shakes hands, for [`HANDSHAKE_TIMEOUT`] at most. Handshakes do not wait for each other; whoever accepts gives
    /// each a task of its own.
    ///
    /// # Errors
    /// When the other side is refused, silent or does not speak TLS, or a file is missing or broken.
    pub async fn accept<S>(&self, stream: S, visitor: &mut Visitor) -> Result<TlsStream<Begun<S>>, Error>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let handshake = async { self.handshake(Begun::read(stream).await.map_err(Error::Handshake)?, visitor).await };
        self.in_time(handshake).await
    }

    /// As [`Acceptor::accept`], on a connection that has begun.
    ///
    /// # Errors
    /// As there.
    pub async fn accept_begun<S>(&self, stream: Begun<S>, visitor: &mut Visitor) -> Result<TlsStream<Begun<S>>, Error>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        self.in_time(self.handshake(stream, visitor)).await
    }

    async fn in_time<T>(&self, handshake: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        let handshake = tokio::time::timeout(self.handshake_timeout, with_reason(handshake));
        handshake.await.map_err(|_| Error::Timeout(self.handshake_timeout))?
    }

    async fn handshake<S>(&self, stream: Begun<S>, visitor: &mut Visitor) -> Result<TlsStream<Begun<S>>, Error>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let stream = refuse_plaintext(stream).await?;
        let config = self.files.current().await?;
        let mut greeting = std::pin::pin!(LazyConfigAcceptor::new(Greeting::default(), stream));
        let greeted = match greeting.as_mut().await {
            Ok(greeted) => greeted,
            Err(error) => {
                if let Some(stream) = greeting.take_io() {
                    part_from(stream).await;
                }
                return Err(Error::Handshake(error));
            }
        };
        visitor.server_name = greeted.client_hello().server_name().unwrap_or_default().to_owned();
        let stream = match greeted.into_stream(config).into_fallible().await {
            Ok(stream) => stream,
            Err((error, stream)) => {
                part_from(stream).await;
                return Err(Error::Handshake(error));
            }
        };
        let certificates = stream.get_ref().1.peer_certificates();
        if let Some(certificate) = certificates.and_then(<[_]>::first).filter(|_| self.checks_addresses)
            && let Some(address) = visitor.address.as_ref().map(SocketAddr::ip)
        {
            san_check::check(certificate, address, &resolver::System).await?;
        }
        Ok(stream)
    }

    /// Cuts the patience with silent clients short.
    #[cfg(test)]
    pub(super) fn set_handshake_timeout(&mut self, timeout: Duration) {
        self.handshake_timeout = timeout;
    }
}

fn build(
    material: Material,
    allowed: &Allowed,
    provider: &Arc<CryptoProvider>,
    versions: &[&'static rustls::SupportedProtocolVersion],
) -> Result<ServerConfig, Error> {
    let builder = ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(versions)
        .map_err(|error| unusable(&error))?;
    let builder = match material.roots {
        Some(anchors) => {
            builder.with_client_cert_verifier(Arc::new(Verifier::new(anchors, allowed.clone(), material.revoked)))
        }
        None => builder.with_no_client_auth(),
    };
    let pair = material.pair.expect("an acceptor has a certificate to show");
    let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(pair)));
    config.alpn_protocols = PROTOCOLS.map(<[u8]>::to_vec).into();
    // A session taken up again would skip the check of its certificate, which may have been revoked meanwhile.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

/// Tells whoever speaks without TLS that it should not. HTTP/1 is told in its own words; gRPC would not understand an
/// answer.
async fn refuse_plaintext<S>(mut stream: Begun<S>) -> Result<Begun<S>, Error>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    if stream.is_tls() {
        return Ok(stream);
    }
    let mut first = [0; 4];
    let is_whole = stream.read_exact(&mut first).await.is_ok();
    if first[0].is_ascii_uppercase() && is_whole && first != *b"PRI " {
        stream.write_all(PLAINTEXT_ANSWER).await.map_err(Error::Handshake)?;
    }
    part_from(stream).await;
    Err(Error::Plaintext)
}

/// Closes a connection so that the other side can still read why: a socket closed over bytes that were not read is
/// reset, and many a client then reports the reset instead of the reason.
async fn part_from(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    let parting = async {
        stream.shutdown().await?;
        tokio::io::copy(&mut (&mut stream).take(PARTING_BYTES_MAX), &mut tokio::io::sink()).await
    };
    match tokio::time::timeout(PARTING_TIMEOUT, parting).await {
        Ok(Ok(_)) | Err(_) => {}
        Ok(Err(error)) => tracing::trace!(%error, "the other side went first"),
    }
}
