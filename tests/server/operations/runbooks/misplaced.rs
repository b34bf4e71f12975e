//! A member's files that a move or a copy has left at the wrong level of the data directory.

use std::path::Path;

use test_support::member::Member;
use test_support::namespaces::can_mount;

use super::MemberDirs;
use crate::helpers::KELSON;
use crate::releases::unpack;

const MISPLACED: &str = "holds a member's files";

#[tokio::test]
async fn a_member_directory_at_the_wrong_level_is_refused() {
    for (fixture, value) in
        [("imported", "kelson"), ("release-imported", "kelson"), ("release-founded", "kelson"), ("etcd", "etcd")]
    {
        let mut dirs = MemberDirs::from_fixture(fixture);
        dirs.data = "d/member";
        dirs.assert_refuses(MISPLACED).await;
        // `mv` renames its source if the target is missing, and nests it if the target exists.
        dirs.data = "e";
        dirs.sh("mv d/member e");
        dirs.assert_refuses(MISPLACED).await;
        dirs.sh("if $K check-config --data-dir e 2> error; then exit 1; fi; grep 'holds a member' error");
        dirs.sh("mv e member; mkdir -p e/member; mv member e/member");
        dirs.assert_refuses(MISPLACED).await;
        dirs.data = "e/member";
        dirs.assert_serves(Some(value), "found").await;
    }
}

#[tokio::test]
async fn misplaced_files_are_reported_instead_of_a_missing_wal_or_member() {
    for wal in [None, Some("w")] {
        let mut dirs = MemberDirs { wal, ..MemberDirs::new() }.with_snapshot().await;
        dirs.data = "e";
        dirs.sh("mkdir e; mv d e/member");
        dirs.assert_refuses(MISPLACED).await;
        dirs.sh("mv e d; mv d/member/member e; rm -r e/wal");
        dirs.assert_refuses(MISPLACED).await;
        dirs.sh("rm e/identity*; mv e member; mkdir e; mv member e");
        dirs.data = "e/member";
        dirs.assert_refuses(MISPLACED).await;
    }
}

