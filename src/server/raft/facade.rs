//! The calls that [`Node`] passes on to one of its components, whose method has the full contract.
//! Higher layers thus do not depend on how the Raft layer is divided.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kelson_base::proto::etcdserverpb as pb;
use kelson_base::proto::peer::{self, Envelope, RecordsRequest, RecordsResponse};
use kelson_store::persist::raft_types::LogId;
use kelson_store::state::{ApplyResult, Command, Store};
use tokio::sync::watch as channel;

use super::error::Error;
use super::guards::hang_monitor::Hang;
use super::guards::rejection::Rejection;
use super::leadership::Leadership;
use super::membership::{AppliedChange, Change, ChangeError, Incoming};
use super::metrics::Meter;
use super::resync::ChunkStream;
use super::{Node, transport};

impl Node {
    /// Returns the replicated state, for reading.
    pub fn store(&self) -> &Arc<Store> {
        self.replica.store()
    }

    /// Returns the metrics recorder and its clock.
    pub fn meter(&self) -> &Meter {
        self.replica.meter()
    }

    /// Returns the election timeout, after which a silent leader is considered lost.
    pub fn election_timeout(&self) -> Duration {
        self.replica.election_timeout()
    }

    /// Returns 5 s plus two election timeouts, like etcd's `ReqTimeout`.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.replica.request_timeout()
    }

    /// Returns the members: the peer URLs from the applied membership, joined with the names and
    /// client URLs that the members published.
    pub fn members(&self) -> Vec<pb::Member> {
        self.replica.members()
    }

    /// Returns the IDs of the voters and learners in the applied membership, in ascending order.
    pub fn member_ids(&self) -> Vec<u64> {
        self.replica.member_ids()
    }

    /// Returns the voter IDs of the applied membership.
    pub(crate) fn voters(&self) -> BTreeSet<u64> {
        self.replica.voters()
    }

    /// Returns the voters whose promotion is complete, which excludes those that a joint
    /// configuration adds.
    pub(crate) fn established_voters(&self) -> BTreeSet<u64> {
        self.replica.established_voters()
    }

    /// Returns true if member `id` was added as a voter, and so is promoted automatically.
    pub(crate) fn becomes_voter(&self, id: u64) -> bool {
        self.replica.becomes_voter(id)
    }

    /// Returns true if member `id` has been removed from the cluster.
    pub(crate) fn is_removed(&self, id: u64) -> bool {
        self.replica.is_removed(id)
    }

    /// Returns the leader's last index and the match index of member `id`.
    pub(crate) fn replication_progress(&self, id: u64) -> (u64, Option<u64>) {
        self.replica.replication_progress(id)
    }

    /// Returns this member's latest vote: the candidate it voted for, or the leader it follows.
    pub fn latest_vote(&self) -> Option<peer::Ballot> {
        self.replica.latest_vote()
    }

    /// Waits until the connected members have applied what this member has, but for at most one
    /// heartbeat interval.
    pub(crate) async fn await_peers_applied(&self) {
        self.replica.await_peers_applied().await;
    }

    /// Requests a snapshot and a purge, even if none is due.
    pub async fn snapshot_now(&self) -> Result<(), Error> {
        self.replica.snapshot_now().await
    }

    /// Returns true if this member is known to be rolled back.
    pub fn is_rolled_back(&self) -> bool {
        self.replica.is_rolled_back()
    }

    /// Stops a failed member whose process keeps running: rejects commands, ends the watches,
    /// resolves [`Node::failed`] and stops Raft.
    pub(crate) async fn halt(&self, reason: String) {
        self.exit.halt(reason).await;
    }

    /// Waits until this member must exit, and returns the reason: Raft or its storage has failed, a
    /// guard has tripped, or the cluster has removed the member.
    pub async fn failed(&self) -> String {
        self.exit.failed().await
    }

    /// Returns true if [`Node::failed`] resolved because this member was removed from the cluster.
    pub fn was_removed(&self) -> bool {
        self.exit.was_removed()
    }

    /// Returns the current view of the leader.
    pub fn leadership(&self) -> Leadership {
        self.tracker.leadership()
    }

    /// Subscribes to leadership changes.
    pub fn watch_leadership(&self) -> channel::Receiver<Leadership> {
        self.tracker.watch_leadership()
    }

    /// Returns true if this member is the leader and has applied all entries of earlier terms.
    pub fn is_leader(&self) -> bool {
        self.tracker.is_leader()
    }

    /// Returns the leader's peer, if another member is the leader.
    pub(crate) fn leader_peer(&self) -> Option<Arc<transport::Peer>> {
        self.tracker.leader_peer()
    }

    /// Awaits `response`, or returns `None` as soon as `leader` is no longer the leader.
    pub(crate) fn while_led_by<T>(
        &self,
        leader: u64,
        response: impl Future<Output = T>,
    ) -> impl Future<Output = Option<T>> {
        // An `async fn` would store the argument twice.
        self.tracker.while_led_by(leader, response)
    }

    /// Waits up to `max_wait` for a leadership change.
    pub(crate) async fn await_leader_change(&self, max_wait: Duration) {
        self.tracker.await_leader_change(max_wait).await;
    }

    /// Stops this member from campaigning, so that it becomes the leader only by a transfer.
    #[cfg(test)]
    pub(crate) fn disable_elections(&self) {
        self.elections.disable_elections();
    }

    /// Waits until there is a leader and this member has applied everything committed before the
    /// call.
    pub async fn ready(&self) -> Result<(), Error> {
        self.reads.ready().await?;
        self.rollback_guard.record_ready();
        Ok(())
    }

    /// Waits until the local state includes everything committed before the call, so that a
    /// subsequent read is linearizable.
    pub(crate) async fn read_barrier(&self) -> Result<(), Error> {
        self.reads.read_barrier().await
    }

    /// Returns true if `vote`, sent in a request by member `from`, confirms that this member was
    /// still the leader at that time.
    pub(crate) fn is_leadership_confirmed_by(&self, from: u64, vote: Option<peer::Ballot>) -> bool {
        self.reads.is_leadership_confirmed_by(from, vote)
    }

    /// Confirms that this member was the leader at the time of the call, even if the process was
    /// just paused for minutes with requests queued.
    pub(crate) async fn confirm_leadership(&self) -> Option<Duration> {
        self.leader_checks.confirm_leadership().await
    }

    /// Replicates a command and waits until it is applied.
    pub fn propose(&self, command: Command) -> impl Future<Output = Result<ApplyResult, Error>> {
        // An `async fn` would store the argument twice.
        self.proposer.propose(command)
    }

    /// Like [`Node::propose`], but requires uninterrupted leadership until the command is in the
    /// log.
    pub(crate) async fn propose_as_leader(&self, command: Command) -> Result<ApplyResult, Error> {
        self.proposer.propose_as_leader(command).await
    }

    /// Returns the number of commands waiting to be applied.
    pub fn proposals_pending(&self) -> usize {
        self.proposer.proposals_pending()
    }

    /// Returns this member's overdue operation, if it has one.
    pub(crate) fn hang(&self) -> Option<Hang> {
        self.hang_monitor.hang()
    }

    /// Returns true if member `id`, which may be this one, last reported a hung disk.
    pub(crate) fn is_disk_hung(&self, id: u64) -> bool {
        self.hang_monitor.is_disk_hung(id)
    }

    /// Returns true if an election has begun to replace a leader that was just found down.
    pub(crate) fn is_failing_over(&self) -> bool {
        self.tracker.is_failing_over()
    }

    /// Returns true if a transfer has started and its time limit has not passed.
    pub(crate) fn has_recent_transfer(&self) -> bool {
        self.transfer.has_recent_transfer()
    }

    /// Transfers leadership before a shutdown, if this member is the leader.
    pub(crate) async fn resign_leadership(&self, timeout: Duration) {
        self.transfer.resign_leadership(timeout).await;
    }

    /// Returns true if member `id` is connected, has responded recently and has a working disk.
    pub(crate) fn is_active(&self, id: u64) -> bool {
        self.transfer.is_active(id)
    }

    /// Submits a change to the leader and waits until it is applied locally.
    pub async fn change_membership(&self, change: Change) -> Result<AppliedChange, ChangeError> {
        self.membership.change_membership(change).await
    }

    /// Validates and makes a change on the leader.
    pub(crate) async fn change_as_leader(&self, change: Change) -> Result<Option<AppliedChange>, ChangeError> {
        self.membership.change_as_leader(change).await
    }

    /// Returns the log ID of the applied membership, or `None` while it is joint.
    pub(crate) fn membership_id(&self) -> Option<LogId> {
        self.membership.membership_id()
    }

    /// Returns true if the last membership entry in the log, committed or not, is at `id`.
    pub(crate) async fn is_latest_membership(&self, id: LogId) -> Result<bool, Error> {
        self.membership.is_latest_membership(id).await
    }

    /// Removes `outgoing` and brings in `incoming` in a single change, so that no leader ever finds
    /// one done without the other.
    pub(crate) async fn substitute(
        &self,
        base: LogId,
        outgoing: Option<u64>,
        incoming: Incoming,
    ) -> Result<Option<u64>, Error> {
        self.membership.substitute(base, outgoing, incoming).await
    }

    /// Returns true if all other voters have been connected long enough for a membership change.
    pub(crate) fn is_fully_connected(&self) -> bool {
        self.membership.is_fully_connected()
    }

    /// Writes only the joint configuration of a removal, like a leader that is deposed midway.
    #[cfg(test)]
    pub(crate) async fn begin_removal(&self, id: u64) {
        self.membership.begin_removal(id).await;
    }

    /// Merges the acknowledgements in an admitted `Confirm` request.
    pub(crate) fn handle_ack_report(&self, request: &peer::ConfirmRequest) {
        self.rollback_guard.handle_ack_report(request);
    }

    /// Checks that a message is addressed to this member and cluster, that it comes from the
    /// claimed sender, and that the two members may take part in Raft together.
    pub(crate) async fn admit(&self, envelope: Option<&Envelope>) -> Result<(), Rejection> {
        self.peer_auth.admit(envelope).await
    }

    /// Checks that an envelope is addressed to this member and that the claimed sender has not been
    /// removed.
    pub fn check_envelope<'e>(&self, envelope: Option<&'e Envelope>) -> Result<&'e Envelope, Rejection> {
        self.peer_auth.check_envelope(envelope)
    }

    /// Records a call from the etcd member `from`, which stops this member if that is a former peer.
    pub(crate) fn record_etcd_call(&self, cluster_id: u64, from: u64) {
        self.second_cluster_guard.record_call(cluster_id, from);
    }

    /// Adds `urls` to the next lookup, for a wiped member whose `--initial-cluster` names no
    /// running member.
    pub(crate) fn suggest_contacts<'a>(&self, urls: impl Iterator<Item = &'a String>) {
        self.peer_auth.suggest_contacts(urls);
    }

    /// Streams the latest snapshot to a peer that needs the state up to at least `index`.
    pub(crate) async fn handle_fetch(&self, request: peer::FetchRequest) -> Result<ChunkStream, Error> {
        self.resync.handle_fetch(request).await
    }

    /// Commits a no-op entry, and returns an applied index at or after it.
    pub(crate) async fn handle_barrier(&self) -> Result<u64, Error> {
        self.resync.handle_barrier().await
    }

    /// Returns this member's live records in the requested range, up to a size limit.
    pub(crate) async fn handle_records(&self, request: &RecordsRequest) -> Result<RecordsResponse, Error> {
        self.resync.handle_records(request).await
    }
}
