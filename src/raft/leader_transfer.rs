//! How the leadership moves without an election that clients wait for: to whom an operator names, or, when the leader stops, to
//! whoever can lead after it.
//!
//! openraft tells a voter once that it is to lead, and never takes that back: the leader goes on without heartbeats, and takes no
//! writes, until another leads. Where the message was lost, or came before the newest entries, that would be after an election
//! timeout. So it is told again, and nobody is told who is gone.

use std::cmp::Reverse;
use std::time::Duration;

use super::Node;
use super::error;
use super::membership::{AppliedChange, ChangeError, Error, HEALTH_INTERVAL};

/// How long the leadership may take to move, in election timeouts.
const TRANSFER_ELECTION_TIMEOUTS: u32 = 3;
/// It is offered so often in one election timeout.
const ATTEMPTS_PER_ELECTION_TIMEOUT: u32 = 3;
/// How often a leader that stops looks whether anybody is left.
const CONNECTION_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Node {
    /// Hands the leadership over and returns when the other member has it.
    pub(super) async fn move_leader(&self, to: u64) -> Result<AppliedChange, ChangeError> {
        // A voter to Raft, not only to clients: one that is still to get its vote cannot be elected, and openraft's leader
        // takes no writes while it waits for that, which would be for ever.
        if !self.voters().contains(&to) {
            return Err(Error::BadTransferee.into());
        }
        let index = self.applier.applied_index();
        if to == self.identity.member_id {
            return Ok(AppliedChange { added: None, index });
        }
        if !self.is_active(to) {
            return Err(error::Error::Timeout.into());
        }
        let transfer = async {
            loop {
                match self.request_transfer(to).await? {
                    None => {}
                    Some(leader) if leader == to => return Ok(AppliedChange { added: None, index }),
                    // Somebody else was elected.
                    Some(_) => return Err(ChangeError::from(error::Error::Timeout)),
                }
            }
        };
        let timeout = self.election_timeout() * TRANSFER_ELECTION_TIMEOUTS;
        tokio::time::timeout(timeout, transfer).await.unwrap_or(Err(error::Error::Timeout.into()))
    }

    /// Tells a voter to lead, and waits a moment for another member to do so; gives who does then, if anybody. Whoever has called this
    /// must go on calling it.
    async fn request_transfer(&self, to: u64) -> Result<Option<u64>, error::Error> {
        self.raft.trigger().transfer_leader(to).await.map_err(|error| error::Error::Fatal(error.to_string()))?;
        let me = self.identity.member_id;
        let mut leadership = self.leadership.subscribe();
        let new_leader = leadership.wait_for(|current| current.leader.is_some_and(|leader| leader != me));
        match tokio::time::timeout(self.election_timeout() / ATTEMPTS_PER_ELECTION_TIMEOUT, new_leader).await {
            Ok(Ok(current)) => Ok(current.leader),
            Ok(Err(_)) | Err(_) => Ok(None),
        }
    }

    /// Before this member stops: gives the leadership, if it has it, to the voter whose log is most complete, or else to another.
    pub async fn resign_leadership(&self, timeout: Duration) {
        if !self.is_leader() {
            return;
        }
        let me = self.identity.member_id;
        let mut candidates: Vec<u64> = self.voters().into_iter().filter(|&id| id != me && self.is_active(id)).collect();
        // Of equals, the one that was heard last: another may have begun to hang.
        candidates.sort_by_cached_key(|&id| (Reverse(self.replication_progress(id).1), self.time_since_response(id)));
        let transfer = async {
            for &to in candidates.iter().cycle() {
                if let Some(leader) = self.request_transfer(to).await? {
                    tracing::info!(to = format!("{leader:x}"), "leadership transferred");
                    // Until the others follow it, it may need this member's vote.
                    return self.await_applied_term(self.leadership().term).await;
                }
            }
            Ok(())
        };
        let transfer = async {
            tokio::select! {
                biased;
                result = transfer => result,
                () = self.await_voters_disconnected() => {
                    tracing::info!("skipping leadership transfer: no other voter is connected");
                    Ok(())
                }
            }
        };
        match tokio::time::timeout(timeout, transfer).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(%error, "leadership transfer failed"),
            Err(_) => tracing::warn!(?timeout, "leadership transfer timed out"),
        }
    }

    /// Returns when no other voter is connected any more, as when all members are stopped at the same time.
    async fn await_voters_disconnected(&self) {
        let me = self.identity.member_id;
        let is_connected = |id: u64| id != me && self.peers.get(id).is_some_and(|peer| peer.is_connected());
        while self.voters().into_iter().any(is_connected) {
            tokio::time::sleep(CONNECTION_POLL_INTERVAL).await;
        }
    }

    /// Lets no member stand for election by itself, so that the leadership moves only to whom it is given.
    #[cfg(test)]
    pub(crate) fn disable_elections(&self) {
        self.raft.runtime_config().elect(false);
    }

    /// Whether another member is there, as far as can be seen from here.
    fn is_active(&self, id: u64) -> bool {
        self.time_since_response(id).is_some_and(|elapsed| elapsed < HEALTH_INTERVAL.min(self.election_timeout() * 5))
    }

    /// How long ago another member last answered, if there is a connection to it.
    fn time_since_response(&self, id: u64) -> Option<Duration> {
        self.peers.get(id).filter(|peer| peer.is_connected())?.time_since_response()
    }
}
