//! Tests of the output, exit codes and report files of `kelson explain` and `kelson top`, against
//! kelson and etcd clusters.

use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use kelson_base::proto::etcdserverpb::alarm_request::AlarmAction;
use kelson_base::proto::etcdserverpb::kv_client::KvClient;
use kelson_base::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use kelson_base::proto::etcdserverpb::{AlarmRequest, AlarmType};
use rustix::process::Signal;
use serde_json::Value;
use test_support::authority::Authority;
use test_support::etcd::etcd_tool;
use test_support::member::{Member, initial_cluster, start_all};
use test_support::wait::until;

use crate::helpers::KELSON;
use crate::helpers::clients::Connect;
use crate::helpers::grpc::put;
use crate::helpers::processes::{leader, start_three};
use crate::helpers::test_server::TestServer;
use crate::operations::process_lifecycle::{first_line, start};
use crate::operations::status_page::http_get;

/// Runs a kelson command and returns its combined output and exit code.
pub(super) fn run_kelson(command: &str, endpoints: &str, args: &[&str]) -> (String, Option<i32>) {
    let output = Command::new(KELSON).args([command, "--endpoints", endpoints]).args(args).output().unwrap();
    let [text, error] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    assert!(!error.contains("panicked"), "{error}");
    (text + &error, output.status.code())
}

#[test]
fn explain_reports_healthy_cluster() {
    let (_member, mut stdout) = start(Command::new(KELSON).arg("dev"));
    let endpoint = first_line(&mut stdout)["endpoint"].as_str().unwrap().to_owned();
    let (text, code) = run_kelson("explain", &endpoint, &["--time", "10ms"]);
    assert!(text.contains("No problems found.") && text.contains(" leader "), "{text}");
    assert_eq!(code, Some(0), "{text}");
}

/// Runs `explain -w json`, which must print nothing but JSON.
fn explain_json(endpoint: &str, args: &[&str]) -> (Value, Option<i32>) {
    let (text, code) = run_kelson("explain", endpoint, &[&["-w", "json", "--time=10ms"][..], args].concat());
    (serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text}")), code)
}

#[test]
fn explain_prints_json_with_the_same_exit_codes() {
    let (_member, mut stdout) = start(Command::new(KELSON).arg("dev"));
    let endpoint = first_line(&mut stdout)["endpoint"].as_str().unwrap().to_owned();
    let directory = tempfile::tempdir().unwrap();
    let bundle = directory.path().join("report.json");
    let (report, code) = explain_json(&endpoint, &["--bundle", bundle.to_str().unwrap()]);
    assert!(report["healthy"] == true && code == Some(0) && bundle.exists(), "{report}");
    let cluster = &report["clusters"][0];
    assert_eq!(cluster["members"][0]["role"], "leader");
    assert_eq!(cluster["members"][0]["id"], cluster["leader"].as_str().unwrap());

    let (report, code) = explain_json(&Member::new(KELSON, directory.path(), "never-started").client_url, &[]);
    assert!(report["healthy"] == false && code == Some(2), "{report}");
    let finding = &report["clusters"][0]["findings"][0];
    assert!(finding["severity"] == "problem" && finding["advice"].is_string(), "{report}");
}

#[tokio::test]
async fn views_show_priorities_and_failure_tolerance() {
    let directory = tempfile::tempdir().unwrap();
    let flags = ["--leader-priority=7".to_owned()];
    let mut members =
        Vec::from(["a", "b", "c"].map(|name| Member::new(KELSON, directory.path(), name).with_flags(&flags)));
    start_all(&mut members).await;
    let endpoint = &members[0].client_url;
    let is_shown = async || {
        let (text, _) = run_kelson("top", endpoint, &["--interval=100ms"]);
        text.contains("tolerates 1 more failure; spares: none; leader priorities: a=7, b=7, c=7")
    };
    until("the summary", is_shown).await;
    let is_reported = async || explain_json(endpoint, &[]).0["clusters"][0]["autopilot"]["failure_tolerance"] == 1;
    until("the report", is_reported).await;
}

