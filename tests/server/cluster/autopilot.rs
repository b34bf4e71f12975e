//! Cluster tests of spares and leader placement.

use std::time::Duration;

use kelson::config::{ClusterState, Url};
use kelson::{Config, Server};
use kelson_base::proto::etcdserverpb::Member;
use kelson_base::proto::etcdserverpb::kv_client::KvClient;
use kelson_base::proto::peer::JoinRequest;
use kelson_server::autopilot::{self, Role};
use kelson_server::raft::membership::Change;
use kelson_store::state::Command;
use test_support::port::free_url;
use test_support::wait::{WAIT_TIMEOUT, until};
use tonic::Request;

use crate::helpers::embedded_cluster::{channel, configs, id, leader_index, shutdown, start};
use crate::helpers::grpc::{put, range};

fn role(observer: &Server, id: u64) -> Option<Role> {
    autopilot::status(observer.node()).members.iter().find(|member| member.id == id).map(|member| member.role)
}

fn has_counted(servers: &[Server], action: &str) -> bool {
    let series = format!("kelson_autopilot_actions_total{{action=\"{action}\"}} ");
    servers.iter().any(|server| {
        let metrics = server.node().meter().metrics.render();
        metrics.lines().filter_map(|line| line.strip_prefix(series.as_str())).any(|count| count != "0")
    })
}

fn peer_urls(config: &Config) -> Vec<String> {
    config.initial_advertise_peer_urls.iter().map(ToString::to_string).collect()
}

fn requiring_leader<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("hasleader", "true".parse().unwrap());
    request
}

/// Only the spare has flags, and the peers have no certificates.
#[tokio::test]
async fn spare_replaces_a_dead_leader_which_returns_as_the_spare() {
    let directory = tempfile::tempdir().unwrap();
    let mut configs = configs(4);
    let mut spare = Config {
        data_dir: Some(directory.path().join("spare")),
        initial_cluster_state: ClusterState::Existing,
        ..configs.pop().unwrap()
    };
    spare.autopilot_mut().spare = true;
    spare.autopilot_mut().replace_dead_after = Duration::from_secs(5);
    for config in &mut configs {
        config.initial_cluster.remove(&spare.name);
        config.strict_reconfig_check = false;
    }
    let mut servers = start(configs.clone()).await;
    KvClient::new(channel(&servers[0]).await).put(put("key", "value")).await.unwrap();
    servers[0].node().change_membership(Change::Add { peer_urls: peer_urls(&spare), is_learner: true }).await.unwrap();
    servers.extend(tokio::time::timeout(WAIT_TIMEOUT, start(vec![spare])).await.unwrap());
    let spare_id = id(&servers[3]);
    until("all see the spare", async || servers.iter().all(|server| role(server, spare_id) == Some(Role::Spare))).await;

    let leader = leader_index(&servers).await;
    let dead_id = id(&servers[leader]);
    servers.remove(leader).kill();
    until("the dead voter is removed", async || servers.iter().all(|server| role(server, dead_id).is_none())).await;
    assert_eq!(role(&servers[0], spare_id), Some(Role::Voter));
    until("the action is counted", async || has_counted(&servers, "replace_dead")).await;
    until("one failure is tolerated", async || autopilot::status(servers[0].node()).failure_tolerance == 1).await;
    let read = KvClient::new(channel(&servers[2]).await).range(range("key", "")).await.unwrap();
    assert_eq!(read.into_inner().count, 1);

    // A member that restarts during its replacement publishes its attributes after the reservation.
    let attributes = Member { id: dead_id, name: configs[leader].name.clone(), ..Member::default() };
    servers[0].node().propose(Command::Publish(attributes)).await.unwrap();

    let mut returned = Config { data_dir: Some(directory.path().join("returned")), ..configs.remove(leader) };
    returned.autopilot_mut().self_heal = true;
    servers.extend(tokio::time::timeout(WAIT_TIMEOUT, start(vec![returned])).await.unwrap());
    let new_id = id(&servers[3]);
    assert_ne!(new_id, dead_id);
    until("it is the spare", async || role(&servers[0], new_id) == Some(Role::Spare)).await;
    let is_released = || servers[0].node().store().members().iter().all(|member| member.peer_ur_ls.is_empty());
    until("its reservation is released", async || is_released()).await;
    shutdown(servers).await;
}

