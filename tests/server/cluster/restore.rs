//! `--restore-from` and `--restore-when-empty`, on real processes.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use kelson_base::proto::etcdserverpb as pb;
use test_support::command::stdout_of;
use test_support::member::{Member, initial_cluster, start_all};
use test_support::wait::until;

use super::lost_founder::{assert_refused, grown_cluster, join, remove, wipe};
use crate::helpers::KELSON;
use crate::helpers::clients::{Client, Connect, assert_replicated};

const NOTHING_RESTORED: &str = "nothing was restored";
const WAITING: &str = "waiting to restore the cluster";
const MOVED_ASIDE: &str = "moved the data from before the restore aside";

fn path(root: &Path, name: &str) -> String {
    root.join(name).display().to_string()
}

fn backup_flags(root: &Path) -> Vec<String> {
    vec![format!("--backup-dir={}", path(root, "backup")), "--backup-log-interval=100ms".to_owned()]
}

/// Starts three members, and writes the key `first`.
async fn cluster(root: &Path, flags: &[String]) -> Vec<Member> {
    let mut members = Vec::from(["a", "b", "c"].map(|name| Member::new(KELSON, root, name).with_flags(flags)));
    start_all(&mut members).await;
    members[0].client().put("first", "v").await;
    assert_replicated(&members, &keys(&["first"])).await;
    members
}

fn keys(names: &[&str]) -> BTreeMap<String, String> {
    names.iter().map(|name| ((*name).to_owned(), "v".to_owned())).collect()
}

/// Writes `key`, waits until the backups have it, and returns its revision.
async fn put_and_back_up(root: &Path, member: &Member, key: &str) -> i64 {
    let (revision, _) = member.client().put(key, "v").await;
    let list = ["backup", "list", "--from", &path(root, "backup")].map(String::from);
    until("the write is backed up", async || {
        root.join("backup").exists()
            && stdout_of(KELSON, &list.each_ref().map(String::as_str)).contains(&format!("revision {revision} "))
    })
    .await;
    revision
}

fn save_snapshot(root: &Path, member: &Member) -> String {
    let file = path(root, "snapshot.db");
    stdout_of(KELSON, &["snapshot", "save", &file, "--endpoints", &member.client_url]);
    file
}

/// Replaces the restore settings of `members`, which take effect at their next start.
fn set_restore(members: &mut [Member], from: &str, at: &str, id: &str) {
    for member in members {
        let settings = [("KELSON_RESTORE_FROM", from), ("KELSON_RESTORE_AT", at), ("KELSON_RESTORE_ID", id)];
        let settings = settings.into_iter().filter(|(_, value)| !value.is_empty());
        member.environment = settings.map(|(name, value)| (name, value.to_owned())).collect();
    }
}

/// Kills `members` and deletes their data. Unlike [`wipe`], their next start does not listen.
fn lose(members: &mut [Member]) {
    for member in members {
        wipe(member);
        member.listens_before_bootstrap = false;
    }
}

async fn restart_all(members: &mut [Member]) {
    members.iter_mut().for_each(Member::restart);
    for member in members {
        member.ready().await;
    }
}

async fn assert_all_refuse(members: &mut [Member], reason: &str) {
    members.iter_mut().for_each(Member::restart);
    // The first member decides. A slow follower may miss its notice, and then goes on waiting.
    let log = assert_refused(&mut members[0], NOTHING_RESTORED).await;
    assert!(log.contains(reason), "{log}");
    for member in &mut members[1..] {
        until("the member gives up or waits", async || {
            [reason, WAITING].iter().any(|text| member.log().contains(text))
        })
        .await;
        assert!(!member.log().contains(MOVED_ASIDE));
        member.kill();
    }
}

/// Asserts that the members have one cluster ID and exactly `names`, above the revision `seen`, which
/// is compacted. Returns their revision.
async fn assert_restored(members: &[Member], names: &[&str], seen: i64) -> i64 {
    assert_replicated(members, &keys(names)).await;
    let client = Client::of(members);
    let (found, revision) = client.all(0).await.unwrap();
    assert!(found == keys(names) && revision > seen, "{found:?} at {revision}, after {seen}");
    let old = pb::RangeRequest { key: "first".into(), revision: seen, ..pb::RangeRequest::default() };
    assert!(client.kv(0).range(old).await.unwrap_err().message().contains("compacted"));
    assert_eq!(client.members().await.unwrap().len(), members.len());
    for index in 1..members.len() {
        assert_eq!(cluster_id(&client, index).await, cluster_id(&client, 0).await);
    }
    revision
}