#[tokio::test]
async fn top_and_the_status_page_report_reserves_and_an_outage() {
    let directory = tempfile::tempdir().unwrap();
    let member = |name| Member::new(KELSON, directory.path(), name).with_flags(&["--enable-ui"]);
    let mut members = [member("a"), member("b").with_flags(&["--unsafe-no-fsync"]), member("c")];
    start_all(&mut members).await;
    let endpoint = members[0].client_url.clone();
    let top = || run_kelson("top", &endpoint, &["--interval=100ms"]).0;
    let shows = async |path: &str, text: &str| {
        until(text, async || http_get(&endpoint, path).await.1.contains(text)).await;
    };
    shows("/metrics", "\nkelson_disk_free_bytes ").await;
    shows("/debug/findings", "b runs with --unsafe-no-fsync").await;
    until("the reserves", async || top().contains("B\ntolerates 1 more failure\nlast base backup: none")).await;

    // An outage is an event only for a member that was seen to be reachable. An empty list of
    // outages does not prove that at first, because the event log starts without members.
    let id = members[2].client().status(0).await.unwrap().header.unwrap().member_id;
    members[2].kill();
    shows("/debug/events", &format!(r#""{id:x}":"#)).await;
    members[2].restart();
    shows("/debug/events", r#""down_since_unix_seconds": {}"#).await;

    members[2].kill();
    shows("/debug/events", "Member c became unreachable").await;
    shows("/debug/findings", "c is not responding").await;
    until("no tolerance", async || top().contains("tolerates 0 more failures")).await;
}

/// Returns the sum of the members' `kelson_leader_timeouts_total`.
async fn leader_timeouts(members: &[Member]) -> u64 {
    let mut sum = 0;
    for member in members {
        let (_, metrics) = http_get(&member.client_url, "/metrics").await;
        let count = metrics.lines().find_map(|line| line.strip_prefix("kelson_leader_timeouts_total "));
        sum += count.unwrap().parse::<u64>().unwrap();
    }
    sum
}

#[tokio::test]
async fn planned_leader_changes_are_not_reported() {
    let directory = tempfile::tempdir().unwrap();
    // A long timeout keeps a busy test machine from causing a real election.
    let flags = ["--election-timeout=5000".to_owned()];
    let mut members =
        Vec::from(["a", "b", "c"].map(|name| Member::new(KELSON, directory.path(), name).with_flags(&flags)));
    start_all(&mut members).await;
    let id_of = |role: &str, endpoint: &str| {
        let (report, _) = explain_json(endpoint, &[]);
        let member = report["clusters"][0]["members"].as_array().unwrap().iter().find(|member| member["role"] == role);
        member.unwrap()["id"].as_str().unwrap().to_owned()
    };
    for index in 0..members.len() {
        members[index].stop().await;
        members[index].restart();
        members[index].ready().await;
        assert_eq!(leader_timeouts(&members).await, 0, "after a graceful restart");
    }
    for _ in 0..4 {
        let endpoint = &members[leader(&members).await].client_url;
        let target = id_of("follower", endpoint);
        until("the transfer", async || run_kelson("ctl", endpoint, &["move-leader", &target]).1 == Some(0)).await;
    }
    let (text, _) = run_kelson("explain", &members[0].client_url, &["--time=10ms"]);
    assert!(!text.contains("the leader changed") && !text.contains("the leader timed out"), "{text}");
    assert_eq!(leader_timeouts(&members).await, 0, "after move-leader");

    let index = leader(&members).await;
    let mut removed = members.remove(index);
    let id = id_of("leader", &removed.client_url);
    let remove = async || {
        let (text, code) = run_kelson("ctl", &members[0].client_url, &["member", "remove", &id]);
        code == Some(0) || text.contains("member not found")
    };
    until("the removal", remove).await;
    removed.wait_for_exit().await;
    leader(&members).await;
    assert_eq!(leader_timeouts(&members).await, 0, "after the leader's removal");
}

#[tokio::test]
async fn leader_crash_and_quorum_loss_count_as_timeouts() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = start_three(directory.path()).await;
    let index = leader(&members).await;
    members.remove(index).kill();
    until("a follower to count the crash", async || leader_timeouts(&members).await > 0).await;

    let index = leader(&members).await;
    let mut follower = members.remove(1 - index);
    members[0].ready().await;
    let before = leader_timeouts(&members).await;
    follower.kill();
    until("the leader to count the quorum loss", async || leader_timeouts(&members).await > before).await;
}

#[test]
fn unreachable_cluster_exits_with_code_2() {
    for command in ["explain", "top"] {
        let (text, code) = run_kelson(command, "127.0.0.1:1", &["--command-timeout", "300ms"]);
        assert!(text.contains("127.0.0.1:1 is unreachable"), "{text}");
        assert_eq!(code, Some(2), "{text}");
        let output = Command::new(KELSON).args([command, "127.0.0.1:1", "--command-timeout=300ms"]).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(text.contains("127.0.0.1:1 is unreachable"), "an address without its flag: {text}");
    }
}

#[test]
fn missing_or_wrong_credentials_are_not_reported_as_an_outage() {
    let (_member, mut stdout) = start(Command::new(KELSON).arg("dev"));
    let endpoint = first_line(&mut stdout)["endpoint"].as_str().unwrap().to_owned();
    for args in [&["user", "add", "root:secret"][..], &["user", "grant-role", "root", "root"], &["auth", "enable"]] {
        let (text, code) = run_kelson("ctl", &endpoint, args);
        assert_eq!(code, Some(0), "{text}");
    }
    for (command, quick) in [("explain", "--time=10ms"), ("top", "--interval=100ms")] {
        for (args, advice) in [(&[quick][..], "Pass --user"), (&[quick, "--user=unknown:wrong"], "Check the name")] {
            let (text, code) = run_kelson(command, &endpoint, args);
            assert!(text.starts_with(&format!("authentication required. {advice}")), "{text}");
            assert!(!text.contains("absent") && code == Some(1), "{code:?}: {text}");
        }
    }
}

#[tokio::test]
async fn survivor_that_cannot_check_a_login_is_not_reported_as_absent() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = start_three(directory.path()).await;
    let endpoint = members[0].client_url.clone();
    for args in [&["user", "add", "root:secret"][..], &["user", "grant-role", "root", "root"], &["auth", "enable"]] {
        let (text, code) = run_kelson("ctl", &endpoint, args);
        assert_eq!(code, Some(0), "{text}");
    }
    members[1..].iter_mut().for_each(Member::kill);
    for login in [&[][..], &["--user=root:secret"]] {
        let is_diagnosed = async || {
            let (text, code) = run_kelson("explain", &endpoint, &[&["--command-timeout=1s"], login].concat());
            // The other members may have a quorum, so a forced recovery could split the cluster.
            let is_misleading = ["absent", "authentication required", "--restore-from"].map(|word| text.contains(word));
            text.contains("the member has no leader") && is_misleading == [false; 3] && code == Some(1)
        };
        until("the diagnosis", is_diagnosed).await;
    }
}

#[tokio::test]
async fn old_members_that_return_after_a_forced_recovery_are_reported() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = start_three(directory.path()).await;
    members.iter_mut().for_each(Member::kill);
    let mut survivor = members.remove(0).with_flags(&["--force-new-cluster"]);
    survivor.restart();
    survivor.ready().await;

    members[0].restart();
    let (_, log) = members[0].wait_for_exit().await;
    assert!(log.contains("This member's data is unchanged") && !log.contains("must be removed"), "{log}");

    survivor.signal(Signal::STOP);
    members.iter_mut().for_each(Member::restart);
    for member in &mut members {
        member.ready().await;
    }
    survivor.signal(Signal::CONT);
    let [new, old] = [&survivor.client_url, &members[0].client_url];
    for endpoints in [old.clone(), format!("{new},{old}")] {
        let is_diagnosed = async || {
            let (text, code) = run_kelson("explain", &endpoints, &["--time=10ms"]);
            text.contains(" is split: ") && code == Some(1)
        };
        until("the diagnosis", is_diagnosed).await;
    }
}

