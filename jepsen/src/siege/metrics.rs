//! Floods `/metrics` with concurrent requests over plaintext HTTP/2.

use super::raw_connection::RawConnection;
use super::victim::Victim;

const SCRAPES: u64 = 1_500;
const UNREAD_SCRAPES: u64 = 4_000;

/// Sends 1,500 concurrent requests, reads the responses, and repeats.
pub async fn run(victim: &Victim) {
    let asks = |mut wire: RawConnection| async move {
        loop {
            (0..SCRAPES).for_each(|_| wire.get("/metrics"));
            wire.send().await?;
            wire.read(SCRAPES).await?;
        }
    };
    victim.on_connections(1, asks).await;
}

/// Sends 4,000 requests and never reads the responses.
pub async fn run_unread(victim: &Victim) {
    let asks = |mut wire: RawConnection| async move {
        (0..UNREAD_SCRAPES).for_each(|_| wire.get("/metrics"));
        wire.send().await?;
        wire.linger().await
    };
    victim.on_connections(1, asks).await;
}
