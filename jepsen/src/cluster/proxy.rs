//! Network faults for machines without namespaces, using a TCP proxy in front of each member port.
//!
//! Clients and peers connect to a proxy on 127.0.1.N, which forwards to the member on 127.0.2.N.
//! The proxy identifies the connecting process from the kernel's socket table. A partition, which
//! can be one-way, stalls data and new connections. Packet loss is modelled as delay, which is how
//! it appears over TCP.
//!
//! The proxies also provide the steady delay of peer links, because many kernels lack netem. Its
//! jitter reorders messages across connections, but never within one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use super::link_end::LinkEnd;
use super::sockets::Sockets;

/// Size of the forwarding buffer.
const CHUNK_BYTES: usize = 16 << 10;
/// Maximum number of chunks in flight in each direction of a connection with a link delay.
const IN_FLIGHT_CHUNKS_MAX: usize = 256;
/// Poll interval while waiting for a partition to heal.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The delay for a lost packet: Linux's minimum TCP retransmission timeout.
const RETRANSMIT_DELAY: Duration = Duration::from_millis(200);

/// The active link faults and counters of the affected traffic.
#[derive(Default)]
struct State {
    /// One-way delay between members. It is not a fault, so healing keeps it.
    link_delay: Duration,
    cuts: BTreeSet<(LinkEnd, LinkEnd)>,
    lossy: BTreeMap<LinkEnd, u64>,
    slow: BTreeMap<LinkEnd, Duration>,
    sockets: Arc<Sockets>,
    /// The number of rejected connections, or `None` while members may connect.
    rejected: Option<u64>,
    held: u64,
    chunks: u64,
    /// The thread of each lookup in [`Links::owner`].
    #[cfg(test)]
    lookups: Vec<std::thread::ThreadId>,
}

/// Fault state shared by a cluster's proxies.
#[derive(Clone, Default)]
pub struct Links(Arc<Mutex<State>>);

impl Links {
    /// Creates healthy links. Data between members takes 1 to 1.5 times `link_delay`.
    pub fn new(link_delay: Duration) -> Self {
        Self(Arc::new(Mutex::new(State { link_delay, ..State::default() })))
    }

    /// Blocks traffic for each `(from, to)` pair, replacing any earlier partition.
    pub fn cut(&self, pairs: &[(LinkEnd, LinkEnd)]) {
        self.0.lock().cuts = pairs.iter().copied().collect();
    }

    /// Simulates packet loss by delaying `percent` of the traffic to and from `members`.
    pub fn set_loss(&self, members: &[u32], percent: u64) {
        self.0.lock().lossy = members.iter().map(|member| (LinkEnd::Member(*member), percent)).collect();
    }

    /// Delays all traffic to and from `members`.
    pub fn slow(&self, members: &[u32], delay: Duration) {
        self.0.lock().slow = members.iter().map(|member| (LinkEnd::Member(*member), delay)).collect();
    }

    /// Closes every new connection from a member. [`Links::heal`] does not undo this.
    pub fn block_connects(&self) {
        self.0.lock().rejected = Some(0);
    }

    /// Undoes [`Links::block_connects`] and returns the number of rejected connections.
    pub fn allow_connects(&self) -> u64 {
        self.0.lock().rejected.take().unwrap_or(0)
    }

    /// Returns the number of chunks delayed since the last heal.
    pub fn held(&self) -> u64 {
        self.0.lock().held
    }

    /// Heals all links and returns the number of chunks that were delayed.
    pub fn heal(&self) -> u64 {
        let state = &mut *self.0.lock();
        state.cuts.clear();
        state.lossy.clear();
        state.slow.clear();
        std::mem::take(&mut state.held)
    }

    /// Records a member's current PID.
    pub fn runs(&self, member: u32, pid: u32) {
        self.0.lock().sockets.pids.lock().insert(member, pid);
    }

    fn is_cut(&self, from: LinkEnd, to: LinkEnd) -> bool {
        self.0.lock().cuts.contains(&(from, to))
    }

