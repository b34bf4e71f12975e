//! Tests of snapshot installation. `persist` tests the transfer and the lifecycle of the files.

use std::sync::mpsc::{Receiver, sync_channel};

use bytes::BytesMut;
use futures_util::stream;
use kelson_store::persist::raft_types::{Entry, Membership, Payload, Proposal, SnapshotMeta, StoredMembership, log_id};
use kelson_store::persist::snapshot::{Snapshot, snapshot_of};
use kelson_store::state::LeaseChange;
use kelson_store::storage::fs::{Faults, OpenMode};
use kelson_store::test_util::{assert_no_leftovers, receive, stream_of};
use openraft::EntryPayload;
use openraft::storage::RaftSnapshotBuilder as _;

use super::*;

/// A state machine with its collaborators.
struct Member {
    machine: CommittingMachine,
    applier: Arc<Applier>,
    snapshots: Snapshots,
    batcher: Arc<Batcher>,
    leases: Receiver<LeaseChange>,
}

impl Member {
    fn new(id: u64, snapshots: Snapshots) -> Self {
        let store = Arc::new(Store::new());
        let batcher = Arc::new(Batcher::new(id));
        let (lease_tx, leases) = sync_channel(100);
        let on_lease = Box::new(move |change| lease_tx.try_send(change).unwrap());
        let applier = Applier::new(
            id,
            store.clone(),
            hub(&store),
            AppliedState::default(),
            [batcher.clone(), batcher.clone()],
            on_lease,
            meter(),
        );
        let applier = Arc::new(applier);
        let inner = StateMachine::new(applier.clone(), super::empty_log(), snapshots.clone(), flusher(&snapshots));
        let machine = CommittingMachine { inner, applier: applier.clone() };
        Self { machine, applier, snapshots, batcher, leases }
    }

    async fn apply(&mut self, index: u64, payload: Payload) {
        let entry = Entry { log_id: log_id(3, index), payload };
        self.machine.apply(stream::iter([Ok((entry, None))])).await.unwrap();
    }

    async fn apply_command(&mut self, index: u64, command: &Command) {
        self.apply(index, EntryPayload::Normal(proposal(99, index, command))).await;
    }

    async fn build_snapshot(&mut self) -> Snapshot {
        self.machine.get_snapshot_builder().await.build_snapshot().await.unwrap()
    }

    fn store(&self) -> &Store {
        &self.applier.state.store
    }
}

fn proposal(session: u64, sequence: u64, command: &Command) -> Proposal {
    let mut payload = BytesMut::new();
    Proposal::begin(session, &mut payload);
    Command::begin_batch(&mut payload);
    command.encode(&mut payload);
    Proposal::finish(payload, sequence)
}

fn membership() -> Membership {
    let members =
        [1, 2].map(|id| (id, MemberInfo { peer_urls: vec![format!("http://{id}")], ..MemberInfo::default() }));
    Membership::new(vec![[1].into()], BTreeMap::from(members)).unwrap()
}

/// Returns a member at entry 8 that has keys, a lease, an alarm, a published member and a
/// compaction.
async fn populated_member(snapshots: Snapshots) -> Member {
    let mut member = Member::new(1, snapshots);
    member.apply(1, EntryPayload::Membership(membership())).await;
    let leased = pb::PutRequest { key: "leased".into(), lease: 5, ..pb::PutRequest::default() };
    let alarm = pb::AlarmRequest { action: 1, member_id: 1, alarm: pb::AlarmType::Nospace.into() };
    let published = pb::Member { id: 1, name: "one".to_owned(), ..pb::Member::default() };
    let commands = [
        Command::LeaseGrant(pb::LeaseGrantRequest { id: 5, ttl: 60 }),
        Command::Put(leased),
        put("a", "1"),
        put("a", "2"),
        Command::Compact(pb::CompactionRequest { revision: 4, physical: false }),
        Command::Publish(published),
        Command::Alarm(alarm),
    ];
    for (index, command) in (2..).zip(&commands) {
        member.apply_command(index, command).await;
    }
    member
}

