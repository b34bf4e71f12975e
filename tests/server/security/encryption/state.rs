//! The log, the metrics and `explain` report a member's key and everything that it does not cover.

use std::fs;

use test_support::member::{Member, initial_cluster};
use test_support::wait::until;

use super::{KEYS, KeyFile, run};
use crate::helpers::KELSON;

#[tokio::test]
async fn encryption_is_complete_only_without_leftovers() {
    const COMPLETE: &str = "everything on the disk has the current key";
    let directory = tempfile::tempdir().unwrap();
    let mut member = Member::new(KELSON, directory.path(), "m");
    member.start(&initial_cluster([&member]), "new");
    member.ready().await;
    let url = member.client_url.clone();
    let explain = || run(&["explain", &url, "--time=10ms"]).1;
    until("the state is reported", async || explain().contains("Encryption at rest is off: m")).await;
    member.stop().await;
    assert!(member.log().contains("encryption at rest is off"));

    let leftovers = [
        "member/damaged-1",
        "member/snap/0000000000000000.snap.db",
        "member/wal/0000000000000000-0000000000000000.wal.broken",
        "member.old",
    ];
    let leftovers = leftovers.map(|name| member.data.join(name));
    for path in &leftovers {
        let path = &if path.ends_with("member.old") { path.join("snap/db") } else { path.clone() };
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "value").unwrap();
    }
    fs::write(member.data.join("member.key"), "not a leftover").unwrap();
    let file = KeyFile::new(directory.path(), &KEYS[..1]);
    let mut member = member.with_flags(&[file.flag()]);
    member.restart();
    member.ready().await;
    until("the leftovers are counted", async || explain().contains("with 4 leftovers")).await;
    let names_all = |text: String| leftovers.iter().all(|path| text.contains(path.to_str().unwrap()));
    until("the leftovers are named", async || names_all(member.log()) && names_all(explain())).await;
    let key_id = explain().split_once("is on, with key ").unwrap().1[..16].to_owned();
    let log = member.log();
    assert!(log.lines().any(|line| line.contains("encryption at rest is on") && line.contains(&key_id)), "{log}");
    assert!(!log.contains(COMPLETE), "{log}");

    leftovers.iter().for_each(|path| fs::remove_file(path).or_else(|_| fs::remove_dir_all(path)).unwrap());
    until("the rotation is complete", async || member.log().contains(COMPLETE)).await;
    assert!(!explain().contains("leftovers"));
}