async fn cluster_id(client: &Client, index: usize) -> u64 {
    client.status(index).await.unwrap().header.unwrap().cluster_id
}

#[tokio::test]
async fn lost_cluster_returns_from_its_backups_exactly_once() {
    let root = tempfile::tempdir().unwrap();
    let mut members = cluster(root.path(), &backup_flags(root.path())).await;
    let seen = put_and_back_up(root.path(), &members[0], "second").await;
    lose(&mut members);
    members[0].restart();
    assert_refused(&mut members[0], "the backup location holds the timeline").await;

    set_restore(&mut members, &path(root.path(), "backup"), "", "");
    // The member that reads the source starts last.
    for index in [2, 1] {
        members[index].restart();
        until(WAITING, async || members[index].log().contains(WAITING)).await;
    }
    members[0].restart();
    for member in &mut members {
        member.ready().await;
    }
    assert_restored(&members, &["first", "second"], seen).await;

    let seen = put_and_back_up(root.path(), &members[0], "third").await;
    members.iter_mut().for_each(Member::kill);
    restart_all(&mut members).await;
    assert_eq!(members[0].client().all(0).await.unwrap(), (keys(&["first", "second", "third"]), seen));

    // A member that has lost its disk neither restores nor starts empty.
    lose(&mut members[..1]);
    members[0].restart();
    assert_refused(&mut members[0], "has taken part in a restore").await;
    remove(&members[1], "a").await;
    join(&mut members, 0).await;
    assert_replicated(&members, &keys(&["third"])).await;

    // Only the backup location remembers the restore now.
    lose(&mut members);
    assert_all_refuse(&mut members, "the backup location records that this restore has happened").await;
    set_restore(&mut members, &path(root.path(), "backup"), "", "again");
    restart_all(&mut members).await;
    assert_restored(&members, &["first", "second", "third"], seen).await;
}

#[tokio::test]
async fn survivor_that_is_ahead_stops_the_restore_and_can_be_its_source() {
    let root = tempfile::tempdir().unwrap();
    let mut members = cluster(root.path(), &[]).await;
    let snapshot = save_snapshot(root.path(), &members[0]);
    let (seen, _) = members[0].client().put("second", "v").await;
    assert_replicated(&members, &keys(&["second"])).await;
    lose(&mut members[..2]);
    members[2].kill();

    set_restore(&mut members, &snapshot, "", "");
    assert_all_refuse(&mut members, &format!("c has revision {seen}")).await;
    set_restore(&mut members, "survivor", "", "");
    restart_all(&mut members).await;
    assert_restored(&members, &["first", "second"], seen).await;

    let old = members[2].data.join("member/damaged-1");
    let old_wal = members[2].data.join("member/log/damaged-1");
    let summary = stdout_of(KELSON, &["inspect", old.to_str().unwrap(), "--wal-dir", old_wal.to_str().unwrap()]);
    assert!(summary.contains(&format!("revision   {seen},")), "{summary}");
}

#[tokio::test]
async fn named_point_replaces_an_encrypted_cluster_as_its_members_restart() {
    let root = tempfile::tempdir().unwrap();
    fs::write(root.path().join("keys"), "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=\n").unwrap();
    let mut flags = backup_flags(root.path());
    flags.push(format!("--encryption-key-file={}", path(root.path(), "keys")));
    let member = |name: &str| {
        let wal_dir = format!("--wal-dir={}", path(root.path(), &format!("{name}.wal")));
        Member::new(KELSON, root.path(), name).with_flags(&flags).with_flags(&[wal_dir])
    };
    let mut members = ["a", "b", "c"].map(member);
    start_all(&mut members).await;
    let wanted = put_and_back_up(root.path(), &members[0], "first").await;
    let seen = put_and_back_up(root.path(), &members[0], "mistake").await;

    set_restore(&mut members, &path(root.path(), "backup"), &wanted.to_string(), "");
    members[0].kill();
    members[0].restart();
    until("a waits for the running members", async || members[0].log().contains("b runs without")).await;
    let (later, _) = members[1].client().put("later", "v").await;
    for member in &mut members[1..] {
        member.kill();
        member.restart();
    }
    for member in &mut members {
        member.ready().await;
        assert!(member.log().contains(MOVED_ASIDE));
    }
    assert_restored(&members, &["first"], seen.max(later)).await;
}

