//! Tests of operational behaviour: startup, logging, listeners, discovery, tracing and the proxies.
//! Log messages, field names and exit codes must match etcd's.

use std::process::{Command, Stdio};

use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use kelson::Config;
use kelson::config::DistributedTracing;
use kelson_base::proto::{etcdserverpb as pb, traces};
use pb::auth_client::AuthClient;
use pb::downgrade_request::DowngradeAction;
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use pb::watch_client::WatchClient;
use rustix::process::Signal;
use serde_json::{Value, json};
use test_support::authority::Authority;
use test_support::member::{Member, initial_cluster, start_all};
use test_support::port::free_port;
use test_support::route::Route;
use test_support::skip;
use test_support::wait::until;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Endpoint;
use traces::trace_service_server::{TraceService, TraceServiceServer};

use crate::cluster::multi_process::metric;
use crate::helpers::KELSON;
use crate::helpers::clients::{Client, Connect};
use crate::helpers::grpc::{self, put, put_op, range, unconditional_txn};
use crate::helpers::processes::start_three;
use crate::helpers::test_server::TestServer;

/// Parses a log with one JSON object per line.
fn parse_log(log: &str) -> Vec<Value> {
    log.lines().map(|line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{line}: {error}"))).collect()
}

/// Returns the first log entry whose message is `text`.
#[track_caller]
fn find_entry<'a>(lines: &'a [Value], text: &str) -> &'a Value {
    lines.iter().find(|line| line["msg"] == text).unwrap_or_else(|| panic!("no line {text:?} in {lines:#?}"))
}

