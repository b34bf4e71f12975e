//! Leadership transfer (Raft thesis, §3.10): moves leadership without making clients wait for an
//! election timeout. Used by `MoveLeader`, the autopilot and graceful shutdown.
//!
//! openraft sends the transfer request once and never cancels the transfer. The old leader sends no
//! heartbeats and accepts no writes until there is a new leader. If the request is lost, or arrives
//! before the latest entries, that takes an election timeout. This module therefore repeats the
//! request, and never picks an inactive member.

use std::cmp::Reverse;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::membership::{AppliedChange, ChangeError, Error, HEALTH_INTERVAL};
use super::{Node, error};

/// Time limit for a transfer, in election timeouts.
const TRANSFER_ELECTION_TIMEOUTS: u32 = 3;
/// Transfer requests sent per election timeout.
const ATTEMPTS_PER_ELECTION_TIMEOUT: u32 = 3;
/// Interval at which a stopping leader checks for connected voters.
const CONNECTION_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Node {
    /// Transfers leadership to member `to` and waits until it is the leader.
    pub(super) async fn move_leader(&self, to: u64) -> Result<AppliedChange, ChangeError> {
        // The target must be a Raft voter. A member that awaits automatic promotion looks like a
        // voter to clients but cannot be elected, so the leader would reject writes forever.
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
        let term = self.leadership().term;
        let is_reelected = || self.is_leader() && self.leadership().term != term;
        let transfer = async {
            loop {
                match self.request_transfer(to).await? {
                    // The target lost its election, and another attempt would stall writes again.
                    None if is_reelected() => return Err(error::Error::Timeout.into()),
                    None => {}
                    Some(leader) if leader == to => return Ok(AppliedChange { added: None, index }),
                    // A different member was elected.
                    Some(_) => return Err(ChangeError::from(error::Error::Timeout)),
                }
            }
        };
        let timeout = self.election_timeout() * TRANSFER_ELECTION_TIMEOUTS;
        tokio::time::timeout(timeout, transfer).await.unwrap_or(Err(error::Error::Timeout.into()))
    }

    /// Sends one transfer request and waits briefly. Returns the new leader, if there is one. A
    /// transfer cannot be cancelled, so the caller must keep retrying.
    async fn request_transfer(&self, to: u64) -> Result<Option<u64>, error::Error> {
        self.record_transfer();
        self.raft.trigger().transfer_leader(to).await.map_err(|error| error::Error::Fatal(error.to_string()))?;
        let me = self.identity.member_id;
        let mut leadership = self.leadership.subscribe();
        let new_leader = leadership.wait_for(|current| current.leader.is_some_and(|leader| leader != me));
        match tokio::time::timeout(self.election_timeout() / ATTEMPTS_PER_ELECTION_TIMEOUT, new_leader).await {
            Ok(Ok(current)) => Ok(current.leader),
            Ok(Err(_)) | Err(_) => Ok(None),
        }
    }

    /// Records that a transfer is about to leave this member without a leader for a moment.
    pub(super) fn record_transfer(&self) {
        *self.transfer_seen_at.lock() = Some(self.meter().clock.now());
    }

    /// Returns true if a transfer has started and its time limit has not passed.
    pub(crate) fn has_recent_transfer(&self) -> bool {
        let age = self.transfer_seen_at.lock().and_then(|at| self.meter().clock.now().checked_sub(at));
        age.is_some_and(|age| age < self.election_timeout() * TRANSFER_ELECTION_TIMEOUTS)
    }

    /// Transfers leadership before a shutdown, if this member is the leader. Tries the active
    /// voters in turn, starting with the most up-to-date.
    pub async fn resign_leadership(&self, timeout: Duration) {
        if !self.is_leader() {
            return;
        }
        let me = self.identity.member_id;
        let mut candidates: Vec<u64> = self.voters().into_iter().filter(|&id| id != me && self.is_active(id)).collect();
        // Break ties by the most recent response, because a quieter member may be hung.
        candidates.sort_by_cached_key(|&id| (Reverse(self.replication_progress(id).1), self.time_since_response(id)));
        let transfer = async {
            for &to in candidates.iter().cycle() {
                if let Some(leader) = self.request_transfer(to).await? {
                    tracing::info!(to = format!("{leader:x}"), "leadership transferred");
                    // The new leader may need this member for its quorum until the others follow
                    // it.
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
            // Raft cannot follow the new leader until it has saved that vote.
            Err(_)
                if self.log_store.vote().is_some_and(|vote| vote.leader_id.voted_for != me)
                    && self.is_disk_hung(me) => {}
            Err(_) => tracing::warn!(?timeout, "leadership transfer timed out"),
        }
    }

    /// Waits until no other voter is connected, as happens when all members stop at once.
    async fn await_voters_disconnected(&self) {
        let me = self.identity.member_id;
        let is_connected = |id: u64| id != me && self.peers.get(id).is_some_and(|peer| peer.is_connected());
        while self.voters().into_iter().any(is_connected) {
            tokio::time::sleep(CONNECTION_POLL_INTERVAL).await;
        }
    }

    /// Stops this member from campaigning, so that it becomes the leader only by a transfer.
    pub(crate) fn disable_elections(&self) {
        self.may_campaign.store(false, Ordering::Relaxed);
        self.raft.runtime_config().elect(false);
    }

    /// Returns true if member `id` is connected, has responded recently and has a working disk.
    pub(crate) fn is_active(&self, id: u64) -> bool {
        !self.is_disk_hung(id)
            && self
                .time_since_response(id)
                .is_some_and(|elapsed| elapsed < HEALTH_INTERVAL.min(self.election_timeout() * 5))
    }

    /// Returns the time since member `id` last responded, or `None` if it is not connected.
    fn time_since_response(&self, id: u64) -> Option<Duration> {
        self.peers.get(id).filter(|peer| peer.is_connected())?.time_since_response()
    }
}
