//! A client that cancels its calls and reconnects. It never waits for the server, so it opens
//! connections faster than their requests can be parsed.

use super::raw_connection::RawConnection;
use super::store::PREFIX;
use super::victim::Victim;
use crate::proto::etcdserverpb as pb;

/// Puts per connection.
const PUTS: usize = 200;
const VALUE_BYTES: usize = 256;

/// Connects, sends the puts, cancels each at once, closes, and repeats.
pub async fn run(victim: &Victim) {
    let cancel_puts = |mut wire: RawConnection| async move {
        let (key, value) = (format!("{PREFIX}cancelled").into(), vec![b'v'; VALUE_BYTES].into());
        let put = pb::PutRequest { key, value, ..Default::default() };
        (0..PUTS).for_each(|_| wire.call_and_cancel("KV/Put", &put));
        wire.send().await
    };
    victim.on_connections(1, cancel_puts).await;
}
