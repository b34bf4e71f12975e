//! A single member whose WAL has lost its end refuses to start and changes nothing, and the offline
//! tools agree with the start and never write to the directory.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use kelson_base::clock::Clock;
use kelson_store::storage::fs::RealDisk;
use kelson_store::storage::wal::{LogEntry, Wal, WalOptions};
use test_support::member::{Member, start_all};
use tokio::sync::oneshot;

use crate::helpers::KELSON;
use crate::helpers::clients::Connect;
use crate::helpers::grpc::put;

const WATERMARK: &str = "member/state/wal-watermark";

/// Every name below `dir`; of a file also its checksum and when it was last written.
fn tree(dir: &Path) -> BTreeMap<PathBuf, Option<(u32, SystemTime)>> {
    let mut found = BTreeMap::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        let content = || (crc32fast::hash(&fs::read(&path).unwrap()), path.metadata().unwrap().modified().unwrap());
        found.insert(path.clone(), path.is_file().then(content));
        if path.is_dir() {
            found.extend(tree(&path));
        }
    }
    found
}

fn wal_files(member: &Member, extension: &str) -> Vec<PathBuf> {
    let paths = tree(&member.data.join("member/log")).into_keys();
    paths.filter(|path| path.extension().is_some_and(|found| found == extension)).collect()
}

/// Runs an offline tool, which must leave the member's directory as it is.
fn run_offline_tool(member: &Member, before: &[&str], after: &[&OsStr]) -> (bool, String) {
    let unchanged = tree(&member.data);
    let output = Command::new(KELSON).args(before).arg(&member.data).args(after).output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert_eq!(tree(&member.data), unchanged, "{before:?} wrote to the directory: {text}");
    (output.status.success(), text)
}

/// Returns the member's log.
pub async fn assert_refused(member: &mut Member) -> String {
    let (is_intact, report) = run_offline_tool(member, &["verify"], &[]);
    assert!(!is_intact && report.contains("kelson recover"), "{report}");
    let unchanged = tree(&member.data);
    member.restart();
    let (code, log) = member.wait_for_exit().await;
    assert!(code == Some(1) && log.contains("kelson recover"), "{code:?}: {log}");
    assert_eq!(tree(&member.data), unchanged, "the refusal changed the directory");
    log
}

/// Starts a member that never purges its WAL.
async fn start_member(root: &Path) -> Member {
    let mut member = Member::new(KELSON, root, "m").with_flags(&["--snapshot-log-bytes=1000000000"]);
    member.start("", "new");
    member.ready().await;
    member
}

/// Writes a little more than one WAL segment, and returns the last revision.
async fn fill_a_segment(member: &Member) -> usize {
    let (client, value) = (member.client(), "v".repeat(1 << 20));
    for number in 0..17 {
        client.put(&format!("large/{number}"), &value).await;
    }
    client.put("newest", "acknowledged").await;
    19
}

#[tokio::test]
async fn a_missing_newest_segment_is_refused_and_recover_has_every_write() {
    let root = tempfile::tempdir().unwrap();
    let mut member = start_member(root.path()).await;
    let revision = fill_a_segment(&member).await;
    member.stop().await;
    let segments = wal_files(&member, "log");
    segments[1..].iter().for_each(|path| fs::remove_file(path).unwrap());
    assert!(assert_refused(&mut member).await.contains("0000000002.log"));
    // Each remaining check detects the loss on its own: the segment index, then the applied state.
    fs::remove_file(member.data.join(WATERMARK)).unwrap();
    assert!(assert_refused(&mut member).await.contains("0000000002.log"));
    wal_files(&member, "outline").iter().for_each(|path| fs::remove_file(path).unwrap());
    assert!(assert_refused(&mut member).await.contains("has applied"));

    let mut recovered = Member::new(KELSON, root.path(), "recovered");
    let (is_done, report) = run_offline_tool(&member, &["recover"], &["--data-dir".as_ref(), recovered.data.as_ref()]);
    assert!(is_done && report.contains(&format!("revision {revision},")), "{report}");
    recovered.start("", "new");
    recovered.ready().await;
    assert_eq!(recovered.client().get(0, "newest").await.unwrap().as_deref(), Some("acknowledged"));
}