#[tokio::test]
async fn startup_and_shutdown_log_etcd_lines() {
    let directory = tempfile::tempdir().unwrap();
    let mut member = Member::new(KELSON, directory.path(), "m")
        .with_flags(&["--snapshot-catchup-entries=1000", "--bootstrap-defrag-threshold-megabytes=2"]);
    member.start(&initial_cluster([&member]), "new");
    until("it to serve", async || member.log().contains("serving client traffic")).await;
    member.stop().await;
    let log = member.log();
    let printed = parse_log(&log);
    let start = find_entry(&printed, "starting an etcd server");
    for (key, value) in [
        ("etcd-version", json!("3.7.5")),
        ("member-initialized", json!(false)),
        ("name", json!("m")),
        ("heartbeat-interval", json!("100ms")),
        ("election-timeout", json!("1s")),
        ("snapshot-catchup-entries", json!(1000)),
        ("listen-client-urls", json!([member.client_url])),
        ("cors", json!([])),
        ("quota-backend-bytes", json!(2_147_483_648_u64)),
        ("compact-check-time-interval", json!("1m0s")),
        ("v2-deprecation", json!("write-only")),
    ] {
        assert_eq!(start[key], value, "{key}");
    }
    assert!(log.contains(r#""service":"","status":"SERVING""#), "{log}");
    assert_eq!(find_entry(&printed, "set initial cluster version")["cluster-version"], "3.7");
    find_entry(&printed, "set the initial cluster version");
    assert_eq!(find_entry(&printed, "Skipping defragmentation")["bootstrap-defrag-threshold-bytes"], 2 << 20);
    let serving = find_entry(&printed, "serving client traffic insecurely; this is strongly discouraged!");
    assert_eq!(serving["traffic"], "grpc+http");
    assert_eq!(serving["address"], member.client_url.strip_prefix("http://").unwrap());
    let ids = member_id_in(&printed);
    let elected = format!("raft.node: {ids} elected leader {ids} at term ");
    assert!(printed.iter().any(|line| line["msg"].as_str().unwrap().starts_with(&elected)), "{log}");
    assert_eq!(find_entry(&printed, "received signal; shutting down")["signal"], "terminated");
    // On a busy machine shutdown may time out, in which case the last line is missing.
    let is_cut_short = log.contains("graceful shutdown timed out");
    for text in ["closing etcd server", "closed etcd server"].into_iter().take(if is_cut_short { 1 } else { 2 }) {
        assert_eq!(find_entry(&printed, text)["advertise-peer-urls"], json!([member.peer_url]));
    }
    member.restart();
    member.ready().await;
    until("it to serve again", async || member.log().contains("ready to serve client requests")).await;
    let again = parse_log(&member.log());
    assert_eq!(find_entry(&again, "starting an etcd server")["member-initialized"], true);
    assert!(!member.log().contains("initial cluster version"), "it was set before");
    assert!(!member.log().contains(PLAINTEXT_WARNING), "no other host can reach it");
}

/// Part of the warning about unencrypted peer traffic.
const PLAINTEXT_WARNING: &str = "peer traffic does not use TLS";

#[tokio::test]
async fn exposed_plaintext_peer_url_warns_once_with_tls_flags() {
    let directory = tempfile::tempdir().unwrap();
    let open = "http://0.0.0.0:0";
    let mut member = Member::new(KELSON, directory.path(), "m").with_flags(&[format!("--listen-peer-urls={open}")]);
    member.start("", "new");
    member.ready().await;
    member.stop().await;
    let printed = parse_log(&member.log());
    let warnings: Vec<&Value> = printed
        .iter()
        .filter(|line| line["msg"].as_str().is_some_and(|text| text.contains(PLAINTEXT_WARNING)))
        .collect();
    let [warning] = warnings[..] else { panic!("{warnings:#?}") };
    assert_eq!((&warning["level"], &warning["urls"]), (&json!("warn"), &json!(open)));
    for flag in ["--peer-cert-file", "--peer-key-file", "--peer-trusted-ca-file", "--peer-client-cert-auth"] {
        assert!(warning["msg"].as_str().unwrap().contains(flag), "{warning}");
    }
}

fn member_id_in(printed: &[Value]) -> &str {
    find_entry(printed, "published local member to cluster through raft")["local-member-id"].as_str().unwrap()
}

#[tokio::test]
async fn healthy_cluster_logs_no_errors() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = start_three(directory.path()).await;
    Client::of(&members).kv(0).put(put("k", "v")).await.unwrap();
    let times = |member: &Member, text: &str| member.log().matches(text).count();
    until("the last one to see both others", async || times(&members[2], "peer became active") == 2).await;
    members[0].stop().await;
    members[1].stop().await;
    until("the last one to see both go", async || times(&members[2], "peer became inactive") == 2).await;
    members[2].stop().await;
    let logs: Vec<_> = members.iter().map(Member::log).collect();
    for log in &logs {
        let errors: Vec<_> = parse_log(log).into_iter().filter(|line| line["level"] == "error").collect();
        assert_eq!(errors, Vec::<Value>::new());
    }
    // The last member logged each peer's connection and disconnection exactly once.
    let count = |text: &str| parse_log(&logs[2]).iter().filter(|line| line["msg"] == text).count();
    assert_eq!(count("peer became active"), 2);
    assert_eq!(count("peer became inactive (message send to peer failed)"), 2);
}

/// Without `--log-format` and with stderr on a terminal, the binary's name selects the format.
#[test]
fn logs_json_to_terminal_when_invoked_as_etcd() {
    // `script` runs the binary under a pseudo-terminal.
    if Command::new("script").arg("--version").stdout(Stdio::null()).status().is_err() {
        return skip("no `script` here");
    }
    let directory = tempfile::tempdir().unwrap();
    for (name, is_json) in [("etcd", true), ("kelson", false)] {
        let program = directory.path().join(name);
        std::os::unix::fs::symlink(KELSON, &program).unwrap();
        // The member exits immediately, because it cannot bind the peer address.
        let flags = "--listen-client-urls=http://127.0.0.1:0 --advertise-client-urls=http://127.0.0.1:1 \
                     --listen-peer-urls=http://192.0.2.1:1 --data-dir";
        let command = format!("{} {flags} {}", program.display(), directory.path().join("data").display());
        let mut script = Command::new("script");
        script.args(["-qec", &command, "/dev/null"]).stdin(Stdio::null()).env_clear().env("PATH", "/usr/bin:/bin");
        let output = script.output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        let refused = text.lines().find(|line| line.contains("listen on")).unwrap_or_else(|| panic!("{text}"));
        assert_eq!(refused.starts_with('{'), is_json, "{refused}");
    }
}

#[tokio::test]
async fn slow_requests_are_logged_without_values() {
    let directory = tempfile::tempdir().unwrap();
    let flags = ["--warning-unary-request-duration=1ns", "--warning-apply-duration=1ns"].map(str::to_owned);
    let mut member = Member::new(KELSON, directory.path(), "m").with_flags(&flags);
    member.start(&initial_cluster([&member]), "new");
    member.ready().await;
    // The warning is rate-limited to one per second across all clients.
    tokio::time::sleep(std::time::Duration::from_millis(1100)).await;
    member.client().kv(0).txn(unconditional_txn(vec![put_op("some key", "secret")])).await.unwrap();
    let is_told = |line: &Value| line["response type"] == "/etcdserverpb.KV/Txn";
    until("the call in the log", async || parse_log(&member.log()).iter().any(is_told)).await;
    let printed = parse_log(&member.log());
    let call = printed.iter().find(|line| is_told(line)).unwrap();
    assert_eq!((&call["msg"], &call["level"]), (&json!("request stats"), &json!("warn")));
    assert_eq!(call["request content"], r#"success:<request_put:<key:"some key" value_size:6>>"#);
    assert!(call["remote"].as_str().unwrap().starts_with("127.0.0.1:"), "{call}");
    let applied = printed.iter().filter(|line| line["msg"] == "apply request took too long");
    assert!(applied.clone().any(|line| line["request"].as_str().unwrap().starts_with("txn:<success:")), "{printed:#?}");
    assert!(!member.log().contains("secret"));
}

/// Sends a GET and returns the status line.
async fn get(stream: impl tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin, path: &str) -> String {
    fetch(stream, path).await.lines().next().unwrap_or_default().to_owned()
}

/// Fetches `path` from a member's client port.
async fn http_get(member: &Member, path: &str) -> String {
    let address = member.client_url.strip_prefix("http://").unwrap();
    fetch(TcpStream::connect(address).await.unwrap(), path).await
}

/// Sends a GET and returns the raw response.
async fn fetch(mut stream: impl tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin, path: &str) -> String {
    let request = format!("GET {path} HTTP/1.1\r\nhost: member\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test]
async fn peers_clients_and_metrics_work_over_unix_sockets() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let path = |name: &str| root.join(name).display().to_string();
    let mut members: Vec<_> = ["a", "b"].map(|name| Member::new(KELSON, root, name)).into();
    for member in &mut members {
        // Keep the TCP URL for the harness and add a Unix socket.
        let name = member.name.clone();
        member.peer_url = format!("unix://{}", path(&format!("{name}.peer")));
        let urls = format!("{},unix://{}", member.client_url, path(&format!("{name}.client")));
        let metrics = format!("--listen-metrics-urls=unix://{}", path(&format!("{name}.metrics")));
        *member = std::mem::replace(member, Member::new(KELSON, root, "gone"))
            .with_flags(&[format!("--listen-client-urls={urls}"), metrics]);
    }
    start_all(&mut members).await;
    let socket = path("b.client");
    let connector = tower::service_fn(move |_| {
        let socket = socket.clone();
        async move { UnixStream::connect(socket).await.map(TokioIo::new) }
    });
    let channel = Endpoint::from_static("http://localhost").connect_with_connector(connector).await.unwrap();
    KvClient::new(channel.clone()).put(put("k", "v")).await.unwrap();
    assert_eq!(KvClient::new(channel).range(range("k", "")).await.unwrap().into_inner().count, 1);
    let metrics = UnixStream::connect(path("a.metrics")).await.unwrap();
    assert_eq!(get(metrics, "/readyz").await, "HTTP/1.1 200 OK");
    for member in &mut members {
        member.signal(Signal::TERM);
    }
    for member in &mut members {
        let (code, log) = member.wait_for_exit().await;
        assert_eq!(code, Some(0), "{log}");
    }
    assert!(!root.join("a.client").exists() && !root.join("a.peer").exists(), "sockets go with their members");
}

#[tokio::test]
async fn one_port_serves_both_tls_and_plaintext() {
    let directory = tempfile::tempdir().unwrap();
    let authority = Authority::new("ours");
    let (cert, key) = authority.issue("member", &["127.0.0.1"]).write(directory.path(), "server");
    let mut member = Member::new(KELSON, directory.path(), "m");
    let address = member.client_url.strip_prefix("http://").unwrap().to_owned();
    let flags = [
        format!("--listen-client-urls=HTTP://{address}/,https://{address}"),
        format!("--cert-file={}", cert.display()),
        format!("--key-file={}", key.display()),
    ];
    member = member.with_flags(&flags);
    member.start(&initial_cluster([&member]), "new");
    member.ready().await;
    member.client().kv(0).put(put("k", "v")).await.unwrap();
    let encrypted = Route::tls(&[&authority], None).channel(&format!("https://{address}"));
    assert_eq!(KvClient::new(encrypted).range(range("k", "")).await.unwrap().into_inner().count, 1);
    assert_eq!(get(TcpStream::connect(&address).await.unwrap(), "/health").await, "HTTP/1.1 200 OK");
    // This client does not trust the member's certificate.
    let impostor = Route::tls(&[&Authority::new("another")], None).channel(&format!("https://{address}"));
    KvClient::new(impostor).range(range("k", "")).await.unwrap_err();
    let rejected = "rejected connection on client endpoint";
    until("the refusal in the log", async || member.log().contains(rejected)).await;
    let printed = parse_log(&member.log());
    assert!(find_entry(&printed, rejected)["remote-addr"].as_str().unwrap().starts_with("127.0.0.1:"));
    assert_eq!(find_entry(&printed, rejected)["error"], "remote error: tls: unknown certificate authority");
    let traffic: Vec<_> = printed.iter().filter(|line| line["traffic"] == "grpc+http").collect();
    assert_eq!(traffic.len(), 2, "{traffic:?}");
}

/// Two processes can share a port only if both set `--socket-reuse-port`.
#[tokio::test]
async fn socket_reuse_port_allows_sharing_a_port() {
    let directory = tempfile::tempdir().unwrap();
    let mut first = Member::new(KELSON, directory.path(), "a").with_flags(&["--socket-reuse-port"]);
    first.start(&initial_cluster([&first]), "new");
    first.ready().await;
    let address = first.client_url.clone();
    let mut second = Member::new(KELSON, directory.path(), "b");
    second.client_url = address.clone();
    second.start(&initial_cluster([&second]), "new");
    let (code, log) = second.wait_for_exit().await;
    assert!(code == Some(1) && log.contains("in use"), "{log}");
    let mut third = Member::new(KELSON, directory.path(), "c").with_flags(&["--socket-reuse-port"]);
    third.client_url = address;
    third.start(&initial_cluster([&third]), "new");
    until("it to serve", async || third.log().contains("ready to serve client requests")).await;
}

/// Tools that compare members may request the hash at a revision before or after that revision is
/// compacted.
#[tokio::test]
async fn hash_at_compact_revision_is_unchanged_by_compaction() {
    let directory = tempfile::tempdir().unwrap();
    let mut member = Member::new(KELSON, directory.path(), "m");
    member.start(&initial_cluster([&member]), "new");
    member.ready().await;
    let client = member.client();
    for value in ["1", "2", "3"] {
        client.kv(0).put(put("k", value)).await.unwrap();
    }
    let hash = async |revision| {
        let mut maintenance = MaintenanceClient::new(member.route.channel(&member.client_url));
        let response = maintenance.hash_kv(pb::HashKvRequest { revision }).await.unwrap().into_inner();
        (response.hash, response.compact_revision, response.hash_revision)
    };
    let before = hash(3).await;
    client.kv(0).compact(pb::CompactionRequest { revision: 3, physical: true }).await.unwrap();
    assert_eq!((hash(3).await, before.1), (before, -1));
    assert_eq!(hash(4).await.1, 3);
    until("the compaction in the log", async || member.log().contains("finished scheduled compaction")).await;
    let printed = parse_log(&member.log());
    assert_eq!(find_entry(&printed, "storing new hash")["hash"], before.0);
    assert_eq!(find_entry(&printed, "finished scheduled compaction")["compact-revision"], 3);
}

#[tokio::test]
async fn interrupted_compaction_resumes_after_restart() {
    let directory = tempfile::tempdir().unwrap();
    let pauses = ["--compaction-batch-limit=10", "--compaction-sleep-interval=1h"].map(str::to_owned);
    let mut member = Member::new(KELSON, directory.path(), "m").with_flags(&pauses);
    member.start(&initial_cluster([&member]), "new");
    member.ready().await;
    for value in ["1", "2"] {
        let puts = (0..100).map(|n| put_op(&format!("k{n:02}"), value)).collect();
        member.client().kv(0).txn(unconditional_txn(puts)).await.unwrap();
    }
    // Commit a manifest, so that the compacted revisions are in a data file.
    member.client().maintenance(0).defragment(pb::DefragmentRequest {}).await.unwrap();
    let flushes = "etcd_disk_backend_commit_duration_seconds_count";
    until("a manifest", async || metric(&member, flushes).await > Some(0.0)).await;
    member.client().kv(0).compact(pb::CompactionRequest { revision: 3, physical: false }).await.unwrap();
    let dropped = async |member: &Member| {
        let page = http_get(member, "/metrics").await;
        let name = "\netcd_debugging_mvcc_db_compaction_keys_total ";
        page.split_once(name).unwrap().1.lines().next().unwrap().parse::<u64>().unwrap()
    };
    until("some revisions to be dropped", async || dropped(&member).await > 0).await;
    let before = dropped(&member).await;
    assert!(before < 100, "it pauses for an hour");
    // This commits a manifest from the middle of the compaction. After a kill, the WAL would repeat it.
    member.stop().await;
    member = member.with_flags(&["--compaction-sleep-interval=1ms"]);
    member.restart();
    member.ready().await;
    until("the compaction to end", async || member.log().contains("skip storing compaction hash value")).await;
    let printed = parse_log(&member.log());
    assert_eq!(find_entry(&printed, "resume scheduled compaction")["scheduled-compact-revision"], 3);
    assert_eq!(find_entry(&printed, "finished scheduled compaction")["compact-revision"], 3);
    assert_eq!(before + dropped(&member).await, 100, "nothing of it was left");
}

#[tokio::test]
async fn auth_and_membership_changes_are_logged() {
    let directory = tempfile::tempdir().unwrap();
    let mut member = Member::new(KELSON, directory.path(), "m");
    member.start(&initial_cluster([&member]), "new");
    member.ready().await;
    let mut cluster = member.client().cluster();
    let request = pb::MemberAddRequest { peer_ur_ls: vec!["http://127.0.0.1:1".into()], is_learner: true };
    let id = cluster.member_add(request).await.unwrap().into_inner().member.unwrap().id;
    let request = pb::MemberUpdateRequest { id, peer_ur_ls: vec!["http://127.0.0.1:2".into()] };
    cluster.member_update(request).await.unwrap();
    cluster.member_remove(pb::MemberRemoveRequest { id }).await.unwrap();

    let mut auth = AuthClient::new(member.route.channel(&member.client_url));
    for name in ["root", "ann"] {
        let (name, password) = (name.to_owned(), "secret".to_owned());
        auth.user_add(pb::AuthUserAddRequest { name, password, ..Default::default() }).await.unwrap();
    }
    let request = pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    auth.user_grant_role(request).await.unwrap();
    auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
    let login = |password: &str| pb::AuthenticateRequest { name: "root".into(), password: password.into() };
    auth.authenticate(login("wrong")).await.unwrap_err();
    let token = auth.authenticate(login("secret")).await.unwrap().into_inner().token;
    let mut delete = tonic::Request::new(pb::AuthUserDeleteRequest { name: "ann".into() });
    delete.metadata_mut().insert("token", token.parse().unwrap());
    auth.user_delete(delete).await.unwrap();

    let printed = parse_log(&member.log());
    let id = json!(format!("{id:x}"));
    for (text, key, value) in [
        ("added member", "added-peer-peer-urls", json!([member.peer_url])),
        ("updated member", "updated-remote-peer-urls", json!(["http://127.0.0.1:2"])),
        ("removed member", "removed-remote-peer-id", id),
        ("added a user", "user-name", json!("root")),
        ("granted a role to a user", "user-roles", json!(["root"])),
        ("enabled authentication", "level", json!("info")),
        ("invalid authentication was requested", "user", json!("root")),
        ("deleted a user", "user-name", json!("ann")),
        ("deleted a user", "by", json!("root")),
    ] {
        assert_eq!(find_entry(&printed, text)[key], value, "{text}: {key}");
    }
    assert!(!member.log().contains("secret"), "no password is told");
}

#[tokio::test]
async fn unsafe_membership_change_is_rejected_with_etcd_messages() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = start_three(directory.path()).await;
    let ids: Vec<u64> = Client::of(&members).members().await.unwrap().iter().map(|member| member.id).collect();
    let stopped = members[2].client().status(0).await.unwrap().header.unwrap().member_id;
    members[2].stop().await;
    let mut cluster = Client::of(&members[..2]).cluster();
    for is_learner in [false, true] {
        let request = pb::MemberAddRequest { peer_ur_ls: vec!["http://127.0.0.1:1".into()], is_learner };
        assert_eq!(cluster.member_add(request).await.unwrap_err().message(), "etcdserver: unhealthy cluster");
    }
    let id = *ids.iter().find(|id| **id != stopped).unwrap();
    let refusal = cluster.member_remove(pb::MemberRemoveRequest { id }).await.unwrap_err();
    assert_eq!(refusal.message(), "etcdserver: unhealthy cluster");
    let printed: Vec<Value> = members.iter().flat_map(|member| parse_log(&member.log())).collect();
    let add = "rejecting member add request; local member has not been connected to majority peers, reconfigure breaks \
               active quorum";
    assert_eq!(find_entry(&printed, add)["level"], "warn");
    let remove = "rejecting member remove request; local member has not been connected to all peers, reconfigure breaks \
                  active quorum";
    assert_eq!(find_entry(&printed, remove)["requested-member-remove"], format!("{id:x}"));
    // The stopped member is not part of the active quorum, so it can be removed.
    cluster.member_remove(pb::MemberRemoveRequest { id: stopped }).await.unwrap();
}

/// Before an older etcd release takes over the data, all members must report and write that
/// release's version.
#[tokio::test]
async fn downgrade_lowers_cluster_version_until_cancelled() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = start_three(directory.path()).await;
    let downgrade = async |member: &Member, action: DowngradeAction| {
        let mut maintenance = MaintenanceClient::new(member.route.channel(&member.client_url));
        let request = pb::DowngradeRequest { action: action.into(), version: "3.6".into() };
        maintenance.downgrade(request).await.unwrap().into_inner().version
    };
    let acts_as = async |member: &Member, release: &str| {
        let status = member.client().status(0).await.unwrap();
        let is_told = http_get(member, "/version").await.contains(&format!(r#""etcdcluster":"{release}""#));
        is_told && status.storage_version == release && status.downgrade_info.unwrap().enabled == (release == "3.6.0")
    };
    assert_eq!(downgrade(&members[0], DowngradeAction::Enable).await, "3.7");
    for member in &members {
        until("it to act as the older release", async || acts_as(member, "3.6.0").await).await;
        let printed = parse_log(&member.log());
        let updated = find_entry(&printed, "updated cluster version");
        assert_eq!((&updated["from"], &updated["to"]), (&json!("3.7"), &json!("3.6")));
        assert_eq!(find_entry(&printed, "The server is ready to downgrade")["target-version"], "3.6.0");
        let metrics = http_get(member, "/metrics").await;
        for line in [r#"{cluster_version="3.6"} 1"#, r#"{cluster_version="3.7"} 0"#] {
            assert!(metrics.contains(&format!("etcd_cluster_version{line}")), "{line}");
        }
    }
    members[1].stop().await;
    members[1].restart();
    members[1].ready().await;
    until("it to serve again", async || members[1].log().contains("ready to serve client requests")).await;
    assert!(acts_as(&members[1], "3.6.0").await);
    let printed = parse_log(&members[1].log());
    assert_eq!(find_entry(&printed, "cluster is downgrading to target version")["target-cluster-version"], "3.6.0");
    assert_eq!(downgrade(&members[2], DowngradeAction::Cancel).await, "3.6");
    for member in &members {
        until("it to act as its own release", async || acts_as(member, "3.7.0").await).await;
    }
}

/// The member that accepts the write has a larger quota than its peer.
#[tokio::test]
async fn quota_is_also_enforced_at_apply() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let small = Member::new(KELSON, root, "b").with_flags(&["--quota-backend-bytes=100000"]);
    let mut members = [Member::new(KELSON, root, "a"), small];
    start_all(&mut members).await;
    let client = Client::new(&[&members[0]]);
    client.kv(0).put(put("large", &"v".repeat(200_000))).await.unwrap();
    let refused = async || {
        let result = client.kv(0).put(put("k", &"v".repeat(5000))).await;
        result.is_err_and(|status| status.message().contains("space exceeded"))
    };
    until("the alarm", refused).await;
    let printed = parse_log(&members[1].log());
    assert_eq!(find_entry(&printed, "message exceeded backend quota; raising alarm")["quota-size-bytes"], 100_000);
    assert!(!members[0].log().contains("raising alarm"));
}

/// The new members know only the discovery service, which stores the expected cluster size.
#[tokio::test]
async fn cluster_bootstraps_through_v3_discovery() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let mut service = Member::new(KELSON, root, "service");
    service.start(&initial_cluster([&service]), "new");
    service.ready().await;
    service.client().kv(0).put(put("/_etcd/registry/token/_config/size", "2")).await.unwrap();
    let flags = ["--discovery-token=token".to_owned(), format!("--discovery-endpoints={}", service.client_url)];
    let mut members: Vec<_> = ["a", "b", "c"].map(|name| Member::new(KELSON, root, name).with_flags(&flags)).into();
    for member in &mut members[..2] {
        member.start("", "");
    }
    for member in &mut members[..2] {
        member.ready().await;
    }
    let client = Client::of(&members[..2]);
    client.kv(0).put(put("k", "v")).await.unwrap();
    assert_eq!(client.kv(1).range(range("k", "")).await.unwrap().into_inner().count, 1);
    members[2].start("", "");
    let (code, log) = members[2].wait_for_exit().await;
    assert!(code == Some(1) && log.contains("discovery: cluster is full"), "{log}");
    // A member with data does not contact the discovery service.
    service.kill();
    members[0].stop().await;
    members[0].start("", "");
    members[0].ready().await;
}

/// A mock OTLP collector that forwards exported spans to the test.
struct Collector(mpsc::Sender<traces::ExportTraceServiceRequest>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: tonic::Request<traces::ExportTraceServiceRequest>,
    ) -> Result<tonic::Response<traces::ExportTraceServiceResponse>, tonic::Status> {
        self.0.send(request.into_inner()).await.map_err(|_| tonic::Status::unavailable("the test is over"))?;
        Ok(tonic::Response::new(traces::ExportTraceServiceResponse {}))
    }
}

