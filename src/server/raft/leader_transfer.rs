//! Leadership transfer (Raft thesis, §3.10): moves leadership without making clients wait for an
//! election timeout. Used by `MoveLeader`, the autopilot and graceful shutdown.
//!
//! openraft sends the transfer request once. The old leader sends no heartbeats and accepts no
//! writes until there is a new leader. If the request is lost, or arrives before the latest entries,
//! the transfer expires and any member may win the election. This module therefore repeats the
//! request, and never picks an inactive member.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use super::HEALTH_INTERVAL;
use super::error::Error;
use super::guards::hang_monitor::{HangMonitor, SAMPLE_INTERVAL};
use super::leadership::LeaderTracker;
use super::replica::Replica;

/// Time limit for a transfer, in election timeouts.
const TRANSFER_ELECTION_TIMEOUTS: u32 = 3;
/// Transfer requests sent per election timeout.
const ATTEMPTS_PER_ELECTION_TIMEOUT: u32 = 3;
/// Interval at which a stopping leader checks for connected voters.
const CONNECTION_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Election timeouts for which a leader with a hung disk tries to hand over, and then pauses.
const RESIGN_ELECTION_TIMEOUTS: u32 = 3;
const RETRY_ELECTION_TIMEOUTS: u32 = 10;

/// Runs leadership transfers, and remembers the last one.
pub(super) struct LeaderTransfer {
    replica: Arc<Replica>,
    tracker: Arc<LeaderTracker>,
    hang_monitor: Arc<HangMonitor>,
    /// Clock time at which this member last took part in a leadership transfer.
    transfer_seen_at: parking_lot::Mutex<Option<Duration>>,
}

impl LeaderTransfer {
    pub(crate) fn new(replica: &Arc<Replica>, tracker: &Arc<LeaderTracker>, hang_monitor: &Arc<HangMonitor>) -> Self {
        Self {
            replica: replica.clone(),
            tracker: tracker.clone(),
            hang_monitor: hang_monitor.clone(),
            transfer_seen_at: parking_lot::Mutex::new(None),
        }
    }

    /// Transfers leadership to member `to` and waits until it is the leader.
    /// The caller must keep `to` a voter meanwhile.
    pub(crate) async fn transfer_to(&self, to: u64) -> Result<(), Error> {
        if to == self.replica.identity.member_id {
            return Ok(());
        }
        if !self.is_active(to) {
            return Err(Error::Timeout);
        }
        let term = self.tracker.leadership().term;
        let is_reelected = || self.tracker.is_leader() && self.tracker.leadership().term != term;
        let transfer = async {
            loop {
                match self.request_transfer(to).await? {
                    // The target lost its election, and another attempt would stall writes again.
                    None if is_reelected() => return Err(Error::Timeout),
                    None => {}
                    Some(leader) if leader == to => return Ok(()),
                    // A different member was elected.
                    Some(_) => return Err(Error::Timeout),
                }
            }
        };
        let timeout = self.replica.election_timeout() * TRANSFER_ELECTION_TIMEOUTS;
        tokio::time::timeout(timeout, transfer).await.unwrap_or(Err(Error::Timeout))
    }

    /// Sends one transfer request and waits briefly. Returns the new leader, if there is one. A
    /// transfer cannot be cancelled, so the caller must keep retrying.
    async fn request_transfer(&self, to: u64) -> Result<Option<u64>, Error> {
        self.record_transfer();
        self.replica.raft.trigger().transfer_leader(to).await.map_err(|error| Error::Fatal(error.to_string()))?;
        let me = self.replica.identity.member_id;
        let mut leadership = self.tracker.watch_leadership();
        let new_leader = leadership.wait_for(|current| current.leader.is_some_and(|leader| leader != me));
        match tokio::time::timeout(self.replica.election_timeout() / ATTEMPTS_PER_ELECTION_TIMEOUT, new_leader).await {
            Ok(Ok(current)) => Ok(current.leader),
            Ok(Err(_)) | Err(_) => Ok(None),
        }
    }

    /// Records that a transfer is about to leave this member without a leader for a moment.
    pub(crate) fn record_transfer(&self) {
        *self.transfer_seen_at.lock() = Some(self.replica.meter().clock.now());
    }

