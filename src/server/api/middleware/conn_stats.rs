//! Per-connection request and byte counters, which show the busiest clients on the status page.
//! Collected only with `--enable-ui`.
//!
//! Each connection writes only its own counters. Rates cover the current period and the one before
//! it, and include the connections that have closed since.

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
pub(crate) const CLIENTS_MAX: usize = 10;
const PERIOD: Duration = Duration::from_secs(3);
/// The most clients whose closed connections are kept apart in one period. Beyond that they are kept
/// by address, and beyond twice as many they are dropped.
const CLOSED_CLIENTS_MAX: usize = 1024;
/// For ranking, this many bytes count as one request.
const BYTES_PER_REQUEST: f64 = 4096.0;

/// Requests, bytes received and bytes sent.
type Counts = [u64; 3];

/// Statistics of a member's client connections.
pub struct ConnStats {
    clock: Clock,
    // Locked when a connection opens or closes, and while sampling.
    registry: Mutex<Registry>,
}

#[derive(Default)]
struct Registry {
    last_id: u64,
    /// Each open connection, with its counts at the start of each period.
    connections: BTreeMap<u64, (Arc<ConnCounters>, [Counts; 2])>,
    /// The previous period and the current one.
    periods: [Period; 2],
}

#[derive(Default)]
struct Period {
    started_at: Duration,
    /// What the connections that are now closed did in this period, with the port of the last one.
    closed: HashMap<(Option<IpAddr>, ClientKey), (Option<SocketAddr>, Counts)>,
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
    /// The user's name, if the client has one.
    pub user: Option<Arc<str>>,
    /// Requests, bytes received and bytes sent, per second.
    pub rates: [f64; 3],
    /// The weight of the connection at `address`.
    busiest_weight: f64,
}

impl ConnStats {
    /// Creates empty statistics.
    pub fn new(clock: Clock) -> Self {
        let periods = [(); 2].map(|()| Period { started_at: clock.now(), ..Period::default() });
        Self { clock, registry: Mutex::new(Registry { periods, ..Registry::default() }) }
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
        registry.connections.insert(id, (counts.clone(), Default::default()));
        Registration { stats: self.clone(), id, counts }
    }

    /// Starts a new period at regular intervals.
    pub(crate) async fn run(&self) -> ! {
        loop {
            tokio::time::sleep(self.clock.until_next(PERIOD)).await;
            self.start_period();
        }
    }

    fn start_period(&self) {
        let mut registry = self.registry.lock();
        registry.periods.swap(0, 1);
        registry.periods[1] = Period { started_at: self.clock.now(), ..Period::default() };
        for (counters, starts) in registry.connections.values_mut() {
            *starts = [starts[1], counters.load()];
        }
    }

    /// Returns the busiest clients. `user_of` names the user of a connection. Takes time linear in
    /// the number of connections.
    pub(crate) fn top_clients(&self, user_of: impl Fn(&Credentials) -> Option<Arc<str>>) -> Vec<ClientRates> {
        let registry = self.registry.lock();
        let seconds = self.clock.now().saturating_sub(registry.periods[0].started_at).as_secs_f64().max(1.0);
        let open = registry.connections.values().map(|(counters, [start, _])| {
            (counters.address, counters.client_key.lock().clone(), since(counters.load(), *start), 1)
        });
        let closed = registry.periods.iter().flat_map(|period| &period.closed);
        let closed = closed.map(|((_, client_key), (address, counts))| (*address, client_key.clone(), *counts, 0));
        let connections: Vec<_> = open.chain(closed).collect();
        drop(registry);
        let mut clients = HashMap::<_, ClientRates>::new();
        for (address, ClientKey { user_agent, credentials }, counts, open_count) in connections {
            let key = (address.map(|address| address.ip()), user_agent, user_of(&credentials));
            let client = clients.entry(key).or_insert_with_key(|(_, user_agent, user)| ClientRates {
                address,
                user_agent: user_agent.clone(),
                user: user.clone(),
                ..ClientRates::default()
            });
            let rates = counts.map(|count| count as f64 / seconds);
            client.connections += open_count;
            client.rates = std::array::from_fn(|index| client.rates[index] + rates[index]);
            if weight(rates) > client.busiest_weight {
                (client.address, client.busiest_weight) = (address, weight(rates));
            }
        }
        let mut clients = Vec::from_iter(clients.into_values());
        // Break ties, such as between idle clients, by connection count.
        clients.sort_by(|a, b| weight(b.rates).total_cmp(&weight(a.rates)).then(b.connections.cmp(&a.connections)));
        clients.truncate(CLIENTS_MAX);
        clients
    }
}

