//! The way to the other members: one set of connections to each, made when first needed and again when they break.
//!
//! A member is reached over three connections, so that nothing small waits behind something large: `control` for
//! heartbeats, votes and confirmations, `entries` for log entries and forwarded proposals, `files` for snapshots. Every
//! call has a deadline. What goes over them is in `proto/kelson/peer.proto`; `network` speaks it for openraft, `forward`
//! and `read_index` for this member's own requests.

pub mod addresses;
pub mod codec;
pub mod conn_stats;
pub mod connection;
pub mod dial;
mod peer;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::RwLock;
use tokio::sync::watch as channel;
use tonic::Code;

use super::Identity;
use super::guards::acks::Acks;
use super::replication::lazy_replication::{LazyReplication, StreamTracker};
use crate::base::clock::Clock;
use crate::base::mutants::{Mutant, planted};
use crate::metrics::Metrics;
use crate::persist::raft_types::{MemberInfo, Membership};
use crate::proto::peer::{ConfirmRequest, ConfirmResponse, MembersResponse};
pub use conn_stats::Io;
pub use connection::{CallError, MESSAGE_BYTES_MAX};
pub use dial::{
    Dial, DialFuture, TcpDialer, connect, connect_from, connect_tcp, first_response_timeout, response_timeout,
};
pub use peer::{Peer, connection_to, fetch_members};

/// The Raft group that every message names; there is one.
pub const GROUP: u32 = 0;
/// What a removed member is told, and why it ends, in etcd's words.
pub const REMOVED: &str = "the member has been permanently removed from the cluster";
/// Members that are known by others' word alone. A cluster has a few at a time, after changes that this member has yet to apply.
const UNCONFIRMED_PEERS_MAX: usize = 64;

/// Which ways between the members of one process are cut, for tests; each direction by itself.
#[derive(Clone, Debug, Default)]
pub struct Links {
    cut: Arc<RwLock<BTreeSet<(u64, u64)>>>,
    /// Members start at once, and the first find nobody yet.
    is_quiet: Arc<AtomicBool>,
}

impl Links {
    /// Nothing gets from one member to the other any more.
    pub fn cut(&self, from: u64, to: u64) {
        self.cut.write().insert((from, to));
    }

    /// Everything gets through again.
    pub fn heal(&self) {
        self.cut.write().clear();
    }

    /// Whether messages of `from` reach `to`.
    pub fn is_open(&self, from: u64, to: u64) -> bool {
        !self.cut.read().contains(&(from, to))
    }

    /// While it is so, nobody is warned of members that cannot be reached.
    pub fn set_quiet(&self, is_quiet: bool) {
        self.is_quiet.store(is_quiet, Ordering::Relaxed);
    }
}

/// The connections to all other members.
pub struct Peers {
    identity: Arc<Identity>,
    dial: Arc<dyn Dial>,
    links: Option<Links>,
    metrics: Arc<Metrics>,
    clock: Clock,
    heartbeat_interval: Duration,
    /// What this process's secrets are made of.
    secrets: RandomState,
    /// Whether the others have said that this member was removed.
    removal_confirmed: AtomicBool,
    /// Told of each member that becomes known.
    peer_added: channel::Sender<()>,
    lazy_replication: Arc<LazyReplication>,
    acks: Arc<Acks>,
    // Guards the list, which changes with the membership; read once a call.
    peers: RwLock<BTreeMap<u64, Arc<Peer>>>,
}

impl Peers {
    /// Nobody yet; [`Peers::update`] makes them known.
    pub fn new(
        identity: Arc<Identity>,
        dial: Arc<dyn Dial>,
        links: Option<Links>,
        metrics: Arc<Metrics>,
        clock: Clock,
        heartbeat_interval: Duration,
    ) -> Self {
        Self {
            identity,
            dial,
            links,
            metrics,
            clock,
            heartbeat_interval,
            secrets: RandomState::new(),
            removal_confirmed: AtomicBool::new(false),
            peer_added: channel::Sender::new(()),
            lazy_replication: Arc::default(),
            acks: Arc::default(),
            peers: RwLock::default(),
        }
    }

