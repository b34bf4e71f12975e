//! A minimal peer listener that runs while `resync` fetches data.
//!
//! A peer sends its data only to members, and authenticates a member by calling back to its peer
//! URL (see `raft::guards::peer_auth`). This listener serves that `Confirm` call and rejects all
//! others.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, Response};
use hyper::body::Incoming;
use tokio::runtime::Handle;
use tokio::sync::watch as channel;
use tokio::task::JoinSet;
use tonic::Status;
use tonic::body::Body;
use tonic::server::{Grpc, UnaryService};

use crate::api::grpc::limits::request_budget::RequestBudget;
use crate::api::grpc::limits::response_budget::ResponseBudget;
use crate::api::router::Handler;
use crate::base::clock::Clock;
use crate::bootstrap::Error;
use crate::config::Config;
use crate::config::tls::Side;
use crate::net::conn_limit::ConnLimits;
use crate::net::io_threads::IoThreads;
use crate::net::{listener, socket};
use crate::proto::{Codec, peer};
use crate::raft::resync::ResyncClient;
use crate::tls::Transports;

/// Maximum concurrent calls per connection. Every call completes immediately.
const STREAMS_MAX: u32 = 64;
/// Maximum size of a request, which lists the secrets presented in this member's name.
const REQUEST_BYTES_MAX: usize = 256 << 10;
/// Maximum total size of unread responses.
const UNREAD_BYTES_MAX: usize = 1 << 20;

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
    let clock = Clock::system();
    let io_threads = Arc::new(IoThreads::for_peers(&Handle::current(), &clock));
    let options = listener::Options {
        max_concurrent_streams: STREAMS_MAX,
        keepalive_interval: Duration::ZERO,
        keepalive_timeout: Duration::ZERO,
        ping_min_interval: None,
        preface_timeout: listener::PREFACE_TIMEOUT,
        header_timeout: listener::HEADER_TIMEOUT,
        traffic: None,
        conn_stats: None,
        tls: None,
        allows_plaintext: false,
        side: Side::Peer,
        conn_limit: ConnLimits::new(config.max_connections).peers,
        clock,
        request_budget: RequestBudget::new(REQUEST_BYTES_MAX, ResponseBudget::new(UNREAD_BYTES_MAX)),
    };
    let (closed, mut accept_tasks) = (channel::Sender::new(false), JoinSet::new());
    for url in &config.listen_peer_urls {
        let address = url.peer_address().map_err(|reason| Error::Listen { url: url.to_string(), reason })?;
        let listener = socket::bind(&address, config.socket_reuse_port)?;
        let options = listener::Options { tls: transports.peer.clone().filter(|_| url.is_tls()), ..options.clone() };
        accept_tasks.spawn(listener::accept(
            listener,
            io_threads.clone(),
            ConfirmService(fetcher.clone()),
            options,
            closed.subscribe(),
        ));
    }
    let fetch_result = fetch.await;
    closed.send_replace(true);
    let accept_result: Result<(), _> = accept_tasks.join_all().await.into_iter().collect();
    fetch_result.and(accept_result.map_err(Error::from))
}

/// Confirms whether a secret belongs to this member.
#[derive(Clone)]
struct ConfirmService(Arc<ResyncClient>);

impl Handler for ConfirmService {
    fn call(
        &self,
        request: Request<Incoming>,
        _: Option<SocketAddr>,
    ) -> impl Future<Output = Response<Body>> + Send + use<> {
        let service = self.clone();
        async move {
            match request.uri().path() {
                "/kelson_peer.Peer/Confirm" => {
                    let mut grpc = Grpc::new(Codec::default()).max_decoding_message_size(REQUEST_BYTES_MAX);
                    grpc.unary(service, request).await
                }
                // Makes the peer fall back to unary calls.
                "/kelson_peer.Peer/Talk" => Status::unimplemented("Talk").into_http(),
                _ => resyncing_status().into_http(),
            }
        }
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
