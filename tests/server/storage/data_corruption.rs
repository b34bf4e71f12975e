//! Tests of bit rot in a single member's data files. Corrupt data must never be served or affect a
//! transaction. The next start recovers it from the WAL, or refuses.

use std::cell::Cell;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use kelson_base::proto::etcdserverpb as pb;
use test_support::command::{run, stdout_of};
use test_support::member::Member;
use test_support::random::Random;
use test_support::wait::until;

use crate::helpers::KELSON;
use crate::helpers::clients::Connect;
use crate::helpers::grpc::{put_op, unconditional_txn};
use crate::storage::data_files::data_files;
use crate::storage::wal_recovery::assert_refused;

const CORRUPTION_MESSAGE: &str = "cannot read a data file";
const SMALL_FILES: &str = "--hot-bytes=64KiB";
/// The key of the first record, and an offset within its value in the first data file.
const FIRST: &str = "00000";
const FIRST_VALUE_OFFSET: u64 = 100;
const DIGITS: usize = 5;

/// Writes numbered keys. Their values compress poorly, so that no file is small enough to be merged.
struct Keys {
    value_bytes: usize,
    written: Cell<usize>,
}

impl Keys {
    fn new(value_bytes: usize) -> Self {
        Self { value_bytes, written: Cell::new(0) }
    }

    fn value(&self, key: &str) -> String {
        let mut random = Random::new(key.parse().unwrap());
        (0..self.value_bytes).map(|_| char::from(b'a' + random.below(26) as u8)).collect()
    }

    /// Writes `count` more keys in one transaction.
    async fn write(&self, member: &Member, count: usize) {
        let first = self.written.replace(self.written.get() + count);
        let keys = (first..first + count).map(|number| format!("{number:0DIGITS$}"));
        let puts = keys.map(|key| put_op(&key, &self.value(&key))).collect();
        member.client().kv(0).txn(unconditional_txn(puts)).await.unwrap();
    }

    async fn assert_intact(&self, member: &Member) {
        for key in (0..self.written.get()).map(|number| format!("{number:0DIGITS$}")).step_by(7) {
            self.assert_correct(member, &key).await;
        }
    }

    async fn assert_correct(&self, member: &Member, key: &str) {
        assert!(member.client().get(0, key).await.unwrap() == Some(self.value(key)), "{key} has another value");
    }

    /// Reads the first key until the member detects the corruption in `path` and exits. Earlier reads
    /// may be served from the block cache, so other keys are read to displace it.
    async fn read_until_exit(&self, member: &mut Member, path: &Path) {
        let client = member.client();
        until("the member exits", async || {
            for key in (0..self.written.get()).step_by(7).map(|number| format!("{number:0DIGITS$}")) {
                let Ok(value) = client.get(0, &key).await else { return true };
                assert!(value == Some(self.value(&key)), "a corrupt value was served");
            }
            false
        })
        .await;
        let (code, log) = member.wait_for_exit().await;
        let names_file = |line: &str| line.contains(CORRUPTION_MESSAGE) && line.contains(path.to_str().unwrap());
        assert!(code != Some(0) && log.lines().any(names_file), "{code:?}: {log}");
    }

    /// Writes until the first key has left the heap, and the data exceeds the block cache.
    async fn fill(&self, member: &Member) {
        until("there are several data files", async || {
            self.write(member, (100_000 / self.value_bytes).min(100)).await;
            data_files(&member.data).len() > 3
        })
        .await;
    }
}

/// Flips a bit of the first value in place, and returns the path of its file.
fn corrupt_first_value(member: &Member) -> PathBuf {
    let path = data_files(&member.data).swap_remove(0);
    let (file, mut byte) = (fs::File::options().read(true).write(true).open(&path).unwrap(), [0]);
    file.read_exact_at(&mut byte, FIRST_VALUE_OFFSET).unwrap();
    file.write_all_at(&[byte[0] ^ 1], FIRST_VALUE_OFFSET).unwrap();
    path
}

async fn start_filled(dir: &Path, keys: &Keys) -> Member {
    let mut member = Member::new(KELSON, dir, "m").with_flags(&[SMALL_FILES]);
    member.start("", "new");
    member.ready().await;
    keys.fill(&member).await;
    member
}

/// Restarts a member whose WAL still has every entry.
async fn assert_rebuilds(member: &mut Member, keys: &Keys) {
    member.restart();
    member.ready().await;
    assert!(member.log().contains("starting without unusable files"), "{}", member.log());
    keys.assert_intact(member).await;
}

#[tokio::test]
async fn corrupt_large_value_is_never_served() {
    let (dir, keys) = (tempfile::tempdir().unwrap(), Keys::new(100_000));
    let mut member = start_filled(dir.path(), &keys).await;
    let path = corrupt_first_value(&member);
    keys.read_until_exit(&mut member, &path).await;
    assert_rebuilds(&mut member, &keys).await;
}

/// A block that was verified once must be verified again after it has left the cache.
#[tokio::test]
async fn small_value_corrupted_between_reads_is_never_served() {
    let (dir, keys) = (tempfile::tempdir().unwrap(), Keys::new(100));
    let mut member = start_filled(dir.path(), &keys).await;
    keys.assert_correct(&member, FIRST).await;
    let path = corrupt_first_value(&member);
    keys.read_until_exit(&mut member, &path).await;
    assert_rebuilds(&mut member, &keys).await;
}

