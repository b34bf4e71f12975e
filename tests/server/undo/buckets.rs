//! Tests of how `history`, `diff` and `undo` download from an object store.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use kelson::Config;
use kelson_server::backup::timestamp;
use test_support::bucket_server::{BucketServer, Quirks};
use test_support::wait::until;

use super::archives::{backed_up_member, timeline};
use super::{Shell, compact, contents, expect, metric, write};

fn upload(dir: &Path) -> BucketServer {
    let server = BucketServer::start(1);
    let timeline = timeline(dir).unwrap();
    let bases = timeline.bases.iter().map(|base| &base.name);
    for name in bases.chain(timeline.segments.iter().map(|segment| &segment.name)) {
        let path = format!("bucket/backup/{name}");
        server.insert(&path);
        server.change(&path, |bytes| *bytes = fs::read(dir.join(name)).unwrap());
    }
    server
}

fn command(shell: &Shell, server: &BucketServer, line: &str) -> Command {
    let mut command = shell.command(format!("{line} --from s3://bucket/backup").as_bytes());
    command.env("AWS_ENDPOINT_URL", &server.url).env("AWS_ALLOW_HTTP", "true").env("AWS_REGION", "test");
    command.env("AWS_ACCESS_KEY_ID", "test").env("AWS_SECRET_ACCESS_KEY", "test");
    command
}

fn downloads(server: &BucketServer) -> Vec<String> {
    let path = |head: &String| Some(head.strip_prefix("GET /bucket/backup/")?.split(' ').next()?.to_owned());
    server.request_headers().iter().filter_map(path).collect()
}

#[tokio::test]
async fn each_object_is_downloaded_once() {
    let dir = tempfile::tempdir().unwrap();
    let member = backed_up_member(dir.path(), Config::for_test()).await;
    let shell = Shell::new(&member.endpoint);
    let segment = timeline(dir.path()).unwrap().segments.into_iter().find(|segment| segment.revision == 4).unwrap();
    let time = timestamp::format(segment.unix_millis);
    for (line, part) in [
        ("history /a".to_owned(), "1 to 6: 3 changes"),
        (format!("history --prefix / {time}"), "4 to 6: 4 changes"),
        ("diff --prefix / 3".to_owned(), "2 added, 0 changed, 1 deleted"),
        (format!("diff --prefix / 6 {time}"), "6 to 4: 1 added, 0 changed, 1 deleted"),
        (format!("undo --prefix / --to {time}"), "restore 1"),
    ] {
        let server = upload(dir.path());
        expect(command(&shell, &server, &line), 0, part).await;
        let names = downloads(&server);
        assert!(names.len() > 3 && BTreeSet::from_iter(&names).len() == names.len(), "{line}: {names:?}");
    }
}

#[tokio::test]
async fn a_plan_survives_its_compaction_during_the_download() {
    let dir = tempfile::tempdir().unwrap();
    let member = backed_up_member(dir.path(), Config::for_test()).await;
    let shell = Shell::new(&member.endpoint);
    let server = upload(dir.path());
    server.set_quirks(Quirks { fails_reads: true, ..Quirks::default() });
    let undo = command(&shell, &server, "undo --prefix / --to 4 --planned-at 6 --apply");
    let meanwhile = async {
        until("the watch", async || metric(&member, "etcd_debugging_mvcc_watcher_total").await >= 1.0).await;
        write(&member, "-/b x=1 x=2 -/c").await;
        until("the events", async || metric(&member, "etcd_debugging_mvcc_events_total").await >= 2.0).await;
        compact(&member, 10).await;
        server.set_quirks(Quirks::default());
    };
    tokio::join!(expect(undo, 3, "Applied: restore 1, conflict 1"), meanwhile);
    assert_eq!(contents(&member).await, "/a=2 x=2");
}
