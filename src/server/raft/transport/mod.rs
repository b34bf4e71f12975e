//! Peer transport, the counterpart of etcd's `rafthttp`: a set of connections to each other member,
//! opened in advance and reopened after failures.
//!
//! Each peer has three connections, to avoid head-of-line blocking:
//! - `control` for heartbeats, votes and confirmations;
//! - `entries` for log entries and forwarded proposals;
//! - `files` for snapshots.
//!
//! Every call has a timeout. The protocol is defined in `proto/kelson/peer.proto`.
//! `raft::network` uses it on behalf of openraft; `forward` and `reads` use it for this
//! member's own requests.

pub(crate) mod acks;
pub(crate) mod addresses;
pub mod codec;
pub(crate) mod conn_stats;
pub mod connection;
pub mod dial;
mod peer;
pub mod release;
pub(crate) mod restore_digest;
mod tie_break;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kelson_base::clock::Clock;
use kelson_base::metrics::Metrics;
use kelson_base::proto::peer::{ConfirmRequest, ConfirmResponse, MembersResponse};
use kelson_store::persist::raft_types::{MemberInfo, Membership};
use parking_lot::RwLock;
use tokio::sync::{Notify, watch as channel};
use tonic::Code;

use super::Identity;
use acks::Acks;
use tie_break::TieBreak;

pub use conn_stats::Io;
pub(crate) use connection::CallError;
pub use connection::MESSAGE_BYTES_MAX;
pub use dial::{Dial, DialFuture, connect, connect_timeout, response_timeout};
pub(crate) use dial::{OnRefusal, connect_observed, first_response_timeout};
pub use peer::{Peer, call_once};
pub(crate) use peer::{connection_to, fetch_members};

/// The Raft group ID in every message. There is only one group.
pub(crate) const GROUP: u32 = 0;
/// etcd's error text for a removed member. Peers match on it, and the member exits with it.
pub const REMOVED: &str = "the member has been permanently removed from the cluster";
/// Maximum number of peers known only from other members' lists. Normally there are just a few,
/// from membership changes that this member has not applied yet.
const UNCONFIRMED_PEERS_MAX: usize = 64;

/// Simulated network partitions between in-process members, for tests. Each direction is cut
/// separately.
#[derive(Clone, Debug, Default)]
pub struct Links {
    cut: Arc<RwLock<BTreeSet<(u64, u64)>>>,
    /// Suppresses dial warnings while members start concurrently and cannot reach each other yet.
    is_quiet: Arc<AtomicBool>,
}

impl Links {
    /// Drops all messages from member `from` to member `to`.
    pub(crate) fn cut(&self, from: u64, to: u64) {
        self.cut.write().insert((from, to));
    }

    /// Restores all links.
    pub(crate) fn heal(&self) {
        self.cut.write().clear();
    }

    /// Returns true if messages from `from` reach `to`.
    pub(crate) fn is_open(&self, from: u64, to: u64) -> bool {
        !self.cut.read().contains(&(from, to))
    }