    /// What each member has acknowledged.
    pub fn acks(&self) -> &Acks {
        &self.acks
    }

    /// How members are reached.
    pub fn dial(&self) -> Arc<dyn Dial> {
        self.dial.clone()
    }

    /// This member's own disk, which is as quick as others or not.
    pub fn track_local_disk(&self) -> StreamTracker {
        self.lazy_replication.track_local_disk(self.identity.member_id)
    }

    /// What this process shows to a member, and to no other; never 0.
    pub fn secret_for(&self, id: u64) -> u64 {
        self.secrets.hash_one(id) | 1
    }

    /// Whether the other members have said that this one was removed from the cluster, as many as it takes.
    pub fn is_removal_confirmed(&self) -> bool {
        self.removal_confirmed.load(Ordering::Acquire)
    }

    /// Asks every member whether this one still belongs to the cluster; for when it hears of no leader.
    ///
    /// Each that says no does so by a list that a leader has confirmed. It takes more than half of them all the same, for
    /// something else may listen at the address of one that is down, and a member that ends for nothing may be the quorum's last.
    ///
    /// A new member may be removed before its log has named anybody. It asks those of whom it has heard, and stays if one of them has it in
    /// its list.
    pub async fn check_still_member(&self, timeout: Duration) {
        let (me, listed) = (self.identity.member_id, self.confirmed_peers());
        let is_new = listed.is_empty();
        let others = if is_new { self.all() } else { listed };
        let responses = futures_util::future::join_all(others.iter().map(|peer| peer.members(true, timeout))).await;
        let is_confirmed =
            |response: &&MembersResponse| response.confirmed && response.cluster_id == self.identity.cluster_id;
        let lists: Vec<&MembersResponse> = responses.iter().flatten().filter(is_confirmed).collect();
        let removal_reports = lists.iter().filter(|list| list.members.iter().all(|member| member.id != me)).count();
        let is_removed = removal_reports > others.len() / 2 && (!is_new || removal_reports == lists.len());
        let is_denied = |response: &Result<MembersResponse, CallError>| match response {
            Err(CallError::Unknown(status)) => status.code() == Code::PermissionDenied,
            _ => false,
        };
        if is_removed || planted(Mutant::RemovedByAnyone) && responses.iter().any(is_denied) {
            self.removal_confirmed.store(true, Ordering::Release);
        } else if removal_reports > 0 {
            tracing::warn!(
                removal_reports,
                asked = others.len(),
                "some peers report that this member was removed from the cluster; waiting for a majority to confirm"
            );
        }
    }

    /// Asks every member whether it has applied this one's removal; for when the first half of that is in this member's own log.
    ///
    /// No leader has to confirm it then: one of three may be removed, and of the other two one be gone. Whoever has applied it
    /// listens to nobody of that name ever again, so that one word is enough, unless another member still listens. What has come to
    /// be at the address of one that is down ends nobody whose removal no leader has begun, nor one that others count on.
    pub async fn check_removal_applied(&self) {
        let calls = self.confirmed_peers().into_iter().map(|peer| async move {
            let request = ConfirmRequest { envelope: peer.envelope(), ..ConfirmRequest::default() };
            peer.call_control(peer.response_timeout, &request).await
        });
        let responses = futures_util::future::join_all(calls).await;
        let reports_removal = |response: &Result<ConfirmResponse, CallError>| match response {
            Err(CallError::Unknown(status)) => status.code() == Code::PermissionDenied && status.message() == REMOVED,
            _ => false,
        };
        if responses.iter().any(reports_removal) && !responses.iter().any(Result::is_ok) {
            self.removal_confirmed.store(true, Ordering::Release);
        }
    }

    /// Asks every member something that it answers from memory, so that each knows how far away the others are, as
    /// etcd's prober.
    pub async fn probe(&self) {
        let probes = self.all().into_iter().map(|peer| async move {
            let request = ConfirmRequest { envelope: peer.envelope(), ..ConfirmRequest::default() };
            let started = self.clock.now();
            match peer.call_control(peer.response_timeout * 2, &request).await {
                Ok(_) => peer.record_round_trip(started),
                Err(failure) => tracing::debug!(%failure, "peer probe failed"),
            }
        });
        futures_util::future::join_all(probes).await;
    }

