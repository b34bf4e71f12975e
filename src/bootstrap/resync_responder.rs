//! A minimal peer listener that runs while `resync` fetches data.
//!
//! A peer sends its data only to members, and authenticates a member by calling back to its peer
//! URL (see `raft::guards::peer_auth`). This listener serves that `Confirm` call and rejects all
//! others.

use std::net::SocketAddr;
use std::sync::Arc;

use http::Request;
use hyper::body::Incoming;
use tonic::Status;
use tonic::server::{Grpc, UnaryService};

use super::startup_ports::{REQUEST_BYTES_MAX, StartupPorts};
use crate::api::router::{Handler, ResponseFuture};
use crate::bootstrap::Error;
use crate::config::Config;
use crate::proto::{Codec, peer};
use crate::raft::resync::ResyncClient;
use crate::tls::Transports;

/// Listens on the peer URLs while `fetch` runs. Then closes the ports, so that the member can bind
/// them.
///
/// # Errors
/// Fails if a port cannot be bound or `fetch` fails.
pub async fn serve_during(
    config: &Config,
    transports: &Transports,
    fetcher: &Arc<ResyncClient>,
    fetch: impl Future<Output = Result<(), Error>>,
) -> Result<(), Error> {
    let mut ports = StartupPorts::new(config, transports);
    ports.listen_for_peers(Arc::new(ConfirmService(fetcher.clone())))?;
    let fetched = fetch.await;
    fetched.and(ports.close().await)
}

/// Confirms whether a secret belongs to this member.
#[derive(Clone)]
struct ConfirmService(Arc<ResyncClient>);

impl Handler for ConfirmService {
    fn call(&self, request: Request<Incoming>, _: Option<SocketAddr>) -> ResponseFuture {
        let service = self.clone();
        Box::pin(async move {
            match request.uri().path() {
                "/kelson_peer.Peer/Confirm" => {
                    let mut grpc = Grpc::new(Codec::default()).max_decoding_message_size(REQUEST_BYTES_MAX);
                    grpc.unary(service, request).await
                }
                // Makes the peer fall back to unary calls.
                "/kelson_peer.Peer/Talk" => Status::unimplemented("Talk").into_http(),
                _ => resyncing_status().into_http(),
            }
        })
    }
}

impl UnaryService<peer::ConfirmRequest> for ConfirmService {
    type Response = peer::ConfirmResponse;
    type Future = std::future::Ready<Result<tonic::Response<Self::Response>, Status>>;

    fn call(&mut self, request: tonic::Request<peer::ConfirmRequest>) -> Self::Future {
        std::future::ready(self.0.confirm(request.get_ref()).map(tonic::Response::new).ok_or_else(resyncing_status))
    }
}

fn resyncing_status() -> Status {
    Status::unavailable("this member's data is corrupt; it is resyncing from a peer")
}
