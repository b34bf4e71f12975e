//! Command lines written for the tools and proxies of etcd 3.4 to 3.6.
//! `tests/fixtures/flags/record_legacy.py` records their commands and flags.

use std::fs;
use std::io::BufRead;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Output};

use test_support::member::{Member, initial_cluster};

use crate::commands::etcd_tools::{link_kelson_tools, search_path};
use crate::helpers::KELSON;
use crate::helpers::clients::Connect;
use crate::operations::process_lifecycle::start;

const TESTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests");

/// Runs a shell command in `directory`, which also holds the tools.
fn shell(directory: &Path, line: &str) -> Output {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", line]).env_clear().env("PATH", search_path(directory)).current_dir(directory).output().unwrap()
}

#[track_caller]
fn succeed(directory: &Path, line: &str) -> String {
    let output = shell(directory, line);
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[track_caller]
fn fail(directory: &Path, line: &str, reason: &str) {
    let output = shell(directory, line);
    assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains(reason), "{line}: {output:?}");
}

#[test]
fn recorded_commands_and_flags_are_accepted() {
    let tools = link_kelson_tools();
    symlink(KELSON, tools.path().join("etcd")).unwrap();
    let recorded = fs::read_to_string(format!("{TESTS}/fixtures/flags/legacy-commands.txt")).unwrap();
    assert!(recorded.lines().count() > 50);
    for line in recorded.lines() {
        let command = line.split(" -").next().unwrap().trim_start_matches("etcd ");
        // An unknown subcommand also succeeds, but prints the usage of its parent.
        let help = succeed(tools.path(), &format!("{line} --help"));
        assert!(help.contains(command), "{line}: {help}");
    }
}

#[test]
fn check_config_prints_the_effect_of_old_flags() {
    let args = ["check-config", "--print", "--debug", "--log-output=stdout,stderr"];
    let output = Command::new(KELSON).args(args).env_clear().output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(text.contains("  --log-level=debug\n") && text.contains("  --log-outputs=stdout,stderr\n"), "{text}");
}

#[test]
fn snapshot_status_has_the_recorded_columns() {
    let tools = link_kelson_tools();
    let status = |format| {
        succeed(tools.path(), &format!("etcdctl snapshot status '{TESTS}/fixtures/etcd-3.7.3.snapshot' -w {format}"))
    };
    let recorded = fs::read_to_string(format!("{TESTS}/fixtures/flags/legacy-status.txt")).unwrap();
    assert_eq!(["simple", "json", "fields"].map(status).concat(), recorded);
    fail(tools.path(), "etcdctl snapshot status missing.db", "no such file");
}

#[tokio::test]
async fn backups_of_an_etcd_3_5_script_can_be_restored() {
    let tools = link_kelson_tools();
    let root = tools.path();
    let mut member = Member::new(KELSON, root, "m");
    let cluster = initial_cluster([&member]);
    let data = member.data.display().to_string();
    member.start(&cluster, "new");
    member.ready().await;
    member.client().put("a", "1").await;
    succeed(root, &format!("ETCDCTL_API=2 etcdctl --endpoints {} get a", member.client_url));
    succeed(root, &format!("ETCDCTL_API=2 etcdctl backup -data-dir {data} --backup-dir saved"));
    succeed(root, &format!("ETCDCTL_API=3 etcdctl --endpoints {} snapshot save saved/db", member.client_url));
    fail(root, &format!("etcdutl backup --data-dir {data} --backup-dir copy"), "use etcdctl snapshot save");
    member.stop().await;
    succeed(root, &format!("etcdutl backup --data-dir {data} --backup-dir copy"));
    succeed(root, &format!("ETCDCTL_API=2 etcdctl backup --data-dir {data} --backup-dir v2-copy"));
    succeed(root, &format!("etcdctl defrag --data-dir {data} && etcdutl check v2store --data-dir {data}"));

    let restore = format!(
        "etcdctl --cacert unused snapshot restore saved/db --name m --initial-cluster {cluster} \
         --initial-cluster-token new --initial-advertise-peer-urls {} --data-dir {data}",
        member.peer_url
    );
    fail(root, &restore, "not empty");
    // etcd ignores the last two flags once it has data.
    let flags = ["--force-new-cluster", "--proxy=on", "--discovery=http://127.0.0.1:1"].map(String::from);
    let mut member = member.with_flags(&flags);
    for step in [restore, format!("mv copy {data}"), format!("mv v2-copy {data}")] {
        fs::remove_dir_all(&data).unwrap();
        succeed(root, &step);
        member.start(&cluster, "new");
        member.ready().await;
        assert_eq!(member.client().get(0, "a").await.unwrap().as_deref(), Some("1"), "{step}");
        member.stop().await;
    }
}

#[test]
fn commands_that_cannot_do_their_work_fail_with_the_reason() {
    let tools = link_kelson_tools();
    for command in ["ls /", "--ca-file ca cluster-health"] {
        fail(tools.path(), &format!("ETCDCTL_API=2 etcdctl --endpoints unix://none {command}"), "the v2 API");
    }
    succeed(tools.path(), "ETCDCTL_API=2 etcdctl version && ETCDCTL_API=2 etcdctl --version");
    for (line, reason) in [
        ("ETCDCTL_API=2 etcdctl backup --data-dir typo --backup-dir b", "not a kelson data directory"),
        ("etcdutl check v2store --data-dir typo", "not a kelson data directory"),
        ("etcdctl defrag --data-dir typo", "no such file"),
        ("etcdctl migrate --data-dir d", "cannot convert v2 keys"),
        ("etcdutl snapshot save db", "use etcdctl snapshot save"),
    ] {
        fail(tools.path(), line, reason);
    }
}

#[test]
fn grpc_proxy_starts_with_unsupported_features_turned_off() {
    let line = "exec \"$0\" grpc-proxy start --endpoints \"$1\" --listen-addr 127.0.0.1:0 --discovery-srv '' \
        --insecure-discovery=false --resolver-prefix= --resolver-ttl 0 --experimental-leasing-prefix= \
        --experimental-serializable-ordering=False 2>&1";
    let upstream = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = upstream.local_addr().unwrap().to_string();
    let (_proxy, log) = start(Command::new("/bin/sh").args(["-c", line, KELSON, &endpoint]));
    assert!(log.lines().any(|line| line.unwrap().contains("started gRPC proxy")));
}
