//! Tests of `kelson history`, `diff` and `undo` on a running cluster. Tests that use [`start_kelson_and_etcd`]
//! also run on etcd if it is installed.

mod archives;
mod buckets;
mod kubernetes;
mod moments;
mod plans;
mod refusals;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::process::Command;

use kelson::Config;
use kelson::testing::Cluster;
use kelson_base::proto::etcdserverpb as pb;
use serde_json::{Value, json};
use tempfile::TempDir;
use test_support::etcd::etcd_tool;
use test_support::skip;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::helpers::KELSON;
use crate::helpers::grpc::{delete, put, put_op, range, unconditional_txn};
use crate::helpers::test_server::TestServer;

/// Runs commands against one endpoint, in a home directory of their own.
struct Shell {
    endpoint: String,
    home: TempDir,
}

impl Shell {
    fn new(endpoint: &str) -> Self {
        Self { endpoint: endpoint.to_owned(), home: tempfile::tempdir().unwrap() }
    }

    fn command(&self, line: &[u8]) -> Command {
        let mut command = Command::new(KELSON);
        command.args(line.split(|byte| *byte == b' ').map(OsStr::from_bytes)).current_dir(&self.home);
        command.env_clear().env("HOME", self.home.path()).env("ETCDCTL_ENDPOINTS", &self.endpoint);
        command.envs(["COMMAND", "DIAL", "KEEPALIVE"].map(|name| (format!("ETCDCTL_{name}_TIMEOUT"), "60s")));
        command
    }

    /// Checks the exit code and a part of the output, and returns stdout.
    async fn expect(&self, line: impl AsRef<[u8]>, code: i32, part: &str) -> String {
        expect(self.command(line.as_ref()), code, part).await
    }

    async fn json(&self, line: &str) -> Vec<Value> {
        let stdout = self.expect(format!("{line} -w json"), 0, "").await;
        stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }
}

async fn expect(mut command: Command, code: i32, part: &str) -> String {
    let line = format!("{command:?}");
    let output = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
    let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    let is_expected = output.status.code() == Some(code) && (stdout.contains(part) || stderr.contains(part));
    assert!(is_expected, "{line}: expected {code} and {part:?}, got {}:\n{stdout}{stderr}", output.status);
    stdout
}

async fn start_kelson_and_etcd() -> Vec<(Shell, TestServer)> {
    let mut members = vec![TestServer::start_with(Config::for_test()).await];
    match etcd_tool("etcd") {
        Some(etcd) => members.push(TestServer::start_etcd(&etcd).await),
        None => skip("etcd is not installed"),
    }
    members.into_iter().map(|member| (Shell::new(&member.endpoint), member)).collect()
}

/// Runs steps such as `key=value` and `-key`, one revision each. The first revision is 2.
async fn write(member: &TestServer, steps: &str) {
    for step in steps.split(' ') {
        match step.split_once('=') {
            Some((key, value)) => assert!(member.put(key, value).await > 1),
            None => assert_eq!(member.kv().delete_range(delete(&step[1..], "")).await.unwrap().get_ref().deleted, 1),
        }
    }
}

async fn contents(member: &TestServer) -> String {
    let kvs = member.range(range("\0", "\0")).await.kvs;
    kvs.iter()
        .map(|kv| format!("{}={}", kv.key().escape_ascii(), kv.value().escape_ascii()))
        .collect::<Vec<_>>()
        .join(" ")
}

async fn compact(member: &TestServer, revision: i64) {
    member.kv().compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
}

