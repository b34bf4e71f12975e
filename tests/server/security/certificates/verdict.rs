//! Presents chains to etcd and to kelson in real TLS handshakes.
//!
//! A verdict has three letters, each replaced by `-` for a rejection. `S`: accepted from a server.
//! `C`: accepted from a client. `N`: accepted from a peer whose common name must be in a list.

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use kelson::Config;
use kelson::config::{TlsConfig, Url};
use kelson_base::clock::Clock;
use kelson_server::tls::{HandshakeInfo, Transports};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tempfile::TempDir;
use test_support::authority::Authority;
use test_support::etcd::etcd_tool;
use test_support::member::Member;
use test_support::wait::WAIT_TIMEOUT;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, duplex};
use tokio::net::{TcpStream, UnixListener};
use tokio::time::{sleep, timeout};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::chain::Chain;

/// The verdict if the CA file does not load.
pub const INVALID_CA_FILE: &str = "ca!";
const ALLOWED_NAMES: [&str; 4] = ["app", "app_1", "é", "1"];
/// The subjects of all their CAs must fit into one CertificateRequest.
const CHAINS_PER_ETCD: usize = 400;
const PIPE_BYTES: usize = 1 << 17;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The files of the member that verifies the chains.
struct Verifier {
    directory: TempDir,
    cert: PathBuf,
    key: PathBuf,
    ca: PathBuf,
    /// The CA of the member's own certificate.
    roots: RootCertStore,
}

impl Verifier {
    fn new() -> Self {
        let (directory, authority) = (tempfile::tempdir().unwrap(), Authority::new("member"));
        let (cert, key) = authority.issue("member", &["127.0.0.1"]).write(directory.path(), "member");
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(authority.pem().as_bytes()).unwrap()).unwrap();
        Self { ca: directory.path().join("ca.crt"), directory, cert, key, roots }
    }

    /// Presents the chain as a client. In TLS 1.3, only a response proves that it was accepted.
    async fn request(&self, chain: &Chain, stream: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<u8> {
        let config = ClientConfig::builder_with_provider(default_provider().into())
            .with_protocol_versions(&[chain.version])
            .unwrap()
            .with_root_certificates(self.roots.clone())
            .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(chain.presented.clone())));
        let mut stream = TlsConnector::from(Arc::new(config)).connect("127.0.0.1".try_into().unwrap(), stream).await?;
        stream.write_all(b"GET /version HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n").await?;
        stream.read_u8().await
    }
}

/// Presents the chain as a server.
fn server(chain: &Chain) -> TlsAcceptor {
    let mut config = ServerConfig::builder_with_provider(default_provider().into())
        .with_protocol_versions(&[chain.version])
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(chain.presented.clone())));
    config.alpn_protocols = vec![b"h2".into()];
    Arc::new(config).into()
}

fn letters(accepted: impl IntoIterator<Item = bool>) -> String {
    "SCN".chars().zip(accepted).map(|(letter, is_accepted)| if is_accepted { letter } else { '-' }).collect()
}

/// kelson's verdicts, each with the errors behind it.
pub async fn of_kelson(chains: &[Chain]) -> Vec<(String, Vec<String>)> {
    let member = Verifier::new();
    let tls = TlsConfig {
        cert_file: Some(member.cert.clone()),
        key_file: Some(member.key.clone()),
        trusted_ca_file: Some(member.ca.clone()),
        ..TlsConfig::default()
    };
    let urls = vec![Url::parse("https://127.0.0.1:0").unwrap()];
    let mut config = Config {
        listen_client_urls: urls.clone(),
        listen_peer_urls: urls,
        client_tls: tls.clone(),
        peer_tls: TlsConfig { allowed_cns: ALLOWED_NAMES.map(str::to_owned).into(), ..tls },
        ..Config::for_test()
    };
    config.discovery.ca_file = Some(member.ca.clone());
    let mut verdicts = Vec::new();
    for chain in chains {
        std::fs::write(&member.ca, &chain.ca_file).unwrap();
        let dialer = match kelson_server::tls::Dialer::for_cluster(&config, "--") {
            Ok(dialer) => dialer,
            Err(error) => {
                verdicts.push((INVALID_CA_FILE.into(), vec![error.to_string()]));
                continue;
            }
        };
        let (near, far) = duplex(PIPE_BYTES);
        let mut outcomes = vec![tokio::join!(dialer.connect(&chain.host, near), server(chain).accept(far)).0.map(drop)];
        let transports = Transports::open(&config, &Clock::system()).unwrap();
        for acceptor in [transports.client.unwrap(), transports.peer.unwrap()] {
            let (near, far) = duplex(PIPE_BYTES);
            let accepting = async { acceptor.accept(near, &mut HandshakeInfo::default()).await.map(drop) };
            outcomes.push(tokio::join!(accepting, member.request(chain, far)).0);
        }
        let errors = outcomes.iter().filter_map(|outcome| Some(outcome.as_ref().err()?.to_string()));
        verdicts.push((letters(outcomes.iter().map(Result::is_ok)), errors.collect()));
    }
    verdicts
}

