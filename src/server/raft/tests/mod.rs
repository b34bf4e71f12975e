//! Runs openraft's storage conformance suite, and tests a complete in-memory node.

mod append_stream;
mod assumptions;
mod files;
mod forward;
mod install;
mod lagging_follower;
mod panics;
mod pipelining;
mod read_index;
mod retention;
mod second_cluster;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kelson_base::clock::Clock;
use kelson_base::config::DiskReserve;
use kelson_base::proto::peer;
use kelson_store::persist::applied_state::AppliedState;
use kelson_store::persist::raft_types::{self, MemberInfo, TypeConfig};
use kelson_store::persist::snapshot::{self, Snapshots};
use kelson_store::state::{ApplyResult, Command, Response};
use kelson_store::storage::fs::{Disk, Faults, SimDisk};
use kelson_store::storage::wal::{WalOptions, WalState};
use kelson_store::test_util::{DIR, open};
use kelson_store::watch;
use openraft::StorageError;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};

use super::applier::Applier;
use super::batcher::Batcher;
use super::forward::WRITE_STALL_MAX;
use super::log_store::LogStore;
use super::state_machine::StateMachine;
use super::*;
use crate::maintenance::retention::Retention;
use crate::maintenance::scrub::Scrubber;

struct InMemoryBuilder;

impl StoreBuilder<TypeConfig, LogStore, CommittingMachine, ()> for InMemoryBuilder {
    async fn build(&self) -> Result<((), LogStore, CommittingMachine), StorageError<TypeConfig>> {
        let store = Arc::new(Store::new());
        let snapshots = Snapshots::memory_only();
        let batchers = [Arc::new(Batcher::new(1)), Arc::new(Batcher::new(2))];
        let applied_state = AppliedState::default();
        let applier = Applier::new(0, store.clone(), hub(&store), applied_state, batchers, Box::new(|_| ()), meter());
        let applier = Arc::new(applier);
        let log_store = empty_log();
        let inner = StateMachine::new(applier.clone(), log_store.clone(), snapshots.clone(), flusher(&snapshots));
        Ok(((), log_store, CommittingMachine { inner, applier }))
    }
}

/// Commits a manifest before it builds a snapshot, as the retention task does for a running node.
struct CommittingMachine {
    inner: StateMachine,
    applier: Arc<Applier>,
}

impl RaftStateMachine<TypeConfig> for CommittingMachine {
    type SnapshotData = snapshot::SnapshotData;
    type SnapshotBuilder = Snapshots;

