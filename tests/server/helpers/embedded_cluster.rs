//! Helpers for running an in-memory cluster inside the test process and connecting to its members.

use std::collections::BTreeMap;

use kelson::config::Url;
use kelson::{Config, Server};
use test_support::port::free_url;
use tonic::transport::{Channel, Endpoint};

/// Returns configurations for `count` in-memory members, each with its own peer port.
pub fn configs(count: usize) -> Vec<Config> {
    let url = || Url::parse(&free_url()).unwrap();
    let members: BTreeMap<String, Vec<Url>> = (0..count).map(|n| (format!("m{n}"), vec![url()])).collect();
    let config = |(name, urls): (&String, &Vec<Url>)| Config {
        name: name.clone(),
        listen_peer_urls: urls.clone(),
        initial_advertise_peer_urls: urls.clone(),
        initial_cluster: members.clone(),
        ..Config::for_test()
    };
    members.iter().map(config).collect()
}

pub async fn start(configs: Vec<Config>) -> Vec<Server> {
    let started = configs.into_iter().map(|config| tokio::spawn(Server::start(config)));
    let started = futures_util::future::join_all(started).await;
    started.into_iter().map(|server| server.unwrap().unwrap()).collect()
}

pub fn id(server: &Server) -> u64 {
    server.node().status().member_id
}

pub async fn leader_index(servers: &[Server]) -> usize {
    loop {
        // On a busy machine a member may briefly have no leader.
        let Some(leader) = servers[0].node().status().leader else {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
            continue;
        };
        return servers.iter().position(|server| id(server) == leader).unwrap();
    }
}

pub async fn channel(server: &Server) -> Channel {
    Endpoint::from_shared(server.client_endpoint()).unwrap().connect().await.unwrap()
}

pub async fn shutdown(servers: Vec<Server>) {
    futures_util::future::join_all(servers.into_iter().map(Server::shutdown)).await;
}
