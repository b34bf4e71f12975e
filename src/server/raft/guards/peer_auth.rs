//! Peer authentication. Without client certificates, any host can connect to the peer port and
//! claim any member ID. The peer gRPC service calls `PeerAuth::admit` before it handles a message.
//!
//! Each process generates a random secret per peer and includes it in every envelope. On seeing a
//! new secret, the receiver calls the claimed sender at its address in the membership and asks
//! whether the secret is its own. After that, a message costs one comparison. An impostor can
//! neither guess a secret nor respond at a member's address. An attacker that can read or modify
//! peer traffic, or has taken over a member's address, is only stopped by mutual TLS.
//!
//! # Unknown senders
//!
//! A lagging follower may not know its leader yet, and a member that has just joined knows no
//! peers. Neither may reject the leader forever. The receiver first checks the latest membership in
//! its own log. It then requests member lists from its known peers and from the `--initial-cluster`
//! addresses. Each responder lists the latest membership in its log, committed or not, because
//! elections use that membership too. The sender's secret is then verified as usual. One response
//! suffices, since a process at a member's address could impersonate that member anyway.
//!
//! The lookup finds any sender that can be the leader. Let M be the latest local membership, and X
//! the first member added after M. X became a voter only after a majority of M's voters had logged
//! its addition. As long as one of them remains a member, it lists X. The lookup fails only if all
//! other members were replaced, at new addresses, while this member was down. It then logs a
//! warning, and must be restarted with an `--initial-cluster` that names a running member.
//!
//! # Changed addresses
//!
//! A peer may have moved while this member was down. If the callback fails, this member runs the
//! same lookup and also tries the reported URLs (`transport::addresses`) until its log catches up.
//!
//! # Terms
//!
//! `Identity::check_term` bounds term jumps, so that even a faulty member cannot exhaust the term
//! space.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kelson_base::proto::peer::{Envelope, MembersResponse};
use kelson_base::task;

use super::encryption;
use super::rejection::Rejection;
use super::rollback::RollbackGuard;
use super::second_cluster::SecondClusterGuard;
use crate::raft::replica::Replica;
use crate::raft::transport::codec::Malformed;
use crate::raft::transport::{self, CallError, GROUP, Peer};

/// Minimum interval between member list queries for unknown senders. Each query discovers all
/// members.
const MEMBER_QUERY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of members accepted from one response.
const MEMBERS_PER_RESPONSE_MAX: usize = 64;

/// Admits the peers' messages, and owns the lookup of unknown senders.
pub(in crate::raft) struct PeerAuth {
    replica: Arc<Replica>,
    rollback_guard: Arc<RollbackGuard>,
    second_cluster_guard: Arc<SecondClusterGuard>,
    /// Earliest time of the next member list query to peers. Locked during a query.
    next_member_query: tokio::sync::Mutex<Duration>,
    /// See `PeerAuth::suggest_contacts`.
    suggested_contacts: parking_lot::Mutex<Vec<Vec<String>>>,
}

impl PeerAuth {
    pub(crate) fn new(
        replica: &Arc<Replica>,
        rollback_guard: &Arc<RollbackGuard>,
        second_cluster_guard: &Arc<SecondClusterGuard>,
    ) -> Self {
        Self {
            replica: replica.clone(),
            rollback_guard: rollback_guard.clone(),
            second_cluster_guard: second_cluster_guard.clone(),
            next_member_query: tokio::sync::Mutex::default(),
            suggested_contacts: parking_lot::Mutex::default(),
        }
    }

    /// Checks that a message is addressed to this member and cluster, that it comes from the
    /// claimed sender, and that the two members may take part in Raft together.
    ///
    /// # Errors
    /// Returns the [`Rejection`] for the first check that fails.
    pub(crate) async fn admit(&self, envelope: Option<&Envelope>) -> Result<(), Rejection> {
        let envelope = self.check_envelope(envelope)?;
        let sender = self.authenticate(envelope).await?;
        if sender.is_outdated() {
            return Err(Rejection::Outdated(sender.id));
        }
        if sender.has_other_origin() {
            return Err(Rejection::OriginMismatch);
        }
        if sender.needs_handshake() {
            // Read first, because a new member may start to serve right after the handshake.
            let has_served = self.replica.has_served(sender.id);
            // Boxed to keep this rare path out of every message's future.
            if !Box::pin(sender.handshake()).await {
                return Err(Rejection::Unauthenticated(sender.id));
            }
            if has_served && sender.lineage().is_some_and(|theirs| theirs.is_new) {
                return Err(Rejection::RolledBack);
            }
        }
        if sender.has_other_history() {
            return Err(Rejection::HistoryMismatch);
        }
        if encryption::lacks_key_for(&self.replica, &sender) {
            return Err(Rejection::NoKey);
        }
        self.rollback_guard.detect_own_rollback();
        if self.replica.is_rolled_back() { Err(Rejection::RolledBack) } else { Ok(()) }
    }

    /// Verifies the envelope's secret and returns the sender.
    async fn authenticate(&self, envelope: &Envelope) -> Result<Arc<Peer>, Rejection> {
        let sender = match self.replica.peers.get(envelope.from) {
            Some(known) if known.is_secret_verified(envelope.secret) => return Ok(known),
            Some(known) => Some(known),
            None => self.find_member(envelope.from).await,
        };
        let rejection = Rejection::Unauthenticated(envelope.from);
        let sender = sender.ok_or_else(|| rejection.clone())?;
        match sender.verify_secret(envelope.secret).await {
            Ok(true) => return Ok(sender),
            Ok(false) => {}
            Err(failure) => {
                tracing::debug!(%failure, "failed to verify a peer's secret");
                self.refresh_peer_urls(sender.id).await;
            }
        }
        Err(rejection)
    }

