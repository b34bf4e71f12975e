//! Routes a client's calls to a member, from any tokio runtime.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::runtime::{Handle, Id};
use tokio::sync::watch::Sender;
use tonic::transport::{Channel, Endpoint};

/// Maximum cached connections per member. A test process creates many runtimes, but uses few at a
/// time.
const CONNECTIONS_MAX: usize = 64;

/// The channels to one member, one per runtime. A channel works only while the runtime that created
/// it is running.
pub struct ChannelPool {
    factory: Box<dyn Fn() -> Channel + Send + Sync>,
    // Oldest first.
    connections: Mutex<Vec<(Id, Channel)>>,
}

impl ChannelPool {
    /// Creates an empty pool.
    pub fn new(endpoint: Endpoint) -> Arc<Self> {
        Self::with_factory(move || endpoint.connect_lazy())
    }

    /// Creates an empty pool that gets its channels from `factory`.
    pub fn with_factory(factory: impl Fn() -> Channel + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self { factory: Box::new(factory), connections: Mutex::default() })
    }

    /// Returns the channel for the current runtime.
    pub fn channel(&self) -> Channel {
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
pub struct Route(Arc<Sender<Option<Arc<ChannelPool>>>>);

impl Route {
    /// Creates a route to a single member.
    pub fn fixed(pool: Arc<ChannelPool>) -> Self {
        let route = Self::default();
        route.set(Some(pool));
        route
    }

    /// Sends future calls to `pool`. `None` means that no member is available.
    pub fn set(&self, pool: Option<Arc<ChannelPool>>) {
        self.0.send_replace(pool);
    }

    /// Returns the current destination.
    pub fn current(&self) -> Option<Arc<ChannelPool>> {
        self.0.borrow().clone()
    }

    /// Waits until the route points to a pool other than `pool`.
    pub async fn changed_from(&self, pool: &Arc<ChannelPool>) {
        let mut receiver = self.0.subscribe();
        let is_different = |to: &Option<Arc<ChannelPool>>| to.as_ref().is_some_and(|to| !Arc::ptr_eq(to, pool));
        drop(receiver.wait_for(is_different).await.expect("the route holds the sender"));
    }
}