/// Sums the samples whose name and labels start with `name`.
async fn metric(member: &TestServer, name: &str) -> f64 {
    let mut stream = TcpStream::connect(member.endpoint.trim_start_matches("http://")).await.unwrap();
    stream.write_all(b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n").await.unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    let samples = text.lines().filter(|line| line.starts_with(name));
    samples.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
}

#[tokio::test]
async fn history_opens_no_watch_on_a_large_etcd_unless_allowed() {
    let Some(etcd) = etcd_tool("etcd") else { return skip("etcd is not installed") };
    let member = TestServer::start_etcd(&etcd).await;
    let shell = Shell::new(&member.endpoint);
    write(&member, "a=1 -a").await;
    for _ in 0..140 {
        member.put("other", &"v".repeat(130_000)).await;
    }
    write(&member, "a=2 a=3 -a").await;
    // A compaction commits the database, and so updates its reported size.
    compact(&member, 1).await;
    let watches = async || metric(&member, "grpc_server_started_total{grpc_method=\"Watch\"").await;
    let searched = shell.expect("history a", 0, "5 changes").await;
    shell.expect("history --prefix a", 1, "--allow-stall").await;
    assert!(watches().await < 1.0);
    assert_eq!(shell.expect("history a --allow-stall", 0, "").await, searched);
    assert!(watches().await >= 1.0);
}

#[tokio::test]
async fn history_of_a_prefix_lists_every_key_of_a_revision() {
    for (shell, member) in start_kelson_and_etcd().await {
        write(&member, "/a=1 /b=1 other=1 /a=2").await;
        member.kv().delete_range(delete("/", "0")).await.unwrap();
        let expected = "revision 2  \"/a\"  version 1  \"1\"\nrevision 3  \"/b\"  version 1  \"1\"\n\
                        revision 5  \"/a\"  version 2  \"2\"\nrevision 6  \"/a\"  deleted\n\
                        revision 6  \"/b\"  deleted\nSearched revisions 3 to 6: 5 changes\n";
        assert_eq!(shell.expect("history --prefix / 3", 0, "").await, expected);
        shell.expect("ctl snapshot save s.db", 0, "").await;
        assert_eq!(shell.expect("history --prefix / 3 --from s.db", 0, "").await, expected);
    }
}

#[tokio::test]
async fn a_prefix_without_keys_is_not_reported_as_unchanged() {
    let member = TestServer::start().await;
    let shell = Shell::new(&member.endpoint);
    write(&member, "/a=1").await;
    shell.expect("undo --prefix /a --to 2", 0, "no key differs").await;
    shell.expect("undo --prefix /b --to 2", 1, "matches no key").await;
    shell.expect("diff --prefix /b 2", 0, "no key has this prefix").await;
}

#[tokio::test]
async fn a_single_key_is_restored_without_the_keys_that_begin_with_it() {
    let member = TestServer::start().await;
    let shell = Shell::new(&member.endpoint);
    write(&member, "/a=1 /ab=1 -/a /ab=2").await;
    shell.expect("undo /a --to 3", 0, "Planned: restore 1\n").await;
    shell.expect("undo --prefix /a --to 3 --planned-at 5 --apply", 1, "pass \"/a\" --to 3").await;
    shell.expect("undo --prefix / a --to 3 --apply", 1, "unexpected argument a").await;
    shell.expect("undo /a --to 3 --apply", 0, "Applied: restore 1\n").await;
    assert_eq!(contents(&member).await, "/a=1 /ab=2");
}

#[tokio::test]
async fn a_rate_limit_slows_an_undo_down() {
    let mut config = Config::for_test();
    config.rate_limits.by_address = 20;
    let member = TestServer::start_with(config).await;
    member.kv().txn(unconditional_txn((0..50).map(|key| put_op(&format!("/{key}"), "1")).collect())).await.unwrap();
    member.kv().delete_range(delete("/", "0")).await.unwrap();
    Shell::new(&member.endpoint).expect("undo --prefix / --to 2 --apply", 0, "Applied: restore 50\n").await;
}

#[tokio::test]
async fn history_crosses_deletions_and_starts_at_the_compaction() {
    for (shell, member) in start_kelson_and_etcd().await {
        shell.expect("history a", 0, "Searched revisions 1 to 1: 0 changes").await;
        write(&member, "a=1 a=2 ab=x -a a=3 -a ab=y").await;
        let rest =
            "revision 3  version 2  \"2\"\nrevision 5  deleted\nrevision 6  version 1  \"3\"\nrevision 7  deleted\n";
        let all = format!("revision 2  version 1  \"1\"\n{rest}Searched revisions 1 to 8: 5 changes\n");
        assert_eq!(shell.expect("history a", 0, "").await, all);
        compact(&member, 4).await;
        assert_eq!(shell.expect("history a", 0, "").await, format!("{rest}Searched revisions 4 to 8: 4 changes\n"));
        let lines = shell.json("history a 5 6").await;
        assert_eq!(lines[0], json!({ "type": "delete", "revision": 5 }));
        assert_eq!((&lines[1]["kv"]["value"], lines.len()), (&json!("Mw=="), 3));
        compact(&member, 5).await;
        assert_eq!(shell.json("history a 5 6").await, lines);
    }
}

#[tokio::test]
async fn undo_reverses_the_diff_and_keeps_other_writes() {
    for (shell, member) in start_kelson_and_etcd().await {
        write(&member, "/a=1 /b=1 /c=1 -/a /b=2 /c=1 /d=2 other=2").await;
        let diff = "deleted \"/a\"\n  - \"1\"\nchanged \"/b\"\n  - \"1\"\n  + \"2\"\nadded   \"/d\"\n  + \"2\"\n\
                    From revision 4 to 9: 1 added, 1 changed, 1 deleted\n";
        assert_eq!(shell.expect("diff --prefix / 4", 0, "").await, diff);
        let lines = shell.json("diff --prefix= 8 9").await;
        assert_eq!((&lines[0]["key"], &lines[0]["old"], lines.len()), (&json!("b3RoZXI="), &Value::Null, 2));
        let plan = shell.json("undo --prefix / --to 4").await;
        assert_eq!(plan[4]["counts"], json!({ "restore": 1, "revert": 1, "keep": 1 }));
        assert_eq!(member.revision().await, 9);
        shell.expect("undo --prefix / --to 4 --apply", 0, "Applied: restore 1, revert 1, keep 1").await;
        assert_eq!(contents(&member).await, "/a=1 /b=1 /c=1 /d=2 other=2");
        shell.expect("undo --prefix / --to 4 --apply --delete-new", 0, "Applied: delete 1").await;
        assert_eq!(contents(&member).await, "/a=1 /b=1 /c=1 other=2");
        write(&member, "/a=3").await;
        shell.expect("undo --prefix / --to 4 --apply", 3, "Applied: conflict 1").await;
    }
}

const MISTAKE: &str = "/a=original /b=1 /c=1 /d=1 /e=1 -/a -/b /c=2 /d=2 -/e /f=2";
const UNDO: &str = "undo --prefix / --to 6 --delete-new";
const LATER_WRITES: &str = "/b=3 /c=3 -/d /e=3 -/e /f=3";

#[tokio::test]
async fn writes_after_the_plan_survive_apply_and_resume() {
    for (shell, member) in start_kelson_and_etcd().await {
        write(&member, MISTAKE).await;
        shell.expect(UNDO, 0, "--to 6 --planned-at 12 --apply --delete-new").await;
        write(&member, LATER_WRITES).await;
        shell.expect(format!("{UNDO} --apply"), 3, "Applied: restore 1, conflict 5").await;
        write(&member, "-/a").await;
        shell.expect(format!("{UNDO} --apply"), 3, "Applied: conflict 6").await;
        Shell::new(&member.endpoint).expect(format!("{UNDO} --apply --planned-at 12"), 3, "Applied: conflict 6").await;
        assert_eq!(contents(&member).await, "/b=3 /c=3 /f=3");
        shell.expect(UNDO, 0, "Planned: restore 3, revert 2, delete 1").await;
        shell.expect(format!("{UNDO} --apply"), 0, "").await;
        assert_eq!(contents(&member).await, "/a=original /b=1 /c=1 /d=1 /e=1");
    }
}

/// Runs `line` through a relay that holds the first write of `original` back during `race`.
async fn expect_with_race(member: &TestServer, line: &str, race: impl AsyncFnOnce(), code: i32, part: &str) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let shell = Shell::new(&listener.local_addr().unwrap().to_string());
    let relay = async {
        let (mut requests, mut to_client) = listener.accept().await.unwrap().0.into_split();
        let server = TcpStream::connect(member.endpoint.trim_start_matches("http://")).await.unwrap();
        let (mut responses, mut to_server) = server.into_split();
        tokio::spawn(async move { tokio::io::copy(&mut responses, &mut to_client).await });
        let (mut race, mut seen) = (Some(race), Vec::new());
        while let Ok(count @ 1..) = requests.read_buf(&mut seen).await {
            if let Some(race) = race.take_if(|_| seen.windows(8).any(|window| window == b"original")) {
                race().await;
            }
            to_server.write_all(&seen[seen.len() - count..]).await.unwrap();
        }
    };
    tokio::join!(shell.expect(line, code, part), relay);
}

