//! A trial keeps its target equal to the source, and never claims more than it has checked.

use futures_util::future::join_all;
use kelson_server::api::grpc::authn::REPLICA;
use kelson_store::storage::etcd_snapshot::SnapshotReader;
use test_support::member::start_all;

use super::*;
use crate::helpers::processes::stderr_of_failure;

#[tokio::test]
async fn trial_follows_compactions_and_appends_nothing_to_the_source() {
    for program in source_programs() {
        let scratch = Scratch::new();
        let source = start_source(&program, &scratch).await;
        let target = start_target(&source, &scratch, &[]).await;
        let client = source.connect().await;
        let copy = target.connect().await;
        let with_dead_member = |member: &Member| format!("{},{}", free_url(), member.client_url);
        let start = || Migration::start(&scratch, &with_dead_member(&source), &with_dead_member(&target), &[]);
        let migration = start();
        let compacted = client.put("/first", b"2", 0).await;
        migration.wait_until_verified(compacted).await;
        compact(&client, compacted).await;
        let last = client.put("/first", b"3", 0).await;
        migration.wait_until_verified(last).await;
        assert!(copy.all_at(compacted - 1).await.unwrap_err().message().contains("compacted"));
        assert!(
            migration.metric("size_bytes").await > Some(0) && migration.metric("source_size_bytes").await > Some(0)
        );
        assert!(try_put(&copy, "/other").await.unwrap_err().message().contains("read-only replica"));

        drop(migration);
        let raft_index = async || client.maintenance().status(pb::StatusRequest {}).await.unwrap().get_ref().raft_index;
        let before = raft_index().await;
        start().wait_until_verified(last).await;
        assert_eq!(raft_index().await, before);
    }
}

#[tokio::test]
async fn replica_keeps_its_leases_until_the_migration_ends() {
    let scratch = Scratch::new();
    let source = start_source(Path::new(KELSON), &scratch).await;
    let client = source.connect().await;
    let mut target = start_target(&source, &scratch, &["--replica"]).await;
    let copy = target.connect().await;
    copy.lease().lease_grant(as_replicator(pb::LeaseGrantRequest { id: 7, ttl: 2 })).await.unwrap();
    copy.kv()
        .put(as_replicator(pb::PutRequest { key: "/leased".into(), lease: 7, ..Default::default() }))
        .await
        .unwrap();
    target.stop().await;
    let target = Member::on_data_dir(KELSON, scratch.path("target")).started().await;
    let copy = target.connect().await;

    // A longer lease on the source shows when the replica's would have expired.
    grant(&client, 8, 4).await;
    client.put("/timer", b"", 8).await;
    until("the expiry on the source", || async { key_count(&client).await == 1 }).await;
    assert_eq!(key_count(&copy).await, 2);

    let waiting = Migration::start(&scratch, &free_url(), &target.client_url, &[]);
    waiting.wait_for_log("retrying").await;
    assert!(stderr_of_failure(&["migrate", "--from", &target.client_url, "--unfreeze"]).contains("--without-source"));
    let promote = ["migrate", "--to", &target.client_url, "--finish", "--without-source"];
    assert!(stdout_of(KELSON, &promote).contains("replica mode"));
    until("the expiry on the target", || async { key_count(&copy).await == 1 }).await;
}

/// A repeated creation of a key that has since been deleted would take another write's revision.
#[tokio::test]
async fn two_migrations_do_not_damage_a_replica() {
    let scratches = [Scratch::new(), Scratch::new()];
    let source = start_source(Path::new(KELSON), &scratches[0]).await;
    let target = start_target(&source, &scratches[0], &["--replica"]).await;
    let client = source.connect().await;
    for _ in 0..100 {
        client.put("/brief", b"", 0).await;
        client.delete("/brief", "").await;
    }
    for migration in
        scratches.each_ref().map(|scratch| Migration::start(scratch, &source.client_url, &target.client_url, &[]))
    {
        migration.wait_until_verified(202).await;
    }
}

