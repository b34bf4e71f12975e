//! Floods the peer port with messages that impersonate a member. The receiver has to verify each
//! claim with the real member.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tonic::transport::Endpoint;

use super::connections::peers_port;
use super::raw_connection::RawConnection;
use super::victim::Victim;
use crate::proto::kelson_peer::peer_client::PeerClient;
use crate::proto::kelson_peer::{Ballot, Envelope, MembersRequest, VoteRequest};

const CONNECTIONS: usize = 64;
/// Requests in flight per connection.
const CALLS: u64 = 100;

/// Sends vote requests, each with a new secret, as if the impersonated member had just restarted.
pub async fn run(victim: &Victim) {
    match addressed(victim.server()).await {
        Ok((port, envelope)) => send_envelope(&victim.at(port), envelope).await,
        Err(error) => eprintln!("jepsen: cannot fetch the membership from the peer port: {error:#}"),
    }
}

/// Returns the server's peer address and an envelope as another member would fill it in.
async fn addressed(server: SocketAddr) -> anyhow::Result<(SocketAddr, Envelope)> {
    let port = peers_port(server).await?;
    let mut client = PeerClient::new(Endpoint::from_shared(format!("http://{port}"))?.connect().await?);
    let known = client.members(MembersRequest::default()).await?.into_inner();
    let another = known.members.iter().map(|member| member.id).find(|id| *id != known.member_id);
    let (cluster_id, from, to) = (known.cluster_id, another.unwrap_or(1), known.member_id);
    Ok((port, Envelope { cluster_id, from, to, ..Envelope::default() }))
}

async fn send_envelope(victim: &Victim, envelope: Envelope) {
    let secrets = Arc::new(AtomicU64::new(1));
    let asks = move |mut wire: RawConnection| {
        let secrets = secrets.clone();
        async move {
            loop {
                for _ in 0..CALLS {
                    let envelope = Some(Envelope { secret: secrets.fetch_add(1, Ordering::Relaxed), ..envelope });
                    let vote = Some(Ballot { term: 1, ..Ballot::default() });
                    wire.call("Peer/Vote", &VoteRequest { envelope, vote, ..VoteRequest::default() });
                }
                wire.send().await?;
                wire.read(CALLS).await?;
            }
        }
    };
    victim.on_connections(CONNECTIONS, asks).await;
}
