//! Tests of members that fetch their corrupt records from each other.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use kelson_base::proto::etcdserverpb as pb;
use kelson_base::proto::peer;
use test_support::command::run;
use test_support::member::{Member, start_all};
use test_support::random::Random;
use test_support::wait::until;

use crate::helpers::KELSON;
use crate::helpers::clients::Connect;
use crate::helpers::grpc::{put_op, unconditional_txn};
use crate::operations::status_page::http_get;

const SNAPSHOT: &str = "replaced the corrupt state with a snapshot from a peer";
const FILES: usize = 3;
const KEYS_PER_FILE: usize = 8;
/// An offset within the first value of a file.
const VALUE_OFFSET: u64 = 1000;

fn value(key: usize) -> String {
    let mut random = Random::new(key as u64);
    (0..5000).map(|_| char::from(b'a' + random.below(26) as u8)).collect()
}

/// Starts three members with a purged WAL, whose nth data files hold the same keys.
async fn start_filled(dir: &Path, is_encrypted: bool) -> [Member; 3] {
    let mut members = ["a", "b", "c"].map(|name| {
        let mut flags =
            ["--hot-bytes=64KiB", "--snapshot-count=2", "--snapshot-catchup-entries=1"].map(str::to_owned).to_vec();
        if is_encrypted {
            let path = dir.join(format!("{name}.key"));
            fs::write(&path, format!("{}A=\n", name.repeat(42))).unwrap();
            flags.push(format!("--encryption-key-file={}", path.display()));
        }
        Member::new(KELSON, dir, name).with_flags(&flags)
    });
    start_all(&mut members).await;
    for file in 0..FILES {
        let keys = file * KEYS_PER_FILE..(file + 1) * KEYS_PER_FILE;
        let puts = keys.map(|key| put_op(&key.to_string(), &value(key))).collect();
        members[0].client().kv(0).txn(unconditional_txn(puts)).await.unwrap();
        flush(&members).await;
    }
    for member in &members {
        until("the WAL is purged", async || member.log().contains("compacted Raft logs")).await;
    }
    members
}

/// Makes each member catch up, collect its garbage and commit a manifest.
async fn flush(members: &[Member]) {
    for member in members {
        until("there is a leader", async || member.client().get(0, "none").await.is_ok()).await;
        member.client().maintenance(0).defragment(pb::DefragmentRequest::default()).await.unwrap();
    }
}

/// Writes `key` again, and compacts its previous record.
async fn supersede(members: &[Member], key: usize) {
    let client = members[0].client();
    until("there is a leader", async || client.get(0, "none").await.is_ok()).await;
    let response = client.kv(0).txn(unconditional_txn(vec![put_op(&key.to_string(), &value(key))])).await.unwrap();
    let revision = response.into_inner().header.unwrap().revision;
    client.kv(0).compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
}

/// Lists the directory, because the manifest may be encrypted.
fn data_files(data: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(data.join("member/state/data")).unwrap().map(|entry| entry.unwrap().path());
    let mut paths: Vec<_> =
        paths.filter(|path| path.extension().is_some_and(|extension| extension == "data")).collect();
    paths.sort();
    paths
}

fn corrupt(member: &Member, file: usize) -> PathBuf {
    let path = data_files(&member.data).swap_remove(file);
    fs::File::options().write(true).open(&path).unwrap().write_all_at(b"corruption", VALUE_OFFSET).unwrap();
    path
}

/// Checks that the member serves every value, replaces `path` without a snapshot, and counts it.
async fn assert_repairs(member: &mut Member, path: &Path) {
    assert_intact(member).await;
    until("the damaged file is deleted", async || !path.exists()).await;
    let log = member.log();
    assert!(!log.contains(SNAPSHOT) && !log.contains("starting without unusable files"), "{log}");
    until("the corruption is counted", async || {
        let (_, metrics) = http_get(&member.client_url, "/metrics").await;
        metrics.lines().find_map(|line| line.strip_prefix("kelson_scrub_damage_total ")).unwrap() != "0"
    })
    .await;
}

async fn assert_intact(member: &mut Member) {
    member.ready().await;
    until("there is a leader", async || member.client().get(0, "none").await.is_ok()).await;
    let (found, _) = member.client().all(0).await.unwrap();
    assert!(found == (0..FILES * KEYS_PER_FILE).map(|key| (key.to_string(), value(key))).collect());
}

