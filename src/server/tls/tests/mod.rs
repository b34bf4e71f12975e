//! Handshake tests between the dialer and the acceptor, over loopback sockets with generated
//! certificates.

mod key_files;
mod peer_only;
mod reload;
mod verifier;

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kelson_base::config::tls::CIPHER_SUITES;
use kelson_base::config::{TlsConfig, TlsVersion, Url};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ProtocolVersion, RootCertStore};
use tempfile::TempDir;
use test_support::authority::{Authority, Leaf};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{client, server};

use super::crl::RevocationList;
use super::resolver::Resolver;
use super::*;

/// Peer TLS settings with their files in a temporary directory.
struct Files {
    directory: TempDir,
    authority: Authority,
    tls: TlsConfig,
}

impl Files {
    fn new() -> Self {
        let (directory, authority) = (tempfile::tempdir().unwrap(), Authority::new("ours"));
        let (cert, key) = authority.issue("peer", &["localhost", "127.0.0.1"]).write(directory.path(), "peer");
        let ca = directory.path().join("ca.crt");
        std::fs::write(&ca, authority.pem()).unwrap();
        let tls = TlsConfig {
            cert_file: Some(cert),
            key_file: Some(key),
            trusted_ca_file: Some(ca),
            client_cert_auth: true,
            ..TlsConfig::default()
        };
        Self { directory, authority, tls }
    }

    fn write(&self, name: &str, bytes: impl AsRef<[u8]>) -> PathBuf {
        let path = self.directory.path().join(name);
        std::fs::write(&path, bytes).unwrap();
        path
    }

    fn config(&self) -> Config {
        let url = || vec![Url::parse("https://127.0.0.1:0").unwrap()];
        Config { listen_peer_urls: url(), peer_tls: self.tls.clone(), ..Config::for_test() }
    }

    fn open(&self) -> Transports {
        open(&self.config()).unwrap()
    }
}

fn open(config: &Config) -> Result<Transports, Error> {
    Transports::open(config, &Clock::system())
}

async fn socket_pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let connected = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    (connected, listener.accept().await.unwrap().0)
}

type HandshakeResults =
    (Result<client::TlsStream<TcpStream>, Error>, Result<server::TlsStream<SniffedStream<TcpStream>>, Error>);

async fn accept(
    acceptor: &Acceptor,
    accepted: TcpStream,
) -> Result<server::TlsStream<SniffedStream<TcpStream>>, Error> {
    let mut info = HandshakeInfo { address: accepted.peer_addr().ok(), ..HandshakeInfo::default() };
    acceptor.accept(accepted, &mut info).await
}

async fn handshake_pair(dialer: &Dialer, acceptor: &Acceptor) -> HandshakeResults {
    let (connected, accepted) = socket_pair().await;
    tokio::join!(dialer.connect("127.0.0.1", connected), accept(acceptor, accepted))
}

/// Connects as a plain rustls client that trusts `authority` and presents `leaf`.
async fn connect_as(acceptor: &Acceptor, authority: &Authority, leaf: Option<&Leaf>) -> Result<ClientIdentity, Error> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(authority.pem().as_bytes()).unwrap()).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    let config = match leaf {
        Some(leaf) => {
            let chain = CertificateDer::pem_slice_iter(leaf.cert.as_bytes()).map(Result::unwrap).collect();
            builder.with_client_auth_cert(chain, PrivateKeyDer::from_pem_slice(leaf.key.as_bytes()).unwrap()).unwrap()
        }
        None => builder.with_no_client_auth(),
    };
    let (connected, accepted) = socket_pair().await;
    let name = rustls::pki_types::ServerName::try_from("127.0.0.1").unwrap();
    let connecting = tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name, connected);
    let (_connected, accepted) = tokio::join!(connecting, accept(acceptor, accepted));
    Ok(ClientIdentity::from_stream(&accepted?).expect("the acceptor requires a certificate"))
}

