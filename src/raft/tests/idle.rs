//! What a member does with its log when it has become quiet.

use super::*;

const VALUE_BYTES: usize = 1 << 20;

/// Puts so many megabytes under keys of their own.
async fn fill(member: &Node, megabytes: u64, mut byte: impl FnMut() -> u8) {
    for n in 0..megabytes {
        let value: Vec<u8> = std::iter::repeat_with(&mut byte).take(VALUE_BYTES).collect();
        let request = pb::PutRequest { key: n.to_string().into(), value: value.into(), ..pb::PutRequest::default() };
        assert!(member.propose(Command::Put(request)).await.unwrap().response.is_ok());
    }
}

/// Bytes that do not compress.
fn noise() -> impl FnMut() -> u8 {
    let mut x = 1_u64;
    move || {
        x = x.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (x >> 56) as u8
    }
}

/// Whether a snapshot is written when a lull begins. Too little is written in these tests for the member to see one by itself.
async fn is_written_in_lull(member: &Node) -> bool {
    let mut attempts = retention::RetentionState::default();
    let before = member.snapshot_index();
    member.use_lull(&mut attempts).await;
    member.enforce_retention(&mut attempts, false).await;
    member.snapshot_index() > before
}

#[tokio::test]
async fn a_member_that_has_become_quiet_gives_the_room_of_its_log_back() {
    let member = node(Arc::new(SimDisk::new()), 1).await;
    fill(&member, 66, || b'v').await;
    wait_until("the log is purged", || member.wal().sizes().entry_bytes < 8 * VALUE_BYTES as u64).await;
    assert!(member.snapshot_index() > 0);
    member.shutdown().await;
}

#[tokio::test]
async fn what_does_not_compress_is_not_written_again() {
    let member = node(Arc::new(SimDisk::new()), 1).await;
    fill(&member, 20, noise()).await;
    assert!(!is_written_in_lull(&member).await);
    member.shutdown().await;
}

/// One that was begun while there was room for it filled the disk beside the writers, and would have freed nothing.
#[tokio::test]
async fn the_last_room_goes_to_a_snapshot_only_if_that_makes_more() {
    let disk = SimDisk::new();
    disk.set_faults(Faults { capacity_bytes: Some(100 * VALUE_BYTES as u64), ..Faults::default() });
    let snapshots = Snapshots::open(Arc::new(disk), "/snapshots".into()).unwrap();
    let member = node_with(Arc::new(SimDisk::new()), 1, snapshots, |_| ()).await;
    fill(&member, 20, noise()).await;
    member.enforce_retention(&mut retention::RetentionState::default(), false).await;
    assert_eq!(member.snapshot_index(), 0, "the store has only grown");
    fill(&member, 10, noise()).await;
    let request = pb::CompactionRequest { revision: member.store().revision(), physical: true };
    assert!(member.propose(Command::Compact(request)).await.unwrap().response.is_ok());
    wait_until("a third of the log is garbage", || member.snapshot_index() > 0).await;
    member.shutdown().await;
}

#[tokio::test]
async fn a_short_log_is_no_reason_for_a_snapshot() {
    let member = node(Arc::new(SimDisk::new()), 1).await;
    fill(&member, 10, || b'v').await;
    assert!(!is_written_in_lull(&member).await);
    fill(&member, 10, || b'v').await;
    assert!(is_written_in_lull(&member).await);
    member.shutdown().await;
}

/// All of it is within `--snapshot-catchup-entries` here, so that a snapshot would make no room.
#[tokio::test]
async fn the_log_stays_for_backups_and_for_other_members() {
    for has_learner in [false, true] {
        let member = node(Arc::new(SimDisk::new()), 1).await;
        if has_learner {
            let both = BTreeMap::from([3, 7].map(|id| (id, MemberInfo::default())));
            let with_learner = raft_types::Membership::new(vec![[7].into()], both).unwrap();
            member.raft.append_membership(with_learner, openraft::EntryPayload::Blank, []).await.unwrap();
        } else {
            member.retain_wal_for_backups();
        }
        fill(&member, 20, || b'v').await;
        assert!(!is_written_in_lull(&member).await);
        member.shutdown().await;
    }
}

#[tokio::test]
async fn behind_any_snapshot_little_is_kept_of_a_log_that_nobody_reads() {
    let member = node(Arc::new(SimDisk::new()), 1).await;
    fill(&member, 5, || b'v').await;
    member.snapshot_now().await.unwrap();
    wait_until("the log is purged", || member.wal().sizes().entry_bytes < 3 * VALUE_BYTES as u64).await;
    member.shutdown().await;
}
