//! Tests of the listener: TLS client identity, connection limits, timeouts and cancellation.

use std::sync::atomic::{AtomicUsize, Ordering};

use http::{Request, Response};
use hyper::body::Incoming;
use kelson_base::config::{Address, Config, TlsConfig, Url};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use test_support::authority::Authority;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tonic::body::Body;

use super::connection::{PEER_FRAME_BYTES_MAX, PEER_STREAM_WINDOW_BYTES};
use super::*;
use crate::api::grpc::limits::response_budget::ResponseBudget;
use crate::api::router::ResponseFuture;
use crate::net::authority_filter::PREFACE;
use crate::net::io_threads::ACCEPT_BATCH;
use crate::net::socket::bind;
use crate::raft::transport::dial::connect_from;
use crate::tls::Encrypted;

/// Responds with the TLS state and certificate name of the connection.
struct EchoIdentity;

impl Handler for EchoIdentity {
    fn call(&self, request: Request<Incoming>, _: Option<SocketAddr>) -> ResponseFuture {
        let is_encrypted = request.extensions().get::<Encrypted>().is_some();
        let name = request.extensions().get::<ClientIdentity>().map(|identity| identity.common_name.clone());
        let text = format!("encrypted {is_encrypted}, name {name:?}");
        Box::pin(std::future::ready(Response::new(Body::new(http_body_util::Full::from(text)))))
    }
}

fn options(conn_limit: ConnLimit) -> Options {
    Options {
        max_concurrent_streams: 1,
        keepalive_interval: Duration::ZERO,
        keepalive_timeout: Duration::ZERO,
        ping_min_interval: None,
        preface_timeout: PREFACE_TIMEOUT,
        header_timeout: HEADER_TIMEOUT,
        traffic: None,
        conn_stats: None,
        tls: None,
        allows_plaintext: false,
        side: Side::Client,
        conn_limit,
        clock: Clock::system(),
        request_budget: RequestBudget::new(usize::MAX, ResponseBudget::new(usize::MAX)),
    }
}

