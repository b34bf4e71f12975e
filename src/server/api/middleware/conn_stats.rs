//! Per-connection request and byte counters, which show the busiest clients on the status page.
//! Collected only with `--enable-ui`.
//!
//! Each connection writes only its own counters. A reader computes rates from the change since the
//! previous sample.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use http::{HeaderValue, Request, header};
use kelson_base::clock::Clock;
use parking_lot::Mutex;

use crate::api::grpc::authn::Credentials;

/// Maximum number of clients reported.
const CLIENTS_MAX: usize = 10;
/// A sample is reused for this long.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// For ranking, this many bytes count as one request.
const BYTES_PER_REQUEST: f64 = 4096.0;

/// Statistics of a member's open client connections.
pub struct ConnStats {
    clock: Clock,
    // Locked when a connection opens or closes, and while sampling.
    registry: Mutex<Registry>,
}

#[derive(Default)]
struct Registry {
    last_id: u64,
    connections: BTreeMap<u64, TrackedConnection>,
    /// The time and result of the last sample.
    last_sample: Option<(Duration, Arc<[ClientRates]>)>,
}

struct TrackedConnection {
    counts: Arc<ConnCounters>,
    /// The time and counter values of the previous sample.
    baseline: (Duration, [u64; 3]),
}

/// The counters of one connection. Only the connection's task writes them.
pub(crate) struct ConnCounters {
    address: Option<SocketAddr>,
    requests: AtomicU64,
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
    // Updated at exponentially growing intervals; read when sampling.
    client_key: Mutex<ClientKey>,
}

/// Distinguishes clients that share an IP address.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct ClientKey {
    user_agent: Option<HeaderValue>,
    credentials: Credentials,
}

/// Keeps a connection in the statistics until it is dropped.
pub(crate) struct Registration {
    stats: Arc<ConnStats>,
    id: u64,
    counts: Arc<ConnCounters>,
}

/// A client's per-second rates, summed over its connections.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClientRates {
    /// Address of the busiest connection; `None` for a Unix socket.
    pub address: Option<SocketAddr>,
    /// Number of open connections.
    pub connections: usize,
    /// The `User-Agent` header, such as `grpc-go/1.71.0`.
    pub(crate) user_agent: Option<HeaderValue>,
    /// The credentials, used to look up the user name.
    pub credentials: Credentials,
    /// Requests started per second.
    pub requests: f64,
    /// Bytes received from the client per second.
    pub(crate) received_bytes: f64,
    /// Bytes sent to the client per second.
    pub(crate) sent_bytes: f64,
    /// The weight of the connection at `address`.
    busiest_weight: f64,
}

impl ConnStats {
    /// Creates empty statistics.
    pub fn new(clock: Clock) -> Self {
        Self { clock, registry: Mutex::default() }
    }

    /// Starts tracking a new connection.
    pub(crate) fn register(self: &Arc<Self>, address: Option<SocketAddr>) -> Registration {
        let counts = Arc::new(ConnCounters {
            address,
            requests: AtomicU64::new(0),
            received_bytes: AtomicU64::new(0),
            sent_bytes: AtomicU64::new(0),
            client_key: Mutex::default(),
        });
        let mut registry = self.registry.lock();
        registry.last_id += 1;
        let id = registry.last_id;
        registry
            .connections
            .insert(id, TrackedConnection { counts: counts.clone(), baseline: (self.clock.now(), [0; 3]) });
        Registration { stats: self.clone(), id, counts }
    }

    /// Returns the busiest clients since the previous sample. Takes time linear in the number of
    /// connections.
    pub(crate) fn top_clients(&self) -> Arc<[ClientRates]> {
        let now = self.clock.now();
        let mut registry = self.registry.lock();
        if let Some((sampled_at, clients)) = &registry.last_sample
            && now.saturating_sub(*sampled_at) < SAMPLE_INTERVAL
        {
            return clients.clone();
        }
        let mut clients = HashMap::<(Option<IpAddr>, ClientKey), ClientRates>::new();
        for connection in registry.connections.values_mut() {
            let (address, client_key) = (connection.counts.address, connection.counts.client_key.lock().clone());
            let [requests, received_bytes, sent_bytes] = connection.sample_rates(now);
            let client = clients.entry((address.map(|address| address.ip()), client_key)).or_default();
            client.connections += 1;
            client.requests += requests;
            client.received_bytes += received_bytes;
            client.sent_bytes += sent_bytes;
            let weight = weight(requests, received_bytes + sent_bytes);
            if client.connections == 1 || weight > client.busiest_weight {
                (client.address, client.busiest_weight) = (address, weight);
            }
        }
        let mut clients: Vec<ClientRates> = clients
            .into_iter()
            .map(|((_, client_key), client)| ClientRates {
                user_agent: client_key.user_agent,
                credentials: client_key.credentials,
                ..client
            })
            .collect();
        // Break ties, such as between idle clients, by connection count.
        clients.sort_by(|a, b| b.weight().total_cmp(&a.weight()).then(b.connections.cmp(&a.connections)));
        clients.truncate(CLIENTS_MAX);
        let clients: Arc<[ClientRates]> = clients.into();
        registry.last_sample = Some((now, clients.clone()));
        clients
    }
}

