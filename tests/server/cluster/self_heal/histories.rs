//! Clusters with the same IDs but different histories, and decisions that must outlast a disk.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use test_support::member::{Member, initial_cluster, start_all};
use test_support::wait::until;

use super::{self_healing_members, wait_for_reason, wipe, write_key};
use crate::helpers::KELSON;
use crate::helpers::clients::{Connect, assert_replicated};
use crate::helpers::processes::start_three;

/// Returns the checksum of every file below `dir`.
fn checksums(dir: &Path) -> BTreeMap<PathBuf, u32> {
    let paths = dir.read_dir().unwrap().map(|entry| entry.unwrap().path());
    let of = |path: PathBuf| match path.is_dir() {
        true => checksums(&path),
        false => [(path.clone(), crc32fast::hash(&fs::read(path).unwrap()))].into(),
    };
    paths.flat_map(of).collect()
}

fn history_of(member: &Member) -> String {
    fs::read_to_string(member.data.join("member/history")).unwrap().split(' ').nth(1).unwrap().to_owned()
}

fn snapshot(action: &str, file: &Path, flags: &[&str]) -> bool {
    Command::new(KELSON).args(["snapshot", action]).arg(file).args(flags).output().unwrap().status.success()
}

async fn save(member: &Member) -> PathBuf {
    let file = member.data.with_extension("db");
    until("a snapshot is saved", async || snapshot("save", &file, &["--endpoints", &member.client_url])).await;
    file
}

fn restore(member: &Member, cluster: &str, file: &Path) {
    let data = format!("--data-dir={}", member.data.display());
    let peer = format!("--initial-advertise-peer-urls={}", member.peer_url);
    assert!(snapshot("restore", file, &["--name", &member.name, "--initial-cluster", cluster, &data, &peer]));
}

/// Starts `member`, which must exit without serving or quarantining anything. Returns its log.
async fn assert_exits(member: &mut Member) -> String {
    member.restart();
    let (code, log) = member.wait_for_exit().await;
    assert!(code == Some(1) && !log.contains("ready to serve") && !log.contains("quarantined"), "{code:?}: {log}");
    log
}

#[tokio::test]
async fn volume_that_returns_to_a_second_bootstrap_is_left_unchanged() {
    let root = tempfile::tempdir().unwrap();
    let mut members = start_three(root.path()).await;
    let keys = write_key(&members[2]).await;
    let real = history_of(&members[2]);
    for member in &mut members {
        member.kill();
        fs::rename(&member.data, member.data.with_extension("volume")).unwrap();
    }
    start_all(&mut members).await;
    let mount = |member: &mut Member| {
        wipe(member);
        fs::rename(member.data.with_extension("volume"), &member.data).unwrap();
    };
    mount(&mut members[2]);
    members[0].client().put("twin", "value").await;
    let twin = history_of(&members[0]);

    // On a busy machine, the check before recovery may time out and leave the case to the
    // handshake.
    for self_heal in ["false", "true"] {
        members[2].environment = vec![("KELSON_SELF_HEAL", self_heal.to_owned())];
        let mut has_passed = false;
        for _ in 0..10 {
            let before = checksums(&members[2].data);
            let log = assert_exits(&mut members[2]).await;
            assert!(log.contains(&real) && log.contains(&twin), "{log}");
            let explained = Command::new(KELSON).args(["explain", &members[0].client_url]).output().unwrap();
            let is_explained = String::from_utf8_lossy(&explained.stdout).contains("holds the data of another history");
            has_passed = is_explained && checksums(&members[2].data) == before;
            if has_passed {
                break;
            }
        }
        assert!(has_passed, "the files have changed, or explain does not name the cause");
    }
    // Without the file, the state and the WAL identify the history.
    fs::remove_file(members[2].data.join("member/history")).unwrap();
    assert!(assert_exits(&mut members[2]).await.contains(&twin));

    members[..2].iter_mut().for_each(mount);
    start_all(&mut members).await;
    assert_replicated(&members, &keys).await;
}

