//! A store that continues from an older state never issues a revision that a client may have seen.

use kelson_base::proto::etcdserverpb as pb;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use test_support::command::stdout_of;
use test_support::etcd::etcd_dir;
use test_support::member::{Member, initial_cluster, start_all};
use test_support::scratch::Scratch;
use tonic::Streaming;

use crate::helpers::KELSON;
use crate::helpers::clients::Connect;
use crate::helpers::dataset::{KEEP_REVISION, REVISION_BUMP};
use crate::helpers::processes::{start_three, stderr_of_failure};

/// The revision of a store with one key.
const SAVED: i64 = 2;
/// A later revision, which a client of the lost cluster has seen.
const SEEN: i64 = 12;

/// Returns a snapshot file with one key, and leaves a stopped member with that key in `old`.
async fn save(scratch: &Scratch, key: &str, value: &[u8]) -> String {
    let file = scratch.path("snapshot.db");
    let mut member = Member::on_data_dir(KELSON, scratch.path("old")).started().await;
    assert_eq!(member.connect().await.put(key, value, 0).await, SAVED);
    stdout_of(KELSON, &["snapshot", "save", &file, "--endpoints", &member.client_url]);
    member.stop().await;
    file
}

async fn watch(member: &Member, start_revision: i64) -> Streaming<pb::WatchResponse> {
    let create = pb::WatchCreateRequest { key: "new".into(), start_revision, ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = futures_util::stream::iter([request]);
    let mut responses = WatchClient::new(member.connect().await.0).watch(requests).await.unwrap().into_inner();
    assert!(next(&mut responses).await.created);
    responses
}

async fn next(responses: &mut Streaming<pb::WatchResponse>) -> pb::WatchResponse {
    responses.message().await.unwrap().expect("the watch is open")
}

/// Asserts that `member` has the saved key, rejects a resumed watch, and serves a new one.
async fn assert_bumped(member: &Member) {
    let client = member.connect().await;
    let all = client.all_at(0).await.unwrap();
    let bumped = all.header.unwrap().revision;
    assert!(bumped > REVISION_BUMP, "revision {bumped}");
    assert_eq!((all.count, all.kvs[0].mod_revision()), (1, SAVED));
    assert_eq!(client.put("new", b"", 0).await, bumped + 1);
    assert_eq!(next(&mut watch(member, SEEN + 1).await).await.compact_revision, bumped);
    assert_eq!(next(&mut watch(member, bumped).await).await.events.len(), 1);
}

#[tokio::test]
async fn restore_export_and_recover_bump_the_revision() {
    let scratch = Scratch::new();
    let (file, old) = (save(&scratch, "k", b"v").await, scratch.path("old"));
    for (name, command) in [
        ("restored", &["snapshot", "restore", &file][..]),
        ("exported-file", &["export", "etcd-data-dir", &file]),
        ("exported-member", &["export", "etcd-data-dir", &old]),
        ("recovered", &["recover", &old]),
    ] {
        let dir = scratch.path(name);
        let printed = stdout_of(KELSON, &[command, &["--data-dir", &dir]].concat());
        assert!(printed.contains(&format!("Bumped revision {SAVED} by ")), "{printed}");
        assert_bumped(&Member::on_data_dir(KELSON, &dir).started().await).await;
    }
}

#[tokio::test]
async fn etcd_starts_on_a_bumped_export() {
    let Some(etcd_tools) = etcd_dir() else { return };
    let scratch = Scratch::new();
    let file = save(&scratch, "k", b"v").await;
    for (name, source) in [("from-file", file), ("from-member", scratch.path("old"))] {
        let dir = scratch.path(name);
        stdout_of(KELSON, &["export", "etcd-data-dir", &source, "--data-dir", &dir]);
        assert_bumped(&Member::on_data_dir(etcd_tools.join("etcd"), &dir).started().await).await;
    }
}

#[tokio::test]
async fn second_restore_of_a_file_continues_above_the_first() {
    let scratch = Scratch::new();
    let source = kelson_server::bootstrap::restore::Source {
        file: save(&scratch, "k", b"v").await.into(),
        ..Default::default()
    };
    let [first, second] = ["first", "second"].map(|name| {
        let config = kelson::Config { data_dir: Some(scratch.path(name).into()), ..kelson::Config::for_test() };
        kelson_server::bootstrap::restore::restore(&config, &source).unwrap().revision
    });
    assert!(REVISION_BUMP < first && first < second, "{first}, {second}");
}

#[tokio::test]
async fn etcdutl_bumps_only_the_revision_of_kubernetes() {
    for (key, value, flags, is_bumped) in [
        ("k", &b"v"[..], &[][..], false),
        ("/registry/example.com/widgets/a", b"{}", &[], true),
        ("/custom/pods/default/a", b"k8s\0pod", &[], true),
        ("/registry/pods/default/a", b"k8s\0pod", &[KEEP_REVISION], false),
    ] {
        let scratch = Scratch::new();
        let (file, dir) = (save(&scratch, key, value).await, scratch.path("new"));
        stdout_of(KELSON, &[&["utl", "snapshot", "restore", &file, "--data-dir", &dir], flags].concat());
        let member = Member::on_data_dir(KELSON, &dir).started().await;
        assert_eq!(member.client().all(0).await.unwrap().1 > SAVED, is_bumped, "{key} {flags:?}");
    }
}

#[tokio::test]
async fn survivor_bumps_the_revision_and_recover_does_not_rule_out_a_loss() {
    let scratch = Scratch::new();
    let root = tempfile::tempdir().unwrap();
    let mut members = start_three(root.path()).await;
    members[0].connect().await.put("k", b"v", 0).await;
    members.iter_mut().for_each(Member::kill);

    let data = members[0].data.to_str().unwrap();
    let report = stdout_of(KELSON, &["recover", data, "--data-dir", &scratch.path("recovered")]);
    assert!(report.contains("UNKNOWN: the cluster had other") && !report.contains("loss detected"), "{report}");

    let mut survivor = members.remove(0).with_flags(&["--force-new-cluster"]);
    survivor.restart();
    survivor.ready().await;
    assert_bumped(&survivor).await;
}

#[tokio::test]
async fn forced_replica_keeps_the_revision_of_its_source() {
    let scratch = Scratch::new();
    let (file, dir) = (save(&scratch, "k", b"v").await, scratch.path("replica"));
    stdout_of(KELSON, &["restore", &file, "--replica", "--data-dir", &dir]);
    Member::on_data_dir(KELSON, &dir).started().await.stop().await;
    let member = Member::on_data_dir(KELSON, &dir).with_flags(&["--force-new-cluster"]).started().await;
    assert_eq!(member.client().all(0).await.unwrap().1, SAVED);
}

#[tokio::test]
async fn promotion_bumps_every_member_once_and_survives_a_kill() {
    let scratch = Scratch::new();
    let file = save(&scratch, "k", b"v").await;
    let root = tempfile::tempdir().unwrap();
    let mut members = ["a", "b", "c"].map(|name| Member::new(KELSON, root.path(), name));
    let cluster = initial_cluster(&members);
    for member in &members {
        let identity = ["--name", &member.name, "--initial-advertise-peer-urls", &member.peer_url];
        let restore = ["restore", &file, "--replica", "--initial-cluster", &cluster, "--data-dir"];
        stdout_of(KELSON, &[&restore[..], &[member.data.to_str().unwrap()], &identity].concat());
    }
    start_all(&mut members).await;
    let mut resumed_early = watch(&members[1], SEEN + 1).await;

    let url = members[0].client_url.clone();
    let promote = ["migrate", "--to", &url, "--finish", "--without-source"];
    assert!(stdout_of(KELSON, &promote).contains(&format!("Bumped revision {SAVED} by ")));
    assert!(stderr_of_failure(&promote).contains("is not in replica mode"));
    assert!(next(&mut resumed_early).await.compact_revision > REVISION_BUMP);
    assert_bumped(&members[2]).await;

    let expected = members[2].connect().await.read_state().await;
    members[0].kill();
    members[1].stop().await;
    members[..2].iter_mut().for_each(Member::restart);
    for member in &mut members {
        member.ready().await;
        assert_eq!(member.connect().await.read_state().await, expected);
    }
}