fn weight(requests: f64, bytes: f64) -> f64 {
    requests + bytes / BYTES_PER_REQUEST
}

impl ClientRates {
    fn weight(&self) -> f64 {
        weight(self.requests, self.received_bytes + self.sent_bytes)
    }
}

impl TrackedConnection {
    /// Returns the per-second rates since the previous call.
    fn sample_rates(&mut self, now: Duration) -> [f64; 3] {
        let ConnCounters { requests, received_bytes, sent_bytes, .. } = &*self.counts;
        let counts = [requests, received_bytes, sent_bytes].map(|count| count.load(Relaxed));
        let (sampled_at, baseline) = std::mem::replace(&mut self.baseline, (now, counts));
        let seconds = now.saturating_sub(sampled_at).max(SAMPLE_INTERVAL).as_secs_f64();
        std::array::from_fn(|index| (counts[index] - baseline[index]) as f64 / seconds)
    }
}

impl Registration {
    /// Returns the connection's counters.
    pub(crate) fn counts(&self) -> Arc<ConnCounters> {
        self.counts.clone()
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.stats.registry.lock().connections.remove(&self.id);
    }
}

/// Adds to a single-writer counter, which is cheaper than `fetch_add`.
fn add(count: &AtomicU64, delta: u64) -> u64 {
    let sum = count.load(Relaxed) + delta;
    count.store(sum, Relaxed);
    sum
}

impl ConnCounters {
    /// Counts a request.
    pub(crate) fn record_request<B>(&self, request: &Request<B>) {
        // The first request may be a login without a token, and credentials rarely change later.
        if add(&self.requests, 1).is_power_of_two() {
            let user_agent = request.headers().get(header::USER_AGENT).cloned();
            *self.client_key.lock() = ClientKey {
                user_agent,
                credentials: Credentials::from_headers(request.headers(), request.extensions()),
            };
        }
    }

    /// Counts bytes received from the client.
    pub(crate) fn record_received(&self, bytes: usize) {
        add(&self.received_bytes, bytes as u64);
    }

    /// Counts bytes sent to the client.
    pub(crate) fn record_sent(&self, bytes: usize) {
        add(&self.sent_bytes, bytes as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_ranked_by_activity_since_last_sample() {
        let clock = Clock::system();
        let stats = Arc::new(ConnStats::new(clock.clone()));
        let request = |user_agent: &str| Request::builder().header("user-agent", user_agent).body(()).unwrap();
        let register = |address: &str| stats.register(Some(address.parse().unwrap()));
        let (idle, busy, busier) = (register("10.0.0.1:1"), register("10.0.0.2:2"), register("10.0.0.2:3"));
        let busy_work = |requests: usize| {
            (0..requests).for_each(|_| busy.counts().record_request(&request("go")));
            (0..requests * 2).for_each(|_| busier.counts().record_request(&request("go")));
        };
        idle.counts().record_request(&request("python"));
        busy_work(50);
        clock.skew(10_000_000_000);
        let clients = stats.top_clients();
        let summary: Vec<_> =
            clients.iter().map(|client| (client.address.unwrap().port(), client.connections)).collect();
        assert_eq!(summary, [(3, 2), (1, 1)], "grouped by client, showing the busiest connection");
        assert!((7.0..=15.0).contains(&clients[0].requests), "{clients:?}");
        assert_eq!(clients[0].user_agent.as_ref().unwrap(), "go");
        clock.skew(10_000_000_000);
        idle.counts().record_sent(10 << 20);
        drop(busier);
        let clients = stats.top_clients();
        assert_eq!(clients[0].address.unwrap().port(), 1, "bytes count, and earlier activity does not: {clients:?}");
        assert_eq!((clients[1].connections, clients[1].requests), (1, 0.0));
        drop((idle, busy));
        assert!(Arc::ptr_eq(&clients, &stats.top_clients()), "a recent sample is reused");
        assert!(stats.registry.lock().connections.is_empty());
    }
}
