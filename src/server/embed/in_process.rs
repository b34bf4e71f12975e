//! Access to a member from its own process, without sockets.
//!
//! The built-in client makes [direct calls](crate::client::direct). tonic's channel type is
//! always an HTTP/2 connection.
//!
//! A channel speaks HTTP/2 over an in-memory pipe. Calls therefore run on the member's threads,
//! under the same authentication, budgets and flow control as remote calls, and the host never
//! holds a reference into the member's state.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use http::{Request, Uri};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use kelson_base::config::Config;
use kelson_base::task;
use tokio::io::DuplexStream;
use tokio::sync::mpsc;
use tonic::transport::{Channel, Endpoint};

use super::{Error, Server};
use crate::api::router::{GrpcHandler, ResponseFuture, Router};
use crate::api::services::direct::Backend;
use crate::client::direct::DirectServer;
use crate::client::{ChannelPool, Client, Route};
use crate::net::listener;
use crate::net::write_coalesce::TrafficCounters;

/// Bytes that a pipe buffers in each direction.
const PIPE_BYTES_MAX: usize = 256 << 10;
/// Pipes that wait to be accepted. Further channels wait to connect.
const BACKLOG_MAX: usize = 128;
/// A channel's receive windows. With hyper's defaults, three unread watches would use up the
/// connection's window and block all other calls. With these, it takes 1,024.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;

/// Hands the member its end of new pipes. Channels refer to it weakly, because the queue holds a
/// waker, which would keep the descriptors of the member's runtime open.
pub(super) type Backlog = mpsc::Sender<DuplexStream>;

impl Server {
    /// Opens or creates a durable member in `data_dir`, with the settings of [`Config::embedded`].
    /// Every write is synced to disk before it is acknowledged.
    ///
    /// # Errors
    /// Fails if the directory is in use, unreadable or corrupt beyond repair. See [`Error`].
    pub async fn open_dir(data_dir: impl Into<PathBuf>) -> Result<Self, Error> {
        Self::start(Config::embedded(data_dir)).await
    }

    /// Returns a channel to all of this member's gRPC client services. It needs no listener. Each
    /// call of this method makes a connection, which the channel's clones share.
    ///
    /// The channel has no privileges and no client certificate. If authentication is enabled, log
    /// in with a password.
    ///
    /// The channel does not keep the member running. Once the member has stopped, calls fail with
    /// `Unavailable` and "etcdserver: server stopped", also if its directory is opened again. A
    /// call that races with the stop may get a transport error instead.
    ///
    /// # Panics
    /// Panics outside a tokio runtime. The channel works only while that runtime is running.
    pub fn channel(&self) -> Channel {
        new_channel(self.backlog())
    }

    /// Returns a client that calls this member's services directly, under the same rules as on a
    /// socket. It has no privileges, and does not keep the member running.
    ///
    /// Once the member has stopped, the client connects to [`Server::client_endpoint`] if that is
    /// an `http://` URL, so that it finds a restarted member. Otherwise its calls fail.
    pub fn client(&self) -> Client {
        let (direct, backlog) = (self.direct.as_ref().map(DirectServer::client), self.backlog());
        let url = Some(self.client_endpoint()).filter(|url| url.starts_with("http://"));
        let endpoint = url.map(|url| Endpoint::from_shared(url).expect("a member's own address is a URL"));
        let connect = move || endpoint.as_ref().map_or_else(|| new_channel(backlog.clone()), Endpoint::connect_lazy);
        Client::with_route(Route::fixed(ChannelPool::with_factory(direct, connect)))
    }

    fn backlog(&self) -> Weak<Backlog> {
        self.client_listeners.pipes.as_ref().map_or_else(Weak::new, Arc::downgrade)
    }

    /// Starts to accept channels and direct calls. They close together with the client ports.
    pub(super) fn listen_in_process(&mut self, config: &Config, traffic: TrafficCounters) {
        let options = listener::Options {
            // A pipe cannot fail silently, and an idle host runtime would not respond to pings.
            keepalive_interval: Duration::ZERO,
            traffic: Some(traffic),
            conn_stats: self.services.conn_stats(),
            ..self.base_options(config, &self.conn_limits.clients)
        };
        let mut services = self.services.client_grpc();
        if config.listen_peer_urls.is_empty() {
            services = Arc::new(WithoutPeers(services));
        }
        let handler = Router { services: Some(services), endpoints: None };
        let (pipes, backlog) = mpsc::channel(BACKLOG_MAX);
        let draining = self.client_listeners.watch_closed();
        let accept = listener::pipe::accept(backlog, self.io_threads.clone(), Arc::new(handler), options, draining);
        self.client_listeners.add(task::spawn_on(self.raft.handle(), accept));
        self.client_listeners.pipes = Some(Arc::new(pipes));
        self.direct = Backend::new(&self.services).map(|backend| DirectServer::new(backend, self.io_threads.clone()));
    }
}

fn new_channel(backlog: Weak<Backlog>) -> Channel {
    // The host name is only a header value. It is never resolved.
    Endpoint::from_static("http://localhost")
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .connect_with_connector_lazy(tower::service_fn(move |_: Uri| connect(backlog.clone())))
}

async fn connect(backlog: Weak<Backlog>) -> io::Result<TokioIo<DuplexStream>> {
    // tonic reports a connector's error as `Unavailable`, with this text.
    let stopped = || io::Error::other("etcdserver: server stopped");
    let backlog = backlog.upgrade().ok_or_else(stopped)?;
    let (client_end, member_end) = tokio::io::duplex(PIPE_BYTES_MAX);
    backlog.send(member_end).await.map_err(|_| stopped())?;
    Ok(TokioIo::new(client_end))
}

/// The services of a member that has no peer listener. Rejects `MemberAdd`, because the new member
/// could never join.
struct WithoutPeers(Arc<dyn GrpcHandler>);

impl GrpcHandler for WithoutPeers {
    fn call(&self, request: Request<Incoming>, remote_addr: Option<SocketAddr>) -> ResponseFuture {
        if request.uri().path() != "/etcdserverpb.Cluster/MemberAdd" {
            return self.0.call(request, remote_addr);
        }
        let reason = "etcdserver: this member has no peer listener; set listen_peer_urls before adding a member";
        Box::pin(std::future::ready(tonic::Status::failed_precondition(reason).into_http()))
    }
}
