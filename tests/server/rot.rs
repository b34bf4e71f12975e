//! Bits that change in the files from which a running member reads its records. Nobody is given them, nothing is decided by them,
//! and the next start has the right ones.

use std::cell::Cell;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use kelson::proto::etcdserverpb as pb;

use crate::common::{put_op, then, until};
use crate::processes::{self, Member};

const CROWDED: &str = "records no longer fit in memory";
const DAMAGED: &str = "checksum mismatch in a blob file; exiting";
/// Stands in the middle of each value, before the number of its key.
const MARK: &str = "<mark>";
const DIGITS: usize = 5;

/// Keys that are numbered, with values that can be found in a file.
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

    /// Writes so many more, as one revision.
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

    /// Reads a key, which may be on the heap still, for as long as the member answers.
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

/// The files in all directories of this name.
fn files_in(name: &str, below: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(below).into_iter().flatten().flatten().map(|entry| entry.path());
    let (dirs, mut files): (Vec<_>, Vec<_>) = entries.partition(|path| path.is_dir());
    files.retain(|path| {
        below.ends_with(name) && !["image", "starts"].iter().any(|other| path.file_stem().unwrap() == *other)
    });
    files.extend(dirs.iter().flat_map(|dir| files_in(name, dir)));
    files
}

/// The last key in the oldest file of such a directory, the file, and the place of its mark. Of the first ones sled may have a copy.
fn oldest_in(name: &str, member: &Member) -> Option<(String, PathBuf, usize)> {
    let last_of = |path: PathBuf| {
        let bytes = fs::read(&path).ok()?;
        let at = bytes.windows(MARK.len() + DIGITS).rposition(|bytes| bytes.starts_with(MARK.as_bytes()))?;
        Some((String::from_utf8(bytes[at + MARK.len()..][..DIGITS].to_vec()).unwrap(), path, at))
    };
    files_in(name, &member.data).into_iter().filter_map(last_of).min()
}

/// Changes a bit where it lies, so that whoever has mapped the file sees what he would after the page was read anew.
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

/// A member with more small records than it keeps in memory, and the key of one that has just been damaged.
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

/// The file is the checkpoint's, too, which the next start must not believe.
#[tokio::test]
async fn a_long_value_that_rots_is_not_answered() {
    let (dir, keys) = (tempfile::tempdir().unwrap(), Keys::new(100_000));
    let mut member = started(dir.path(), &[]).await;
    until("the checkpoint has a file", || async {
        keys.write(&member, 1).await;
        oldest_in("values", &member).is_some()
    })
    .await;
    // More than stays on the heap.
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

/// Where memory is short, a page that was right a moment ago may have come from the disk again.
#[tokio::test]
async fn a_small_value_that_rots_between_two_reads_is_not_answered() {
    let (dir, keys) = (tempfile::tempdir().unwrap(), Keys::new(100));
    let (mut member, key) = crowded_and_damaged(dir.path(), &keys).await;
    keys.read_to_the_end(&mut member, &key).await;
    member.restart();
    member.ready().await;
    keys.assert_right(&member, &key).await;
    keys.assert_whole(&member).await;
}

/// With the image the next process would die of it, too.
#[tokio::test]
async fn an_image_serves_after_a_kill_and_is_deleted_with_a_corrupt_blob_file() {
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

/// The member would take the other branch, and differ from its peers and from its own log ever after.
#[tokio::test]
async fn a_value_that_rots_decides_no_transaction() {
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

/// While everything fits, a comparison holds for a while, but not until the file is read through in the background.
#[tokio::test]
async fn what_was_found_right_is_compared_again() {
    let (dir, keys) = (tempfile::tempdir().unwrap(), Keys::new(100));
    let mut member = started(dir.path(), &["--hot-bytes=2MiB".to_owned()]).await;
    for _ in 0..80 {
        keys.write(&member, 100).await;
    }
    // The first is read from by the time that there is a second.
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
async fn a_value_of_which_a_member_has_no_whole_copy_comes_from_another() {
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
        // One that was only begun may be empty.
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
