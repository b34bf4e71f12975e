//! Tests of the time between an in-place import and the member's first vote, in which etcd may
//! start again. The fixture `etcd-later` holds the files of `etcd` after such a run.

use std::sync::Arc;

use kelson::Server;
use kelson::internal::bootstrap::etcd_import;
use kelson::internal::storage::data_dir::DataDir;
use kelson::internal::storage::fs::{Disk, RealDisk};
use test_support::member::{Member, initial_cluster};
use test_support::wait::until;

use super::{GUARD, Site, TWO_STORES, files};
use crate::helpers::KELSON;
use crate::helpers::clients::Connect;

const NOT_FINAL: &str = "cannot make the import from etcd final";
const ETCD_RUNS_AGAIN: &str = "cp -r etcd-later/member/* d/member/";

/// Returns a site whose member is imported but has not started Raft.
fn imported(wal: Option<&'static str>) -> Site {
    let site = Site { wal, ..Site::of("etcd") };
    site.unpack("etcd-later");
    if let Some(wal) = wal {
        site.sh(&format!("mv d/member/wal {wal}; mv etcd-later/member/wal later-wal"));
    }
    etcd_import::migrate(&site.config()).unwrap();
    site
}

/// Returns three unstarted members with etcd's files, and their `--initial-cluster`.
async fn etcd_cluster() -> (Site, [Member; 3], String) {
    let site = Site::new().with_snapshot().await;
    let flags = ["--pre-vote=false".to_owned()];
    let members = ["a", "b", "c"].map(|name| Member::new(KELSON, site.scratch.0.path(), name).with_flags(&flags));
    let cluster = initial_cluster(&members);
    for Member { name, peer_url, .. } in &members {
        site.sh(&format!(
            "$K export etcd-data-dir s.db --data-dir {name}.data --name {name} --initial-cluster {cluster} \
             --initial-advertise-peer-urls {peer_url}"
        ));
    }
    (site, members, cluster)
}

#[tokio::test]
async fn a_follower_takes_no_part_without_its_guard() {
    let (site, [follower, mut second, mut third], cluster) = etcd_cluster().await;
    // The timeout keeps the follower from campaigning.
    let mut follower = follower.with_flags(&["--election-timeout=50000"]);
    site.sh(&format!("mkdir a.data/member/wal/{GUARD}.new"));
    second.start(&cluster, "new");
    follower.start(&cluster, "new");
    until("the follower cannot vote", async || follower.log().contains(NOT_FINAL)).await;
    assert!(second.client().status(0).await.is_err());
    third.start(&cluster, "new");
    let (code, log) = follower.ended().await;
    assert!(code == Some(1) && !log.contains("applied all log entries"), "{log}");
}

#[tokio::test]
async fn etcds_files_are_unchanged_until_a_quorum_runs_kelson() {
    let (site, mut members, cluster) = etcd_cluster().await;
    let etcd_files = || ["a.data/member/snap", "a.data/member/wal"].map(|dir| files(&site.path(dir)));
    let before = etcd_files();
    members[0].start(&cluster, "new");
    until("the member waits", async || members[0].log().contains("no leader yet")).await;
    assert_eq!(etcd_files(), before);
    assert!(RealDisk.lock(&site.path("a.data/member/snap/db")).unwrap().is_none(), "etcd could start beside kelson");

    members[0].kill();
    members[0].restart();
    members[1].start(&cluster, "new");
    for member in &mut members[..2] {
        member.ready().await;
        site.sh(&format!(
            "cd {}.data/member; test -f wal/{GUARD}; test ! -s snap/db; test ! -e importing",
            member.name
        ));
    }
    assert!(!members[0].log().contains("importing the data"), "a restart keeps the import");
}

#[tokio::test]
async fn an_undone_import_is_repeated_with_etcds_newer_data() {
    for (wal, rollback) in [
        (None, ETCD_RUNS_AGAIN),
        (Some("w"), "cp -r etcd-later/member/* d/member/; cp later-wal/* w/"),
        (Some("w"), "rm -r d; mv etcd-later d; cp later-wal/* w/"),
        (Some("w"), "cp -r etcd-later/member/* d/member/; rm -r w; mv later-wal w"),
    ] {
        let site = imported(wal);
        site.sh(rollback);
        site.serves(Some("etcd later"), "next").await;
        site.serves(Some("next"), "last").await;
    }
}

#[tokio::test]
async fn a_saved_directory_may_hold_an_earlier_attempt() {
    let site = imported(None);
    site.sh(&format!("{ETCD_RUNS_AGAIN}; cp -r d saved"));
    etcd_import::migrate(&site.config()).unwrap();
    site.sh("cp -r saved/* d/");
    site.serves(Some("etcd later"), "next").await;
}

#[tokio::test]
async fn a_member_that_has_served_is_never_imported_again() {
    let site = imported(None);
    site.serves(Some("etcd"), "kelson").await;
    site.sh(&format!("rm d/member/wal/{GUARD}; {ETCD_RUNS_AGAIN}"));
    site.refuses(TWO_STORES).await;
    site.sh("touch d/member/importing d/member/log/wal-of-import");
    site.refuses(TWO_STORES).await;
}

#[tokio::test]
async fn a_member_does_not_vote_without_its_guard() {
    let site = imported(None);
    site.sh(&format!("mkdir d/member/wal/{GUARD}.new"));
    let error = Server::start(site.config()).await.err().expect("the start fails").to_string();
    assert!(error.contains(NOT_FINAL), "{error}");
    site.sh(&format!("rmdir d/member/wal/{GUARD}.new; {ETCD_RUNS_AGAIN}"));
    site.serves(Some("etcd later"), "next").await;
}

#[tokio::test]
async fn an_import_does_not_start_beside_a_running_etcd() {
    let site = imported(None);
    let db = std::fs::File::open(site.path("d/member/snap/db")).unwrap();
    db.lock().unwrap();
    site.refuses("member/snap is in use by another process").await;
}

#[tokio::test]
async fn a_rollback_that_stops_at_the_guard_leaves_the_member_usable() {
    let site = imported(None);
    DataDir::open(Arc::new(RealDisk), &site.path("d"), None).unwrap().takeover().unwrap().run().unwrap();
    site.sh("mv d/member/snap/db grown; cp etcd-later/member/snap/db d/member/snap/db");
    site.refuses(TWO_STORES).await;

    // etcd grows its database before it reads the guard file.
    site.sh("head -c 4096 /dev/zero >> grown; cp grown d/member/snap/db");
    site.serves(Some("etcd"), "kelson").await;
    site.sh("test ! -s d/member/snap/db; cp grown d/member/snap/db");
    site.refuses(TWO_STORES).await;
}

#[tokio::test]
async fn wiping_etcds_files_does_not_revive_an_undone_import() {
    let site = imported(None);
    site.sh(&format!("{ETCD_RUNS_AGAIN}; rm d/member/snap/* d/member/wal/*"));
    site.refuses("the provisional import may be stale").await;
    site.sh("rm d/member/importing");
    site.serves(Some("etcd"), "kelson").await;
}
