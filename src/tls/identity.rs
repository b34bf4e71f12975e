//! Who is at the other end of an encrypted connection, as services and pages find it in a request's extensions.

use std::sync::Arc;

use tokio_rustls::server::TlsStream;

use super::key_file;
use super::x509::Certificate;

/// In the extensions of every request that came encrypted. The URL of a request is no sign of that: the client writes
/// it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Encrypted;

/// The verified certificate of the client, in the extensions of its requests; absent when none was demanded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientIdentity {
    /// The subject's common name, empty if it has none; with several the last, as Go takes it.
    pub common_name: Arc<str>,
}

impl ClientIdentity {
    /// Who is at the other end; `None` if it was not asked for a certificate. A certificate that is here was verified,
    /// for the handshake does not end otherwise.
    pub fn from_stream<S>(stream: &TlsStream<S>) -> Option<Self> {
        let (_, connection) = stream.get_ref();
        let certificate = connection.peer_certificates()?.first()?;
        Some(Self { common_name: Certificate::parse(certificate).ok()?.common_name.into() })
    }
}

/// The common name of the leaf in a certificate file, or "" if it has none.
///
/// # Errors
/// The file holds no valid certificate.
pub fn leaf_common_name(pem: &[u8]) -> Result<String, &'static str> {
    let chain = key_file::chain(pem).map_err(|_| "holds no certificate")?;
    Ok(Certificate::parse(&chain[0]).map_err(|_| "holds a malformed certificate")?.common_name)
}
