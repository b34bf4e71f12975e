//! Sockets that are listened on, of either kind, and the connections that come in by them.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net as unix;
use std::path::{Path, PathBuf};
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, TcpKeepalive, Type};
use tokio::net::{TcpListener, UnixListener};

use crate::config::Address;

/// Connections waiting to be accepted, as Go's default.
const BACKLOG: i32 = 4096;
/// Silence after which the system asks whether a client's machine is still there, how often, and how many times: one that is
/// gone is noticed after a minute.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_RETRIES: u32 = 3;

/// A bound socket, not yet of any runtime.
#[derive(Debug)]
pub enum BoundSocket {
    /// For TCP, with the address that was asked for.
    Tcp(std::net::TcpListener, IpAddr),
    /// For Unix sockets.
    Unix(unix::UnixListener, SocketFile),
}

/// The file of a Unix socket, which goes with this.
#[derive(Debug)]
pub struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        if let Err(error) = remove_socket_file(&self.0) {
            tracing::debug!(%error, path = %self.0.display(), "cannot remove the socket file");
        }
    }
}

/// Binds a listener. A Unix socket that somebody has left behind makes room.
///
/// # Errors
/// The system's, with the address.
pub fn bind(address: &Address, reuse_port: bool) -> io::Result<BoundSocket> {
    match address {
        Address::Tcp(address) => {
            let with_context = |error: io::Error| {
                let hint = match error.kind() == io::ErrorKind::AddrInUse {
                    true => ": another process is using the port (ss -ltnp); stop it, or choose another port",
                    false => "",
                };
                io::Error::new(error.kind(), format!("listen on {address}: {error}{hint}"))
            };
            Ok(BoundSocket::Tcp(bind_tcp(*address, reuse_port).map_err(with_context)?, address.ip()))
        }
        Address::Unix(path) => {
            let with_context =
                |error: io::Error| io::Error::new(error.kind(), format!("listen on {}: {error}", path.display()));
            remove_socket_file(path).map_err(with_context)?;
            let listener = unix::UnixListener::bind(path).map_err(with_context)?;
            listener.set_nonblocking(true).map_err(with_context)?;
            Ok(BoundSocket::Unix(listener, SocketFile(path.clone())))
        }
    }
}

/// 0.0.0.0 is every address, those of IPv6 too where the machine has them, as in Go.
fn bind_tcp(address: SocketAddr, reuse_port: bool) -> io::Result<std::net::TcpListener> {
    if address.ip() == IpAddr::V4(Ipv4Addr::UNSPECIFIED) {
        match bind_exact(SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), address.port()), reuse_port) {
            Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
                tracing::debug!(%error, "IPv6 is unavailable; binding IPv4 only");
            }
            bound => return bound,
        }
    }
    bind_exact(address, reuse_port)
}

fn bind_exact(address: SocketAddr, reuse_port: bool) -> io::Result<std::net::TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    // As Go does for every listener, whatever --socket-reuse-address says: a restart need not wait for the old
    // connections to time out.
    socket.set_reuse_address(true)?;
    if reuse_port {
        socket.set_reuse_port(true)?;
    }
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    // Every accepted connection takes this over.
    let keepalive =
        TcpKeepalive::new().with_time(KEEPALIVE_IDLE).with_interval(KEEPALIVE_INTERVAL).with_retries(KEEPALIVE_RETRIES);
    socket.set_tcp_keepalive(&keepalive)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

/// Removes a socket's file, if there is one; any other file is left alone, and in the way.
fn remove_socket_file(path: &Path) -> io::Result<()> {
    match std::fs::symlink_metadata(path) {
        Ok(file) if file.file_type().is_socket() => std::fs::remove_file(path),
        Ok(_) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

impl BoundSocket {
    /// The address, with the port that the system chose for port 0; a Unix socket's path.
    ///
    /// # Errors
    /// The system's.
    pub fn address(&self) -> io::Result<String> {
        match self {
            Self::Tcp(listener, ip) => Ok(SocketAddr::new(*ip, listener.local_addr()?.port()).to_string()),
            Self::Unix(_, SocketFile(path)) => Ok(path.display().to_string()),
        }
    }

    /// To accept with, on the runtime that this is called in.
    ///
    /// # Errors
    /// The system's.
    pub fn listen(self) -> io::Result<Listener> {
        Ok(match self {
            Self::Tcp(listener, _) => Listener::Tcp(TcpListener::from_std(listener)?),
            Self::Unix(listener, file) => Listener::Unix(UnixListener::from_std(listener)?, file),
        })
    }
}

/// A socket that connections are accepted on.
pub enum Listener {
    /// For TCP.
    Tcp(TcpListener),
    /// For Unix sockets, and what goes with it.
    Unix(UnixListener, SocketFile),
}

/// A connection, not yet of any runtime.
pub enum AcceptedSocket {
    /// By TCP, and from where.
    Tcp(std::net::TcpStream, SocketAddr),
    /// By a Unix socket.
    Unix(unix::UnixStream),
}

impl AcceptedSocket {
    /// The other end's address, if it has one.
    pub fn address(&self) -> Option<SocketAddr> {
        match self {
            Self::Tcp(_, address) => Some(*address),
            Self::Unix(_) => None,
        }
    }
}

impl Listener {
    /// The next connection.
    ///
    /// # Errors
    /// The system's.
    pub async fn accept(&self) -> io::Result<AcceptedSocket> {
        match self {
            Self::Tcp(listener) => {
                let (stream, address) = listener.accept().await?;
                // One of IPv4 that came to a socket of IPv6 is called as everybody knows it.
                let address = SocketAddr::new(address.ip().to_canonical(), address.port());
                Ok(AcceptedSocket::Tcp(stream.into_std()?, address))
            }
            Self::Unix(listener, _) => Ok(AcceptedSocket::Unix(listener.accept().await?.0.into_std()?)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn wildcard_is_dual_stack_and_reports_canonical_addresses() {
        let bound = bind(&Address::Tcp("0.0.0.0:0".parse().unwrap()), false).unwrap();
        let port = bound.address().unwrap().parse::<SocketAddr>().unwrap().port();
        let listener = bound.listen().unwrap();
        let has_ipv6 = std::net::TcpListener::bind("[::1]:0").is_ok();
        for (address, is_available) in [("127.0.0.1", true), ("::1", has_ipv6)] {
            let address: IpAddr = address.parse().unwrap();
            let connected = std::net::TcpStream::connect((address, port));
            assert!(connected.is_ok() || !is_available, "{address}: {connected:?}");
            if connected.is_ok() {
                let AcceptedSocket::Tcp(_, from) = listener.accept().await.unwrap() else {
                    panic!("expected a TCP connection")
                };
                assert_eq!(from.ip(), address);
            }
        }
    }

    #[test]
    fn bind_replaces_stale_socket_but_not_regular_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("k.sock");
        let address = Address::Unix(path.clone());
        std::mem::forget(bind(&address, false).unwrap());
        assert!(path.exists());
        drop(bind(&address, false).unwrap());
        assert!(!path.exists(), "the file is removed with the listener");
        std::fs::write(&path, "unrelated data").unwrap();
        let error = bind(&address, false).unwrap_err().to_string();
        assert!(error.starts_with(&format!("listen on {}", path.display())), "{error}");
        assert_eq!(std::fs::read(&path).unwrap(), b"unrelated data");
    }
}