#[tokio::test]
async fn leases_expire_on_an_etcd_that_is_the_target_by_mistake() {
    let Some(etcd_tools) = etcd_dir() else { return };
    let scratch = Scratch::new();
    let production = start_source(&etcd_tools.join("etcd"), &scratch).await;
    let migration = Migration::start(&scratch, &free_url(), &production.client_url, &["--standby"]);
    migration.wait_for_log("retrying").await;
    let client = production.connect().await;
    grant(&client, 7, 3).await;
    client.put("/leased", b"", 7).await;
    until("the expiry", || async { key_count(&client).await == 1 }).await;
}

/// etcd renews no lease for `kelson migrate` while its leader hashes.
#[tokio::test]
async fn only_the_followers_of_an_etcd_copy_are_hashed() {
    let Some(etcd_tools) = etcd_dir() else { return };
    let scratch = Scratch::new();
    let source = start_source(Path::new(KELSON), &scratch).await;
    let root = tempfile::tempdir().unwrap();
    // A long election timeout keeps the leader in place on a busy machine.
    let new_member = |name| Member::new(etcd_tools.join("etcd"), root.path(), name);
    let mut copies = ["a", "b", "c"].map(|name| new_member(name).with_flags(&["--election-timeout=10000"]));
    start_all(&mut copies).await;
    let revision = copies[0].connect().await.put("/first", b"1", 0).await;
    let endpoints = copies.each_ref().map(|copy| copy.client_url.as_str()).join(",");
    let migration = Migration::start(&scratch, &source.client_url, &endpoints, &[]);
    migration.wait_until_verified(revision).await;

    let mut followers = Vec::new();
    for copy in &copies {
        let hashes = async || scrape(&copy.client_url, "etcd_mvcc_hash_rev_duration_seconds_count").await.unwrap();
        if scrape(&copy.client_url, "etcd_server_is_leader").await.unwrap() == 1 {
            assert_eq!(hashes().await, 0, "the leader was hashed");
        } else {
            until("a follower's hash", || async { hashes().await > 0 }).await;
            followers.push(copy.client_url.as_str());
        }
    }

    drop(migration);
    let summary = stdout_of(KELSON, &["migrate", "--from", &source.client_url, "--to", &endpoints, "--finish"]);
    let leader = endpoints.split(',').find(|endpoint| !followers.contains(endpoint)).unwrap();
    let omitted = summary.split_once("(not compared: ").expect(&summary).1;
    assert!(omitted.contains(leader), "{summary}");
}

/// A follower that is still busy with an abandoned hash accepts connections, and does not respond.
#[tokio::test]
async fn an_etcd_leader_is_not_hashed_while_another_endpoint_is_silent() {
    let Some(etcd_tools) = etcd_dir() else { return };
    let etcd = etcd_tools.join("etcd");
    for is_source in [false, true] {
        let scratch = Scratch::new();
        let source = start_source(if is_source { &etcd } else { Path::new(KELSON) }, &scratch).await;
        let copy = Member::on_data_dir(&etcd, scratch.path("copy")).started().await;
        let revision = copy.connect().await.put("/first", b"1", 0).await;
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let silent_url = format!("http://{}", silent.local_addr().unwrap());
        let leader = if is_source { &source } else { &copy };
        let both = format!("{},{silent_url}", leader.client_url);
        let (from, to) = if is_source { (&both, &copy.client_url) } else { (&source.client_url, &both) };
        let migration = Migration::start(&scratch, from, to, &[]);
        migration.wait_for_log("waiting for a follower").await;
        assert_eq!(scrape(&leader.client_url, "etcd_mvcc_hash_rev_duration_seconds_count").await, Some(0));

        drop(silent);
        migration.wait_until_verified(revision).await;
    }
}

