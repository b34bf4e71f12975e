//! The certificate verifier that `acceptor` and `dialer` install in rustls. It checks the path, the
//! host name, the allowed names, the CRL and the handshake's signature.

use std::cell::Cell;
use std::io;

use kelson_base::config::{TlsConfig, TlsVersion};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, SignatureScheme};

use super::Error;
use super::crl::RevocationList;
use super::x509::{self, Certificate, PathError, RSA_BITS, SignatureAlgorithm, Usage};

/// The longest reason for a rejection. Reasons quote names from unauthenticated connections.
const REASON_BYTES_MAX: usize = 1024;
/// The space for CA names in a CertificateRequest, whose length field has 16 bits.
const HINT_BYTES_MAX: usize = 60_000;
/// A variant for which rustls sends the `bad_certificate` alert, Go's default.
const BAD_CERTIFICATE: CertificateError = CertificateError::BadEncoding;

tokio::task_local! {
    /// The reason that the current handshake was rejected. It bypasses rustls, which sends the
    /// `certificate_unknown` alert for every error that has a custom message.
    static REASON: Cell<Option<String>>;
    /// The host of the current outgoing handshake, as it was typed. rustls's `ServerName` drops a
    /// trailing dot and cannot hold every name that Go verifies.
    pub(crate) static DIALED_HOST: String;
}

/// Runs a handshake. If the verifier rejects it, the verifier's reason replaces rustls's error.
pub(crate) async fn with_reason<T>(handshake: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let explained = async {
        handshake.await.map_err(|error| match REASON.with(Cell::take) {
            Some(reason) => Error::Handshake(io::Error::new(io::ErrorKind::InvalidData, reason)),
            None => error,
        })
    };
    // Boxed, so that a connection's task does not keep the handshake's memory.
    Box::pin(REASON.scope(Cell::new(None), explained)).await
}

/// Records the reason for [`with_reason`], inside which every handshake runs.
fn reject(alert: CertificateError, mut reason: String) -> rustls::Error {
    reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
    REASON.with(|slot| slot.set(Some(reason)));
    alert.into()
}

fn unverified(alert: CertificateError, reason: &str) -> rustls::Error {
    reject(alert, format!("tls: failed to verify certificate: {reason}"))
}

/// The allowed common names or host names. Without any, all names are allowed.
#[derive(Clone, Debug, Default)]
pub(crate) struct AllowedNames {
    common_names: Vec<String>,
    host_names: Vec<String>,
}

impl AllowedNames {
    /// Takes the names of one side's configuration.
    pub(crate) fn new(tls: &TlsConfig) -> Self {
        Self { common_names: tls.allowed_cns.clone(), host_names: tls.allowed_hostnames.clone() }
    }

    fn includes(&self, leaf: &Certificate) -> bool {
        (self.common_names.is_empty() && self.host_names.is_empty())
            || self.common_names.contains(&leaf.common_name)
            || self.host_names.iter().any(|host| leaf.extensions.alt_names.verify_host(host).is_ok())
    }
}

/// Verifies clients and servers. As in etcd, the allowed names apply in both directions. So does
/// the CRL, which etcd applies only to incoming connections.
#[derive(Debug)]
pub(crate) struct Verifier {
    anchors: Vec<Certificate>,
    /// The anchors' subjects, by which a client selects its certificate. Empty means any CA.
    hints: Vec<DistinguishedName>,
    allowed: AllowedNames,
    revoked: RevocationList,
}

impl Verifier {
    /// Creates a verifier that trusts `anchors`.
    pub(crate) fn new(anchors: Vec<Certificate>, allowed: AllowedNames, revoked: RevocationList) -> Self {
        let hints = match anchors.iter().map(|anchor| anchor.subject.len() + 2).sum() {
            ..=HINT_BYTES_MAX => anchors.iter().map(|anchor| anchor.subject.clone().into()).collect(),
            _ => Vec::new(),
        };
        Self { anchors, hints, allowed, revoked }
    }

