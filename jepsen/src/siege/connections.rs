//! Connections and nothing else: each takes a file descriptor, of which a server needs some for its log.

use std::net::SocketAddr;

use anyhow::Context;

use super::DEADLINE;
use super::victim::Victim;
use super::wire::Wire;
use crate::client::Client;

const CONNECTIONS: usize = 1_500;

/// Opens them and says no more than HTTP/2's first words. Those that are turned away come again.
pub async fn run(victim: &Victim) {
    victim.over(CONNECTIONS, |wire: Wire| wire.linger()).await;
}

/// The same where other members speak to this one.
pub async fn run_for_peers(victim: &Victim) {
    match peers_port(victim.server()).await {
        Ok(port) => run(&victim.at(port)).await,
        Err(error) => eprintln!("jepsen: cannot determine the peer address: {error:#}"),
    }
}

/// Where a server listens to other members.
pub async fn peers_port(server: SocketAddr) -> anyhow::Result<SocketAddr> {
    let client = Client::connect(&format!("http://{server}"), None, DEADLINE).await?;
    let (own, members) = (client.standing().await?.member, client.members().await?);
    let url = members.iter().find(|member| member.id == own).and_then(|member| member.peer_urls.first());
    let (_, address) = url.and_then(|url| url.split_once("://")).context("the member has no peer URL")?;
    tokio::net::lookup_host(address).await?.next().context("the peer URL resolves to no address")
}