/// After a power failure, the watermark is only a lower bound.
#[tokio::test]
async fn recover_does_not_rule_out_a_loss_in_the_newest_segment_by_a_stale_watermark() {
    let root = tempfile::tempdir().unwrap();
    let mut member = start_member(root.path()).await;
    let stale = fs::read(member.data.join(WATERMARK)).unwrap();
    fill_a_segment(&member).await;
    member.kill();
    fs::write(member.data.join(WATERMARK), stale).unwrap();
    let newest = member.data.join("member/log/0000000002.log");
    for (damage, bytes) in [("short", Some(1 << 20)), ("empty", Some(0)), ("missing", None)] {
        match bytes {
            Some(bytes) => fs::File::options().write(true).open(&newest).unwrap().set_len(bytes).unwrap(),
            None => fs::remove_file(&newest).unwrap(),
        }
        let target = root.path().join(damage);
        let (is_done, report) = run_offline_tool(&member, &["recover"], &["--data-dir".as_ref(), target.as_ref()]);
        assert!(is_done && report.contains("UNKNOWN: any writes after"), "{damage}: {report}");
    }
}

/// Only the WAL had the write, so only the watermark can tell.
#[tokio::test]
async fn an_older_copy_of_the_wal_is_refused_after_a_kill_and_recover_reports_the_loss() {
    let root = tempfile::tempdir().unwrap();
    let mut member = start_member(root.path()).await;
    member.client().put("key", "old").await;
    let segment = wal_files(&member, "log").swap_remove(0);
    member.stop().await;
    let older = fs::read(&segment).unwrap();
    member.restart();
    member.ready().await;
    member.client().put("key", "new").await;
    member.kill();
    let newer = fs::read(&segment).unwrap();

    fs::write(&segment, older).unwrap();
    assert!(assert_refused(&mut member).await.contains("an older copy"));
    let (is_done, report) =
        run_offline_tool(&member, &["recover"], &["--data-dir".as_ref(), root.path().join("new").as_ref()]);
    // On a slow machine the manifest may have the write.
    assert!(
        is_done && (report.contains("LOST: every revision from 3 on") || report.contains("revision 3,")),
        "{report}"
    );

    fs::write(&segment, newer).unwrap();
    member.restart();
    member.ready().await;
    assert_eq!(member.client().get(0, "key").await.unwrap().as_deref(), Some("new"));
}

#[tokio::test]
async fn recover_replays_no_segment_of_another_member() {
    let roots = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let mut other = start_member(roots[0].path()).await;
    for number in 0..20 {
        other.client().put(&format!("other/{number}"), "foreign").await;
    }
    other.stop().await;
    let mut member = start_member(roots[1].path()).await;
    member.client().put("key", "own").await;
    member.stop().await;
    let segment = wal_files(&member, "log").swap_remove(0);
    fs::copy(&wal_files(&other, "log")[0], &segment).unwrap();

    let target = roots[1].path().join("new");
    let recover = || run_offline_tool(&member, &["recover"], &["--data-dir".as_ref(), target.as_ref()]);
    let (is_done, report) = recover();
    assert!(!is_done && report.contains("0000000001.log is from another member or another time"), "{report}");
    assert!(!target.exists());
    fs::remove_file(&segment).unwrap();
    let (is_done, report) = recover();
    assert!(is_done && report.contains("revision 2, 1 key"), "{report}");
}

