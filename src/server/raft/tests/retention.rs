//! Tests of WAL retention on a running node.

use super::*;

const VALUE_BYTES: usize = 1 << 20;

/// Writes `megabytes` keys with values of 1 MiB.
async fn fill(member: &Node, megabytes: u64, mut byte: impl FnMut() -> u8) {
    for n in 0..megabytes {
        let value: Vec<u8> = std::iter::repeat_with(&mut byte).take(VALUE_BYTES).collect();
        let request = pb::PutRequest { key: n.to_string().into(), value: value.into(), ..pb::PutRequest::default() };
        assert!(member.propose(Command::Put(request)).await.unwrap().response.is_ok());
    }
}

/// Returns a generator of incompressible bytes.
fn noise() -> impl FnMut() -> u8 {
    let mut x = 1_u64;
    move || {
        x = x.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (x >> 56) as u8
    }
}

/// The disk has no space for a second copy of even one value.
#[tokio::test]
async fn compaction_frees_space_on_a_nearly_full_disk() {
    let disk = SimDisk::new();
    let member = node_with(Arc::new(SimDisk::new()), 1, open(&disk), |_| ()).await;
    fill(&member, 3, noise()).await;
    fill(&member, 2, noise()).await;
    member.storage().flusher.commit().await.unwrap();
    assert!(disk.used_bytes() > 5 * VALUE_BYTES as u64);
    disk.set_faults(Faults { capacity_bytes: Some(disk.used_bytes() + 10_000), ..Faults::default() });
    let request = pb::CompactionRequest { revision: member.store().revision(), physical: true };
    assert!(member.propose(Command::Compact(request)).await.unwrap().response.is_ok());
    // The simulated disk frees a deleted file only when its directory is synced.
    let used_bytes = || disk.sync_dir(Path::new(DIR)).map(|()| disk.used_bytes()).unwrap();
    wait_until("the garbage is deleted", || used_bytes() < 4 * VALUE_BYTES as u64).await;
    member.shutdown().await;
}

/// All entries here are within `--snapshot-catchup-entries`.
#[tokio::test]
async fn wal_is_retained_for_backups_and_other_members() {
    for has_learner in [false, true] {
        let member = node(Arc::new(SimDisk::new()), 1).await;
        if has_learner {
            let both = BTreeMap::from([3, 7].map(|id| (id, MemberInfo::default())));
            let with_learner = raft_types::Membership::new(vec![[7].into()], both).unwrap();
            member.replica.raft.append_membership(with_learner, openraft::EntryPayload::Blank, []).await.unwrap();
        }
        fill(&member, 5, || b'v').await;
        let mut retention = Retention::new(member.clone(), !has_learner);
        retention.enforce(true).await;
        wait_until("Raft has the snapshot", || member.replica.raft.metrics().borrow_watched().snapshot.is_some()).await;
        retention.purge().await;
        // The WAL handles requests in order, so a purge would precede this write.
        fill(&member, 1, || b'v').await;
        assert!(member.storage().wal.sizes().entry_bytes >= 6 * VALUE_BYTES as u64);
        member.shutdown().await;
    }
}

#[tokio::test]
async fn wal_is_retained_during_a_transfer_despite_a_small_limit() {
    let configure = |options: &mut Options| options.snapshot_log_bytes = 1;
    let member = node_with(Arc::new(SimDisk::new()), 1, Snapshots::memory_only(), configure).await;
    let both = BTreeMap::from([3, 7].map(|id| (id, MemberInfo::default())));
    let with_learner = raft_types::Membership::new(vec![[7].into()], both).unwrap();
    member.replica.raft.append_membership(with_learner, openraft::EntryPayload::Blank, []).await.unwrap();
    let peer = member.peers().get_or_add(3, &MemberInfo::default());
    let transfer = peer.metrics.snapshots_sent.begin();
    fill(&member, 3, || b'v').await;
    let (retention, wal) = (Retention::new(member.clone(), false), &member.storage().wal);
    let purge_target = || retention.purge_target(wal.first_index(), member.storage().state.applied_index());
    assert_eq!(purge_target(), 0);
    // The member's own retention task may purge as soon as the transfer ends.
    let first = wal.first_index();
    drop(transfer);
    assert!(purge_target().max(wal.first_index()) > first);
    member.shutdown().await;
}

#[tokio::test]
async fn wal_without_readers_is_purged_after_a_snapshot() {
    let member = node(Arc::new(SimDisk::new()), 1).await;
    fill(&member, 5, || b'v').await;
    member.snapshot_now().await.unwrap();
    wait_until("the log is purged", || member.storage().wal.sizes().entry_bytes < 3 * VALUE_BYTES as u64).await;
    member.shutdown().await;
}

#[tokio::test]
async fn unapplied_entries_trigger_no_snapshot() {
    let configure = |options: &mut Options| options.snapshot_log_bytes = 2 * VALUE_BYTES as u64;
    let member = node_with(Arc::new(SimDisk::new()), 1, Snapshots::memory_only(), configure).await;
    member.propose(put("k", "v")).await.unwrap();
    // Without Raft, nothing else appends or applies.
    member.replica.raft.shutdown().await.unwrap();
    let wal = &member.storage().wal;
    let (last, term) = wal.state().last.unwrap();
    let entry =
        |index| kelson_store::storage::wal::LogEntry { index, term, kind: 0, payload: vec![0; VALUE_BYTES].into() };
    wal.append((last + 1..=last + 4).map(entry).collect(), Box::new(drop));
    wait_until("the entries are appended", || wal.bytes_after(last) >= 4 * VALUE_BYTES as u64).await;
    Retention::new(member.clone(), false).enforce(false).await;
    assert!(member.storage().snapshots.manifest().is_none());
    member.shutdown().await;
}

#[tokio::test]
async fn purge_for_space_drops_only_whole_segments() {
    let member = node(Arc::new(SimDisk::new()), 1).await;
    let retention = Retention::new(member.clone(), true);
    let storage = member.storage();
    member.propose(put("k", "v")).await.unwrap();
    storage.disk_space.set_tmpfs_low(true);
    assert_eq!(retention.purge_target(storage.wal.first_index(), storage.state.applied_index()), 0);
    fill(&member, 3, || b'v').await;
    member.propose(put("k", "w")).await.unwrap();
    wait_until("the closed segments are freed", || storage.wal.closed_segment_bytes() == 0).await;
    assert!(storage.wal.first_index() <= storage.state.applied_index());
    member.shutdown().await;
}