    /// Sets whether warnings about unreachable members are suppressed.
    pub(crate) fn set_quiet(&self, is_quiet: bool) {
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
    /// Random key from which this process derives its per-peer secrets.
    secrets: RandomState,
    /// True once the peers have confirmed that this member was removed.
    removal_confirmed: AtomicBool,
    /// Signalled when a peer is added or has restarted.
    peer_added: channel::Sender<()>,
    /// Signalled when the last connection to a peer closes.
    pub(super) disconnected: Arc<Notify>,
    pub(super) tie_break: Arc<TieBreak>,
    acks: Arc<Acks>,
    // Written on membership changes and read once per call.
    peers: RwLock<BTreeMap<u64, Arc<Peer>>>,
}

impl Peers {
    /// Creates a transport without peers. [`Peers::update`] adds them.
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
            tie_break: Arc::new(TieBreak::new(dial.election_timeout())),
            dial,
            links,
            metrics,
            clock,
            heartbeat_interval,
            secrets: RandomState::new(),
            removal_confirmed: AtomicBool::new(false),
            peer_added: channel::Sender::new(()),
            disconnected: Arc::default(),
            acks: Arc::default(),
            peers: RwLock::default(),
        }
    }

    /// Returns the acknowledgements recorded for each member.
    pub fn acks(&self) -> &Acks {
        &self.acks
    }

    /// Returns the dialer for peer connections.
    pub fn dial(&self) -> Arc<dyn Dial> {
        self.dial.clone()
    }

    /// Returns the secret that this process sends to member `id` only. Never 0.
    pub(crate) fn secret_for(&self, id: u64) -> u64 {
        self.secrets.hash_one(id) | 1
    }

    /// Returns true once enough peers have confirmed that this member was removed from the cluster.
    pub(crate) fn is_removal_confirmed(&self) -> bool {
        self.removal_confirmed.load(Ordering::Acquire)
    }

    /// Asks every peer whether this member still belongs to the cluster. Called while there is no
    /// leader.
    ///
    /// Only leader-confirmed member lists count. Even so, a majority of the peers must omit this
    /// member. An unrelated process may listen at a dead member's address, and a needless exit
    /// could cost the cluster its quorum.
    ///
    /// A new member may be removed before its log names any peer. It asks the discovered peers
    /// instead, and stays if any of them lists it.
    pub(crate) async fn check_still_member(&self, timeout: Duration) {
        let (me, listed) = (self.identity.member_id, self.confirmed_peers());
        let is_new = listed.is_empty();
        let others = if is_new { self.all() } else { listed };
        let responses = futures_util::future::join_all(others.iter().map(|peer| peer.members(true, timeout))).await;
        let is_confirmed = |response: &&MembersResponse| response.confirmed && self.identity.is_own_cluster(response);
        let lists: Vec<&MembersResponse> = responses.iter().flatten().filter(is_confirmed).collect();
        let removal_reports = lists.iter().filter(|list| list.members.iter().all(|member| member.id != me)).count();
        let is_removed = removal_reports > others.len() / 2 && (!is_new || removal_reports == lists.len());
        if is_removed {
            self.removal_confirmed.store(true, Ordering::Release);
        } else if removal_reports > 0 {
            tracing::warn!(
                removal_reports,
                peers = others.len(),
                "some peers report that this member was removed from the cluster; waiting for a majority to confirm"
            );
        }
    }

    /// Asks every peer whether it has applied this member's removal. Called while the local log has
    /// the joint configuration of that removal.
    ///
    /// This check needs no leader, because there may be none: one of three members is removed, and
    /// another is down. A peer that has applied the removal rejects this member forever, so one
    /// report suffices unless another peer still accepts it. An impostor at a dead member's address
    /// thus cannot stop a member whose removal no leader has started, or that other peers still
    /// rely on.
    pub(crate) async fn check_removal_applied(&self) {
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

    /// Probes every peer, like etcd's prober, and keeps its connections open.
    pub(crate) async fn probe(&self) {
        futures_util::future::join_all(self.all().into_iter().map(Peer::probe)).await;
    }

    /// Returns the peer for member `id`, creating it or updating its URLs from `info`. Must be
    /// called on the runtime that drives the connections.
    pub(crate) fn get_or_add(&self, id: u64, info: &MemberInfo) -> Arc<Peer> {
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

    /// Returns a channel that is signalled when a peer is added or has restarted.
    pub(crate) fn watch_new_peers(&self) -> channel::Receiver<()> {
        self.peer_added.subscribe()
    }

    /// Adds a peer discovered in another member's list, or adds fallback URLs to a known peer. A
    /// discovered peer is kept until the applied membership includes it or records its removal.
    ///
    /// The list may come from an impostor that invents members, so there are at most
    /// `UNCONFIRMED_PEERS_MAX` unconfirmed peers. At the limit, the sender being looked up
    /// (`is_sender`) evicts the longest-idle unconfirmed peer, and other members are ignored.
    pub(crate) fn add_discovered(&self, id: u64, peer_urls: Vec<String>, is_sender: bool) {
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
            // A membership update may have added the peer concurrently.
            let peer = peers.entry(id).or_insert_with(|| {
                let peer = Peer::new(self, id, &peer_urls);
                peer.is_unconfirmed.store(true, Ordering::Release);
                Arc::new(peer)
            });
            peer.is_discovered.store(true, Ordering::Release);
        }
        self.peer_added.send_replace(());
    }

    /// Returns the peer for member `id`, if it is known.
    pub fn get(&self, id: u64) -> Option<Arc<Peer>> {
        self.peers.read().get(&id).cloned()
    }

    /// Returns true if a snapshot is being sent to any peer.
    pub(crate) fn is_sending_snapshot(&self) -> bool {
        self.peers.read().values().any(|peer| peer.metrics.snapshots_sent.inflight.get() > 0)
    }

    /// Returns all known peers.
    pub fn all(&self) -> Vec<Arc<Peer>> {
        self.peers.read().values().cloned().collect()
    }

    /// Returns the peers named by this member's own log. The others may have been invented by an
    /// impostor.
    fn confirmed_peers(&self) -> Vec<Arc<Peer>> {
        self.all().into_iter().filter(|peer| !peer.is_unconfirmed.load(Ordering::Acquire)).collect()
    }

    /// Syncs the peers with `membership`: adds new members, drops removed members and updates URLs.
    /// Must be called on the runtime that drives the connections.
    ///
    /// An empty membership belongs to an uninitialized cluster and drops no peers. The applied
    /// membership may lag behind Raft's, so a peer that is still referenced is kept. Otherwise a
    /// member could end up with two [`Peer`] instances, only one of which sees its responses and
    /// URL changes.
    pub fn update(&self, membership: &Membership, is_removed: impl Fn(u64) -> bool) {
        let me = self.identity.member_id;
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
    use crate::raft::transport::dial::TcpDialer;
    use kelson_base::logging::capture_logs;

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
            Arc::new(Metrics::new(&kelson_base::config::Config::for_test())),
            Clock::system(),
            Duration::from_millis(100),
        )
    }

    #[tokio::test]
    async fn late_heartbeat_logs_etcd_warning() {
        let peers = peers(TcpDialer);
        let member = peers.get_or_add(2, &MemberInfo::default());
        let beat = |ms| capture_logs(|| member.record_heartbeat(Duration::from_millis(ms)));
        // The interval is 100 ms. A gap of a second or more means that another member was the
        // leader.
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

    /// Each peer costs memory for three connections, and an impostor at a dead member's address can
    /// list any number of them.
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