/// Copies a snapshot in chunks, like the transport, and returns it as Raft would receive it.
fn send(snapshot: &Snapshot, to: &Snapshots) -> io::Result<Snapshot> {
    receive(to, &stream_of(&snapshot.snapshot.manifest, &[])?).map(snapshot_of)
}

#[tokio::test]
async fn installed_state_matches_sender_and_keeps_applying() {
    let both_in_memory = (Snapshots::memory_only(), Snapshots::memory_only());
    for (leader_snapshots, follower_snapshots) in [(open(&SimDisk::new()), open(&SimDisk::new())), both_in_memory] {
        let mut leader = populated_member(leader_snapshots).await;
        let mut follower = Member::new(2, follower_snapshots);
        follower.apply(1, EntryPayload::Membership(membership())).await;
        follower.apply_command(2, &put("lost", "by the new state")).await;
        let pinned = follower.store().view();
        let put_bytes = follower.store().sizes().put_bytes;
        let applied = follower.applier.progress.notified();

        leader.build_snapshot().await;
        let current = leader.machine.get_current_snapshot().await.unwrap().unwrap();
        let Snapshot { meta, snapshot } = send(&current, &follower.snapshots).unwrap();
        assert_eq!(meta, current.meta);
        follower.machine.install_snapshot(&meta, snapshot).await.unwrap();
        applied.await;

        assert_eq!(follower.machine.applied_state().await.unwrap(), leader.machine.applied_state().await.unwrap());
        assert_eq!(follower.applier.state.applied_index.load(Ordering::Acquire), 8);
        assert!(!follower.applier.sole_voter.load(Ordering::Acquire), "member 1 is the sole voter");
        assert_eq!(follower.store().meta(), leader.store().meta(), "alarms, leases and members too");
        assert_eq!(follower.store().hash_kv(0), leader.store().hash_kv(0));
        assert_eq!(follower.store().lease(5), leader.store().lease(5));
        let keys = |store: &Store| (store.sizes().keys, store.sizes().live_bytes);
        assert_eq!(keys(follower.store()), keys(leader.store()));
        assert_eq!(follower.store().sizes().put_bytes, put_bytes);
        assert_eq!(follower.applier.hub.published(), leader.store().revision());
        assert_eq!(pinned.count(b"lost", b""), 1, "an existing view still sees the old state");
        assert_eq!(follower.leases.try_iter().collect::<Vec<_>>(), [LeaseChange::Replaced { leases: vec![(5, 60)] }]);

        for member in [&mut leader, &mut follower] {
            member.apply_command(9, &Command::LeaseRevoke(pb::LeaseRevokeRequest { id: 5 })).await;
        }
        assert_eq!((follower.store().lease(5), follower.store().view().count(b"leased", b"")), (None, 0));
        assert_eq!(follower.store().meta(), leader.store().meta());
        assert_eq!(follower.store().hash_kv(0), leader.store().hash_kv(0));
        let installed = follower.machine.get_current_snapshot().await.unwrap().unwrap();
        assert_eq!(installed.meta, meta, "an installed snapshot can be sent on");
        assert_eq!(send(&installed, &Snapshots::memory_only()).unwrap().meta, meta);
        assert_no_leftovers(&follower.snapshots);
        assert_no_leftovers(&leader.snapshots);
    }
}

#[tokio::test]
async fn in_flight_proposals_have_unknown_outcome_after_install() {
    let mut leader = populated_member(Snapshots::memory_only()).await;
    let built = leader.build_snapshot().await;
    let mut follower = Member::new(2, Snapshots::memory_only());
    let mut in_flight = follower.batcher.add(&put("proposed", "1"), 1).unwrap();
    follower.batcher.next().await.unwrap();
    let mut queued = follower.batcher.add(&put("open", "1"), 1).unwrap();
    let Snapshot { meta, snapshot } = send(&built, &follower.snapshots).unwrap();
    follower.machine.install_snapshot(&meta, snapshot).await.unwrap();
    assert_eq!(in_flight.try_recv().unwrap(), Err(Error::LeaderChanged));
    assert!(queued.try_recv().is_err(), "a queued command keeps waiting");
}

