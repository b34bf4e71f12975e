//! Routes a client's calls to a member, from any tokio runtime.

use std::sync::Arc;

use http::uri::PathAndQuery;
use kelson_base::proto::Codec;
use parking_lot::Mutex;
use tokio::runtime::{Handle, Id};
use tokio::sync::watch::Sender;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

use super::direct::DirectClient;
use crate::api::services::direct::Unary;

/// Maximum cached connections per member. A test process creates many runtimes, but uses few at a
/// time.
const CONNECTIONS_MAX: usize = 64;

/// The channels to one member, one per runtime. A channel works only while the runtime that created
/// it is running.
pub(crate) struct ChannelPool {
    /// Replaces the channels while a member of this process is running.
    direct: Option<DirectClient>,
    factory: Box<dyn Fn() -> Channel + Send + Sync>,
    // Oldest first.
    connections: Mutex<Vec<(Id, Channel)>>,
}

impl ChannelPool {
    /// Creates an empty pool.
    pub(crate) fn new(endpoint: Endpoint) -> Arc<Self> {
        Self::with_factory(None, move || endpoint.connect_lazy())
    }

    /// Creates an empty pool that gets its channels from `factory`.
    pub(crate) fn with_factory(
        direct: Option<DirectClient>,
        factory: impl Fn() -> Channel + Send + Sync + 'static,
    ) -> Arc<Self> {
        Arc::new(Self { direct, factory: Box::new(factory), connections: Mutex::default() })
    }

    /// Returns the handle for direct calls, if the member accepts them.
    pub(crate) fn direct(&self) -> Option<&DirectClient> {
        self.direct.as_ref().filter(|direct| direct.is_open())
    }

    /// Makes a call, directly if possible.
    pub(crate) async fn call<Q: Unary>(&self, request: Q) -> Result<Q::Response, Status> {
        match self.direct() {
            Some(direct) => direct.call(request).await,
            // Boxed, because it would dominate the size of this future.
            None => Box::pin(self.call_remote(request)).await,
        }
    }

    async fn call_remote<Q: Unary>(&self, request: Q) -> Result<Q::Response, Status> {
        let mut grpc = Grpc::new(self.channel()).max_decoding_message_size(usize::MAX);
        grpc.ready().await.map_err(|error| Status::unknown(format!("Service was not ready: {error}")))?;
        Ok(grpc.unary(Request::new(request), PathAndQuery::from_static(Q::PATH), Codec::default()).await?.into_inner())
    }

    /// Returns the channel for the current runtime.
    pub(crate) fn channel(&self) -> Channel {
        let runtime = Handle::current().id();
        let mut connections = self.connections.lock();
        if let Some((_, channel)) = connections.iter().find(|(id, _)| *id == runtime) {
            return channel.clone();
        }
        if connections.len() == CONNECTIONS_MAX {
            connections.remove(0);
        }
        let channel = (self.factory)();
        connections.push((runtime, channel.clone()));
        channel
    }
}

/// The member that a group of clients currently uses. The test cluster updates it to fail the
/// clients over.
#[derive(Clone, Default)]
pub(crate) struct Route(Arc<Sender<Option<Arc<ChannelPool>>>>);

impl Route {
    /// Creates a route to a single member.
    pub(crate) fn fixed(pool: Arc<ChannelPool>) -> Self {
        let route = Self::default();
        route.set(Some(pool));
        route
    }

    /// Sends future calls to `pool`. `None` means that no member is available.
    pub(crate) fn set(&self, pool: Option<Arc<ChannelPool>>) {
        self.0.send_replace(pool);
    }

    /// Returns the current destination.
    pub(crate) fn current(&self) -> Option<Arc<ChannelPool>> {
        self.0.borrow().clone()
    }

    /// Waits until the route points to a pool other than `pool`.
    pub(crate) async fn changed_from(&self, pool: &Arc<ChannelPool>) {
        let mut receiver = self.0.subscribe();
        let is_different = |to: &Option<Arc<ChannelPool>>| to.as_ref().is_some_and(|to| !Arc::ptr_eq(to, pool));
        drop(receiver.wait_for(is_different).await.expect("the route holds the sender"));
    }
}
