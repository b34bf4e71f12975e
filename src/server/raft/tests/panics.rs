//! Tests that a panic, such as a failed assertion, stops the member from each of its threads and
//! tasks, and leaves no caller waiting.

use std::panic::{AssertUnwindSafe, catch_unwind};

use kelson_base::member_scope::MemberScope;
use kelson_store::persist::flush::flush;
use kelson_store::state::LeaseChange;
use openraft::storage::RaftLogStorage as _;

use super::*;
use crate::maintenance::supervisor::halt_on_failure;

const TIMEOUT: Duration = Duration::from_secs(120);

fn block_on(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { tokio::time::timeout(TIMEOUT, test).await.expect("nothing hangs") });
}

/// Starts a node that panics halfway through the revocation of a lease.
async fn start() -> Arc<Node> {
    let plant = |parts: &mut NodeParts| {
        parts.on_lease = Box::new(|change| assert!(!matches!(change, LeaseChange::Revoked { .. }), "planted"));
    };
    let node = start_node_with_parts(Arc::new(SimDisk::new()), 1, Snapshots::memory_only(), |_| (), plant).await;
    node.ready().await.unwrap();
    node
}

async fn revoke_lease_with_keys(node: &Node, keys: u32) {
    node.propose(Command::LeaseGrant(pb::LeaseGrantRequest { id: 1, ttl: 60 })).await.unwrap();
    let puts = (0..keys).map(|key| pb::PutRequest { key: key.to_string().into(), lease: 1, ..Default::default() });
    let success = puts.map(|put| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }).collect();
    node.propose(Command::Txn(pb::TxnRequest { success, ..Default::default() })).await.unwrap();
    assert!(node.propose(Command::LeaseRevoke(pb::LeaseRevokeRequest { id: 1 })).await.is_err());
}

/// Runs `provoke` on an embedded member, which must then stop with a reason that contains `expected`.
fn assert_stops(expected: &str, provoke: impl AsyncFnOnce(&Node)) {
    let scope = MemberScope::new(true);
    let test = async {
        let node = start().await;
        tokio::spawn(halt_on_failure(node.clone()));
        provoke(&node).await;
        let reason = scope.failed().await;
        assert!(reason.contains(expected), "{reason}");
        node.failed().await;
        wait_until("the member has halted", || node.replica.applier.is_closed()).await;
        assert!(matches!(node.propose(put("k", "v")).await, Err(Error::Stopped)));
        assert!(catch_unwind(AssertUnwindSafe(|| node.store().view())).is_err(), "the state is not served");
        assert!(node.storage().flusher.commit().await.is_err(), "the state is not saved");
        node.shutdown().await;
        node.storage().wal.close();
    };
    scope.enter(|| block_on(test));
}

#[test]
fn panic_in_the_raft_task_stops_the_member() {
    assert_stops("panicked", async |node| {
        drop(node.replica.raft.with_raft_state(|_| -> () { panic!("planted") }).await);
    });
}

#[test]
fn panic_in_a_node_task_stops_the_member() {
    assert_stops("votes never regress", async |node| {
        let mut log = node.replica.log_store.clone();
        node.spawn(async move { drop(log.save_vote(&raft_types::Vote::new(0, 7)).await) });
    });
}

#[test]
fn panic_in_an_inline_apply_stops_the_member() {
    assert_stops("planted", async |node| revoke_lease_with_keys(node, 1).await);
}

#[test]
fn panic_on_the_apply_thread_stops_the_member() {
    assert_stops("thread apply panicked", async |node| revoke_lease_with_keys(node, 5001).await);
}

#[test]
fn panic_on_the_wal_thread_stops_the_member() {
    assert_stops("thread log panicked", async |node| node.storage().wal.rekey(Box::new(|_| panic!("planted"))));
}

#[test]
fn panic_under_the_store_locks_in_a_blocking_job_stops_the_member() {
    assert_stops("one thread flushes", async |node| {
        let store = node.store().clone();
        let dir = node.storage().snapshots.dir().clone();
        let outdated = store.unflushed();
        node.propose(put("k", "v")).await.unwrap();
        node.storage().flusher.commit().await.unwrap();
        assert!(kelson_base::blocking::spawn(move || flush(&store, &outdated, &dir, 0)).await.is_err());
    });
}

#[test]
fn panic_on_the_flusher_thread_stops_the_member() {
    assert_stops("thread flusher panicked", async |node| {
        node.propose(put("k", "1")).await.unwrap();
        let revision = node.propose(put("k", "2")).await.unwrap().revision;
        node.storage().flusher.commit().await.unwrap();
        // The compaction finds no file for the version that it drops.
        node.store().replace_files(&node.store().files(), Vec::new());
        drop(node.propose(Command::Compact(pb::CompactionRequest { revision, physical: false })).await);
        assert_eq!(node.compaction_done(revision).await, Err(Error::Stopped));
    });
}

/// The binary has no scope that could fence its state.
#[test]
fn panic_in_an_apply_or_a_task_ends_a_claimed_process() {
    const PLACE: &str = "KELSON_TEST_PANIC_PLACE";
    const ENDED: i32 = 42;
    if let Ok(place) = std::env::var(PLACE) {
        member_scope::claim_process(|| std::process::exit(ENDED));
        return block_on(async {
            let node = start().await;
            match &*place {
                "apply" => revoke_lease_with_keys(&node, 1).await,
                _ => node.spawn(async { panic!("planted") }),
            }
            node.failed().await;
        });
    }
    for place in ["apply", "task"] {
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        let output = child.arg("ends_a_claimed_process").env(PLACE, place).output().unwrap();
        assert_eq!(output.status.code(), Some(ENDED), "{place}: {output:?}");
    }
}