#[tokio::test]
async fn a_missing_client_certificate_is_not_reported_as_an_outage() {
    let (directory, authority) = (tempfile::tempdir().unwrap(), Authority::new("ca"));
    let (cert, key) = authority.issue("m", &["127.0.0.1"]).write(directory.path(), "m");
    let ca = directory.path().join("ca.pem");
    std::fs::write(&ca, authority.pem()).unwrap();
    let files = [("cert", &cert), ("key", &key), ("trusted-ca", &ca)];
    let mut member = Member::new(KELSON, directory.path(), "m")
        .with_flags(&files.map(|(flag, path)| format!("--{flag}-file={}", path.display())));
    member.client_url = member.client_url.replace("http:", "https:");
    member.start(&initial_cluster([&member]), "new");
    let explain =
        || run_kelson("explain", &member.client_url, &["--insecure-skip-tls-verify", "--command-timeout=300ms"]).0;
    until("the diagnosis", async || explain().starts_with("authentication required. Pass a client")).await;
}

/// A refused connection must be reported immediately, not after the five-second request timeout.
#[test]
fn refused_connection_fails_fast() {
    for command in ["explain", "top"] {
        let long = if command == "explain" { "--time=1m" } else { "--once" };
        let clock = kelson_base::clock::Clock::system();
        let begin = clock.now();
        let (text, code) = run_kelson(command, "127.0.0.1:1", &[long]);
        assert!((clock.now() - begin).as_secs() < 5, "{command} waited for an answer:\n{text}");
        assert!(text.contains("Connection refused") && code == Some(2), "{text}");
        assert!(command == "top" || text.contains("kelson explain HOST:PORT"), "{text}");
    }
}