#[tokio::test]
async fn kill_after_any_step_ends_in_one_cluster() {
    let root = tempfile::tempdir().unwrap();
    let mut members = cluster(root.path(), &[]).await;
    let mut seen = 2;
    let steps = [
        (0, "restoring the cluster"),
        (0, "restored the source"),
        (0, MOVED_ASIDE),
        (1, "joining the restored cluster"),
        (2, MOVED_ASIDE),
    ];
    let original = save_snapshot(root.path(), &members[0]);
    for (round, (victim, step)) in steps.into_iter().enumerate() {
        let snapshot = path(root.path(), &format!("{round}.db"));
        fs::copy(&original, &snapshot).unwrap();
        members.iter_mut().for_each(Member::kill);
        set_restore(&mut members, &snapshot, "2", &round.to_string());
        members.iter_mut().for_each(Member::restart);
        until(step, async || members[victim].log().contains(step)).await;
        members.iter_mut().for_each(Member::kill);
        restart_all(&mut members).await;
        seen = assert_restored(&members, &["first"], seen).await;
    }
}

#[tokio::test]
async fn grown_cluster_needs_one_member_list_and_keeps_its_backup_location() {
    let root = tempfile::tempdir().unwrap();
    let flags = backup_flags(root.path());
    let mut members = grown_cluster(root.path(), 1, 3, &Vec::from_iter(flags.iter().map(String::as_str))).await;
    let seen = put_and_back_up(root.path(), &members[0], "second").await;
    let old_id = cluster_id(&members[0].client(), 0).await;

    // The first member's flags name only itself, and the others still have a quorum.
    wipe(&mut members[0]);
    set_restore(&mut members, &path(root.path(), "backup"), "", "");
    members[0].restart();
    assert_refused(&mut members[0], "a running cluster has a member at the address of a").await;
    members[0].listens_before_bootstrap = false;
    members[0].restart();
    assert_refused(&mut members[0], "a running cluster has a member at the address of a").await;

    lose(&mut members[1..]);
    set_restore(&mut members, &path(root.path(), "backup"), "", "all");
    members[0].restart();
    assert_refused(&mut members[0], "the cluster had 3 voters, but --initial-cluster names 1").await;

    start_all(&mut members).await;
    assert_restored(&members, &["first", "second"], seen).await;
    assert_eq!(cluster_id(&members[0].client(), 0).await, old_id);
}

#[tokio::test]
async fn self_healing_member_rejoins_with_the_setting_left_in_place() {
    let root = tempfile::tempdir().unwrap();
    let mut members = cluster(root.path(), &["--self-heal".to_owned()]).await;
    lose(&mut members[1..]);
    members[0].kill();
    set_restore(&mut members, "survivor", "", "");
    restart_all(&mut members).await;
    assert_restored(&members, &["first"], 2).await;

    let (revision, _) = members[0].client().put("second", "v").await;
    lose(&mut members[..1]);
    restart_all(&mut members[..1]).await;
    assert_eq!(members[0].client().all(0).await.unwrap(), (keys(&["first", "second"]), revision));
}

#[tokio::test]
async fn running_server_seeds_a_replica_at_its_own_revision() {
    let root = tempfile::tempdir().unwrap();
    let source = Member::new(KELSON, root.path(), "source").started().await;
    let (revision, _) = source.client().put("first", "v").await;
    let flags = [format!("--restore-from={}", source.client_url), "--restore-replica".to_owned()];
    let mut members = ["a", "b", "c"].map(|name| Member::new(KELSON, root.path(), name).with_flags(&flags));
    start_all(&mut members).await;
    let client = Client::of(&members);
    for index in 0..members.len() {
        assert_eq!(client.all(index).await.unwrap(), (keys(&["first"]), revision));
    }
    let put = pb::PutRequest { key: "other".into(), ..pb::PutRequest::default() };
    assert!(client.kv(0).put(put).await.unwrap_err().message().contains("replica"));
}

