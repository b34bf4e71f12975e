//! A minimal peer listener that runs while `resync` fetches data.
//!
//! A peer sends its data only to members, and authenticates a member by calling back to its peer
//! URL (see `raft::guards::peer_auth`). This listener serves that `Confirm` call. It also serves
//! `Records`, because the peers may be repairing other files, and rejects all other calls.

use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use http::Request;
use hyper::body::Incoming;
use kelson_base::blocking;
use kelson_base::config::Config;
use kelson_base::proto::{Codec, peer};
use tokio::sync::Semaphore;
use tonic::Status;
use tonic::server::{Grpc, UnaryService};

use super::files::FileRepair;
use crate::api::router::{Handler, ResponseFuture};
use crate::bootstrap::Error;
use crate::bootstrap::startup_ports::{REQUEST_BYTES_MAX, StartupPorts};
use crate::raft::resync::ResyncClient;
use crate::raft::resync::records::requested_range;
use crate::tls::Transports;

/// Maximum number of `Records` calls in flight, each of which calls its sender back.
const RECORD_CALLS_MAX: usize = 4;

/// Listens on the peer URLs while `fetch` runs. Then closes the ports, so that the member can bind
/// them.
///
/// # Errors
/// Fails if a port cannot be bound or `fetch` fails.
pub(super) async fn serve_during(
    config: &Config,
    transports: &Transports,
    fetcher: &Arc<ResyncClient>,
    files: Option<Arc<FileRepair>>,
    fetch: impl Future<Output = Result<(), Error>>,
) -> Result<(), Error> {
    let mut ports = StartupPorts::new(config, transports);
    let record_calls = Arc::new(Semaphore::new(RECORD_CALLS_MAX));
    ports.listen_for_peers(Arc::new(Responder { client: fetcher.clone(), files, record_calls }))?;
    let fetched = fetch.await;
    fetched.and(ports.close().await)
}

#[derive(Clone)]
struct Responder {
    client: Arc<ResyncClient>,
    files: Option<Arc<FileRepair>>,
    record_calls: Arc<Semaphore>,
}

/// Confirms whether a secret belongs to this member.
struct ConfirmService(Arc<ResyncClient>);

impl Handler for Responder {
    fn call(&self, request: Request<Incoming>, _: Option<SocketAddr>) -> ResponseFuture {
        let service = self.clone();
        Box::pin(async move {
            match request.uri().path() {
                "/kelson_peer.Peer/Confirm" => {
                    let mut grpc = Grpc::new(Codec::default()).max_decoding_message_size(REQUEST_BYTES_MAX);
                    grpc.unary(ConfirmService(service.client), request).await
                }
                "/kelson_peer.Peer/Records" => {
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

impl UnaryService<peer::RecordsRequest> for Responder {
    type Response = peer::RecordsResponse;
    type Future = BoxFuture<'static, Result<tonic::Response<Self::Response>, Status>>;

    fn call(&mut self, request: tonic::Request<peer::RecordsRequest>) -> Self::Future {
        let Self { client, files, record_calls } = self.clone();
        let request = request.into_inner();
        Box::pin(async move {
            let files = files.ok_or_else(resyncing_status)?;
            let rejection = || Status::unauthenticated("the sender is not a member");
            let envelope = request.envelope.ok_or_else(rejection)?;
            let (_, urls) = files.members.iter().find(|(id, _)| *id == envelope.from).ok_or_else(rejection)?;
            let permit = record_calls.try_acquire_owned().map_err(|_| resyncing_status())?;
            if !client.authenticate(&envelope, urls).await {
                return Err(rejection());
            }
            let read = blocking::spawn(move || (files.serve(requested_range(&request)), permit));
            let (run, _) = read.await.map_err(|_| resyncing_status())?;
            let run = run.map_err(|error| Status::unavailable(error.to_string()))?.ok_or_else(resyncing_status)?;
            Ok(tonic::Response::new(client.respond(run)))
        })
    }
}

fn resyncing_status() -> Status {
    Status::unavailable("this member's data is corrupt; it is resyncing from a peer")
}
