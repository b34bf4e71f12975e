//! In place of TLS where it is left out: who asks for it is refused, and nobody else is met by it.

mod sniff;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

pub use sniff::Begun;

use crate::base::clock::Clock;
use crate::config::{self, Config, TlsConfig};

/// Why there is no encrypted connection.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Nobody here speaks TLS.
    #[error("{}", config::missing_feature("TLS"))]
    Absent,
    /// The other side did not say anything in time.
    #[error("TLS handshake timed out after {0:?}")]
    Timeout(Duration),
    /// The connection failed.
    #[error(transparent)]
    Handshake(io::Error),
}

impl Error {
    /// Whether the other side merely went away.
    pub fn is_hangup(&self) -> bool {
        false
    }
}

/// A connection that cannot be had.
pub type TlsStream<S> = S;

/// Whoever connects.
#[derive(Clone, Debug, Default)]
pub struct HandshakeInfo {
    /// From where; `None` over a Unix socket.
    pub address: Option<SocketAddr>,
    /// Whom the visitor takes this member for.
    pub server_name: String,
}

/// There is none.
pub enum Acceptor {}

impl Acceptor {
    /// Never called.
    ///
    /// # Errors
    /// None.
    pub async fn accept<S>(&self, _: S, _: &mut HandshakeInfo) -> Result<TlsStream<Begun<S>>, Error> {
        match *self {}
    }

    /// Never called.
    ///
    /// # Errors
    /// None.
    pub async fn accept_sniffed<S>(&self, _: Begun<S>, _: &mut HandshakeInfo) -> Result<TlsStream<Begun<S>>, Error> {
        match *self {}
    }
}

/// Reaches nobody.
pub struct Dialer;

impl Dialer {
    /// None for another cluster either.
    ///
    /// # Errors
    /// Always.
    pub fn for_cluster(_: &Config, _: &str) -> Result<Self, Error> {
        Err(Error::Absent)
    }

    /// Refuses.
    ///
    /// # Errors
    /// Always.
    pub async fn connect<S>(&self, _: &str, _: S) -> Result<TlsStream<S>, Error> {
        Err(Error::Absent)
    }
}

/// In the extensions of every request that came encrypted: of none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Encrypted;

/// Who showed a certificate: nobody.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientIdentity {
    /// The subject's common name.
    pub common_name: Arc<str>,
}

impl ClientIdentity {
    /// Nobody.
    pub fn from_stream<S>(_: &S) -> Option<Self> {
        None
    }
}

/// All of a member's TLS, which is none.
#[derive(Clone)]
#[expect(missing_docs, reason = "stubs for the fields documented in tls.rs")]
pub struct Transports {
    pub client: Option<Arc<Acceptor>>,
    pub peer: Option<Arc<Acceptor>>,
    pub dialer: Arc<Dialer>,
}

impl Transports {
    /// Nothing to open.
    ///
    /// # Errors
    /// [`Error::Absent`] if the configuration asks for TLS.
    pub fn open(config: &Config, _: &Clock) -> Result<Self, Error> {
        let urls = config.listen_client_urls.iter().chain(&config.listen_peer_urls).chain(&config.listen_metrics_urls);
        let is_configured = |tls: &TlsConfig| *tls != TlsConfig::default();
        if is_configured(&config.client_tls)
            || is_configured(&config.peer_tls)
            || urls.into_iter().any(config::Url::is_tls)
        {
            return Err(Error::Absent);
        }
        Ok(Self { client: None, peer: None, dialer: Arc::new(Dialer) })
    }
}