    /// The way to a member at `info`'s URLs. Must be called on the runtime that is to drive the connections.
    pub fn get_or_add(&self, id: u64, info: &MemberInfo) -> Arc<Peer> {
        if let Some(peer) = self.peers.read().get(&id) {
            peer.is_unconfirmed.store(false, Ordering::Release);
            peer.addresses.set_advertised(&info.peer_urls);
            return peer.clone();
        }
        let create = || Arc::new(Peer::new(self, id, &info.peer_urls));
        let peer = self.peers.write().entry(id).or_insert_with(create).clone();
        peer.is_unconfirmed.store(false, Ordering::Release);
        self.peer_added.send_replace(());
        peer
    }

    /// Changes whenever a member becomes known.
    pub fn watch_new_peers(&self) -> channel::Receiver<()> {
        self.peer_added.subscribe()
    }

    /// The way to a member that others have told of. It is kept until the membership applied here has it, or `update` hears
    /// that it was removed. One that is known is looked for there, too.
    ///
    /// Whoever tells may be nobody of the cluster, and make up members without end. Of those that only others have named there are never
    /// more than `TOLD_MAX`: one who `is_sought` takes the place of whoever has been silent for longest, and the others find none.
    pub fn add_discovered(&self, id: u64, peer_urls: Vec<String>, is_sender: bool) {
        if let Some(known) = self.get(id) {
            known.addresses.add_discovered(peer_urls);
            known.is_discovered.store(true, Ordering::Release);
            return;
        }
        {
            let mut peers = self.peers.write();
            let unconfirmed = || peers.values().filter(|peer| peer.is_unconfirmed.load(Ordering::Acquire));
            if unconfirmed().count() >= UNCONFIRMED_PEERS_MAX {
                let idlest = unconfirmed()
                    .max_by_key(|peer| peer.time_since_response().unwrap_or(Duration::MAX))
                    .map(|peer| peer.id);
                let Some(idlest) = idlest.filter(|_| is_sender) else { return };
                peers.remove(&idlest);
                self.metrics.peers.remove(self.identity.member_id, idlest);
            }
            // It may have become known a moment ago, by the membership.
            let peer = peers.entry(id).or_insert_with(|| {
                let peer = Peer::new(self, id, &peer_urls);
                peer.is_unconfirmed.store(true, Ordering::Release);
                Arc::new(peer)
            });
            peer.is_discovered.store(true, Ordering::Release);
        }
        self.peer_added.send_replace(());
    }

    /// The way to a member that is known.
    pub fn get(&self, id: u64) -> Option<Arc<Peer>> {
        self.peers.read().get(&id).cloned()
    }

    /// Whether some member is being sent a snapshot.
    pub fn is_sending_snapshot(&self) -> bool {
        self.peers.read().values().any(|peer| peer.metrics.snapshots_sent.inflight.get() > 0)
    }

    /// All that are known.
    pub fn all(&self) -> Vec<Arc<Peer>> {
        self.peers.read().values().cloned().collect()
    }

    /// Those whom this member's own log has named. Whoever is where one of them was can make up others.
    fn confirmed_peers(&self) -> Vec<Arc<Peer>> {
        self.all().into_iter().filter(|peer| !peer.is_unconfirmed.load(Ordering::Acquire)).collect()
    }

