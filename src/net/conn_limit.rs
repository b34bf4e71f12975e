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

use crate::api::grpc::peer::Known;
use crate::base::mutants::{Mutant, planted};

/// Files that a member may have open besides connections: some twenty, and 70 for a checkpoint, of which there are two
/// while one is made anew.
const OWN_FILES: usize = 168;
/// Connections on the ports of peers, who have three each and three from us; and on those of probes.
const PEERS: usize = 48;
const PROBES: usize = 16;
/// Where the system allows plenty of files. Strangers may take all that members leave, and each has his turn before a member that is new.
const PEERS_MAX: usize = 128;
const PROBES_MAX: usize = 256;
/// However few files there may be, somebody must be served.
const CLIENTS_MIN: usize = 8;

/// Places for connections on some ports.
#[derive(Clone)]
pub struct Places {
    free: Arc<Semaphore>,
    /// How many there are, taken or not.
    pub count: usize,
    /// Who has them, where he may have to make room.
    guests: Option<Arc<Mutex<Guests>>>,
}

/// Those who may have to make room, in the order in which they came.
#[derive(Default)]
struct Guests {
    present: BTreeMap<u64, Guest>,
    /// The number of the next one.
    next: u64,
}

struct Guest {
    /// `None` is by a Unix socket.
    from: Option<IpAddr>,
    known: Known,
    permit: OwnedSemaphorePermit,
    /// Goes with the place.
    _stays: oneshot::Sender<()>,
}

/// Holds a place until it is dropped.
pub struct Place {
    /// Ends when somebody else gets the place; `None` where that never happens.
    pub revoked: Option<oneshot::Receiver<()>>,
    /// By which it becomes known that a member has it, who keeps it.
    pub known: Known,
    _permit: Option<OwnedSemaphorePermit>,
    /// Among whom its holder is, and as which.
    guest: Option<(Arc<Mutex<Guests>>, u64)>,
}

impl Drop for Place {
    fn drop(&mut self) {
        if let Some((guests, number)) = &self.guest {
            guests.lock().present.remove(number);
        }
    }
}

impl Places {
    /// So many, for who comes first.
    pub fn new(count: usize) -> Self {
        let count = count.min(Semaphore::MAX_PERMITS);
        Self { free: Arc::new(Semaphore::new(count)), count, guests: None }
    }

    /// So many, of which no address has more than others need, nor gives up its last.
    pub fn shared(count: usize) -> Self {
        Self { guests: Some(Arc::default()), ..Self::new(count) }
    }

    /// How many are taken.
    pub fn taken(&self) -> usize {
        self.count.saturating_sub(self.free.available_permits())
    }

    /// One of them for a connection from this address, if one is free or somebody makes room.
    pub fn take(&self, from: Option<IpAddr>) -> Option<Place> {
        let (permit, known) = (self.free.clone().try_acquire_owned().ok(), Known::default());
        let Some(guests) = &self.guests else {
            return permit.map(|permit| Place { revoked: None, known, _permit: Some(permit), guest: None });
        };
        let mut those = guests.lock();
        let permit = permit.or_else(|| those.make_room(from))?;
        let number = those.next;
        those.next += 1;
        let (stays, revoked) = oneshot::channel();
        those.present.insert(number, Guest { from, known: known.clone(), permit, _stays: stays });
        Some(Place { revoked: Some(revoked), known, _permit: None, guest: Some((guests.clone(), number)) })
    }
}

impl Guests {
    /// Takes the place of the last who came from where most come from, for somebody from elsewhere. Nobody makes room for one who
    /// would have more than himself then.
    fn make_room(&mut self, from: Option<IpAddr>) -> Option<OwnedSemaphorePermit> {
        let strangers = || self.present.iter().filter(|(_, guest)| !guest.known.is_member());
        let addresses = || strangers().map(|(_, guest)| guest.from);
        let (network, many) = most(addresses().map(network_of))?;
        let own = addresses().filter(|other| network_of(*other) == network_of(from)).count();
        let is_elsewhere = many > 1 + own;
        // Within one network the same holds for its addresses.
        let within = if is_elsewhere { network } else { network_of(from) };
        let (address, many) = most(addresses().filter(|other| network_of(*other) == within))?;
        if !is_elsewhere && many <= 1 + addresses().filter(|other| *other == from).count() {
            return None;
        }
        let last = strangers().rev().find(|(_, guest)| guest.from == address).map(|(number, _)| *number)?;
        self.present.remove(&last).map(|guest| guest.permit)
    }
}

