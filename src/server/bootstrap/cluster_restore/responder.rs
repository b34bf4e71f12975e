//! The peer port of a member that waits for a restore: its report for the other members, and a record
//! of calls from a cluster that is still running.

use std::future::{Ready, ready};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, StatusCode};
use hyper::body::Incoming;
use kelson_base::proto::Codec;
use kelson_base::proto::peer::{ProbeRequest, ProbeResponse, RestoreReport};
use parking_lot::Mutex;
use tonic::Status;
use tonic::server::{Grpc, UnaryService};

use crate::api::http::peer::etcd_caller;
use crate::api::router::{Handler, ResponseFuture};
use crate::bootstrap::startup_ports::{REQUEST_BYTES_MAX, text_response};

const READING: &str = "this member is reading its old data before a restore";
const RESTORING: &str = "waiting to restore the cluster";

/// Serves the peer port. Clones share their state.
#[derive(Clone)]
pub(super) struct Responder {
    name: String,
    state: Arc<Mutex<State>>,
}

struct State {
    report: Option<RestoreReport>,
    needs: String,
    /// Set by each Raft message.
    was_called: bool,
}

impl Responder {
    pub(crate) fn new(name: &str) -> Self {
        let state = State { report: None, needs: READING.to_owned(), was_called: false };
        Self { name: name.to_owned(), state: Arc::new(Mutex::new(state)) }
    }

    /// Responds to later probes with `report`.
    pub(crate) fn publish(&self, report: RestoreReport) {
        self.state.lock().report = Some(report);
    }

    /// Returns what the member is waiting for.
    pub(crate) fn needs(&self) -> String {
        self.state.lock().needs.clone()
    }

    /// Sets that text, and returns true if it has changed.
    pub(crate) fn set_needs(&self, needs: &str) -> bool {
        std::mem::replace(&mut self.state.lock().needs, needs.to_owned()) != needs
    }

    /// Waits for `time`, and returns true if a running member has called meanwhile.
    pub(crate) async fn is_called_within(&self, time: Duration) -> bool {
        self.state.lock().was_called = false;
        tokio::time::sleep(time).await;
        self.state.lock().was_called
    }
}

impl Handler for Responder {
    fn call(&self, request: Request<Incoming>, _: Option<SocketAddr>) -> ResponseFuture {
        let responder = self.clone();
        Box::pin(async move {
            let path = request.uri().path().to_owned();
            match path.strip_prefix("/kelson_peer.Peer/") {
                Some("Probe") => {
                    let mut grpc = Grpc::new(Codec::default()).max_decoding_message_size(REQUEST_BYTES_MAX);
                    grpc.unary(responder, request).await
                }
                // Makes the peer fall back to unary calls.
                Some("Talk") => Status::unimplemented("Talk").into_http(),
                Some(method) => {
                    responder.state.lock().was_called |= matches!(method, "Append" | "Confirm" | "Heartbeat" | "Vote");
                    Status::unavailable(RESTORING).into_http()
                }
                None => {
                    responder.state.lock().was_called |= etcd_caller(&request).is_some();
                    text_response(StatusCode::SERVICE_UNAVAILABLE, RESTORING)
                }
            }
        })
    }
}

impl UnaryService<ProbeRequest> for Responder {
    type Response = ProbeResponse;
    type Future = Ready<Result<tonic::Response<ProbeResponse>, Status>>;

    fn call(&mut self, _: tonic::Request<ProbeRequest>) -> Self::Future {
        let report = self.state.lock().report.clone();
        let respond = |report| ProbeResponse { name: self.name.clone(), restore: Some(report), ..Default::default() };
        ready(report.map(respond).map(tonic::Response::new).ok_or_else(|| Status::unavailable(READING)))
    }
}