#[tokio::test]
async fn traced_call_exports_a_span() {
    let (sender, mut exported) = mpsc::channel(8);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let service = TowerToHyperService::new(TraceServiceServer::new(Collector(sender)));
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let connection = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            tokio::spawn(connection.serve_connection(TokioIo::new(socket), service.clone()));
        }
    });
    let distributed_tracing =
        DistributedTracing { is_on: true, address, instance_id: "m".into(), ..Default::default() };
    let member = TestServer::start_with(Config { distributed_tracing, ..Config::for_test() }).await;
    member.put("unseen", "").await;
    let mut call = tonic::Request::new(put("k", "v"));
    let parent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    call.metadata_mut().insert("traceparent", parent.parse().unwrap());
    member.kv().put(call).await.unwrap();
    let spans = exported.recv().await.unwrap().resource_spans.remove(0);
    let resource = spans.resource.unwrap().attributes;
    assert_eq!(resource.iter().map(|own| &*own.key).collect::<Vec<_>>(), ["service.name", "service.instance.id"]);
    let [span] = &spans.scope_spans[0].spans[..] else { panic!("only one caller wanted a trace") };
    assert_eq!((&*span.name, span.trace_id[0], span.parent_span_id[0]), ("etcdserverpb.KV/Put", 0x0a, 0xb7));
    assert!(span.start_time_unix_nano <= span.end_time_unix_nano);
}

