//! Who is let in: the library's check of the chain, then ours of names and revoked serial numbers.

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, OtherError, RootCertStore, SignatureScheme};

use super::chain::{self, Authorities, Use};
use super::identity::common_name;
use super::revoked::Revoked;
use super::{Error, names};
use crate::config::TlsConfig;
use crate::config::tls::Side;

/// In etcd's words.
#[derive(Debug, thiserror::Error)]
#[error("client certificate authentication failed: the certificate of \"{0}\" has none of the names that are let in")]
struct NotAllowed(String);

/// The names that are let in; none is all.
#[derive(Clone, Debug, Default)]
pub struct Allowed {
    common_names: Vec<String>,
    host_names: Vec<ServerName<'static>>,
    /// `*.example.com` is no host's name: as with Go, certificates have to carry it as it is.
    wildcards: Vec<String>,
}

impl Allowed {
    /// Those of a configuration.
    ///
    /// # Errors
    /// When a host name is none.
    pub fn new(side: Side, tls: &TlsConfig) -> Result<Self, Error> {
        let host_name = |name: &String| {
            ServerName::try_from(name.clone()).map_err(|error| {
                let flag = side.flag("allowed-hostname");
                Error::Settings(format!("{flag}: {name:?} is neither a host name nor an IP address ({error})"))
            })
        };
        let (wildcards, host_names): (Vec<&String>, Vec<&String>) =
            tls.allowed_hostnames.iter().partition(|name| name.starts_with("*."));
        Ok(Self {
            common_names: tls.allowed_cns.clone(),
            host_names: host_names.into_iter().map(host_name).collect::<Result<_, _>>()?,
            wildcards: wildcards.into_iter().cloned().collect(),
        })
    }

    fn admit(&self, certificate: &CertificateDer<'_>) -> Result<bool, rustls::Error> {
        if self.common_names.is_empty() && self.host_names.is_empty() && self.wildcards.is_empty() {
            return Ok(true);
        }
        if common_name(certificate).is_some_and(|name| self.common_names.contains(&name))
            || self.wildcards.iter().any(|wildcard| names::carries(certificate, wildcard))
        {
            return Ok(true);
        }
        if self.host_names.is_empty() {
            return Ok(false);
        }
        let parsed = ParsedCertificate::try_from(certificate)?;
        Ok(self.host_names.iter().any(|host| verify_server_name(&parsed, host).is_ok()))
    }
}

/// What is checked beyond the chain.
#[derive(Debug)]
pub struct Policy {
    /// Names that are let in.
    pub allowed: Allowed,
    /// Serial numbers that are not.
    pub revoked: Revoked,
}

impl Policy {
    /// Refuses who is revoked; who has none of the names for the reason that is given.
    fn check(
        &self,
        certificate: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        nameless: impl FnOnce() -> CertificateError,
    ) -> Result<(), rustls::Error> {
        if std::iter::once(certificate).chain(rest).any(|certificate| self.revoked.has(certificate)) {
            return Err(rustls::Error::InvalidCertificate(CertificateError::Revoked));
        }
        if self.allowed.admit(certificate)? { Ok(()) } else { Err(rustls::Error::InvalidCertificate(nameless())) }
    }
}

/// Who vouches for whom, for both verifiers.
#[derive(Clone, Debug)]
pub struct Trust {
    /// As the library wants them.
    pub roots: Arc<RootCertStore>,
    /// The same for what it refuses; none of the system's.
    pub authorities: Authorities,
    /// The kinds of signatures that are verified.
    pub provider: Arc<CryptoProvider>,
}

