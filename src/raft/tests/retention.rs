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

/// A snapshot of a store that only grows would fill the disk and free nothing.
#[tokio::test]
async fn nearly_full_disk_gets_a_snapshot_only_if_it_frees_space() {
    let disk = SimDisk::new();
    disk.set_faults(Faults { capacity_bytes: Some(100 * VALUE_BYTES as u64), ..Faults::default() });
    let snapshots = Snapshots::open(Arc::new(disk), "/snapshots".into()).unwrap();
    let member = node_with(Arc::new(SimDisk::new()), 1, snapshots, |_| ()).await;
    fill(&member, 20, noise()).await;
    Retention::new(member.clone(), false).enforce(false).await;
    assert_eq!(member.storage().snapshot_index(), 0, "the store has only grown");
    fill(&member, 10, noise()).await;
    let request = pb::CompactionRequest { revision: member.store().revision(), physical: true };
    assert!(member.propose(Command::Compact(request)).await.unwrap().response.is_ok());
    wait_until("a third of the log is garbage", || member.storage().snapshot_index() > 0).await;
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
            member.raft.append_membership(with_learner, openraft::EntryPayload::Blank, []).await.unwrap();
        }
        fill(&member, 5, || b'v').await;
        let mut retention = Retention::new(member.clone(), !has_learner);
        retention.enforce(true).await;
        wait_until("Raft has the snapshot", || member.raft.metrics().borrow_watched().snapshot.is_some()).await;
        retention.purge().await;
        // The WAL handles requests in order, so a purge would precede this write.
        fill(&member, 1, || b'v').await;
        assert!(member.storage().wal.sizes().entry_bytes >= 6 * VALUE_BYTES as u64);
        member.shutdown().await;
    }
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
    fill(&member, 1, || b'v').await;
    // Without Raft, nothing else appends or applies.
    member.raft.shutdown().await.unwrap();
    let wal = &member.storage().wal;
    let (last, term) = wal.state().last.unwrap();
    let entry = |index| crate::storage::wal::LogEntry { index, term, kind: 0, payload: vec![0; VALUE_BYTES].into() };
    wal.append((last + 1..=last + 4).map(entry).collect(), Box::new(drop));
    wait_until("the entries are appended", || wal.bytes_after(last) >= 4 * VALUE_BYTES as u64).await;
    Retention::new(member.clone(), false).enforce(false).await;
    assert!(member.storage().snapshots.finished().is_none());
    member.shutdown().await;
}
