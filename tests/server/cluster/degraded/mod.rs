//! Failover and health signals while a link, a disk or the resolver is half broken.

#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod libc_faults;
mod links;
mod silent_member;

use kelson::Config;
use kelson_base::proto::etcdserverpb as pb;
use kelson_base::proto::etcdserverpb::kv_client::KvClient;
use test_support::member::Member;
use test_support::wait::until;

use crate::helpers::clients::Connect;
use crate::helpers::embedded_cluster::{channel, configs, shutdown, start};
use crate::helpers::grpc::put;
use crate::storage::data_files::manifest_index;

/// Makes a member write a snapshot and purge its log after a few entries.
const SHORT_LOG: [&str; 3] = ["--snapshot-log-bytes=4096", "--snapshot-count=10", "--snapshot-catchup-entries=1"];

/// Writes until the members have purged every entry that they had before.
async fn write_until_purged(members: &[Member]) {
    let newest_snapshot = |member: &Member| manifest_index(&member.data);
    // The first snapshot may have started earlier, and the third shows that the second was adopted.
    for _ in 0..3 {
        let before: Vec<_> = members.iter().map(newest_snapshot).collect();
        until("there is a new snapshot", async || {
            members[0].client().put("filler", &"x".repeat(1000)).await;
            members.iter().zip(&before).all(|(member, before)| newest_snapshot(member) > *before)
        })
        .await;
    }
}

/// The heartbeat interval, which bounds the wait, is too long to run out on a busy machine.
#[tokio::test]
async fn compaction_has_reached_every_member_when_it_returns() {
    let patient = |config| Config { heartbeat_interval_ms: 5000, election_timeout_ms: 25_000, ..config };
    let servers = start(configs(3).into_iter().map(patient).collect()).await;
    let peers = servers[0].node().peers().all();
    until("the members are connected", async || peers.iter().all(|peer| peer.is_connected())).await;
    let mut kv = KvClient::new(channel(&servers[0]).await);
    for _ in 0..20 {
        let revision = kv.put(put("key", "value")).await.unwrap().into_inner().header.unwrap().revision;
        kv.compact(pb::CompactionRequest { revision, physical: false }).await.unwrap();
        assert!(servers.iter().all(|server| server.node().store().compact_revision() == revision));
    }
    drop(kv);
    shutdown(servers).await;
}
