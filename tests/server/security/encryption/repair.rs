//! `--resync-from-peers` and `kelson recover` on encrypted data with history, leases, long values
//! and a rotated key. The result has everything, and no file holds a key or value unencrypted.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use test_support::member::{Member, initial_cluster, start_all};
use test_support::wait::until;

use super::{KEYS, KeyFile, MARKERS, corrupt_wal, plaintext_files, run, write};
use crate::helpers::KELSON;
use crate::helpers::clients::Connect;
use crate::helpers::dataset::{StoreClient, StoreState};
use crate::helpers::processes::leader;

fn client(member: &Member) -> StoreClient {
    StoreClient(member.route.channel(&member.client_url))
}

/// Writes history, leases, a compaction, and values that `plaintext_files` finds, one of them long.
async fn fill(member: &Member) {
    write(member, 0..60).await;
    let client = client(member);
    client.put("hidden-name/long", MARKERS[1].repeat(20_000).as_bytes(), 0).await;
    client.fill().await;
    client.assert_continues_after(client.read_state().await.revision).await;
}

fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for path in dir.read_dir().unwrap().map(|entry| entry.unwrap().path()) {
        match path.is_dir() {
            true => found.append(&mut files(&path)),
            false => drop(found.insert(path.clone(), fs::read(path).unwrap())),
        }
    }
    found
}

/// Flips a bit in every file of a directory that is not empty.
pub fn corrupt_files(dir: &Path) {
    let mut files = files(dir);
    files.retain(|_, bytes| !bytes.is_empty());
    assert!(!files.is_empty(), "{} has nothing to corrupt", dir.display());
    for (path, mut bytes) in files {
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(path, bytes).unwrap();
    }
}

/// The peers have purged their WAL, so a snapshot or records come from a member with another key.
#[tokio::test]
async fn a_resync_installs_a_snapshot_under_the_members_current_key() {
    let directory = tempfile::tempdir().unwrap();
    let flags =
        ["--resync-from-peers", "--snapshot-count=10", "--snapshot-log-bytes=1", "--snapshot-catchup-entries=1"];
    let (mut members, mut key_files) = (Vec::new(), Vec::new());
    for name in ["a", "b", "c"] {
        fs::create_dir(directory.path().join(name)).unwrap();
        let file = KeyFile::new(&directory.path().join(name), &KEYS[..1]);
        members.push(Member::new(KELSON, directory.path(), name).with_flags(&flags).with_flags(&[file.flag()]));
        key_files.push(file);
    }
    start_all(&mut members).await;
    let healthy = leader(&members).await;
    fill(&members[healthy]).await;
    for member in &members {
        until("the WAL is purged", async || member.log().contains("compacted Raft logs")).await;
    }
    let expected = client(&members[healthy]).read_state().await;

    let corruptions: [fn(&Member); 2] = [corrupt_wal, |member| corrupt_files(&member.data.join("member/state"))];
    for (offset, corrupt) in (1..).zip(corruptions) {
        let position = (healthy + offset) % members.len();
        let (member, file) = (&mut members[position], &key_files[position]);
        member.stop().await;
        corrupt(member);
        let key_list = member.data.join("member/keys");
        let one_key_bytes = fs::metadata(&key_list).unwrap().len();
        file.set(&[KEYS[offset], KEYS[0]]);
        member.restart();
        member.ready().await;
        assert!(client(member).read_state().await == expected, "corruption {offset}");
        let log = member.log();
        let repair = if offset == 1 { r#""from":"http://"# } else { "rewrote a damaged data file" };
        assert!(log.contains(repair), "the state did not come from a peer: {log}");
        // The quarantined files still have the old key. They must not keep it in use.
        until("the old key is unused", async || fs::metadata(&key_list).unwrap().len() == one_key_bytes).await;
        for quarantine in ["log", "state"].map(|dir| member.data.join("member").join(dir).join("damaged-1")) {
            if quarantine.exists() {
                // Moved within the data directory, so that the check for plaintext still covers it.
                fs::rename(&quarantine, member.data.join(quarantine.parent().unwrap().file_name().unwrap())).unwrap();
            }
        }
        until("the end of the rotation is logged", async || member.log().contains("has the current key")).await;
        member.kill();
        assert_eq!(plaintext_files(&member.data), Vec::<PathBuf>::new());
        file.set(&[KEYS[offset]]);
        member.restart();
        member.ready().await;
        assert!(client(member).read_state().await == expected, "corruption {offset}, with only the new key");
    }
}

/// Starts a recovered directory, which must be encrypted, and reads everything.
async fn open_recovered(dir: &Path, flags: &[&str]) -> StoreState {
    assert_eq!(plaintext_files(dir), Vec::<PathBuf>::new());
    let (is_intact, output) = run(&["verify", dir.to_str().unwrap()]);
    assert!(!is_intact && output.contains("--encryption-key-file"), "{output}");
    let member = Member::on_data_dir(KELSON, dir.to_str().unwrap()).with_flags(flags).started().await;
    member.connect().await.read_state().await
}

/// The member is killed right after a key rotation, so its WAL has entries under both keys.
#[tokio::test]
async fn recover_replays_a_separate_wal_with_two_keys_and_changes_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let (old, new) = (directory.path().join("old"), directory.path().join("new"));
    fs::create_dir(&old).unwrap();
    let file = KeyFile::new(directory.path(), &KEYS[..1]);
    let wal = old.join("wal");
    let mut member = Member::new(KELSON, &old, "m").with_flags(&[file.flag(), format!("--wal-dir={}", wal.display())]);
    member.start(&initial_cluster([&member]), "new");
    member.ready().await;
    fill(&member).await;
    member.stop().await;
    file.set(&[KEYS[1], KEYS[0]]);
    member.restart();
    member.ready().await;
    write(&member, 60..65).await;
    let expected = client(&member).read_state().await;
    member.kill();
    fs::write(member.data.join("member/state/data/MANIFEST.copy"), "corrupt").unwrap();

    let before = files(&old);
    file.set(&[KEYS[2], KEYS[1], KEYS[0]]);
    let [data, wal, target] = [&member.data, &wal, &new].map(|path| path.to_str().unwrap());
    let (is_made, output) = run(&["recover", data, "--from-wal-dir", wal, "--data-dir", target, &file.flag()]);
    assert!(is_made && output.contains("corrupt: ") && !output.contains("LOST"), "{output}");
    assert!(files(&old) == before, "recover changed the directory that it read");
    file.set(&KEYS[2..]);
    open_recovered(&new, &[&file.flag()]).await.assert_bumped_from(&expected);
}

#[tokio::test]
async fn recover_encrypts_what_it_reads_from_an_unencrypted_member() {
    let directory = tempfile::tempdir().unwrap();
    let mut member = Member::new(KELSON, directory.path(), "m");
    member.start(&initial_cluster([&member]), "new");
    member.ready().await;
    fill(&member).await;
    let expected = client(&member).read_state().await;
    member.kill();
    let before = files(&member.data);

    let (file, new) = (KeyFile::new(directory.path(), &KEYS[..1]), directory.path().join("new"));
    let [data, target] = [&member.data, &new].map(|path| path.to_str().unwrap());
    let (is_made, output) = run(&["recover", data, "--data-dir", target, &file.flag()]);
    assert!(is_made, "{output}");
    assert!(files(&member.data) == before, "recover changed the directory that it read");
    open_recovered(&new, &[&file.flag()]).await.assert_bumped_from(&expected);
}