#[tokio::test]
async fn stale_or_mismatched_snapshot_is_not_installed() {
    let mut leader = populated_member(Snapshots::memory_only()).await;
    let early = leader.build_snapshot().await;
    leader.apply_command(9, &Command::LeaseRevoke(pb::LeaseRevokeRequest { id: 5 })).await;
    let before = leader.store().meta();
    let error = leader.machine.install_snapshot(&early.meta, early.snapshot.clone()).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");

    let other = SnapshotMeta { last_log_id: Some(log_id(3, 10)), ..early.meta.clone() };
    let error = leader.machine.install_snapshot(&other, early.snapshot.clone()).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
    let last_membership = StoredMembership::default();
    let other = SnapshotMeta { last_membership, ..early.meta };
    leader.machine.install_snapshot(&other, early.snapshot).await.unwrap_err();
    assert_eq!(leader.store().meta(), before);
    assert_eq!(leader.store().lease(5), None);
}

#[tokio::test]
async fn wrong_hash_is_rejected_whether_or_not_snapshot_is_loaded() {
    let Snapshot { meta, snapshot } = populated_member(Snapshots::memory_only()).await.build_snapshot().await;
    let intact = stream_of(&snapshot.manifest, &[]).unwrap();
    let mut corrupted = intact.clone();
    corrupted[intact.len() - 1] ^= 1;
    let vote = Some(peer::Ballot { term: 3, member_id: 1, committed: true });
    let last = meta.last_log_id.map(codec::encode_log_id);
    let header = peer::SnapshotHead { envelope: None, vote, last, bytes: intact.len() as u64 };
    let add_voter = |options: &mut Options| drop(options.initial_members.insert(1, MemberInfo::default()));
    let node = start_node(Arc::new(SimDisk::new()), 1, Snapshots::memory_only(), add_voter).await;
    for (sent, is_accepted, revision) in [(&corrupted, false, 1), (&intact, true, 4), (&corrupted, false, 4)] {
        let chunks = stream::iter([bytes::Bytes::copy_from_slice(sent)]);
        assert_eq!(node.handle_snapshot(header, Box::pin(chunks)).await.is_ok(), is_accepted);
        assert_eq!(node.store().revision(), revision);
    }
    node.shutdown().await;
}

/// A read error after the hash check must not reach Raft, where it would be fatal.
#[tokio::test]
async fn read_error_rejects_snapshot_and_retry_succeeds() {
    let Snapshot { meta, snapshot } = populated_member(Snapshots::memory_only()).await.build_snapshot().await;
    let sent = stream_of(&snapshot.manifest, &[]).unwrap();
    let (last, sent) = (meta.last_log_id.map(codec::encode_log_id), bytes::Bytes::from(sent));
    let vote = Some(peer::Ballot { term: 3, member_id: 1, committed: true });
    let header = peer::SnapshotHead { envelope: None, vote, last, bytes: sent.len() as u64 };

    for reads in 0.. {
        let disk = SimDisk::new();
        let snapshots = open(&disk);
        // A second voter keeps the node from electing itself.
        let add_voter = |options: &mut Options| drop(options.initial_members.insert(1, MemberInfo::default()));
        let node = start_node(Arc::new(SimDisk::new()), 1, snapshots, add_voter).await;
        let install = || node.handle_snapshot(header, Box::pin(stream::iter([sent.clone()])));
        disk.set_faults(Faults { fail_read_after: Some(reads), ..Faults::default() });
        if install().await.is_err() {
            assert!(install().await.is_ok(), "the failure of read {reads} was fatal");
        }
        assert_eq!((node.status().applied_index, node.store().revision()), (8, 4));
        node.shutdown().await;
        let other = disk.open(Path::new("/other"), OpenMode::Create).unwrap();
        let fault_is_unused = (0..=reads).any(|_| other.read_at(0, &mut [0]).is_err());
        if fault_is_unused {
            return assert!(reads > 3, "the file is both opened and loaded");
        }
    }
}

