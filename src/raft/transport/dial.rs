//! How a member is dialled: a byte stream to one of its URLs, and how long that and its first answer may take.
//! `peers` keeps what comes of it.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::net::{TcpSocket, TcpStream, UnixStream};

use super::conn_stats::Io;
use crate::config::{Address, Url};

/// However short elections are, a member has so long to answer from memory.
pub(super) const RESPONSE_TIMEOUT_MIN: Duration = Duration::from_millis(500);
/// How long an address of a name is tried alone.
const FALLBACK_DELAY: Duration = Duration::from_millis(300);
/// What [`Dial::dial`] gives.
pub type DialFuture<'a> = Pin<Box<dyn Future<Output = io::Result<Box<dyn Io>>> + Send + 'a>>;

/// Opens byte streams to peers, encrypted or not.
pub trait Dial: Send + Sync + 'static {
    /// A stream to a peer URL.
    fn dial<'a>(&'a self, url: &'a Url) -> DialFuture<'a>;

    /// `--election-timeout`, by which the operator says how far away members may be.
    fn election_timeout(&self) -> Duration {
        Duration::from_secs(1)
    }
}

/// How long a member may take for what it answers from memory: half an election timeout, which is five times the way there and back where
/// that was chosen as etcd advises.
pub fn response_timeout(dial: &dyn Dial) -> Duration {
    (dial.election_timeout() / 2).max(RESPONSE_TIMEOUT_MIN)
}

/// After so long a connection that is not there counts as refused. With TLS it takes the way there and back three times.
fn connect_timeout(dial: &dyn Dial) -> Duration {
    response_timeout(dial) * 2
}

/// As [`answer_deadline`], where there is no connection yet, and the member may have more than one address.
pub fn first_response_timeout(dial: &dyn Dial) -> Duration {
    connect_timeout(dial) * 2
}

/// Without TLS, whatever the URL's scheme.
pub struct TcpDialer;

impl Dial for TcpDialer {
    fn dial<'a>(&'a self, url: &'a Url) -> DialFuture<'a> {
        Box::pin(connect(url))
    }
}

/// A connection to a URL's host and port, or to its Unix socket.
///
/// # Errors
/// The network's.
pub async fn connect(url: &Url) -> io::Result<Box<dyn Io>> {
    connect_from(None, url).await
}

/// As [`connect`], from this address of the machine. The system chooses one where none is named, or one of the other kind.
///
/// # Errors
/// The network's.
pub async fn connect_from(source: Option<IpAddr>, url: &Url) -> io::Result<Box<dyn Io>> {
    let Some(port) = url.port() else {
        let Ok(Address::Unix(path)) = url.peer_address() else { return Err(io::ErrorKind::InvalidInput.into()) };
        return Ok(Box::new(UnixStream::connect(path).await?));
    };
    let stream = connect_tcp(source, url.host(), port).await?;
    stream.set_nodelay(true)?;
    Ok(Box::new(stream))
}

/// A connection to one of a name's addresses. From another one nothing may come back, such as one of IPv6 that is not routed: the
/// next one is tried beside it. `source` is as for [`connect_from`].
///
/// # Errors
/// The network's.
pub async fn connect_tcp(source: Option<IpAddr>, host: &str, port: u16) -> io::Result<TcpStream> {
    let mut addresses = tokio::net::lookup_host((host, port)).await?.collect::<Vec<_>>().into_iter();
    let (mut attempts, mut last_error) = (FuturesUnordered::new(), io::Error::from(io::ErrorKind::NotFound));
    loop {
        match addresses.next() {
            Some(address) => attempts.push(connect_address(source, address)),
            None if attempts.is_empty() => return Err(last_error),
            None => {}
        }
        tokio::select! {
            Some(connected) = attempts.next() => match connected {
                Ok(stream) => return Ok(stream),
                Err(error) => last_error = error,
            },
            () = tokio::time::sleep(FALLBACK_DELAY), if addresses.len() > 0 => {}
        }
    }
}

async fn connect_address(source: Option<IpAddr>, address: SocketAddr) -> io::Result<TcpStream> {
    let Some(source) = source.filter(|source| source.is_ipv4() == address.is_ipv4()) else {
        return TcpStream::connect(address).await;
    };
    let socket = if source.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.bind(SocketAddr::new(source, 0))?;
    socket.connect(address).await
}

/// The first of a member's URLs that can be reached.
pub(super) async fn dial_any(dial: &dyn Dial, urls: &[String]) -> io::Result<Box<dyn Io>> {
    let mut last_error = io::Error::new(io::ErrorKind::NotFound, "the member has no peer URL");
    for text in urls {
        let result = match Url::parse(text) {
            Ok(url) => tokio::time::timeout(connect_timeout(dial), dial.dial(&url)).await,
            Err(error) => Ok(Err(io::Error::new(io::ErrorKind::InvalidInput, format!("{text}: {error}")))),
        };
        match result {
            Ok(Ok(io)) => return Ok(io),
            Ok(Err(error)) => last_error = io::Error::new(error.kind(), format!("{text}: {error}")),
            Err(_) => last_error = io::Error::new(io::ErrorKind::TimedOut, format!("{text}: connection timed out")),
        }
    }
    Err(last_error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn connection_uses_requested_source_address() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = Url::parse(&format!("http://{}", listener.local_addr().unwrap())).unwrap();
        // All of 127.0.0.0/8 is the machine itself on Linux, and nowhere else.
        let source = IpAddr::from(if cfg!(target_os = "linux") { [127, 0, 0, 2] } else { [127, 0, 0, 1] });
        for (requested, expected) in [(Some(source), source), (None, [127, 0, 0, 1].into())] {
            let _stream = connect_from(requested, &url).await.unwrap();
            assert_eq!(listener.accept().await.unwrap().1.ip(), expected);
        }
    }
}