#[tokio::test]
async fn pprof_endpoints_exist_only_when_enabled() {
    let pages = async |enable_pprof| {
        let member = TestServer::start_with(Config { enable_pprof, ..Config::for_test() }).await;
        let address = member.endpoint.strip_prefix("http://").unwrap().to_owned();
        let index = get(TcpStream::connect(&address).await.unwrap(), "/debug/pprof/").await;
        (index, get(TcpStream::connect(&address).await.unwrap(), "/debug/pprof/cmdline").await)
    };
    for (is_enabled, status) in [(true, "HTTP/1.1 200 OK"), (false, "HTTP/1.1 404 Not Found")] {
        assert_eq!(pages(is_enabled).await, (status.to_owned(), status.to_owned()));
    }
}

#[tokio::test]
async fn tcp_gateway_forwards_to_a_live_endpoint() {
    let directory = tempfile::tempdir().unwrap();
    let mut member = Member::new(KELSON, directory.path(), "m");
    member.start(&initial_cluster([&member]), "new");
    member.ready().await;
    let etcd = directory.path().join("etcd");
    std::os::unix::fs::symlink(KELSON, &etcd).unwrap();
    let listen = format!("127.0.0.1:{}", free_port());
    let log = directory.path().join("gateway.log");
    let unreachable = format!("127.0.0.1:{}", free_port());
    let mut gateway = Command::new(&etcd)
        .args(["gateway", "start", "--listen-addr", &listen])
        .arg(format!("--endpoints={unreachable},{}", member.client_url))
        .stderr(std::fs::File::create(&log).unwrap())
        .spawn()
        .unwrap();
    let printed = || std::fs::read_to_string(&log).unwrap();
    until("it to serve", async || printed().contains("ready to proxy client requests")).await;
    let channel = Route::default().channel(&format!("http://{listen}"));
    KvClient::new(channel).put(put("k", "v")).await.unwrap();
    assert_eq!(member.client().kv(0).range(range("k", "")).await.unwrap().into_inner().count, 1);
    assert!(printed().contains("deactivated endpoint"), "{}", printed());
    rustix::process::kill_process(rustix::process::Pid::from_child(&gateway), Signal::TERM).unwrap();
    assert_eq!(gateway.wait().unwrap().code(), Some(0));
    for (endpoints, told) in [("nonsense", "error parsing endpoint"), ("", "no endpoints found")] {
        let output = Command::new(&etcd).args(["gateway", "start", "--endpoints", endpoints]).output().unwrap();
        assert_eq!(output.status.code(), Some(1));
        assert!(String::from_utf8(output.stderr).unwrap().contains(told), "{told}");
    }
}