#[tokio::test]
async fn mutual_tls_negotiates_http_2() {
    let files = Files::new();
    let transports = files.open();
    let acceptor = transports.peer.unwrap();
    let (connected, accepted) = handshake_pair(&transports.dialer, &acceptor).await;
    let (mut connected, mut accepted) = (connected.unwrap(), accepted.unwrap());
    assert_eq!(&*ClientIdentity::from_stream(&accepted).unwrap().common_name, "peer");
    assert_eq!(accepted.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
    accepted.write_all(b"hello").await.unwrap();
    accepted.flush().await.unwrap();
    let mut got = [0; 5];
    connected.read_exact(&mut got).await.unwrap();
    assert_eq!(&got, b"hello");
}

#[tokio::test]
async fn acceptor_requires_a_valid_certificate_from_its_ca() {
    let files = Files::new();
    let acceptor = files.open().peer.unwrap();
    let trusted = files.authority.issue("someone", &[]);
    assert_eq!(&*connect_as(&acceptor, &files.authority, Some(&trusted)).await.unwrap().common_name, "someone");
    let untrusted = Authority::new("theirs").issue("someone", &[]);
    let expired = files.authority.issue_expired("someone", &[]);
    for (leaf, text) in [
        (None, "tls: client didn't provide a certificate"),
        (Some(&untrusted), "tls: failed to verify certificate: x509: certificate signed by unknown authority"),
        (Some(&expired), "tls: failed to verify certificate: x509: certificate has expired or is not yet valid: "),
    ] {
        let error = connect_as(&acceptor, &files.authority, leaf).await.unwrap_err().to_string();
        assert!(error.starts_with(text), "{error}");
    }
}

#[tokio::test]
async fn dialer_verifies_ca_and_host_name() {
    let (files, others) = (Files::new(), Files::new());
    let acceptor = others.open().peer.unwrap();
    let (connected, _) = handshake_pair(&files.open().dialer, &acceptor).await;
    let error = connected.map(drop).unwrap_err().to_string();
    assert!(error.contains("x509: certificate signed by unknown authority"), "{error}");
    let (connected, accepted) = socket_pair().await;
    let dialer = others.open().dialer;
    let (connected, _) = tokio::join!(dialer.connect("example.com", connected), accept(&acceptor, accepted));
    let error = connected.map(drop).unwrap_err().to_string();
    assert!(error.contains("x509: certificate is valid for localhost, not example.com"), "{error}");
    let (connected, _accepted) = socket_pair().await;
    assert!(matches!(dialer.connect("no host", connected).await, Err(Error::Host(_))));
}

#[tokio::test]
async fn dialer_prefers_its_client_certificate_and_defaults_to_system_cas() {
    let mut files = Files::new();
    let acceptor = files.open().peer.unwrap();
    let (cert, key) = files.authority.issue("dialer", &[]).write(files.directory.path(), "dialer");
    (files.tls.client_cert_file, files.tls.client_key_file) = (Some(cert), Some(key));
    let (_, accepted) = handshake_pair(&files.open().dialer, &acceptor).await;
    assert_eq!(&*ClientIdentity::from_stream(&accepted.unwrap()).unwrap().common_name, "dialer");
    let open = Config { peer_tls: TlsConfig::default(), listen_peer_urls: vec![], ..files.config() };
    let (connected, _) = handshake_pair(&self::open(&open).unwrap().dialer, &acceptor).await;
    // The system may have no CAs at all. Either way, it does not trust the test CA.
    let error = connected.map(drop).unwrap_err().to_string();
    assert!(error.contains("unknown authority") || error.starts_with("no trusted CA"), "{error}");
}

#[test]
fn alert_messages_match_go() {
    let message_for = |alert: u8| {
        let alert = rustls::Error::AlertReceived(AlertDescription::from(alert));
        Error::Handshake(io::Error::new(io::ErrorKind::InvalidData, alert)).to_string()
    };
    assert_eq!(message_for(42), "remote error: tls: bad certificate");
    assert_eq!(message_for(201), "remote error: tls: alert(201)");
}

#[tokio::test]
async fn allowed_common_names_and_host_names_are_enforced() {
    let mut files = Files::new();
    files.tls.allowed_cns = vec!["a".into(), "peer".into()];
    let transports = files.open();
    let acceptor = transports.peer.unwrap();
    handshake_pair(&transports.dialer, &acceptor).await.1.unwrap();
    let other = files.authority.issue("other", &[]);
    let error = connect_as(&acceptor, &files.authority, Some(&other)).await.unwrap_err().to_string();
    assert!(error.starts_with("client certificate authentication failed: the certificate of \"other\""), "{error}");

    // The dialer applies the allowlist to the server too, and sends an alert.
    files.tls.allowed_cns = vec!["a".into()];
    let (connected, accepted) = handshake_pair(&files.open().dialer, &acceptor).await;
    let error = connected.map(drop).unwrap_err().to_string();
    assert!(error.starts_with("client certificate authentication failed"), "{error}");
    assert_eq!(accepted.map(drop).unwrap_err().to_string(), "remote error: tls: bad certificate");

    (files.tls.allowed_cns, files.tls.allowed_hostnames) = (vec![], vec!["b.example.com".into()]);
    files.tls.skip_client_san_verification = true;
    let acceptor = files.open().peer.unwrap();
    let wildcard = files.authority.issue("other", &["*.example.com"]);
    connect_as(&acceptor, &files.authority, Some(&wildcard)).await.unwrap();
    // The common name is never treated as a host name.
    let named = files.authority.issue("b.example.com", &["c.example.com"]);
    assert!(connect_as(&acceptor, &files.authority, Some(&named)).await.is_err());

    // StatefulSet members use the same wildcard in their certificates and in the flag.
    files.tls.allowed_hostnames = vec!["*.Example.com".into()];
    let acceptor = files.open().peer.unwrap();
    connect_as(&acceptor, &files.authority, Some(&wildcard)).await.unwrap();
    assert!(connect_as(&acceptor, &files.authority, Some(&named)).await.is_err());
}

#[tokio::test]
async fn both_sides_reject_revoked_certificates_in_pem_and_der() {
    let mut files = Files::new();
    let (other, own) = (files.authority.issue("other", &[]), files.authority.issue("peer", &["127.0.0.1"]));
    own.write(files.directory.path(), "peer");
    let (pem, der) = files.authority.revoke(&[&other]);
    files.tls.crl_file = Some(files.write("crl", &pem));
    let transports = files.open();
    let acceptor = transports.peer.unwrap();
    handshake_pair(&transports.dialer, &acceptor).await.1.unwrap();
    for list in [pem.into_bytes(), der] {
        files.write("crl", list);
        let error = connect_as(&acceptor, &files.authority, Some(&other)).await.unwrap_err().to_string();
        assert!(error.contains("evoked"), "{error}");
    }
    files.write("crl", files.authority.revoke(&[&own]).1);
    let (connected, accepted) = handshake_pair(&transports.dialer, &acceptor).await;
    assert!(connected.map(drop).unwrap_err().to_string().contains("evoked") && accepted.is_err());
    // An unreadable CRL fails closed.
    files.write("crl", "nothing");
    let error = connect_as(&acceptor, &files.authority, Some(&other)).await.unwrap_err().to_string();
    assert!(error.contains("is not a certificate revocation list"), "{error}");
}

#[test]
fn empty_crl_revokes_nothing_and_invalid_crl_is_rejected() {
    let authority = Authority::new("ours");
    let leaf = authority.issue("a", &[]);
    let certificate = CertificateDer::from_pem_slice(leaf.cert.as_bytes()).unwrap();
    let certificate = x509::Certificate::parse(&certificate).unwrap();
    assert!(!RevocationList::parse(&authority.revoke(&[]).1).unwrap().contains(&certificate));
    assert!(RevocationList::parse(&authority.revoke(&[&leaf]).1).unwrap().contains(&certificate));
    assert!(RevocationList::parse(leaf.cert.as_bytes()).is_err());
}

#[tokio::test]
async fn changed_files_apply_to_the_next_connection() {
    let files = Files::new();
    let transports = files.open();
    let acceptor = transports.peer.unwrap();
    let new = Authority::new("new");
    new.issue("peer 2", &["127.0.0.1"]).write(files.directory.path(), "peer");
    files.write("ca.crt", new.pem());
    let (_, accepted) = handshake_pair(&transports.dialer, &acceptor).await;
    assert_eq!(&*ClientIdentity::from_stream(&accepted.unwrap()).unwrap().common_name, "peer 2");
    std::fs::remove_file(files.directory.path().join("peer.crt")).unwrap();
    let (mut connected, accepted) = socket_pair().await;
    connected.write_all(&[22]).await.unwrap();
    assert!(matches!(accept(&acceptor, accepted).await, Err(Error::Read { .. })));
    new.issue("peer 3", &["127.0.0.1"]).write(files.directory.path(), "peer");
    let (_, accepted) = handshake_pair(&transports.dialer, &acceptor).await;
    assert_eq!(&*ClientIdentity::from_stream(&accepted.unwrap()).unwrap().common_name, "peer 3");
}

#[tokio::test]
async fn old_pair_is_used_while_certificate_and_key_mismatch() {
    let files = Files::new();
    let transports = files.open();
    let acceptor = transports.peer.unwrap();
    let new = files.authority.issue("peer 2", &["127.0.0.1"]);
    let presented_name = async || {
        let (_, accepted) = handshake_pair(&transports.dialer, &acceptor).await;
        ClientIdentity::from_stream(&accepted.unwrap()).unwrap().common_name
    };
    files.write("peer.crt", &new.cert);
    assert_eq!(&*presented_name().await, "peer");
    files.write("peer.key", &new.key);
    assert_eq!(&*presented_name().await, "peer 2");
}

#[test]
fn file_errors_fail_startup_and_name_the_flag() {
    let start = |change: &dyn Fn(&mut Files)| {
        let mut files = Files::new();
        change(&mut files);
        open(&files.config()).map(drop).unwrap_err().to_string()
    };
    let encrypted = "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n";
    for (error, parts) in [
        (start(&|files| files.tls.cert_file = Some("/no/c".into())), ["--peer-cert-file: cannot read /no/c", "check"]),
        (start(&|files| drop(files.write("peer.crt", ""))), ["--peer-cert-file: ", "has no certificate"]),
        (start(&|files| drop(files.write("peer.key", encrypted))), ["--peer-key-file: ", "is encrypted"]),
        (start(&|files| drop(files.write("ca.crt", "x"))), ["--peer-trusted-ca-file: ", "has no certificate"]),
        (start(&|files| files.tls.crl_file = Some("/no/r".into())), ["--peer-crl-file: cannot read /no/r", "check"]),
        (
            start(&|files| drop(files.write("peer.key", files.authority.issue("x", &[]).key))),
            ["does not belong to the certificate", "(--peer-cert-file)"],
        ),
        (start(&|files| files.tls.key_file = None), ["--peer-cert-file=", "requires --peer-key-file"]),
    ] {
        assert!(parts.iter().all(|part| error.contains(part)), "{error}");
    }
}

#[tokio::test]
async fn plaintext_and_stalled_clients_are_rejected() {
    let files = Files::new();
    let mut acceptor = Arc::into_inner(files.open().peer.unwrap()).unwrap();
    for (request, response) in
        [("GET / HTTP/1.1\r\n\r\n", "HTTP/1.0 400 Bad Request\r\n\r\nClient sent"), ("PRI * HTTP/2.0", "")]
    {
        let (mut connected, accepted) = socket_pair().await;
        connected.write_all(request.as_bytes()).await.unwrap();
        assert!(matches!(accept(&acceptor, accepted).await, Err(Error::Plaintext)));
        let mut got = String::new();
        connected.read_to_string(&mut got).await.unwrap();
        assert!(got.starts_with(response) && got.is_empty() == response.is_empty(), "{got}");
    }
    let (connected, accepted) = socket_pair().await;
    drop(connected);
    assert!(accept(&acceptor, accepted).await.map(drop).unwrap_err().is_hangup());
    acceptor.set_handshake_timeout(Duration::from_millis(20));
    let (mut connected, accepted) = socket_pair().await;
    connected.write_all(&[22, 3, 1]).await.unwrap();
    assert!(matches!(accept(&acceptor, accepted).await, Err(Error::Timeout(_))));
}

#[tokio::test]
async fn configured_versions_and_suites_are_enforced() {
    let files = Files::new();
    let negotiated = async |config: Config| {
        let transports = open(&config).unwrap();
        let (_, accepted) = handshake_pair(&transports.dialer, &transports.peer.unwrap()).await;
        let (accepted, suite) = (accepted.unwrap(), |suite: rustls::SupportedCipherSuite| suite.suite().as_str());
        let session = accepted.get_ref().1;
        (session.protocol_version().unwrap(), session.negotiated_cipher_suite().and_then(suite).unwrap())
    };
    let newest = negotiated(files.config()).await;
    assert_eq!(newest.0, ProtocolVersion::TLSv1_3);
    let chosen = vec![CIPHER_SUITES[5]];
    let old = Config { tls_max_version: Some(TlsVersion::Tls12), cipher_suites: chosen, ..files.config() };
    assert_eq!(negotiated(old.clone()).await, (ProtocolVersion::TLSv1_2, CIPHER_SUITES[5]));
    let new = open(&Config { tls_min_version: TlsVersion::Tls13, ..files.config() }).unwrap();
    assert!(handshake_pair(&open(&old).unwrap().dialer, &new.peer.unwrap()).await.1.is_err());
    let nothing = Config { cipher_suites: vec![CIPHER_SUITES[0]], ..old };
    assert!(open(&nothing).map(drop).unwrap_err().to_string().contains("--cipher-suites"));
}

#[tokio::test]
async fn self_signed_certificate_is_reused_and_accepted_by_peers() {
    let directory = tempfile::tempdir().unwrap();
    let tls = TlsConfig { auto_tls: true, ..TlsConfig::default() };
    let config = Config {
        data_dir: Some(directory.path().join("data")),
        listen_client_urls: vec![Url::parse("https://127.0.0.1:0").unwrap()],
        listen_peer_urls: vec![Url::parse("https://127.0.0.1:0").unwrap()],
        client_tls: tls.clone(),
        peer_tls: tls,
        ..Config::for_test()
    };
    let path = |file: &str| directory.path().join("data/fixtures/peer").join(file);
    let transports = open(&config).unwrap();
    let (connected, accepted) = handshake_pair(&transports.dialer, &transports.peer.unwrap()).await;
    assert!(connected.is_ok() && ClientIdentity::from_stream(&accepted.unwrap()).is_none());
    assert!(directory.path().join("data/fixtures/client/cert.pem").exists() && transports.client.is_some());
    let generated = std::fs::read(path("cert.pem")).unwrap();
    open(&config).unwrap();
    assert_eq!(std::fs::read(path("cert.pem")).unwrap(), generated, "reused after a restart");
    // An incomplete pair, as after a crash, and an expired pair are regenerated.
    std::fs::remove_file(path("key.pem")).unwrap();
    open(&config).unwrap();
    let expired = Authority::new("made long ago").issue_expired("", &[]);
    std::fs::write(path("cert.pem"), &expired.cert).unwrap();
    std::fs::write(path("key.pem"), &expired.key).unwrap();
    open(&config).unwrap();
    assert_ne!(std::fs::read_to_string(path("cert.pem")).unwrap(), expired.cert);
    // An in-memory member needs no files.
    let transports = open(&Config { data_dir: None, ..config }).unwrap();
    assert!(handshake_pair(&transports.dialer, &transports.peer.unwrap()).await.1.is_ok());
}

/// A resolver whose reverse lookups return an unrelated name before `name`.
struct FakeResolver {
    name: Option<&'static str>,
    addresses: Vec<IpAddr>,
}

impl Resolver for FakeResolver {
    async fn names_of(&self, _: IpAddr) -> io::Result<Vec<String>> {
        self.name
            .map(|name| vec!["unrelated.test".into(), name.into()])
            .ok_or_else(|| io::Error::other("no such address"))
    }

    async fn addresses_of(&self, name: &str) -> io::Result<Vec<IpAddr>> {
        if name == "a.example.com" { Ok(self.addresses.clone()) } else { Err(io::Error::other("no such host")) }
    }
}

#[tokio::test]
async fn sans_must_cover_the_source_address() {
    let authority = Authority::new("ours");
    let ip: IpAddr = "10.0.0.1".parse().unwrap();
    let nothing = || FakeResolver { name: None, addresses: vec![] };
    let named = |name| FakeResolver { name: Some(name), addresses: vec![] };
    for (sans, resolver, passes) in [
        (&[][..], nothing(), true),
        (&["10.0.0.1"], nothing(), true),
        (&["10.0.0.2"], nothing(), false),
        (&["10.0.0.2", "a.example.com"], FakeResolver { name: None, addresses: vec![ip] }, true),
        (&["a.example.com"], FakeResolver { name: None, addresses: vec!["10.0.0.9".parse().unwrap()] }, false),
        (&["b.example.com"], named("b.example.com."), true),
        (&["*.example.com"], named("b.example.com"), true),
        (&["*.example.com"], named("evil-example.com"), false),
        (&["*.example.com"], FakeResolver { name: None, addresses: vec![ip] }, false),
    ] {
        let leaf = authority.issue("peer", sans);
        let certificate = CertificateDer::from_pem_slice(leaf.cert.as_bytes()).unwrap();
        let checked = san_check::check(&certificate, ip, &resolver).await;
        assert_eq!(checked.is_ok(), passes, "{sans:?} {checked:?}");
        let ipv4_mapped = "::ffff:10.0.0.1".parse().unwrap();
        assert_eq!(san_check::check(&certificate, ipv4_mapped, &resolver).await.is_ok(), passes, "{sans:?}");
    }
    let leaf = authority.issue("peer", &["10.0.0.2", "10.0.0.3"]);
    let certificate = CertificateDer::from_pem_slice(leaf.cert.as_bytes()).unwrap();
    let error = san_check::check(&certificate, ip, &nothing()).await.unwrap_err().to_string();
    assert_eq!(error, "x509: certificate is valid for 10.0.0.2, 10.0.0.3, not 10.0.0.1");
}

#[tokio::test]
async fn peer_with_wrong_san_is_rejected_unless_verification_is_skipped() {
    let mut files = Files::new();
    let stolen = files.authority.issue("peer", &["10.255.255.1"]);
    let acceptor = files.open().peer.unwrap();
    let error = connect_as(&acceptor, &files.authority, Some(&stolen)).await.unwrap_err().to_string();
    assert!(error.contains("valid for 10.255.255.1, not 127.0.0.1"), "{error}");
    files.tls.skip_client_san_verification = true;
    connect_as(&files.open().peer.unwrap(), &files.authority, Some(&stolen)).await.unwrap();
}

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fixtures/tls");

/// Reads a fixture generated with openssl. They include a P-521 CA, leaves that it signed with
/// SHA-512 and with openssl's default SHA-256, and an X.509 v1 certificate, which
/// `openssl x509 -req` produces when given no extensions.
fn fixture(name: &str) -> String {
    std::fs::read_to_string(format!("{FIXTURES}/{name}")).unwrap()
}

#[tokio::test]
async fn p_521_works_with_tls_12_and_13() {
    let mut files = Files::new();
    files.tls.trusted_ca_file = Some(files.write("p521-ca.crt", fixture("p521-ca.crt")));
    for (cert, key) in [("p521.crt", "p521.key"), ("p521-sha256.crt", "p521-sha256.sec1")] {
        files.write("peer.crt", fixture(cert));
        files.write("peer.key", fixture(key));
        for version in [TlsVersion::Tls12, TlsVersion::Tls13] {
            let transports = open(&Config { tls_max_version: Some(version), ..files.config() }).unwrap();
            let (connected, accepted) = handshake_pair(&transports.dialer, &transports.peer.unwrap()).await;
            connected.unwrap();
            assert_eq!(
                &*ClientIdentity::from_stream(&accepted.unwrap()).unwrap().common_name,
                cert.trim_end_matches(".crt")
            );
        }
    }
}

#[tokio::test]
async fn x509_v1_client_certificate_is_accepted() {
    let mut files = Files::new();
    files.tls.trusted_ca_file = Some(files.write("p521-ca.crt", fixture("p521-ca.crt")));
    files.write("peer.crt", fixture("p521.crt"));
    files.write("peer.key", fixture("p521.key"));
    files.tls.client_cert_file = Some(files.write("v1.crt", fixture("v1.crt")));
    files.tls.client_key_file = Some(files.write("v1.key", fixture("v1.key")));
    for version in [TlsVersion::Tls12, TlsVersion::Tls13] {
        let transports = open(&Config { tls_max_version: Some(version), ..files.config() }).unwrap();
        let (_, accepted) = handshake_pair(&transports.dialer, &transports.peer.unwrap()).await;
        assert_eq!(&*ClientIdentity::from_stream(&accepted.unwrap()).unwrap().common_name, "v1");
    }
    // The key must still match the certificate.
    files.write("v1.key", fixture("p521.key"));
    assert!(matches!(open(&files.config()), Err(Error::Mismatch { .. })));
}

/// Go accepts these certificates, although Web PKI rules reject them.
#[tokio::test]
async fn leaf_with_ca_flag_or_any_key_usage_is_accepted() {
    use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa};
    let files = Files::new();
    let acceptor = files.open().peer.unwrap();
    let as_ca = |params: &mut CertificateParams| params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let with_usage = |usage: ExtendedKeyUsagePurpose| {
        move |params: &mut CertificateParams| params.extended_key_usages = vec![usage.clone()]
    };
    let issue = |change: &dyn Fn(&mut CertificateParams)| files.authority.issue_with("someone", &["127.0.0.1"], change);
    for change in [&as_ca as &dyn Fn(&mut CertificateParams), &with_usage(ExtendedKeyUsagePurpose::Any)] {
        connect_as(&acceptor, &files.authority, Some(&issue(change))).await.unwrap();
        // A member can use such a certificate as its own, too.
        let own = Files::new();
        own.authority.issue_with("peer", &["127.0.0.1"], change).write(own.directory.path(), "peer");
        let transports = own.open();
        let (connected, accepted) = handshake_pair(&transports.dialer, &transports.peer.unwrap()).await;
        assert!(connected.is_ok() && accepted.is_ok());
    }
    let for_servers = issue(&with_usage(ExtendedKeyUsagePurpose::ServerAuth));
    assert!(connect_as(&acceptor, &files.authority, Some(&for_servers)).await.is_err(), "as with Go");
    // The CA flag does not make a certificate from an unknown issuer trusted.
    let untrusted = Authority::new("ours").issue_with("someone", &[], as_ca);
    assert!(
        connect_as(&acceptor, &files.authority, Some(&untrusted)).await.is_err(),
        "same issuer name, different key"
    );
}

