//! Temporary listeners of a member that has not started Raft. Used by `cluster_restore`,
//! `former_peers`, `resync` and `self_heal`.

use std::future::{pending, ready};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use kelson_base::clock::Clock;
use kelson_base::config::tls::Side;
use kelson_base::config::{Address, Config, Url};
use tokio::runtime::Handle;
use tokio::sync::watch as channel;
use tokio::task::JoinSet;
use tonic::Status;
use tonic::body::Body;

use crate::api::grpc::limits::request_budget::RequestBudget;
use crate::api::grpc::limits::response_budget::ResponseBudget;
use crate::api::router::{Handler, ResponseFuture};
use crate::bootstrap::Error;
use crate::diagnosis::cluster::WAITING;
use crate::net::conn_limit::ConnLimits;
use crate::net::io_threads::IoThreads;
use crate::net::{listener, socket};
use crate::tls::Transports;

/// Maximum concurrent calls per connection. Every call completes immediately.
const STREAMS_MAX: u32 = 64;
/// Maximum size of a request. The largest lists the secrets presented in this member's name.
pub(super) const REQUEST_BYTES_MAX: usize = 256 << 10;
/// Maximum total size of unread responses.
const UNREAD_BYTES_MAX: usize = 1 << 20;
/// Time for which the client ports stay closed. Clients skip a closed port, so an ordinary repair
/// fails none of their requests.
const CLIENT_PORTS_DELAY: Duration = Duration::from_secs(5);

/// Returns what a member is waiting for.
pub(super) type Needs = Arc<dyn Fn() -> String + Send + Sync>;

/// Serves `peer_port` while `work` runs, and releases all ports afterwards. The client ports pass
/// liveness probes, and give every other request the reason for the wait.
pub(super) async fn serve_while_waiting<T>(
    config: &Config,
    transports: &Transports,
    peer_port: Arc<dyn Handler>,
    needs: Needs,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let mut ports = StartupPorts::new(config, transports);
    ports.listen_for_peers(peer_port)?;
    let serve_clients = async {
        tokio::time::sleep(CLIENT_PORTS_DELAY).await;
        match ports.listen_for_clients(Arc::new(ClientPort(needs))) {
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

struct ClientPort(Needs);

impl Handler for ClientPort {
    fn call(&self, request: Request<Incoming>, _: Option<SocketAddr>) -> ResponseFuture {
        let reason = format!("{WAITING}: {}", (self.0)());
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

/// A set of listeners that close together.
pub(super) struct StartupPorts<'a> {
    config: &'a Config,
    transports: &'a Transports,
    io_threads: Arc<IoThreads>,
    options: listener::Options,
    closed: channel::Sender<bool>,
    accept_tasks: JoinSet<io::Result<()>>,
}

impl<'a> StartupPorts<'a> {
    /// Creates an empty set, which serves on the current runtime.
    pub(super) fn new(config: &'a Config, transports: &'a Transports) -> Self {
        let clock = Clock::system();
        let io_threads = Arc::new(IoThreads::for_peers(&Handle::current(), &clock));
        let budget = RequestBudget::new(REQUEST_BYTES_MAX, ResponseBudget::new(UNREAD_BYTES_MAX));
        let options = listener::Options {
            side: Side::Peer,
            ..listener::Options::new(STREAMS_MAX, ConnLimits::new(config).peers, clock, budget)
        };
        let (closed, accept_tasks) = (channel::Sender::new(false), JoinSet::new());
        Self { config, transports, io_threads, options, closed, accept_tasks }
    }

    /// Serves `handler` on the peer URLs.
    pub(super) fn listen_for_peers(&mut self, handler: Arc<dyn Handler>) -> Result<(), Error> {
        let config = self.config;
        for url in &config.listen_peer_urls {
            let tls = self.transports.peer.clone().filter(|_| url.is_tls());
            let options = listener::Options { tls, ..self.options.clone() };
            self.listen(&with_url_context(url, url.peer_address())?, handler.clone(), options)?;
        }
        Ok(())
    }

    /// Serves `handler` on the client and metrics URLs, which may share ports.
    pub(super) fn listen_for_clients(&mut self, handler: Arc<dyn Handler>) -> Result<(), Error> {
        let (config, mut urls) = (self.config, Vec::new());
        for url in config.listen_client_urls.iter().chain(&config.listen_client_http_urls) {
            urls.push((with_url_context(url, url.listen_address())?, url.is_tls()));
        }
        for url in &config.listen_metrics_urls {
            urls.push((with_url_context(url, url.peer_address())?, url.is_tls()));
        }
        let conn_limit = ConnLimits::new(config).clients;
        while let Some((address, is_tls)) = urls.pop() {
            let has_both = urls.iter().any(|(other, is_other_tls)| *other == address && *is_other_tls != is_tls);
            urls.retain(|(other, _)| *other != address);
            let options = listener::Options {
                tls: self.transports.client.clone().filter(|_| is_tls || has_both),
                allows_plaintext: !is_tls || has_both,
                side: Side::Client,
                conn_limit: conn_limit.clone(),
                ..self.options.clone()
            };
            self.listen(&address, handler.clone(), options)?;
        }
        Ok(())
    }

    fn listen(
        &mut self,
        address: &Address,
        handler: Arc<dyn Handler>,
        options: listener::Options,
    ) -> Result<(), Error> {
        let bound = socket::bind(address, self.config.socket_reuse_port)?;
        let accept = listener::accept(bound, self.io_threads.clone(), handler, options, self.closed.subscribe());
        self.accept_tasks.spawn(accept);
        Ok(())
    }

    /// Releases the ports, so that the member can bind them.
    pub(super) async fn close(self) -> Result<(), Error> {
        self.closed.send_replace(true);
        Ok(self.accept_tasks.join_all().await.into_iter().collect::<io::Result<()>>()?)
    }
}

fn with_url_context(url: &Url, address: Result<Address, String>) -> Result<Address, Error> {
    address.map_err(|reason| Error::Listen { url: url.to_string(), reason })
}

/// Returns a plain-text HTTP response.
pub(super) fn text_response(status: StatusCode, text: &str) -> Response<Body> {
    let mut response = Response::new(Body::new(format!("{text}\n")));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}