#[tokio::test]
async fn recover_replays_no_later_segment_that_overlaps_the_members_own() {
    let roots = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let mut other = start_member(roots[0].path()).await;
    fill_a_segment(&other).await;
    other.stop().await;
    let mut member = start_member(roots[1].path()).await;
    for number in 0..50 {
        member.client().put(&format!("own/{number}"), "own").await;
    }
    member.stop().await;
    let segment = member.data.join("member/log/0000000002.log");
    fs::copy(&wal_files(&other, "log")[1], &segment).unwrap();

    let target = roots[1].path().join("new");
    let recover = || run_offline_tool(&member, &["recover"], &["--data-dir".as_ref(), target.as_ref()]);
    let (is_done, report) = recover();
    assert!(!is_done && report.contains("0000000002.log contradicts the committed entries in"), "{report}");
    assert!(!target.exists());
    let empty = tempfile::tempdir().unwrap();
    let flags = ["--data-dir".as_ref(), target.as_ref(), "--from-wal-dir".as_ref(), empty.path().as_ref()];
    let (is_done, report) = run_offline_tool(&member, &["recover"], &flags);
    assert!(!is_done && report.contains("member/log: omit --from-wal-dir"), "{report}");
    fs::remove_file(&segment).unwrap();
    let (is_done, report) = recover();
    assert!(is_done && report.contains("revision 51, 50 keys"), "{report}");
}

/// The segment that the watermark names is gone, so only the indexes show that the WAL is foreign.
#[tokio::test]
async fn recover_names_the_wal_directory_whose_entries_contradict_the_watermark() {
    let roots = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let mut other = start_member(roots[0].path()).await;
    for number in 0..50 {
        other.client().put(&format!("other/{number}"), "other").await;
    }
    other.stop().await;
    let mut member = start_member(roots[1].path()).await;
    fill_a_segment(&member).await;
    member.stop().await;
    for segment in wal_files(&member, "log") {
        fs::remove_file(segment).unwrap();
    }
    let wal_dir = member.data.join("member/log");
    fs::copy(&wal_files(&other, "log")[0], wal_dir.join("0000000001.log")).unwrap();

    let target = roots[1].path().join("new");
    let (is_done, report) = run_offline_tool(&member, &["recover"], &["--data-dir".as_ref(), target.as_ref()]);
    let expected = format!("contradicts the committed entries in {}. ", wal_dir.display());
    assert!(!is_done && report.contains(&expected), "{report}");
    assert!(!target.exists());
}

/// A deposed leader's entries remain if the segment with their truncation is lost.
#[tokio::test]
async fn recover_replays_no_entry_of_an_older_term_than_the_state() {
    let root = tempfile::tempdir().unwrap();
    let mut member = start_member(root.path()).await;
    member.client().put("key", "acknowledged").await;
    member.stop().await;
    let options = WalOptions::new(Clock::system());
    let (wal, state) = Wal::open(Arc::new(RealDisk), &member.data.join("member/log"), options).unwrap();
    let (last_index, term) = state.last.unwrap();
    let blank = LogEntry { index: last_index + 1, term: term - 1, kind: 0, payload: Bytes::new() };
    let (sender, receiver) = oneshot::channel();
    wal.append(vec![blank], Box::new(move |result| sender.send(result).unwrap()));
    receiver.await.unwrap().unwrap();
    drop(wal);

    let target = root.path().join("new");
    let (is_done, report) = run_offline_tool(&member, &["recover"], &["--data-dir".as_ref(), target.as_ref()]);
    assert!(is_done && report.contains(&format!("up to WAL entry {last_index}\n")), "{report}");
}

