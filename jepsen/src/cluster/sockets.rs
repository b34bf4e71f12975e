//! Attributes loopback connections to members for the proxies, from the kernel's socket table.
//!
//! A scan takes time in proportion to the number of sockets. Concurrent lookups share one, because
//! a connection flood would otherwise cost quadratic time.

use std::collections::{BTreeMap, HashMap};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::link_end::LinkEnd;

/// Members by the local and remote address of their sockets.
type Table = HashMap<(SocketAddr, SocketAddr), u32>;

/// The members' processes and their sockets.
#[derive(Default)]
pub struct Sockets {
    /// PIDs by member.
    pub pids: Mutex<BTreeMap<u32, u32>>,
    /// Number of scans started.
    scans: AtomicU64,
    /// The number and result of the latest scan. Locked during a scan.
    latest: Mutex<(u64, Table)>,
}

impl Sockets {
    /// Returns the number of scans started.
    pub fn scans(&self) -> u64 {
        self.scans.load(Ordering::SeqCst)
    }

    /// Returns the party that connected from `local` to `remote`. Any non-member is a client.
    /// `stale` is the value of [`Sockets::scans`] after the connection was accepted.
    ///
    /// Blocks for milliseconds. On the runtime's only thread, that would stall every link.
    pub fn owner(&self, local: SocketAddr, remote: SocketAddr, stale: u64) -> LinkEnd {
        let mut latest = self.latest.lock();
        if latest.0 <= stale {
            *latest = (self.scans.fetch_add(1, Ordering::SeqCst) + 1, self.scan());
        }
        latest.1.get(&(local, remote)).map_or(LinkEnd::Clients, |member| LinkEnd::Member(*member))
    }

    fn scan(&self) -> Table {
        let pids = self.pids.lock().clone();
        let mut members = HashMap::new();
        for (member, pid) in pids {
            // A member may exit or close a file at any time.
            let files = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
            let targets = files.filter_map(|file| std::fs::read_link(file.path()).ok());
            members.extend(targets.map(|target| (target.to_string_lossy().into_owned(), member)));
        }
        let entry = |line: &str| {
            let fields: Vec<&str> = line.split_ascii_whitespace().collect();
            let member = members.get(&format!("socket:[{}]", fields.get(9)?))?;
            Some(((parse_address(fields[1])?, parse_address(fields[2])?), *member))
        };
        std::fs::read_to_string("/proc/self/net/tcp").iter().flat_map(|text| text.lines()).filter_map(entry).collect()
    }
}

/// Parses an address of `/proc/net/tcp`, such as `0100007F:094B`.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    let ip = Ipv4Addr::from(u32::from_str_radix(ip, 16).ok()?.to_ne_bytes());
    Some((ip, u16::from_str_radix(port, 16).ok()?).into())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn one_scan_attributes_all_earlier_connections() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let (remote, sockets) = (server.local_addr().unwrap(), Sockets::default());
        let streams: Vec<_> = (0..5).map(|_| TcpStream::connect(remote).unwrap()).collect();
        let owner = |stream: &TcpStream, stale| sockets.owner(stream.local_addr().unwrap(), remote, stale);
        assert_eq!(owner(&streams[0], 0), LinkEnd::Clients);
        sockets.pids.lock().insert(4, std::process::id());
        assert!(streams.iter().all(|stream| owner(stream, 1) == LinkEnd::Member(4)));
        assert_eq!(sockets.scans(), 2);
    }
}