async fn http_get(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> String {
    stream.write_all(b"GET / HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n").await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response.rsplit("\r\n").next().unwrap().to_owned()
}

#[tokio::test]
async fn request_carries_client_certificate_name() {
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
    let encrypted = Options { tls: transports.client, ..options(ConnLimit::new(8)) };
    let plain = Options { tls: None, ..encrypted.clone() };
    let either = Options { allows_plaintext: true, ..encrypted.clone() };
    let io_threads = Arc::new(IoThreads::start(1, &tokio::runtime::Handle::current(), &Clock::system()).unwrap());
    let (drain, draining) = channel::channel(false);
    let mut addresses = Vec::new();
    let mut accepting = Vec::new();
    for options in [encrypted, plain, either] {
        let listener = bind(&Address::Tcp("127.0.0.1:0".parse().unwrap()), false).unwrap();
        addresses.push(listener.address().unwrap());
        accepting.push(tokio::spawn(accept(
            listener,
            io_threads.clone(),
            Arc::new(EchoIdentity),
            options,
            draining.clone(),
        )));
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
        assert_eq!(http_get(stream).await, "encrypted true, name Some(\"alice\")");
    }
    for plain in [1, 2] {
        assert_eq!(http_get(TcpStream::connect(&addresses[plain]).await.unwrap()).await, "encrypted false, name None");
    }

    drain.send_replace(true);
    for task in accepting {
        task.await.unwrap().unwrap();
    }
    io_threads.wait_idle().await;
}

/// Idle connections from one host must not lock members out of the peer port.
#[tokio::test]
async fn full_listener_evicts_for_another_address() {
    // Only Linux treats all of 127.0.0.0/8 as loopback.
    if !cfg!(target_os = "linux") {
        return;
    }
    let io_threads = Arc::new(IoThreads::start(1, &tokio::runtime::Handle::current(), &Clock::system()).unwrap());
    let (drain, draining) = channel::channel(false);
    let listener = bind(&Address::Tcp("127.0.0.1:0".parse().unwrap()), false).unwrap();
    let url = Url::parse(&format!("http://{}", listener.address().unwrap())).unwrap();
    let accepting = tokio::spawn(accept(
        listener,
        io_threads.clone(),
        Arc::new(EchoIdentity),
        options(ConnLimit::with_eviction(2)),
        draining,
    ));
    let connect = |from: [u8; 4]| connect_from(Some(from.into()), &url, Duration::MAX);
    let mut idle = [connect([127, 0, 0, 2]).await.unwrap(), connect([127, 0, 0, 2]).await.unwrap()];
    assert_eq!(http_get(connect([127, 0, 0, 3]).await.unwrap()).await, "encrypted false, name None");
    assert_eq!(idle[1].read(&mut [0]).await.unwrap(), 0, "the newest connection is evicted");

    drop(idle);
    drain.send_replace(true);
    accepting.await.unwrap().unwrap();
    io_threads.wait_idle().await;
}

/// Each silent connection holds a descriptor that the WAL may need.
#[tokio::test]
async fn preface_timeout_closes_only_silent_connections() {
    let io_threads = Arc::new(IoThreads::start(1, &tokio::runtime::Handle::current(), &Clock::system()).unwrap());
    let (drain, draining) = channel::channel(false);
    let listener = bind(&Address::Tcp("127.0.0.1:0".parse().unwrap()), false).unwrap();
    let address = listener.address().unwrap();
    let options = Options { preface_timeout: Duration::from_millis(100), ..options(ConnLimit::new(8)) };
    let accepting = tokio::spawn(accept(listener, io_threads.clone(), Arc::new(EchoIdentity), options, draining));
    let mut slow = TcpStream::connect(&address).await.unwrap();
    slow.write_all(b"GET / HTTP/1.1\r\n").await.unwrap();
    for sent in [&b""[..], b"PRI * HT", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"] {
        let mut silent = TcpStream::connect(&address).await.unwrap();
        silent.write_all(sent).await.unwrap();
        let mut received = Vec::new();
        let closed = tokio::time::timeout(Duration::from_secs(60), silent.read_to_end(&mut received));
        assert!(closed.await.is_ok(), "still open after sending {sent:?}");
    }
    slow.write_all(b"Host: h\r\nConnection: close\r\n\r\n").await.unwrap();
    let mut response = String::new();
    slow.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");

    drain.send_replace(true);
    accepting.await.unwrap().unwrap();
    io_threads.wait_idle().await;
}

/// Without the header timeout, one byte a minute would hold a connection for an hour.
#[tokio::test]
async fn header_timeout_closes_stalled_requests_but_not_idle_connections() {
    const TIMEOUT: Duration = Duration::from_millis(100);
    let io_threads = Arc::new(IoThreads::start(1, &tokio::runtime::Handle::current(), &Clock::system()).unwrap());
    let (drain, draining) = channel::channel(false);
    let listener = bind(&Address::Tcp("127.0.0.1:0".parse().unwrap()), false).unwrap();
    let address = listener.address().unwrap();
    let options = Options { header_timeout: TIMEOUT, ..options(ConnLimit::new(8)) };
    let accepting = tokio::spawn(accept(listener, io_threads.clone(), Arc::new(EchoIdentity), options, draining));
    let fresh = TcpStream::connect(&address).await.unwrap();
    let mut reused = TcpStream::connect(&address).await.unwrap();
    for _ in 0..2 {
        reused.write_all(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n").await.unwrap();
        let mut response = Vec::new();
        while !response.ends_with(b"name None") {
            assert!(reused.read_buf(&mut response).await.unwrap() > 0, "closed between two requests");
        }
        tokio::time::sleep(3 * TIMEOUT).await;
    }
    for mut slow in [fresh, reused] {
        slow.write_all(b"GET / HTTP/1.1\r\n").await.unwrap();
        let mut received = Vec::new();
        let closed = tokio::time::timeout(Duration::from_secs(60), slow.read_to_end(&mut received));
        assert!(closed.await.is_ok(), "the connection is still open");
    }

    drain.send_replace(true);
    accepting.await.unwrap().unwrap();
    io_threads.wait_idle().await;
}

/// Counts the calls that are dispatched, and those that run.
#[derive(Clone, Default)]
struct CountCalls {
    dispatched: Arc<AtomicUsize>,
    started: channel::Sender<usize>,
}

impl Handler for CountCalls {
    fn call(&self, _: Request<Incoming>, _: Option<SocketAddr>) -> ResponseFuture {
        self.dispatched.fetch_add(1, Ordering::Relaxed);
        let started = self.started.clone();
        Box::pin(async move {
            started.send_modify(|started| *started += 1);
            Response::new(Body::empty())
        })
    }
}

/// Encodes the start of an HTTP/2 connection with `cancelled` requests that are reset at once,
/// followed by one that is not.
fn http2_requests(cancelled: u8) -> Vec<u8> {
    let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    let mut bytes = [&PREFACE[..], &settings].concat();
    for request in 0..=cancelled {
        let stream = 2 * request + 1;
        // HEADERS with `GET /`.
        bytes.extend([0, 0, 3, 1, 5, 0, 0, 0, stream, 0x82, 0x86, 0x84]);
        if request < cancelled {
            // RST_STREAM with CANCEL.
            bytes.extend([0, 0, 4, 3, 0, 0, 0, 0, stream, 0, 0, 0, 8]);
        }
    }
    bytes
}

/// Binds a socket and fills its listen backlog with `count` connections that have sent `bytes`.
async fn backlog(count: usize, bytes: &[u8]) -> (BoundSocket, Vec<TcpStream>) {
    let bound = bind(&Address::Tcp("127.0.0.1:0".parse().unwrap()), false).unwrap();
    let mut clients = Vec::new();
    for _ in 0..count {
        let mut client = TcpStream::connect(bound.address().unwrap()).await.unwrap();
        client.write_all(bytes).await.unwrap();
        clients.push(client);
    }
    (bound, clients)
}

#[tokio::test]
async fn listener_accepts_only_as_fast_as_connections_are_served() {
    const CLIENTS: usize = 2 * ACCEPT_BATCH;
    // No connection is served until this runtime is driven.
    let stalled = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let io_threads = Arc::new(IoThreads::start(1, stalled.handle(), &Clock::system()).unwrap());
    let (bound, _clients) = backlog(CLIENTS, &http2_requests(0)).await;
    let (calls, limit, (_drain, draining)) = (CountCalls::default(), ConnLimit::new(CLIENTS), channel::channel(false));
    let mut started = calls.started.subscribe();
    let accepting = tokio::spawn(accept(bound, io_threads, Arc::new(calls), options(limit.clone()), draining));
    while limit.in_use() < ACCEPT_BATCH {
        tokio::task::yield_now().await;
    }
    for _ in 0..CLIENTS {
        tokio::task::yield_now().await;
    }
    let unserved = limit.in_use();
    let serve_all = move || stalled.block_on(started.wait_for(|&started| started == CLIENTS)).is_ok();
    assert!(tokio::task::spawn_blocking(serve_all).await.unwrap());
    assert_eq!(unserved, ACCEPT_BATCH);
    accepting.abort();
}

#[tokio::test]
async fn calls_that_arrive_with_their_reset_do_not_run() {
    let io_threads = Arc::new(IoThreads::start(1, &tokio::runtime::Handle::current(), &Clock::system()).unwrap());
    // The requests fit the smallest read, so no request is separated from its reset.
    let (bound, _clients) = backlog(1, &http2_requests(1)).await;
    let (calls, (_drain, draining)) = (CountCalls::default(), channel::channel(false));
    let options = Options { max_concurrent_streams: 2, ..options(ConnLimit::new(1)) };
    let accepting = tokio::spawn(accept(bound, io_threads, Arc::new(calls.clone()), options, draining));
    // Each call holds a sender until it ends. The test and the handler hold two.
    while calls.dispatched.load(Ordering::Relaxed) < 2 || calls.started.sender_count() > 2 {
        tokio::task::yield_now().await;
    }
    assert_eq!(*calls.started.borrow(), 1);
    accepting.abort();
}

#[cfg(target_os = "linux")]
#[test]
fn only_closed_http2_connections_are_abandoned() {
    for (sent, is_http2) in [(&http2_requests(1)[..], true), (b"GET /health HTTP/1.1\r\nHost: h\r\n\r\n", false)] {
        let (mut client, server) = std::os::unix::net::UnixStream::pair().unwrap();
        let server = AcceptedSocket::Unix(server);
        io::Write::write_all(&mut client, sent).unwrap();
        assert!(!cancellation::is_abandoned(&server));
        client.shutdown(std::net::Shutdown::Write).unwrap();
        assert_eq!(cancellation::is_abandoned(&server), is_http2);
    }
}

/// Inlining the setup state and the GOAWAY path would make the future 4 KB.
#[tokio::test]
async fn connection_future_is_small() {
    let io_threads = IoThreads::start(1, &tokio::runtime::Handle::current(), &Clock::system()).unwrap();
    let (executor, options) = (
        io_threads.new_executor(&crate::api::grpc::peer::PeerAuthFlag::default()),
        Arc::new(options(ConnLimit::new(1))),
    );
    let context = ConnContext {
        address: None,
        overflow: None,
        executor,
        handler: Arc::new(EchoIdentity),
        options,
        draining: channel::channel(false).1,
    };
    let connection = serve_stream(Box::new(tokio::io::duplex(1).0), context);
    assert!(size_of_val(&*connection) <= 512, "{} bytes", size_of_val(&*connection));
}

#[tokio::test]
async fn only_peer_port_announces_large_window_and_frames() {
    const INITIAL_WINDOW_SIZE: u8 = 4;
    const MAX_FRAME_SIZE: u8 = 5;
    let io_threads = Arc::new(IoThreads::start(1, &tokio::runtime::Handle::current(), &Clock::system()).unwrap());
    for side in [Side::Client, Side::Peer] {
        let (drain, draining) = channel::channel(false);
        let listener = bind(&Address::Tcp("127.0.0.1:0".parse().unwrap()), false).unwrap();
        let address = listener.address().unwrap();
        let options = Options { side, ..options(ConnLimit::new(8)) };
        let accepting = tokio::spawn(accept(listener, io_threads.clone(), Arc::new(EchoIdentity), options, draining));
        let mut stream = TcpStream::connect(&address).await.unwrap();
        stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
        // The server's first frame is SETTINGS.
        let mut header = [0_u8; 9];
        stream.read_exact(&mut header).await.unwrap();
        let mut settings = vec![0_u8; usize::from(header[2])];
        stream.read_exact(&mut settings).await.unwrap();
        for (id, value) in [(INITIAL_WINDOW_SIZE, PEER_STREAM_WINDOW_BYTES), (MAX_FRAME_SIZE, PEER_FRAME_BYTES_MAX)] {
            let is_announced = settings.chunks(6).any(|pair| pair[1] == id && pair[2..] == value.to_be_bytes());
            assert_eq!(is_announced, side == Side::Peer, "setting {id}");
        }
        drop(stream);
        drain.send_replace(true);
        accepting.await.unwrap().unwrap();
    }
}
