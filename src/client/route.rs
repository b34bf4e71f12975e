//! Where a client's calls go, whichever runtime they are made in.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::runtime::{Handle, Id};
use tokio::sync::watch::Sender;
use tonic::transport::{Channel, Endpoint};

/// Connections to one member that are kept. A process of tests has had many runtimes, and few at a time.
const CONNECTIONS_MAX: usize = 64;

/// The way to one member. A connection stands still when the runtime does in which it was made, and ends with it, so that each runtime
/// has its own.
pub struct ChannelPool {
    endpoint: Endpoint,
    // Guards the list; held for a moment.
    connections: Mutex<Vec<(Id, Channel)>>,
}

impl ChannelPool {
    /// Nothing is connected yet.
    pub fn new(endpoint: Endpoint) -> Arc<Self> {
        Arc::new(Self { endpoint, connections: Mutex::default() })
    }

    /// The connection of the runtime in which this is called.
    pub fn channel(&self) -> Channel {
        let runtime = Handle::current().id();
        let mut connections = self.connections.lock();
        if let Some((_, channel)) = connections.iter().find(|(id, _)| *id == runtime) {
            return channel.clone();
        }
        if connections.len() == CONNECTIONS_MAX {
            connections.remove(0);
        }
        let channel = self.endpoint.connect_lazy();
        connections.push((runtime, channel.clone()));
        channel
    }
}

/// Where calls go. Whoever knows which members run points it to one that does, under clients that go on.
#[derive(Clone, Default)]
pub struct Route(Arc<Sender<Option<Arc<ChannelPool>>>>);

impl Route {
    /// Always to the same member.
    pub fn fixed(pool: Arc<ChannelPool>) -> Self {
        let route = Self::default();
        route.set(Some(pool));
        route
    }

    /// Leads calls there from now on; `None` is to nobody.
    pub fn set(&self, pool: Option<Arc<ChannelPool>>) {
        self.0.send_replace(pool);
    }

    /// Where calls go now.
    pub fn current(&self) -> Option<Arc<ChannelPool>> {
        self.0.borrow().clone()
    }

    /// Returns when calls go to another member than this way leads to.
    pub async fn changed_from(&self, pool: &Arc<ChannelPool>) {
        let mut receiver = self.0.subscribe();
        let is_different = |to: &Option<Arc<ChannelPool>>| to.as_ref().is_some_and(|to| !Arc::ptr_eq(to, pool));
        drop(receiver.wait_for(is_different).await.expect("the route holds the sender"));
    }
}