#[tokio::test]
async fn an_unreadable_nested_member_directory_is_refused() {
    if !can_mount() {
        return;
    }
    let dirs = MemberDirs::new().with_snapshot().await;
    // In a user namespace without a mapping, permissions also apply to root.
    dirs.sh("mkdir -p e/member; mv d/member e/member; chmod 0 e/member/member
        unshare --user $K check-config --data-dir e 2> error || failed=1
        chmod 700 e/member/member; [ $failed ]; grep 'member/member.*Permission denied' error");
    dirs.sh("chmod 600 e/member/member; unshare --user $K check-config --data-dir e 2> error || failed=1
        chmod 700 e/member/member; [ $failed ]; grep 'member/member holds.*may not read' error");
}

#[tokio::test]
async fn a_member_nearby_forbids_an_empty_start() {
    let dirs = MemberDirs::new().with_snapshot().await;
    dirs.sh("mkdir -p e f/member g/member; cp -a d e; cp -a d f/member; cp -a d/member g/member/old
        cp -a d h; cp -a d i; mkdir -p j/member k; cp -a d/member j/member/damaged-copy; cp -a d/member k/damaged-1
        mv d/member d/member.bak; seq -f d/backup-%g.db 1000 | xargs touch");
    for (data, found) in [
        ("e", "e/d/member"),
        ("d", "d/member.bak"),
        ("f", "f/member/d/member"),
        ("g", "g/member/old"),
        ("j", "j/member/damaged-copy"),
        ("k", "k/damaged-1"),
        ("h/data", "h/member"),
        ("i/member/state", "i/member holds"),
    ] {
        let log = Member::on_data_dir(KELSON, dirs.path(data)).start_failure().await;
        assert!(log.lines().any(|line| line.contains("refusing to bootstrap") && line.contains(found)), "{log}");
    }
}

#[tokio::test]
async fn every_start_warns_of_a_member_that_was_moved_into_another() {
    let dirs = MemberDirs::new().with_snapshot().await;
    dirs.sh("$K snapshot restore s.db --data-dir e; mv d/member e/member");
    let warnings = |member: &Member| member.log().matches("files of a second member").count();
    let mut member = Member::on_data_dir(KELSON, dirs.path("e")).started().await;
    assert!(warnings(&member) == 1 && member.log().contains("e/member/member"), "{}", member.log());
    for (change, expected) in [("true", 1), ("rm -r e/member/member", 0)] {
        member.kill();
        dirs.sh(change);
        member.restart();
        member.ready().await;
        assert_eq!(warnings(&member), expected, "{}", member.log());
    }
}

#[tokio::test]
async fn a_start_warns_of_an_unreadable_second_member() {
    if !can_mount() {
        return;
    }
    let dirs = MemberDirs::new().with_snapshot().await;
    // The start fails after the warning, at the missing key.
    dirs.sh("$K snapshot restore s.db --data-dir e; mv d/member e/member; chmod 0 e/member/member
        unshare --user $K --data-dir e --auth-token jwt,priv-key=missing,sign-method=RS256 2> log || true
        chmod 700 e/member/member; cat log >&2; grep 'files of a second member.*e/member/member' log");
}

#[tokio::test]
async fn a_link_to_the_member_is_not_a_second_member() {
    let dirs = MemberDirs::new().with_snapshot().await;
    dirs.sh("cp -a d/member e; ln -s . e/member; cp -a d f; mv f/member/state f/member/log f
        ln -s ../state ../log f/member; ln -s . d/member/member");
    for data in ["d", "e", "f"] {
        let member = Member::on_data_dir(KELSON, dirs.path(data)).started().await;
        assert!(!member.log().contains("second member"), "{}", member.log());
    }
}

#[test]
fn an_unreadable_copy_of_etcds_files_is_refused() {
    if !can_mount() {
        return;
    }
    for (change, unreadable) in [("true", "e/snap e/wal"), ("true", "e/snap/db"), ("mv e/wal w", "e/snap")] {
        MemberDirs::from_fixture("etcd").sh(&format!(
            "mv d/member e; {change}; chmod 0 {unreadable}
            unshare --user $K check-config --data-dir e 2> error || failed=1
            chmod 700 {unreadable}; [ $failed ]; grep 'holds a member' error"
        ));
    }
}

#[tokio::test]
async fn misplaced_files_are_reported_although_the_wal_directory_has_etcds_wal() {
    let mut dirs = MemberDirs { wal: Some("w"), ..MemberDirs::from_fixture("etcd") };
    dirs.sh("mv d/member/wal w");
    dirs.data = "d/member";
    dirs.assert_refuses(MISPLACED).await;
    // A stray copy does not matter while `member/` has the database.
    dirs.sh("cp -a d/member/snap d; $K verify d --wal-dir w");
    dirs.data = "d";
    dirs.assert_serves(Some("etcd"), "imported").await;
    dirs.sh("mv d/member e");
    dirs.data = "e";
    dirs.assert_refuses(MISPLACED).await;
}

#[tokio::test]
async fn an_applications_own_state_and_log_are_not_a_member() {
    for (wal, more) in [(None, "echo text > d/identity"), (None, "mkdir d/state/data"), (Some("d/wal"), "true")] {
        let dirs = MemberDirs { wal, ..MemberDirs::new() };
        dirs.sh(&format!("mkdir -p d/state d/log; echo text > d/log/2027010416.log; {more}"));
        dirs.assert_serves(None, "founded").await;
    }
}

#[tokio::test]
async fn an_incomplete_misplaced_member_is_refused() {
    let dirs = MemberDirs::new().with_snapshot().await;
    for loss in [
        "rm -r e/snap e/wal",
        "rm -r e/state",
        "rm -r e/state e/log",
        "rm -r e/log e/identity*",
        "find e -type f -empty -delete",
    ] {
        dirs.sh(&format!(
            "rm -rf e; cp -a d/member e; {loss}
            if $K check-config --data-dir e 2> error; then exit 1; fi; grep 'holds a member' error"
        ));
    }
}

#[test]
fn an_incomplete_or_unreadable_member_without_labels_is_refused() {
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/816d222/killed.tar.zst");
    let mut cases = vec![("rm -r e/state", ""), ("rm -r e/state e/log", ""), ("find e -type d -empty -delete", "")];
    cases.extend([
        ("rm -r e/state; truncate -s 3 e/identity*", ""),
        ("rm -r e/state/* e/identity*; mkdir e/state/data", ""),
    ]);
    if can_mount() {
        cases.push(("chmod 0 e/*", "unshare --user"));
    }
    for (change, wrapper) in cases {
        let dirs = MemberDirs::new();
        unpack(&fixture, dirs.scratch.0.path());
        dirs.sh(&format!(
            "mv a/member e; {change}
            {wrapper} $K check-config --data-dir e 2> error || failed=1
            chmod 700 e/*; [ $failed ]; grep 'holds a member' error"
        ));
    }
}
