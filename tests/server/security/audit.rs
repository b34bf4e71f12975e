//! Tests that `--audit-log` records the user, request and result of gRPC and HTTP calls.

use std::fs;
use std::io::Read;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

use kelson::Config;
use kelson::config::{AuditFilter, AuditLog};
use kelson_base::proto::etcdserverpb as pb;
use kelson_base::proto::v3lockpb::LockRequest;
use kelson_base::proto::v3lockpb::lock_client::LockClient;
use pb::watch_request::RequestUnion;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::IntoRequest;

use crate::api::raw_requests::put_compressed;
use crate::helpers::grpc::{Duplex, delete, put, put_op, range, unchanged_since, unconditional_txn};
use crate::helpers::test_server::TestServer;

async fn start(path: &Path, filter: &str, sample: u32) -> TestServer {
    let filter = AuditFilter::parse(filter).unwrap();
    let audit_log = AuditLog { path: Some(path.to_owned()), filter, sample, ..AuditLog::default() };
    TestServer::start_with(Config { audit_log, ..Config::for_test() }).await
}

/// Returns the audit entries for `method`. The log is complete once the member has shut down.
fn audit_entries(path: &Path, method: &str) -> Vec<Value> {
    let text = fs::read_to_string(path).unwrap();
    let lines = text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    lines.filter(|line| line["method"].as_str().is_some_and(|known| known.ends_with(method))).collect()
}

/// Returns the named fields of an audit entry as an array.
fn select_fields(line: &Value, names: &[&str]) -> Value {
    names.iter().map(|name| line[*name].clone()).collect::<Vec<_>>().into()
}

