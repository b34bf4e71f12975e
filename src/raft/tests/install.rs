//! Tests of snapshot transfer and installation, and of the lifecycle of snapshot files.

use std::sync::mpsc::{Receiver, sync_channel};

use bytes::BytesMut;
use futures_util::stream;
use openraft::EntryPayload;
use openraft::storage::{RaftSnapshotBuilder as _, RaftStateMachine as _};

use super::*;
use crate::persist::raft_types::{Entry, Membership, Payload, Proposal, SnapshotMeta, StoredMembership, log_id};
use crate::persist::snapshot::{Snapshot, SnapshotFile, StateView};
use crate::state::{BlobBuilder, LeaseChange};
use crate::storage::blob_store::{BlobMeta, BlobStore};
use crate::storage::fs::{Faults, OpenMode};

/// Transfer chunk size, chosen not to divide the page size.
const CHUNK_BYTES: usize = 777;

/// A state machine with its collaborators.
struct Member {
    machine: StateMachine,
    applier: Arc<Applier>,
    snapshots: Snapshots,
    batcher: Arc<Batcher>,
    leases: Receiver<LeaseChange>,
}

impl Member {
    fn new(id: u64, snapshots: Snapshots) -> Self {
        let store = Arc::new(Store::new());
        let checkpoint = Checkpoint::memory_only(&store, Clock::system());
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
        checkpoint.attach(applier.state.clone());
        let machine = StateMachine::new(applier.clone(), snapshots.clone(), checkpoint);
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
    let file = snapshot.snapshot.open()?;
    let mut incoming = to.receive()?;
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut offset = 0;
    while offset < file.len()? {
        let read = file.read_at(offset, &mut chunk)?;
        incoming.write_all(&chunk[..read])?;
        offset += read as u64;
    }
    let snapshot = incoming.finish()?;
    Ok(Snapshot { meta: snapshot.meta()?, snapshot })
}

fn on_disk(dir: &Path) -> Snapshots {
    Snapshots::open(Arc::new(RealDisk), dir.to_owned()).unwrap()
}

fn file_names(dir: &Path) -> Vec<String> {
    RealDisk.read_dir(dir).unwrap()
}

fn file_name(index: u64) -> String {
    format!("{index:016x}.db")
}

fn applied_state(index: u64) -> AppliedState {
    AppliedState { log_id: Some(log_id(3, index)), ..AppliedState::default() }
}

/// Saves a snapshot of an empty state at `index`.
fn save(snapshots: &Snapshots, index: u64) -> Snapshot {
    let store = Store::new();
    snapshots.save(&StateView { applied_state: applied_state(index), meta: store.meta(), view: store.view() }).unwrap()
}

#[tokio::test]
async fn installed_state_matches_sender_and_keeps_applying() {
    let (leader_dir, follower_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let both_in_memory = (Snapshots::memory_only(), Snapshots::memory_only());
    for (leader_snapshots, follower_snapshots) in
        [(on_disk(leader_dir.path()), on_disk(follower_dir.path())), both_in_memory]
    {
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
    }
    assert_eq!(file_names(follower_dir.path()), [file_name(8)], "only the final file remains");
    assert_eq!(file_names(leader_dir.path()), [file_name(8)]);
}

/// Two snapshots coexist while one is written. Uncompressed, each would be as large as the member's
/// data.
#[test]
fn large_snapshot_is_stored_compressed_and_sent_uncompressed() {
    let (leader_dir, follower_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let store = Store::new();
    for key in 0..30 {
        assert!(store.apply(&put(&key.to_string(), &"v".repeat(100 << 10))).0.response.is_ok());
    }
    let state = StateView { applied_state: applied_state(7), meta: store.meta(), view: store.view() };
    let saved = on_disk(leader_dir.path()).save(&state).unwrap();
    let stored = std::fs::metadata(saved.snapshot.path()).unwrap().len();
    let sent_bytes = saved.snapshot.open().unwrap().len().unwrap();
    assert!(sent_bytes > 2 << 20 && stored < sent_bytes / 10, "{stored} bytes for {sent_bytes}");
    saved.snapshot.verify().unwrap();

    let follower = on_disk(follower_dir.path());
    let sent = send(&saved, &follower).unwrap();
    let loaded = follower.install(&sent.meta, &sent.snapshot).unwrap();
    assert_eq!((sent.meta, loaded.store.hash_kv(0)), (saved.meta, store.hash_kv(0)));
    let reopened = on_disk(leader_dir.path()).load().unwrap().unwrap();
    assert_eq!(reopened.store.hash_kv(0), store.hash_kv(0), "the file loads at startup");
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
async fn corrupt_or_truncated_transfer_is_rejected_on_receipt() {
    let dir = tempfile::tempdir().unwrap();
    let snapshots = on_disk(dir.path());
    let built = populated_member(Snapshots::memory_only()).await.build_snapshot().await;
    let file = built.snapshot.open().unwrap();
    let mut intact = vec![0; file.len().unwrap() as usize];
    file.read_at(0, &mut intact).unwrap();
    let receive = |bytes: &[u8]| -> io::Result<SnapshotFile> {
        let mut incoming = snapshots.receive()?;
        incoming.write_all(bytes)?;
        incoming.finish()
    };
    let mut corrupted = intact.clone();
    corrupted[intact.len() / 2] ^= 1;
    receive(&corrupted).unwrap_err();
    for length in [0, 1, 4096, intact.len() / 2, intact.len() - 33, intact.len() - 32, intact.len() - 1] {
        assert!(receive(&intact[..length]).is_err(), "{length} of {} bytes", intact.len());
    }
    assert_eq!(file_names(dir.path()), [""; 0], "rejected files are removed");
    let finished = receive(&intact).unwrap();
    assert_eq!(finished.meta().unwrap(), built.meta);
    assert_eq!(file_names(dir.path()).len(), 1);
    drop(finished);
    assert_eq!(file_names(dir.path()), [""; 0], "an uninstalled file is removed");
    drop(snapshots.receive().unwrap());
    assert_eq!(file_names(dir.path()), [""; 0], "an aborted transfer is removed");
}

#[tokio::test]
async fn wrong_hash_is_rejected_whether_or_not_snapshot_is_loaded() {
    let Snapshot { meta, snapshot } = populated_member(Snapshots::memory_only()).await.build_snapshot().await;
    let file = snapshot.open().unwrap();
    let mut intact = vec![0_u8; file.len().unwrap() as usize];
    file.read_at(0, &mut intact).unwrap();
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
    let file = snapshot.open().unwrap();
    let mut sent = vec![0; file.len().unwrap() as usize];
    assert_eq!(file.read_at(0, &mut sent).unwrap(), sent.len());
    let (last, sent) = (meta.last_log_id.map(codec::encode_log_id), bytes::Bytes::from(sent));
    let vote = Some(peer::Ballot { term: 3, member_id: 1, committed: true });
    let header = peer::SnapshotHead { envelope: None, vote, last, bytes: sent.len() as u64 };

    for reads in 0.. {
        let disk = SimDisk::new();
        let snapshots = Snapshots::open(Arc::new(disk.clone()), "/snapshot".into()).unwrap();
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
            return assert!(reads > 3, "the file is both hashed and loaded");
        }
    }
}

#[test]
fn crash_leftovers_are_removed_at_startup() {
    let dir = tempfile::tempdir().unwrap();
    let snapshots = on_disk(dir.path());
    save(&snapshots, 7);
    std::mem::forget(snapshots.receive().unwrap());
    RealDisk.open(&dir.path().join("0000000000000009.db.tmp"), crate::storage::fs::OpenMode::Create).unwrap();
    assert_eq!(file_names(dir.path()).len(), 3);
    let reopened = on_disk(dir.path());
    assert_eq!(file_names(dir.path()), [file_name(7)]);
    assert_eq!(reopened.newest_applied_state().unwrap().unwrap().log_id, applied_state(7).log_id);
}

#[test]
fn superseded_file_is_removed_with_last_reference() {
    let dir = tempfile::tempdir().unwrap();
    let snapshots = on_disk(dir.path());
    let built = save(&snapshots, 7);
    let (sending, sending_too) = (snapshots.current().unwrap(), snapshots.current().unwrap());
    drop(built);
    save(&snapshots, 8);
    assert_eq!(file_names(dir.path()), [file_name(7), file_name(8)]);
    send(&sending, &Snapshots::memory_only()).unwrap();
    drop(sending);
    assert_eq!(file_names(dir.path()), [file_name(7), file_name(8)]);
    save(&snapshots, 9);
    assert_eq!(file_names(dir.path()), [file_name(7), file_name(9)], "snapshot 8 had no reader");
    drop(sending_too);
    assert_eq!(file_names(dir.path()), [file_name(9)]);

    // Repeat with a file that was found at startup.
    let reopened = on_disk(dir.path());
    reopened.adopt_newest(&applied_state(9), 0).unwrap();
    let sending = reopened.current().unwrap();
    save(&reopened, 10);
    assert_eq!(file_names(dir.path()), [file_name(9), file_name(10)]);
    drop(sending);
    assert_eq!(file_names(dir.path()), [file_name(10)]);
    save(&reopened, 10);
    drop(reopened);
    assert_eq!(file_names(dir.path()), [file_name(10)], "the current snapshot is kept, even if rewritten");
}

/// A member rewrites its snapshot under the same name when its encryption changes. Quarantining or
/// dropping the old file must not remove the new file.
#[test]
fn rewritten_snapshot_exists_or_is_due() {
    let disk = SimDisk::new();
    let open = || Snapshots::open(Arc::new(disk.clone()), "/snapshots".into()).unwrap();
    let names = || disk.read_dir(Path::new("/snapshots")).unwrap();
    let snapshots = open();
    let old = save(&snapshots, 7).snapshot;
    disk.flip_bit(old.path(), 9000, 3).unwrap();
    let mut check = old.begin_verify().unwrap();
    save(&snapshots, 7);
    let corruption = loop {
        match check.step(1 << 20) {
            Ok(is_done) => assert!(!is_done, "the file is corrupt"),
            Err(error) => break error,
        }
    };
    old.quarantine_if_corrupt(&corruption);
    drop(old);
    assert_eq!(names(), [file_name(7)]);
    snapshots.finished().unwrap().snapshot.verify().unwrap();

    let store = Store::new();
    let same = StateView { applied_state: applied_state(7), meta: store.meta(), view: store.view() };
    snapshots.stop();
    assert_eq!(snapshots.save(&same).unwrap_err().kind(), io::ErrorKind::Interrupted);
    assert_eq!(names(), [file_name(7)], "an interrupted verification keeps the file");

    let snapshots = open();
    snapshots.adopt_newest(&applied_state(7), 0).unwrap();
    assert!(snapshots.finished().is_some());
    disk.set_faults(Faults { fail_read_after: Some(0), ..Faults::default() });
    snapshots.save(&same).unwrap_err();
    assert!(names().is_empty() && snapshots.is_missing());
    assert!(
        snapshots.stale_files(0).unwrap().needs_snapshot,
        "the snapshot is due before the checkpoint, the only copy, is rewritten"
    );
}

/// The snapshot would have a valid hash and hide the corruption.
#[test]
fn snapshot_of_corrupt_records_fails() {
    let snapshots = Snapshots::memory_only();
    let blob_store = Arc::new(BlobStore::open(Arc::new(SimDisk::new()), "/records".into()).unwrap());
    snapshots.set_blob_store(blob_store.clone());
    let save = |flipped: u32| {
        let store = Store::new();
        store.apply(&put("k", "v"));
        let mut write_blob = |packing: BlobBuilder| {
            let put = blob_store.put(packing.as_bytes()).unwrap();
            let blob = blob_store.meta_of(&put).unwrap();
            let bytes = blob_store.map_inherited(BlobMeta { crc: blob.crc ^ flipped, ..blob }, false).unwrap();
            Some(packing.finish_mapped(bytes))
        };
        assert!(store.flush_all(1 << 10, &mut write_blob));
        snapshots.save(&StateView { applied_state: applied_state(7), meta: store.meta(), view: store.view() })
    };
    assert_eq!(save(1).unwrap_err().kind(), io::ErrorKind::InvalidData);
    assert!(snapshots.current().is_none());
    save(0).unwrap();
}

/// A transient error must not quarantine an intact file.
#[test]
fn open_file_limit_is_not_treated_as_corruption() {
    let disk = SimDisk::new();
    let open = || Snapshots::open(Arc::new(disk.clone()), "/snapshots".into()).unwrap();
    save(&open(), 7);
    let snapshots = open();
    disk.set_faults(Faults { fail_open_after: Some(0), ..Faults::default() });
    assert!(snapshots.newest_applied_state().is_err() && snapshots.corruption_errors().is_empty());
    assert_eq!(snapshots.newest_applied_state().unwrap().unwrap().log_id, applied_state(7).log_id);
}

#[tokio::test]
async fn late_build_does_not_replace_installed_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let mut follower = Member::new(2, on_disk(dir.path()));
    follower.apply_command(1, &put("a", "1")).await;
    let late = StateView::capture(&follower.applier.state);
    let built = populated_member(Snapshots::memory_only()).await.build_snapshot().await;
    let Snapshot { meta, snapshot } = send(&built, &follower.snapshots).unwrap();
    follower.machine.install_snapshot(&meta, snapshot).await.unwrap();
    assert_eq!(follower.snapshots.save(&late).unwrap().meta, meta);
    assert_eq!(follower.snapshots.current().unwrap().meta, meta);
    assert_eq!(file_names(dir.path()), [file_name(8)]);
}

#[test]
fn stopping_member_aborts_snapshot_and_keeps_quarantined_files() {
    let dir = tempfile::tempdir().unwrap();
    let snapshots = on_disk(dir.path());
    let store = Store::new();
    store.apply(&put("k", "v"));
    let state = StateView { applied_state: applied_state(7), meta: store.meta(), view: store.view() };
    snapshots.stop();
    assert_eq!(snapshots.save(&state).unwrap_err().kind(), io::ErrorKind::Interrupted);
    assert_eq!(file_names(dir.path()), [""; 0]);

    let bad = file_name(6) + ".bad";
    std::fs::write(dir.path().join(&bad), b"damaged").unwrap();
    snapshots.close();
    // The size exceeds any disk.
    let saved = snapshots.save_throttled(&state, 1 << 60, &Clock::system());
    assert_eq!(saved.unwrap_err().kind(), io::ErrorKind::Interrupted);
    assert_eq!(file_names(dir.path()), [bad]);
}

#[tokio::test]
async fn in_memory_snapshot_outlives_member_while_referenced() {
    let mut member = populated_member(Snapshots::memory_only()).await;
    let built = member.build_snapshot().await;
    drop(member);
    send(&built, &Snapshots::memory_only()).unwrap();
    let path = built.snapshot.path().to_owned();
    drop(built);
    assert!(!RealDisk.exists(&path).unwrap());
}