#[tokio::test]
async fn grpc_proxy_auto_syncs_endpoints() {
    let directory = tempfile::tempdir().unwrap();
    let member = Member::new(KELSON, directory.path(), "m");
    let old = format!("http://127.0.0.1:{}", free_port());
    let both = format!("--listen-client-urls={},{old}", member.client_url);
    let mut member = member.with_flags(&[both]);
    member.start(&initial_cluster([&member]), "new");
    member.ready().await;
    let listen = format!("127.0.0.1:{}", free_port());
    let log = directory.path().join("proxy.log");
    let mut proxy = Command::new(KELSON)
        .args(["grpc-proxy", "start", "--listen-addr", &listen, "--endpoints", &old])
        .arg("--endpoints-auto-sync-interval=50ms")
        .stderr(std::fs::File::create(&log).unwrap())
        .spawn()
        .unwrap();
    until("it to know the member's own address", async || {
        std::fs::read_to_string(&log).unwrap().contains(&member.client_url)
    })
    .await;
    let mut client = KvClient::new(Route::default().channel(&format!("http://{listen}")));
    client.put(put("k", "v")).await.unwrap();
    proxy.kill().unwrap();
    proxy.wait().unwrap();
}

/// `--namespace` behaves as in etcd's gRPC proxy.
#[tokio::test]
async fn grpc_proxy_namespace_confines_clients_to_hidden_prefix() {
    let directory = tempfile::tempdir().unwrap();
    let mut member = Member::new(KELSON, directory.path(), "m");
    member.start(&initial_cluster([&member]), "new");
    member.ready().await;
    let listen = format!("127.0.0.1:{}", free_port());
    let log = directory.path().join("proxy.log");
    let mut proxy = Command::new(KELSON)
        .args(["grpc-proxy", "start", "--namespace=team/", "--listen-addr", &listen, "--endpoints", &member.client_url])
        .stderr(std::fs::File::create(&log).unwrap())
        .spawn()
        .unwrap();
    until("it to serve", async || std::fs::read_to_string(&log).unwrap().contains("started gRPC proxy")).await;
    let channel = Route::default().channel(&format!("http://{listen}"));
    let mut watches = WatchClient::new(channel.clone());
    let watch = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
    let watch = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(watch)) };
    let (ask, asked) = mpsc::channel(1);
    ask.send(watch).await.unwrap();
    let mut watched = watches.watch(ReceiverStream::new(asked)).await.unwrap().into_inner();
    assert!(watched.message().await.unwrap().unwrap().created);
    let (mut client, mut direct) = (KvClient::new(channel), member.client().kv(0));
    direct.put(put("k", "theirs")).await.unwrap();
    client.put(put("k", "v")).await.unwrap();
    let keys = |response: tonic::Response<pb::RangeResponse>| grpc::keys(response.get_ref());
    assert_eq!(keys(client.range(range("\0", "\0")).await.unwrap()), ["k"]);
    assert_eq!(keys(direct.range(range("\0", "\0")).await.unwrap()), ["k", "team/k"]);
    let events = watched.message().await.unwrap().unwrap().events;
    assert_eq!(events.iter().map(|event| event.kv.as_ref().unwrap().key()).collect::<Vec<_>>(), [b"k"]);
    assert_eq!(client.put(put("", "v")).await.unwrap_err().message(), "etcdserver: key is not provided");
    let refusal = client.put(put("k", &"v".repeat(5 << 20))).await.unwrap_err();
    assert_eq!(refusal.code(), tonic::Code::ResourceExhausted, "{refusal}");
    proxy.kill().unwrap();
    proxy.wait().unwrap();
}