/// A follower calls the leader for each renewal, and serves the renewals of a stream one by one.
#[tokio::test]
async fn leases_of_an_etcd_copy_are_renewed_on_its_new_leader_over_several_streams() {
    let Some(etcd_tools) = etcd_dir() else { return };
    let scratch = Scratch::new();
    let root = tempfile::tempdir().unwrap();
    let new_member = |name| Member::new(etcd_tools.join("etcd"), root.path(), name);
    let mut copies = ["a", "b", "c"].map(|name| new_member(name).with_flags(&["--election-timeout=10000"]));
    start_all(&mut copies).await;
    let client = copies[0].connect().await;
    join_all((1..=100).map(|id| grant(&client, id, 900))).await;
    let endpoints = copies.each_ref().map(|copy| copy.client_url.as_str()).join(",");
    let _migration = Migration::start(&scratch, &free_url(), &endpoints, &["--standby"]);

    let streams = async |member: &Member| {
        let labels = r#"{grpc_method="LeaseKeepAlive",grpc_service="etcdserverpb.Lease",grpc_type="bidi_stream"}"#;
        scrape(&member.client_url, &format!("grpc_server_started_total{labels}")).await.unwrap()
    };
    until("the first round", || async { join_all(copies.iter().map(streams)).await.iter().sum::<i64>() > 1 }).await;
    let status = async |member: &Member| {
        member.connect().await.maintenance().status(pb::StatusRequest {}).await.unwrap().into_inner()
    };
    let used = join_all(copies.iter().map(streams)).await;
    let next = &copies[used.iter().position(|count| *count == 0).unwrap()];
    let target_id = status(next).await.header.unwrap().member_id;
    stdout_of(KELSON, &["ctl", "--endpoints", &endpoints, "move-leader", &format!("{target_id:x}")]);
    until("a round on the new leader", || async { streams(next).await > 1 }).await;
}

#[tokio::test]
async fn export_of_a_snapshot_keeps_the_format_for_etcd_3_6() {
    let scratch = Scratch::new();
    let source = start_source(Path::new(KELSON), &scratch).await;
    let file = scratch.path("snapshot.db");
    stdout_of(KELSON, &["ctl", "--endpoints", &source.client_url, "downgrade", "enable", "3.6"]);
    stdout_of(KELSON, &["snapshot", "save", &file, "--endpoints", &source.client_url]);
    stdout_of(KELSON, &["export", "etcd-data-dir", &file, "--data-dir", &scratch.path("etcd")]);
    let database = SnapshotReader::open(Path::new(&scratch.path("etcd/member/snap/db"))).unwrap();
    assert_eq!(database.meta().unwrap().storage_version, "3.6.0");
}

fn as_replicator<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert(REPLICA, "0".parse().unwrap());
    request
}

/// The last revisions agree, so only a comparison of the whole store finds the difference.
#[tokio::test]
async fn older_difference_is_reported_with_its_key() {
    let scratch = Scratch::new();
    let source = start_source(Path::new(KELSON), &scratch).await;
    let target = start_target(&source, &scratch, &["--replica"]).await;
    for (key, on_target) in [("/differs", "other"), ("/agrees", "same")] {
        source.connect().await.put(key, b"same", 0).await;
        let put = pb::PutRequest { key: key.into(), value: on_target.into(), ..Default::default() };
        target.connect().await.kv().put(as_replicator(put)).await.unwrap();
    }
    let log = Migration::start(&scratch, &source.client_url, &target.client_url, &[]).failure().await;
    assert!(log.contains("key /differs differs"), "{log}");
}

