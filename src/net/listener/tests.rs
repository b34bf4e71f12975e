//! What a handler learns about the connection that a request came over, and who has one when there are too many.

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::api::grpc::limits::response_budget::Untaken;
use crate::config::{Address, Config, TlsConfig, Url};
use crate::net::socket::bind;
use crate::raft::transport::connect_from;
use crate::tls::tests::authority::Authority;

/// Answers with what it knows of the client.
#[derive(Clone)]
struct Mirror;

impl Handler for Mirror {
    fn call(
        &self,
        request: Request<Incoming>,
        _: Option<SocketAddr>,
    ) -> impl Future<Output = Response<Body>> + Send + use<> {
        let is_encrypted = request.extensions().get::<Encrypted>().is_some();
        let name = request.extensions().get::<ClientIdentity>().map(|identity| identity.common_name.clone());
        let text = format!("encrypted {is_encrypted}, name {name:?}");
        std::future::ready(Response::new(Body::new(http_body_util::Full::from(text))))
    }
}

fn options(places: Places) -> Options {
    Options {
        max_concurrent_streams: 1,
        keepalive_interval: Duration::ZERO,
        keepalive_timeout: Duration::ZERO,
        pings_least: None,
        greeting_timeout: GREETING_TIMEOUT,
        head_timeout: HEAD_TIMEOUT,
        traffic: None,
        load: None,
        tls: None,
        is_plain_too: false,
        side: Side::Client,
        places,
        clock: Clock::system(),
        intake: Intake::new(usize::MAX, Untaken::new(usize::MAX)),
    }
}

async fn ask(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> String {
    stream.write_all(b"GET / HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n").await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer.rsplit("\r\n").next().unwrap().to_owned()
}

#[tokio::test]
async fn a_request_carries_the_name_in_the_clients_certificate() {
    let (directory, authority) = (tempfile::tempdir().unwrap(), Authority::new("ours"));
    let (cert, key) = authority.issue("member", &["127.0.0.1"]).write(directory.path(), "server");
    let ca = directory.path().join("ca.crt");
    std::fs::write(&ca, authority.pem()).unwrap();
    let config = Config {
        listen_client_urls: vec![Url::parse("https://127.0.0.1:0").unwrap()],
        client_tls: TlsConfig {
            cert_file: Some(cert),
            key_file: Some(key),
            trusted_ca_file: Some(ca),
            ..TlsConfig::default()
        },
        ..Config::for_test()
    };
    let transports = tls::Transports::open(&config, &Clock::system()).unwrap();
    let encrypted = Options { tls: transports.client, ..options(Places::new(8)) };
    let plain = Options { tls: None, ..encrypted.clone() };
    let either = Options { is_plain_too: true, ..encrypted.clone() };
    let workers = Arc::new(Workers::start(1, &tokio::runtime::Handle::current(), &Clock::system()).unwrap());
    let (drain, draining) = channel::channel(false);
    let mut addresses = Vec::new();
    let mut accepting = Vec::new();
    for options in [encrypted, plain, either] {
        let listener = bind(&Address::Tcp("127.0.0.1:0".parse().unwrap()), false).unwrap();
        addresses.push(listener.address().unwrap());
        accepting.push(tokio::spawn(accept(listener, workers.clone(), Mirror, options, draining.clone())));
    }

    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(authority.pem().as_bytes()).unwrap()).unwrap();
    let leaf = authority.issue("alice", &[]);
    let client = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(
            vec![CertificateDer::from_pem_slice(leaf.cert.as_bytes()).unwrap()],
            PrivateKeyDer::from_pem_slice(leaf.key.as_bytes()).unwrap(),
        )
        .unwrap();
    let connector = tokio_rustls::TlsConnector::from(Arc::new(client));
    for encrypted in [0, 2] {
        let stream = TcpStream::connect(&addresses[encrypted]).await.unwrap();
        let stream = connector.connect(ServerName::try_from("127.0.0.1").unwrap(), stream).await.unwrap();
        assert_eq!(ask(stream).await, "encrypted true, name Some(\"alice\")");
    }
    for plain in [1, 2] {
        assert_eq!(ask(TcpStream::connect(&addresses[plain]).await.unwrap()).await, "encrypted false, name None");
    }

    drain.send_replace(true);
    for task in accepting {
        task.await.unwrap().unwrap();
    }
    workers.idle().await;
}