impl Trust {
    /// What the library says of a chain, or what Go would say where it refuses.
    fn judge<T>(
        &self,
        verdict: Result<T, rustls::Error>,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        usage: Use,
    ) -> Result<Option<T>, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        match verdict {
            Ok(verified) => Ok(Some(verified)),
            Err(error) if self.authorities.vouch_for(leaf, intermediates, now, usage, algorithms, &error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn verify_tls12(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        match chain::is_old(cert) {
            true => chain::verify_handshake(message, cert, dss, algorithms, false),
            false => verify_tls12_signature(message, cert, dss, algorithms),
        }
    }

    fn verify_tls13(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        match chain::is_old(cert) {
            true => chain::verify_handshake(message, cert, dss, algorithms, true),
            false => verify_tls13_signature(message, cert, dss, algorithms),
        }
    }
}

/// Demands a certificate of whoever connects.
#[derive(Debug)]
pub struct Connecting {
    chain: Arc<dyn ClientCertVerifier>,
    trust: Trust,
    policy: Policy,
}

impl Connecting {
    /// Lets in whom `trust` vouches for and `policy` does not refuse.
    ///
    /// # Errors
    /// When there are no roots.
    pub fn new(trust: Trust, policy: Policy) -> Result<Self, Error> {
        let chain = WebPkiClientVerifier::builder_with_provider(trust.roots.clone(), trust.provider.clone()).build();
        Ok(Self { chain: chain.map_err(|error| Error::Settings(error.to_string()))?, trust, policy })
    }
}

impl ClientCertVerifier for Connecting {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chain.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verdict = match self.trust.authorities.fit(now) {
            None => self.chain.verify_client_cert(end_entity, intermediates, now),
            // With none left there is no such chain; what is its own authority is for `judge`.
            Some(fit) => WebPkiClientVerifier::builder_with_provider(Arc::new(fit), self.trust.provider.clone())
                .build()
                .map_err(|_| rustls::Error::from(CertificateError::UnknownIssuer))
                .and_then(|chain| chain.verify_client_cert(end_entity, intermediates, now)),
        };
        let verified = self.trust.judge(verdict, end_entity, intermediates, now, Use::Client)?;
        self.policy.check(end_entity, intermediates, || {
            CertificateError::Other(OtherError(Arc::new(NotAllowed(common_name(end_entity).unwrap_or_default()))))
        })?;
        Ok(verified.unwrap_or_else(ClientCertVerified::assertion))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.trust.verify_tls12(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.trust.verify_tls13(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain.supported_verify_schemes()
    }
}

/// Checks whom this member connects to. As with etcd the names that may connect are the names that may be connected to;
/// revoked ones are refused here as well, which etcd leaves out.
#[derive(Debug)]
pub struct Connected {
    chain: Arc<WebPkiServerVerifier>,
    trust: Trust,
    policy: Policy,
}

impl Connected {
    /// Believes whom `trust` vouches for and `policy` does not refuse.
    ///
    /// # Errors
    /// When there are no roots.
    pub fn new(trust: Trust, policy: Policy) -> Result<Self, Error> {
        let chain = WebPkiServerVerifier::builder_with_provider(trust.roots.clone(), trust.provider.clone()).build();
        Ok(Self { chain: chain.map_err(|error| Error::Settings(error.to_string()))?, trust, policy })
    }
}

impl ServerCertVerifier for Connected {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let verdict = match self.trust.authorities.fit(now) {
            None => self.chain.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now),
            Some(fit) => WebPkiServerVerifier::builder_with_provider(Arc::new(fit), self.trust.provider.clone())
                .build()
                .map_err(|_| rustls::Error::from(CertificateError::UnknownIssuer))
                .and_then(|chain| chain.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)),
        };
        let verified = self.trust.judge(verdict, end_entity, intermediates, now, Use::Server)?;
        if verified.is_none() {
            verify_server_name(&ParsedCertificate::try_from(end_entity)?, server_name)?;
        }
        // For this reason the other side is told that its certificate is bad, as by Go.
        self.policy.check(end_entity, intermediates, || CertificateError::NotValidForName)?;
        Ok(verified.unwrap_or_else(ServerCertVerified::assertion))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.trust.verify_tls12(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.trust.verify_tls13(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain.supported_verify_schemes()
    }
}

/// Believes whoever answers, as `--peer-auto-tls` means it: nobody on the way reads along, but who is at the other end
/// is not known.
#[derive(Debug)]
pub struct Anybody(pub Arc<CryptoProvider>);

impl ServerCertVerifier for Anybody {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, dss, &self.0.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, dss, &self.0.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
