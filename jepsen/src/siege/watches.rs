//! Watches over the full history whose events are never read.

use super::raw_connection::RawConnection;
use super::store::{SMALL_END, small};
use super::victim::Victim;
use crate::proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;

const CONNECTIONS: usize = 4;
/// Watches per connection, each on its own stream.
const WATCHES: usize = 1_000;

/// Creates the watches and never reads their events.
pub async fn run(victim: &Victim) {
    let watch = pb::WatchCreateRequest {
        key: small(0),
        range_end: SMALL_END.into(),
        start_revision: 1,
        prev_kv: true,
        ..Default::default()
    };
    let watch = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(watch)) };
    let asks = move |mut wire: RawConnection| {
        let watch = watch.clone();
        async move {
            (0..WATCHES).for_each(|_| wire.begin("Watch/Watch", &watch));
            wire.send().await?;
            wire.linger().await
        }
    };
    victim.on_connections(CONNECTIONS, asks).await;
}
