//! The ports of an [`Applicant`]: `Probe` for its peers, and the reason for the wait for liveness
//! probes and `kelson explain`.

use std::future::{Ready, ready};
use std::net::SocketAddr;
use std::sync::Arc;

use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use kelson_base::config::Config;
use tonic::Status;
use tonic::body::Body;
use tonic::server::{Grpc, UnaryService};

use super::Applicant;
use crate::api::http::peer::etcd_caller;
use crate::api::router::{Handler, ResponseFuture};
use crate::bootstrap::Error;
use crate::bootstrap::startup_ports::{REQUEST_BYTES_MAX, serve_while_waiting, text_response};
pub use crate::diagnosis::cluster::WAITING;
use kelson_base::proto::Codec;
use kelson_base::proto::peer::{ProbeRequest, ProbeResponse};

use crate::tls::Transports;

/// Serves the ports of `applicant` while `work` runs, and releases them afterwards.
///
/// # Errors
/// Fails if a port cannot be bound or `work` fails.
pub(crate) async fn serve_during<T>(
    config: &Config,
    transports: &Transports,
    applicant: &Arc<Applicant>,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let (peer_port, applicant) = (Arc::new(PeerPort(applicant.clone())), applicant.clone());
    serve_while_waiting(config, transports, peer_port, Arc::new(move || applicant.needs()), work).await
}

impl Applicant {
    /// Responds to a request on the peer port.
    pub async fn respond(self: Arc<Self>, request: Request<Body>) -> Response<Body> {
        let path = request.uri().path().to_owned();
        match path.strip_prefix("/kelson_peer.Peer/") {
            Some("Probe") => {
                let mut grpc = Grpc::new(Codec::default()).max_decoding_message_size(REQUEST_BYTES_MAX);
                grpc.unary(PeerPort(self), request).await
            }
            // Makes the peer fall back to unary calls.
            Some("Talk") => Status::unimplemented("Talk").into_http(),
            // Anonymous, so the caller need not be a running member.
            Some("Members") => Status::unavailable(WAITING).into_http(),
            Some(_) => {
                self.note_running_cluster();
                Status::unavailable(WAITING).into_http()
            }
            None => {
                if etcd_caller(&request).is_some() {
                    self.note_running_cluster();
                }
                text_response(StatusCode::SERVICE_UNAVAILABLE, WAITING)
            }
        }
    }
}

struct PeerPort(Arc<Applicant>);

impl Handler for PeerPort {
    fn call(&self, request: Request<Incoming>, _: Option<SocketAddr>) -> ResponseFuture {
        Box::pin(self.0.clone().respond(request.map(Body::new)))
    }
}

impl UnaryService<ProbeRequest> for PeerPort {
    type Response = ProbeResponse;
    type Future = Ready<Result<tonic::Response<ProbeResponse>, Status>>;

    fn call(&mut self, request: tonic::Request<ProbeRequest>) -> Self::Future {
        let response = self.0.handle_probe(request.get_ref());
        ready(response.map(tonic::Response::new).ok_or_else(|| Status::unavailable("this member is starting")))
    }
}
