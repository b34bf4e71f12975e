//! What `read_index` takes from openraft.

use openraft::ServerState;
use openraft::raft::VoteRequest;

use std::collections::BTreeSet;

use super::*;
use crate::persist::raft_types::{Membership, Vote};
use crate::raft::membership::Change;
use crate::raft::read_index::is_quorum;

/// A member that leads, and adds one that is not there.
async fn with_a_dead_learner(disk: Arc<SimDisk>) -> Arc<Node> {
    let node = node(disk, 1).await;
    let nobody_there = vec!["http://127.0.0.1:1".to_owned()];
    node.change(Change::Add { peer_urls: nobody_there, is_learner: true }).await.unwrap();
    node
}

#[tokio::test]
async fn a_write_is_answered_when_its_leader_knows_it_committed() {
    let node = node(Arc::new(SimDisk::new()), 1).await;
    for n in 0..100 {
        node.propose(put("k", &n.to_string())).await.unwrap();
        let applied = node.replica.applied_index();
        let leading = node.leading().await.expect("it leads");
        assert!(leading.committed >= applied, "{leading:?} {applied}");
    }
    node.shutdown().await;
}

#[tokio::test]
async fn a_vote_is_known_here_before_its_candidate_has_it() {
    let node = with_a_dead_learner(Arc::new(SimDisk::new())).await;
    let term = node.status().term;
    for (term, id) in [(term + 1, 3), (term + 7, 4)] {
        let mut request = VoteRequest::new(Vote::new(term, id), Some(raft_types::log_id(term, 1000)));
        // Or it would refuse, having heard of a leader just now.
        request.leadership_transfer = true;
        let answer = node.raft.vote(request).await.unwrap();
        assert!(answer.vote_granted, "{answer:?}");
        let known = node.log_store.vote().unwrap();
        assert!(known >= Vote::new(term, id), "{known:?}");
    }
    node.shutdown().await;
}

/// The metrics, which [`Node::leadership`] is made of, may come a moment later.
#[tokio::test]
async fn a_member_leads_no_longer_than_its_vote_is_its_own() {
    let node = with_a_dead_learner(Arc::new(SimDisk::new())).await;
    assert!(node.leads_alone() && node.leading().await.is_some());
    let term = node.status().term;
    let last = Some(raft_types::log_id(term + 1, 1000));
    let mut request = VoteRequest::new(Vote::new(term + 1, 3), last);
    request.leadership_transfer = true;
    assert!(node.raft.vote(request).await.unwrap().vote_granted);
    // As the only voter it may have been elected again by now.
    assert!(node.term_led().is_none_or(|led| led > term + 1), "somebody else may have been elected");
    assert!(node.leading().await.is_none_or(|leading| leading.term > term + 1));
    node.shutdown().await;
}

/// Followers' leases are renewed by that.
#[tokio::test]
async fn whoever_had_voted_for_the_leader_when_he_asked_shows_that_it_led() {
    let node = with_a_dead_learner(Arc::new(SimDisk::new())).await;
    let term = node.status().term;
    let vote = |term, member_id| Some(peer::Ballot { term, member_id, committed: true });
    assert!(node.led_by_vote_of(8, vote(term, 7)));
    assert!(!node.led_by_vote_of(8, vote(term + 1, 7)) && !node.led_by_vote_of(8, vote(term, 8)));
    assert!(!node.led_by_vote_of(8, None));
    let mut request = VoteRequest::new(Vote::new(term + 1, 3), Some(raft_types::log_id(term + 1, 1000)));
    request.leadership_transfer = true;
    assert!(node.raft.vote(request).await.unwrap().vote_granted);
    assert!(!node.led_by_vote_of(8, vote(term, 7)), "somebody else may have been elected, whatever that one knew");
    node.shutdown().await;
}

/// Its log says that it was the leader, and still it may not say so after a restart before it is elected again.
#[tokio::test]
async fn a_member_that_has_led_before_a_restart_does_not_lead_by_that() {
    let disk = Arc::new(SimDisk::new());
    let first = node(disk.clone(), 1).await;
    // Two voters of which one is nowhere: nobody is elected any more.
    let both = BTreeSet::from([7, 8]);
    let nodes: BTreeMap<u64, MemberInfo> = both.iter().map(|&id| (id, MemberInfo::default())).collect();
    let joint = Membership::new(vec![BTreeSet::from([7]), both], nodes).unwrap();
    let raft = first.raft.clone();
    let write = tokio::spawn(async move { raft.append_membership(joint, openraft::EntryPayload::Blank, []).await });
    let newest = async || {
        let newest = first.raft.with_raft_state(|state| state.membership_state.effective().membership().clone());
        newest.await.unwrap()
    };
    while newest().await.voter_ids().all(|id| id != 8) {
        tokio::task::yield_now().await;
    }
    let leading = first.leading().await.expect("it leads on");
    assert!(leading.membership.voter_ids().any(|id| id == 8), "the newest counts, though nobody has committed it");
    assert!(!is_quorum(leading.membership.membership(), &BTreeSet::from([7])));
    write.abort();
    first.shutdown().await;
    drop(first);
    tokio::time::sleep(Duration::from_millis(1)).await;

    let again = started(disk, 2, Snapshots::memory_only(), |_| ()).await;
    assert!(again.log_store.vote().unwrap().is_committed(), "so says its log");
    assert!(again.leading().await.is_none());
    let state = again.raft.with_raft_state(|state| state.server_state).await.unwrap();
    assert_ne!(state, ServerState::Leader);
    again.shutdown().await;
}

/// Somebody else may answer for what this member has yet to apply from the moment on at which he is in its log.
#[tokio::test]
async fn a_member_that_gets_company_asks_for_its_reads_before_it_has_applied_that() {
    let node = node(Arc::new(SimDisk::new()), 1).await;
    until("it leads", || node.answers_alone()).await;
    node.read_barrier().await.unwrap();
    // The other is nowhere, so that this is never committed.
    let both = BTreeSet::from([7, 8]);
    let nodes: BTreeMap<u64, MemberInfo> = both.iter().map(|&id| (id, MemberInfo::default())).collect();
    let joint = Membership::new(vec![BTreeSet::from([7]), both], nodes).unwrap();
    let raft = node.raft.clone();
    let write = tokio::spawn(async move { raft.append_membership(joint, openraft::EntryPayload::Blank, []).await });
    until("it is in the log", || node.log_store.names_others()).await;
    assert!(node.leads_alone() && node.replica.is_alone.load(Ordering::Acquire), "nothing of it is applied");
    assert!(!node.answers_alone());
    let mut read = Box::pin(node.read_barrier());
    assert!(futures_util::poll!(&mut read).is_pending());
    drop(read);
    write.abort();
    node.shutdown().await;
}
