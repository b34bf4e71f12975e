//! Client side of TLS: runs the handshake on connections to peers and to external clusters.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::Arc;

use kelson_base::config::tls::Side;
use kelson_base::config::{Config, Discovery};
use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use rustls::sign::SingleCertAndKey;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::files::{self, Material, Reloader, Sources, TlsFile};
use super::provider::{provider, settings_error, versions};
use super::verify::{AllowedNames, DIALED_HOST, ServerVerifier, Verifier, with_reason};
use super::{Error, HANDSHAKE_TIMEOUT, anchors};

/// The files with which a client authenticates to a cluster, and verifies its members.
#[derive(Clone, Debug, Default)]
pub struct ClientTls {
    /// The client's certificate.
    pub cert_file: Option<PathBuf>,
    /// The private key of that certificate.
    pub key_file: Option<PathBuf>,
    /// The CAs that verify a member, instead of the system's.
    pub ca_file: Option<PathBuf>,
    /// True to accept any certificate from a member.
    pub skips_verification: bool,
}

impl From<&Discovery> for ClientTls {
    fn from(discovery: &Discovery) -> Self {
        Self {
            cert_file: discovery.cert_file.clone(),
            key_file: discovery.key_file.clone(),
            ca_file: discovery.ca_file.clone(),
            skips_verification: discovery.insecure_skip_tls_verify,
        }
    }
}

/// Establishes TLS on outgoing connections.
pub struct Dialer {
    pub(super) files: Arc<Reloader<ClientConfig>>,
}

impl Dialer {
    /// Creates the dialer for peers.
    ///
    /// It presents `--peer-client-cert-file`, or else the peer listener's certificate, if any.
    /// Servers are verified against `--peer-trusted-ca-file`, or else the system's CAs.
    /// `--peer-auto-tls` disables verification.
    ///
    /// # Errors
    /// Fails if a file is missing or invalid, or the settings allow no cipher suite.
    pub(super) fn new(config: &Config, listener_sources: &Sources) -> Result<Self, Error> {
        let tls = &config.peer_tls;
        let file = |key: &str, path| TlsFile::new(Side::Peer, key, path);
        let client_pair =
            files::pair(file("client-cert-file", &tls.client_cert_file), file("client-key-file", &tls.client_key_file));
        let sources =
            Sources { pair: client_pair.or_else(|| listener_sources.pair.clone()), ..listener_sources.clone() };
        Self::from_sources(config, sources, AllowedNames::new(tls), tls.makes_certificate())
    }

    /// Creates a dialer for an external cluster from `config.discovery`. `flag_prefix` is prepended
    /// to flag names in errors.
    ///
    /// # Errors
    /// Fails if a file is missing or invalid, or the settings allow no cipher suite.
    pub fn for_cluster(config: &Config, flag_prefix: &str) -> Result<Self, Error> {
        Self::for_client(&ClientTls::from(&config.discovery), config, flag_prefix)
    }

    /// Like [`Dialer::for_cluster`], with the files of `tls`. `config` supplies only the protocol
    /// versions and the cipher suites.
    ///
    /// # Errors
    /// Fails if a file is missing or invalid, or the settings allow no cipher suite.
    pub fn for_client(tls: &ClientTls, config: &Config, flag_prefix: &str) -> Result<Self, Error> {
        let file = |flag: &str, path: &Option<PathBuf>| {
            path.clone().map(|path| TlsFile { flag: format!("{flag_prefix}{flag}"), path })
        };
        let sources = Sources {
            pair: files::pair(file("cert", &tls.cert_file), file("key", &tls.key_file)),
            ca: file("cacert", &tls.ca_file),
            crl: None,
        };
        Self::from_sources(config, sources, AllowedNames::default(), tls.skips_verification)
    }

    fn from_sources(
        config: &Config,
        sources: Sources,
        allowed: AllowedNames,
        skips_verification: bool,
    ) -> Result<Self, Error> {
        let (provider, versions) = (provider(config), versions(config));
        let build = {
            let provider = provider.clone();
            move |mut material: Material| {
                let pair = material.pair.take();
                let verifier = Arc::new(match skips_verification {
                    true => ServerVerifier::Insecure,
                    false => ServerVerifier::Full(verifier(material, &allowed)?),
                });
                let builder = ClientConfig::builder_with_provider(provider.clone())
                    .with_protocol_versions(&versions)
                    .map_err(|error| settings_error(&error))?
                    .dangerous()
                    .with_custom_certificate_verifier(verifier);
                let mut config = match pair {
                    Some(pair) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(pair))),
                    None => builder.with_no_client_auth(),
                };
                config.alpn_protocols = vec![b"h2".to_vec()];
                config.resumption = Resumption::disabled();
                Ok(config)
            }
        };
        // Load the system's CAs on first use. Most members never need them, and their absence must
        // not prevent startup.
        let files = match sources.ca.is_some() || skips_verification {
            true => Reloader::open(sources, provider, build)?,
            false => Reloader::open_lazy(sources, provider, build)?,
        };
        Ok(Self { files: Arc::new(files) })
    }

    /// Runs the handshake. The server's certificate must be valid for `host`, a name or an IP
    /// address.
    ///
    /// # Errors
    /// Fails if either side rejects the other, the handshake times out, or a file is missing or
    /// invalid.
    pub async fn connect<S>(&self, host: &str, stream: S) -> Result<TlsStream<S>, Error>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        // A certificate names an IPv6 address without its zone.
        let host = host.split_once('%').map_or(host, |(address, _)| address);
        let name = match ServerName::try_from(host.to_owned()) {
            Ok(name) => name,
            // A name such as `etcd.1` is verified but not sent: for an IP address, rustls omits
            // SNI.
            Err(_) if !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_graphic()) => {
                ServerName::from(IpAddr::V4(Ipv4Addr::UNSPECIFIED))
            }
            Err(_) => return Err(Error::Host(host.to_owned())),
        };
        let handshake = with_reason(async {
            let config = self.files.current().await?;
            TlsConnector::from(config).connect(name, stream).await.map_err(Error::Handshake)
        });
        let handshake = DIALED_HOST.scope(host.to_owned(), handshake);
        tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await.map_err(|_| Error::Timeout(HANDSHAKE_TIMEOUT))?
    }
}

fn verifier(material: Material, allowed: &AllowedNames) -> Result<Verifier, Error> {
    let anchors = material.roots.unwrap_or_else(anchors::system);
    if anchors.is_empty() {
        let reason = "no trusted CA: the system has none; set --peer-trusted-ca-file, --discovery-cacert or --cacert";
        return Err(Error::Settings(reason.into()));
    }
    Ok(Verifier::new(anchors, allowed.clone(), material.revoked))
}