/// Appends three entries to the WAL of a stopped member, and corrupts the second. The third is
/// `later_terms` terms newer. Returns how many of them `recover` replays.
async fn replayed_before_a_gap(member: &Member, later_terms: u64) -> u64 {
    let copy = tempfile::tempdir().unwrap();
    let source = copy.path().join("source");
    assert!(Command::new("cp").arg("-R").arg(&member.data).arg(&source).status().unwrap().success());
    let open = || Wal::open(Arc::new(RealDisk), &source.join("member/log"), WalOptions::new(Clock::system())).unwrap();
    let (wal, state) = open();
    let (last_index, term) = state.last.unwrap();
    // A leadership transfer during the stop can leave the last entry without a commit hint.
    wal.save_committed(format!(r#"{{"leader_id":{term},"index":{last_index}}}"#).into());
    drop(wal);
    let (wal, _) = open();
    let blank = |offset, term, payload: &[u8]| LogEntry {
        index: last_index + offset,
        term,
        kind: 0,
        payload: Bytes::copy_from_slice(payload),
    };
    let padding = [b'#'; 20_000];
    let entries = vec![blank(1, term, b""), blank(2, term, &padding), blank(3, term + later_terms, b"")];
    let (sender, receiver) = oneshot::channel();
    wal.append(entries, Box::new(move |result| sender.send(result).unwrap()));
    receiver.await.unwrap().unwrap();
    drop(wal);
    let segment = source.join("member/log/0000000001.log");
    let mut bytes = fs::read(&segment).unwrap();
    let start = bytes.windows(100).position(|window| window == &padding[..100]).unwrap();
    bytes[start + 10_000] = 0;
    fs::write(&segment, bytes).unwrap();

    let mut command = Command::new(KELSON);
    let output = command.arg("recover").arg(&source).arg("--data-dir").arg(copy.path().join("new")).output().unwrap();
    let report = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(report.contains("LOST: every revision from 3 onward"), "{report}");
    (0..=3).find(|count| report.contains(&format!("up to WAL entry {}\n", last_index + count))).expect(&report)
}

#[tokio::test]
async fn recover_distrusts_uncommitted_entries_before_a_gap_in_which_the_leader_changed() {
    let root = tempfile::tempdir().unwrap();
    let mut members = ["a", "b"].map(|name| Member::new(KELSON, root.path(), name));
    start_all(&mut members).await;
    members[0].client().put("key", "acknowledged").await;
    for member in &mut members {
        member.stop().await;
    }
    assert_eq!(replayed_before_a_gap(&members[0], 0).await, 1);
    assert_eq!(replayed_before_a_gap(&members[0], 1).await, 0);
}

#[tokio::test]
async fn recover_trusts_every_entry_of_the_only_voter_before_a_gap() {
    let root = tempfile::tempdir().unwrap();
    let mut member = start_member(root.path()).await;
    member.client().put("key", "acknowledged").await;
    member.stop().await;
    assert_eq!(replayed_before_a_gap(&member, 1).await, 1);
}

#[tokio::test]
async fn a_member_whose_directory_was_replaced_damages_neither_wal() {
    let roots = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let mut other = start_member(roots[0].path()).await;
    other.stop().await;
    let mut member = start_member(roots[1].path()).await;
    let aside = roots[1].path().join("aside");
    fs::rename(&member.data, &aside).unwrap();
    fs::rename(&other.data, &member.data).unwrap();
    let unchanged = tree(&member.data);

    // The member stops when it needs a segment that it has not created yet.
    let mut kv = member.client().kv(0);
    let mut acknowledged = 0;
    while acknowledged < 40 && kv.put(put(&format!("large/{acknowledged}"), &"v".repeat(1 << 20))).await.is_ok() {
        acknowledged += 1;
    }
    assert_eq!(tree(&member.data), unchanged);
    let (code, log) = member.wait_for_exit().await;
    assert!(code == Some(1) && log.contains("replaced while"), "{code:?}: {log}");

    fs::rename(&member.data, &other.data).unwrap();
    fs::rename(&aside, &member.data).unwrap();
    member.restart();
    member.ready().await;
    for number in 0..acknowledged {
        assert!(member.client().get(0, &format!("large/{number}")).await.unwrap().is_some(), "{number}");
    }
}

#[tokio::test]
async fn recover_without_a_wal_needs_an_empty_directory_and_never_rules_out_a_loss() {
    let root = tempfile::tempdir().unwrap();
    let mut member = start_member(root.path()).await;
    member.client().put("key", "old").await;
    member.stop().await;
    let (wal, empty) = (member.data.join("member/log"), root.path().join("empty"));
    let recover = |target: &str, wal: &Path| {
        let target = root.path().join(target);
        run_offline_tool(
            &member,
            &["recover"],
            &["--data-dir".as_ref(), target.as_ref(), "--from-wal-dir".as_ref(), wal.as_ref()],
        )
    };
    let (is_done, report) = recover("intact", &wal);
    assert!(is_done && report.contains("No corruption found; no data loss detected"), "{report}");

    fs::remove_file(member.data.join(WATERMARK)).unwrap();
    let (is_done, report) = recover("without-watermark", &wal);
    assert!(is_done && report.contains("UNKNOWN: any writes after revision 2 "), "{report}");

    fs::remove_dir_all(&wal).unwrap();
    for missing in [&wal, &empty] {
        let (is_done, report) = recover("without-wal", missing);
        assert!(!is_done && report.contains("pass an empty directory as --from-wal-dir"), "{report}");
    }
    fs::create_dir(&empty).unwrap();
    let (is_done, report) = recover("without-wal", &empty);
    assert!(is_done && report.contains("UNKNOWN: any writes after") && !report.contains("No data loss"), "{report}");

    // The empty directory may be the new volume itself.
    for (target, empty) in [("volume", "volume"), ("mounted", "mounted/member")] {
        let empty = root.path().join(empty);
        fs::create_dir_all(&empty).unwrap();
        fs::write(root.path().join(target).join("lock"), "").unwrap();
        let (is_done, report) = recover(target, &empty);
        assert!(is_done && report.contains("UNKNOWN: any writes after"), "{report}");
    }
}

#[tokio::test]
async fn verify_fails_for_a_member_that_is_marked_as_rolled_back() {
    let root = tempfile::tempdir().unwrap();
    let mut member = start_member(root.path()).await;
    member.stop().await;
    fs::write(member.data.join("member/rolled-back"), "").unwrap();
    let (is_intact, report) = run_offline_tool(&member, &["verify"], &[]);
    assert!(!is_intact && report.contains("was rolled back"), "{report}");
}

#[tokio::test]
async fn offline_tools_read_everything_and_write_nothing() {
    let root = tempfile::tempdir().unwrap();
    let mut member = start_member(root.path()).await;
    let revision = fill_a_segment(&member).await;
    member.stop().await;
    for case in ["stopped", "killed", "corrupt index", "corrupt manifest", "no state"] {
        match case {
            "killed" => {
                member.restart();
                member.ready().await;
                member.kill();
            }
            "corrupt index" => fs::create_dir_all(member.data.join("member/state/index/blocks")).unwrap(),
            "corrupt manifest" => fs::write(member.data.join("member/state/data/MANIFEST"), "truncated").unwrap(),
            "no state" => fs::remove_dir_all(member.data.join("member/state")).unwrap(),
            _ => {}
        }
        let (is_intact, report) = run_offline_tool(&member, &["verify"], &[]);
        assert_eq!(is_intact, case != "corrupt manifest", "{case}: {report}");
        let (is_done, report) = run_offline_tool(&member, &["inspect"], &[]);
        assert!(is_done && report.contains(&format!("revision   {revision},")), "{case}: {report}");
        let to = root.path().join(case);
        let (is_done, report) =
            run_offline_tool(&member, &["export", "etcd-data-dir"], &["--data-dir".as_ref(), to.as_ref()]);
        assert!(is_done && report.contains(&format!("revision {revision}")), "{case}: {report}");
    }
    // The WAL is complete, so the member needs no state to start either.
    member.restart();
    member.ready().await;
}
