//! The shared state of an attack: its target, deadline and counters.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::raw_connection::{RawConnection, ResponseCounter};

/// Delay before reconnecting after the server refused or closed a connection.
const RETRY: Duration = Duration::from_millis(100);

/// A plaintext server under attack. Clones share the counters.
#[derive(Clone)]
pub struct Victim {
    server: SocketAddr,
    until: Instant,
    count: Arc<Count>,
}

/// The counters of an attack.
#[derive(Default)]
struct Count {
    connections: AtomicU64,
    answers: AtomicU64,
}

impl Victim {
    /// Creates a target with zeroed counters.
    pub fn new(server: SocketAddr, until: Instant) -> Self {
        Self { server, until, count: Arc::default() }
    }

    /// Returns the address under attack.
    pub fn server(&self) -> SocketAddr {
        self.server
    }

    /// Returns a clone that targets another port of the same server.
    pub fn at(&self, server: SocketAddr) -> Self {
        Self { server, ..self.clone() }
    }

    /// Returns the time at which the attack ends.
    pub fn until(&self) -> Instant {
        self.until
    }

    /// Returns the number of connections that the server accepted.
    pub fn connections(&self) -> u64 {
        self.count.connections.load(Ordering::Relaxed)
    }

    /// Returns the number of responses that were read.
    pub fn answers(&self) -> u64 {
        self.count.answers.load(Ordering::Relaxed)
    }

    /// Adds to the response count.
    pub fn answered(&self, answers: u64) {
        self.count.answers.fetch_add(answers, Ordering::Relaxed);
    }

    /// Runs `attack` on concurrent connections until the deadline, reconnecting any that break.
    pub async fn on_connections<F>(
        &self,
        connections: usize,
        attack: impl Fn(RawConnection) -> F + Clone + Send + Sync + 'static,
    ) where
        F: Future<Output = std::io::Result<()>> + Send + 'static,
    {
        let mut all = tokio::task::JoinSet::new();
        for _ in 0..connections {
            let (victim, attack) = (self.clone(), attack.clone());
            all.spawn(async move { victim.reconnecting(attack).await });
        }
        all.join_all().await;
    }

    async fn reconnecting<F>(&self, attack: impl Fn(RawConnection) -> F)
    where
        F: Future<Output = std::io::Result<()>>,
    {
        while Instant::now() < self.until {
            let attempt = async {
                let wire = RawConnection::connect(self.server, self.clone()).await?;
                self.count.connections.fetch_add(1, Ordering::Relaxed);
                attack(wire).await
            };
            match tokio::time::timeout_at(self.until.into(), attempt).await {
                Ok(Ok(())) => {}
                // The server is shedding load.
                Ok(Err(_)) => tokio::time::sleep(RETRY).await,
                Err(_) => break,
            }
        }
    }
}

impl ResponseCounter for Victim {
    fn record(&self, responses: u64) {
        self.answered(responses);
    }
}
