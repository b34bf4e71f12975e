//! Tests of bit rot in a running member's blob files. Corrupt data must never be served or affect a
//! transaction, and the next start must recover the correct data.

use std::cell::Cell;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use kelson::proto::etcdserverpb as pb;

use crate::common::{put_op, then, until};
use crate::processes::{self, Member};

const CROWDED: &str = "records no longer fit in memory";
const DAMAGED: &str = "checksum mismatch in a blob file; exiting";
/// Marker in the middle of each value, followed by the value's key.
const MARK: &str = "<mark>";
const DIGITS: usize = 5;

/// Writes numbered keys whose values can be located in a file.
struct Keys {
    value_bytes: usize,
    written: Cell<usize>,
}

impl Keys {
    fn new(value_bytes: usize) -> Self {
        Self { value_bytes, written: Cell::new(0) }
    }

    fn value(&self, key: &str) -> String {
        let half = "v".repeat(self.value_bytes / 2);
        format!("{half}{MARK}{key}{half}")
    }

    /// Writes `count` more keys in one transaction.
    async fn write(&self, member: &Member, count: usize) {
        let first = self.written.replace(self.written.get() + count);
        let keys = (first..first + count).map(|number| format!("{number:0DIGITS$}"));
        let puts = keys.map(|key| put_op(&key, &self.value(&key))).collect();
        member.client().kv(0).txn(then(puts)).await.unwrap();
    }

    async fn assert_whole(&self, member: &Member) {
        for key in (0..self.written.get()).map(|number| format!("{number:0DIGITS$}")).step_by(7) {
            self.assert_right(member, &key).await;
        }
    }

    async fn assert_right(&self, member: &Member, key: &str) {
        assert!(member.client().get(0, key).await.unwrap() == Some(self.value(key)), "{key} has another value");
    }

    /// Reads `key` until the member detects the corruption and exits. Earlier reads may still be
    /// served from the heap.
    async fn read_to_the_end(&self, member: &mut Member, key: &str) {
        until("the member ends", || async {
            let Ok(value) = member.client().get(0, key).await else { return true };
            assert!(value == Some(self.value(key)), "a damaged value was answered");
            false
        })
        .await;
        let (code, log) = member.ended().await;
        assert!(code != Some(0) && log.contains(DAMAGED), "{code:?}: {log}");
    }
}

/// Returns the data files in every directory called `name`.
fn files_in(name: &str, below: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(below).into_iter().flatten().flatten().map(|entry| entry.path());
    let (dirs, mut files): (Vec<_>, Vec<_>) = entries.partition(|path| path.is_dir());
    files.retain(|path| {
        below.ends_with(name) && !["image", "starts"].iter().any(|other| path.file_stem().unwrap() == *other)
    });
    files.extend(dirs.iter().flat_map(|dir| files_in(name, dir)));
    files
}

/// Finds the oldest file in the `name` directories. Returns its last key, its path and the offset
/// of that key's marker. The last key is used because sled may hold copies of the first ones.
fn oldest_in(name: &str, member: &Member) -> Option<(String, PathBuf, usize)> {
    let last_of = |path: PathBuf| {
        let bytes = fs::read(&path).ok()?;
        let at = bytes.windows(MARK.len() + DIGITS).rposition(|bytes| bytes.starts_with(MARK.as_bytes()))?;
        Some((String::from_utf8(bytes[at + MARK.len()..][..DIGITS].to_vec()).unwrap(), path, at))
    };
    files_in(name, &member.data).into_iter().filter_map(last_of).min()
}

/// Flips a bit in place. A process that has the file mapped sees the change, as if the page had
/// been reread from a faulty disk.
fn flip(path: &Path, at: usize) {
    let (file, mut byte) = (fs::File::options().read(true).write(true).open(path).unwrap(), [0]);
    file.read_exact_at(&mut byte, at as u64).unwrap();
    file.write_all_at(&[byte[0] ^ 1], at as u64).unwrap();
}

async fn started(dir: &Path, flags: &[String]) -> Member {
    let mut member = Member::new(dir, "m").with(flags);
    member.start("", "new");
    member.ready().await;
    member
}

/// Starts a member with more small records than it keeps in memory and corrupts one. Returns the
/// member and the affected key.
async fn crowded_and_damaged(dir: &Path, keys: &Keys) -> (Member, String) {
    let member = started(dir, &["--hot-bytes=64KiB".to_owned()]).await;
    for _ in 0..20 {
        keys.write(&member, 100).await;
    }
    until("it is crowded", || async { member.log().contains(CROWDED) }).await;
    let (key, path, at) = oldest_in("records", &member).unwrap();
    keys.assert_right(&member, &key).await;
    flip(&path, at);
    (member, key)
}

/// The checkpoint shares the blob file, so the next start must not trust the checkpoint either.
#[tokio::test]
async fn corrupt_large_value_is_never_served() {
    let (dir, keys) = (tempfile::tempdir().unwrap(), Keys::new(100_000));
    let mut member = started(dir.path(), &[]).await;
    until("the checkpoint has a file", || async {
        keys.write(&member, 1).await;
        oldest_in("values", &member).is_some()
    })
    .await;
    // Write enough to push the value off the heap.
    for _ in 0..14 {
        keys.write(&member, 10).await;
    }
    let (key, path, at) = oldest_in("values", &member).unwrap();
    flip(&path, at);
    keys.read_to_the_end(&mut member, &key).await;
    member.restart();
    member.ready().await;
    assert!(member.log().contains(" at byte "), "{}", member.log());
    keys.assert_right(&member, &key).await;
    keys.assert_whole(&member).await;
}