#[tokio::test]
async fn unusable_source_changes_nothing() {
    let root = tempfile::tempdir().unwrap();
    let mut members = [Member::new(KELSON, root.path(), "a").started().await];
    members[0].client().put("first", "v").await;
    let snapshot = save_snapshot(root.path(), &members[0]);
    members[0].kill();
    let (truncated, empty) = (path(root.path(), "truncated.db"), path(root.path(), "empty"));
    fs::write(&truncated, &fs::read(&snapshot).unwrap()[..5000]).unwrap();
    fs::create_dir(&empty).unwrap();
    for (from, at, reason) in [
        (path(root.path(), "absent"), "2", "expected a backup location"),
        (truncated, "2", "truncated.db"),
        (empty, "2", "no backup found"),
        (snapshot, "1", "it has only one state, at revision 2"),
        (test_support::port::free_url(), "2", "cannot download a snapshot"),
    ] {
        set_restore(&mut members, &from, at, "");
        assert_all_refuse(&mut members, reason).await;
    }
    members[0].environment.clear();
    restart_all(&mut members).await;
    assert_eq!(members[0].client().all(0).await.unwrap(), (keys(&["first"]), 2));
}

#[tokio::test]
async fn single_member_restores_its_newest_backup_whenever_it_is_empty() {
    let root = tempfile::tempdir().unwrap();
    let member = Member::new(KELSON, root.path(), "a").with_flags(&backup_flags(root.path()));
    let mut members = [member.with_flags(&["--restore-when-empty"]).started().await];
    let names = ["first", "second"];
    for count in 1..=names.len() {
        let seen = put_and_back_up(root.path(), &members[0], names[count - 1]).await;
        lose(&mut members);
        restart_all(&mut members).await;
        assert_restored(&members, &names[..count], seen).await;
    }
}

#[tokio::test]
async fn first_member_of_a_grown_cluster_is_not_restored_alone() {
    let root = tempfile::tempdir().unwrap();
    let flags = backup_flags(root.path());
    let mut members = grown_cluster(root.path(), 1, 3, &Vec::from_iter(flags.iter().map(String::as_str))).await;
    put_and_back_up(root.path(), &members[0], "second").await;
    let snapshot = save_snapshot(root.path(), &members[0]);
    wipe(&mut members[0]);

    // An installer restores it from a snapshot file, beside its running cluster.
    let (data, own) = (members[0].data.display().to_string(), initial_cluster(&members[..1]));
    let identity = ["--name=a", "--initial-cluster", &own, "--initial-advertise-peer-urls", &members[0].peer_url];
    stdout_of(KELSON, &[&["snapshot", "restore", &snapshot, "--data-dir", &data], &identity[..]].concat());
    members[0].restart();
    assert_refused(&mut members[0], "refusing to serve a restored copy").await;

    // The others are only down, so their data is newer than any backup.
    members[1..].iter_mut().for_each(Member::kill);
    fs::remove_dir_all(&data).unwrap();
    members[0].listens_before_bootstrap = false;
    members[0].environment.push(("KELSON_RESTORE_WHEN_EMPTY", "true".to_owned()));
    members[0].restart();
    assert_refused(&mut members[0], "the backups come from a cluster of 3 voters").await;
}

#[tokio::test]
async fn leftover_settings_never_go_back_in_time_again() {
    let root = tempfile::tempdir().unwrap();
    let mut members = [Member::new(KELSON, root.path(), "a").started().await];
    members[0].client().put("first", "v").await;
    let snapshot = save_snapshot(root.path(), &members[0]);
    members[0].kill();
    set_restore(&mut members, &snapshot, "2", "one");
    restart_all(&mut members).await;
    let (seen, _) = members[0].client().put("second", "v").await;
    members[0].kill();
    for (id, reason) in [("", "settings have changed since"), ("two", "An earlier restore had the same --restore-at")] {
        set_restore(&mut members, &snapshot, "2", id);
        members[0].restart();
        assert_refused(&mut members[0], reason).await;
    }
    set_restore(&mut members, "survivor", "", "two");
    members[0].environment.push(("KELSON_RESTORE_REPLICA", "true".to_owned()));
    assert_all_refuse(&mut members, "--restore-replica needs a running etcd").await;

    // The volume is mounted one level too deep.
    fs::create_dir(members[0].data.join("mount")).unwrap();
    let (in_place, too_deep) = (members[0].data.join("member"), members[0].data.join("mount/member"));
    fs::rename(&in_place, &too_deep).unwrap();
    set_restore(&mut members, &snapshot, "2", "one");
    assert_all_refuse(&mut members, "mount/member holds a member's files").await;
    fs::rename(&too_deep, &in_place).unwrap();
    restart_all(&mut members).await;
    assert_eq!(members[0].client().all(0).await.unwrap(), (keys(&["first", "second"]), seen));
}