    /// Checks that an envelope is addressed to this member and that the claimed sender has not been
    /// removed. Does not authenticate the sender.
    ///
    /// # Errors
    /// Returns the [`Rejection`] for the first check that fails.
    pub(crate) fn check_envelope<'e>(&self, envelope: Option<&'e Envelope>) -> Result<&'e Envelope, Rejection> {
        let envelope = envelope.ok_or_else(|| Malformed("no envelope".to_owned()))?;
        if envelope.group != GROUP {
            return Err(Rejection::UnknownGroup(envelope.group));
        }
        if self.second_cluster_guard.record_call(envelope.cluster_id, envelope.from) {
            return Err(Rejection::HistoryMismatch);
        }
        if envelope.cluster_id != self.replica.identity.cluster_id {
            return Err(Rejection::ClusterMismatch);
        }
        if envelope.to != self.replica.identity.member_id {
            return Err(Rejection::MemberMismatch { actual: self.replica.identity.member_id, expected: envelope.to });
        }
        if envelope.from == self.replica.identity.member_id {
            // A member never sends to itself, and must not register itself as a peer.
            return Err(Rejection::Unauthenticated(envelope.from));
        }
        if self.replica.is_removed(envelope.from) {
            return Err(Rejection::Removed);
        }
        Ok(envelope)
    }

    /// Adds `urls` to the next lookup, for a wiped member whose `--initial-cluster` names no running
    /// member. The source is anonymous, so a member that knows of any other ignores it.
    pub(crate) fn suggest_contacts<'a>(&self, urls: impl Iterator<Item = &'a String>) {
        if self.replica.member_ids().is_empty() && self.replica.peers.all().is_empty() {
            *self.suggested_contacts.lock() = urls.map(|url| vec![url.clone()]).collect();
        }
    }

    /// Looks up a member that is not in the applied membership.
    async fn find_member(&self, id: u64) -> Option<Arc<Peer>> {
        // Serialize lookups, so that concurrent callers reuse the first result.
        let mut next_query = self.next_member_query.lock().await;
        if let Some(known) = self.replica.peers.get(id) {
            return Some(known);
        }
        let newest =
            self.replica.raft.with_raft_state(move |state| state.membership_state.effective().get_node(&id).cloned());
        if let Some(info) = newest.await.ok()? {
            self.replica.peers.add_discovered(id, info.peer_urls, true);
            return self.replica.peers.get(id);
        }
        let now = self.replica.meter().clock.now();
        if now >= *next_query {
            *next_query = now + MEMBER_QUERY_INTERVAL;
            // Spawn the query, so that it completes even if the sender cancels its request.
            if let Err(error) = task::spawn(self.query_member_lists(Some(id))).await {
                tracing::warn!(%error, "member list query was aborted");
            }
        }
        let peer = self.replica.peers.get(id);
        if peer.is_none() {
            tracing::warn!(
                from = format!("{id:x}"),
                "rejecting a message from an unknown member; if the sender belongs to the cluster, restart this \
                 member with an --initial-cluster that names a running member"
            );
        }
        peer
    }

    /// Looks for new URLs of an unreachable member, in time for its next message.
    async fn refresh_peer_urls(&self, id: u64) {
        let newest =
            self.replica.raft.with_raft_state(move |state| state.membership_state.effective().get_node(&id).cloned());
        if let Ok(Some(info)) = newest.await {
            self.replica.peers.add_discovered(id, info.peer_urls, true);
        }
        let now = self.replica.meter().clock.now();
        // A query that is already running covers this member too.
        if let Ok(mut next_query) = self.next_member_query.try_lock()
            && now >= *next_query
        {
            *next_query = now + MEMBER_QUERY_INTERVAL;
            task::spawn(self.query_member_lists(Some(id)));
        }
    }

    /// Requests member lists from all known peers and configured contacts, and merges each response
    /// on arrival. `sender_id` has priority if the limit on unconfirmed peers is reached.
    pub(crate) fn query_member_lists(&self, sender_id: Option<u64>) -> impl Future<Output = ()> + Send + 'static {
        let (peers, identity, cluster_members) =
            (self.replica.peers.clone(), self.replica.identity.clone(), self.replica.applier.cluster_members());
        let known = peers.all();
        let known_urls: BTreeSet<Vec<String>> = known.iter().map(|peer| peer.urls().to_vec()).collect();
        let suggested = std::mem::take(&mut *self.suggested_contacts.lock());
        let contacts: Vec<Vec<String>> = self
            .replica
            .options
            .contacts
            .iter()
            .chain(&suggested)
            .filter(|urls| !known_urls.contains(*urls))
            .cloned()
            .collect();
        async move {
            let merge = |response: Result<MembersResponse, CallError>| {
                let Ok(response) = response else { return };
                if !identity.is_own_cluster(&response) {
                    return;
                }
                for member in response.members.into_iter().take(MEMBERS_PER_RESPONSE_MAX) {
                    if member.id != identity.member_id && !cluster_members.removed.contains(&member.id) {
                        peers.add_discovered(member.id, member.peer_ur_ls, Some(member.id) == sender_id);
                    }
                }
            };
            let peer_queries = known.iter().map(async |peer| merge(peer.members(false, peer.response_timeout).await));
            let timeout = transport::response_timeout(&*peers.dial());
            let contact_queries = contacts
                .into_iter()
                .map(async |urls| merge(transport::fetch_members(peers.dial(), urls, false, timeout).await));
            tokio::join!(join_all(peer_queries), join_all(contact_queries));
        }
    }
}
