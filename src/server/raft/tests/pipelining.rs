//! Tests of several batches in flight: overlap, reordering, duplicates and cancellation.

use futures_util::{FutureExt, poll};
use kelson_store::persist::raft_types::{Entry, Proposal, log_id};
use openraft::EntryPayload;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::*;
use crate::raft::batcher::Delivery;

type Waiter = oneshot::Receiver<Result<ApplyResult, Error>>;

/// A batcher and its applier. The test decides the order of the log.
struct Proposer {
    batcher: Arc<Batcher>,
    applier: Applier,
}

impl Proposer {
    fn new() -> Self {
        let (store, batcher) = (Arc::new(Store::new()), Arc::new(Batcher::new(1)));
        let (batchers, applied_state) = ([batcher.clone(), Arc::new(Batcher::new(2))], AppliedState::default());
        let applier = Applier::new(0, store.clone(), hub(&store), applied_state, batchers, Box::new(|_| ()), meter());
        Self { batcher, applier }
    }

    fn add(&self, key: &str) -> Waiter {
        self.batcher.add(&put(key, "v"), 1).unwrap()
    }

    fn next_proposal(&self) -> Option<Proposal> {
        self.batcher.next().now_or_never().flatten().map(|(_, proposal)| proposal)
    }

    fn propose(&self, key: &str) -> (Waiter, Proposal) {
        (self.add(key), self.next_proposal().unwrap())
    }

    fn apply(&self, proposal: &Proposal) {
        let log_id = log_id(1, self.applier.applied_index() + 1);
        let entry = Entry { log_id, payload: EntryPayload::Normal(proposal.clone()) };
        self.applier.apply(entry, &Command::decode_batch(proposal.parts().2).unwrap()).unwrap();
    }

    fn has_key(&self, key: &str) -> bool {
        self.applier.state.store.view().count(key.as_bytes(), b"") == 1
    }
}

/// Covers every log of four entries drawn from three batches, followed by a resend of each.
#[tokio::test]
async fn reordered_and_duplicated_batches_are_applied_exactly_once() {
    let proposer = Proposer::new();
    for order in 0..81_usize {
        let before = proposer.applier.state.store.revision();
        let batches = ["a", "b", "c"].map(|key| proposer.propose(key));
        for position in [order % 3, order / 3 % 3, order / 9 % 3, order / 27, 0, 1, 2] {
            proposer.apply(&batches[position].1);
        }
        while let Some(again) = proposer.next_proposal() {
            proposer.apply(&again);
        }
        let mut revisions = batches.map(|(mut waiter, _)| waiter.try_recv().unwrap().unwrap().revision - before);
        revisions.sort_unstable();
        assert_eq!(revisions, [1, 2, 3], "order {order}");
        assert_eq!((proposer.applier.state.store.revision(), proposer.batcher.waiting()), (before + 3, 0));
    }
}

/// The snapshot may contain the batch, so a later batch proves nothing about it.
#[tokio::test]
async fn batch_in_flight_during_snapshot_install_is_not_proposed_again() {
    let proposer = Proposer::new();
    let [(mut first, _), (_second, later)] = ["a", "b"].map(|key| proposer.propose(key));
    proposer.batcher.fail_pending();
    proposer.apply(&later);
    assert_eq!(first.try_recv().unwrap(), Err(Error::LeaderChanged));
    assert!(proposer.next_proposal().is_none());
}

#[tokio::test]
async fn cancelled_commands_are_removed_from_new_and_overtaken_batches() {
    let (proposer, keys) = (Proposer::new(), ["cancelled early", "a", "cancelled late", "bb"]);
    let [early, first, late, second] = keys.map(|key| proposer.add(key));
    drop(early);
    let lost = proposer.next_proposal().unwrap();
    assert_eq!(Command::decode_batch(lost.parts().2).unwrap().len(), 3);
    drop(late);
    proposer.apply(&proposer.propose("later").1);
    proposer.apply(&proposer.next_proposal().unwrap());
    assert_eq!(keys.map(|key| proposer.has_key(key)), [false, true, false, true]);
    assert_eq!([first, second].map(|mut waiter| waiter.try_recv().unwrap().unwrap().revision), [3, 4]);
    assert_eq!(proposer.batcher.waiting(), 0);
}

#[tokio::test]
async fn batches_overlap_on_slow_link_but_wait_for_overtaken_batch() {
    let (proposer, sent) = (Proposer::new(), Mutex::new(Vec::new()));
    let deliver = |_: u64, proposal: Proposal| {
        let (commit, committed) = oneshot::channel::<Delivery>();
        sent.lock().push((proposal, commit));
        committed.map(Result::unwrap)
    };
    let commit_newest = || {
        let (proposal, commit) = sent.lock().pop().unwrap();
        proposer.apply(&proposal);
        commit.send(Delivery::Committed).unwrap();
    };
    let mut run = Box::pin(proposer.batcher.run(|| true, deliver));
    let mut in_flight = async || {
        assert!(poll!(&mut run).is_pending());
        // The link's latency.
        tokio::time::sleep(Duration::from_millis(5)).await;
        sent.lock().len()
    };
    let _first = proposer.add("first");
    assert_eq!(in_flight().await, 1);
    commit_newest();
    let mut overtaken = proposer.add("overtaken");
    assert_eq!(in_flight().await, 1);
    let _later = proposer.add("later");
    assert_eq!(in_flight().await, 2);
    commit_newest();
    commit_newest();
    let _new = proposer.add("new");
    assert_eq!(in_flight().await, 1, "only the overtaken batch is sent");
    assert!(overtaken.try_recv().is_err() && !proposer.has_key("overtaken"), "its first entry was skipped");
    commit_newest();
    assert_eq!(overtaken.try_recv().unwrap().unwrap().revision, 4);
    assert_eq!(in_flight().await, 1, "the new batch follows");
}
