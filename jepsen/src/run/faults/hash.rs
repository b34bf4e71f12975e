//! Checks the KV hash of an emptied store against etcd's value. Comparing members cannot catch a
//! wrong hash here, because they would all agree on it.

use std::path::PathBuf;

use tonic::transport::Endpoint;

use super::Finding;
use super::fixture::Fixture;
use crate::proto::etcdserverpb::kv_client::KvClient;
use crate::proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest};
use crate::target::Template;

/// The output of `etcdctl endpoint hashkv` for etcd 3.7.3 after the same requests.
const ETCD_HASH: u32 = 3_044_120_765;

pub async fn empty_store(template: &Template, log: PathBuf) -> anyhow::Result<Finding> {
    let mut fixture = Fixture::new(template, log, false)?;
    let client = fixture.start_healthy().await?;
    let mut kv = KvClient::new(Endpoint::from_shared(template.url())?.connect().await?);
    for (key, value) in [("a", "1"), ("b", "2")] {
        kv.put(PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() }).await?;
    }
    kv.compact(CompactionRequest { revision: 3, physical: true }).await?;
    kv.delete_range(DeleteRangeRequest { key: "a".into(), range_end: "c".into(), prev_kv: false }).await?;
    Ok(match client.hash_at(0).await?.map(|answer| answer.hash) {
        Some(ETCD_HASH) => Finding::valid(format!("hash {ETCD_HASH}")),
        other => Finding::invalid(format!("hash {other:?}, but etcd returns {ETCD_HASH}")),
    })
}
