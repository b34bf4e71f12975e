//! The well-behaved client, which an attack must not affect. It sends a put and a linearizable get
//! every 20 ms, on its own connection and thread. It also keeps a lease alive and, like a kubelet,
//! probes `/health` on a new connection each time.

use std::fmt;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::Context;
use rustix::process::setpriority_process;
use rustix::thread::gettid;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tonic::transport::{Channel, Endpoint};

use super::DEADLINE;
use crate::proto::etcdserverpb as pb;
use crate::proto::etcdserverpb::kv_client::KvClient;
use crate::proto::etcdserverpb::lease_client::LeaseClient;

const INTERVAL: Duration = Duration::from_millis(20);
/// Interval of the keep-alives and health probes.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
const LEASE_TTL_SECONDS: i64 = 5;
const KEY: &str = "innocent";
/// Nice value of the client's thread, if the process may set it.
const NICE_MIN: i32 = -20;

/// Handle of a running well-behaved client.
pub struct ProbeClient(oneshot::Receiver<anyhow::Result<ProbeResults>>);

/// The client's measurements.
#[derive(Debug, Default)]
pub struct ProbeResults {
    /// Put latencies.
    pub puts: Latencies,
    /// Get latencies.
    pub gets: Latencies,
    /// Lease keep-alive latencies.
    pub renewals: Latencies,
    /// Health probe latencies.
    pub health: Latencies,
    /// Calls that failed or timed out.
    pub failed: u64,
}

/// Latency samples. Displayed as p50, p99 and maximum, in milliseconds.
#[derive(Debug, Default)]
pub struct Latencies(Vec<Duration>);

impl Latencies {
    /// Returns the nearest-rank percentile. `share` is between 0 and 1.
    pub fn percentile(&self, share: f64) -> Duration {
        let mut sorted = self.0.clone();
        sorted.sort_unstable();
        let at = (sorted.len() as f64 * share).ceil() as usize;
        sorted.get(at.saturating_sub(1)).copied().unwrap_or_default()
    }

    /// Returns the maximum.
    pub fn max(&self) -> Duration {
        self.percentile(1.0)
    }

    /// Records the latency of a call. Returns 1 if it fails or times out, otherwise 0.
    async fn time<T, E>(&mut self, call: impl Future<Output = Result<T, E>>) -> u64 {
        let started = Instant::now();
        let is_answered = matches!(tokio::time::timeout(DEADLINE, call).await, Ok(Ok(_)));
        self.0.push(started.elapsed());
        u64::from(!is_answered)
    }
}

impl fmt::Display for Latencies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [p50, p99, max] = [0.5, 0.99, 1.0].map(|share| self.percentile(share).as_secs_f64() * 1e3);
        write!(f, "{p50:.1} / {p99:.0} / {max:.0}")
    }
}

impl ProbeResults {
    /// Returns the higher p99 latency of puts and gets.
    pub fn p99(&self) -> Duration {
        self.puts.percentile(0.99).max(self.gets.percentile(0.99))
    }

    /// Returns the latency of the slowest call.
    pub fn max(&self) -> Duration {
        self.puts.max().max(self.gets.max()).max(self.renewals.max()).max(self.health.max())
    }
}

impl ProbeClient {
    /// Starts a client that runs until `until`.
    pub fn start(server: SocketAddr, until: Instant) -> std::io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (done, felt) = oneshot::channel();
        std::thread::Builder::new().name("innocent".into()).spawn(move || {
            // This models a client on another host, so it must not compete with the attackers for
            // CPU.
            setpriority_process(Some(gettid()), NICE_MIN).ok();
            // A dropped receiver no longer needs the result.
            drop(done.send(runtime.block_on(live(server, until))));
        })?;
        Ok(Self(felt))
    }

    /// Waits for the client to finish and returns its measurements.
    pub async fn end(self) -> anyhow::Result<ProbeResults> {
        self.0.await?
    }
}

async fn live(server: SocketAddr, until: Instant) -> anyhow::Result<ProbeResults> {
    let channel = Endpoint::from_shared(format!("http://{server}"))?.tcp_nodelay(true).connect().await?;
    let (mut kv, mut felt) = (KvClient::new(channel.clone()), ProbeResults::default());
    let mut leases = LeaseClient::new(channel);
    let grant = leases.lease_grant(pb::LeaseGrantRequest { ttl: LEASE_TTL_SECONDS, id: 0 });
    // If the grant fails, every keep-alive fails and is counted.
    let lease =
        tokio::time::timeout(DEADLINE, grant).await.ok().and_then(Result::ok).map_or(0, |lease| lease.get_ref().id);
    let keys = every(INTERVAL, until, async || {
        let put = pb::PutRequest { key: KEY.into(), value: "value".into(), ..Default::default() };
        let get = pb::RangeRequest { key: KEY.into(), ..Default::default() };
        felt.puts.time(kv.put(put)).await + felt.gets.time(kv.range(get)).await
    });
    let renewals = every(PROBE_INTERVAL, until, async || felt.renewals.time(renew(&mut leases, lease)).await);
    let health = every(PROBE_INTERVAL, until, async || felt.health.time(probe_health(server)).await);
    let (keys, renewals, health) = tokio::join!(keys, renewals, health);
    felt.failed = keys + renewals + health;
    Ok(felt)
}

/// Calls `failures` periodically and returns the sum of its results.
async fn every(interval: Duration, until: Instant, mut failures: impl AsyncFnMut() -> u64) -> u64 {
    let mut sum = 0;
    while Instant::now() < until {
        let next = Instant::now() + interval;
        sum += failures().await;
        tokio::time::sleep_until(next.into()).await;
    }
    sum
}

async fn renew(leases: &mut LeaseClient<Channel>, id: i64) -> anyhow::Result<()> {
    let mut answers = leases.lease_keep_alive(tokio_stream::once(pb::LeaseKeepAliveRequest { id })).await?;
    let answer = answers.get_mut().message().await?.context("no keep-alive response")?;
    anyhow::ensure!(answer.ttl > 0, "the lease has expired");
    Ok(())
}

async fn probe_health(server: SocketAddr) -> anyhow::Result<()> {
    let mut socket = TcpStream::connect(server).await?;
    socket.write_all(b"GET /health HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").await?;
    let mut answer = String::new();
    socket.read_to_string(&mut answer).await?;
    anyhow::ensure!(answer.starts_with("HTTP/1.1 200"), "not healthy");
    Ok(())
}
