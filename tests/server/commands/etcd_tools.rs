//! Tests of the stdout, stderr and exit codes of kelson's `etcdctl` and `etcdutl`.
//!
//! The fixture holds a sequence of command lines with the output of etcd's own tools, which kelson
//! must reproduce. If etcd's tools are installed (in `$KELSON_PEERS` or `~/.cache/kelson-peers`),
//! they are checked against the fixture too. After adding commands or changing the etcd version,
//! record it again:
//!
//! ```text
//! KELSON_RECORD=1 cargo test --test server etcd_tools::
//! ```

use std::ffi::OsString;
use std::fmt::Write;
use std::io::BufRead;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{env, fs, thread};

use tempfile::TempDir;
use test_support::etcd::etcd_tool;
use test_support::member::{Member, initial_cluster};
use test_support::wait::until;

use crate::helpers::KELSON;
use crate::helpers::clients::Connect;
use crate::operations::process_lifecycle::{first_line, start};

const RECORDED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/etcd-3.7.5-tools.txt");
const TOOLS: [&str; 2] = ["etcdctl", "etcdutl"];
/// etcdctl 3.7 prints its help for this command. kelson runs it, which `legacy_tools` checks.
const LEGACY_COMMAND: &str = "etcdctl snapshot status ";
/// Maximum number of mismatching commands shown in a failure.
const DIFFERENCES_MAX: usize = 10;

#[test]
fn output_matches_etcd_tools() {
    let recorded = fs::read_to_string(RECORDED).unwrap();
    let peers = TOOLS.map(etcd_tool);
    let peers = peers.iter().all(Option::is_some).then(|| peers[0].as_deref().and_then(Path::parent)).flatten();
    if env::var_os("KELSON_RECORD").is_some() {
        let peers = peers.expect("etcd's tools are there to be recorded");
        return fs::write(RECORDED, run_commands(&recorded, peers)).unwrap();
    }
    let ours = link_kelson_tools();
    thread::scope(|scope| {
        let theirs = peers.map(|peers| scope.spawn(|| run_commands(&recorded, peers)));
        expect_same("kelson", &recorded, &run_commands(&recorded, ours.path()));
        match theirs {
            Some(theirs) => expect_same("etcd", &recorded, &theirs.join().unwrap()),
            None => println!("etcd's own tools were not asked: put them into ~/.cache/kelson-peers"),
        }
    });
}

#[test]
fn bash_completes_commands_and_flags() {
    let script = r#"source <("$1" completion bash)
        COMP_WORDS=("${@}"); COMP_CWORD=$(($# - 1)); _"$1"; echo "${COMPREPLY[@]}""#;
    let ours = link_kelson_tools();
    for (words, expected) in [
        (&["etcdctl", "le"][..], "lease"),
        (&["etcdctl", "--hex", "lease", "re"], "revoke"),
        (&["etcdctl", "--endpoints", "http", ":", "//a", ":", "1", "mem"], "member"),
        (&["etcdctl", "--endpoints", "=", "a", ":", "1", "member", "li"], "list"),
        (&["etcdctl", "get", "--endpoints", "=", "--k"], ""),
        (&["etcdctl", "--user", "a", ":", "b", "@", "c", "mem"], "member"),
        (&["etcdctl", "get", "--keys"], "--keys-only"),
        (&["etcdctl", "completion", ""], "bash fish powershell zsh"),
        (&["etcdutl", "snapshot", "s"], "status"),
    ] {
        let bash = Command::new("bash")
            .args(["-c", script, "bash"])
            .args(words)
            .env("PATH", search_path(ours.path()))
            .output();
        let Ok(output) = bash else { return println!("left out: there is no bash") };
        assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), expected, "{words:?}: {output:?}");
    }
}

