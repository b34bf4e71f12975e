//! Data files, the manifest and the index: what a start loads, and what it can do without.

use std::fs;
use std::path::{Path, PathBuf};

use kelson_base::proto::etcdserverpb as pb;
use kelson_store::persist::applied_state::AppliedState;
use kelson_store::persist::manifest::{NAMES, StoredManifest};
use test_support::member::Member;
use test_support::wait::until;

use crate::helpers::KELSON;
use crate::helpers::clients::Connect;
use crate::helpers::grpc::{put_op, unconditional_txn};

/// The directory of the data files and the manifest, in a data directory.
pub const DATA_FILES: &str = "member/state/data";
pub const INDEX: &str = "member/state/index";
/// Logged by a start that found every entry in the index.
const FROM_INDEX: &str = r#""from_index":true"#;
const KEYS: usize = 1000;

/// Returns the manifest of an unencrypted member, if it is intact.
fn manifest(data: &Path) -> Option<StoredManifest> {
    StoredManifest::from_bytes(&fs::read(data.join(DATA_FILES).join(NAMES[0])).ok()?).ok()
}

/// Returns the last entry that the manifest covers, or 0.
pub fn manifest_index(data: &Path) -> u64 {
    manifest(data).map_or(0, |manifest| AppliedState::decode(&manifest.applied_state).unwrap().index())
}

/// Returns the files that the manifest names, in revision order.
pub fn data_files(data: &Path) -> Vec<PathBuf> {
    manifest(data).unwrap_or_default().files.iter().map(|file| data.join(DATA_FILES).join(file.meta.name())).collect()
}

/// Overwrites every key. Returns the last revision.
async fn write_keys(member: &Member, value: &str) -> i64 {
    let mut revision = 0;
    for first in (0..KEYS).step_by(100) {
        let puts = (first..first + 100).map(|key| put_op(&format!("{key:04}"), &value.repeat(100))).collect();
        revision =
            member.client().kv(0).txn(unconditional_txn(puts)).await.unwrap().into_inner().header.unwrap().revision;
    }
    revision
}

async fn compact(member: &Member, revision: i64, physical: bool) {
    member.client().kv(0).compact(pb::CompactionRequest { revision, physical }).await.unwrap();
}

/// Starts a member with several data files and a purged WAL, so that every start needs the files.
async fn member_with_files(dir: &Path) -> Member {
    let flags = ["--hot-bytes=64KiB", "--snapshot-log-bytes=50000", "--snapshot-catchup-entries=1"];
    let mut member = Member::new(KELSON, dir, "m").with_flags(&flags);
    member.start("", "new");
    member.ready().await;
    write_keys(&member, "0").await;
    write_keys(&member, "a").await;
    until("the WAL is purged", async || member.log().contains("compacted Raft logs")).await;
    member
}

/// Starts a stopped member. Returns true if it loaded from the index.
async fn start(member: &mut Member) -> bool {
    member.restart();
    member.ready().await;
    member.log().contains(FROM_INDEX)
}

/// Returns the keys, the revision and the hash of the history.
async fn state(member: &Member) -> impl PartialEq + use<> {
    let hash = member.client().maintenance(0).hash_kv(pb::HashKvRequest { revision: 0 }).await.unwrap();
    (member.client().all(0).await.unwrap(), hash.into_inner().hash)
}

#[tokio::test]
async fn a_start_loads_from_the_index_and_serves_the_same_without_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = member_with_files(dir.path()).await;
    let (index, older) = (member.data.join(INDEX), dir.path().join("older"));
    for case in ["missing", "corrupt", "stale"] {
        compact(&member, write_keys(&member, &case[..1]).await - 5, true).await;
        let before = state(&member).await;
        member.stop().await;
        match case {
            "missing" => fs::rename(&index, &older),
            "corrupt" => fs::remove_dir_all(index.join("blocks/metadata")),
            _ => fs::remove_dir_all(&index).and_then(|()| fs::rename(&older, &index)),
        }
        .unwrap();
        assert!(!start(&mut member).await && state(&member).await == before, "{case}");
        member.stop().await;
        assert!(start(&mut member).await && state(&member).await == before, "rebuilt after {case}");
    }
}

#[tokio::test]
async fn a_kill_loses_nothing_right_after_a_restart_or_a_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = member_with_files(dir.path()).await;
    let before = state(&member).await;
    member.stop().await;
    start(&mut member).await;
    for _ in 0..2 {
        member.kill();
        start(&mut member).await;
        assert!(state(&member).await == before);
    }
    for (value, physical) in [("b", false), ("c", true)] {
        compact(&member, write_keys(&member, value).await - 1, physical).await;
        let before = state(&member).await;
        member.kill();
        start(&mut member).await;
        assert!(state(&member).await == before, "physical: {physical}");
    }
}

#[tokio::test]
async fn either_copy_of_the_manifest_repairs_the_other() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = member_with_files(dir.path()).await;
    let before = state(&member).await;
    for path in NAMES.map(|name| member.data.join(DATA_FILES).join(name)) {
        member.stop().await;
        fs::write(&path, "corrupt").unwrap();
        start(&mut member).await;
        assert!(state(&member).await == before);
        until("the copy is rewritten", async || StoredManifest::from_bytes(&fs::read(&path).unwrap()).is_ok()).await;
    }
}

#[tokio::test]
async fn a_stopping_member_leaves_a_directory_alone_that_replaced_its_own() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let mut other = member_with_files(dirs[0].path()).await;
    write_keys(&other, "b").await;
    let expected = state(&other).await;
    other.stop().await;
    let mut member = member_with_files(dirs[1].path()).await;
    fs::rename(&member.data, dirs[1].path().join("aside")).unwrap();
    fs::rename(&other.data, &member.data).unwrap();
    member.stop().await;
    fs::rename(&member.data, &other.data).unwrap();
    start(&mut other).await;
    assert!(state(&other).await == expected);
}

#[tokio::test]
async fn defragmentation_reports_a_failed_write() {
    let dir = tempfile::tempdir().unwrap();
    let member = member_with_files(dir.path()).await;
    let obstacle = member.data.join(DATA_FILES).join("MANIFEST.new");
    until("the name is free", async || fs::create_dir(&obstacle).is_ok()).await;
    let defragment = async || member.client().maintenance(0).defragment(pb::DefragmentRequest {}).await;
    until("it fails", async || defragment().await.is_err_and(|error| error.message().contains("MANIFEST"))).await;
    fs::remove_dir(obstacle).unwrap();
    defragment().await.unwrap();
}