#[tokio::test]
async fn self_signed_certificate_can_be_its_own_trust_anchor() {
    let mut files = Files::new();
    let mut params = rcgen::CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
    params.distinguished_name.push(rcgen::DnType::CommonName, "itself");
    for is_ca in [rcgen::IsCa::NoCa, rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained)] {
        params.is_ca = is_ca;
        let key = rcgen::KeyPair::generate().unwrap();
        let cert = params.self_signed(&key).unwrap().pem();
        files.write("peer.key", key.serialize_pem());
        files.tls.trusted_ca_file = Some(files.write("peer.crt", cert));
        let transports = files.open();
        let (connected, accepted) = handshake_pair(&transports.dialer, &transports.peer.unwrap()).await;
        connected.unwrap();
        assert_eq!(&*ClientIdentity::from_stream(&accepted.unwrap()).unwrap().common_name, "itself");
    }
}

/// rustls's own verifier would trust any certificate in the CA file.
#[tokio::test]
async fn non_ca_or_expired_anchor_cannot_issue_certificates() {
    let changes: [fn(&mut rcgen::CertificateParams); 3] = [
        |_| (),
        |params| params.is_ca = rcgen::IsCa::NoCa,
        |params| params.not_after = rcgen::date_time_ymd(2020, 1, 1),
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let mut files = Files::new();
        let authority = Authority::new_with("users", change);
        authority.issue("root", &["127.0.0.1"]).write(files.directory.path(), "peer");
        files.tls.trusted_ca_file = Some(files.write("users.crt", authority.pem()));
        let transports = files.open();
        let (connected, accepted) = handshake_pair(&transports.dialer, &transports.peer.unwrap()).await;
        assert_eq!((connected.is_ok(), accepted.is_ok()), (index == 0, index == 0));
    }
}