    async fn applied_state(&mut self) -> io::Result<(Option<raft_types::LogId>, raft_types::StoredMembership)> {
        self.inner.applied_state().await
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: futures_util::Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + openraft::OptionalSend,
    {
        self.inner.apply(entries).await
    }

    async fn get_snapshot_builder(&mut self) -> Snapshots {
        let (snapshots, state) = (self.inner.get_snapshot_builder().await, &self.applier.state);
        snapshots.save(&state.store, state.applied_state.lock().clone()).unwrap();
        snapshots
    }

    async fn install_snapshot(&mut self, meta: &raft_types::SnapshotMeta, data: Self::SnapshotData) -> io::Result<()> {
        self.inner.install_snapshot(meta, data).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<snapshot::Snapshot>> {
        self.inner.get_current_snapshot().await
    }
}

fn flusher(snapshots: &Snapshots) -> Flusher {
    Flusher::new(snapshots.clone(), None, None)
}

fn metrics() -> Arc<Metrics> {
    Arc::new(Metrics::new(&kelson_base::config::Config::for_test()))
}

fn meter() -> Meter {
    Meter::new(metrics(), Clock::system(), Duration::MAX)
}

fn open_wal(disk: Arc<dyn Disk>) -> (Arc<Wal>, WalState) {
    disk.create_dir_all(Path::new("/log")).unwrap();
    let (wal, recovered) = Wal::open(disk, Path::new("/log"), WalOptions::in_memory(Clock::system())).unwrap();
    (Arc::new(wal), recovered)
}

fn empty_log() -> LogStore {
    let (wal, recovered) = open_wal(Arc::new(SimDisk::new()));
    LogStore::new(wal, &recovered).unwrap()
}

fn hub(store: &Arc<Store>) -> Arc<Hub> {
    Arc::new(Hub::new(store.clone(), |_| pb::ResponseHeader::default(), watch::Options::default()))
}

/// Runs the named openraft conformance tests, each on fresh stores.
macro_rules! conform {
    ($($test:ident)*) => {$(
        let ((), log_store, state_machine) = InMemoryBuilder.build().await.unwrap();
        OpenraftSuite::$test(log_store, state_machine).await.expect(stringify!($test));
    )*};
}

type OpenraftSuite = Suite<TypeConfig, LogStore, CommittingMachine, InMemoryBuilder, ()>;

/// Runs the entire suite. Only `transfer_snapshot` takes the builder, because it needs two members.
#[tokio::test]
async fn openraft_conformance_suite_passes() {
    conform! {
        last_membership_in_log_initial
        last_membership_in_log
        last_membership_in_log_multi_step
        get_membership_initial
        get_membership_from_log_and_empty_sm
        get_membership_from_empty_log_and_sm
        get_membership_from_log_le_sm_last_applied
        get_membership_from_log_gt_sm_last_applied_1
        get_membership_from_log_gt_sm_last_applied_2
        get_initial_state_without_init
        get_initial_state_membership_from_empty_log_and_sm
        get_initial_state_membership_from_sm_inlog_is_smaller
        get_initial_state_membership_from_log_insm_is_smaller
        get_initial_state_with_state
        get_initial_state_last_log_gt_sm
        get_initial_state_last_log_lt_sm
        get_initial_state_last_log_lt_sm_past_snapshot
        get_initial_state_sm_lt_purged
        get_initial_state_inverted_log_order
        get_initial_state_conflict_at_same_index
        get_initial_state_log_ids
        get_initial_state_re_apply_committed
        save_vote
        get_log_entries
        limited_get_log_entries
        leader_bounded_stream
        entries_stream
        try_get_log_entry
        log_reader_reads_new_entries
        initial_logs
        get_log_state
        get_log_id
        last_id_in_log
        last_applied_state
        purge_logs_upto_0
        purge_logs_upto_5
        purge_logs_upto_20
        delete_logs_after_11
        delete_logs_after_5
        delete_logs_after_0
        delete_logs_after_none
        append_to_log
        snapshot_meta
        snapshot_meta_optional
        apply_single
        apply_multiple
    }
    OpenraftSuite::transfer_snapshot(&InMemoryBuilder).await.expect("transfer_snapshot");
}

async fn node(disk: Arc<SimDisk>, session: u64) -> Arc<Node> {
    node_with(disk, session, Snapshots::memory_only(), |_| ()).await
}

async fn node_with(
    disk: Arc<dyn Disk>,
    session: u64,
    snapshots: Snapshots,
    configure: impl FnOnce(&mut Options),
) -> Arc<Node> {
    let node = start_node(disk, session, snapshots, configure).await;
    node.ready().await.unwrap();
    node
}

/// Starts a node without waiting for a leader.
async fn start_node(
    disk: Arc<dyn Disk>,
    session: u64,
    snapshots: Snapshots,
    configure: impl FnOnce(&mut Options),
) -> Arc<Node> {
    start_node_with_parts(disk, session, snapshots, configure, |_| ()).await
}

async fn start_node_with_parts(
    disk: Arc<dyn Disk>,
    session: u64,
    snapshots: Snapshots,
    configure: impl FnOnce(&mut Options),
    replace_parts: impl FnOnce(&mut NodeParts),
) -> Arc<Node> {
    let (wal, recovered) = open_wal(disk);
    let store = Arc::new(Store::new());
    let mut options = Options {
        initial_members: BTreeMap::from([(7, MemberInfo::default())]),
        contacts: Vec::new(),
        is_peer_port_open: false,
        has_restored_itself: false,
        heartbeat_interval_ms: 100,
        election_timeout_ms: 1000,
        snapshot_count: 10_000,
        snapshot_log_bytes: 0,
        snapshot_catchup_entries: 5_000,
        pre_vote: true,
        strict_reconfig_check: true,
        max_learners: 1,
        cluster_token: "test".to_owned(),
        warning_apply_duration: Duration::MAX,
        quota_bytes: None,
        history_bytes: None,
    };
    configure(&mut options);
    let mut parts = NodeParts {
        identity: Arc::new(Identity::new(7, 8)),
        wal,
        recovered,
        hub: hub(&store),
        flusher: flusher(&snapshots),
        store,
        applied_state: AppliedState::default(),
        snapshots,
        disk_space: Arc::new(DiskSpace::new(Arc::new(SimDisk::new()), Vec::new(), DiskReserve::Off)),
        dial: Arc::new(transport::dial::TcpDialer),
        links: None,
        on_lease: Box::new(|_| ()),
        metrics: metrics(),
        clock: Clock::system(),
    };
    replace_parts(&mut parts);
    let node = Node::start(options, session, parts).await.unwrap();
    crate::maintenance::start_storage_tasks(&node, false);
    node
}

fn put(key: &str, value: &str) -> Command {
    Command::Put(pb::PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..pb::PutRequest::default()
    })
}

#[tokio::test]
async fn concurrent_proposals_are_batched_and_applied() {
    let node = node(Arc::new(SimDisk::new()), 1).await;
    let proposals = (0..1000).map(|n| node.propose(put(&format!("k{n}"), "v")));
    let results = futures_util::future::join_all(proposals).await;
    let mut revisions: Vec<i64> = results.into_iter().map(|result| result.unwrap().revision).collect();
    revisions.sort_unstable();
    assert_eq!(revisions, (2..1002).collect::<Vec<_>>());
    assert!(node.status().applied_index < 500, "concurrent commands share log entries");
    assert_eq!(node.proposals_pending(), 0);
    assert_eq!(node.meter().metrics.mvcc.put.get(), 1000);
    node.read_barrier().await.unwrap();
    assert_eq!(node.store().view().count(b"k", b"l"), 1000);
    node.shutdown().await;
    assert_eq!(node.propose(put("late", "v")).await, Err(Error::Stopped));
}

/// The reads must fail promptly, not hang until their connections are closed.
#[tokio::test]
async fn pending_reads_fail_on_shutdown() {
    let node = node(Arc::new(SimDisk::new()), 1).await;
    let mut waiting = Box::pin(node.replica.await_applied_index(u64::MAX));
    assert!(futures_util::poll!(&mut waiting).is_pending());
    node.shutdown().await;
    let result = tokio::time::timeout(Duration::from_secs(30), waiting).await.expect("the read fails promptly");
    assert_eq!(result, Err(Error::Stopped));
}

#[tokio::test]
async fn acknowledged_write_is_recovered_from_wal_alone() {
    let disk = Arc::new(SimDisk::new());
    let first = node(disk.clone(), 1).await;
    let applied = first.propose(put("a", "1")).await.unwrap();
    assert!(matches!(applied.response, Ok(Response::Put(_))));
    first.shutdown().await;
    drop(first);
    tokio::time::sleep(Duration::from_millis(1)).await;
    let restarted = node(disk, 2).await;
    assert_eq!(restarted.store().revision(), applied.revision);
    assert_eq!(restarted.store().view().count(b"a", b""), 1);
    restarted.shutdown().await;
}

/// An unbounded TTL would overflow the lease deadline and make every leader spin, even after a
/// restart.
#[tokio::test]
async fn forwarded_lease_ttl_is_clamped_across_restart() {
    let disk = Arc::new(SimDisk::new());
    let first = node(disk.clone(), 1).await;
    let peer_batcher = Batcher::new(99);
    let grant = Command::LeaseGrant(pb::LeaseGrantRequest { id: 5, ttl: i64::MAX });
    let waiting = peer_batcher.add(&grant, 1).unwrap();
    let (_, proposal) = peer_batcher.next().await.unwrap();
    let request = peer::ProposeRequest { envelope: None, proposal: proposal.bytes().clone() };
    assert!(first.handle_propose(request).await.unwrap().accepted);
    drop(waiting);
    wait_until("the lease is granted", || !first.store().leases().is_empty()).await;
    let longest = [(5, kelson_store::state::TTL_SECONDS_MAX)];
    assert_eq!(first.store().leases(), longest);
    first.shutdown().await;
    drop(first);
    tokio::time::sleep(Duration::from_millis(1)).await;
    let restarted = node(disk, 2).await;
    assert_eq!(restarted.store().leases(), longest);
    restarted.shutdown().await;
}

/// A leader sends entries before they are durable locally. If it resumed its term after a crash, it
/// would reuse the log IDs of lost entries, and followers with those entries would diverge.
#[tokio::test]
async fn restarted_leader_starts_new_term() {
    let disk = Arc::new(SimDisk::new());
    let mut last_term = 0;
    for session in 1..4 {
        let member = node(disk.clone(), session).await;
        let term = member.status().term;
        assert!(term > last_term, "term {term} after {last_term}");
        last_term = term;
        member.shutdown().await;
        drop(member);
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// The member must exit instead of staying up unresponsive.
#[tokio::test]
async fn raft_panic_fails_node() {
    let node = node(Arc::new(SimDisk::new()), 1).await;
    drop(node.replica.raft.with_raft_state(|_| -> () { panic!("planted") }).await);
    let reason = tokio::time::timeout(Duration::from_secs(30), node.failed()).await.expect("the node fails");
    assert!(reason.contains("panicked"), "{reason}");
    node.shutdown().await;
}

/// No caller waits for an idle member's WAL writes. Their failure must be detected before the next
/// client write.
#[tokio::test]
async fn wal_failure_on_idle_member_fails_node() {
    let disk = Arc::new(SimDisk::new());
    let node = node(disk.clone(), 1).await;
    // The put's write succeeds. The next write, which records the durable and committed positions,
    // fails.
    disk.set_faults(Faults { fail_write_after: Some(1), ..Faults::default() });
    drop(node.propose(put("k", "v")).await);
    let reason = tokio::time::timeout(Duration::from_secs(30), node.failed()).await.expect("the node fails");
    assert!(reason.contains("the WAL has failed"), "{reason}");
    node.shutdown().await;
}

/// Far fewer entries than `--snapshot-count` and `--snapshot-catchup-entries`, but many bytes.
#[tokio::test]
async fn few_large_entries_trigger_snapshot_and_purge() {
    const LOG_BYTES: u64 = 1 << 20;
    let snapshots = open(&SimDisk::new());
    let member =
        node_with(Arc::new(SimDisk::new()), 1, snapshots, |options| options.snapshot_log_bytes = LOG_BYTES).await;
    let value = "v".repeat(256 << 10);
    let wal = member.storage().wal.clone();
    for _ in 0..40 {
        let revision = member.propose(put("k", &value)).await.unwrap().revision;
        member.propose(Command::Compact(pb::CompactionRequest { revision, physical: false })).await.unwrap();
        assert!(member.compaction_done(revision).await.is_ok());
    }
    let purged = async {
        while wal.sizes().entry_bytes > 2 * LOG_BYTES {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), purged).await.expect("the log is purged");
    assert!(wal.state().first_index > 0 && wal.state().last.unwrap().0 < 5_000);
    member.shutdown().await;
}

/// Without a flusher, unflushed history only grows.
#[tokio::test]
async fn write_stall_grows_with_unflushed_history() {
    const ALLOWED: usize = 100_000;
    let member = node_with(Arc::new(SimDisk::new()), 1, Snapshots::memory_only(), |options| {
        options.history_bytes = Some(ALLOWED)
    })
    .await;
    member.storage().flusher.abandon();
    let value = "v".repeat(ALLOWED / 4);
    let mut delays = Vec::new();
    for n in 0..12 {
        delays.push(member.proposer.write_stall());
        assert!(member.propose(put(&n.to_string(), &value)).await.unwrap().response.is_ok());
    }
    assert!(delays[..3].iter().all(Option::is_none), "{delays:?}");
    assert!(delays.is_sorted());
    assert_eq!(delays[11], Some(WRITE_STALL_MAX));
    member.shutdown().await;
}

/// Without backpressure, a follower that is catching up can run out of memory.
#[tokio::test]
async fn apply_stalls_while_flusher_is_far_behind() {
    use futures_util::{FutureExt, stream};

    const MIB: usize = 1 << 20;
    let store = Arc::new(Store::new());
    let batchers = [Arc::new(Batcher::new(1)), Arc::new(Batcher::new(2))];
    let applied_state = AppliedState::default();
    let applier = Applier::new(0, store.clone(), hub(&store), applied_state, batchers, Box::new(|_| ()), meter());
    let (applier, value) = (Arc::new(applier), "v".repeat(MIB));
    // (unflushed history in MiB, write stall limit in MiB, apply stalls)
    let cases = [(60, Some(1), false), (70, None, false), (70, Some(40), false), (70, Some(30), true)];
    for ((history, allowed, stalls), index) in cases.into_iter().zip(1..) {
        while store.unflushed_bytes() < history * MIB {
            store.apply(&put("k", &value));
        }
        // The flusher is not running.
        let snapshots = Snapshots::memory_only();
        let mut machine = StateMachine::new(applier.clone(), empty_log(), snapshots.clone(), flusher(&snapshots))
            .with_history_limit(allowed.map(|allowed| allowed * MIB));
        let entry = raft_types::Entry { log_id: raft_types::log_id(1, index), payload: openraft::EntryPayload::Blank };
        let mut applying = Box::pin(machine.apply(stream::iter([Ok((entry, None))])));
        assert_eq!((&mut applying).now_or_never().is_none(), stalls, "entry {index}");
        if stalls {
            assert_eq!(applier.applied_index(), index - 1);
            applying.await.unwrap();
        }
        assert_eq!(applier.applied_index(), index);
    }
}

/// etcd's own tests set these flags to force a snapshot of very little data.
#[tokio::test]
async fn snapshot_count_triggers_snapshot_of_small_state() {
    let member = node_with(Arc::new(SimDisk::new()), 1, Snapshots::memory_only(), |options| {
        options.snapshot_count = 10;
        options.snapshot_catchup_entries = 5;
    })
    .await;
    for n in 0..8 {
        member.propose(put("k", &n.to_string())).await.unwrap();
    }
    tokio::time::sleep(Duration::from_millis(1500)).await;
    assert_eq!(member.storage().snapshot_index(), 0, "too few entries");
    for n in 0..12 {
        member.propose(put("k", &n.to_string())).await.unwrap();
    }
    wait_until("a snapshot is written", || member.storage().snapshot_index() > 10).await;
    wait_until("the log is purged", || member.storage().wal.state().first_index > 5).await;
    member.shutdown().await;
}

/// Users disable snapshots with the maximum count. An overflow would trigger one every second.
#[tokio::test]
async fn maximum_snapshot_count_disables_automatic_snapshots() {
    let configure = |options: &mut Options| options.snapshot_count = u64::MAX;
    let member = node_with(Arc::new(SimDisk::new()), 1, Snapshots::memory_only(), configure).await;
    let mut written = 0;
    for n in 0..2 {
        member.propose(put("k", &n.to_string())).await.unwrap();
        member.snapshot_now().await.unwrap();
        wait_until("the requested snapshot is written", || member.storage().snapshot_index() > written).await;
        written = member.storage().snapshot_index();
        member.propose(put("k", "more")).await.unwrap();
        tokio::time::sleep(Duration::from_millis(1500)).await;
        assert_eq!(member.storage().snapshot_index(), written, "no further snapshot was requested");
    }
    member.shutdown().await;
}

/// Replication to a follower delays a purge. The next snapshot must not lower the pending purge
/// index, which violates an openraft invariant and is fatal.
#[tokio::test]
async fn snapshots_succeed_while_purge_is_pending() {
    let node = node_with(Arc::new(SimDisk::new()), 1, Snapshots::memory_only(), |options| {
        options.snapshot_log_bytes = 1;
        options.snapshot_catchup_entries = 3;
    })
    .await;
    let unreachable_urls = vec!["http://127.0.0.1:1".to_owned()];
    node.change_membership(membership::Change::Add { peer_urls: unreachable_urls, is_learner: true }).await.unwrap();
    for n in 0..20 {
        let applied = node.propose(put("k", &n.to_string())).await.unwrap();
        assert!(applied.response.is_ok());
        let index = node.status().applied_index;
        node.snapshot_now().await.unwrap();
        while node.storage().snapshot_index() < index {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        Retention::new(node.clone(), false).purge().await;
    }
    node.propose(put("k", "last")).await.unwrap();
    node.shutdown().await;
}

async fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let poll = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), poll)
        .await
        .unwrap_or_else(|_| panic!("timed out waiting until {description}"));
}

/// openraft treats a snapshot builder error as fatal, so a full disk must not reach it. The member
/// would crash-loop.
#[tokio::test]
async fn snapshot_succeeds_after_disk_space_is_freed() {
    let disk = SimDisk::new();
    let snapshots = open(&disk);
    let member = node_with(Arc::new(SimDisk::new()), 1, snapshots.clone(), |_| ()).await;
    member.propose(put("k", "v")).await.unwrap();
    disk.set_faults(Faults { capacity_bytes: Some(10), ..Faults::default() });
    member.snapshot_now().await.unwrap();
    wait_until("the member warns", || !member.storage().warnings().is_empty()).await;
    assert!(member.storage().warnings()[0].contains(DIR), "{:?}", member.storage().warnings());
    wait_until("the failure is counted", || member.meter().metrics.disk.snapshot_failures.get() > 0).await;
    member.propose(put("k", "w")).await.unwrap();

    disk.set_faults(Faults::default());
    member.snapshot_now().await.unwrap();
    wait_until("a snapshot is written", || snapshots.manifest().is_some()).await;
    wait_until("the warning clears", || member.storage().warnings().is_empty()).await;
    member.shutdown().await;
}

/// The warning must not last until the next snapshot, which may never be due.
#[tokio::test]
async fn disk_full_warning_clears_without_new_request() {
    let disk = SimDisk::new();
    let snapshots = open(&disk);
    let member = node_with(Arc::new(SimDisk::new()), 1, snapshots.clone(), |_| ()).await;
    member.propose(put("k", "v")).await.unwrap();
    disk.set_faults(Faults { capacity_bytes: Some(10), ..Faults::default() });
    member.snapshot_now().await.unwrap();
    wait_until("the member warns", || !member.storage().warnings().is_empty()).await;
    disk.set_faults(Faults::default());
    wait_until("the warning clears", || member.storage().warnings().is_empty()).await;
    assert!(snapshots.manifest().is_some(), "the flusher retries");
    member.shutdown().await;
}

/// Otherwise a leader would silently keep sending a corrupt file.
#[tokio::test]
async fn corrupt_snapshot_is_detected_and_rewritten() {
    let disk = SimDisk::new();
    let snapshots = open(&disk);
    let member = node_with(Arc::new(SimDisk::new()), 1, snapshots.clone(), |_| ()).await;
    member.propose(put("k", "v")).await.unwrap();
    member.snapshot_now().await.unwrap();
    wait_until("a snapshot is written", || snapshots.manifest().is_some()).await;
    for corruptions in 1..=3 {
        let file = || snapshots.manifest().unwrap().files[0].clone();
        let first = file();
        first.verify().unwrap();
        match corruptions {
            1 => disk.flip_bit(&first.path(), first.bytes() - 1, 3).unwrap(),
            2 => disk.flip_bit(&Path::new(DIR).join("MANIFEST"), 20, 3).unwrap(),
            _ => disk.remove(&first.path()).unwrap(),
        }
        Scrubber::new(member.storage().clone()).scrub().await;
        wait_until("the file is rewritten", || file().verify().is_ok() && !snapshots.needs_rewrite()).await;
        wait_until("it is counted once", || member.meter().metrics.disk.corruptions.get() == corruptions).await;
        assert!(snapshots.verify_manifest().unwrap());
    }
    member.shutdown().await;
}

/// Corrupts the WAL, and checks that a scrub leads to a new snapshot and a purge of the corrupt
/// entries. Returns the number of corruptions found.
async fn purge_corrupt_entries(corrupt: impl FnOnce(&SimDisk)) -> u64 {
    let disk = SimDisk::new();
    let snapshots = Snapshots::memory_only();
    let member = node_with(Arc::new(disk.clone()), 1, snapshots.clone(), |_| ()).await;
    // Write more than the WAL caches in memory.
    for n in 0..10 {
        member.propose(put(&n.to_string(), &"v".repeat(256 << 10))).await.unwrap();
    }
    corrupt(&disk);
    Scrubber::new(member.storage().clone()).scrub().await;
    let corruptions = member.meter().metrics.disk.corruptions.get();
    let corrupt_index = member.replica.storage.corrupt_wal_index.load(Ordering::Acquire);
    assert!(corrupt_index > 0);
    wait_until("the corrupt entry is purged", || member.storage().wal.state().first_index > corrupt_index).await;
    assert!(snapshots.manifest().is_some() && member.storage().wal.failure().is_none());
    member.shutdown().await;
    member.storage().wal.close();
    // The whole corrupt segment must be gone, or reopening the WAL fails.
    disk.set_faults(Faults::default());
    open_wal(Arc::new(disk));
    corruptions
}

#[tokio::test]
async fn corrupt_entry_is_purged_after_new_snapshot() {
    let corrupt = |disk: &SimDisk| disk.flip_bit(Path::new("/log/0000000001.log"), 300_000, 0).unwrap();
    assert_eq!(purge_corrupt_entries(corrupt).await, 1);
}

/// A read error must count as corruption, or it makes the next start fail.
#[tokio::test]
async fn unreadable_entry_is_purged_after_new_snapshot() {
    let corrupt = |disk: &SimDisk| disk.set_faults(Faults { bad_page: Some(73), ..Faults::default() });
    assert!(purge_corrupt_entries(corrupt).await > 0);
}

/// The transfer would deadlock: the leader accepts no writes until the target is elected, and
/// promoting the target is a write.
#[tokio::test]
async fn transfer_to_unpromoted_member_is_rejected() {
    use super::membership::{Change, ChangeError, Error as Refusal};
    let node = node(Arc::new(SimDisk::new()), 1).await;
    let me = pb::Member { id: 7, name: "seven".to_owned(), ..pb::Member::default() };
    node.propose(Command::Publish(me)).await.unwrap();
    let unreachable_urls = vec!["http://127.0.0.1:1".to_owned()];
    let added = node
        .change_membership(Change::Add { peer_urls: unreachable_urls, is_learner: false })
        .await
        .unwrap()
        .added
        .unwrap();
    assert!(!added.is_learner, "clients see a voter");
    let moved = node.change_membership(Change::MoveLeader(added.id)).await;
    assert!(matches!(moved, Err(ChangeError::Refused(Refusal::BadTransferee))), "{moved:?}");
    node.propose(put("a", "1")).await.unwrap();
    node.shutdown().await;
}

/// A member ID derives from the URLs and the current second. A member that is added again within
/// that second must not get the removed ID, which all peers reject.
#[tokio::test]
async fn removed_member_id_is_not_reused() {
    use super::membership::Change;
    let node = node(Arc::new(SimDisk::new()), 1).await;
    let mut seen = std::collections::BTreeSet::new();
    for _ in 0..5 {
        let peer_urls = vec!["http://127.0.0.1:1".to_owned()];
        let added = node.change_membership(Change::Add { peer_urls, is_learner: true }).await.unwrap().added.unwrap();
        assert!(seen.insert(added.id), "{:x} again", added.id);
        node.change_membership(Change::Remove(added.id)).await.unwrap();
    }
    node.shutdown().await;
}

#[test]
fn implausible_term_jump_is_rejected() {
    let identity = Identity::new(1, 2);
    let check = |term| identity.check_term(Some(&peer::Ballot { term, ..Default::default() }));
    assert!(check(0).is_ok() && check(1 << 40).is_ok(), "a long absence is plausible");
    assert!(check(1 << 41).is_err() && check(u64::MAX).is_err());
    identity.term.store(1 << 41, Ordering::Release);
    assert!(check(1 << 40).is_ok() && check((1 << 41) + 1).is_ok() && check(1 << 42).is_err());
}

/// A slow command must not run on the thread that serves heartbeats and connections.
#[tokio::test]
async fn slow_command_blocks_only_later_commands() {
    let (started_tx, mut started_rx) = tokio::sync::mpsc::channel(1);
    let (finish_tx, finish_rx) = std::sync::mpsc::sync_channel(1);
    let finish_rx = parking_lot::Mutex::new(finish_rx);
    let on_lease = Box::new(move |change| {
        if matches!(change, kelson_store::state::LeaseChange::Revoked { .. }) {
            started_tx.try_send(()).unwrap();
            finish_rx.lock().recv_timeout(Duration::from_secs(60)).expect("the runtime is not blocked");
        }
    });
    let observe = |parts: &mut NodeParts| parts.on_lease = on_lease;
    let node = start_node_with_parts(Arc::new(SimDisk::new()), 1, Snapshots::memory_only(), |_| (), observe).await;
    node.ready().await.unwrap();
    node.propose(Command::LeaseGrant(pb::LeaseGrantRequest { id: 5, ttl: 100 })).await.unwrap();
    let keys = (0..6_000).map(|n| {
        let put = pb::PutRequest { key: format!("k{n}").into(), lease: 5, ..Default::default() };
        node.propose(Command::Put(put))
    });
    futures_util::future::join_all(keys).await;
    let revision = node.store().revision();
    let term = node.status().term;

    let (slow, queued) = (node.clone(), node.clone());
    let slow = tokio::spawn(async move { slow.propose(Command::LeaseRevoke(pb::LeaseRevokeRequest { id: 5 })).await });
    started_rx.recv().await.unwrap();
    let queued = tokio::spawn(async move { queued.propose(put("a", "1")).await });
    for _ in 0..20 {
        node.replica.raft.with_raft_state(|_| ()).await.expect("raft responds");
        assert_eq!((node.members().len(), node.status().term, node.is_leader()), (1, term, true));
        assert!(node.store().view().revision() >= revision);
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert!(!slow.is_finished() && !queued.is_finished());
    finish_tx.send(()).unwrap();
    assert_eq!(slow.await.unwrap().unwrap().revision, revision + 1);
    assert_eq!(queued.await.unwrap().unwrap().revision, revision + 2);
    node.shutdown().await;
}

/// Otherwise a one-second stall of the followers' disks deposes the leader.
#[tokio::test]
async fn heartbeat_response_does_not_wait_for_disk() {
    // A second voter keeps the node from electing itself.
    let add_voter = |options: &mut Options| drop(options.initial_members.insert(9, MemberInfo::default()));
    let node = start_node(Arc::new(SimDisk::new()), 1, Snapshots::memory_only(), add_voter).await;
    wait_until("the log has an entry", || node.storage().wal.state().last.is_some()).await;
    let (index, term) = node.storage().wal.state().last.unwrap();
    let leader_term = term + 1;
    let vote = Some(peer::Ballot { term: leader_term, member_id: 9, committed: true });
    // Builds a request that follows `index`, with one entry or as a heartbeat.
    let request = |index: u64, term: u64, has_entry: bool| {
        let entry = peer::Entry { term: leader_term, index: index + 1, ..Default::default() };
        let (previous, entries) = (Some(peer::LogId { term, index }), has_entry.then_some(entry).into_iter().collect());
        peer::AppendRequest { vote, previous, entries, ..Default::default() }
    };
    node.handle_heartbeat(request(index, term, true)).await.unwrap();

    let (unblock, unblocked) = std::sync::mpsc::sync_channel::<()>(0);
    node.storage().wal.rekey(Box::new(move |_| assert!(unblocked.recv().is_err())));
    let (follower, next) = (node.clone(), request(index + 1, leader_term, true));
    let entry = tokio::spawn(async move { follower.handle_heartbeat(next).await });
    wait_until("Raft has the entry", || node.replica.log_store.last_index() == index + 2).await;
    let response =
        tokio::time::timeout(Duration::from_secs(30), node.handle_heartbeat(request(index + 1, leader_term, false)));
    let response = response.await.expect("the heartbeat does not wait for the disk").unwrap();
    assert_eq!(response.matching, Some(peer::LogId { term: leader_term, index: index + 1 }));
    assert!(!entry.is_finished(), "an entry is acknowledged only when durable");
    drop(unblock);
    assert_eq!(entry.await.unwrap().unwrap().matching, Some(peer::LogId { term: leader_term, index: index + 2 }));
    node.shutdown().await;
}

/// Simulates a majority that was restored without this member, which must not diverge silently.
#[tokio::test]
async fn diverged_leader_fails_node() {
    use super::peer_handler::{Rejection, RequestError};
    let node = node(Arc::new(SimDisk::new()), 1).await;
    for n in 0..3 {
        node.propose(put("k", &n.to_string())).await.unwrap();
    }
    let Status { term, applied_index: index, .. } = node.status();
    let request = |term: u64, committed: peer::LogId| {
        let vote = Some(peer::Ballot { term, member_id: 9, committed: true });
        peer::AppendRequest { vote, committed: Some(committed), ..Default::default() }
    };
    let other = peer::LogId { term: term + 1, index };
    let response = node.handle_heartbeat(request(0, other)).await.unwrap();
    assert!(response.higher.is_some() && node.divergence_guard.divergence().is_none(), "a deposed leader is ignored");

    let error = node.handle_heartbeat(request(term + 1, other)).await.unwrap_err();
    assert!(matches!(error, RequestError::Rejected(Rejection::Diverged(_))), "{error}");
    let header = peer::SnapshotHead {
        vote: Some(peer::Ballot { term: term + 1, member_id: 9, committed: true }),
        last: Some(other),
        ..Default::default()
    };
    let error = node.handle_snapshot(header, Box::pin(futures_util::stream::empty())).await.unwrap_err();
    assert!(matches!(error, RequestError::Rejected(Rejection::Diverged(_))), "{error}");
    let reason = tokio::time::timeout(Duration::from_secs(30), node.failed()).await.expect("the node fails");
    assert!(reason.starts_with("leader 9 has a different entry") && node.has_diverged(), "{reason}");
    node.shutdown().await;
}