    /// Waits while the link is partitioned, and counts the wait as one delayed chunk.
    async fn pass(&self, from: LinkEnd, to: LinkEnd) {
        if self.is_cut(from, to) {
            self.0.lock().held += 1;
            while self.is_cut(from, to) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Returns the delay for the next chunk.
    fn next_delay(&self, from: LinkEnd, to: LinkEnd) -> Duration {
        let state = &mut *self.0.lock();
        state.chunks += 1;
        let of = |late: &BTreeMap<LinkEnd, Duration>| late.get(&from).or(late.get(&to)).copied().unwrap_or_default();
        let percent = state.lossy.get(&from).or(state.lossy.get(&to)).copied().unwrap_or(0);
        // A deterministic substitute for randomness. 37 is coprime to 100, so it selects exactly
        // `percent` of every 100 chunks.
        let lost = if state.chunks * 37 % 100 < percent { RETRANSMIT_DELAY } else { Duration::ZERO };
        let late = of(&state.slow) + lost;
        state.held += u64::from(late > Duration::ZERO);
        late
    }

    /// Returns the party that opened an accepted connection, or `None` if it has been reset.
    async fn owner(&self, near: &TcpStream) -> Option<LinkEnd> {
        let (from, to) = (near.peer_addr().ok()?, near.local_addr().ok()?);
        let (links, stale) = (self.clone(), self.0.lock().sockets.scans());
        let lookup = move || {
            #[cfg(test)]
            links.0.lock().lookups.push(std::thread::current().id());
            let sockets = links.0.lock().sockets.clone();
            sockets.owner(from, to, stale)
        };
        tokio::task::spawn_blocking(lookup).await.ok()
    }

    /// Spawns a task that forwards connections to `target` until it is aborted.
    pub fn serve(
        &self,
        listener: std::net::TcpListener,
        member: u32,
        target: SocketAddr,
    ) -> std::io::Result<AbortHandle> {
        listener.set_nonblocking(true)?;
        let (listener, links) = (TcpListener::from_std(listener)?, self.clone());
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            // Accept errors are left for the connecting side to handle.
            loop {
                if let Ok((stream, _)) = listener.accept().await {
                    let links = links.clone();
                    connections.spawn(async move { links.connect(stream, member, target).await });
                }
                while connections.try_join_next().is_some() {}
            }
        });
        Ok(task.abort_handle())
    }

    async fn connect(&self, near: TcpStream, member: u32, target: SocketAddr) {
        // If the member is down, closing the accepted connection tells the caller. Callers retry
        // rapidly, so this precedes the costly lookup, unless a fault may apply to them.
        let is_partitioned = !self.0.lock().cuts.is_empty();
        let is_rejecting = self.0.lock().rejected.is_some();
        let far = if is_partitioned || is_rejecting { None } else { Some(TcpStream::connect(target).await) };
        if matches!(far, Some(Err(_))) {
            return;
        }
        let to = LinkEnd::Member(member);
        let Some(from) = self.owner(&near).await else { return };
        if from != LinkEnd::Clients
            && let Some(rejected) = &mut self.0.lock().rejected
        {
            *rejected += 1;
            return;
        }
        self.pass(from, to).await;
        self.pass(to, from).await;
        let far = match far {
            Some(far) => far,
            None => TcpStream::connect(target).await,
        };
        let Ok(far) = far else { return };
        if near.set_nodelay(true).is_err() || far.set_nodelay(true).is_err() {
            return;
        }
        let ((near_in, near_out), (far_in, far_out)) = (near.into_split(), far.into_split());
        tokio::select! {
            () = self.copy(near_in, far_out, from, to) => {}
            () = self.copy(far_in, near_out, to, from) => {}
        }
    }

    /// Forwards data until either side closes. The caller then closes both.
    async fn copy(&self, mut source: OwnedReadHalf, mut target: OwnedWriteHalf, from: LinkEnd, to: LinkEnd) {
        let is_peer_link = from != LinkEnd::Clients && to != LinkEnd::Clients;
        let delay = if is_peer_link { self.0.lock().link_delay } else { Duration::ZERO };
        let capacity = if delay.is_zero() { 1 } else { IN_FLIGHT_CHUNKS_MAX };
        let (queue, mut in_flight) = mpsc::channel::<(Instant, Vec<u8>)>(capacity);
        let receive = async move {
            let mut chunk = vec![0; CHUNK_BYTES];
            while let Ok(read @ 1..) = source.read(&mut chunk).await {
                self.pass(from, to).await;
                tokio::time::sleep(self.next_delay(from, to)).await;
                let due = Instant::now() + self.with_jitter(delay);
                if queue.send((due, chunk[..read].to_vec())).await.is_err() {
                    break;
                }
            }
            // `deliver` finishes once it has drained the closed queue.
            drop(queue);
            std::future::pending::<()>().await;
        };
        let deliver = async move {
            while let Some((due, chunk)) = in_flight.recv().await {
                if due > Instant::now() {
                    tokio::time::sleep_until(due).await;
                }
                if target.write_all(&chunk).await.is_err() {
                    break;
                }
            }
        };
        tokio::select! {
            () = receive => {}
            () = deliver => {}
        }
    }