    /// Verifies the chain of the server at `host`, or of a client if there is no host.
    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: Option<&str>,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let leaf = parse(leaf)?;
        let intermediates = intermediates.iter().map(parse).collect::<Result<Vec<_>, _>>()?;
        let usage = if host.is_some() { Usage::Server } else { Usage::Client };
        let now_seconds = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        x509::validate(&leaf, &intermediates, &self.anchors, usage, now_seconds).map_err(|error| {
            let alert = match (&error, usage) {
                (PathError::UnknownAuthority(_), Usage::Client) => CertificateError::UnknownIssuer,
                (PathError::Expired(_), Usage::Client) => CertificateError::Expired,
                (PathError::Invalid(_), _) | (_, Usage::Server) => BAD_CERTIFICATE,
            };
            unverified(alert, &error.to_string())
        })?;
        if let Some(host) = host {
            leaf.extensions.alt_names.verify_host(host).map_err(|reason| unverified(BAD_CERTIFICATE, &reason))?;
        }
        if let Some(revoked) =
            intermediates.iter().chain([&leaf]).find(|certificate| self.revoked.contains(certificate))
        {
            let serial: String = revoked.serial.iter().map(|byte| format!("{byte:02x}")).collect();
            return Err(reject(CertificateError::Revoked, format!("transport: certificate serial {serial} revoked")));
        }
        if !self.allowed.includes(&leaf) {
            let name = &leaf.common_name;
            let reason =
                format!("client certificate authentication failed: the certificate of {name:?} has no allowed name");
            return Err(reject(BAD_CERTIFICATE, reason));
        }
        Ok(())
    }
}

/// Parses a certificate from a handshake. Go rejects oversized RSA keys even outside the path.
fn parse(der: &CertificateDer<'_>) -> Result<Certificate, rustls::Error> {
    let certificate = Certificate::parse(der).map_err(|reason| unverified(BAD_CERTIFICATE, &reason))?;
    if certificate.key.rsa_bits().is_some_and(|bits| bits > *RSA_BITS.end()) {
        check_key(&certificate)?;
    }
    Ok(certificate)
}

fn check_key(certificate: &Certificate) -> Result<(), rustls::Error> {
    certificate
        .key
        .check_supported()
        .map_err(|key| unverified(BAD_CERTIFICATE, &format!("x509: certificate has {key}")))
}

/// Verifies that the other side holds the private key of its leaf.
fn verify_handshake(
    message: &[u8],
    leaf: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    version: TlsVersion,
) -> Result<HandshakeSignatureValid, rustls::Error> {
    let leaf = parse(leaf)?;
    check_key(&leaf)?;
    // TLS 1.3 ties each curve to one hash and forbids PKCS #1 v1.5 (RFC 8446, section 4.2.3).
    let algorithm = SignatureAlgorithm::from_scheme(signed.scheme).filter(|algorithm| {
        version == TlsVersion::Tls12
            || (leaf.key.fits(*algorithm) && !matches!(algorithm, SignatureAlgorithm::RsaPkcs1(_)))
    });
    match algorithm.is_some_and(|algorithm| leaf.key.verifies(algorithm, message, signed.signature())) {
        true => Ok(HandshakeSignatureValid::assertion()),
        false => Err(unverified(CertificateError::BadSignature, "the handshake was not signed with its key")),
    }
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.verify(end_entity, intermediates, None, now).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_handshake(message, cert, dss, TlsVersion::Tls12)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_handshake(message, cert, dss, TlsVersion::Tls13)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        SignatureAlgorithm::SCHEMES.map(|(scheme, _)| scheme).into()
    }
}

/// The verification of a dialed server.
#[derive(Debug)]
pub(crate) enum ServerVerifier {
    /// The server's chain is verified.
    Full(Verifier),
    /// Any chain is accepted, for `--peer-auto-tls` and `--insecure-skip-tls-verify`.
    Insecure,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        match self {
            Self::Full(verifier) => verifier.verify(end_entity, intermediates, Some(&DIALED_HOST.get()), now)?,
            Self::Insecure => {}
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_handshake(message, cert, dss, TlsVersion::Tls12)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_handshake(message, cert, dss, TlsVersion::Tls13)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        SignatureAlgorithm::SCHEMES.map(|(scheme, _)| scheme).into()
    }
}