#[tokio::test]
async fn value_corrupted_while_stopped_is_never_served() {
    let (dir, keys) = (tempfile::tempdir().unwrap(), Keys::new(100));
    let mut member = start_filled(dir.path(), &keys).await;
    member.stop().await;
    corrupt_first_value(&member);
    assert_rebuilds(&mut member, &keys).await;
}

#[tokio::test]
async fn truncated_file_is_reported_and_the_next_start_does_without_it() {
    let (dir, keys) = (tempfile::tempdir().unwrap(), Keys::new(100));
    let mut member = start_filled(dir.path(), &keys).await;
    let path = data_files(&member.data).swap_remove(0);
    fs::write(&path, "").unwrap();
    keys.read_until_exit(&mut member, &path).await;
    assert_rebuilds(&mut member, &keys).await;
}

/// Otherwise the member would take the wrong branch and permanently diverge from its peers and its
/// own WAL.
#[tokio::test]
async fn corrupt_value_never_decides_a_txn() {
    let (dir, keys) = (tempfile::tempdir().unwrap(), Keys::new(100));
    let mut member = start_filled(dir.path(), &keys).await;
    corrupt_first_value(&member);
    let is_as_written = pb::Compare {
        result: pb::compare::CompareResult::Equal.into(),
        target: pb::compare::CompareTarget::Value.into(),
        key: FIRST.into(),
        target_union: Some(pb::compare::TargetUnion::Value(keys.value(FIRST).into())),
        ..Default::default()
    };
    let (compare, failure) = (vec![is_as_written], vec![put_op("branch", "damaged")]);
    let txn = pb::TxnRequest { compare, failure, ..unconditional_txn(vec![put_op("branch", "whole")]) };
    let answer = member.client().kv(0).txn(txn).await;
    assert!(answer.is_err(), "{answer:?}");
    assert!(member.wait_for_exit().await.1.contains(CORRUPTION_MESSAGE));
    member.restart();
    member.ready().await;
    assert_eq!(member.client().get(0, "branch").await.unwrap().as_deref(), Some("whole"), "it was in the log");
}

#[tokio::test]
async fn single_member_names_the_corrupt_file_and_recover_lists_the_lost_key() {
    // Each value has a block of its own.
    let (dir, keys) = (tempfile::tempdir().unwrap(), Keys::new(5000));
    let mut member = start_filled(dir.path(), &keys).await;
    until("the first WAL segment is deleted", async || {
        member.client().put("filler", &"v".repeat(1 << 20)).await;
        !member.data.join("member/log/0000000001.log").exists()
    })
    .await;
    let (mut expected, revision) = member.client().all(0).await.unwrap();
    member.stop().await;
    member.restart();
    member.ready().await;
    let path = corrupt_first_value(&member);
    keys.read_until_exit(&mut member, &path).await;

    let log = assert_refused(&mut member).await;
    let (data, path) = (member.data.to_str().unwrap(), path.to_str().unwrap());
    assert!(log.contains(path), "{log}");
    assert!(String::from_utf8_lossy(&run(KELSON, &["verify", data]).stdout).contains(path));

    let mut recovered = Member::new(KELSON, dir.path(), "recovered");
    let report = stdout_of(KELSON, &["recover", data, "--data-dir", recovered.data.to_str().unwrap()]);
    let lost: Vec<_> = report.lines().filter_map(|line| line.strip_prefix("LOST: the key ")).collect();
    assert!(report.contains(path) && lost == [format!("{FIRST:?}")], "{report}");
    recovered.start("", "new");
    recovered.ready().await;
    expected.remove(FIRST).unwrap();
    let (found, bumped) = recovered.client().all(0).await.unwrap();
    assert!(found == expected && bumped > revision + 1);
}

#[tokio::test]
async fn recover_names_a_transaction_that_compared_a_lost_value() {
    let (dir, keys) = (tempfile::tempdir().unwrap(), Keys::new(5000));
    let mut member = start_filled(dir.path(), &keys).await;
    until("the first WAL segment is deleted", async || {
        member.client().put("filler", &"v".repeat(1 << 20)).await;
        !member.data.join("member/log/0000000001.log").exists()
    })
    .await;
    member.stop().await;
    member.restart();
    member.ready().await;
    member.client().maintenance(0).defragment(pb::DefragmentRequest::default()).await.unwrap();
    let is_as_written = pb::Compare {
        target: pb::compare::CompareTarget::Value.into(),
        key: FIRST.into(),
        target_union: Some(pb::compare::TargetUnion::Value(keys.value(FIRST).into())),
        ..Default::default()
    };
    let txn = pb::TxnRequest { compare: vec![is_as_written], ..unconditional_txn(vec![put_op("branch", "taken")]) };
    let response = member.client().kv(0).txn(txn).await.unwrap().into_inner();
    assert!(response.succeeded);
    member.kill();
    corrupt_first_value(&member);

    let mut recovered = Member::new(KELSON, dir.path(), "recovered");
    let report =
        stdout_of(KELSON, &["recover", member.data.to_str().unwrap(), "--data-dir", recovered.data.to_str().unwrap()]);
    recovered.start("", "new");
    recovered.ready().await;
    let (found, revision) = recovered.client().all(0).await.unwrap();
    // The key survives only if a manifest happened to follow the transaction.
    assert_ne!(found.contains_key("branch"), report.contains("check the keys \"branch\""), "{report}");
    assert!(revision > response.header.unwrap().revision);
}
