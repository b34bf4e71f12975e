//! Self-signed certificates for `--auto-tls` and `--peer-auto-tls`, generated at startup and reused
//! across restarts.
//!
//! ```text
//! <data-dir>/fixtures/client/cert.pem, key.pem    for clients
//! <data-dir>/fixtures/peer/cert.pem, key.pem      for peers
//! ```
//!
//! Keys use the curve P-384, where etcd uses P-521.

use std::fs;
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use kelson_base::clock::Clock;
use kelson_base::config::tls::Side;
use kelson_base::config::{Config, Url};
use kelson_base::small_file;
use rcgen::{
    CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P384_SHA384, SanType,
    SerialNumber,
};
use rustls::crypto::CryptoProvider;
use time::{Duration, OffsetDateTime};

use super::Error;
use super::files::{self, KeyPairSource, TlsFile};
use super::provider::provider;
use super::x509::Certificate;

/// Length of a year in `--self-signed-cert-validity`, as in etcd.
const DAYS_PER_YEAR: i64 = 365;
/// X.509 dates have four-digit years.
const NOT_AFTER_MAX: OffsetDateTime = time::Date::MAX.midnight().assume_utc();

/// Returns the self-signed pair for `side`, generating it if needed, or `None` if that side does
/// not use auto TLS.
///
/// # Errors
/// Returns [`Error::SelfSigned`] if the pair cannot be generated or written.
pub(crate) fn load_or_generate(side: Side, config: &Config, clock: &Clock) -> Result<Option<KeyPairSource>, Error> {
    let tls = match side {
        Side::Client => &config.client_tls,
        Side::Peer => &config.peer_tls,
    };
    if !tls.makes_certificate() {
        return Ok(None);
    }
    let provider = provider(config);
    let flag = side.flag("auto-tls");
    let now = OffsetDateTime::from_unix_timestamp(clock.unix_millis() as i64 / 1000);
    let now = now.map_err(|error| Error::Settings(format!("the system clock is out of range: {error}")))?;
    let Some(data_dir) = &config.data_dir else {
        let failed = |reason: String| Error::SelfSigned { flag: flag.clone(), directory: "memory".into(), reason };
        let (cert, key) = generate(side, config, now).map_err(|error| failed(error.to_string()))?;
        let [cert_file, key_file] =
            ["cert.pem", "key.pem"].map(|file| TlsFile { flag: flag.clone(), path: file.into() });
        let generated = files::parse_pair(&cert_file, cert.as_bytes(), &key_file, key.as_bytes(), &provider)?;
        return Ok(Some(KeyPairSource::InMemory { flag, pair: generated }));
    };
    let directory = side.auto_tls_dir(data_dir);
    let [cert_file, key_file] =
        ["cert.pem", "key.pem"].map(|file| TlsFile { flag: flag.clone(), path: directory.join(file) });
    if !is_usable(&cert_file, &key_file, &provider, now) {
        let failed = |reason: String| Error::SelfSigned { flag: flag.clone(), directory: directory.clone(), reason };
        let (cert, key) = generate(side, config, now).map_err(|error| failed(error.to_string()))?;
        let write = || {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
            write_file(&key_file.path, &key)?;
            write_file(&cert_file.path, &cert)
        };
        write().map_err(|error: io::Error| failed(error.to_string()))?;
        tracing::info!(certificate = %cert_file.path.display(), "generated a self-signed certificate");
    }
    Ok(Some(KeyPairSource::Files { cert: cert_file, key: key_file }))
}

/// Returns true if the files hold a matching, unexpired pair. Anything else is safe to replace,
/// because only this member depends on it.
fn is_usable(cert: &TlsFile, key: &TlsFile, provider: &Arc<CryptoProvider>, now: OffsetDateTime) -> bool {
    let (Ok(chain), Ok(key_pem)) = (small_file::read(&cert.path), small_file::read(&key.path)) else { return false };
    match files::parse_pair(cert, &chain, key, &key_pem, provider) {
        Ok(pair) => pair.cert.first().is_some_and(|certificate| {
            Certificate::parse(certificate).is_ok_and(|certificate| certificate.not_after > now.unix_timestamp())
        }),
        Err(error) => {
            tracing::warn!(%error, "regenerating an unusable self-signed certificate");
            false
        }
    }
}

/// Generates a certificate and its key in PEM. The organization and key usages match etcd's; a peer
/// certificate also allows client authentication.
fn generate(side: Side, config: &Config, now: OffsetDateTime) -> Result<(String, String), rcgen::Error> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384)?;
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "etcd");
    params.subject_alt_names = subject_alt_names(side, config)?;
    params.not_before = now;
    let validity = Duration::days(DAYS_PER_YEAR * i64::from(config.self_signed_cert_validity_years));
    params.not_after = now.checked_add(validity).unwrap_or(NOT_AFTER_MAX);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    if side == Side::Peer {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
    }
    let mut serial = [0; 16];
    getrandom::fill(&mut serial).map_err(|_| rcgen::Error::RingUnspecified)?;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    let certificate = params.self_signed(&key)?;
    Ok((certificate.pem(), key.serialize_pem()))
}

/// Returns a SAN for each host that `side` listens on.
fn subject_alt_names(side: Side, config: &Config) -> Result<Vec<SanType>, rcgen::Error> {
    let urls: Vec<&Url> = match side {
        Side::Client => config.listen_client_urls.iter().chain(&config.listen_client_http_urls).collect(),
        Side::Peer => config.listen_peer_urls.iter().collect(),
    };
    let mut hosts: Vec<_> = urls.iter().filter(|url| url.port().is_some()).map(|url| url.host()).collect();
    hosts.sort_unstable();
    hosts.dedup();
    let to_san = |host: &str| match host.parse::<IpAddr>() {
        Ok(ip) => Ok(SanType::IpAddress(ip)),
        Err(_) => Ok(SanType::DnsName(host.try_into()?)),
    };
    hosts.into_iter().filter(|host| !host.is_empty()).map(to_san).collect()
}

/// Atomically replaces `path` with a file of mode 0600. A crash may leave a partial temporary file,
/// which the next start ignores.
fn write_file(path: &Path, text: &str) -> io::Result<()> {
    let temp_path = path.with_extension("new");
    let mut file = fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temp_path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(&temp_path, path)
}
