//! Access to the HTTP endpoints: web origins, WebSocket handshakes, client certificates, key names.

use std::path::Path;
use std::process::Command;

use kelson::config::{TlsConfig, Url};
use kelson::{Config, Server};
use kelson_base::proto::etcdserverpb::kv_client::KvClient;
use test_support::authority::Authority;
use test_support::port::free_url;
use test_support::route::Route;

use crate::api::gateway::{Http, ResponseHead};
use crate::helpers::KELSON;
use crate::helpers::grpc::put;
use crate::helpers::test_server::TestServer;
use crate::operations::process_lifecycle::{first_line, start};

const KEY_A: &str = r#"{"key":"YQ=="}"#;
const NONCE: &str = "dGhlIHNhbXBsZSBub25jZQ==";

async fn send(endpoint: &str, line: &str, headers: &[(&str, &str)], body: &str) -> ResponseHead {
    let mut http = Http::to(endpoint).await;
    http.send(line, headers, body).await;
    http.head().await
}

fn handshake<'a>(version: &'a str, key: &'a str, origin: &'a str) -> [(&'a str, &'a str); 5] {
    [
        ("connection", "upgrade"),
        ("upgrade", "websocket"),
        ("sec-websocket-version", version),
        ("sec-websocket-key", key),
        ("origin", origin),
    ]
}

/// Returns the statuses of a write, a WebSocket handshake and a GET from one origin.
async fn statuses(endpoint: &str, origin: &str) -> [u16; 3] {
    [
        send(endpoint, "POST /v3beta/kv/put", &[("origin", origin)], KEY_A).await.status,
        send(endpoint, "GET /v3/watch", &handshake("13", NONCE, origin), "").await.status,
        send(endpoint, "GET /debug/report", &[("origin", origin)], "").await.status,
    ]
}

#[tokio::test]
async fn an_invalid_websocket_handshake_is_rejected() {
    let member = TestServer::start().await;
    for (method, version, key, status) in [
        ("GET", "8, 13", NONCE, 101),
        ("GET", "13", "dGhlIHNhbXBsZSBub25jZR==", 101),
        ("GET", "8", NONCE, 400),
        ("GET", "", NONCE, 400),
        ("GET", "13", "c2hvcnQ=", 400),
        ("POST", "13", NONCE, 405),
    ] {
        let head =
            send(&member.endpoint, &format!("{method} /v3/watch"), &handshake(version, key, "http://localhost"), "")
                .await;
        let expected = (status, (status != 101).then_some("13"));
        assert_eq!((head.status, head.header("sec-websocket-version")), expected, "{method} {version} {key}");
    }
}

#[tokio::test]
async fn foreign_origins_are_rejected_by_default() {
    let member = TestServer::start_with(Config::for_test()).await;
    assert_eq!(statuses(&member.endpoint, "https://other.test").await, [403; 3]);
    assert_eq!(member.get("a").await, None);
    assert_eq!(statuses(&member.endpoint, "http://localhost").await, [200, 101, 200]);
}

#[tokio::test]
async fn a_restricted_cors_list_guards_writes_and_websockets() {
    let member = TestServer::start_with(Config { cors: vec!["http://app.test".into()], ..Config::for_test() }).await;
    for origin in ["http://other.test", "http://app.test:81", "https://app.test", "http://localhost:1", "null"] {
        assert_eq!(statuses(&member.endpoint, origin).await, [403; 3], "{origin}");
    }
    assert_eq!(member.get("a").await, None);
    // The requests are addressed to `localhost`.
    for origin in ["http://app.test", "http://localhost"] {
        assert_eq!(statuses(&member.endpoint, origin).await, [200, 101, 200], "{origin}");
    }
}

#[tokio::test]
async fn dev_accepts_only_its_own_pages_and_the_cors_list() {
    for (flag, is_allowed) in [("--members=2", false), ("--cors=http://app.test", true), ("--cors=*", true)] {
        let (_process, mut stdout) = start(Command::new(KELSON).args(["dev", flag]));
        let line = first_line(&mut stdout);
        let endpoint = line["endpoint"].as_str().unwrap();
        assert_eq!(statuses(endpoint, "http://app.test").await, if is_allowed { [200, 101, 200] } else { [403; 3] });
        let rebound = send(endpoint, "POST http://app.test/v3/kv/put", &[("origin", "http://app.test")], KEY_A).await;
        assert_eq!(rebound.status == 200, is_allowed, "a foreign name that resolves to the member");
        assert_eq!(statuses(endpoint, "http://127.0.0.1:1").await == [403; 3], flag != "--cors=*");
        assert_eq!(send(endpoint, "POST /v3/kv/put", &[], KEY_A).await.status, 200);
        for own in line["endpoints"].as_array().unwrap().iter().chain([&line["control"]]) {
            for host in ["127.0.0.1", "localhost"] {
                let origin = own.as_str().unwrap().replace("127.0.0.1", host);
                let head = send(endpoint, "POST /v3/kv/put", &[("origin", &origin)], KEY_A).await;
                assert!(head.status == 200 && head.header("access-control-allow-origin").is_some(), "{origin}");
            }
        }
    }
}