/// Under memory pressure, a page that was just verified may have been evicted and reread from disk.
#[tokio::test]
async fn small_value_corrupted_between_reads_is_never_served() {
    let (dir, keys) = (tempfile::tempdir().unwrap(), Keys::new(100));
    let (mut member, key) = crowded_and_damaged(dir.path(), &keys).await;
    keys.read_to_the_end(&mut member, &key).await;
    member.restart();
    member.ready().await;
    keys.assert_right(&member, &key).await;
    keys.assert_whole(&member).await;
}

/// If the index image were kept, the next process would hit the same corruption.
#[tokio::test]
async fn index_image_survives_kill_but_not_blob_corruption() {
    let (dir, keys) = (tempfile::tempdir().unwrap(), Keys::new(100));
    let mut member = started(dir.path(), &["--hot-bytes=64KiB".to_owned()]).await;
    for _ in 0..20 {
        keys.write(&member, 100).await;
    }
    let image = member.data.join("member/state/records/image");
    until("it is crowded", || async { member.log().contains(CROWDED) }).await;
    until("there is an image", || async { image.exists() }).await;
    keys.write(&member, 100).await;
    member.kill();
    member.restart();
    member.ready().await;
    assert!(member.log().contains(r#""from_image":true"#), "{}", member.log());
    keys.assert_whole(&member).await;

    assert!(image.exists());
    let (key, path, at) = oldest_in("records", &member).unwrap();
    flip(&path, at);
    keys.read_to_the_end(&mut member, &key).await;
    assert!(!image.exists());
    member.restart();
    member.ready().await;
    keys.assert_whole(&member).await;
}

/// Otherwise the member would take the wrong branch and permanently diverge from its peers and its
/// own WAL.
#[tokio::test]
async fn corrupt_value_never_decides_a_txn() {
    let (dir, keys) = (tempfile::tempdir().unwrap(), Keys::new(100));
    let (mut member, key) = crowded_and_damaged(dir.path(), &keys).await;
    let is_as_written = pb::Compare {
        result: pb::compare::CompareResult::Equal.into(),
        target: pb::compare::CompareTarget::Value.into(),
        key: key.clone().into(),
        target_union: Some(pb::compare::TargetUnion::Value(keys.value(&key).into())),
        ..Default::default()
    };
    let (compare, failure) = (vec![is_as_written], vec![put_op("branch", "damaged")]);
    let txn = pb::TxnRequest { compare, failure, ..then(vec![put_op("branch", "whole")]) };
    let answer = member.client().kv(0).txn(txn).await;
    assert!(answer.is_err(), "{answer:?}");
    assert!(member.ended().await.1.contains(DAMAGED));
    member.restart();
    member.ready().await;
    assert_eq!(member.client().get(0, "branch").await.unwrap().as_deref(), Some("whole"), "it was in the log");
}

/// While all data fits in memory, a successful checksum verification is cached. It must expire
/// without waiting for the background scrub.
#[tokio::test]
async fn cached_checksum_verification_expires() {
    let (dir, keys) = (tempfile::tempdir().unwrap(), Keys::new(100));
    let mut member = started(dir.path(), &["--hot-bytes=2MiB".to_owned()]).await;
    for _ in 0..80 {
        keys.write(&member, 100).await;
    }
    // Once a second blob file exists, reads are served from the first.
    until("records are put away", || async { files_in("records", &member.data).len() > 1 }).await;
    // The first round of the checkpoint verifies every blob file, and would find the corruption itself.
    until("the checkpoint is filled", || async { member.data.join("member/state/checkpoint/APPLIED").exists() }).await;
    let (key, path, at) = oldest_in("records", &member).unwrap();
    keys.assert_right(&member, &key).await;
    flip(&path, at);
    until("the member ends", || async { member.client().get(0, &key).await.is_err() }).await;
    let (code, log) = member.ended().await;
    assert!(code.is_none() && log.contains(DAMAGED) && !log.contains(CROWDED), "{code:?}: {log}");
}

#[tokio::test]
async fn value_without_intact_local_copy_is_fetched_from_peer() {
    let (dir, keys) = (tempfile::tempdir().unwrap(), Keys::new(4000));
    let flags = ["--hot-bytes=64KiB", "--snapshot-log-bytes=100000", "--snapshot-catchup-entries=1"].map(str::to_owned);
    let mut members = ["a", "b", "c"].map(|name| Member::new(dir.path(), name).with(&flags));
    processes::start_all(&mut members).await;
    let member = &mut members[2];
    until("the checkpoint has files, and the log not everything", || async {
        keys.write(member, 1).await;
        let log = member.log();
        log.contains(CROWDED) && log.contains("compacted Raft logs") && oldest_in("values", member).is_some()
    })
    .await;
    let (key, path, at) = oldest_in("values", member).unwrap();
    flip(&path, at);
    keys.read_to_the_end(member, &key).await;
    for snapshot in files_in("snapshot", &member.data) {
        let bytes = fs::metadata(&snapshot).unwrap().len() as usize;
        // A snapshot that was just started may be empty.
        if bytes > 0 {
            flip(&snapshot, bytes / 2);
        }
    }
    member.restart();
    member.ready().await;
    assert!(member.log().contains("replaced the corrupt state with a snapshot from a peer"), "{}", member.log());
    keys.assert_right(member, &key).await;
    keys.assert_whole(member).await;
}