#[tokio::test]
async fn log_shared_by_in_process_members_is_shown_once() {
    let (_members, mut stdout) = start(Command::new(KELSON).args(["dev", "--members=3"]));
    let endpoint = first_line(&mut stdout)["endpoint"].as_str().unwrap().to_owned();
    let channel = tonic::transport::Endpoint::from_shared(endpoint.clone()).unwrap().connect().await.unwrap();
    let raise = AlarmRequest { action: AlarmAction::Activate.into(), member_id: 1, alarm: AlarmType::Nospace.into() };
    MaintenanceClient::new(channel).alarm(raise).await.unwrap();
    // A failing health check logs a warning.
    http_get(&endpoint, "/health").await;
    let (text, _) = run_kelson("explain", &endpoint, &["--time=10ms"]);
    let heads: Vec<_> = text.lines().filter(|line| line.starts_with("Recent warnings")).collect();
    assert_eq!(heads, ["Recent warnings from member-0, member-1, member-2:"], "{text}");
}

#[tokio::test]
async fn explain_reports_problems_with_remedies() {
    let directory = tempfile::tempdir().unwrap();
    let quota = ["--quota-backend-bytes=100000".to_owned(), "--discovery-password=hunter2".to_owned()];
    let mut members = ["a", "b", "c"].map(|name| Member::new(KELSON, directory.path(), name).with_flags(&quota));
    let cluster = initial_cluster(&members);
    members.iter_mut().for_each(|member| member.start(&cluster, "new"));
    for member in &mut members {
        member.ready().await;
    }
    members[2].kill();
    let kv = KvClient::new(members[0].route.channel(&members[0].client_url));
    let is_full = async || {
        let refused = kv.clone().put(put("k", &"v".repeat(24_000))).await;
        refused.is_err_and(|status| status.message().contains("space exceeded"))
    };
    until("the quota to be used up", is_full).await;
    let bundle = directory.path().join("report.json");
    std::fs::write(&bundle, "an earlier one, for everybody").unwrap();
    let (text, code) =
        run_kelson("explain", &members[0].client_url, &["--time=10ms", "--bundle", bundle.to_str().unwrap()]);
    for expected in [
        "c is not responding",
        "one more member failure will stop all writes",
        "alarm NOSPACE on ",
        "of the 100 kB quota is used. Writes that add data are rejected once",
        "backups are not configured",
        "Recent warnings from a:",
    ] {
        assert!(text.contains(expected), "{expected}:\n{text}");
    }
    assert_eq!(code, Some(1), "{text}");
    assert!(text.contains(&format!("Diagnostic bundle written to {}", bundle.display())), "{text}");
    assert_eq!(std::fs::metadata(&bundle).unwrap().permissions().mode() & 0o077, 0, "others may read it");
    let bundle = std::fs::read_to_string(bundle).unwrap();
    assert!(!bundle.contains("hunter2"));
    let (_, variables) = http_get(&members[0].client_url, "/debug/vars").await;
    assert!(variables.contains("--discovery-password=***") && !variables.contains("hunter2"), "{variables}");
    let bundle: Value = serde_json::from_str(&bundle).unwrap();
    let members = bundle["members"].as_array().unwrap();
    let member = members.iter().find(|member| member["name"] == "a").unwrap();
    assert_eq!(member["report"]["settings"]["quota-backend-bytes"], "100000");
    assert!(member["metrics"].as_str().unwrap().contains("etcd_server_has_leader 1"));
}

