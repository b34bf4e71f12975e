//! Request extensions that tell services and HTTP endpoints about the TLS connection and its
//! client.

use std::sync::Arc;

use tokio_rustls::server::TlsStream;

use super::key_file;
use super::x509::Certificate;

/// Request extension that marks a TLS connection. The URL scheme cannot be trusted for this,
/// because the client sets it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Encrypted;

/// Request extension with the client's verified certificate. Absent if the listener requires none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClientIdentity {
    /// The subject's common name, or empty. If there are several, the last is used, as in Go.
    pub(crate) common_name: Arc<str>,
}

impl ClientIdentity {
    /// Returns the client's identity, or `None` if no certificate was requested. The completed
    /// handshake guarantees that the certificate was verified.
    pub(crate) fn from_stream<S>(stream: &TlsStream<S>) -> Option<Self> {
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
