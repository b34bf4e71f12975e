//! Reserves a port on 127.0.0.1, so that a test member keeps its address while it is down.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use socket2::{Domain, Protocol, Socket, Type};

/// A port that is bound but not listening. A member can still listen on it. Until then connections
/// are refused, and the kernel does not assign the port to other sockets.
pub struct Port {
    _holder: Socket,
    number: u16,
}

impl Port {
    /// Reserves a free port.
    ///
    /// # Errors
    /// Fails if no port is available.
    pub fn reserve() -> io::Result<Self> {
        let holder = Socket::new(Domain::IPV4, Type::STREAM, Some(Protocol::TCP))?;
        holder.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into())?;
        // Two sockets can share a port if both set `SO_REUSEADDR` and at most one listens.
        holder.set_reuse_address(true)?;
        let address =
            holder.local_addr()?.as_socket().ok_or_else(|| io::Error::other("the bound socket has no port"))?;
        Ok(Self { _holder: holder, number: address.port() })
    }

    /// Returns the port number.
    pub fn number(&self) -> u16 {
        self.number
    }
}