#[tokio::test]
async fn running_members_repair_what_a_collection_an_apply_and_a_read_find() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = start_filled(dir.path(), true).await;
    let paths = [0, 1, 2].map(|n| corrupt(&members[n], n));

    supersede(&members, 1).await;
    flush(&members).await;
    let compare = pb::Compare {
        target: pb::compare::CompareTarget::Value.into(),
        key: KEYS_PER_FILE.to_string().into(),
        target_union: Some(pb::compare::TargetUnion::Value(value(KEYS_PER_FILE).into())),
        ..Default::default()
    };
    let txn = pb::TxnRequest { compare: vec![compare], failure: vec![put_op("wrong", "branch")], success: Vec::new() };
    assert!(members[1].client().kv(0).txn(txn).await.unwrap().into_inner().succeeded);
    for (member, path) in members.iter_mut().zip(&paths) {
        assert_repairs(member, path).await;
    }
}

#[tokio::test]
async fn members_that_cannot_start_serve_each_other_but_no_other_caller() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = start_filled(dir.path(), true).await;
    // With a dead record in each file, no checksum proves that a rebuilt one is complete.
    for file in 0..FILES {
        supersede(&members, file * KEYS_PER_FILE + 5).await;
    }
    let revision = format!(r#""compact-revision":{},"#, 1 + 2 * FILES);
    let is_last_compaction = |line: &str| line.contains("finished scheduled compaction") && line.contains(&revision);
    for member in &members {
        let is_done = async || member.log().lines().any(is_last_compaction);
        until("the compaction is done", is_done).await;
    }
    let mut headers = Vec::new();
    for member in &mut members {
        let status = member.client().maintenance(0).status(pb::StatusRequest::default()).await.unwrap();
        headers.push(status.into_inner().header.unwrap());
        member.stop().await;
    }
    let paths = [0, 1, 2].map(|n| data_files(&members[n].data).swap_remove(n));
    fs::remove_file(&paths[0]).unwrap();
    fs::File::options().write(true).open(&paths[1]).unwrap().set_len(12_000).unwrap();
    fs::File::options().write(true).open(&paths[2]).unwrap().write_all_at(&[0; 4096], 0).unwrap();

    members[0].restart();
    until("the member waits", async || members[0].log().contains("requesting a copy from the peers")).await;
    let pb::ResponseHeader { cluster_id, member_id: to, .. } = headers[0];
    let envelope = Some(peer::Envelope { cluster_id, from: headers[1].member_id, to, secret: 7, ..Default::default() });
    let channel = tonic::transport::Endpoint::from_shared(members[0].peer_url.clone()).unwrap().connect_lazy();
    let request = peer::RecordsRequest { envelope, start_main: 3, end_main: 4, ..Default::default() };
    let rejection = peer::peer_client::PeerClient::new(channel).records(request).await.unwrap_err();
    assert_eq!(rejection.code(), tonic::Code::Unauthenticated);

    members[1..].iter_mut().for_each(Member::restart);
    for (member, path) in members.iter_mut().zip(&paths) {
        assert_repairs(member, path).await;
    }
}

#[tokio::test]
async fn member_starts_with_a_corrupt_record_while_its_peers_are_down() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = start_filled(dir.path(), false).await;
    for member in &mut members {
        member.stop().await;
    }
    let paths = [0, 1, 2].map(|n| corrupt(&members[n], n));
    members[0].restart();
    until("the repair is postponed", async || members[0].log().contains("cannot repair a data file yet")).await;
    members[1..].iter_mut().for_each(Member::restart);
    for (member, path) in members.iter_mut().zip(&paths) {
        assert_repairs(member, path).await;
    }
    members[0].stop().await;
    assert!(run(KELSON, &["verify", members[0].data.to_str().unwrap()]).status.success());
}

#[tokio::test]
async fn missing_file_needs_a_snapshot_only_if_the_peers_have_compacted_further() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = start_filled(dir.path(), false).await;
    let paths = data_files(&members[2].data);
    supersede(&members[2..], 0).await;
    members[2].stop().await;
    flush(&members[..2]).await;
    fs::remove_file(&paths[0]).unwrap();
    // As on the first member of a cluster that has grown, the flags name no peer.
    members[2].start("", "new");
    assert_repairs(&mut members[2], &paths[0]).await;

    members[2].stop().await;
    supersede(&members, KEYS_PER_FILE).await;
    flush(&members[..2]).await;
    fs::remove_file(&paths[1]).unwrap();
    members[2].restart();
    assert_intact(&mut members[2]).await;
    assert!(members[2].log().contains(SNAPSHOT), "{}", members[2].log());
}
