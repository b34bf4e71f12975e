//! The data set for the attacks: 100,000 small keys and some keys with 1 MiB values.

use std::net::SocketAddr;

use bytes::Bytes;
use tonic::transport::Endpoint;

use crate::proto::etcdserverpb as pb;
use crate::proto::etcdserverpb::kv_client::KvClient;

const SMALL_KEYS: usize = 100_000;
/// Number of large keys for [`fill`] when no workload shares the store.
pub const LARGE_KEYS: usize = 150;
const LARGE_BYTES: usize = 1 << 20;
/// The default of `--max-txn-ops`.
const TXN_OPS: usize = 128;
/// Concurrent transactions of [`fill`]. One at a time would take a minute on delayed links.
const IN_FLIGHT_MAX: usize = 32;

/// Prefix of all keys in the data set.
pub const PREFIX: &str = "siege/";
/// Prefix of the small keys.
pub const SMALL: &str = "siege/small/";
/// Exclusive range end of the small keys.
pub const SMALL_END: &str = "siege/small0";
const LARGE: &str = "siege/large/";
const LARGE_END: &str = "siege/large0";

/// Returns the `n`th small key.
pub fn small(n: usize) -> Bytes {
    format!("{SMALL}{n:06}").into()
}

/// Returns a request for all large keys.
pub fn all_large() -> pb::RangeRequest {
    pb::RangeRequest { key: LARGE.into(), range_end: LARGE_END.into(), serializable: true, ..Default::default() }
}

/// Returns a request for all small keys.
pub fn all_small() -> pb::RangeRequest {
    pb::RangeRequest { key: SMALL.into(), range_end: SMALL_END.into(), serializable: true, ..Default::default() }
}

/// Writes all small keys and `large_keys` large ones, unless they already exist.
pub async fn fill(server: SocketAddr, large_keys: usize) -> anyhow::Result<()> {
    let channel = Endpoint::from_shared(format!("http://{server}"))?.connect().await?;
    let mut client = KvClient::new(channel);
    let mut count = async |range: pb::RangeRequest| {
        let counted = client.range(pb::RangeRequest { count_only: true, serializable: false, ..range }).await?;
        Ok::<_, tonic::Status>(counted.into_inner().count as usize)
    };
    if count(all_small()).await? == SMALL_KEYS && count(all_large()).await? >= large_keys {
        return Ok(());
    }
    let numbers: Vec<usize> = (0..SMALL_KEYS).collect();
    let mut in_flight = tokio::task::JoinSet::new();
    for numbers in numbers.chunks(TXN_OPS) {
        let put = |n: &usize| pb::PutRequest { key: small(*n), value: vec![b'v'; 64].into(), ..Default::default() };
        let op = |n| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put(n))) };
        let txn = pb::TxnRequest { success: numbers.iter().map(op).collect(), ..Default::default() };
        let mut client = client.clone();
        in_flight.spawn(async move { client.txn(txn).await.map(drop) });
        if in_flight.len() >= IN_FLIGHT_MAX
            && let Some(done) = in_flight.join_next().await
        {
            done??;
        }
    }
    in_flight.join_all().await.into_iter().collect::<Result<(), _>>()?;
    let value = Bytes::from(vec![b'v'; LARGE_BYTES]);
    for n in 0..large_keys {
        let key = format!("{LARGE}{n:06}").into();
        client.put(pb::PutRequest { key, value: value.clone(), ..Default::default() }).await?;
    }
    Ok(())
}
