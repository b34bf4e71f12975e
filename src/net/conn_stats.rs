//! Who loads a member now: what the connections of its clients ask for and carry. For the status page, and only where that is
//! on.
//!
//! Each connection counts for itself, where nobody else writes. Whoever wants to know who does most compares all of them with
//! what they had when somebody last looked.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use http::{HeaderValue, Request, header};
use parking_lot::Mutex;

use crate::api::grpc::authn::Credentials;
use crate::base::clock::Clock;

/// Clients that are told of.
const CLIENTS_MAX: usize = 10;
/// Whoever looks again so soon is told the same.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// So many bytes weigh as much as a request.
const BYTES_PER_REQUEST: f64 = 4096.0;

/// The open connections of a member's clients.
pub struct Load {
    clock: Clock,
    // Guards the connections; held when one begins or ends, and while somebody looks.
    looked: Mutex<Looked>,
}

#[derive(Default)]
struct Looked {
    opened: u64,
    open: BTreeMap<u64, Open>,
    /// When, and what there was to see.
    last: Option<(Duration, Arc<[Client]>)>,
}

struct Open {
    counts: Arc<Counts>,
    /// What it had, and when.
    before: (Duration, [u64; 3]),
}

/// What a connection has done. Only its own task writes to it.
pub struct Counts {
    from: Option<SocketAddr>,
    requests: AtomicU64,
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
    // Written ever more seldom, read when somebody looks.
    who: Mutex<Who>,
}

/// What tells one client from another at the same address.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct Who {
    agent: Option<HeaderValue>,
    credentials: Credentials,
}

/// A connection that is counted, until this is dropped.
pub struct Registration {
    load: Arc<Load>,
    number: u64,
    counts: Arc<Counts>,
}

/// What a client does by the second, on all of its connections.
#[derive(Clone, Debug, Default)]
pub struct Client {
    /// Of the connection that does most; `None` is at a Unix socket.
    pub from: Option<SocketAddr>,
    /// How many there are.
    pub connections: usize,
    /// What it calls itself, such as `grpc-go/1.71.0`.
    pub agent: Option<HeaderValue>,
    /// By which its user can be found.
    pub credentials: Credentials,
    /// Requests that began.
    pub requests: f64,
    /// Bytes that came from it.
    pub received_bytes: f64,
    /// Bytes that went to it.
    pub sent_bytes: f64,
    /// How much of `weight` is the connection's at `from`.
    most: f64,
}

impl Load {
    /// Nobody is connected.
    pub fn new(clock: Clock) -> Self {
        Self { clock, looked: Mutex::default() }
    }

    /// A new connection.
    pub fn connected(self: &Arc<Self>, from: Option<SocketAddr>) -> Registration {
        let counts = Arc::new(Counts {
            from,
            requests: AtomicU64::new(0),
            received_bytes: AtomicU64::new(0),
            sent_bytes: AtomicU64::new(0),
            who: Mutex::default(),
        });
        let mut looked = self.looked.lock();
        looked.opened += 1;
        let number = looked.opened;
        looked.open.insert(number, Open { counts: counts.clone(), before: (self.clock.now(), [0; 3]) });
        Registration { load: self.clone(), number, counts }
    }

    /// Those who do most, since somebody last looked. Takes as long as there are connections.
    pub fn look(&self) -> Arc<[Client]> {
        let now = self.clock.now();
        let mut looked = self.looked.lock();
        if let Some((last, clients)) = &looked.last
            && now.saturating_sub(*last) < LOOK_INTERVAL
        {
            return clients.clone();
        }
        let mut clients = HashMap::<(Option<IpAddr>, Who), Client>::new();
        for open in looked.open.values_mut() {
            let (from, who) = (open.counts.from, open.counts.who.lock().clone());
            let [requests, received_bytes, sent_bytes] = open.since_before(now);
            let client = clients.entry((from.map(|from| from.ip()), who)).or_default();
            client.connections += 1;
            client.requests += requests;
            client.received_bytes += received_bytes;
            client.sent_bytes += sent_bytes;
            let weight = weight(requests, received_bytes + sent_bytes);
            if client.connections == 1 || weight > client.most {
                (client.from, client.most) = (from, weight);
            }
        }
        let mut clients: Vec<Client> = clients
            .into_iter()
            .map(|((_, who), client)| Client { agent: who.agent, credentials: who.credentials, ..client })
            .collect();
        // Of those who do nothing the ones with the most connections.
        clients.sort_by(|a, b| b.weight().total_cmp(&a.weight()).then(b.connections.cmp(&a.connections)));
        clients.truncate(CLIENTS_MAX);
        let clients: Arc<[Client]> = clients.into();
        looked.last = Some((now, clients.clone()));
        clients
    }
}

