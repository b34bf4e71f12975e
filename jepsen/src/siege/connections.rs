//! Idle-connection flood. Each connection takes a file descriptor, and the server must reserve some
//! for its WAL.

use std::net::SocketAddr;

use anyhow::Context;

use super::DEADLINE;
use super::raw_connection::RawConnection;
use super::victim::Victim;
use crate::client::Client;

const CONNECTIONS: usize = 1_500;

/// Opens the connections and sends only the HTTP/2 preface. Refused connections are retried.
pub async fn run(victim: &Victim) {
    victim.on_connections(CONNECTIONS, |wire: RawConnection| wire.linger()).await;
}

/// Like [`run`], against the peer port.
pub async fn run_for_peers(victim: &Victim) {
    match peers_port(victim.server()).await {
        Ok(port) => run(&victim.at(port)).await,
        Err(error) => eprintln!("jepsen: cannot determine the peer address: {error:#}"),
    }
}

/// Looks up the server's peer address in the member list.
pub async fn peers_port(server: SocketAddr) -> anyhow::Result<SocketAddr> {
    let client = Client::connect(&format!("http://{server}"), None, DEADLINE).await?;
    let (own, members) = (client.member_status().await?.member, client.members().await?);
    let url = members.iter().find(|member| member.id == own).and_then(|member| member.peer_urls.first());
    let (_, address) = url.and_then(|url| url.split_once("://")).context("the member has no peer URL")?;
    if let Some(address) = crate::resolver::resolve(address) {
        return Ok(address);
    }
    tokio::net::lookup_host(address).await?.next().context("the peer URL resolves to no address")
}