#[tokio::test]
async fn member_that_has_served_since_the_agreement_does_not_follow() {
    let root = tempfile::tempdir().unwrap();
    let mut members = cluster(root.path(), &[]).await;
    let snapshot = save_snapshot(root.path(), &members[0]);
    members.iter_mut().for_each(Member::kill);
    // The seed swaps its data, and then fails on a file that it opens only afterwards.
    set_restore(&mut members, &snapshot, "", "");
    members[0].environment.push(("KELSON_AUDIT_LOG", path(root.path(), "absent/audit.log")));
    members.iter_mut().for_each(Member::restart);
    assert_refused(&mut members[0], MOVED_ASIDE).await;

    members[1..].iter_mut().for_each(Member::kill);
    set_restore(&mut members[1..], "", "", "");
    restart_all(&mut members[1..]).await;
    members[1].client().put("second", "v").await;
    assert_replicated(&members[1..], &keys(&["second"])).await;

    members[1..].iter_mut().for_each(Member::kill);
    set_restore(&mut members, &snapshot, "", "");
    members.iter_mut().for_each(Member::restart);
    for member in &mut members[1..] {
        assert_refused(member, "this one has taken writes since then").await;
    }
}

#[tokio::test]
async fn first_member_that_restores_itself_again_stops_when_its_cluster_returns() {
    let root = tempfile::tempdir().unwrap();
    let mut members = ["a", "b", "c"].map(|name| Member::new(KELSON, root.path(), name));
    members[0].start_alone();
    members[0].ready().await;
    let snapshot = save_snapshot(root.path(), &members[0]);
    members[0].kill();
    set_restore(&mut members[..1], &snapshot, "", "");
    restart_all(&mut members[..1]).await;
    for added in 1..3 {
        join(&mut members[..=added], added).await;
    }
    members[1..].iter_mut().for_each(Member::kill);
    lose(&mut members[..1]);
    restart_all(&mut members[..1]).await;
    members[1..].iter_mut().for_each(Member::restart);
    let (code, log) = members[0].wait_for_exit().await;
    assert!(code == Some(1) && log.contains("has bootstrapped a second cluster"), "{code:?}: {log}");
}

#[tokio::test]
async fn unreadable_part_of_the_backup_location_is_not_taken_for_empty() {
    let root = tempfile::tempdir().unwrap();
    let mut source = Member::new(KELSON, root.path(), "source").started().await;
    let snapshot = save_snapshot(root.path(), &source);
    source.kill();
    let mut members = [Member::new(KELSON, root.path(), "a").with_flags(&backup_flags(root.path()))];
    set_restore(&mut members, &snapshot, "", "");
    fs::create_dir(root.path().join("backup")).unwrap();
    for name in ["0000000000000007-20261219T010733.123Z", "restores"] {
        // Not even root can list a link to itself.
        let link = root.path().join("backup").join(name);
        std::os::unix::fs::symlink(&link, &link).unwrap();
        assert_all_refuse(&mut members, "the backups cannot be read").await;
        fs::remove_file(&link).unwrap();
    }
}

#[tokio::test]
async fn member_restored_without_its_flags_does_not_serve_beside_its_peers() {
    let root = tempfile::tempdir().unwrap();
    let [mut a, b] = ["a", "b"].map(|name| Member::new(KELSON, root.path(), name));
    let snapshot = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/etcd-3.7.3.snapshot");
    stdout_of(KELSON, &["utl", "snapshot", "restore", snapshot, "--data-dir", a.data.to_str().unwrap()]);
    a.start(&initial_cluster([&a, &b]), "new");
    assert_eq!(a.wait_for_exit().await.0, Some(1));
    assert!(a.log().contains("restored as a cluster of one"), "{}", a.log_tail());
    a.start_alone();
    a.serving().await;
}
