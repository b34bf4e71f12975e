//! Tests of `history`, `diff` and `undo` with `--from`.

use std::fs;
use std::path::Path;
use std::time::Duration;

use kelson::Config;
use kelson::config::DiskReserve;
use kelson_server::backup::catalog::{BaseBackup, Catalog, RestorePoint, Timeline};
use kelson_server::backup::restore::restore_to;
use kelson_server::backup::store::DirectoryStore;
use kelson_server::backup::{self, timestamp};
use test_support::wait::until;

use super::{Shell, compact, contents, expect, start_kelson_and_etcd, write};
use crate::backup::export;
use crate::helpers::test_server::TestServer;

pub(super) fn timeline(dir: &Path) -> Option<Timeline> {
    Catalog::read(&DirectoryStore::new(dir, DiskReserve::Off)).ok()?.timelines.pop()
}

/// Writes revisions 2 to 6, each compacted at once and backed up in a segment of its own.
pub(super) async fn backed_up_member(dir: &Path, mut config: Config) -> TestServer {
    config.backup.dir = Some(dir.to_owned());
    config.backup.log_interval = Duration::from_millis(20);
    let member = TestServer::start_with(config).await;
    until("a base backup", async || timeline(dir).is_some_and(|timeline| !timeline.bases.is_empty())).await;
    for (step, revision) in ["/a=1", "/a=2", "/b=1", "-/a", "/c=1"].into_iter().zip(2..) {
        write(&member, step).await;
        compact(&member, revision).await;
        until("a segment", async || timeline(dir).is_some_and(|timeline| timeline.revision() == revision)).await;
    }
    member
}

#[tokio::test]
async fn encrypted_backups_reach_compacted_revisions_and_times() {
    let root = tempfile::tempdir().unwrap();
    let (dir, key_file, mut config) = (root.path().join("backup"), root.path().join("keys"), Config::for_test());
    fs::write(&key_file, "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=\n").unwrap();
    config.encryption.key_file = Some(key_file.clone());
    config.data_dir = Some(root.path().join("data"));
    let member = backed_up_member(&dir, config.clone()).await;
    let shell = Shell::new(&member.endpoint);
    shell.expect(format!("history /a --from {}", dir.display()), 1, "encrypt").await;
    let from = format!("--from {} --encryption-key-file {}", dir.display(), key_file.display());
    let versions = "\"1\"\nrevision 3  version 2  \"2\"\nrevision 5  deleted\nSearched revisions 1 to 6: 3 changes";
    shell.expect(format!("history /a {from}"), 0, versions).await;
    shell.expect(format!("diff --prefix / 3 {from}"), 0, "3 to 6: 2 added, 0 changed, 1 deleted").await;

    let (store, catalog) = backup::open(dir.to_str().unwrap(), &config.encryption).unwrap();
    let segments = &catalog.timelines[0].segments;
    for millis in segments
        .iter()
        .filter(|segment| segment.revision > 2)
        .flat_map(|segment| [segment.unix_millis - 1, segment.unix_millis])
    {
        let restored = restore_to(&*store, &catalog, RestorePoint::Time(millis)).unwrap().state.store().revision();
        let plan = shell.json(&format!("undo --prefix / --to {} {from}", timestamp::format(millis))).await;
        assert_eq!(plan[0]["to"], restored, "a time selects the same revision as in a restore");
    }
    let time = timestamp::format(segments.iter().find(|segment| segment.revision == 4).unwrap().unix_millis);
    shell.expect(format!("undo --prefix / --to {time} {from} --apply"), 0, "restore 1, keep 1").await;
    assert_eq!(contents(&member).await, "/a=2 /b=1 /c=1");
}

#[tokio::test]
async fn history_prints_times_that_select_their_revisions() {
    let dir = tempfile::tempdir().unwrap();
    backed_up_member(dir.path(), Config::for_test()).await.shutdown().await;
    let shell = Shell::new("unix:unused");
    let from = format!("--from {}", dir.path().display());
    let lines = shell.json(&format!("history --prefix / {from}")).await;
    let time = lines[3]["time"].as_str().unwrap();
    shell.expect(format!("history /a --readable {from}"), 0, &format!("revision 5  {time}  deleted")).await;
    shell.expect(format!("diff --prefix / {time} {from}"), 0, "From revision 5 to 6").await;
    shell.expect(format!("history /a 6 {time} {from}"), 1, "is after TO").await;
}

#[tokio::test]
async fn a_plan_fixes_a_relative_time() {
    let dir = tempfile::tempdir().unwrap();
    let member = backed_up_member(dir.path(), Config::for_test()).await;
    let shell = Shell::new(&member.endpoint);
    let undo = |flag: &str| {
        let mut command = shell.command(b"undo --prefix / --from");
        command.arg(dir.path()).args(["--to", "1ms ago", flag]);
        command
    };
    expect(undo("--apply=false"), 0, "Undo to revision 6").await;
    write(&member, "/d=1").await;
    until("a segment", async || timeline(dir.path()).is_some_and(|timeline| timeline.revision() == 7)).await;
    let mut without_state = undo("--apply");
    without_state.env("XDG_STATE_HOME", "/dev/null");
    expect(without_state, 1, "pass the --planned-at").await;
    expect(undo("--apply"), 0, "Undo to revision 6, as planned at revision 6").await;
}

