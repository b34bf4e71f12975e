//! Whom this member listens to on the peers' port. Without client certificates anybody can speak there.
//!
//! An envelope names its sender, and anybody can write any name into it. So each process draws a secret for every member that
//! it speaks to and shows it in each envelope. A member that sees one for the first time asks the member of that name, at the
//! address that the membership has for it, whether the secret is its own; from then on a message costs one comparison. A
//! stranger cannot guess a secret, and does not answer at a member's address. Against whoever can read or change what members
//! send, or has taken a member's address, there is TLS with client certificates. A member of a version without secrets shows
//! none and says at its address that it knows none, which is believed for as long as it does.
//!
//! **A follower that lags** may be led by a member that it has never heard of, and one that has just joined has heard of nobody.
//! They must not refuse it for ever. They look into the newest membership of their own log, and then ask around, at the
//! addresses of the members they know and at those of `--initial-cluster`, who is in the cluster and where: every member lists
//! the newest membership of its log, committed or not, as a candidate and its voters go by that one too. The new one is then
//! asked for its secret like any other. One word is enough, for whoever answers at a known member's address could as well speak
//! in that member's name.
//!
//! Somebody who knows can be found whenever the new one may lead. Let M be the newest membership that this member has, and X the
//! first one behind it that is not in M. X was added by a membership that a majority of M's voters hold in their logs, and a
//! vote was given to X only after that. For as long as any of those is a member, it lists X. Only who slept while every other
//! member was replaced, at other addresses, knows nobody any more; its log says so, and it is started again with an
//! `--initial-cluster` that names one of those that run.
//!
//! **Who has moved** while this member was away is not where its own log has it. When nobody there says whether a message is that member's, this
//! one asks around in the same way, and looks for it wherever others have it (`addresses`), until its own log has come as far.
//!
//! **Terms** are bounded in their leaps, see `Identity::check_term`, so that not even a member gone mad can bring the numbers to
//! their end.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use crate::base::mutants::{Mutant, planted};
use crate::proto::peer::{Envelope, MembersResponse};
use crate::raft::Node;
use crate::raft::peer_handler::Rejection;
use crate::raft::transport::codec::Malformed;
use crate::raft::transport::{self, CallError, GROUP, Peer};

/// How often others are asked who is in the cluster, because somebody unknown speaks; each time all of them are learnt.
const MEMBER_QUERY_INTERVAL: Duration = Duration::from_secs(1);
/// Members that one answer may make known.
const MEMBERS_PER_RESPONSE_MAX: usize = 64;

impl Node {
    /// Whether a message is for this member, of this cluster, and from the member that it names;
    /// and whether the two members may take part in Raft together.
    ///
    /// # Errors
    /// [`Rejection`].
    pub async fn admit(&self, envelope: Option<&Envelope>) -> Result<(), Rejection> {
        let envelope = self.check_envelope(envelope)?;
        if planted(Mutant::StrangerBelieved) {
            return Ok(());
        }
        if self.authenticate(envelope).await?.has_other_origin() {
            return Err(Rejection::OriginMismatch);
        }
        self.detect_own_rollback();
        if self.is_rolled_back() { Err(Rejection::RolledBack) } else { Ok(()) }
    }

    /// The sender of a message, if the message is its own.
    async fn authenticate(&self, envelope: &Envelope) -> Result<Arc<Peer>, Rejection> {
        let sender = match self.peers.get(envelope.from) {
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

    /// Whether an envelope is addressed to this member, and not by one that was removed. It may lie about its sender.
    ///
    /// # Errors
    /// [`Rejection`].
    pub fn check_envelope<'e>(&self, envelope: Option<&'e Envelope>) -> Result<&'e Envelope, Rejection> {
        let envelope = envelope.ok_or_else(|| Malformed("no envelope".to_owned()))?;
        if envelope.group != GROUP {
            return Err(Rejection::UnknownGroup(envelope.group));
        }
        if envelope.cluster_id != self.identity.cluster_id {
            return Err(Rejection::ClusterMismatch);
        }
        if envelope.to != self.identity.member_id {
            return Err(Rejection::MemberMismatch { actual: self.identity.member_id, expected: envelope.to });
        }
        if envelope.from == self.identity.member_id {
            // It does not speak to itself, and must not come to count itself among the others.
            return Err(Rejection::Unauthenticated(envelope.from));
        }
        if self.is_removed(envelope.from) && !planted(Mutant::RemovedReturns) {
            return Err(Rejection::Removed);
        }
        Ok(envelope)
    }

    /// The way to a member that is not in the membership applied here.
    async fn find_member(&self, id: u64) -> Option<Arc<Peer>> {
        // One at a time: the others find what the first has learnt.
        let mut next_query = self.next_member_query.lock().await;
        if let Some(known) = self.peers.get(id) {
            return Some(known);
        }
        let newest = self.raft.with_raft_state(move |state| state.membership_state.effective().get_node(&id).cloned());
        if let Some(info) = newest.await.ok()? {
            self.peers.add_discovered(id, info.peer_urls, true);
            return self.peers.get(id);
        }
        let now = self.meter().clock.now();
        if now >= *next_query {
            *next_query = now + MEMBER_QUERY_INTERVAL;
            // On its own, for whoever speaks may give up before the slowest has answered, and nobody would learn anything.
            if let Err(error) = tokio::spawn(self.query_member_lists(id)).await {
                tracing::warn!(%error, "member list query was aborted");
            }
        }
        let peer = self.peers.get(id);
        if peer.is_none() {
            tracing::warn!(
                from = format!("{id:x}"),
                "rejecting a message from an unknown member; if the sender belongs to the cluster, restart this \
                 member with an --initial-cluster that names a running member"
            );
        }
        peer
    }

    /// Learns where a member may be that is not found where it was, for its next message.
    async fn refresh_peer_urls(&self, id: u64) {
        let newest = self.raft.with_raft_state(move |state| state.membership_state.effective().get_node(&id).cloned());
        if let Ok(Some(info)) = newest.await {
            self.peers.add_discovered(id, info.peer_urls, true);
        }
        let now = self.meter().clock.now();
        // Whoever asks at this moment learns it for all.
        if let Ok(mut next_query) = self.next_member_query.try_lock()
            && now >= *next_query
        {
            *next_query = now + MEMBER_QUERY_INTERVAL;
            tokio::spawn(self.query_member_lists(id));
        }
    }

    /// Learns who is in the cluster from all who answer at addresses known to be members', from each as soon as it does; most of all
    /// where the one is who is `sought`.
    fn query_member_lists(&self, sender_id: u64) -> impl Future<Output = ()> + Send + 'static {
        let (peers, identity, cluster_members) =
            (self.peers.clone(), self.identity.clone(), self.applier.cluster_members());
        let known = peers.all();
        let known_urls: BTreeSet<Vec<String>> = known.iter().map(|peer| peer.urls().to_vec()).collect();
        let contacts: Vec<Vec<String>> =
            self.options.contacts.iter().filter(|urls| !known_urls.contains(*urls)).cloned().collect();
        async move {
            let merge = |response: Result<MembersResponse, CallError>| {
                let Ok(response) = response else { return };
                if response.cluster_id != identity.cluster_id {
                    return;
                }
                for member in response.members.into_iter().take(MEMBERS_PER_RESPONSE_MAX) {
                    if member.id != identity.member_id && !cluster_members.removed.contains(&member.id) {
                        peers.add_discovered(member.id, member.peer_ur_ls, member.id == sender_id);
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
