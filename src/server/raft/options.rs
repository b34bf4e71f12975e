//! The settings of a node, and their translation into openraft's configuration.

use std::collections::BTreeMap;
use std::time::Duration;

use kelson_store::persist::raft_types::MemberInfo;
use openraft::SnapshotPolicy;

/// Maximum entries in one AppendEntries request. The log store's read limit bounds their size.
const ENTRIES_PER_REQUEST_MAX: u64 = 1024;
/// Retry delays for an unreachable member, in openraft's syntax.
const BACKOFF: &str = "20ms 50ms 100ms ...500ms";

/// Configuration of a [`Node`](super::Node).
#[derive(Clone, Debug)]
pub struct Options {
    /// Members of a new cluster; ignored when the log already holds a membership.
    pub initial_members: BTreeMap<u64, MemberInfo>,
    /// Peer URLs of the other members, as configured. Used to look up an unknown sender.
    pub contacts: Vec<Vec<String>>,
    /// True if other hosts can use a peer port without a client certificate.
    pub is_peer_port_open: bool,
    /// True if the member has restored itself as a cluster of one, and has yet to serve. Like an empty
    /// start, that can be a mistake (`guards::second_cluster`).
    pub has_restored_itself: bool,
    /// `--heartbeat-interval`, milliseconds.
    pub heartbeat_interval_ms: u64,
    /// `--election-timeout`, milliseconds.
    pub election_timeout_ms: u64,
    /// `--snapshot-count`: minimum number of entries between snapshots, unless the entries are
    /// large.
    pub snapshot_count: u64,
    /// `--snapshot-log-bytes`: log bytes between snapshots, and log bytes retained after a
    /// snapshot. 0 derives the value from the state size.
    pub snapshot_log_bytes: u64,
    /// `--snapshot-catchup-entries`: entries retained for slow followers after a snapshot, provided
    /// that they are smaller than the snapshot.
    pub snapshot_catchup_entries: u64,
    /// `--pre-vote`.
    pub pre_vote: bool,
    /// `--strict-reconfig-check`.
    pub strict_reconfig_check: bool,
    /// `--max-learners`.
    pub max_learners: usize,
    /// `--initial-cluster-token`, an input to the IDs of members added later.
    pub cluster_token: String,
    /// `--warning-apply-duration`.
    pub warning_apply_duration: Duration,
    /// `--quota-backend-bytes`; `None` is no limit.
    pub quota_bytes: Option<u64>,
    /// Limit on unflushed history on the heap, above which writes stall. The effective limit is
    /// lower when a large key index leaves little memory. `None` if history is never flushed.
    pub history_bytes: Option<usize>,
}

/// Builds openraft's configuration.
///
/// An etcd follower campaigns after one to two election timeouts. An openraft follower first waits
/// out the leader lease (`election_timeout_max`) and then a randomized timeout. Both are scaled
/// down, so that their sum starts at one election timeout, as in etcd.
pub(super) fn raft_config(options: &Options, cluster_id: u64) -> openraft::Config {
    let election_timeout_max = (options.election_timeout_ms * 6 / 10).max(2);
    let election_timeout_min = (options.election_timeout_ms * 4 / 10).max(1);
    // openraft requires the longest gap between heartbeats to stay below the minimum timeout.
    let heartbeat_slack = election_timeout_min.saturating_sub(options.heartbeat_interval_ms);
    openraft::Config {
        cluster_name: format!("{cluster_id:x}"),
        heartbeat_interval: options.heartbeat_interval_ms,
        // An entry that was sent this recently, and is acknowledged, replaces a heartbeat.
        heartbeat_min_interval: Some(options.heartbeat_interval_ms.min(heartbeat_slack) / 2),
        election_timeout_min,
        election_timeout_max,
        // This would also pause replication and cancel snapshots as soon as the lease lapses, so a
        // brief stall would depose the leader. `leadership` withholds only the heartbeats, and later.
        quorum_loss_probe_interval: None,
        // Replicate in parallel with the leader's own disk write (Raft thesis, §10.2.1).
        broadcast_submitted_on_append: Some(true),
        // A restarted leader would campaign at once without a pre-vote, and before the startup
        // handshakes have shown whether its data was rolled back.
        enable_leader_restore: Some(false),
        max_payload_entries: ENTRIES_PER_REQUEST_MAX,
        backoff: Some(BACKOFF.to_owned()),
        // A lagging follower catches up from the log whenever the entries still exist.
        replication_lag_threshold: u64::MAX,
        // `maintenance::retention` schedules snapshots and purges. Only it knows which entries
        // recovery and backups still need.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        enable_pre_vote: Some(options.pre_vote),
        ..openraft::Config::default()
    }
}