/// etcd's verdicts. etcdctl provides `S`, because it dials with the same TLS code as a peer.
pub async fn of_etcd(chains: &[Chain]) -> Vec<String> {
    let mut verdicts = Vec::new();
    for batch in chains.chunks(CHAINS_PER_ETCD) {
        let (mut as_server, mut ca_file) = (Vec::new(), String::new());
        for chain in batch {
            let accepted = timeout(WAIT_TIMEOUT, etcdctl_accepts(chain)).await.unwrap();
            ca_file.extend(accepted.map(|_| chain.ca_file.as_str()));
            as_server.push(accepted);
        }
        let member = Verifier::new();
        std::fs::write(&member.ca, ca_file).unwrap();
        let (_etcd, addresses) = timeout(WAIT_TIMEOUT, start_etcd(&member)).await.unwrap();
        for (chain, as_server) in batch.iter().zip(as_server) {
            let Some(as_server) = as_server else {
                verdicts.push(INVALID_CA_FILE.into());
                continue;
            };
            let mut accepted = vec![as_server];
            for address in &addresses {
                let stream = TcpStream::connect(address).await.unwrap();
                stream.set_nodelay(true).unwrap();
                accepted.push(timeout(WAIT_TIMEOUT, member.request(chain, stream)).await.unwrap().is_ok());
            }
            verdicts.push(letters(accepted));
        }
    }
    verdicts
}

/// One of etcd's programs, logging to `log` in its directory. Dropping it kills it.
struct Process(Child, PathBuf);

impl Process {
    fn start(program: &str, directory: &Path, arguments: &str) -> Self {
        let log = directory.join("log");
        let mut command = Command::new(etcd_tool(program).expect("etcd's programs are in $KELSON_PEERS"));
        command.env_clear().current_dir(directory).args(arguments.split_whitespace());
        Self(command.stdout(Stdio::null()).stderr(std::fs::File::create(&log).unwrap()).spawn().unwrap(), log)
    }

    fn log(&self) -> String {
        std::fs::read_to_string(&self.1).unwrap()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

/// Returns `None` if the CA file does not load. etcdctl takes the host name from the name of a Unix
/// socket, so no name is resolved.
async fn etcdctl_accepts(chain: &Chain) -> Option<bool> {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("ca.crt"), &chain.ca_file).unwrap();
    let name = if chain.host.contains(':') { format!("[{}]:1", chain.host) } else { format!("{}:1", chain.host) };
    let socket = directory.path().join(name);
    let listener = UnixListener::bind(&socket).unwrap();
    let arguments = format!(
        "--endpoints=unixs://{} --cacert=ca.crt --dial-timeout=1m --command-timeout=1m get a",
        socket.display()
    );
    let mut etcdctl = Process::start("etcdctl", directory.path(), &arguments);
    while etcdctl.0.try_wait().unwrap().is_none() {
        if let Ok(accepted) = timeout(POLL_INTERVAL, listener.accept()).await {
            return Some(server(chain).accept(accepted.unwrap().0).await.is_ok());
        }
    }
    assert!(etcdctl.log().contains("x509: "), "{}", etcdctl.log());
    None
}

/// Starts etcd, and returns it with its client and peer addresses.
async fn start_etcd(verifier: &Verifier) -> (Member, [String; 2]) {
    let program = etcd_tool("etcd").expect("etcd's programs are in $KELSON_PEERS");
    let mut etcd = Member::temporary(program, "default")
        .with_current_dir(verifier.directory.path())
        .with_schemes("https", "https")
        .with_flags(&["--cert-file=member.crt", "--key-file=member.key", "--trusted-ca-file=ca.crt"])
        .with_flags(&["--peer-cert-file=member.crt", "--peer-key-file=member.key", "--peer-trusted-ca-file=ca.crt"])
        .with_flags(&["--enable-grpc-gateway=false", "--peer-skip-client-san-verification"])
        .with_flags(&["--peer-cert-allowed-cn", &ALLOWED_NAMES.join(",")]);
    etcd.start_alone();
    while !etcd.log().contains("serving client traffic securely") {
        assert!(!etcd.has_exited(), "{}", etcd.log());
        sleep(POLL_INTERVAL).await;
    }
    let addresses = [&etcd.client_url, &etcd.peer_url].map(|url| url.replace("https://", ""));
    (etcd, addresses)
}