/// Returns a configuration that requires client certificates, and a client with the common name `root`.
pub fn mutual_tls(directory: &Path) -> (Config, Route) {
    let authority = Authority::new("ca");
    let ca = directory.join("ca.crt");
    std::fs::write(&ca, authority.pem()).unwrap();
    let (cert, key) = authority.issue("server", &["127.0.0.1"]).write(directory, "server");
    let client_tls = TlsConfig {
        cert_file: Some(cert),
        key_file: Some(key),
        trusted_ca_file: Some(ca),
        client_cert_auth: true,
        ..TlsConfig::default()
    };
    let listen_client_urls = Url::parse_list("https://127.0.0.1:0").unwrap();
    let route = Route::tls(&[&authority], Some(&authority.issue("root", &[])));
    (Config { client_tls, listen_client_urls, ..Config::for_test() }, route)
}

#[tokio::test]
async fn the_gateway_uses_the_token_and_ignores_the_common_name() {
    let directory = tempfile::tempdir().unwrap();
    let (config, route) = mutual_tls(directory.path());
    let server = Server::start(config).await.unwrap();
    let url = |path: &str| format!("{}/v3/{path}", server.client_endpoint());
    let [root, guest] = ["root", "guest"].map(|name| format!(r#"{{"name":"{name}","password":"p"}}"#));
    let grant = r#"{"user":"root","role":"root"}"#;
    for (path, body) in [("user/add", &*root), ("user/add", &*guest), ("user/grant", grant), ("enable", "{}")] {
        assert_eq!(route.http(&url(&format!("auth/{path}")), &[], body).await.0, 200, "{path}");
    }
    for (login, status) in [(root, 200), (guest, 403)] {
        let (_, body) = route.http(&url("auth/authenticate"), &[], &login).await;
        let body: serde_json::Value = serde_json::from_str(&body).unwrap();
        let token = [("authorization", body["token"].as_str().unwrap())];
        assert_eq!(route.http(&url("kv/put"), &token, KEY_A).await.0, status, "{login}");
    }
    let (status, body) = route.http(&url("kv/put"), &[], KEY_A).await;
    assert!(status == 400 && body.contains("user name is empty"), "{body}");
}

#[tokio::test]
async fn key_names_need_the_client_certificate_on_every_route() {
    let directory = tempfile::tempdir().unwrap();
    let (config, route) = mutual_tls(directory.path());
    let (metrics, http, secure) = (free_url(), free_url(), free_url().replace("http", "https"));
    let config = Config {
        listen_metrics_urls: Url::parse_list(&format!("{metrics},{secure}")).unwrap(),
        listen_client_http_urls: Url::parse_list(&http).unwrap(),
        enable_grpc_gateway: false,
        enable_ui: true,
        ..config
    };
    let server = Server::start(config).await.unwrap();
    KvClient::new(route.channel(&server.client_endpoint())).put(put("/customers/acme/plan", "")).await.unwrap();
    assert!(route.http(&format!("{secure}/metrics"), &[], "").await.1.contains("acme"));
    for listener in [metrics, http] {
        for path in
            ["metrics", "debug/prefixes", "debug/usage", "debug/load", "debug/report", "debug/memory", "ui/history"]
        {
            let (_, body) = Route::default().http(&format!("{listener}/{path}"), &[], "").await;
            assert!(!body.contains("acme"), "{path}");
            assert_eq!(body.contains("etcd_server_has_leader 1"), path == "metrics");
        }
    }
}

#[tokio::test]
async fn key_names_are_escaped_and_labels_are_capped() {
    let member = TestServer::start().await;
    member.put(&format!("/\x1b[2J\x07\r\0\u{9b}{}/key", "x".repeat(3000)), "").await;
    let get = async |path: &str| Route::default().http(&format!("{}/{path}", member.endpoint), &[], "").await.1;
    let (metrics, prefixes) = (get("metrics").await, get("debug/prefixes").await);
    for body in [&metrics, &prefixes] {
        assert!(body.contains("[2J") && !body.replace('\n', "").contains(char::is_control));
    }
    assert!(!metrics.contains(&"x".repeat(128)));
}
