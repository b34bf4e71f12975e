//! How many connections a member takes at once, so that it can always open the next file: a log that cannot ends the
//! member, and no client may bring that about.
//!
//! Whoever comes when all places are taken is turned away at once, rather than left waiting, for there may be other members
//! that have room. Peers and probes have places of their own, and nobody else to turn to: there whoever has most makes room for
//! others. Else a stranger who connects as often as he can, and says nothing, would keep a member's peers out. Where a member has spoken,
//! nobody makes room any more.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::api::grpc::peer::PeerAuthFlag;
use crate::base::mutants::{Mutant, planted};

/// Files that a member may have open besides connections: some twenty, and 70 for a checkpoint, of which there are two
/// while one is made anew.
const RESERVED_FILES: usize = 168;
/// Connections on the ports of peers, who have three each and three from us; and on those of probes.
const PEERS_MIN: usize = 48;
const PROBES_MIN: usize = 16;
/// Where the system allows plenty of files. Strangers may take all that members leave, and each has his turn before a member that is new.
const PEERS_MAX: usize = 128;
const PROBES_MAX: usize = 256;
/// However few files there may be, somebody must be served.
const CLIENTS_MIN: usize = 8;

/// Places for connections on some ports.
#[derive(Clone)]
pub struct ConnLimit {
    free: Arc<Semaphore>,
    /// How many there are, taken or not.
    pub capacity: usize,
    /// Who has them, where he may have to make room.
    registry: Option<Arc<Mutex<Registry>>>,
}

/// Those who may have to make room, in the order in which they came.
#[derive(Default)]
struct Registry {
    holders: BTreeMap<u64, Holder>,
    /// The number of the next one.
    next_id: u64,
}

struct Holder {
    /// `None` is by a Unix socket.
    ip: Option<IpAddr>,
    auth: PeerAuthFlag,
    permit: OwnedSemaphorePermit,
    /// Goes with the place.
    _evict_on_drop: oneshot::Sender<()>,
}

/// Holds a place until it is dropped.
pub struct ConnPermit {
    /// Ends when somebody else gets the place; `None` where that never happens.
    pub evicted: Option<oneshot::Receiver<()>>,
    /// By which it becomes known that a member has it, who keeps it.
    pub auth: PeerAuthFlag,
    _permit: Option<OwnedSemaphorePermit>,
    /// Among whom its holder is, and as which.
    registration: Option<(Arc<Mutex<Registry>>, u64)>,
}

impl Drop for ConnPermit {
    fn drop(&mut self) {
        if let Some((registry, id)) = &self.registration {
            registry.lock().holders.remove(id);
        }
    }
}

impl ConnLimit {
    /// So many, for who comes first.
    pub fn new(capacity: usize) -> Self {
        let capacity = capacity.min(Semaphore::MAX_PERMITS);
        Self { free: Arc::new(Semaphore::new(capacity)), capacity, registry: None }
    }

    /// So many, of which no address has more than others need, nor gives up its last.
    pub fn with_eviction(capacity: usize) -> Self {
        Self { registry: Some(Arc::default()), ..Self::new(capacity) }
    }

    /// How many are taken.
    pub fn in_use(&self) -> usize {
        self.capacity.saturating_sub(self.free.available_permits())
    }

    /// One of them for a connection from this address, if one is free or somebody makes room.
    pub fn try_acquire(&self, ip: Option<IpAddr>) -> Option<ConnPermit> {
        let (permit, auth) = (self.free.clone().try_acquire_owned().ok(), PeerAuthFlag::default());
        let Some(registry) = &self.registry else {
            return permit.map(|permit| ConnPermit { evicted: None, auth, _permit: Some(permit), registration: None });
        };
        let mut locked = registry.lock();
        let permit = permit.or_else(|| locked.evict_for(ip))?;
        let id = locked.next_id;
        locked.next_id += 1;
        let (evict_on_drop, evicted) = oneshot::channel();
        locked.holders.insert(id, Holder { ip, auth: auth.clone(), permit, _evict_on_drop: evict_on_drop });
        Some(ConnPermit { evicted: Some(evicted), auth, _permit: None, registration: Some((registry.clone(), id)) })
    }
}

impl Registry {
    /// Takes the place of the last who came from where most come from, for somebody from elsewhere. Nobody makes room for one who
    /// would have more than himself then.
    fn evict_for(&mut self, ip: Option<IpAddr>) -> Option<OwnedSemaphorePermit> {
        let unauthenticated = || self.holders.iter().filter(|(_, holder)| !holder.auth.is_member());
        let addresses = || unauthenticated().map(|(_, holder)| holder.ip);
        let (network, top_count) = most_frequent(addresses().map(network_of))?;
        let own_count = addresses().filter(|other| network_of(*other) == network_of(ip)).count();
        let evicts_other_network = top_count > 1 + own_count;
        // Within one network the same holds for its addresses.
        let victim_network = if evicts_other_network { network } else { network_of(ip) };
        let (address, top_count) = most_frequent(addresses().filter(|other| network_of(*other) == victim_network))?;
        if !evicts_other_network && top_count <= 1 + addresses().filter(|other| *other == ip).count() {
            return None;
        }
        let newest = unauthenticated().rev().find(|(_, holder)| holder.ip == address).map(|(id, _)| *id)?;
        self.holders.remove(&newest).map(|holder| holder.permit)
    }
}

/// What comes most often, and how often.
fn most_frequent<T: Ord>(items: impl Iterator<Item = T>) -> Option<(T, usize)> {
    let mut counts = BTreeMap::new();
    items.for_each(|item| *counts.entry(item).or_insert(0) += 1);
    counts.into_iter().max_by_key(|(_, count)| *count)
}