#[tokio::test]
async fn cluster_flag_warns_of_a_member_that_has_not_started() {
    let member = Member::temporary(KELSON, "m").with_flags(&["--strict-reconfig-check=false"]).started().await;
    let ctl = |args: &[&str]| {
        let mut command = Command::new(KELSON);
        command.args(["ctl", "--command-timeout=1m", "--endpoints", &member.client_url]);
        let output = command.args(args).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    let health = ["endpoint", "health", "--cluster"];
    assert!(!ctl(&health).contains("warning"));
    ctl(&["member", "add", "new", "--learner", "--peer-urls", &test_support::port::free_url()]);
    assert!(ctl(&health).contains("has not started, so --cluster omits it"));
}

#[tokio::test]
async fn watch_resumes_after_member_restart() {
    let directory = tempfile::tempdir().unwrap();
    let mut member = Member::new(KELSON, directory.path(), "m");
    member.start(&initial_cluster([&member]), "new");
    member.ready().await;
    let endpoint = member.client_url.clone();
    let ctl = |args: &[&str]| {
        let mut command = Command::new(KELSON);
        command.arg("ctl").args(args).env("ETCDCTL_ENDPOINTS", &endpoint);
        command
    };
    let (_watch, mut stdout) = start(&mut ctl(&["watch", "a", "--rev", "1"]));
    for value in ["one", "two"] {
        assert!(ctl(&["put", "a", value]).status().unwrap().success());
        for expected in ["PUT", "a", value] {
            let mut line = String::new();
            stdout.read_line(&mut line).unwrap();
            assert_eq!(line.trim(), expected);
        }
        member.kill();
        member.restart();
        member.ready().await;
    }
}

#[test]
fn typo_suggestions_appear_only_when_invoked_as_kelson() {
    let ours = link_kelson_tools();
    let etcdctl = ours.path().join("etcdctl");
    let printed = |program: &Path, words: &str| {
        let output = Command::new(program).args(words.split(' ')).output().unwrap();
        String::from_utf8(output.stderr).unwrap()
    };
    for (words, theirs, meant) in [
        ("get --prefx a", "Error: unknown flag: --prefx", " (did you mean prefix?)"),
        ("member lst", "", "unknown command \"lst\" for \"etcdctl member\" (did you mean list?)"),
    ] {
        let first = |printed: String| printed.lines().next().unwrap_or_default().to_owned();
        assert_eq!(first(printed(&etcdctl, words)), theirs);
        assert_eq!(first(printed(Path::new(KELSON), &format!("ctl {words}"))), format!("{theirs}{meant}"));
    }
    // kelson's own commands point to their help instead of printing it.
    for (words, all) in [
        (
            "snapshot stauts",
            "error: unknown command: snapshot stauts (did you mean status?)\nsee: kelson snapshot --help\n",
        ),
        ("explain --bundel", "error: unknown flag: --bundel (did you mean bundle?)\nsee: kelson explain --help\n"),
        (
            "dev --member 3",
            "error: flag provided but not defined: -member (did you mean members?)\nsee: kelson dev --help\n",
        ),
    ] {
        assert_eq!(printed(Path::new(KELSON), words), all);
    }
}

#[test]
fn watch_flag_redraws_tables() {
    let (_member, mut stdout) = start(Command::new(KELSON).arg("dev"));
    let endpoint = first_line(&mut stdout)["endpoint"].as_str().unwrap().to_owned();
    for (command, endpoint, shown) in [
        ("endpoint status", &*endpoint, "RAFT APPLIED INDEX"),
        ("endpoint health --cluster", &endpoint, "TOOK"),
        ("endpoint hashkv", &endpoint, "HASH REVISION"),
        ("member list", &endpoint, "CLIENT ADDRS"),
        ("alarm list", &endpoint, "ALARM"),
        ("lease list -w table", &endpoint, "LEASE"),
        ("endpoint status --command-timeout 100ms", "127.0.0.1:1", "127.0.0.1:1 is unreachable"),
        ("alarm list --command-timeout 100ms", "127.0.0.1:1", "127.0.0.1:1 is unreachable"),
    ] {
        let words = command.split(' ').chain(["--watch", "0.1", "--endpoints", endpoint]);
        let (_watch, tables) = start(Command::new(KELSON).arg("ctl").args(words));
        let lines = tables.lines().map(Result::unwrap).filter(|line| line.contains(shown));
        assert_eq!(lines.take(2).count(), 2, "{command}");
    }
    let refused = Command::new(KELSON).args(["ctl", "member", "list", "--watch", "-w", "json"]).output().unwrap();
    assert_eq!((refused.status.code(), refused.stdout), (Some(4), Vec::new()));
}

/// etcdctl applies `--command-timeout` only to short-running commands.
#[tokio::test]
async fn long_running_commands_ignore_command_timeout() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = ["from", "to"].map(|name| Member::new(KELSON, directory.path(), name));
    let [source, destination] = [&members[0], &members[1]].map(|member| member.client_url.clone());
    let ctl = |args: &[&str]| {
        let mut command = Command::new(KELSON);
        command.args(["ctl", "--command-timeout=100ms", "--endpoints", &source]).args(args);
        command
    };
    let lines = directory.path().join("txn");
    fs::write(&lines, "\nput a 1\n\n\n").unwrap();
    let (_txn, printed) = start(ctl(&["txn"]).stdin(fs::File::open(lines).unwrap()));
    let (_lock, held) = start(&mut ctl(&["lock", "l", "echo", "held"]));
    let (_role, made) = start(&mut ctl(&["role", "add", "r"]));
    // With no reachable server, the lease counts as expired regardless of the command timeout.
    let lease = "ctl --command-timeout=1h --dial-timeout=10ms --endpoints=127.0.0.1:1 lease keep-alive 1";
    let lease = Command::new(KELSON).args(lease.split(' ')).output().unwrap();
    assert_eq!(lease.stdout, b"lease 0000000000000001 expired or revoked.\n");
    tokio::time::sleep(Duration::from_millis(500)).await;
    for member in &mut members {
        let cluster = initial_cluster([&*member]);
        member.start(&cluster, "new");
        member.ready().await;
    }
    assert_eq!(std::io::read_to_string(printed).unwrap(), "SUCCESS\n\nOK\n");
    assert_eq!(std::io::read_to_string(held).unwrap(), "held\n");
    assert_eq!(std::io::read_to_string(made).unwrap(), "Role r created\n");
    let lock = ["ctl", "--command-timeout=1ns", "--endpoints", &source, "lock", "m"];
    let (mut holder, mut shown) = start(Command::new(KELSON).args(lock));
    let mut key = String::new();
    shown.read_line(&mut key).unwrap();
    assert!(key.starts_with("m/"), "{key:?}");
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(!holder.has_exited(), "its lease lasts for ten seconds, however long renewing it takes");

    let [from, to] = &mut members;
    let (_mirror, _counts) = start(&mut ctl(&["make-mirror", &destination]));
    let copy = to.client();
    until("the mirror to have the first key", async || copy.get(0, "a").await.is_ok_and(|value| value.is_some())).await;
    to.kill();
    // Let the mirror notice the outage first, because an in-flight write is not retried.
    tokio::time::sleep(Duration::from_millis(500)).await;
    from.client().put("b", "2").await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    to.restart();
    to.ready().await;
    until("the mirror to go on", async || copy.get(0, "b").await.is_ok_and(|value| value.is_some())).await;
}

