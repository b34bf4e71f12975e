//! Tests of a member whose stderr is not being read.

use std::io::{BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use test_support::member::Member;
use test_support::wait::{WAIT_TIMEOUT, until};

use crate::helpers::KELSON;
use crate::helpers::clients::Connect;
use crate::operations::status_page::http_get;

/// Starts `member` with a full socket as its stderr, and returns the reading end.
fn start_blocked(member: &mut Member) -> UnixStream {
    let (reader, mut writer) = UnixStream::pair().unwrap();
    reader.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    writer.set_nonblocking(true).unwrap();
    while writer.write(&[b'\n'; 1024]).is_ok() {}
    writer.set_nonblocking(false).unwrap();
    member.prepare = Box::new(move |command| {
        command.stderr(OwnedFd::from(writer.try_clone().unwrap()));
    });
    member.start("", "");
    reader
}

#[tokio::test]
async fn member_serves_while_its_log_is_blocked_and_writes_the_lines_later() {
    let directory = tempfile::tempdir().unwrap();
    // `Member::ready` reads this file, so the blocked output must not delay it.
    let outputs = format!("--log-outputs=stderr,{}", directory.path().join("a.log").display());
    let mut member = Member::new(KELSON, directory.path(), "a").with_flags(&[outputs]);
    let reader = start_blocked(&mut member);
    member.ready().await;
    member.client().put("k", "v").await;
    assert!(BufReader::new(reader).lines().any(|line| line.unwrap().contains("ready to serve client requests")));

    // The reader is closed now, so further lines are lost.
    let compaction = kelson_base::proto::etcdserverpb::CompactionRequest { revision: 2, physical: true };
    member.client().kv(0).compact(compaction).await.unwrap();
    let is_counted = async || {
        let (_, metrics) = http_get(&member.client_url, "/metrics").await;
        metrics
            .lines()
            .any(|line| line.strip_prefix("kelson_log_dropped_lines_total ").is_some_and(|count| count != "0"))
    };
    until("a dropped line", is_counted).await;
}

#[tokio::test]
async fn failed_start_exits_while_its_log_is_blocked() {
    let directory = tempfile::tempdir().unwrap();
    let outputs = format!("--log-outputs=stderr,{}", directory.path().join("a.log").display());
    let mut member = Member::new(KELSON, directory.path(), "a").with_flags(&[outputs]);
    std::fs::write(&member.data, "not a directory").unwrap();
    let _unread = start_blocked(&mut member);
    let (code, log) = member.wait_for_exit().await;
    assert!(code == Some(1) && log.contains("the member failed"), "{code:?}: {log}");
}