#[tokio::test]
async fn writes_that_race_with_the_transaction_survive() {
    for (steps, expected) in [(LATER_WRITES, "/a=original /b=3 /c=3 /f=3"), ("/e=3 -/e", "/a=original /b=1 /c=1 /d=1")]
    {
        for (_, member) in start_kelson_and_etcd().await {
            write(&member, MISTAKE).await;
            let race = async || write(&member, steps).await;
            expect_with_race(&member, &format!("{UNDO} --planned-at 12 --apply"), race, 3, "conflict  \"/e\"").await;
            assert_eq!(contents(&member).await, expected);
        }
    }
}

#[tokio::test]
async fn live_leases_are_attached_and_expired_ones_skipped() {
    for (shell, member) in start_kelson_and_etcd().await {
        for id in 1..=3 {
            member.lease().lease_grant(pb::LeaseGrantRequest { id, ttl: 3600 }).await.unwrap();
            member.kv().put(pb::PutRequest { lease: id, ..put(&format!("/{id}"), "original") }).await.unwrap();
        }
        write(&member, "-/1 -/2 /3=original").await;
        let revoke = async |id| drop(member.lease().lease_revoke(pb::LeaseRevokeRequest { id }).await.unwrap());
        revoke(1).await;
        shell.expect("undo --prefix / --to 4", 0, "expired   \"/1\"").await;
        let line = format!("undo --prefix / --to 4 --planned-at {} --apply", member.revision().await);
        expect_with_race(&member, &line, async || revoke(2).await, 0, "revert 1, expired 2").await;
        assert_eq!(member.range(range("/", "0")).await.kvs.iter().map(|kv| kv.lease()).collect::<Vec<_>>(), [3]);
    }
}

