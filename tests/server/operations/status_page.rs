//! Tests of the status page: its static assets, its data endpoints and their access control.

use kelson::Config;
use kelson_base::proto::{authpb, etcdserverpb as pb};
use serde_json::Value;
use test_support::port;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::helpers::test_server::TestServer;

/// Fetches `path` and returns the lowercased response headers and the body.
pub async fn http_get(endpoint: &str, path: &str) -> (String, String) {
    http_get_with_token(endpoint, path, "").await
}

/// Like [`http_get`], with an auth token unless `token` is empty.
pub async fn http_get_with_token(endpoint: &str, path: &str, token: &str) -> (String, String) {
    send(endpoint, &format!("GET {path}"), token, "").await
}

async fn send(endpoint: &str, method_and_path: &str, token: &str, body: &str) -> (String, String) {
    let address = endpoint.strip_prefix("http://").unwrap();
    let mut socket = TcpStream::connect(address).await.unwrap();
    let token = if token.is_empty() { String::new() } else { format!("authorization: {token}\r\n") };
    let request = format!(
        "{method_and_path} HTTP/1.1\r\nhost: {address}\r\n{token}content-length: {}\r\nconnection: close\r\n\r\n{body}",
        body.len()
    );
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    socket.read_to_end(&mut response).await.unwrap();
    let response = String::from_utf8_lossy(&response);
    let (head, body) = response.split_once("\r\n\r\n").expect("a whole answer");
    (head.to_ascii_lowercase(), body.to_owned())
}

async fn status(endpoint: &str, path: &str) -> u16 {
    http_get(endpoint, path).await.0.split(' ').nth(1).unwrap().parse().unwrap()
}

/// Returns the paths of the scripts that `text` references.
fn referenced_scripts(text: &str) -> Vec<String> {
    let files =
        text.split(['"', '\'']).filter_map(|name| name.strip_prefix("/ui/").or_else(|| name.strip_prefix("./")));
    files.filter(|name| name.ends_with(".js")).map(|name| format!("/ui/{name}")).collect()
}

#[tokio::test]
async fn status_page_is_self_contained_on_client_and_metrics_ports() {
    let metrics = port::free_url();
    let listen_metrics_urls = kelson::config::Url::parse_list(&metrics).unwrap();
    let member = TestServer::start_with(Config { enable_ui: true, listen_metrics_urls, ..Config::for_test() }).await;
    for endpoint in [&member.endpoint, &metrics] {
        let mut files = vec!["/ui".to_owned()];
        let mut at = 0;
        while let Some(path) = files.get(at).cloned() {
            let (head, body) = http_get(endpoint, &path).await;
            assert!(head.starts_with("http/1.1 200"), "{path}: {head}");
            let policy = "content-security-policy: default-src 'none'; script-src 'self'; style-src 'sha256-";
            assert!(head.contains(policy), "{path}: {head}");
            assert!(!body.contains("https://") && !body.contains("src=\"http"), "{path} names another host");
            for more in referenced_scripts(&body) {
                if !files.contains(&more) {
                    files.push(more);
                }
            }
            at += 1;
        }
        assert_eq!(files.len(), 12, "{files:?}");
        assert_eq!(status(endpoint, "/ui/inter.woff2").await, 200);
        assert_eq!(status(endpoint, "/ui/none.js").await, 404);
    }
}

#[tokio::test]
async fn status_page_requires_enable_ui() {
    let member = TestServer::start_with(Config::for_test()).await;
    for path in
        ["/ui", "/ui/ui.js", "/ui/history", "/debug/load", "/debug/member?id=1", "/debug/events", "/debug/findings"]
    {
        assert_eq!(status(&member.endpoint, path).await, 404, "{path}");
    }
}

#[tokio::test]
async fn load_endpoint_reports_busiest_clients_and_slowest_calls() {
    let member = TestServer::start_with(Config { enable_ui: true, ..Config::for_test() }).await;
    for _ in 0..20 {
        member.put("busy/1/key", "value").await;
    }
    let (head, body) = http_get(&member.endpoint, "/debug/load").await;
    assert!(head.starts_with("http/1.1 200"), "{head}");
    let load: Value = serde_json::from_str(&body).unwrap();
    let client = &load["clients"][0];
    assert!(client["address"].as_str().unwrap().starts_with("127.0.0.1:"), "{body}");
    assert!(client["agent"].as_str().unwrap().starts_with("tonic/"), "{body}");
    for rate in ["requests", "received_bytes", "sent_bytes"] {
        assert!(client[format!("{rate}_per_second")].as_f64().unwrap() > 0.0, "{rate}: {body}");
    }
    // On a busy machine another call may have taken longer.
    let mut calls = load["slowest"].as_array().unwrap().iter();
    let slow = calls.find(|call| call["method"] == "/etcdserverpb.KV/Put").unwrap_or_else(|| panic!("{body}"));
    assert_eq!(slow["request"], "key:\"busy/1/key\" value_size:5");
    assert!(slow["seconds"].as_f64().unwrap() > 0.0 && !body.contains("value\""), "{body}");
}