/// A load balancer accepts connections even without a backend. Writes are not retried, so the
/// client must pick an endpoint that actually responds.
#[tokio::test]
async fn write_skips_endpoint_that_only_accepts_connections() {
    let directory = tempfile::tempdir().unwrap();
    let mut member = Member::new(KELSON, directory.path(), "m");
    member.start(&initial_cluster([&member]), "new");
    member.ready().await;
    let balancer = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoints = format!("{},{}", balancer.local_addr().unwrap(), member.client_url);
    tokio::spawn(async move {
        loop {
            drop(balancer.accept().await);
        }
    });
    let put = move || Command::new(KELSON).args(["ctl", "--endpoints", &endpoints, "put", "a", "1"]).output().unwrap();
    let printed = tokio::task::spawn_blocking(put).await.unwrap();
    assert!(printed.status.success(), "{printed:?}");
    assert_eq!(member.client().get(0, "a").await.unwrap().as_deref(), Some("1"));
}

/// Creates a directory with `etcdctl` and `etcdutl` symlinks to the kelson binary.
pub fn link_kelson_tools() -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    for tool in TOOLS {
        symlink(KELSON, directory.path().join(tool)).unwrap();
    }
    directory
}

pub fn search_path(tools: &Path) -> OsString {
    env::join_paths([tools, Path::new("/usr/bin"), Path::new("/bin")]).unwrap()
}

