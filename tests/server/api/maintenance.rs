//! Tests of the Maintenance and health services over gRPC.

use aws_lc_rs::digest::{SHA256, digest};
use kelson_base::proto::etcdserverpb as pb;
use test_support::wait::until;
use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::helpers::grpc::{delete, error_of, grpc_error, put};
use crate::helpers::test_server::TestServer;

async fn status(member: &TestServer) -> pb::StatusResponse {
    member.maintenance().status(pb::StatusRequest {}).await.unwrap().into_inner()
}

#[tokio::test]
async fn status_reports_version_sizes_and_raft_state() {
    let member = TestServer::start().await;
    member.put("k", "v").await;
    let status = status(&member).await;
    let header = status.header.unwrap();
    assert_eq!((status.version.as_str(), status.storage_version.as_str()), ("3.7.5", "3.7.0"));
    assert!(status.db_size >= status.db_size_in_use && status.db_size_in_use > 0, "{status:?}");
    assert_eq!((status.leader, status.is_learner, header.revision), (header.member_id, false, 2));
    assert!(status.raft_index >= status.raft_applied_index && status.raft_applied_index > 0);
    assert_eq!(status.raft_term, header.raft_term);
    assert_eq!(status.db_size_quota, 2 << 30);
    assert_eq!(status.errors, [""; 0]);
    assert_eq!(status.downgrade_info, Some(pb::DowngradeInfo::default()));
}