#[tokio::test]
async fn partial_restore_is_detected_after_a_member_has_healed() {
    let root = tempfile::tempdir().unwrap();
    let mut members = self_healing_members(root.path(), &["a", "b", "c"]);
    start_all(&mut members).await;
    wipe(&mut members[2]);
    members[2].restart();
    members[2].ready().await;
    let (cluster, file) = (initial_cluster(&members), save(&members[0]).await);
    let restore = |member: &Member| restore(member, &cluster, &file);
    write_key(&members[2]).await;

    members[2].kill();
    let healed = root.path().join("healed");
    fs::rename(&members[2].data, &healed).unwrap();
    restore(&members[2]);
    assert!(assert_exits(&mut members[2]).await.contains("restored from a snapshot"));

    fs::remove_dir_all(&members[2].data).unwrap();
    fs::rename(&healed, &members[2].data).unwrap();
    members[..2].iter_mut().for_each(wipe);
    members[..2].iter().for_each(restore);
    members[..2].iter_mut().for_each(Member::restart);
    members[0].ready().await;
    members[1].ready().await;
    assert!(assert_exits(&mut members[2]).await.contains(&history_of(&members[0])));
}

#[tokio::test]
async fn force_new_cluster_starts_a_history_once_even_if_the_disk_is_replaced() {
    let root = tempfile::tempdir().unwrap();
    let mut members = super::members_with_certificates(root.path(), &["a", "b", "c"]);
    start_all(&mut members).await;
    let keys = write_key(&members[0]).await;
    // The other two may have committed the write before it reached this member's WAL.
    members[0].stop().await;
    members[1..].iter_mut().for_each(Member::kill);
    members[0].environment.push(("ETCD_FORCE_NEW_CLUSTER", "true".to_owned()));
    members[0].restart();
    members[0].ready().await;
    assert_replicated(&members[..1], &keys).await;
    let forced = history_of(&members[0]);
    assert_ne!(forced, history_of(&members[1]));

    // Corruption does not make another history's data disposable.
    fs::write(members[1].data.join("member/version"), "corrupt").unwrap();
    members[1].restart();
    wait_for_reason(&members[1], "which no running member confirms").await;
    super::run_suggested_command(&members[1]).await;
    members[1].ready().await;
    fs::remove_dir_all(&members[2].data).unwrap();
    members[2].restart();
    members[2].ready().await;

    wipe(&mut members[0]);
    members[0].restart();
    members[0].ready().await;
    members.iter_mut().for_each(Member::kill);
    members[0].restart();
    until("the flag is ignored", async || members[0].log().contains("it was already applied")).await;
    members[1..].iter_mut().for_each(Member::restart);
    for member in &mut members {
        member.ready().await;
        assert_eq!(history_of(member), forced);
    }
    assert_replicated(&members, &keys).await;
}

#[tokio::test]
async fn force_new_cluster_starts_a_history_on_a_single_member_but_does_not_split_a_restore() {
    let root = tempfile::tempdir().unwrap();
    let mut members = self_healing_members(root.path(), &["a", "b"]);
    start_all(&mut members[..1]).await;
    let (first, keys) = (history_of(&members[0]), write_key(&members[0]).await);
    members[0].kill();
    members[0].environment.push(("ETCD_FORCE_NEW_CLUSTER", "true".to_owned()));
    members[0].restart();
    members[0].ready().await;
    assert_ne!(history_of(&members[0]), first);

    let (cluster, file) = (initial_cluster(&members), save(&members[0]).await);
    wipe(&mut members[0]);
    members.iter().for_each(|member| restore(member, &cluster, &file));
    members[0].start(&cluster, "new");
    until("the flag is ignored", async || members[0].log().contains("left over from before the restore")).await;
    members[1].start(&cluster, "new");
    members[0].ready().await;
    members[1].ready().await;
    assert_replicated(&members, &keys).await;
}

/// The check at startup finds no running peer.
#[tokio::test]
async fn empty_member_that_starts_before_its_cluster_does_not_vote() {
    let root = tempfile::tempdir().unwrap();
    let mut members = start_three(root.path()).await;
    let keys = write_key(&members[0]).await;
    assert_replicated(&members, &keys).await;
    for member in &mut members {
        member.stop().await;
    }
    fs::remove_dir_all(&members[2].data).unwrap();
    members[2].restart();
    until("the member listens", async || members[2].log().contains("serving peer traffic")).await;
    members[..2].iter_mut().for_each(Member::restart);
    let (code, log) = members[2].wait_for_exit().await;
    assert!(code == Some(1) && log.contains("started without data"), "{log}");
    for member in &mut members[..2] {
        member.ready().await;
    }
    assert_replicated(&members[..2], &keys).await;
}
