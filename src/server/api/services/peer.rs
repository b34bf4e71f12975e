//! Dispatches the gRPC calls of other members to the peer service.

use std::net::SocketAddr;

use ::http::header::CONTENT_TYPE;
use ::http::{Request, Response};
use futures_util::{Stream, StreamExt};
use hyper::body::Incoming;
use kelson_base::proto::Codec;
use kelson_base::proto::peer::Question;
use kelson_base::proto::peer::peer_server::{self, Peer as _};
use prost::Message;
use tonic::body::Body;
use tonic::codec::{Codec as _, EncodeBody};
use tonic::codegen::Service;

use super::call::{reject, serve};
use crate::api::grpc;
use crate::api::grpc::limits::request_budget::RequestBudget;
use crate::api::grpc::peer::{LazyMessage, PeerAuthFlag};
use crate::api::middleware::message_count::PeerBody;
use crate::api::middleware::peer_stream;
use crate::api::middleware::response_body::IntoBody;
use crate::api::middleware::unary::{self, UnaryRequest};
use crate::api::router::{GrpcHandler, ResponseFuture, service_name, unknown_method};
use crate::raft::transport::MESSAGE_BYTES_MAX;
use crate::raft::transport::connection::progress::{self, ReceivedBytes};

/// Size limit for a multiplexed peer request; enough to renew thousands of leases.
const MUX_REQUEST_BYTES_MAX: usize = 1 << 20;
/// Size limit for peer messages without log entries. The largest are snapshot chunks and batches of
/// lease renewals.
const PEER_CONTROL_BYTES_MAX: usize = 512 << 10;

/// The gRPC handler of the peer listeners.
pub(super) struct PeerServices {
    peer: peer_server::PeerServer<grpc::peer::PeerService>,
    /// The service without tonic's wrapper, for the RPCs on the path of nearly every client read
    /// and write.
    direct: grpc::peer::PeerService,
    /// Limits partial messages, which unauthenticated hosts can send too.
    request_budget: RequestBudget,
}

impl GrpcHandler for PeerServices {
    fn call(&self, mut request: Request<Incoming>, _: Option<SocketAddr>) -> ResponseFuture {
        match request.extensions_mut().remove::<PeerAuthFlag>() {
            None => self.dispatch(request),
            // The connection is not authenticated yet.
            Some(auth_flag) => {
                Self::new(self.direct.with_auth_flag(auth_flag), self.request_budget.clone()).dispatch(request)
            }
        }
    }
}

impl PeerServices {
    pub(super) fn new(direct: grpc::peer::PeerService, request_budget: RequestBudget) -> Self {
        let peer = peer_server::PeerServer::new(direct.clone())
            .max_decoding_message_size(PEER_CONTROL_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        Self { peer, direct, request_budget }
    }

    fn dispatch(&self, request: Request<Incoming>) -> ResponseFuture {
        let peer = self.direct.clone();
        let request = request.map(|body| PeerBody::new(body, self.request_budget.clone()));
        let (entries_bytes_max, control_bytes_max) = (MESSAGE_BYTES_MAX, PEER_CONTROL_BYTES_MAX);
        match request.uri().path() {
            "/kelson_peer.Peer/Append" => serve_appends(peer, request),
            "/kelson_peer.Peer/Talk" => serve_multiplexed(&peer, request),
            progress::PATH => match request.extensions().get().and_then(ReceivedBytes::take_reports) {
                Some(reports) => Box::pin(std::future::ready(streaming_response(reports.map(Ok)))),
                None => reject(unknown_method(&request, false)),
            },
            "/kelson_peer.Peer/Propose" => {
                self.unary(request, entries_bytes_max, async move |message| peer.serve_proposal(message).await)
            }
            "/kelson_peer.Peer/ReadIndex" => {
                self.unary(request, control_bytes_max, async move |message| peer.read_index(message).await)
            }
            "/kelson_peer.Peer/Confirm" => {
                self.unary(request, control_bytes_max, async move |message| peer.confirm(message).await)
            }
            "/kelson_peer.Peer/Renew" => {
                self.unary(request, control_bytes_max, async move |message| peer.renew(message).await)
            }
            path if service_name(path) == "kelson_peer.Peer" => serve(&self.peer, request.map(Body::new), None),
            _ => reject(unknown_method(&request, false)),
        }
    }

    /// Serves a unary peer call on the fast path, falling back to tonic.
    fn unary<Q, A, R>(
        &self,
        request: Request<PeerBody<Incoming>>,
        bytes_max: usize,
        handle: impl FnOnce(tonic::Request<Q>) -> R + Send + 'static,
    ) -> ResponseFuture
    where
        Q: Message + Default + 'static,
        A: IntoBody,
        R: Future<Output = Result<tonic::Response<A>, tonic::Status>> + Send,
    {
        let mut service = self.peer.clone();
        let (parts, mut body) = request.into_parts();
        Box::pin(async move {
            match unary::read(&mut body, bytes_max).await {
                UnaryRequest::Message(message, _) => {
                    let result = handle(tonic::Request::new(message)).await;
                    unary::respond(result.map(tonic::Response::into_inner))
                }
                UnaryRequest::Fallback(buffered) => {
                    let request = Request::from_parts(parts, Body::new(buffered.chain(body)));
                    let Ok(response) = service.call(request).await;
                    response
                }
            }
        })
    }
}

/// Serves an AppendEntries stream.
fn serve_appends(peer: grpc::peer::PeerService, request: Request<PeerBody<Incoming>>) -> ResponseFuture {
    let requests = peer_stream::RequestStream::<LazyMessage, _>::new(request.into_body(), MESSAGE_BYTES_MAX);
    Box::pin(async move {
        match peer.serve_appends(requests).await {
            Ok(responses) => streaming_response(responses),
            Err(rejection) => rejection.into_http(),
        }
    })
}

/// Serves a peer's multiplexed request stream.
fn serve_multiplexed(peer: &grpc::peer::PeerService, request: Request<PeerBody<Incoming>>) -> ResponseFuture {
    let requests = peer_stream::RequestStream::<Question, _>::new(request.into_body(), MUX_REQUEST_BYTES_MAX);
    Box::pin(std::future::ready(streaming_response(peer.serve_multiplexed(requests))))
}

fn streaming_response<A: Message + 'static>(
    messages: impl Stream<Item = Result<A, tonic::Status>> + Send + 'static,
) -> Response<Body> {
    let body = EncodeBody::new_server(Codec::<A, ()>::default().encoder(), messages, None, Default::default(), None);
    let mut response = Response::new(Body::new(body));
    response.headers_mut().insert(CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
    response
}