#[tokio::test]
async fn alarms_are_activated_listed_and_disarmed() {
    use pb::alarm_request::AlarmAction;
    let member = TestServer::start().await;
    let alarm = async |action: AlarmAction, alarm: pb::AlarmType| {
        let request = pb::AlarmRequest { action: action.into(), member_id: 42, alarm: alarm.into() };
        member.maintenance().alarm(request).await.unwrap().into_inner().alarms
    };
    let raised = [pb::AlarmMember { member_id: 42, alarm: pb::AlarmType::Nospace.into() }];
    assert_eq!(alarm(AlarmAction::Get, pb::AlarmType::None).await, []);
    assert_eq!(alarm(AlarmAction::Deactivate, pb::AlarmType::Nospace).await, []);
    assert_eq!(alarm(AlarmAction::Activate, pb::AlarmType::Nospace).await, raised);
    assert_eq!(alarm(AlarmAction::Get, pb::AlarmType::None).await, raised);
    assert_eq!(status(&member).await.errors.len(), 1);
    let full = grpc_error(Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded");
    assert_eq!(error_of(member.kv().put(put("k", "v")).await), full);
    assert_eq!(alarm(AlarmAction::Deactivate, pb::AlarmType::Nospace).await, raised);
    member.put("k", "v").await;

    assert_eq!(alarm(AlarmAction::Activate, pb::AlarmType::Corrupt).await.len(), 1);
    let corrupt = grpc_error(Code::DataLoss, "etcdserver: corrupt cluster");
    assert_eq!(error_of(member.kv().put(put("k", "v")).await), corrupt);
    assert_eq!(error_of(member.kv().delete_range(delete("k", "")).await), corrupt);
    assert_eq!(member.get("k").await.as_deref(), Some("v"));
    if !member.is_etcd() {
        // etcd crashes here.
        let unknown = pb::AlarmRequest { action: 9, ..Default::default() };
        assert_eq!(error_of(member.maintenance().alarm(unknown).await).0, Code::InvalidArgument);
    }
}

#[tokio::test]
async fn hash_kv_reflects_content_at_requested_revision() {
    let member = TestServer::start().await;
    let hash = async |revision| member.maintenance().hash_kv(pb::HashKvRequest { revision }).await;
    let fresh = hash(0).await.unwrap().into_inner();
    assert_eq!((fresh.hash, fresh.compact_revision, fresh.hash_revision), (1_084_519_789, -1, 1), "as etcd's");
    member.put("a", "1").await;
    member.put("a", "2").await;
    let newest = hash(0).await.unwrap().into_inner();
    assert_eq!((newest.hash_revision, newest.header.unwrap().revision), (3, 3));
    let before = hash(2).await.unwrap().into_inner();
    assert_eq!(before.hash_revision, 2);
    assert_ne!(before.hash, newest.hash);
    let future = grpc_error(Code::OutOfRange, "etcdserver: mvcc: required revision is a future revision");
    assert_eq!(error_of(hash(4).await), future);
    member.kv().compact(pb::CompactionRequest { revision: 3, physical: true }).await.unwrap();
    let compacted = grpc_error(Code::OutOfRange, "etcdserver: mvcc: required revision has been compacted");
    assert_eq!(error_of(hash(2).await), compacted);
    member.put("a", "3").await;
    assert_eq!(hash(0).await.unwrap().into_inner().compact_revision, 3);
    member.maintenance().hash(pb::HashRequest {}).await.unwrap();
}

#[tokio::test]
async fn defragment_and_move_leader_to_self_are_harmless() {
    let member = TestServer::start().await;
    member.put("k", "v").await;
    let response = member.maintenance().defragment(pb::DefragmentRequest {}).await.unwrap().into_inner();
    assert_eq!(response.header, None);
    let to = async |target_id| member.maintenance().move_leader(pb::MoveLeaderRequest { target_id }).await;
    let id = status(&member).await.header.unwrap().member_id;
    assert_eq!(to(id).await.unwrap().into_inner().header, None);
    assert_eq!(error_of(to(1).await), grpc_error(Code::FailedPrecondition, "etcdserver: bad leader transferee"));
    assert_eq!(member.get("k").await.as_deref(), Some("v"));
}

#[tokio::test]
async fn downgrade_follows_etcd_version_rules() {
    use pb::downgrade_request::DowngradeAction;
    let member = TestServer::start().await;
    let ask = async |action: DowngradeAction, version: &str| {
        let request = pb::DowngradeRequest { action: action.into(), version: version.into() };
        member.maintenance().downgrade(request).await.map(|response| response.into_inner().version)
    };
    for version in ["3.6", "3.6.0"] {
        assert_eq!(ask(DowngradeAction::Validate, version).await.unwrap(), "3.7");
    }
    let format = grpc_error(Code::InvalidArgument, "etcdserver: wrong downgrade target version format");
    let target = grpc_error(Code::InvalidArgument, "etcdserver: invalid downgrade target version");
    let both = [DowngradeAction::Validate, DowngradeAction::Enable];
    for action in both {
        assert_eq!(error_of(ask(action, "x").await), format);
        assert_eq!(error_of(ask(action, "3.5").await), target);
        assert_eq!(error_of(ask(action, "3.7").await), target);
    }
    assert_eq!(ask(DowngradeAction::Cancel, "").await.unwrap(), "3.7");

    assert_eq!(ask(DowngradeAction::Enable, "3.6.1").await.unwrap(), "3.7");
    let info = pb::DowngradeInfo { enabled: true, target_version: "3.6.0".into() };
    assert_eq!(status(&member).await.downgrade_info, Some(info));
    // etcd takes a few seconds to change its storage version.
    until("the cluster to be one of the older release", async || status(&member).await.storage_version == "3.6.0")
        .await;
    let running = grpc_error(Code::FailedPrecondition, "etcdserver: cluster has a downgrade job in progress");
    for action in both {
        assert_eq!(error_of(ask(action, "3.6").await), target);
        assert_eq!(error_of(ask(action, "3.5").await), running);
    }
    assert_eq!(ask(DowngradeAction::Cancel, "").await.unwrap(), "3.6");
    assert_eq!(status(&member).await.downgrade_info, Some(pb::DowngradeInfo::default()));
    until("it to be one of this release again", async || status(&member).await.storage_version == "3.7.0").await;
}

#[tokio::test]
async fn snapshot_stream_ends_with_sha256() {
    let member = TestServer::start().await;
    for i in 0..100 {
        member.put(&format!("k{i}"), &"v".repeat(1000)).await;
    }
    let mut stream = member.maintenance().snapshot(pb::SnapshotRequest {}).await.unwrap().into_inner();
    let mut file = Vec::new();
    let mut remaining = Vec::new();
    while let Some(message) = stream.message().await.unwrap() {
        assert_eq!((message.version.as_str(), message.header), ("3.7.0", None));
        assert!(message.blob.len() <= 128 * 1024);
        file.extend_from_slice(&message.blob);
        remaining.push(message.remaining_bytes);
    }
    assert!(remaining.is_sorted_by(|a, b| a >= b) && remaining.ends_with(&[0, 0]), "{remaining:?}");
    let (image, checksum) = file.split_at(file.len() - 32);
    assert_eq!(image.len() % 512, 0);
    assert_eq!(digest(&SHA256, image).as_ref(), checksum);
}

#[tokio::test]
async fn health_check_knows_only_the_empty_service_name() {
    let member = TestServer::start().await;
    let mut health = HealthClient::new(member.channel());
    let check = HealthCheckRequest { service: String::new() };
    assert_eq!(health.check(check).await.unwrap().into_inner().status, 1);
    let unknown = health.check(HealthCheckRequest { service: "x".into() }).await;
    assert_eq!(error_of(unknown), grpc_error(Code::NotFound, "unknown service"));
}