#[tokio::test]
async fn grpc_proxy_forwards_calls_and_reports_health() {
    let directory = tempfile::tempdir().unwrap();
    let mut member = Member::new(KELSON, directory.path(), "m");
    member.start(&initial_cluster([&member]), "new");
    member.ready().await;
    let etcd = directory.path().join("etcd");
    std::os::unix::fs::symlink(KELSON, &etcd).unwrap();
    let listen = format!("127.0.0.1:{}", free_port());
    let log = directory.path().join("proxy.log");
    let mut proxy = Command::new(&etcd)
        .args(["grpc-proxy", "start", "--listen-addr", &listen, "--endpoints", &member.client_url])
        .stderr(std::fs::File::create(&log).unwrap())
        .spawn()
        .unwrap();
    let printed = || std::fs::read_to_string(&log).unwrap();
    until("it to serve", async || printed().contains("started gRPC proxy")).await;
    let mut client = KvClient::new(Route::default().channel(&format!("http://{listen}")));
    client.put(put("k", "v")).await.unwrap();
    assert_eq!(member.client().kv(0).range(range("k", "")).await.unwrap().into_inner().count, 1);
    let refusal = client.put(put("", "v")).await.unwrap_err();
    assert_eq!(refusal.message(), "etcdserver: key is not provided");
    let get_from_proxy = async |path: &str| {
        let mut stream = TcpStream::connect(&listen).await.unwrap();
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    };
    assert!(get_from_proxy("/health").await.ends_with(r#"{"health":"true","reason":""}"#));
    assert!(get_from_proxy("/metrics").await.contains("\netcd_server_has_leader 1\n"));
    assert!(get_from_proxy("/proxy/metrics").await.contains("grpc_server_started_total"));
    member.kill();
    let health = get_from_proxy("/health").await;
    assert!(health.contains(" 503 ") && health.contains(r#"{"health":"false","reason":"GET ERROR:"#), "{health}");
    assert_eq!(client.put(put("k", "v")).await.unwrap_err().code(), tonic::Code::Unavailable);
    rustix::process::kill_process(rustix::process::Pid::from_child(&proxy), Signal::TERM).unwrap();
    assert_eq!(proxy.wait().unwrap().code(), Some(0));
    for flag in ["--experimental-leasing-prefix=a", "--cert=without-its-key", "--key-file=without-its-certificate"] {
        let refused = Command::new(&etcd).args(["grpc-proxy", "start", flag]).output().unwrap();
        assert_eq!(refused.status.code(), Some(1), "{flag}");
    }
}