#[tokio::test]
async fn each_key_takes_one_revision_despite_lost_responses() {
    let cluster = Cluster::builder().members(1).config(|config| config.max_txn_ops = 50).start().await.unwrap();
    let (shell, mut kv) =
        (Shell::new(&cluster.endpoints()[0]), pb::kv_client::KvClient::new(cluster.member(0).channel()));
    for group in 0..6 {
        kv.txn(unconditional_txn((0..50).map(|key| put_op(&format!("/{group}/{key}"), "1")).collect())).await.unwrap();
    }
    kv.delete_range(delete("/", "0")).await.unwrap();
    cluster.lose_responses(2);
    shell.expect("undo --prefix / --to 7 --apply", 0, "Applied: restore 300\n").await;
    let response = kv.range(range("/", "0")).await.unwrap().into_inner();
    assert_eq!((response.count, response.header.unwrap().revision, cluster.responses_to_lose()), (300, 8 + 300, 0));
    cluster.shutdown().await;
}

#[tokio::test]
async fn values_near_the_request_limit_are_written_or_listed() {
    for (shell, member) in start_kelson_and_etcd().await {
        let long_key = format!("/{}", "k".repeat(500));
        for (key, bytes) in [("/a", 524_000), ("/b", 1_572_700), (&long_key, 1_572_200)] {
            member.put(key, &"v".repeat(bytes)).await;
        }
        member.kv().delete_range(delete("/", "0")).await.unwrap();
        shell.expect("undo --prefix / --to 4 --apply --max-recv-bytes 2000000", 3, "restore 2, too-large 1").await;
        assert_eq!(member.get("/b").await.unwrap().len(), 1_572_700);
    }
}