#[tokio::test]
async fn revisions_beyond_the_request_limit_are_replayed() {
    let scratch = Scratch::new();
    let source = start_source(Path::new(KELSON), &scratch).await;
    let client = source.connect().await;
    grant(&client, 7, 900).await;
    // Every other key is leased. Each half has 2.4 MB of keys.
    let keys: Vec<_> = (0..600).map(|number| (format!("/big/{number:08000}"), number % 2 * 7)).collect();
    join_all(keys.iter().map(|(key, lease)| client.put(key, b"", *lease))).await;
    let target = start_target(&source, &scratch, &[]).await;
    client.lease().lease_revoke(pb::LeaseRevokeRequest { id: 7 }).await.unwrap();
    client.delete("/big/", "/big0").await;
    let last = client.put("/largest", &vec![0; (3 << 19) - 40], 0).await;
    let summary = stdout_of(KELSON, &["migrate", "--from", &source.client_url, "--to", &target.client_url, "--finish"]);
    assert!(summary.contains(&format!("revision {last}, with the same hash")), "{summary}");
}

#[tokio::test]
async fn revision_that_deletes_and_puts_one_key_is_replayed() {
    use pb::request_op::Request::{RequestDeleteRange, RequestPut};
    for program in source_programs() {
        let scratch = Scratch::new();
        let source = start_source(&program, &scratch).await;
        let target = start_target(&source, &scratch, &[]).await;
        let delete_all = pb::DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), prev_kv: false };
        let put = pb::PutRequest { key: "/first".into(), ..Default::default() };
        let ops = [RequestDeleteRange(delete_all), RequestPut(put)].map(|op| pb::RequestOp { request: Some(op) });
        source.connect().await.kv().txn(pb::TxnRequest { success: ops.into(), ..Default::default() }).await.unwrap();
        let summary =
            stdout_of(KELSON, &["migrate", "--from", &source.client_url, "--to", &target.client_url, "--finish"]);
        assert!(summary.contains("revision 3, with the same hash"), "{summary}");
    }
}

#[tokio::test]
async fn mistaken_addresses_change_nothing() {
    let scratch = Scratch::new();
    let alias = free_url();
    let source = Member::on_data_dir(KELSON, scratch.path("source"))
        .with_second_client_url(&alias)
        .with_flags(FAST_HASHES)
        .started()
        .await;
    let client = source.connect().await;
    let finish = [&["migrate", "--finish", "--fence"], ROOT].concat();
    let refuses = |flags: &[&str], reason: &str| {
        let error = stderr_of_failure(&[&finish, flags].concat());
        assert!(error.contains(reason), "{error}");
    };
    refuses(&["--from", &source.client_url, "--data-dir", &scratch.path("empty")], "nothing to migrate");
    refuses(&["--without-source", "--data-dir", &scratch.path("mistyped")], "has received no data");
    client.put("/first", b"1", 0).await;
    refuses(&["--from", &source.client_url, "--to", &alias], "members of the same cluster");
    let target = start_target(&source, &scratch, &["--replica"]).await;
    refuses(&["--from", &target.client_url, "--to", &source.client_url], "are not exchanged");
    let last = client.put("/still", b"writable", 0).await;

    // A service manager may restart the trial after the migration has finished.
    stdout_of(KELSON, &[&finish[..], &["--from", &source.client_url, "--to", &target.client_url]].concat());
    let log = Migration::start(&scratch, &source.client_url, &target.client_url, ROOT).failure().await;
    assert!(log.contains("has ended"), "{log}");
    assert_eq!(target.connect().await.put("/after", b"", 0).await, last + 1);
}

#[tokio::test]
async fn snapshot_of_a_frozen_source_restores_without_the_freeze() {
    let scratch = Scratch::new();
    let source = start_source(Path::new(KELSON), &scratch).await;
    stdout_of(KELSON, &["ctl", "--endpoints", &source.client_url, "user", "add", "alice:hers"]);
    stdout_of(
        KELSON,
        &["migrate", "--from", &source.client_url, "--data-dir", &scratch.path("copy"), "--finish", "--fence"],
    );
    assert!(try_put(&source.connect().await, "/late").await.unwrap_err().message().contains("corrupt cluster"));
    let restored = start_target(&source, &scratch, &[]).await;
    assert_eq!(restored.connect().await.put("/after", b"", 0).await, 3);
}