fn weight(requests: f64, bytes: f64) -> f64 {
    requests + bytes / BYTES_PER_REQUEST
}

impl Client {
    fn weight(&self) -> f64 {
        weight(self.requests, self.received_bytes + self.sent_bytes)
    }
}

impl Open {
    /// What it did by the second since this was last asked.
    fn since_before(&mut self, now: Duration) -> [f64; 3] {
        let Counts { requests, received_bytes, sent_bytes, .. } = &*self.counts;
        let counts = [requests, received_bytes, sent_bytes].map(|count| count.load(Relaxed));
        let (at, before) = std::mem::replace(&mut self.before, (now, counts));
        let seconds = now.saturating_sub(at).max(LOOK_INTERVAL).as_secs_f64();
        std::array::from_fn(|number| (counts[number] - before[number]) as f64 / seconds)
    }
}

impl Registration {
    /// Where the connection counts.
    pub fn counts(&self) -> Arc<Counts> {
        self.counts.clone()
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.load.looked.lock().open.remove(&self.number);
    }
}

/// Cheaper than an addition that others may do at the same time.
fn add(count: &AtomicU64, more: u64) -> u64 {
    let sum = count.load(Relaxed) + more;
    count.store(sum, Relaxed);
    sum
}

impl Counts {
    /// Counts a request.
    pub fn request<B>(&self, request: &Request<B>) {
        // The first one may be a login, and nobody changes often.
        if add(&self.requests, 1).is_power_of_two() {
            let agent = request.headers().get(header::USER_AGENT).cloned();
            *self.who.lock() = Who { agent, credentials: Credentials::of(request.headers(), request.extensions()) };
        }
    }

    /// Counts bytes that came.
    pub fn received(&self, bytes: usize) {
        add(&self.received_bytes, bytes as u64);
    }

    /// Counts bytes that went.
    pub fn sent(&self, bytes: usize) {
        add(&self.sent_bytes, bytes as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_told_by_what_they_did_since_the_last_look() {
        let clock = Clock::system();
        let load = Arc::new(Load::new(clock.clone()));
        let request = |agent: &str| Request::builder().header("user-agent", agent).body(()).unwrap();
        let connected = |address: &str| load.connected(Some(address.parse().unwrap()));
        let (idle, busy, busier) = (connected("10.0.0.1:1"), connected("10.0.0.2:2"), connected("10.0.0.2:3"));
        let busy_work = |requests: usize| {
            (0..requests).for_each(|_| busy.counts().request(&request("go")));
            (0..requests * 2).for_each(|_| busier.counts().request(&request("go")));
        };
        idle.counts().request(&request("python"));
        busy_work(50);
        clock.skew(10_000_000_000);
        let clients = load.look();
        let shown: Vec<_> = clients.iter().map(|client| (client.from.unwrap().port(), client.connections)).collect();
        assert_eq!(shown, [(3, 2), (1, 1)], "by client, with the connection that does most");
        assert!((7.0..=15.0).contains(&clients[0].requests), "{clients:?}");
        assert_eq!(clients[0].agent.as_ref().unwrap(), "go");
        clock.skew(10_000_000_000);
        idle.counts().sent(10 << 20);
        drop(busier);
        let clients = load.look();
        assert_eq!(clients[0].from.unwrap().port(), 1, "bytes weigh, too, and what is past does not: {clients:?}");
        assert_eq!((clients[1].connections, clients[1].requests), (1, 0.0));
        drop((idle, busy));
        assert!(Arc::ptr_eq(&clients, &load.look()), "nobody adds up all the time");
        assert!(load.looked.lock().open.is_empty());
    }
}