/// A spare may replace a member that is still joining, which must notice that in order to return.
#[tokio::test]
async fn member_that_no_peer_has_reached_learns_of_its_removal() {
    let mut configs = configs(2);
    // It does not listen at its advertised URL, so it receives nothing.
    let listen_url = Url::parse(&free_url()).unwrap();
    let address = ("127.0.0.1", listen_url.port().unwrap());
    let joining = Config {
        initial_cluster_state: ClusterState::Existing,
        listen_peer_urls: vec![listen_url],
        ..configs.pop().unwrap()
    };
    configs[0].initial_cluster.remove(&joining.name);
    let servers = start(configs).await;
    let add = Change::Add { peer_urls: peer_urls(&joining), is_learner: true };
    let added = servers[0].node().change_membership(add).await.unwrap().added.unwrap();
    let starting = tokio::spawn(Server::start(joining));
    until("it has an ID and listens", async || tokio::net::TcpStream::connect(address).await.is_ok()).await;

    servers[0].node().change_membership(Change::Remove(added.id)).await.unwrap();
    let error = tokio::time::timeout(WAIT_TIMEOUT, starting).await.unwrap().unwrap().map(drop).unwrap_err();
    assert!(error.to_string().contains("permanently removed"), "{error}");
    shutdown(servers).await;
}

#[tokio::test]
async fn preferred_member_takes_over_without_a_failed_call() {
    let mut configs = configs(3);
    let mut preferred = configs.pop().unwrap();
    preferred.autopilot_mut().leader_priority = Some(5);
    let mut servers = start(configs).await;
    assert!(!autopilot::status(servers[0].node()).is_enabled);
    servers.extend(start(vec![preferred]).await);
    let is_preferred_leading = || servers.iter().all(|server| server.node().status().leader == Some(id(&servers[2])));
    let clients = servers.iter().map(async |server| {
        let (mut kv, mut failures) = (KvClient::new(channel(server).await), Vec::new());
        let mut leadership = server.node().watch_leadership();
        while !is_preferred_leading() {
            // Call as soon as the member loses its leader, so that the calls fall into the transfer.
            tokio::time::timeout(Duration::from_millis(200), leadership.changed()).await.ok();
            failures.extend(kv.put(requiring_leader(put("key", "value"))).await.err());
            failures.extend(kv.range(requiring_leader(range("key", ""))).await.err());
        }
        failures
    });
    let failures = tokio::time::timeout(WAIT_TIMEOUT, futures_util::future::join_all(clients)).await.unwrap().concat();
    // On an overloaded machine, an ordinary election may fail calls or elect the preferred member.
    if servers.iter().all(|server| server.node().meter().metrics.server.leader_timeouts.get() == 0) {
        assert!(failures.is_empty(), "{failures:?}");
        until("the transfer is counted", async || has_counted(&servers, "transfer_priority")).await;
    }
    shutdown(servers).await;
}

#[tokio::test]
async fn join_with_the_url_of_a_running_member_changes_nothing() {
    let configs = configs(2);
    let servers = start(configs.clone()).await;
    let (node, follower) = (servers[0].node(), 1 - leader_index(&servers).await);
    let before = node.member_ids();
    let request = JoinRequest { peer_urls: peer_urls(&configs[follower]), token: 7, ..JoinRequest::default() };
    until("the leader has called back", async || {
        let refusal = autopilot::join(node.peers().dial(), request.peer_urls.clone(), &request).await.unwrap_err();
        refusal.reason.contains("not the one that asked")
    })
    .await;
    assert_eq!(node.member_ids(), before);
    shutdown(servers).await;
}
