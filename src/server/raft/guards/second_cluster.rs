//! Second-cluster guard: stops a member that has bootstrapped an empty cluster although it had one
//! already. That happens if it lost its data and `bootstrap::former_peers` heard no call.
//! `peer_auth` and the peer port's HTTP endpoints report their callers.
//!
//! A leader that is the only voter knows every member that its history has ever had. Any other
//! caller with this cluster's ID has therefore joined an earlier cluster with the same flags. The
//! member then stops, and leaves a marker that keeps it from starting again. It may have
//! acknowledged writes, so an operator chooses between the two clusters.
//!
//! A caller with another cluster ID proves nothing. It may be a newcomer with the wrong flags.
//!
//! The guard covers a history that began with an empty store, or with a single member that restored
//! itself, possibly from a leftover setting. With any other restore or `--force-new-cluster`, an
//! operator has chosen already, and the former members are outdated.
//!
//! # Unauthenticated callers
//!
//! This member knows no address at which it could verify the caller. If other hosts can use the
//! peer port without a certificate, any of them could stop it, so the guard ends after
//! `UNAUTHENTICATED_PERIOD` there.

use std::sync::Arc;
use std::time::Duration;

use kelson_base::member_scope::MemberScope;
use kelson_store::storage::data_dir::LOST_MEMBER;
use openraft::async_runtime::WatchReceiver as _;
use tokio::sync::watch as channel;

use super::history;
use super::member_files::SECOND_CLUSTER_FILE;
use crate::raft::exit::Exit;
use crate::raft::leadership::{LeaderTracker, Leadership};
use crate::raft::replica::Replica;

/// Time after a bootstrap in which a caller without a certificate can stop the member.
const UNAUTHENTICATED_PERIOD: Duration = Duration::from_hours(24);

/// Recognizes the calls of former peers, and stops the member after the first.
pub(in crate::raft) struct SecondClusterGuard {
    replica: Arc<Replica>,
    tracker: Arc<LeaderTracker>,
    exit: Arc<Exit>,
    /// The ID of the last unknown caller.
    caller: channel::Sender<Option<u64>>,
}

impl SecondClusterGuard {
    pub(crate) fn new(replica: &Arc<Replica>, tracker: &Arc<LeaderTracker>, exit: &Arc<Exit>) -> Self {
        let caller = channel::Sender::new(None);
        Self { replica: replica.clone(), tracker: tracker.clone(), exit: exit.clone(), caller }
    }

    /// Records a call from member `from` of cluster `cluster_id`. Returns true if the caller seems
    /// to be a former peer. It must then get no handshake, or it could exit in this member's place.
    pub(crate) fn record_call(&self, cluster_id: u64, from: u64) -> bool {
        if cluster_id != self.replica.identity.cluster_id || !self.is_unknown_to_sole_voter(from) {
            return false;
        }
        self.caller.send_replace(Some(from));
        self.is_armed()
    }

    /// Returns true if there is no other voter, and member `id` is neither a learner nor removed.
    fn is_unknown_to_sole_voter(&self, id: u64) -> bool {
        let applied = self.replica.applier.cluster_members();
        if applied.membership.get_node(&id).is_some() || applied.removed.contains(&id) {
            return false;
        }
        let latest = self.replica.raft.server_metrics().borrow_watched().membership_config.clone();
        latest.voter_ids().all(|voter| voter == self.replica.identity.member_id) && latest.get_node(&id).is_none()
    }

    fn is_armed(&self) -> bool {
        let Some(bootstrapped_at) = history::bootstrapped_at(self.replica.store()) else { return false };
        // The period must span restarts, so it uses the wall clock.
        let age = self.replica.meter().clock.unix_time().saturating_sub(bootstrapped_at);
        !self.replica.options.is_peer_port_open || age < UNAUTHENTICATED_PERIOD
    }

    /// Returns the ID of the first caller that this member's history has never had, or `None` if
    /// the node stops first.
    async fn await_former_peer(&self) -> Option<u64> {
        let (mut callers, mut leadership) = (self.caller.subscribe(), self.tracker.watch_leadership());
        let me = self.replica.identity.member_id;
        // Entries that are not applied yet may add and remove the caller.
        let is_settled = |now: &Leadership| now.is_leading || now.leader.is_some_and(|leader| leader != me);
        loop {
            let caller = *callers.borrow_and_update();
            if let Some(id) = caller {
                let is_leading = leadership.wait_for(is_settled).await.ok()?.is_leading;
                if is_leading && self.is_unknown_to_sole_voter(id) && self.is_armed() {
                    return Some(id);
                }
            }
            callers.changed().await.ok()?;
        }
    }

    /// Waits for the call of a former peer, and then stops the member.
    pub(crate) async fn run(&self) {
        let Some(id) = self.await_former_peer().await else { return };
        self.replica.applier.close();
        let evidence = format!("member {id:x} of cluster {:x} called it", self.replica.identity.cluster_id);
        // The second file outlasts `member/`, so that moving that away allows no third cluster.
        for name in [SECOND_CLUSTER_FILE, LOST_MEMBER] {
            if let Some(files) = &self.replica.identity.files
                && let Err(error) = files.write_evidence(name, evidence.clone()).await
            {
                tracing::error!(%error, "cannot record why this member stops; do not restart it without a repair");
            }
        }
        let reason = format!("{}. Its data is unchanged. Start it again to see the next steps", describe(&evidence));
        // A host program keeps running, and must get no more reads either.
        MemberScope::current().fail(reason.clone());
        self.exit.fail_with(reason);
    }
}

/// States the fault that `evidence` shows.
pub(crate) fn describe(evidence: &str) -> String {
    format!(
        "this member has bootstrapped a second cluster: it once started without data, although members of its first \
         cluster still exist ({evidence})"
    )
}