/// Whoever opened so many connections to the port for peers, and said nothing, kept all members out.
#[tokio::test]
async fn whoever_has_all_places_makes_room_for_others() {
    // All of 127.0.0.0/8 is the machine itself on Linux, and nowhere else.
    if !cfg!(target_os = "linux") {
        return;
    }
    let workers = Arc::new(Workers::start(1, &tokio::runtime::Handle::current(), &Clock::system()).unwrap());
    let (drain, draining) = channel::channel(false);
    let listener = bind(&Address::Tcp("127.0.0.1:0".parse().unwrap()), false).unwrap();
    let url = Url::parse(&format!("http://{}", listener.address().unwrap())).unwrap();
    let accepting = tokio::spawn(accept(listener, workers.clone(), Mirror, options(Places::shared(2)), draining));
    let connect = |from: [u8; 4]| connect_from(Some(from.into()), &url);
    let mut strangers = [connect([127, 0, 0, 2]).await.unwrap(), connect([127, 0, 0, 2]).await.unwrap()];
    assert_eq!(ask(connect([127, 0, 0, 3]).await.unwrap()).await, "encrypted false, name None");
    assert_eq!(strangers[1].read(&mut [0]).await.unwrap(), 0, "it has made room");

    drop(strangers);
    drain.send_replace(true);
    accepting.await.unwrap().unwrap();
    workers.idle().await;
}

/// Each takes a file that the log may need.
#[tokio::test]
async fn who_does_not_begin_to_ask_is_sent_away_and_who_has_begun_may_take_his_time() {
    let workers = Arc::new(Workers::start(1, &tokio::runtime::Handle::current(), &Clock::system()).unwrap());
    let (drain, draining) = channel::channel(false);
    let listener = bind(&Address::Tcp("127.0.0.1:0".parse().unwrap()), false).unwrap();
    let address = listener.address().unwrap();
    let options = Options { greeting_timeout: Duration::from_millis(100), ..options(Places::new(8)) };
    let accepting = tokio::spawn(accept(listener, workers.clone(), Mirror, options, draining));
    let mut slow = TcpStream::connect(&address).await.unwrap();
    slow.write_all(b"GET / HTTP/1.1\r\n").await.unwrap();
    for said in [&b""[..], b"PRI * HT", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"] {
        let mut silent = TcpStream::connect(&address).await.unwrap();
        silent.write_all(said).await.unwrap();
        let mut heard = Vec::new();
        let ended = tokio::time::timeout(Duration::from_secs(60), silent.read_to_end(&mut heard));
        assert!(ended.await.is_ok(), "still there after {said:?}");
    }
    slow.write_all(b"Host: h\r\nConnection: close\r\n\r\n").await.unwrap();
    let mut answer = String::new();
    slow.read_to_string(&mut answer).await.unwrap();
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");

    drain.send_replace(true);
    accepting.await.unwrap().unwrap();
    workers.idle().await;
}

/// One byte a minute kept a connection for an hour.
#[tokio::test]
async fn who_begins_a_request_and_does_not_go_on_is_sent_away_and_who_waits_with_the_next_is_not() {
    const PATIENCE: Duration = Duration::from_millis(100);
    let workers = Arc::new(Workers::start(1, &tokio::runtime::Handle::current(), &Clock::system()).unwrap());
    let (drain, draining) = channel::channel(false);
    let listener = bind(&Address::Tcp("127.0.0.1:0".parse().unwrap()), false).unwrap();
    let address = listener.address().unwrap();
    let options = Options { head_timeout: PATIENCE, ..options(Places::new(8)) };
    let accepting = tokio::spawn(accept(listener, workers.clone(), Mirror, options, draining));
    let new = TcpStream::connect(&address).await.unwrap();
    let mut known = TcpStream::connect(&address).await.unwrap();
    for _ in 0..2 {
        known.write_all(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n").await.unwrap();
        let mut answer = Vec::new();
        while !answer.ends_with(b"name None") {
            assert!(known.read_buf(&mut answer).await.unwrap() > 0, "closed between two requests");
        }
        tokio::time::sleep(3 * PATIENCE).await;
    }
    for mut slow in [new, known] {
        slow.write_all(b"GET / HTTP/1.1\r\n").await.unwrap();
        let mut heard = Vec::new();
        let ended = tokio::time::timeout(Duration::from_secs(60), slow.read_to_end(&mut heard));
        assert!(ended.await.is_ok(), "it is still there");
    }

    drain.send_replace(true);
    accepting.await.unwrap().unwrap();
    workers.idle().await;
}

/// It had room for all that it was made of, and for a farewell: four kilobytes.
#[tokio::test]
async fn what_looks_after_a_connection_is_small() {
    let workers = Workers::start(1, &tokio::runtime::Handle::current(), &Clock::system()).unwrap();
    let (home, options) = (workers.home(&crate::api::grpc::peer::Known::default()), Arc::new(options(Places::new(1))));
    let arrival = Arrival { address: None, home, handler: Mirror, options, draining: channel::channel(false).1 };
    let served = connected(tokio::io::duplex(1).0, arrival);
    assert!(size_of_val(&*served) <= 512, "{} bytes", size_of_val(&*served));
}