async fn post(member: &TestServer, path: &str, body: &str) {
    let mut stream = TcpStream::connect(member.endpoint.trim_start_matches("http://")).await.unwrap();
    let request = format!("POST {path} HTTP/1.0\r\nhost: h\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    stream.write_all(request.as_bytes()).await.unwrap();
    stream.read_to_end(&mut Vec::new()).await.unwrap();
}

#[tokio::test]
async fn grpc_and_gateway_calls_are_audited() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("audit.log");
    let member = start(&path, "", 1).await;
    member.put("a", "hello").await;
    put_compressed(&member, &put("zipped", "hello")).await;
    member
        .kv()
        .txn(pb::TxnRequest { compare: vec![unchanged_since("t", 0)], ..unconditional_txn(vec![put_op("t", "x")]) })
        .await
        .unwrap();
    member.range(range("a", "b")).await;
    assert!(member.kv().compact(pb::CompactionRequest { revision: 99, physical: false }).await.is_err());
    member.lease().lease_grant(pb::LeaseGrantRequest { ttl: 60, id: 7 }).await.unwrap();
    let renewals = tokio_stream::iter([7, 8].map(|id| pb::LeaseKeepAliveRequest { id }));
    let mut renewed = member.lease().lease_keep_alive(renewals).await.unwrap().into_inner();
    while renewed.message().await.unwrap().is_some() {}
    member.cluster().member_list(pb::MemberListRequest::default()).await.unwrap();
    member.maintenance().status(pb::StatusRequest {}).await.unwrap();
    LockClient::new(member.channel()).lock(LockRequest { name: "l".into(), lease: 0 }).await.unwrap();
    post(&member, "/v3/kv/put", r#"{"key":"anNvbg==","value":"dmFsdWU="}"#).await;
    post(&member, "/v3/kv/put", r#"{"key":"anNvbg==","valu"#).await;
    member.shutdown().await;

    let puts = audit_entries(&path, "KV/Put");
    let hash = puts[0]["request"]["value"]["hmac"].as_str().unwrap();
    assert_ne!(hash, "2cf24dba5fb0a30e26e83b2ac5b9e29e1b161e5c1fa7425e73043362938b9824", "the SHA-256 of the value");
    let hello = json!({ "value": { "bytes": 5, "hmac": hash } });
    let shown = select_fields(&puts[0], &["user", "key", "request", "revision", "result"]);
    assert_eq!(shown, json!([null, "a", hello, 2, "OK"]), "{}", puts[0]);
    assert!(puts[0]["client"].as_str().unwrap().starts_with("127.0.0.1:") && puts[0]["duration_seconds"].is_f64());
    assert!(puts[0]["time"].as_str().unwrap().ends_with('Z'));
    assert_eq!(select_fields(&puts[1], &["key", "request", "revision"]), json!(["zipped", hello, 3]), "compressed");
    assert_eq!(
        select_fields(&puts[2], &["key", "revision", "result"]),
        json!(["json", 6, "OK"]),
        "by the gateway: {}",
        puts[2]
    );
    assert_eq!(select_fields(&puts[3], &["key", "result"]), json!([null, "InvalidArgument"]), "no JSON: {}", puts[3]);
    assert!(puts[3]["client"].as_str().unwrap().starts_with("127.0.0.1:") && puts[3]["error"].is_string());
    let txn = &audit_entries(&path, "KV/Txn")[0];
    assert_eq!(select_fields(txn, &["key", "revision"]), json!(["t", 4]));
    assert_eq!(txn["request"]["success"][0]["request_put"]["key"], "t", "{txn}");
    assert_eq!(select_fields(&audit_entries(&path, "KV/Range")[0], &["key", "range_end"]), json!(["a", "b"]));
    let refused = &audit_entries(&path, "KV/Compact")[0];
    let text = "etcdserver: mvcc: required revision is a future revision";
    assert_eq!(select_fields(refused, &["result", "error"]), json!(["OutOfRange", text]));
    assert_eq!(audit_entries(&path, "Lease/LeaseGrant")[0]["request"]["ID"], "7");
    let renewals: Vec<_> =
        audit_entries(&path, "LeaseKeepAlive").iter().map(|line| line["request"]["ID"].clone()).collect();
    assert_eq!(renewals, ["7", "8"]);
    assert_eq!(audit_entries(&path, "Cluster/MemberList").len(), 1);
    assert!(!audit_entries(&path, "Maintenance/Status").is_empty());
    assert_eq!(audit_entries(&path, "Lock/Lock")[0]["key"], "l");
    assert!(!fs::read_to_string(&path).unwrap().contains("hello"));
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
}

#[tokio::test]
async fn audit_log_has_users_and_all_rejections_but_no_secrets() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("audit.log");
    // This sampling rate drops almost all successful calls.
    let member = start(&path, "", 1_000_000).await;
    let mut auth = member.auth();
    for (name, password) in [("root", "hunter2"), ("bob", "hunter3")] {
        let user = pb::AuthUserAddRequest { name: name.into(), password: password.into(), ..Default::default() };
        auth.user_add(user).await.unwrap();
    }
    auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() }).await.unwrap();
    auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
    let login = |password: &str| pb::AuthenticateRequest { name: "bob".into(), password: password.into() };
    assert!(auth.authenticate(login("hunter4")).await.is_err());
    let token = auth.authenticate(login("hunter3")).await.unwrap().into_inner().token;
    let as_bob = |token: &str| {
        let mut request = put("secret/1", "x").into_request();
        request.metadata_mut().insert("token", token.parse().unwrap());
        request
    };
    assert!(member.kv().put(as_bob(&token)).await.is_err());
    assert!(member.kv().put(as_bob("nonsense")).await.is_err());
    let create = pb::WatchCreateRequest { key: "secret/".into(), ..Default::default() };
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut watch = member.watch();
    let mut watching = Duplex::open(|requests| async move { watch.watch(requests).await });
    watching.send(create).await;
    assert!(watching.next().await.unwrap().unwrap().canceled);
    drop(watching);
    member.shutdown().await;

    let text = fs::read_to_string(&path).unwrap();
    assert!(!text.contains("hunter") && !text.contains(&token), "{text}");
    let failed = &audit_entries(&path, "Auth/Authenticate")[0];
    assert_eq!(select_fields(failed, &["request", "result"]), json!([{ "name": "bob" }, "InvalidArgument"]));
    let refused: Vec<_> =
        audit_entries(&path, "KV/Put").iter().map(|line| select_fields(line, &["user", "key", "result"])).collect();
    assert_eq!(refused, [json!(["bob", "secret/1", "PermissionDenied"]), json!([null, "secret/1", "Unauthenticated"])]);
    let watch = &audit_entries(&path, "Watch/Watch")[0];
    assert_eq!(watch["request"]["create_request"]["key"], "secret/", "{watch}");
    assert_eq!(watch["result"], "InvalidArgument", "{watch}");
    assert_eq!(text.lines().filter(|line| line.contains(r#""result":"OK""#)).count(), 1, "{text}");
}

#[tokio::test]
async fn audit_filter_drops_non_matching_calls() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("audit.log");
    let member = start(&path, "writes,prefix=b/", 1).await;
    for key in ["a", "b/1", "c"] {
        member.put(key, "x").await;
        member.get(key).await;
    }
    member.kv().delete_range(delete("a", "d")).await.unwrap();
    member.kv().txn(unconditional_txn(vec![put_op("a", "x"), put_op("b/2", "x")])).await.unwrap();
    member.shutdown().await;
    let keys: Vec<_> = audit_entries(&path, "").iter().map(|line| select_fields(line, &["key", "range_end"])).collect();
    assert_eq!(keys, [json!(["b/1", null]), json!(["a", "d"]), json!(["a", null])]);
}

#[tokio::test]
async fn stalled_audit_log_neither_blocks_nor_drops_calls() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("pipe");
    let made = std::process::Command::new("mkfifo").arg(&path).status().unwrap();
    assert!(made.success());
    let nonblocking = rustix::fs::OFlags::NONBLOCK.bits().cast_signed();
    let mut pipe = fs::OpenOptions::new().read(true).custom_flags(nonblocking).open(&path).unwrap();
    let member = start(&path, "method=Range", 1).await;
    // The first entries fill the pipe. The 1 MiB requests then fill the queue, so only the keys of
    // the last requests are kept.
    let sizes = [vec![4000; 40], vec![1 << 20; 70]].concat();
    for &bytes in &sizes {
        member.get(&"k".repeat(bytes)).await;
    }
    let reading = tokio::task::spawn_blocking(move || {
        let (mut text, mut part) = (Vec::new(), [0; 1 << 16]);
        // Two minutes at most.
        for _ in 0..12_000 {
            match pipe.read(&mut part) {
                Ok(count) => text.extend_from_slice(&part[..count]),
                Err(_) => std::thread::sleep(Duration::from_millis(10)),
            }
            if text.iter().filter(|&&byte| byte == b'\n').count() == sizes.len() {
                break;
            }
        }
        String::from_utf8(text).unwrap()
    });
    let text = reading.await.unwrap();
    let count = |what| text.lines().filter(|line| line.contains(what)).count();
    assert_eq!((text.lines().count(), count("\"key\":")), (110, 110));
    assert!((1..70).contains(&count("\"request_is_cut\":true")), "{}", count("\"request_is_cut\":true"));
    member.shutdown().await;
}
