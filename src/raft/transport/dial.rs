//! Opens byte streams to peer URLs, and derives connect and response timeouts from the election
//! timeout. Used by the transport and during bootstrap.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::net::{TcpSocket, TcpStream, UnixStream};

use super::conn_stats::Io;
use crate::base::host_lookup;
use crate::config::{Address, Url};

/// Lower bound of [`response_timeout`], for short election timeouts.
pub(super) const RESPONSE_TIMEOUT_MIN: Duration = Duration::from_millis(500);
/// Time to wait for one address of a host before also trying the next.
const FALLBACK_DELAY: Duration = Duration::from_millis(300);
/// The future returned by [`Dial::dial`].
pub type DialFuture<'a> = Pin<Box<dyn Future<Output = io::Result<Box<dyn Io>>> + Send + 'a>>;

/// Opens byte streams to peers, encrypted or not.
pub trait Dial: Send + Sync + 'static {
    /// Opens a stream to a peer URL. Each step must have its own timeout, so that a slow lookup
    /// does not use up the time for connecting. See [`connect_timeout`].
    fn dial<'a>(&'a self, url: &'a Url) -> DialFuture<'a>;

    /// Returns `--election-timeout`, which reflects the latency that the operator expects between
    /// members.
    fn election_timeout(&self) -> Duration {
        Duration::from_secs(1)
    }
}

/// Returns the timeout for a request that a peer serves from memory: half the election timeout.
/// With etcd's recommended tuning, that is five round trips.
pub fn response_timeout(dial: &dyn Dial) -> Duration {
    (dial.election_timeout() / 2).max(RESPONSE_TIMEOUT_MIN)
}

/// Returns the timeout for a TCP handshake. As in etcd, it allows for one lost SYN by default.
pub fn connect_timeout(dial: &dyn Dial) -> Duration {
    response_timeout(dial) * 4
}

/// Like [`response_timeout`], but for the first request on a connection.
pub fn first_response_timeout(dial: &dyn Dial) -> Duration {
    response_timeout(dial) * 4
}

/// A dialer that never uses TLS, regardless of the URL's scheme.
pub struct TcpDialer;

impl Dial for TcpDialer {
    fn dial<'a>(&'a self, url: &'a Url) -> DialFuture<'a> {
        Box::pin(connect_from(None, url, connect_timeout(self)))
    }
}

/// Connects to a URL's host and port, or to its Unix socket.
///
/// # Errors
/// Fails if name resolution or the connection fails.
pub async fn connect(url: &Url) -> io::Result<Box<dyn Io>> {
    connect_from(None, url, Duration::MAX).await
}

/// Like [`connect`], but binds to the local address `source`. The OS picks the address if `source`
/// is `None` or of the wrong address family. `timeout` applies to each address of the host.
///
/// # Errors
/// Fails if name resolution, binding or the connection fails.
pub async fn connect_from(source: Option<IpAddr>, url: &Url, timeout: Duration) -> io::Result<Box<dyn Io>> {
    let Some(port) = url.port() else {
        let Ok(Address::Unix(path)) = url.peer_address() else { return Err(io::ErrorKind::InvalidInput.into()) };
        return Ok(Box::new(UnixStream::connect(path).await?));
    };
    let stream = connect_tcp(source, url.host(), port, timeout).await?;
    stream.set_nodelay(true)?;
    Ok(Box::new(stream))
}

/// Connects to the first address of `host` that accepts. Attempts overlap, as in Happy Eyeballs
/// (RFC 8305), because an address such as an unrouted IPv6 address may never respond. See
/// [`connect_from`] for `source`.
///
/// # Errors
/// Returns the resolver's error, or that of an address if all of them fail.
async fn connect_tcp(source: Option<IpAddr>, host: &str, port: u16, timeout: Duration) -> io::Result<TcpStream> {
    let mut addresses = host_lookup::for_dialing(host, port).await?.into_iter();
    let (mut attempts, mut last_error) = (FuturesUnordered::new(), io::Error::from(io::ErrorKind::NotFound));
    loop {
        match addresses.next() {
            Some(address) => attempts.push(tokio::time::timeout(timeout, connect_address(source, address))),
            None if attempts.is_empty() => return Err(last_error),
            None => {}
        }
        tokio::select! {
            Some(connected) = attempts.next() => match connected {
                Ok(Ok(stream)) => return Ok(stream),
                // A refusal comes from the host, so it says more than an address without a route.
                Ok(Err(_)) if is_refusal(&last_error) => {}
                Ok(Err(error)) => last_error = error,
                Err(_) => last_error = io::Error::new(io::ErrorKind::TimedOut, "connection timed out"),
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

/// Returns true if a dial failed because nothing listens at the address, or a firewall says so.
fn is_refusal(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::ConnectionRefused
}

/// Dials `urls` in order and returns the first stream that connects, with its URL. Calls `on_refusal`
/// as soon as a URL is refused, because the next one may take long to fail.
pub(super) async fn dial_any(
    dial: &dyn Dial,
    urls: &[String],
    on_refusal: impl Fn(),
) -> io::Result<(Box<dyn Io>, Url)> {
    let mut last_error = io::Error::new(io::ErrorKind::NotFound, "the member has no peer URL");
    for text in urls {
        let result = match Url::parse(text) {
            Ok(url) => dial.dial(&url).await.map(|io| (io, url.clone())),
            Err(error) => Err(io::Error::new(io::ErrorKind::InvalidInput, error)),
        };
        match result {
            Ok(connected) => return Ok(connected),
            Err(error) => {
                if is_refusal(&error) {
                    on_refusal();
                }
                last_error = io::Error::new(error.kind(), format!("{text}: {error}"));
            }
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
        // Only Linux treats all of 127.0.0.0/8 as loopback addresses.
        let source = IpAddr::from(if cfg!(target_os = "linux") { [127, 0, 0, 2] } else { [127, 0, 0, 1] });
        for (requested, expected) in [(Some(source), source), (None, [127, 0, 0, 1].into())] {
            let _stream = connect_from(requested, &url, Duration::MAX).await.unwrap();
            assert_eq!(listener.accept().await.unwrap().1.ip(), expected);
        }
    }
}
