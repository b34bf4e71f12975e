//! The cluster's network layout: one network namespace per member, or loopback addresses behind TCP
//! proxies.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::time::Duration;

use tokio::task::AbortHandle;

use super::namespaces::{self, Namespaces};
use super::proxy::Links;
use super::traffic::Traffic;

/// The client port in a network namespace. The peer port is one higher.
const CLIENT_PORT: u16 = 2379;
/// The range in which the proxies search for a free pair of ports.
const PORTS: std::ops::Range<u16> = 20_000..32_000;

/// The cluster's network.
pub enum Network {
    /// One namespace per member, connected by a bridge in the harness's namespace.
    Namespaces(Namespaces),
    /// Proxies on 127.0.1.N and members on 127.0.2.N, all using the given port and the next.
    Loopback(u16, Links, Vec<AbortHandle>),
}

impl Network {
    /// Creates namespaces if the process has been through [`namespaces::enter`] and `link_delay` is
    /// zero. Otherwise starts proxies on the current runtime.
    pub fn new(members: u32, link_delay: Duration) -> io::Result<Self> {
        if namespaces::is_in_namespace() {
            if link_delay.is_zero() {
                return Ok(Self::Namespaces(Namespaces::new(members)?));
            }
            namespaces::tool("ip", &["link", "set", "lo", "up"], "")?;
        }
        let links = Links::new(link_delay);
        let mut pairs = PORTS.step_by(2).skip(std::process::id() as usize % 1000);
        let (port, listeners) = loop {
            let port =
                pairs.next().ok_or_else(|| io::Error::other("no free pair of ports for the loopback proxies"))?;
            let listen = |(member, port): (u32, u16)| TcpListener::bind((proxy_address(member), port));
            let all = (0..members).flat_map(|member| [(member, port), (member, port + 1)]);
            if let Ok(listeners) = all.map(listen).collect::<io::Result<Vec<_>>>() {
                break (port, listeners);
            }
        };
        let mut tasks = Vec::new();
        for (number, listener) in (0u32..).zip(listeners) {
            let target = format!("{}:{}", member_address(number / 2), port + (number % 2) as u16);
            let target: SocketAddr = target.parse().map_err(io::Error::other)?;
            tasks.push(links.serve(listener, number / 2, target)?);
        }
        Ok(Self::Loopback(port, links, tasks))
    }

    fn reach(&self, member: u32, offset: u16) -> String {
        match self {
            Self::Namespaces(_) => format!("{}:{}", namespaces::address(member), CLIENT_PORT + offset),
            Self::Loopback(port, ..) => format!("{}:{}", proxy_address(member), port + offset),
        }
    }

    /// Returns a member's advertised client address as `host:port`.
    pub fn for_clients(&self, member: u32) -> String {
        self.reach(member, 0)
    }

    /// Returns a member's advertised peer address as `host:port`.
    pub fn for_peers(&self, member: u32) -> String {
        self.reach(member, 1)
    }

    /// Returns a member's client and peer listen addresses if it is behind a proxy.
    pub fn listen_addresses(&self, member: u32) -> Option<(String, String)> {
        match self {
            Self::Namespaces(_) => None,
            Self::Loopback(port, ..) => {
                let at = |offset: u16| format!("{}:{}", member_address(member), port + offset);
                Some((at(0), at(1)))
            }
        }
    }

    /// Returns the IP addresses for a member's certificate: all that it is reached at or connects
    /// from.
    pub fn addresses(&self, member: u32) -> Vec<IpAddr> {
        let all = match self {
            Self::Namespaces(_) => vec![namespaces::address(member)],
            // Peers see the proxy's source address, which etcd checks against the certificate.
            Self::Loopback(..) => vec![proxy_address(member), member_address(member), "127.0.0.1".into()],
        };
        all.iter().map(|address| address.parse().expect("generated addresses are valid")).collect()
    }

    /// Returns the command prefix that runs a process in a member's namespace, if there is one.
    pub fn namespace_prefix(&self, member: u32) -> Vec<String> {
        match self {
            Self::Namespaces(spaces) => spaces.namespace_prefix(member),
            Self::Loopback(..) => Vec::new(),
        }
    }

    /// Records a member's current PID.
    pub fn runs(&self, member: u32, pid: u32) {
        if let Self::Loopback(_, links, _) = self {
            links.runs(member, pid);
        }
    }

    /// Returns a handle for injecting network faults.
    pub fn traffic(&self) -> Traffic {
        match self {
            Self::Namespaces(_) => Traffic::Bridge,
            Self::Loopback(_, links, _) => Traffic::Proxies(links.clone()),
        }
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        if let Self::Loopback(_, _, tasks) = self {
            tasks.iter().for_each(AbortHandle::abort);
        }
    }
}

fn proxy_address(member: u32) -> String {
    format!("127.0.1.{}", member + 1)
}

fn member_address(member: u32) -> String {
    format!("127.0.2.{}", member + 1)
}
