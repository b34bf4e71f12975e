//! Whom an attack is aimed at, until when, and what came of it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::wire::Wire;

/// Before a connection that the server refused or closed is tried again.
const RETRY: Duration = Duration::from_millis(100);

/// A server under attack, in the clear. Clones are the same attack.
#[derive(Clone)]
pub struct Victim {
    server: SocketAddr,
    until: Instant,
    count: Arc<Count>,
}

/// What came of an attack.
#[derive(Default)]
struct Count {
    connections: AtomicU64,
    answers: AtomicU64,
}

impl Victim {
    /// Nothing has come of it yet.
    pub fn new(server: SocketAddr, until: Instant) -> Self {
        Self { server, until, count: Arc::default() }
    }

    /// Where it listens to clients.
    pub fn server(&self) -> SocketAddr {
        self.server
    }

    /// The same server at another of its ports.
    pub fn at(&self, server: SocketAddr) -> Self {
        Self { server, ..self.clone() }
    }

    /// When the attack ends.
    pub fn until(&self) -> Instant {
        self.until
    }

    /// Connections that it took.
    pub fn connections(&self) -> u64 {
        self.count.connections.load(Ordering::Relaxed)
    }

    /// Answers that it gave and somebody read.
    pub fn answers(&self) -> u64 {
        self.count.answers.load(Ordering::Relaxed)
    }

    /// Notes that it did so much of what it was asked for.
    pub fn answered(&self, answers: u64) {
        self.count.answers.fetch_add(answers, Ordering::Relaxed);
    }

    /// Attacks over so many connections at once until the time has come; one that breaks is made again.
    pub async fn over<F>(&self, connections: usize, attack: impl Fn(Wire) -> F + Clone + Send + Sync + 'static)
    where
        F: Future<Output = std::io::Result<()>> + Send + 'static,
    {
        let mut all = tokio::task::JoinSet::new();
        for _ in 0..connections {
            let (victim, attack) = (self.clone(), attack.clone());
            all.spawn(async move { victim.again(attack).await });
        }
        all.join_all().await;
    }

    async fn again<F>(&self, attack: impl Fn(Wire) -> F)
    where
        F: Future<Output = std::io::Result<()>>,
    {
        while Instant::now() < self.until {
            let attempt = async {
                let wire = Wire::connect(self.server, self.clone()).await?;
                self.count.connections.fetch_add(1, Ordering::Relaxed);
                attack(wire).await
            };
            match tokio::time::timeout_at(self.until.into(), attempt).await {
                Ok(Ok(())) => {}
                // The server defends itself.
                Ok(Err(_)) => tokio::time::sleep(RETRY).await,
                Err(_) => break,
            }
        }
    }
}