    /// Follows the membership: makes new members known, forgets those that are gone, takes over changed URLs. Must be
    /// called on the runtime that is to drive the connections.
    ///
    /// A membership without anybody is that of a new cluster which has not begun, and says nothing. One that is applied
    /// may lag behind the one that Raft goes by, so that whom Raft still, or already, holds a way to is kept: there must
    /// not be two ways to one member, of which only one hears of its answers and of its new URLs.
    pub fn update(&self, membership: &Membership, is_removed: impl Fn(u64) -> bool) {
        let me = self.identity.member_id;
        self.lazy_replication.set_membership(membership);
        for (&id, info) in membership.nodes().filter(|(id, _)| **id != me) {
            self.get_or_add(id, info);
        }
        if membership.nodes().next().is_some() {
            self.peers.write().retain(|id, peer| {
                let is_member = membership.get_node(id).is_some();
                if !is_member {
                    peer.metrics.known.set(0);
                }
                let is_discovered = peer.is_discovered.load(Ordering::Acquire) && !is_member && !is_removed(*id);
                peer.is_discovered.store(is_discovered, Ordering::Release);
                is_member || is_discovered || Arc::strong_count(peer) > 1
            });
            self.acks.retain(|id| !is_removed(id));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logging::capture_logs;

    fn membership(ids: &[u64]) -> Membership {
        let voters: BTreeSet<u64> = ids.iter().copied().collect();
        let nodes: BTreeMap<u64, MemberInfo> = ids.iter().map(|id| (*id, MemberInfo::default())).collect();
        Membership::new(vec![voters], nodes).unwrap()
    }

    pub(super) fn peers(dial: impl Dial) -> Peers {
        Peers::new(
            Arc::new(Identity::new(1, 1)),
            Arc::new(dial),
            None,
            Arc::new(Metrics::new(&crate::config::Config::for_test())),
            Clock::system(),
            Duration::from_millis(100),
        )
    }

    #[tokio::test]
    async fn late_heartbeat_logs_etcd_warning() {
        let peers = peers(TcpDialer);
        let member = peers.get_or_add(2, &MemberInfo::default());
        let beat = |ms| capture_logs(|| member.record_heartbeat(Duration::from_millis(ms)));
        // Every 100 ms there should be one. After a second there was another leader.
        assert_eq!([1000, 1290, 3000].map(beat).concat(), "");
        assert!(beat(3500).contains("leader failed to send out heartbeat on time"));
    }

    #[tokio::test]
    async fn referenced_peer_survives_membership_update() {
        let peers = peers(TcpDialer);
        let held = peers.get_or_add(2, &MemberInfo::default());
        drop(peers.get_or_add(3, &MemberInfo::default()));
        peers.update(&Membership::default(), |_| false);
        assert_eq!(peers.all().len(), 2, "the cluster is not initialized");
        peers.update(&membership(&[1]), |_| false);
        assert!(peers.get(3).is_none() && peers.get(2).is_some_and(|peer| Arc::ptr_eq(&peer, &held)));
        let info = MemberInfo { peer_urls: vec!["http://127.0.0.1:1".into()], ..MemberInfo::default() };
        peers.get_or_add(2, &info);
        assert_eq!(*held.urls(), info.peer_urls, "the holder sees the new URLs");
        drop(held);
        peers.update(&membership(&[1]), |_| false);
        assert!(peers.get(2).is_none());
        peers.add_discovered(2, info.peer_urls, false);
        peers.update(&membership(&[1]), |_| false);
        assert!(peers.get(2).is_some(), "a discovered peer is kept until the log catches up");
        peers.update(&membership(&[1]), |id| id == 2);
        assert!(peers.get(2).is_none(), "the member was removed");
    }

    /// Somebody at a dead member's address had each member keep as many as he told of, with three connections' worth of memory each.
    #[tokio::test]
    async fn unconfirmed_peers_are_limited() {
        let peers = peers(TcpDialer);
        peers.update(&membership(&[1, 2]), |_| false);
        (100..100 + 2 * UNCONFIRMED_PEERS_MAX as u64).for_each(|id| peers.add_discovered(id, Vec::new(), false));
        assert_eq!(peers.all().len(), 1 + UNCONFIRMED_PEERS_MAX);
        peers.get(100).unwrap().record_response();
        (1000..1000 + 2 * UNCONFIRMED_PEERS_MAX as u64).for_each(|id| {
            peers.add_discovered(id, Vec::new(), true);
            assert!(peers.get(id).is_some(), "a sender is always added");
        });
        assert_eq!(peers.all().len(), 1 + UNCONFIRMED_PEERS_MAX);
        assert!(peers.get(2).is_some() && peers.get(100).is_some(), "members and responsive peers are kept");
        peers.update(&membership(&[1, 2, 100]), |_| false);
        peers.add_discovered(3, Vec::new(), false);
        assert!(peers.get(3).is_some(), "a confirmed peer frees its slot");
    }
}