    /// Returns true if a transfer has started and its time limit has not passed.
    pub(crate) fn has_recent_transfer(&self) -> bool {
        let age = self.transfer_seen_at.lock().and_then(|at| self.replica.meter().clock.now().checked_sub(at));
        age.is_some_and(|age| age < self.replica.election_timeout() * TRANSFER_ELECTION_TIMEOUTS)
    }

    /// Transfers leadership before a shutdown, if this member is the leader. Tries the active
    /// voters in turn, starting with the most up-to-date.
    pub(crate) async fn resign_leadership(&self, timeout: Duration) {
        if !self.tracker.is_leader() {
            return;
        }
        let me = self.replica.identity.member_id;
        let mut candidates: Vec<u64> =
            self.replica.voters().into_iter().filter(|&id| id != me && self.is_active(id)).collect();
        // Break ties by the most recent response, because a quieter member may be hung.
        candidates
            .sort_by_cached_key(|&id| (Reverse(self.replica.replication_progress(id).1), self.time_since_response(id)));
        let transfer = async {
            for &to in candidates.iter().cycle() {
                if let Some(leader) = self.request_transfer(to).await? {
                    tracing::info!(to = format!("{leader:x}"), "leadership transferred");
                    // The new leader may need this member for its quorum until the others follow
                    // it.
                    return self.replica.await_applied_term(self.tracker.leadership().term).await;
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
                if self.replica.log_store.vote().is_some_and(|vote| vote.leader_id.voted_for != me)
                    && self.hang_monitor.is_disk_hung(me) => {}
            Err(_) => tracing::warn!(?timeout, "leadership transfer timed out"),
        }
    }

    /// Waits until no other voter is connected, as happens when all members stop at once.
    async fn await_voters_disconnected(&self) {
        let me = self.replica.identity.member_id;
        let is_connected = |id: u64| id != me && self.replica.peers.get(id).is_some_and(|peer| peer.is_connected());
        while self.replica.voters().into_iter().any(is_connected) {
            tokio::time::sleep(CONNECTION_POLL_INTERVAL).await;
        }
    }

    /// Returns true if member `id` is connected, has responded recently and has a working disk.
    /// Meant for the leader, whose heartbeats keep the responses recent.
    pub(crate) fn is_active(&self, id: u64) -> bool {
        // The lower bound covers several heartbeats, however long their interval is.
        let election_timeout = self.replica.election_timeout();
        let silence_max = HEALTH_INTERVAL.clamp(election_timeout, election_timeout * 5);
        !self.hang_monitor.is_disk_hung(id) && self.time_since_response(id).is_some_and(|elapsed| elapsed < silence_max)
    }

    /// Returns the time since member `id` last responded, or `None` if it is not connected.
    fn time_since_response(&self, id: u64) -> Option<Duration> {
        self.replica.peers.get(id).filter(|peer| peer.is_connected())?.time_since_response()
    }

    /// Transfers leadership while this member's disk is hung and the others can do without it.
    pub(crate) async fn run_hang_transfers(&self) {
        let mut hang = self.hang_monitor.watch_hang();
        while hang.wait_for(Option::is_some).await.is_ok() {
            if self.hang_monitor.is_disk_hung(self.replica.identity.member_id) && self.tracker.is_leader() {
                // The members may share the disk, so ask for their current state.
                self.replica.peers.probe().await;
                if self.hang_monitor.is_disk_hung(self.replica.identity.member_id) && self.can_others_elect() {
                    tracing::warn!("transferring leadership because the disk is hung");
                    self.resign_leadership(self.replica.election_timeout() * RESIGN_ELECTION_TIMEOUTS).await;
                    tokio::time::sleep(self.replica.election_timeout() * RETRY_ELECTION_TIMEOUTS).await;
                }
            }
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
    }

    /// Returns true if the other voters form a quorum, and their disks have kept up with this
    /// member's. Otherwise a transfer would also stop the reads and lease renewals.
    fn can_others_elect(&self) -> bool {
        let durable = self.replica.raft.watch_log_progress().get().and_then(|durable| durable.last_log_id);
        let required = durable.map_or(0, |id| id.index + 1).min(self.replica.log_store.last_index());
        let voters = self.replica.voters();
        let able = voters
            .iter()
            .filter(|&&id| self.is_active(id) && self.replica.replication_progress(id).1 >= Some(required));
        able.count() > voters.len() / 2
    }
}
