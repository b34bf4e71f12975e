//! Admits health probes to a listener that has reached its connection limit. Used by `listener`.
//!
//! A probe looks like any other client until its request arrives. Connections over the limit
//! therefore get one of a few *overflow slots*, where only a probe is served. A new connection
//! evicts one that has not used its grace period to send a request, so idle clients cannot hold the
//! slots. Until then it waits, with later connections behind it in the listen backlog.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, sleep, timeout};

/// Delay before a connection is served. A gRPC client reconnects at once after a rejected call, and
/// retries that call only once. The retry must find another member, and not the new connection.
pub(crate) const START_DELAY: Duration = Duration::from_millis(25);
/// Time for which an idle connection is safe from eviction. It is shorter if there are few slots,
/// because a probe waits for the idle connections ahead of it.
const IDLE_GRACE_PER_SLOT: Duration = Duration::from_millis(6);
const IDLE_GRACE_MAX: Duration = Duration::from_millis(300);
/// Time for which a TLS handshake that has started is safe from eviction.
pub(crate) const HANDSHAKE_GRACE: Duration = Duration::from_secs(2);
/// Time after which a connection is closed in any case. It outlasts a health check that times out.
pub(crate) const LIFETIME: Duration = Duration::from_secs(20);
/// Interval at which a waiting connection looks for one to evict.
const EVICTION_INTERVAL: Duration = Duration::from_millis(10);

/// Returns true if a request for `path` is served over the connection limit.
pub(crate) fn is_probe(path: &str) -> bool {
    matches!(path, "/health" | "/metrics" | "/grpc.health.v1.Health/Check" | "/grpc.health.v1.Health/List")
        || matches!(path.split('/').nth(1), Some("livez" | "readyz"))
}

/// A set of overflow slots. Clones share them.
#[derive(Clone)]
pub(crate) struct Overflow {
    free: Arc<Semaphore>,
    idle_grace: Duration,
    registry: Arc<Mutex<Registry>>,
}

/// The connections that hold a slot and have not been evicted.
#[derive(Default)]
struct Registry {
    holders: BTreeMap<u64, Holder>,
    next_id: u64,
}

struct Holder {
    safe_until: Instant,
    _evict_on_drop: oneshot::Sender<()>,
}

/// One connection's slot. An evicted connection keeps it until its socket is closed.
pub(crate) struct Slot {
    registry: Arc<Mutex<Registry>>,
    id: u64,
    idle_grace: Duration,
    _permit: OwnedSemaphorePermit,
}

impl Overflow {
    /// Creates `capacity` slots.
    pub(crate) fn new(capacity: usize) -> Self {
        let idle_grace = IDLE_GRACE_MAX.min(IDLE_GRACE_PER_SLOT * capacity as u32);
        Self { free: Arc::new(Semaphore::new(capacity)), idle_grace, registry: Arc::default() }
    }

    /// Waits for a slot. Also returns a future that completes when the connection must be closed.
    pub(crate) async fn acquire(&self) -> (Slot, impl Future<Output = ()> + Send + use<>) {
        let mut acquire = std::pin::pin!(self.free.clone().acquire_owned());
        let permit = loop {
            tokio::select! {
                biased;
                permit = &mut acquire => break permit.expect("the semaphore is never closed"),
                () = async { self.evict_one(); sleep(EVICTION_INTERVAL).await } => {}
            }
        };
        let (evict_on_drop, evicted) = oneshot::channel();
        let mut registry = self.registry.lock();
        let id = registry.next_id;
        registry.next_id += 1;
        let holder = Holder { safe_until: Instant::now() + LIFETIME, _evict_on_drop: evict_on_drop };
        registry.holders.insert(id, holder);
        let expired = async move { timeout(LIFETIME, async { drop(evicted.await) }).await.unwrap_or_default() };
        (Slot { registry: self.registry.clone(), id, idle_grace: self.idle_grace, _permit: permit }, expired)
    }

    /// Evicts the connection whose grace period ended first, if any has.
    fn evict_one(&self) {
        let holders = &mut self.registry.lock().holders;
        if let Some((safe_until, id)) = holders.iter().map(|(id, holder)| (holder.safe_until, *id)).min()
            && safe_until <= Instant::now()
        {
            holders.remove(&id);
        }
    }
}

impl Slot {
    /// Starts a short grace period, because the member now waits for the client.
    pub(crate) fn set_idle(&self) {
        self.set_grace(self.idle_grace);
    }

    /// Replaces the connection's grace period with one that starts now.
    pub(crate) fn set_grace(&self, grace: Duration) {
        if let Some(holder) = self.registry.lock().holders.get_mut(&self.id) {
            holder.safe_until = Instant::now() + grace;
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.registry.lock().holders.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn idle_connection_is_evicted_but_a_probe_is_not() {
        let overflow = Overflow::new(2);
        let (probe, probe_expired) = overflow.acquire().await;
        probe.set_grace(Duration::from_secs(3600));
        let (idle, idle_expired) = overflow.acquire().await;
        idle.set_grace(Duration::ZERO);
        let mut next = std::pin::pin!(overflow.acquire());
        assert!(next.as_mut().now_or_never().is_none(), "the evicted socket is still open");
        assert_eq!((probe_expired.now_or_never(), idle_expired.now_or_never()), (None, Some(())));
        drop(idle);
        drop(next.await);
    }
}