#[tokio::test]
async fn a_stalled_or_abandoned_timeline_is_not_applied_unseen() {
    let dir = tempfile::tempdir().unwrap();
    backed_up_member(dir.path(), Config::for_test()).await.shutdown().await;
    let member = TestServer::start_with(Config::for_test()).await;
    write(&member, "/a=1 /a=2 /a=3 /a=4 /a=5 /a=6").await;
    let shell = Shell::new(&member.endpoint);
    let undo = format!("undo --prefix / --apply --allow-other-cluster --from {} --to", dir.path().display());
    let from = format!("0sago --from {}", dir.path().display());
    for line in ["undo --prefix / --allow-other-cluster --to", "diff --prefix / 2", "history /a 2"] {
        shell.expect(format!("{line} {from}"), 1, "may lack writes").await;
    }
    let newer = format!("{}-20991219T010733.123Z", &timeline(dir.path()).unwrap().name[..16]);
    fs::create_dir(dir.path().join(&newer)).unwrap();
    fs::write(dir.path().join(BaseBackup::name(&newer, 1000, 1, 1)), "").unwrap();
    shell.expect(format!("{undo} 4"), 1, "only the earlier timeline").await;
    shell.expect(format!("history /a 2 4 --from {}", dir.path().display()), 1, "only the earlier timeline").await;
    assert_eq!(contents(&member).await, "/a=6");
}

#[tokio::test]
async fn foreign_and_corrupt_backups_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    backed_up_member(dir.path(), Config::for_test()).await.shutdown().await;
    let mut config = Config::for_test();
    config.initial_cluster_token = "other".into();
    let other = TestServer::start_with(config).await;
    let (shell, from) = (Shell::new(&other.endpoint), format!("--from {}", dir.path().display()));
    let undo = format!("undo --prefix / --to 4 --apply {from}");
    shell.expect(&undo, 1, "another cluster (the IDs differ)").await;
    shell.expect(format!("{undo} --allow-other-cluster"), 0, "restore 2").await;
    let segment = timeline(dir.path()).unwrap().segments.into_iter().find(|segment| segment.revision == 4).unwrap();
    fs::write(dir.path().join(segment.name), "corrupt").unwrap();
    for line in [undo, format!("history /a {from}"), format!("diff --prefix / 2 {from}")] {
        shell.expect(line, 1, "unreadable after revision 3").await;
    }
    shell.expect(format!("history /a 2 3 {from}"), 0, "2 changes").await;
}

#[tokio::test]
async fn history_reports_a_gap_and_continues_from_the_next_base() {
    let dir = tempfile::tempdir().unwrap();
    backed_up_member(dir.path(), Config::for_test()).await.shutdown().await;
    let (from, file) = (dir.path().to_str().unwrap(), dir.path().join("base"));
    let restored = export(dir.path(), RestorePoint::Newest, &file);
    let name = BaseBackup::name(&restored.timeline, restored.unix_millis, 6, restored.state.index());
    fs::rename(file, dir.path().join(name)).unwrap();
    let segment = timeline(dir.path()).unwrap().segments.into_iter().find(|segment| segment.revision == 3).unwrap();
    fs::remove_file(dir.path().join(segment.name)).unwrap();
    let stdout = Shell::new("unix:unused").expect(format!("history /c --from {from}"), 3, "revisions 3 to ").await;
    assert!(stdout.starts_with("revision 6  version 1"), "{stdout}");
}

#[tokio::test]
async fn snapshot_files_reach_compacted_revisions() {
    let other = TestServer::start().await;
    for (shell, member) in start_kelson_and_etcd().await {
        write(&member, "/a=1 /a=2 /b=1 -/b other=1").await;
        compact(&member, 3).await;
        shell.expect("ctl snapshot save s.db", 0, "").await;
        write(&member, "-/a other=2").await;
        compact(&member, 8).await;
        shell.expect("history /b --from s.db", 0, "revision 5  deleted\nSearched revisions 3 to 6: 2 changes").await;
        shell.expect("diff --prefix / 4 --from s.db", 0, "4 to 6: 0 added, 0 changed, 1 deleted").await;
        shell.expect("undo --prefix / --to 2 --from s.db", 1, "only revisions 3 to 6").await;
        let path = shell.home.path().join("s.db");
        let undo = format!("undo --prefix / --to 4 --apply --from {}", path.display());
        Shell::new(&other.endpoint).expect(&undo, 1, "another cluster").await;
        shell.expect(&undo, 0, "restore 2").await;
        assert_eq!(contents(&member).await, "/a=2 /b=1 other=2");
        let mut bytes = fs::read(&path).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        fs::write(&path, bytes).unwrap();
        shell.expect(&undo, 1, "s.db").await;
    }
}

#[tokio::test]
async fn local_sources_are_read_without_a_temporary_directory() {
    let dir = tempfile::tempdir().unwrap();
    let member = backed_up_member(dir.path(), Config::for_test()).await;
    let shell = Shell::new(&member.endpoint);
    shell.expect("ctl snapshot save s.db", 0, "").await;
    for from in [dir.path().to_str().unwrap(), "s.db"] {
        let mut command = shell.command(format!("history /c --from {from}").as_bytes());
        command.env("TMPDIR", shell.home.path().join("s.db/unusable"));
        assert!(expect(command, 0, "set TMPDIR").await.contains("1 change"));
    }
}
