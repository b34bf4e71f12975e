//! TLS for client and peer connections.
//!
//! An [`Acceptor`] runs the server handshake on an accepted socket, and a [`Dialer`] runs the
//! client handshake on a connected one. Both reread their files for every connection, so
//! certificates, CAs and CRLs can be rotated without a restart.
//!
//! The server owns both. This module opens no sockets: `net` listens and `raft::transport` dials.

mod acceptor;
mod anchors;
mod crl;
mod dialer;
pub mod expiry;
mod files;
mod identity;
mod inventory;
pub(crate) mod key_file;
mod peer_only;
mod pem;
mod provider;
mod resolver;
mod san_check;
mod self_signed;
mod sniff;
#[cfg(test)]
mod tests;
mod verify;
pub(crate) mod x509;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kelson_base::clock::Clock;
use kelson_base::config::tls::Side;
use kelson_base::config::{self, Config};
use rustls::AlertDescription;

pub use acceptor::{Acceptor, HandshakeInfo};
pub use dialer::{ClientTls, Dialer};
pub(crate) use identity::ClientIdentity;
pub use identity::{Encrypted, leaf_common_name};
pub use inventory::{Inventory, configured_certificates};
pub(crate) use peer_only::peer_trust_excludes_clients;
pub(crate) use provider::default_provider;
pub use provider::provider;
pub(crate) use sniff::SniffedStream;
pub use tokio_rustls::server::TlsStream;

/// Time limit for a handshake, as in etcd. It also disconnects clients that send nothing.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// A TLS configuration error or a failed handshake.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file cannot be read.
    #[error("{flag}: cannot read {} ({source}): check the path and the file's permissions", .path.display())]
    Read {
        /// The flag that names the file.
        flag: String,
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A file has invalid contents.
    #[error("{flag}: {} {reason}", .path.display())]
    Broken {
        /// The flag that names the file.
        flag: String,
        /// The file.
        path: PathBuf,
        /// The problem and its remedy, phrased to follow the path.
        reason: String,
    },
    /// The private key does not match the certificate.
    #[error(
        "the key in {} ({key_flag}) does not belong to the certificate in {} ({cert_flag}): use a matching pair, \
         with the member's own certificate first in its file",
        .key.display(), .cert.display()
    )]
    Mismatch {
        /// The certificate's flag.
        cert_flag: String,
        /// The certificate's file.
        cert: PathBuf,
        /// The key's flag.
        key_flag: String,
        /// The key's file.
        key: PathBuf,
    },
    /// The TLS settings are inconsistent or unusable.
    #[error("{0}")]
    Settings(String),
    /// A self-signed certificate cannot be generated or saved.
    #[error("{flag}: cannot create a self-signed certificate in {} ({reason})", .directory.display())]
    SelfSigned {
        /// `--auto-tls` or `--peer-auto-tls`.
        flag: String,
        /// The directory for the certificate.
        directory: PathBuf,
        /// The cause.
        reason: String,
    },
    /// The remote end did not complete the handshake in time.
    #[error("TLS handshake timed out after {0:?}")]
    Timeout(Duration),
    /// The client sent plaintext to a TLS listener.
    #[error("tls: first record does not look like a TLS handshake: the client must use https://")]
    Plaintext,
    /// The handshake failed.
    #[error("{}", describe(.0))]
    Handshake(#[source] io::Error),
    /// A peer's certificate does not cover its source address.
    #[error("{0}")]
    Address(String),
    /// The dialed host is not a name that a certificate could contain.
    #[error("{0:?} is neither a host name nor an IP address")]
    Host(String),
}

impl Error {
    /// Returns true if the remote end just closed the connection, as a TCP health check does.
    pub(crate) fn is_hangup(&self) -> bool {
        match self {
            Self::Handshake(error) => matches!(
                error.kind(),
                io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe
            ),
            Self::Read { .. }
            | Self::Broken { .. }
            | Self::Mismatch { .. }
            | Self::Settings(_)
            | Self::SelfSigned { .. }
            | Self::Timeout(_)
            | Self::Plaintext
            | Self::Address(_)
            | Self::Host(_) => false,
        }
    }
}

/// Describes a failed handshake with Go's messages, which operators search for.
fn describe(error: &io::Error) -> String {
    let Some(tls_error) = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) else {
        return error.to_string();
    };
    match tls_error {
        rustls::Error::AlertReceived(alert) => format!("remote error: tls: {}", alert_name(*alert)),
        rustls::Error::NoCertificatesPresented => "tls: client didn't provide a certificate".to_owned(),
        rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType) => {
            "tls: first record does not look like a TLS handshake; use http:// for a port without TLS".to_owned()
        }
        other => other.to_string(),
    }
}

/// Returns Go's description of a TLS alert.
fn alert_name(alert: AlertDescription) -> String {
    let name = match alert {
        AlertDescription::HandshakeFailure => "handshake failure",
        AlertDescription::BadCertificate => "bad certificate",
        AlertDescription::UnsupportedCertificate => "unsupported certificate",
        AlertDescription::CertificateRevoked => "revoked certificate",
        AlertDescription::CertificateExpired => "expired certificate",
        AlertDescription::CertificateUnknown => "unknown certificate",
        AlertDescription::UnknownCA => "unknown certificate authority",
        AlertDescription::AccessDenied => "access denied",
        AlertDescription::ProtocolVersion => "protocol version not supported",
        AlertDescription::InternalError => "internal error",
        AlertDescription::CertificateRequired => "certificate required",
        other => return format!("alert({})", u8::from(other)),
    };
    name.to_owned()
}

/// A member's TLS acceptors and dialer.
#[derive(Clone)]
pub struct Transports {
    /// Acceptor for `https://` client URLs; `None` without a certificate.
    pub client: Option<Arc<Acceptor>>,
    /// Acceptor for `https://` peer URLs; `None` without a certificate.
    pub peer: Option<Arc<Acceptor>>,
    /// Dialer for peers with `https://` URLs.
    pub dialer: Arc<Dialer>,
}

impl Transports {
    /// Loads and validates all configured files, and generates certificates for auto TLS. Problems
    /// surface here instead of at the first connection, unless a file changes in between.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid, or the settings conflict. The error names the flag
    /// and the file.
    pub fn open(config: &Config, clock: &Clock) -> Result<Self, Error> {
        // Embedders build a `Config` without flag validation, so repeat it. Its warnings are
        // reported by flag parsing.
        config::tls::check(config).map_err(Error::Settings)?;
        let generated = |side| self_signed::load_or_generate(side, config, clock);
        let client = files::Sources::new(Side::Client, &config.client_tls, generated(Side::Client)?);
        let peer = files::Sources::new(Side::Peer, &config.peer_tls, generated(Side::Peer)?);
        Ok(Self {
            dialer: Arc::new(Dialer::new(config, &peer)?),
            client: Acceptor::new(Side::Client, config, client)?.map(Arc::new),
            peer: Acceptor::new(Side::Peer, config, peer)?.map(Arc::new),
        })
    }
}
