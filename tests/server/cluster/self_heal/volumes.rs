//! Volumes that are late, not mounted or too small.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use test_support::member::{Member, start_all};
use test_support::namespaces::can_mount;
use test_support::wait::until;

use super::{id_of, run_suggested_command, self_healing_members, wait_for_reason, wipe, write_key};
use crate::helpers::clients::assert_replicated;

/// A reserve that makes any disk count as full.
const HUGE_RESERVE: (&str, &str) = ("KELSON_DISK_RESERVE_BYTES", "1000000000000000000");

fn unmount(dir: &Path) {
    fs::rename(dir, dir.with_extension("volume")).unwrap();
    fs::create_dir(dir).unwrap();
}

fn mount(dir: &Path) {
    fs::rename(dir, dir.with_extension("hidden")).unwrap();
    fs::rename(dir.with_extension("volume"), dir).unwrap();
}

#[tokio::test]
async fn member_waits_for_a_missing_volume_until_it_is_back_or_declared_lost() {
    let root = tempfile::tempdir().unwrap();
    let (mut members, wal) = (self_healing_members(root.path(), &["a", "b", "c"]), root.path().join("wal"));
    members[1].environment.push(("ETCD_WAL_DIR", wal.display().to_string()));
    start_all(&mut members).await;
    let keys = write_key(&members[0]).await;
    let ids = [id_of(&members[1]).await, id_of(&members[2]).await];

    members[1..].iter_mut().for_each(Member::kill);
    unmount(&wal);
    unmount(&members[2].data);
    members[1..].iter_mut().for_each(Member::restart);
    wait_for_reason(&members[1], "files are missing").await;
    wait_for_reason(&members[2], "quorum").await;
    mount(&members[2].data);
    members[2].ready().await;
    mount(&wal);
    members[1].ready().await;
    assert_eq!([id_of(&members[1]).await, id_of(&members[2]).await], ids);

    // Now the others have a quorum throughout.
    members[1].kill();
    unmount(&wal);
    // Left over from an earlier incident.
    fs::write(wal.join("volume-lost"), "").unwrap();
    members[1].restart();
    wait_for_reason(&members[1], "files are missing").await;
    assert_eq!(wal.read_dir().unwrap().count(), 0);
    run_suggested_command(&members[1]).await;
    members[1].ready().await;
    assert_ne!(id_of(&members[1]).await, ids[0]);
    assert!(!members[1].data.join("volume-lost").exists(), "the declaration is good for one repair");
    assert_replicated(&members, &keys).await;

    // That repair has left a quarantine, which encryption does not rewrite.
    const ENCRYPTED: &str = "everything on the disk has the current key";
    let key_file = root.path().join("keys");
    fs::write(&key_file, "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=\n").unwrap();
    fs::set_permissions(&key_file, fs::Permissions::from_mode(0o600)).unwrap();
    members[1].kill();
    members[1].environment.push(("KELSON_ENCRYPTION_KEY_FILE", key_file.display().to_string()));
    members[1].restart();
    until("the quarantine is named", async || members[1].log().contains("member/damaged-1")).await;
    assert!(!members[1].log().contains(ENCRYPTED));
    fs::remove_dir_all(members[1].data.join("member/damaged-1")).unwrap();
    fs::remove_dir_all(wal.join("damaged-1")).unwrap();
    until("the rotation is complete", async || members[1].log().contains(ENCRYPTED)).await;
}

#[tokio::test]
async fn stray_copy_in_the_data_directory_does_not_stop_a_repair() {
    let root = tempfile::tempdir().unwrap();
    let mut members = self_healing_members(root.path(), &["a", "b", "c"]);
    start_all(&mut members).await;
    let keys = write_key(&members[0]).await;
    let member = &mut members[2];
    member.kill();
    fs::create_dir(member.data.join("state")).unwrap();
    for name in ["identity", "identity.copy"] {
        fs::copy(member.data.join("member").join(name), member.data.join(name)).unwrap();
        fs::write(member.data.join("member").join(name), "corrupt").unwrap();
    }
    fs::create_dir(member.data.join("wal")).unwrap();
    member.restart();
    member.ready().await;
    assert_replicated(&members, &keys).await;
}

#[tokio::test]
async fn member_heals_on_an_empty_volume_but_not_into_a_bare_mount_point() {
    if !can_mount() {
        return;
    }
    let root = tempfile::tempdir().unwrap();
    let mut members = self_healing_members(root.path(), &["a", "b", "c"]);
    let mount_point = members[2].data.display().to_string();
    let with_volume = |name: &str| {
        let volume = root.path().join(name).display().to_string();
        Some(format!("mkdir -p '{volume}' '{mount_point}'; mount --bind '{volume}' '{mount_point}'"))
    };
    members[2].mounts = with_volume("first");
    start_all(&mut members).await;
    let (keys, member) = (write_key(&members[0]).await, &mut members[2]);
    let id = id_of(member).await;
    member.kill();
    member.mounts = None;
    member.restart();
    wait_for_reason(member, "a volume that is not mounted now; run mount").await;
    for (volume, keeps_id) in [("first", true), ("second", false), ("first", false)] {
        member.kill();
        member.mounts = with_volume(volume);
        member.restart();
        member.ready().await;
        assert_eq!(id_of(member).await == id, keeps_id, "{volume}");
    }
    assert_replicated(&members, &keys).await;
}

#[tokio::test]
async fn member_without_space_fetches_no_second_copy_and_stops_no_writes() {
    let root = tempfile::tempdir().unwrap();
    let mut members = self_healing_members(root.path(), &["a", "b", "c"]);
    start_all(&mut members).await;
    members[2].kill();
    fs::write(members[2].data.join("member/version"), "corrupt").unwrap();
    members[2].environment.push((HUGE_RESERVE.0, HUGE_RESERVE.1.to_owned()));
    members[2].restart();
    wait_for_reason(&members[2], "a second copy").await;
    assert!(!members[2].data.join("member/damaged-1").exists());

    wipe(&mut members[2]);
    members[2].restart();
    for line in ["does not vote and is short of space", "is not promoted until"] {
        until(line, async || members[2].log().contains(line)).await;
    }
    let keys = write_key(&members[0]).await;
    assert!(!members[2].log().contains("raising alarm"));
    members[2].kill();
    members[2].environment.clear();
    members[2].restart();
    members[2].ready().await;
    assert_replicated(&members, &keys).await;
}