/// What comes most often, and how often.
fn most<T: Ord>(all: impl Iterator<Item = T>) -> Option<(T, usize)> {
    let mut counts = BTreeMap::new();
    all.for_each(|one| *counts.entry(one).or_insert(0) += 1);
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
pub struct Shares {
    pub clients: Places,
    pub peers: Places,
    pub probes: Places,
}

impl Shares {
    /// For a process that may open as many files as this one. `connections_max` is `--max-connections`.
    pub fn new(connections_max: usize) -> Self {
        let files_max = getrlimit(Resource::Nofile).current.map_or(usize::MAX, |files| files as usize);
        let files_max = if planted(Mutant::FilesNotKept) { usize::MAX } else { files_max };
        let [clients, peers, probes] = divide(files_max, connections_max);
        Self { clients: Places::new(clients), peers: Places::shared(peers), probes: Places::shared(probes) }
    }
}

/// Places for clients, peers and probes.
fn divide(files_max: usize, connections_max: usize) -> [usize; 3] {
    let peers = (files_max / 16).clamp(PEERS, PEERS_MAX);
    let probes = (files_max / 64).clamp(PROBES, PROBES_MAX);
    let clients = files_max.saturating_sub(OWN_FILES + peers + probes).max(CLIENTS_MIN);
    [clients.min(connections_max), peers, probes]
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::oneshot::error::TryRecvError::Closed;

    use super::*;
    use crate::testing::Cluster;

    #[test]
    fn clients_get_what_files_and_peers_leave() {
        for (files_max, expected) in [
            (64, [CLIENTS_MIN, PEERS, PROBES]),
            (256, [24, PEERS, PROBES]),
            (1024, [776, 64, PROBES]),
            (1 << 20, [10_000, PEERS_MAX, PROBES_MAX]),
            (usize::MAX, [10_000, PEERS_MAX, PROBES_MAX]),
        ] {
            assert_eq!(divide(files_max, 10_000), expected, "{files_max} files");
        }
    }

    #[test]
    fn who_has_most_connections_makes_room_for_others() {
        let places = Places::shared(6);
        let take = |from: &str| places.take(Some(from.parse().unwrap()));
        let has_gone = |place: &mut Place| place.revoked.as_mut().unwrap().try_recv() == Err(Closed);
        let mut strangers: Vec<Place> = (0..6).map(|_| take("10.0.0.9").unwrap()).collect();
        assert!(take("10.0.0.9").is_none());
        let members = [(); 3].map(|()| take("10.0.0.1").unwrap());
        assert!(take("10.0.0.1").is_none(), "both have three");
        assert_eq!(strangers.iter_mut().map(has_gone).collect::<Vec<_>>(), [false, false, false, true, true, true]);
        drop(strangers);
        assert_eq!(places.taken(), 3);
        drop(members);
        assert_eq!(places.taken(), 0);
    }

    /// Whoever had as many addresses as there are places left each machine with members three connections.
    #[test]
    fn members_keep_their_connections_whoever_comes() {
        let places = Places::shared(6);
        let take = |from: String| places.take(Some(from.parse().unwrap())).unwrap();
        let mut members = [(); 5].map(|()| take("10.0.0.1".to_owned()));
        members.iter().for_each(|place| place.known.note());
        let stranger = take("10.0.0.2".to_owned());
        let has_gone = |place: &mut Place| place.revoked.as_mut().unwrap().try_recv() == Err(Closed);
        assert!((3..9).all(|n| places.take(Some([10, 0, 0, n].into())).is_none()));
        assert!(!members.iter_mut().any(has_gone));
        drop((members, stranger));
        assert_eq!(places.taken(), 0);
    }

    /// Whoever is a stranger has a small part of the thread that runs Raft.
    #[tokio::test]
    async fn the_connections_of_members_are_known_to_be_theirs() {
        let cluster = Cluster::start(3).await.unwrap();
        let known = |number: usize| {
            let guests = cluster.member(number).server().places.peers.guests.as_ref().unwrap().lock();
            guests.present.values().filter(|guest| guest.known.is_member()).count()
        };
        for number in 0..3 {
            while known(number) < 2 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
        cluster.shutdown().await;
    }

    #[test]
    fn the_many_addresses_of_one_machine_count_as_one() {
        let places = Places::shared(6);
        let take = |from: String| places.take(Some(from.parse().unwrap()));
        let strangers: Vec<Option<Place>> = (0..9).map(|n| take(format!("2001:db8::{n}"))).collect();
        assert_eq!(strangers.iter().flatten().count(), 6);
        let members: Vec<Option<Place>> = (0..9).map(|_| take("2001:db8:1::1".to_owned())).collect();
        assert_eq!(members.iter().flatten().count(), 3);
        // Of those who are as near as he is, one has more than the others.
        assert!(take("2001:db8:1::2".to_owned()).is_some());
    }
}