#[tokio::test]
async fn binary_keys_are_restored_and_escaped() {
    let member = TestServer::start().await;
    let shell = Shell::new(&member.endpoint);
    member.kv().put(pb::PutRequest { key: b"\xff\x1b[2J"[..].into(), ..put("", "\r\u{9b}\u{202e}") }).await.unwrap();
    let before = contents(&member).await;
    member.kv().delete_range(delete("\0", "\0")).await.unwrap();
    shell.expect(b"history \xff\x1b[2J", 0, r#""\r\u009b\u202e""#).await;
    shell.expect(b"diff --prefix=\xff 2", 0, r#"deleted "\xff\x1b[2J""#).await;
    shell.expect(b"undo --prefix \xff --to 2 --apply", 0, r#"restore   "\xff\x1b[2J""#).await;
    assert_eq!(contents(&member).await, before);
}

#[tokio::test]
async fn bad_arguments_and_a_closed_stdout_change_nothing() {
    let member = TestServer::start().await;
    let shell = Shell::new(&member.endpoint);
    write(&member, "/a=1 /a=2 -/a").await;
    compact(&member, 3).await;
    for (line, error) in [
        ("undo --apply --to 3", "\"prefix\" not set"),
        ("undo --apply --prefix= --to 3", "review the plan first"),
        ("undo --apply --prefix / --to 2", "revision 2 is compacted: pass --from"),
        ("undo --apply --prefix / --to 5", "revision 5 is in the future"),
        ("undo --apply --prefix / --to 0", "--to"),
        ("undo --apply --prefix / --to 2020-01-01T00:00:00Z", "does not record times"),
        ("undo --apply --prefix / --to 3 --planned-at 5", "the plan's revision 5 is in the future"),
        ("undo --apply --prefix / --to 3 --planned-at 2", "the plan's revision 2 is compacted"),
        ("undo --apply --prefix / --to 3 --from=", "--from \"\""),
        ("undo --apply --prefix / --to 3 -w table", "expected simple or json"),
        ("diff --prefix /", "missing required argument FROM"),
        ("history /a 4 3", "is after TO"),
    ] {
        shell.expect(line, 1, error).await;
    }
    let (stdout, _reader) = std::os::unix::net::UnixStream::pair().unwrap();
    stdout.shutdown(std::net::Shutdown::Write).unwrap();
    let mut command = shell.command(b"undo --apply --prefix / --to 3");
    command.stdout(std::os::fd::OwnedFd::from(stdout));
    expect(command, 141, "").await;
    assert_eq!(member.revision().await, 4);
}

#[tokio::test]
async fn permissions_on_the_prefix_suffice_and_a_failed_undo_resumes() {
    for (shell, member) in start_kelson_and_etcd().await {
        write(&member, "/a=1 /b=1 -/a -/b").await;
        let setup = "user add root:r,user grant-role root root,user add app:a,role add app,user grant-role app app,\
                     role grant-permission app read / --prefix,auth enable";
        for line in setup.split(',') {
            shell.expect(format!("ctl {line}"), 0, "").await;
        }
        shell.expect("history /a", 1, "user name is empty").await;
        shell.expect("history /a --user app:a", 0, "2 changes").await;
        let undo = "undo --prefix / --to 3 --apply --user app:a";
        shell.expect(undo, 1, "permission denied\nThe undo is unfinished").await;
        shell.expect("ctl --user root:r role grant-permission app readwrite / --prefix", 0, "").await;
        shell.expect("ctl --user root:r put /b 2", 0, "").await;
        shell.expect(undo, 3, "Applied: restore 1, conflict 1").await;
    }
}