/// Enables auth with users root and alice, who may read `shop/`. Passwords equal the user names.
/// Returns both tokens.
async fn with_users(member: &TestServer) -> [String; 2] {
    let mut auth = member.auth();
    let role = |name: &str| pb::AuthRoleAddRequest { name: name.into() };
    auth.role_add(role("shop")).await.unwrap();
    let perm = Some(authpb::Permission { perm_type: 0, key: "shop/".into(), range_end: "shop0".into() });
    auth.role_grant_permission(pb::AuthRoleGrantPermissionRequest { name: "shop".into(), perm }).await.unwrap();
    for (user, role) in [("root", "root"), ("alice", "shop")] {
        let added = pb::AuthUserAddRequest { name: user.into(), password: user.into(), ..Default::default() };
        auth.user_add(added).await.unwrap();
        auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() }).await.unwrap();
    }
    auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
    let mut tokens = [const { String::new() }; 2];
    for (token, name) in tokens.iter_mut().zip(["root", "alice"]) {
        let login = pb::AuthenticateRequest { name: name.into(), password: name.into() };
        *token = auth.authenticate(login).await.unwrap().into_inner().token;
    }
    tokens
}

#[tokio::test]
async fn endpoints_with_key_names_enforce_permissions() {
    let member = TestServer::start_with(Config { enable_ui: true, ..Config::for_test() }).await;
    for key in ["shop/prices/1", "shop/prices/2", "secret/plans/1", "plain"] {
        member.put(key, "value").await;
    }
    let (_, open) = http_get(&member.endpoint, "/debug/prefixes").await;
    let prefixes = |body: &str| -> Vec<String> {
        let list: Vec<Value> = serde_json::from_str(body).unwrap_or_else(|error| panic!("{error}: {body}"));
        list.iter().map(|one| one["prefix"].as_str().unwrap().to_owned()).collect()
    };
    assert_eq!(prefixes(&open), ["shop/prices", "secret/plans", ""]);
    assert!(open.contains("\"keys\":2,\"prefix\":\"shop/prices\",\"watchers\":0,\"writes\":"), "a line each: {open}");
    let [root, alice] = with_users(&member).await;
    let (head, body) = http_get(&member.endpoint, "/ui/history?after=0").await;
    assert!(head.starts_with("http/1.1 200"), "{head}");
    let history: Value = serde_json::from_str(&body).unwrap();
    assert_eq!((&history["interval_seconds"], &history["samples_max"]), (&10.into(), &360.into()));
    let lists = history.as_object().unwrap().values().filter_map(Value::as_array);
    let lengths: Vec<_> = lists.map(Vec::len).collect();
    assert!(lengths.len() > 20 && lengths.iter().all(|length| *length == lengths[0]), "{body}");
    assert!(!body.contains("secret"));
    assert_eq!(status(&member.endpoint, "/metrics").await, 200, "the history is no more open than this");

    assert_eq!(status(&member.endpoint, "/debug/member?id=1").await, 403);
    let (head, body) = http_get(&member.endpoint, "/debug/prefixes").await;
    assert!(head.starts_with("http/1.1 403") && body.contains("send the token"), "{head}{body}");
    assert_eq!(prefixes(&http_get_with_token(&member.endpoint, "/debug/prefixes", &alice).await.1), ["shop/prices"]);
    assert_eq!(
        prefixes(&http_get_with_token(&member.endpoint, "/debug/prefixes", &root).await.1),
        ["shop/prices", "secret/plans", ""]
    );
    for (token, code) in [("", 403), (&*alice, 403), (&*root, 200)] {
        let (head, _) = http_get_with_token(&member.endpoint, "/debug/load", token).await;
        assert!(head.starts_with(&format!("http/1.1 {code}")), "{head}");
    }
}

#[tokio::test]
async fn events_findings_and_rendering_need_a_login_and_settings_need_root() {
    let settings = [("unsafe-no-fsync", "true".into())].into_iter().collect();
    let member = TestServer::start_with(Config { enable_ui: true, settings, ..Config::for_test() }).await;
    let [root, alice] = with_users(&member).await;
    for request in ["GET /debug/events", "GET /debug/findings", "POST /debug/render"] {
        assert!(send(&member.endpoint, request, "", "").await.0.starts_with("http/1.1 403"), "{request}");
    }
    for (token, is_root) in [(&root, true), (&alice, false)] {
        let (head, body) = http_get_with_token(&member.endpoint, "/debug/findings", token).await;
        assert!(head.starts_with("http/1.1 200") && body.contains("--unsafe-no-fsync") == is_root, "{head}{body}");
    }
    let render = async |body: &str| send(&member.endpoint, "POST /debug/render", &alice, body).await;
    let rendered: Value = render(r#"{"previous":{"stored":"YQ=="},"value":{"text":"b"}}"#).await.1.parse().unwrap();
    assert_eq!(rendered["diff"], "@@ -1 +1 @@\n-a\n+b\n");
    for body in ["", "{}", r#"{"value":{"stored":"!"}}"#] {
        assert!(render(body).await.0.starts_with("http/1.1 400"), "{body}");
    }
}