/// Returns the rank of a client with these [rates](ClientRates::rates).
pub(crate) fn weight([requests, received_bytes, sent_bytes]: [f64; 3]) -> f64 {
    requests + (received_bytes + sent_bytes) / BYTES_PER_REQUEST
}

fn since(counts: Counts, start: Counts) -> Counts {
    std::array::from_fn(|index| counts[index] - start[index])
}

impl Period {
    fn add_closed(&mut self, counters: &ConnCounters, counts: Counts) {
        let client_key = if self.closed.len() < CLOSED_CLIENTS_MAX {
            counters.client_key.lock().clone()
        } else {
            ClientKey::default()
        };
        let key = (counters.address.map(|address| address.ip()), client_key);
        if counts != Counts::default() && (self.closed.len() < 2 * CLOSED_CLIENTS_MAX || self.closed.contains_key(&key))
        {
            let (address, sum) = self.closed.entry(key).or_default();
            (*address, *sum) = (counters.address, std::array::from_fn(|index| sum[index] + counts[index]));
        }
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
        let mut registry = self.stats.registry.lock();
        if let Some((counters, [previous, current])) = registry.connections.remove(&self.id) {
            registry.periods[0].add_closed(&counters, since(current, previous));
            registry.periods[1].add_closed(&counters, since(counters.load(), current));
        }
    }
}

/// Adds to a single-writer counter, which is cheaper than `fetch_add`.
fn add(count: &AtomicU64, delta: u64) -> u64 {
    let sum = count.load(Relaxed) + delta;
    count.store(sum, Relaxed);
    sum
}

impl ConnCounters {
    fn load(&self) -> Counts {
        [&self.requests, &self.received_bytes, &self.sent_bytes].map(|count| count.load(Relaxed))
    }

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
    fn rates_are_current_and_include_closed_connections() {
        let clock = Clock::system();
        let stats = Arc::new(ConnStats::new(clock.clone()));
        let send = |connection: &Registration, user_agent: &str, count: usize| {
            let request = Request::builder().header("user-agent", user_agent).body(()).unwrap();
            (0..count).for_each(|_| connection.counts().record_request(&request));
        };
        let register = |port: u16| stats.register(Some(SocketAddr::from(([10, 0, 0, 1], port))));
        let start_period_after = |days: i64| {
            clock.skew(days * 86_400 * 1_000_000_000);
            stats.start_period();
        };
        let ranking = || {
            let clients = stats.top_clients(|_| None).into_iter();
            let per_day = |client: &ClientRates| (client.rates[0] * 86_400.0).round();
            Vec::from_iter(clients.map(|client| (client.address.unwrap().port(), client.connections, per_day(&client))))
        };
        let (old, formerly_busy) = (register(1), register(2));
        send(&formerly_busy, "a", 1000);
        start_period_after(60);
        send(&old, "b", 40);
        (0..20).for_each(|_| send(&register(3), "short", 1));
        start_period_after(2);
        assert_eq!(ranking(), [(1, 1, 20.0), (3, 0, 10.0), (2, 1, 0.0)]);
        drop((old, formerly_busy));
        assert_eq!(ranking(), [(1, 0, 20.0), (3, 0, 10.0)]);
        start_period_after(2);
        assert_eq!(ranking(), []);
    }
}