    /// Adds up to 50% to `delay`, with the substitute for randomness of [`Links::next_delay`].
    fn with_jitter(&self, delay: Duration) -> Duration {
        let percent = (self.0.lock().chunks * 37 % 50) as u32;
        delay + delay * percent / 100
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn partition_stalls_data_until_healed() {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let links = Links::default();
        let proxy = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = proxy.local_addr().unwrap();
        let task = links.serve(proxy, 0, server.local_addr().unwrap()).unwrap();
        let mut near = TcpStream::connect(address).await.unwrap();
        near.write_all(b"a").await.unwrap();
        let (mut far, _) = server.accept().await.unwrap();
        assert_eq!(far.read_u8().await.unwrap(), b'a');
        links.cut(&[(LinkEnd::Clients, LinkEnd::Member(0))]);
        near.write_all(b"b").await.unwrap();
        far.write_all(b"c").await.unwrap();
        assert_eq!(near.read_u8().await.unwrap(), b'c', "the other direction is open");
        while links.held() == 0 {
            tokio::task::yield_now().await;
        }
        assert_eq!(links.heal(), 1);
        assert_eq!(far.read_u8().await.unwrap(), b'b');
        task.abort();
    }

    #[tokio::test]
    async fn blocked_connects_leave_established_connections_open() {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let links = Links::default();
        links.runs(1, std::process::id());
        let proxy = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = proxy.local_addr().unwrap();
        let task = links.serve(proxy, 0, server.local_addr().unwrap()).unwrap();
        let mut near = TcpStream::connect(address).await.unwrap();
        let (mut far, _) = server.accept().await.unwrap();
        near.write_u8(0).await.unwrap();
        far.read_u8().await.unwrap();
        links.block_connects();
        links.heal();
        TcpStream::connect(address).await.unwrap().read_u8().await.unwrap_err();
        near.write_u8(1).await.unwrap();
        assert_eq!(far.read_u8().await.unwrap(), 1);
        assert_eq!(links.allow_connects(), 1);
        task.abort();
    }

    #[tokio::test]
    async fn delayed_link_delivers_everything_in_order_before_it_closes() {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let delay = Duration::from_millis(50);
        let links = Links::new(delay);
        links.runs(1, std::process::id());
        let proxy = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = proxy.local_addr().unwrap();
        let task = links.serve(proxy, 0, server.local_addr().unwrap()).unwrap();
        let mut near = TcpStream::connect(address).await.unwrap();
        let (mut far, _) = server.accept().await.unwrap();
        // The socket must stay open until the proxy has found its owner.
        near.write_u8(0).await.unwrap();
        far.read_u8().await.unwrap();
        let sent: Vec<u8> = (0..251).cycle().take(3 * CHUNK_BYTES).collect();
        let started = Instant::now();
        near.write_all(&sent).await.unwrap();
        drop(near);
        let mut received = Vec::new();
        far.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, sent);
        assert!(started.elapsed() >= delay);
        task.abort();
    }

    #[tokio::test]
    async fn owner_lookup_skips_refused_connections_and_runs_off_the_runtime() {
        let server = tokio::net::TcpSocket::new_v4().unwrap();
        server.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let links = Links::default();
        let proxy = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = proxy.local_addr().unwrap();
        let task = links.serve(proxy, 0, server.local_addr().unwrap()).unwrap();
        TcpStream::connect(address).await.unwrap().read_u8().await.unwrap_err();
        assert!(links.0.lock().lookups.is_empty());
        let server = server.listen(1).unwrap();
        let mut near = TcpStream::connect(address).await.unwrap();
        near.write_u8(0).await.unwrap();
        server.accept().await.unwrap().0.read_u8().await.unwrap();
        assert_ne!(links.0.lock().lookups[0], std::thread::current().id());
        task.abort();
    }
}