#[tokio::test]
async fn install_waits_for_disk_space_unless_the_member_stops() {
    let built = populated_member(Snapshots::memory_only()).await.build_snapshot().await;
    // The disk fills up after the transfer, at the first or the second copy of the manifest.
    let copy_bytes = built.snapshot.manifest.bytes();
    for (free_bytes, is_stopped) in [(0, false), (copy_bytes * 3 / 2, false), (0, true)] {
        let disk = SimDisk::new();
        let mut follower = Member::new(2, open(&disk));
        let Snapshot { meta, snapshot } = send(&built, &follower.snapshots).unwrap();
        disk.set_faults(Faults { capacity_bytes: Some(disk.used_bytes() + free_bytes), ..Faults::default() });
        let mut install = std::pin::pin!(follower.machine.install_snapshot(&meta, snapshot));
        let early = tokio::time::timeout(Duration::from_millis(500), &mut install).await;
        assert!(early.is_err(), "the install ended on a full disk: {early:?}");

        if is_stopped {
            follower.snapshots.stop();
            assert_eq!(install.await.unwrap_err().kind(), io::ErrorKind::StorageFull);
        } else {
            disk.set_faults(Faults::default());
            install.await.unwrap();
            assert_eq!(follower.applier.state.store.revision(), 4);
            assert_no_leftovers(&follower.snapshots);
            assert_eq!(open(&disk).current().unwrap().meta, meta);
        }
    }
}

/// Otherwise the others would count on a member that can neither store entries nor vote.
#[tokio::test]
async fn member_reports_a_hung_disk_while_an_install_waits() {
    let built = populated_member(Snapshots::memory_only()).await.build_snapshot().await;
    let disk = SimDisk::new();
    let snapshots = open(&disk);
    let add_voter = |options: &mut Options| drop(options.initial_members.insert(1, MemberInfo::default()));
    let node = start_node(Arc::new(SimDisk::new()), 1, snapshots.clone(), add_voter).await;
    let received = send(&built, &snapshots).unwrap();
    disk.set_faults(Faults { capacity_bytes: Some(disk.used_bytes()), ..Faults::default() });
    let vote = codec::decode_vote(Some(peer::Ballot { term: 3, member_id: 1, committed: true })).unwrap();
    let free_space = async {
        wait_until("the member reports its disk", || node.is_disk_hung(7)).await;
        disk.set_faults(Faults::default());
    };
    tokio::join!(node.replica.raft.install_full_snapshot(vote, received), free_space).0.unwrap();
    assert_eq!(node.store().revision(), 4);
    wait_until("the report ends", || !node.is_disk_hung(7)).await;
    node.shutdown().await;
}

#[tokio::test]
async fn late_build_does_not_replace_installed_snapshot() {
    let mut follower = Member::new(2, open(&SimDisk::new()));
    follower.apply_command(1, &put("a", "1")).await;
    let (late, late_state) = (Store::new(), follower.applier.state.applied_state.lock().clone());
    late.apply(&put("a", "1"));
    let built = populated_member(Snapshots::memory_only()).await.build_snapshot().await;
    let Snapshot { meta, snapshot } = send(&built, &follower.snapshots).unwrap();
    follower.machine.install_snapshot(&meta, snapshot).await.unwrap();
    follower.snapshots.save(&late, late_state).unwrap();
    drop(late);
    assert_eq!(follower.snapshots.current().unwrap().meta, meta);
    assert_no_leftovers(&follower.snapshots);
}

#[tokio::test]
async fn in_memory_snapshot_outlives_member_while_referenced() {
    let mut member = populated_member(Snapshots::memory_only()).await;
    let built = member.build_snapshot().await;
    drop(member);
    send(&built, &Snapshots::memory_only()).unwrap();
}