/// Runs the fixture's commands with the binaries in `tools` against a fresh member. Returns the
/// transcript in fixture format.
fn run_commands(recorded: &str, tools: &Path) -> String {
    let (_member, mut stdout) = start(Command::new(KELSON).arg("dev"));
    let endpoint = first_line(&mut stdout)["endpoint"].as_str().unwrap().replace("http://", "");
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("etcd.db"), include_bytes!("../../fixtures/etcd-3.7.3.snapshot")).unwrap();
    let mut printed = String::new();
    for line in recorded.lines().filter(|line| line.is_empty() || line.starts_with(['#', '$'])) {
        writeln!(printed, "{line}").unwrap();
        let Some(line) = line.strip_prefix("$ ") else { continue };
        let output = Command::new("/bin/sh")
            .args(["-c", line])
            .env_clear()
            .envs([("ETCDCTL_ENDPOINTS", &endpoint), ("E", &endpoint)])
            .env("PATH", search_path(tools))
            .current_dir(directory.path())
            .stdin(Stdio::null())
            .output()
            .unwrap();
        for (mark, bytes) in [('>', output.stdout), ('!', output.stderr)] {
            printed += &prefix_lines(mark, &String::from_utf8_lossy(&bytes).replace(&endpoint, "ENDPOINT"));
        }
        match output.status.code() {
            Some(0) => {}
            Some(code) => writeln!(printed, "= {code}").unwrap(),
            None => writeln!(printed, "= ended by a signal").unwrap(),
        }
    }
    printed
}

/// Prefixes each line with `mark`. Drops the Go client's log lines, which contain timestamps and
/// source locations.
fn prefix_lines(mark: char, text: &str) -> String {
    let lines = text.split_inclusive('\n').filter(|line| !line.starts_with("{\"level\":"));
    let shown = lines.map(|line| match line.strip_suffix('\n') {
        Some("") => format!("{mark}\n"),
        Some(line) => format!("{mark} {}\n", without_ids(line)),
        None => format!("{mark}. {}\n", without_ids(line)),
    });
    shown.collect()
}

/// Masks lease IDs, which differ between runs, and escapes control characters.
fn without_ids(line: &str) -> String {
    let is_id = |word: &str| (16..=20).contains(&word.len()) && word.bytes().all(|digit| digit.is_ascii_hexdigit());
    let words = line.split_inclusive(|letter: char| !letter.is_alphanumeric()).map(|word| {
        let end = word.find(|letter: char| !letter.is_alphanumeric()).unwrap_or(word.len());
        if is_id(&word[..end]) { format!("ID{}", &word[end..]) } else { word.to_owned() }
    });
    let words = words.collect::<String>();
    let shown = words.chars().map(|letter| match letter.is_control() && letter != '\t' {
        true => letter.escape_default().to_string(),
        false => letter.to_string(),
    });
    shown.collect()
}

#[track_caller]
fn expect_same(who: &str, recorded: &str, printed: &str) {
    let split = |text: &str| text.split("\n$ ").map(str::to_owned).collect::<Vec<_>>();
    let (recorded, printed) = (split(recorded), split(printed));
    assert_eq!(recorded.len(), printed.len());
    let differ: Vec<_> = recorded
        .iter()
        .zip(&printed)
        .filter(|(recorded, printed)| recorded != printed && !recorded.starts_with(LEGACY_COMMAND))
        .collect();
    let shown = differ.iter().take(DIFFERENCES_MAX).map(|(recorded, printed)| {
        let printed = printed.split_once('\n').map_or("", |(_, printed)| printed);
        format!("$ {recorded}\n--- {who} says\n{printed}\n")
    });
    assert!(differ.is_empty(), "{} differ:\n{}", differ.len(), shown.collect::<Vec<_>>().join("\n"));
}
