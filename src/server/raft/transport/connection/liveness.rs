//! Keepalive pings, and the record of whether a connection works. `Peer` reads it to choose a
//! fallback.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use h2::{Ping, PingPong};
use tokio::sync::oneshot;

use super::progress::unless_stalled;

const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// A connection is dead if nothing at all arrives for this long while a ping is outstanding.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(4);
/// The same for the first ping.
const FIRST_PING_TIMEOUT: Duration = Duration::from_secs(6);
/// The same after a TLS handshake, when the peer resolves the names in this member's certificate.
const FIRST_TLS_PING_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns a logical time, which orders the events of all connections. Never 0.
fn tick() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Relaxed)
}

/// The state of one connection, across its attempts.
#[derive(Default)]
pub(super) struct Liveness {
    /// Logical time of the peer's first response, or 0 if the connection is not open.
    opened_at: AtomicU64,
    /// Logical start time of the last failed attempt, or 0 if one has succeeded since.
    failed_at: AtomicU64,
}

impl Liveness {
    /// Returns true if this connection could not be opened although `other` was open throughout.
    /// An earlier failure only means that the peer was down.
    pub(crate) fn has_failed_beside(&self, other: &Self) -> bool {
        (1..self.failed_at.load(Relaxed)).contains(&other.opened_at.load(Relaxed))
    }
}

/// One attempt to connect. Dropping it records the failure, or the end of the connection.
pub(super) struct Attempt {
    liveness: Arc<Liveness>,
    started_at: u64,
    opened_at: Option<u64>,
}

impl Attempt {
    pub(crate) fn start(liveness: Arc<Liveness>) -> Self {
        Self { liveness, started_at: tick(), opened_at: None }
    }

    fn record_open(&mut self) {
        self.liveness.opened_at.store(*self.opened_at.insert(tick()), Relaxed);
        self.liveness.failed_at.store(0, Relaxed);
    }

    /// Pings the peer until that fails, and returns the reason. Signals `opened` after the first
    /// response. `received` counts the bytes read from the connection.
    pub(crate) async fn keep_alive(
        mut self,
        mut pings: PingPong,
        received: Arc<AtomicU64>,
        is_tls: bool,
        opened: oneshot::Sender<()>,
    ) -> String {
        let (mut timeout, mut opened) =
            (if is_tls { FIRST_TLS_PING_TIMEOUT } else { FIRST_PING_TIMEOUT }, Some(opened));
        loop {
            match unless_stalled(timeout, || received.load(Relaxed), pin!(pings.ping(Ping::opaque()))).await {
                Some(Ok(_)) => timeout = KEEPALIVE_TIMEOUT,
                Some(Err(error)) => return error.to_string(),
                None => return "keepalive timed out".to_owned(),
            }
            if let Some(opened) = opened.take() {
                self.record_open();
                // Only a TLS connection waits for this.
                opened.send(()).ok();
            }
            tokio::time::sleep(KEEPALIVE_INTERVAL).await;
        }
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        let Liveness { opened_at, failed_at, .. } = &*self.liveness;
        // A later attempt may have replaced this one.
        if let Some(own) = self.opened_at {
            opened_at.compare_exchange(own, 0, Relaxed, Relaxed).ok();
        } else if opened_at.load(Relaxed) < self.started_at {
            failed_at.fetch_max(self.started_at, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fallback_needs_a_failure_while_the_other_connection_is_open() {
        let (entries, control) = (Arc::<Liveness>::default(), Arc::<Liveness>::default());
        let (early, mut open) = (Attempt::start(entries.clone()), Attempt::start(control.clone()));
        open.record_open();
        drop(early);
        assert!(!entries.has_failed_beside(&control), "the peer was still down");
        drop(Attempt::start(entries.clone()));
        assert!(entries.has_failed_beside(&control));
        Attempt::start(entries.clone()).record_open();
        assert!(!entries.has_failed_beside(&control), "new connections work again");
        drop((Attempt::start(entries.clone()), open));
        assert!(!entries.has_failed_beside(&control), "both are closed");
    }
}
