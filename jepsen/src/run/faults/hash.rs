//! A hash that members would agree on however wrong it is: only etcd's own number tells.

use std::path::PathBuf;

use tonic::transport::Endpoint;

use super::Finding;
use super::stage::Stage;
use crate::proto::etcdserverpb::kv_client::KvClient;
use crate::proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest};
use crate::target::Template;

/// What `etcdctl endpoint hashkv` says of etcd 3.7.3 after these requests.
const ETCD_HASH: u32 = 3_044_120_765;

pub async fn of_empty(template: &Template, log: PathBuf) -> anyhow::Result<Finding> {
    let mut stage = Stage::new(template, log, false)?;
    let client = stage.start_well().await?;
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
