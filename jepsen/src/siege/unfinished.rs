//! Requests that never end: a server has to keep what has come of each.

use super::victim::Victim;
use super::wire::Wire;

const CONNECTIONS: usize = 8;
/// On each; of most a megabyte comes.
const PUTS: u64 = 64;

/// Begins all of them, and others for those that the server gives up.
pub async fn run(victim: &Victim) {
    let asks = |mut wire: Wire| async move {
        let (mut open, mut chunk) = (0, vec![0; 1 << 14]);
        loop {
            while open < PUTS && wire.call_in_part("KV/Put") {
                wire.send().await?;
                open += 1;
            }
            open = open.saturating_sub(wire.hear(&mut chunk).await?);
        }
    };
    victim.over(CONNECTIONS, asks).await;
}
