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
const ASK_INTERVAL: Duration = Duration::from_secs(1);
/// Members that one answer may make known.
const LISTED_MAX: usize = 64;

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
            return Err(Rejection::Origin);
        }
        self.detect_own_rollback();
        if self.is_rolled_back() { Err(Rejection::RolledBack) } else { Ok(()) }
    }

    /// The sender of a message, if the message is its own.
    async fn authenticate(&self, envelope: &Envelope) -> Result<Arc<Peer>, Rejection> {
        let sender = match self.peers.get(envelope.from) {
            Some(known) if known.has_proven(envelope.secret) => return Ok(known),
            Some(known) => Some(known),
            None => self.find_member(envelope.from).await,
        };
        let stranger = Rejection::Stranger(envelope.from);
        let sender = sender.ok_or_else(|| stranger.clone())?;
        match sender.prove(envelope.secret).await {
            Ok(true) => return Ok(sender),
            Ok(false) => {}
            Err(failure) => {
                tracing::debug!(%failure, "a member does not say whether a message is its own");
                self.look_for(sender.id).await;
            }
        }
        Err(stranger)
    }

    /// Whether an envelope is addressed to this member, and not by one that was removed. It may lie about its sender.
    ///
    /// # Errors
    /// [`Rejection`].
    pub fn check_envelope<'e>(&self, envelope: Option<&'e Envelope>) -> Result<&'e Envelope, Rejection> {
        let envelope = envelope.ok_or_else(|| Malformed("no envelope".to_owned()))?;
        if envelope.group != GROUP {
            return Err(Rejection::Group(envelope.group));
        }
        if envelope.cluster_id != self.identity.cluster_id {
            return Err(Rejection::Cluster);
        }
        if envelope.to != self.identity.member_id {
            return Err(Rejection::Member { found: self.identity.member_id, wanted: envelope.to });
        }
        if envelope.from == self.identity.member_id {
            // It does not speak to itself, and must not come to count itself among the others.
            return Err(Rejection::Stranger(envelope.from));
        }
        if self.is_removed(envelope.from) && !planted(Mutant::RemovedReturns) {
            return Err(Rejection::Removed);
        }
        Ok(envelope)
    }

    /// The way to a member that is not in the membership applied here.
    async fn find_member(&self, id: u64) -> Option<Arc<Peer>> {
        // One at a time: the others find what the first has learnt.
        let mut next_ask = self.next_ask.lock().await;
        if let Some(known) = self.peers.get(id) {
            return Some(known);
        }
        let newest = self.raft.with_raft_state(move |state| state.membership_state.effective().get_node(&id).cloned());
        if let Some(info) = newest.await.ok()? {
            self.peers.introduce(id, info.peer_urls, true);
            return self.peers.get(id);
        }
        let now = self.meter().clock.now();
        if now >= *next_ask {
            *next_ask = now + ASK_INTERVAL;
            // On its own, for whoever speaks may give up before the slowest has answered, and nobody would learn anything.
            if let Err(error) = tokio::spawn(self.ask_around(id)).await {
                tracing::warn!(%error, "asking who is in the cluster ended early");
            }
        }
        let found = self.peers.get(id);
        if found.is_none() {
            tracing::warn!(
                from = format!("{id:x}"),
                "somebody speaks as a member that nobody here knows, and is refused; if it is one, start this member again \
                 with an --initial-cluster that names a member that runs"
            );
        }
        found
    }

    /// Learns where a member may be that is not found where it was, for its next message.
    async fn look_for(&self, id: u64) {
        let newest = self.raft.with_raft_state(move |state| state.membership_state.effective().get_node(&id).cloned());
        if let Ok(Some(info)) = newest.await {
            self.peers.introduce(id, info.peer_urls, true);
        }
        let now = self.meter().clock.now();
        // Whoever asks at this moment learns it for all.
        if let Ok(mut next_ask) = self.next_ask.try_lock()
            && now >= *next_ask
        {
            *next_ask = now + ASK_INTERVAL;
            tokio::spawn(self.ask_around(id));
        }
    }

    /// Learns who is in the cluster from all who answer at addresses known to be members', from each as soon as it does; most of all
    /// where the one is who is `sought`.
    fn ask_around(&self, sought: u64) -> impl Future<Output = ()> + Send + 'static {
        let (peers, identity, roster) = (self.peers.clone(), self.identity.clone(), self.replica.roster());
        let known = peers.all();
        let asked: BTreeSet<Vec<String>> = known.iter().map(|peer| peer.urls().to_vec()).collect();
        let by_operator: Vec<Vec<String>> =
            self.options.contacts.iter().filter(|urls| !asked.contains(*urls)).cloned().collect();
        async move {
            let learn = |answer: Result<MembersResponse, CallError>| {
                let Ok(answer) = answer else { return };
                if answer.cluster_id != identity.cluster_id {
                    return;
                }
                for member in answer.members.into_iter().take(LISTED_MAX) {
                    if member.id != identity.member_id && !roster.removed.contains(&member.id) {
                        peers.introduce(member.id, member.peer_ur_ls, member.id == sought);
                    }
                }
            };
            let by_members = known.iter().map(async |peer| learn(peer.members(false, peer.answer_deadline).await));
            let deadline = transport::answer_deadline(&*peers.dial());
            let by_operator = by_operator
                .into_iter()
                .map(async |urls| learn(transport::ask_members(peers.dial(), urls, false, deadline).await));
            tokio::join!(join_all(by_members), join_all(by_operator));
        }
    }
}