#[tokio::test]
async fn top_shows_members_and_busy_prefixes_of_several_clusters() {
    let mut endpoints = Vec::new();
    let mut running = Vec::new();
    for members in ["1", "3"] {
        let (member, mut stdout) = start(Command::new(KELSON).args(["dev", "--members", members]));
        endpoints.push(first_line(&mut stdout)["endpoint"].as_str().unwrap().to_owned());
        running.push((member, stdout));
    }
    let channel = tonic::transport::Endpoint::from_shared(endpoints[0].clone()).unwrap().connect().await.unwrap();
    KvClient::new(channel).put(put("/registry/pods/a", "x")).await.unwrap();
    let (text, code) = run_kelson("top", &endpoints.join(","), &["--once", "--interval", "100ms"]);
    assert_eq!(code, Some(0), "{text}");
    let count = |word: &str| text.matches(word).count();
    assert_eq!([count("cluster "), count(" leader │"), count(" follower │")], [2, 2, 2], "{text}");
    assert!(text.contains("/registry/pods"), "{text}");
}

#[tokio::test]
async fn explain_and_top_work_against_etcd() {
    let Some(etcd) = etcd_tool("etcd") else { return println!("left out: put etcd into ~/.cache/kelson-peers") };
    let member = TestServer::start_etcd(&etcd).await;
    let (text, _) = run_kelson("explain", &member.endpoint, &["--time", "10ms"]);
    assert!(text.contains(" leader ") && text.contains(" 3.7.5 ") && !text.contains("no metrics"), "{text}");
    let (text, code) = run_kelson("top", &member.endpoint, &["--interval", "100ms"]);
    assert!(text.contains("leader default") && code == Some(0), "{text}");
}

#[tokio::test]
async fn uneven_protections_are_problems_and_a_quorum_loss_is_one() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    std::fs::write(root.join("keys"), "A".repeat(43) + "=").unwrap();
    let flags = [("encryption-key-file", "keys"), ("backup-dir", "backups")]
        .map(|(flag, name)| format!("--{flag}={}", root.join(name).display()));
    let member = |name| Member::new(KELSON, root, name).with_flags(&["--self-heal"]);
    std::fs::write(root.join("no-keys"), "none").unwrap();
    let plaintext = [format!("--encryption-key-file={}", root.join("no-keys").display())];
    let mut members =
        [member("a").with_flags(&flags), member("b").with_flags(&plaintext), member("c").with_flags(&plaintext)];
    start_all(&mut members).await;
    let endpoint = members[0].client_url.clone();
    let explain = || run_kelson("explain", &endpoint, &["--time=10ms"]).0;
    for part in ["is on for some members, but not for b, c", "are configured on some members, but not on b, c"] {
        until(part, async || explain().contains(part)).await;
    }
    let top: Value = run_kelson("top", &endpoint, &["-w", "json", "--interval=100ms"]).0.parse().unwrap();
    assert_eq!([0, 1, 2].map(|index| top["clusters"][0]["members"][index]["name"].as_str().unwrap()), ["a", "b", "c"]);

    members[1..].iter_mut().for_each(Member::kill);
    until("the outage", async || explain().contains("writes are unavailable")).await;
    let report = explain_json(&endpoint, &[]).0;
    let findings = report["clusters"][0]["findings"].as_array().unwrap().iter();
    let problems = findings.filter(|finding| finding["severity"] == "problem").map(Value::to_string);
    let is_outage = |text: &String| ["quorum", "no leader", "not responding"].iter().any(|part| text.contains(part));
    assert_eq!(problems.filter(is_outage).count(), 1, "{report}");
}
