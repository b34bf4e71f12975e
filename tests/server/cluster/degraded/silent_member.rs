//! Members that do not respond, although their addresses may still accept connections.

use std::time::Duration;

use kelson_base::proto::etcdserverpb as pb;
use rustix::process::Signal;
use test_support::member::{Member, initial_cluster};
use test_support::wait::until;
use tokio::time::{Instant, sleep};

use crate::helpers::KELSON;
use crate::helpers::clients::Connect;
use crate::helpers::processes::{leader, start_three};

/// Outlasts a connection to a frozen member, which is replaced when its keepalive fails.
const OBSERVATION: Duration = Duration::from_secs(8);

async fn id_of(member: &Member) -> u64 {
    member.client().status(0).await.unwrap().header.unwrap().member_id
}

/// Returns true if the metrics of `observer` show member `id` as active.
async fn is_active(observer: &Member, id: u64) -> bool {
    let (_, metrics) = observer.route.http(&format!("{}/metrics", observer.client_url), &[], "").await;
    let series = format!("Remote=\"{id:x}\"}} 1");
    metrics.lines().any(|line| line.starts_with("etcd_network_active_peers") && line.ends_with(&series))
}

#[tokio::test]
async fn frozen_member_is_not_counted_and_can_be_removed() {
    let root = tempfile::tempdir().unwrap();
    let members = start_three(root.path()).await;
    let first = leader(&members).await;
    let [leader, healthy, frozen] = [0, 1, 2].map(|offset| &members[(first + offset) % 3]);
    let (healthy_id, frozen_id) = (id_of(healthy).await, id_of(frozen).await);
    let remove = async |id| healthy.client().cluster().member_remove(pb::MemberRemoveRequest { id }).await;
    for observer in [leader, healthy] {
        until("the member is active", async || is_active(observer, frozen_id).await).await;
    }

    frozen.signal(Signal::STOP);
    for observer in [leader, healthy] {
        until("the member is inactive", async || !is_active(observer, frozen_id).await).await;
    }
    let started = Instant::now();
    while started.elapsed() < OBSERVATION {
        assert!(!is_active(leader, frozen_id).await && !is_active(healthy, frozen_id).await);
        remove(healthy_id).await.unwrap_err();
        sleep(Duration::from_millis(100)).await;
    }
    let add = pb::MemberAddRequest { peer_ur_ls: vec![test_support::port::free_url()], is_learner: true };
    healthy.client().cluster().member_add(add).await.unwrap_err();

    until("the frozen member is removed", async || {
        remove(frozen_id).await.err().is_none_or(|error| error.code() == tonic::Code::NotFound)
    })
    .await;
    healthy.client().put("key", "value").await;
    assert_eq!(healthy.client().members().await.unwrap().len(), 2);
}

/// As a second voter, the learner would cost the cluster its quorum.
#[tokio::test]
async fn dead_learner_is_not_promoted_although_it_has_the_whole_log() {
    let root = tempfile::tempdir().unwrap();
    let voter = Member::new(KELSON, root.path(), "a").started().await;
    let mut learner = Member::new(KELSON, root.path(), "b");
    let add = pb::MemberAddRequest { peer_ur_ls: vec![learner.peer_url.clone()], is_learner: true };
    let id = voter.client().cluster().member_add(add).await.unwrap().into_inner().member.unwrap().id;
    learner.start(&initial_cluster([&voter, &learner]), "existing");
    // With a longer log, a lost acknowledgement does not make the learner lag.
    for _ in 0..30 {
        voter.client().put("key", "value").await;
    }
    until("the learner has caught up", async || {
        let index = voter.client().status(0).await.unwrap().raft_index;
        learner.client().status(0).await.is_ok_and(|status| status.raft_applied_index >= index)
    })
    .await;

    learner.kill();
    until("the learner is inactive", async || !is_active(&voter, id).await).await;
    let error = voter.client().cluster().member_promote(pb::MemberPromoteRequest { id }).await.unwrap_err();
    assert!(error.message().ends_with("in sync with leader"), "{error}");
    voter.client().put("key", "again").await;
}