/// Of IPv6 one machine may have as many addresses as it likes, which then begin alike.
fn network_of(address: Option<IpAddr>) -> Option<IpAddr> {
    match address {
        Some(IpAddr::V6(address)) => Some(Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into()),
        other => other,
    }
}

/// The places of one member.
pub struct ConnLimits {
    pub clients: ConnLimit,
    pub peers: ConnLimit,
    pub probes: ConnLimit,
}

impl ConnLimits {
    /// For a process that may open as many files as this one. `connections_max` is `--max-connections`.
    pub fn new(connections_max: usize) -> Self {
        let files_max = getrlimit(Resource::Nofile).current.map_or(usize::MAX, |files| files as usize);
        let files_max = if planted(Mutant::FilesNotKept) { usize::MAX } else { files_max };
        let [clients, peers, probes] = split_descriptors(files_max, connections_max);
        Self {
            clients: ConnLimit::new(clients),
            peers: ConnLimit::with_eviction(peers),
            probes: ConnLimit::with_eviction(probes),
        }
    }
}

/// Places for clients, peers and probes.
fn split_descriptors(files_max: usize, connections_max: usize) -> [usize; 3] {
    let peers = (files_max / 16).clamp(PEERS_MIN, PEERS_MAX);
    let probes = (files_max / 64).clamp(PROBES_MIN, PROBES_MAX);
    let clients = files_max.saturating_sub(RESERVED_FILES + peers + probes).max(CLIENTS_MIN);
    [clients.min(connections_max), peers, probes]
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::oneshot::error::TryRecvError::Closed;

    use super::*;
    use crate::testing::Cluster;

    #[test]
    fn clients_get_the_remaining_descriptors() {
        for (files_max, expected) in [
            (64, [CLIENTS_MIN, PEERS_MIN, PROBES_MIN]),
            (256, [24, PEERS_MIN, PROBES_MIN]),
            (1024, [776, 64, PROBES_MIN]),
            (1 << 20, [10_000, PEERS_MAX, PROBES_MAX]),
            (usize::MAX, [10_000, PEERS_MAX, PROBES_MAX]),
        ] {
            assert_eq!(split_descriptors(files_max, 10_000), expected, "{files_max} files");
        }
    }

    #[test]
    fn address_with_most_connections_is_evicted() {
        let limit = ConnLimit::with_eviction(6);
        let acquire = |ip: &str| limit.try_acquire(Some(ip.parse().unwrap()));
        let is_evicted = |permit: &mut ConnPermit| permit.evicted.as_mut().unwrap().try_recv() == Err(Closed);
        let mut unauthenticated: Vec<ConnPermit> = (0..6).map(|_| acquire("10.0.0.9").unwrap()).collect();
        assert!(acquire("10.0.0.9").is_none());
        let members = [(); 3].map(|()| acquire("10.0.0.1").unwrap());
        assert!(acquire("10.0.0.1").is_none(), "both have three");
        assert_eq!(
            unauthenticated.iter_mut().map(is_evicted).collect::<Vec<_>>(),
            [false, false, false, true, true, true]
        );
        drop(unauthenticated);
        assert_eq!(limit.in_use(), 3);
        drop(members);
        assert_eq!(limit.in_use(), 0);
    }

    /// Whoever had as many addresses as there are places left each machine with members three connections.
    #[test]
    fn authenticated_connections_are_never_evicted() {
        let limit = ConnLimit::with_eviction(6);
        let acquire = |ip: String| limit.try_acquire(Some(ip.parse().unwrap())).unwrap();
        let mut members = [(); 5].map(|()| acquire("10.0.0.1".to_owned()));
        members.iter().for_each(|permit| permit.auth.set());
        let outsider = acquire("10.0.0.2".to_owned());
        let is_evicted = |permit: &mut ConnPermit| permit.evicted.as_mut().unwrap().try_recv() == Err(Closed);
        assert!((3..9).all(|n| limit.try_acquire(Some([10, 0, 0, n].into())).is_none()));
        assert!(!members.iter_mut().any(is_evicted));
        drop((members, outsider));
        assert_eq!(limit.in_use(), 0);
    }

    /// Whoever is a stranger has a small part of the thread that runs Raft.
    #[tokio::test]
    async fn peer_connections_become_authenticated() {
        let cluster = Cluster::start(3).await.unwrap();
        let authenticated_count = |index: usize| {
            let registry = cluster.member(index).server().conn_limits.peers.registry.as_ref().unwrap().lock();
            registry.holders.values().filter(|holder| holder.auth.is_member()).count()
        };
        for index in 0..3 {
            while authenticated_count(index) < 2 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
        cluster.shutdown().await;
    }

    #[test]
    fn ipv6_addresses_are_grouped_by_prefix() {
        let limit = ConnLimit::with_eviction(6);
        let acquire = |ip: String| limit.try_acquire(Some(ip.parse().unwrap()));
        let unauthenticated: Vec<Option<ConnPermit>> = (0..9).map(|n| acquire(format!("2001:db8::{n}"))).collect();
        assert_eq!(unauthenticated.iter().flatten().count(), 6);
        let members: Vec<Option<ConnPermit>> = (0..9).map(|_| acquire("2001:db8:1::1".to_owned())).collect();
        assert_eq!(members.iter().flatten().count(), 3);
        // Of those who are as near as he is, one has more than the others.
        assert!(acquire("2001:db8:1::2".to_owned()).is_some());
    }
}
