//! The ports of an [`Applicant`]: `Probe` for its peers, and the reason for the wait for liveness
//! probes and `kelson explain`.

use std::future::{Ready, pending, ready};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, Response, StatusCode, header};
use hyper::body::Incoming;
use tonic::Status;
use tonic::body::Body;
use tonic::server::{Grpc, UnaryService};

use super::Applicant;
use crate::api::http::peer::etcd_caller;
use crate::api::router::{Handler, ResponseFuture};
use crate::bootstrap::Error;
use crate::bootstrap::startup_ports::{REQUEST_BYTES_MAX, StartupPorts, text_response};
use crate::config::Config;
pub use crate::diagnosis::cluster::WAITING;
use crate::proto::Codec;
use crate::proto::peer::{ProbeRequest, ProbeResponse};
use crate::tls::Transports;

/// Time for which the client ports stay closed. Clients skip a closed port, so an ordinary repair
/// fails none of their requests.
const CLIENT_PORTS_DELAY: Duration = Duration::from_secs(5);

/// Serves the ports of `applicant` while `work` runs, and releases them afterwards.
///
/// # Errors
/// Fails if a port cannot be bound or `work` fails.
pub async fn serve_during<T>(
    config: &Config,
    transports: &Transports,
    applicant: &Arc<Applicant>,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let mut ports = StartupPorts::new(config, transports);
    ports.listen_for_peers(Arc::new(PeerPort(applicant.clone())))?;
    let serve_clients = async {
        tokio::time::sleep(CLIENT_PORTS_DELAY).await;
        match ports.listen_for_clients(Arc::new(ClientPort(applicant.clone()))) {
            Ok(()) => pending::<Error>().await,
            Err(error) => error,
        }
    };
    let result = tokio::select! {
        result = work => result,
        error = serve_clients => Err(error),
    };
    ports.close().await.and(result)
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

struct ClientPort(Arc<Applicant>);

impl Handler for ClientPort {
    fn call(&self, request: Request<Incoming>, _: Option<SocketAddr>) -> ResponseFuture {
        let reason = format!("{WAITING}: {}", self.0.needs());
        let content_type = request.headers().get(header::CONTENT_TYPE);
        Box::pin(ready(if content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc")) {
            Status::unavailable(reason).into_http()
        } else if request.uri().path() == "/livez" {
            text_response(StatusCode::OK, "ok")
        } else {
            text_response(StatusCode::SERVICE_UNAVAILABLE, &reason)
        }))
    }
}
