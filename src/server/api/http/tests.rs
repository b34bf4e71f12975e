//! Tests of the HTTP endpoints that compare whole responses as text.
//!
//! The expected responses were recorded from etcd 3.7.3 with curl, without `Date`. etcd lists its
//! health checks in random order.

use futures_util::FutureExt;
use http::header::{HOST, ORIGIN};
use http_body_util::BodyExt;
use kelson_base::logging::capture_logs;
use parking_lot::Mutex;

use super::*;

/// A [`Probe`] with canned results.
#[derive(Default)]
struct FakeMember {
    alarms: Mutex<Vec<pb::AlarmMember>>,
    leaderless: bool,
    learner: bool,
    linearizable_error: Option<&'static str>,
    warnings: Vec<String>,
    backup_error: Option<&'static str>,
    is_downgrading: bool,
}

impl Probe for FakeMember {
    fn is_auth_enabled(&self) -> bool {
        false
    }

    fn cluster_version(&self) -> String {
        if self.is_downgrading { "3.6.0" } else { "3.7.0" }.to_owned()
    }

    fn is_downgrading(&self) -> bool {
        self.is_downgrading
    }

    fn warnings(&self) -> Vec<String> {
        self.warnings.clone()
    }

    fn backup_status(&self) -> Result<String, String> {
        self.backup_error.map_or_else(|| Ok("4 s old".to_owned()), |error| Err(error.to_owned()))
    }

    fn has_leader(&self) -> bool {
        !self.leaderless
    }
    fn is_learner(&self) -> bool {
        self.learner
    }
    fn alarms(&self) -> Vec<pb::AlarmMember> {
        self.alarms.lock().clone()
    }
    fn linearizable_read(&self) -> CheckFuture<'_> {
        let result = self.linearizable_error.map_or(Ok(()), |error| Err(error.to_owned()));
        Box::pin(std::future::ready(result))
    }
    fn serializable_read(&self) -> CheckFuture<'_> {
        Box::pin(std::future::ready(Ok(())))
    }
    fn raft_status(&self) -> RaftStatus {
        RaftStatus { id: 10, term: 2, leader: 10, committed_index: 4, applied_index: 4 }
    }
    fn record_etcd_call(&self, _: u64, _: u64) {}
    fn cluster_id(&self) -> u64 {
        0xa7ef_944b_9571_1739
    }
    fn members(&self) -> Vec<pb::Member> {
        let url = || vec!["http://127.0.0.1:1".to_owned()];
        let started = pb::Member { id: 7, name: "a".into(), peer_ur_ls: url(), client_ur_ls: url(), is_learner: false };
        vec![started, pb::Member { id: 8, peer_ur_ls: url(), is_learner: true, ..Default::default() }]
    }
    fn hash_kv(&self, revision: i64) -> HashFuture<'_> {
        let hash = pb::HashKvResponse { header: None, hash: 5, compact_revision: -1, hash_revision: revision };
        let result = if revision > 4 { Err("mvcc: required revision is a future revision".into()) } else { Ok(hash) };
        Box::pin(std::future::ready(result))
    }
}

fn member_with_alarms(kinds: &[pb::AlarmType]) -> FakeMember {
    let alarms = kinds.iter().map(|kind| pb::AlarmMember { member_id: 5, alarm: *kind as i32 }).collect();
    FakeMember { alarms: Mutex::new(alarms), ..FakeMember::default() }
}

fn endpoints(member: FakeMember) -> HttpEndpoints {
    let config = Config::for_test();
    HttpEndpoints::for_clients(&config, Arc::new(member), Arc::new(Metrics::new(&config)))
}

/// Sends a request and renders the response: status, sorted headers, a blank line and the body.
async fn round_trip(endpoints: &HttpEndpoints, request: Request<()>) -> String {
    let response = endpoints.handle(request.map(|()| Bytes::new())).await;
    let mut lines = vec![response.status().as_u16().to_string()];
    let mut headers: Vec<_> =
        response.headers().iter().map(|(name, value)| format!("{name}: {}", value.to_str().unwrap())).collect();
    headers.sort();
    lines.extend(headers);
    let body = response.into_body().collect().await.unwrap().to_bytes();
    format!("{}\n\n{}", lines.join("\n"), std::str::from_utf8(&body).unwrap())
}

fn request(method: &str, uri: &str) -> Request<()> {
    Request::builder().method(method).uri(uri).body(()).unwrap()
}

/// Renders the response to `GET uri`.
async fn get(endpoints: &HttpEndpoints, uri: &str) -> String {
    round_trip(endpoints, request("GET", uri)).await
}

const TEXT: &str = "content-type: text/plain; charset=utf-8";
const NO_SNIFF: &str = "x-content-type-options: nosniff";

#[tokio::test]
async fn healthy_member_passes_all_checks() {
    let endpoints = endpoints(FakeMember::default());
    let healthy = format!("200\n{TEXT}\n\n{{\"health\":\"true\",\"reason\":\"\"}}");
    for uri in ["/health", "/health?serializable=true", "/health?exclude=NOSPACE", "/health?exclude="] {
        assert_eq!(get(&endpoints, uri).await, healthy, "{uri}");
    }
    let ok = |lines: &str| format!("200\n{TEXT}\n{NO_SNIFF}\n\n{lines}ok\n");
    for (uri, lines) in [
        ("/livez", ""),
        ("/livez?verbose", "[+]serializable_read ok\n"),
        ("/livez/serializable_read", ""),
        ("/readyz", ""),
        ("/readyz/linearizable_read?verbose", "[+]linearizable_read ok\n"),
        ("/readyz/backup?verbose", "[+]backup ok: 4 s old\n"),
        (
            "/readyz?verbose=false",
            "[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read ok\n[+]non_learner ok\n",
        ),
        (
            "/readyz?verbose&exclude=linearizable_read&exclude=foo",
            "[+]data_corruption ok\n[+]serializable_read ok\n[+]non_learner ok\n",
        ),
    ] {
        assert_eq!(get(&endpoints, uri).await, ok(lines), "{uri}");
    }
    let version = r#"{"etcdserver":"3.7.5","etcdcluster":"3.7.0","storage":"3.7.0"}"#;
    assert_eq!(get(&endpoints, "/version").await, format!("200\ncontent-type: application/json\n\n{version}"));
}

#[tokio::test]
async fn unknown_paths_and_methods_match_go_errors() {
    let endpoints = endpoints(FakeMember::default());
    let missing = format!("404\n{TEXT}\n{NO_SNIFF}\n\n404 page not found\n");
    for uri in ["/", "/nope", "/health/", "/livez/", "/livez/linearizable_read", "/readyz/nope", "/livezz", "/v2/keys"]
    {
        assert_eq!(get(&endpoints, uri).await, missing, "{uri}");
    }
    let not_allowed = format!("405\nallow: GET\n{TEXT}\n{NO_SNIFF}\n\nMethod Not Allowed\n");
    for (method, uri) in [("POST", "/health"), ("HEAD", "/health"), ("POST", "/livez"), ("PUT", "/version")] {
        assert_eq!(round_trip(&endpoints, request(method, uri)).await, not_allowed, "{method} {uri}");
    }
}

#[tokio::test]
async fn alarms_fail_health_checks_unless_excluded() {
    let full = endpoints(member_with_alarms(&[pb::AlarmType::Nospace]));
    let unhealthy =
        |reason: &str| format!("503\n{TEXT}\n{NO_SNIFF}\n\n{{\"health\":\"false\",\"reason\":\"{reason}\"}}\n");
    assert_eq!(get(&full, "/health").await, unhealthy("ALARM NOSPACE"));
    assert!(get(&full, "/health?exclude=NOSPACE").await.starts_with("200"));
    assert!(get(&full, "/readyz").await.starts_with("200"), "a full store is ready for reads");

    let corrupt = endpoints(member_with_alarms(&[pb::AlarmType::Nospace, pb::AlarmType::Corrupt]));
    assert_eq!(get(&corrupt, "/health?exclude=NOSPACE").await, unhealthy("ALARM CORRUPT"));
    assert!(get(&corrupt, "/health?exclude=NOSPACE&exclude=CORRUPT").await.starts_with("200"));
    assert_eq!(
        get(&corrupt, "/readyz/data_corruption").await,
        format!("503\n{TEXT}\n{NO_SNIFF}\n\n[-]data_corruption failed: alarm activated: CORRUPT\n\n")
    );
    assert!(get(&corrupt, "/readyz?exclude=data_corruption").await.starts_with("200"));
    assert!(get(&corrupt, "/livez").await.starts_with("200"));
}

#[tokio::test]
async fn member_without_quorum_is_live_but_not_ready() {
    let error = Some("etcdserver: request timed out");
    let lost = endpoints(FakeMember { leaderless: true, linearizable_error: error, ..FakeMember::default() });
    assert!(get(&lost, "/health").await.ends_with("{\"health\":\"false\",\"reason\":\"RAFT NO LEADER\"}\n"));
    assert!(get(&lost, "/health?serializable=true").await.starts_with("200"));
    assert!(get(&lost, "/livez").await.starts_with("200"));
    let lines = "[+]data_corruption ok\n[+]serializable_read ok\n[-]linearizable_read failed: etcdserver: request \
                 timed out\n[+]non_learner ok\n";
    assert_eq!(get(&lost, "/readyz").await, format!("503\n{TEXT}\n{NO_SNIFF}\n\n{lines}\n"));

    let late = endpoints(FakeMember { linearizable_error: Some("context deadline exceeded"), ..FakeMember::default() });
    assert!(get(&late, "/health").await.ends_with("\"reason\":\"RANGE ERROR:context deadline exceeded\"}\n"));
    let failing_backup = endpoints(FakeMember { backup_error: Some("disk full"), ..FakeMember::default() });
    assert!(get(&failing_backup, "/readyz/backup").await.ends_with("[-]backup failed: disk full\n\n"));
    assert!(get(&failing_backup, "/readyz").await.starts_with("200"), "backups do not affect readiness");
    let learner = endpoints(FakeMember { learner: true, ..FakeMember::default() });
    assert!(get(&learner, "/readyz").await.contains("[-]non_learner failed: not supported for learner\n"));
    assert!(get(&learner, "/health").await.starts_with("503"));
    assert!(get(&learner, "/health?serializable=true").await.starts_with("200"));
}

#[test]
fn failed_checks_log_etcd_messages() {
    let corrupt = endpoints(member_with_alarms(&[pb::AlarmType::Corrupt]));
    let log_of = |uri: &str| {
        let request = request("GET", uri).map(|()| Bytes::new());
        capture_logs(|| drop(corrupt.handle(request).now_or_never().expect("the fake probe is always ready")))
    };
    assert!(log_of("/health").contains("/health error"));
    assert!(log_of("/readyz").contains("Health check error"));
    assert_eq!(log_of("/livez"), "");
}

#[tokio::test]
async fn checks_are_counted() {
    let endpoints = endpoints(member_with_alarms(&[pb::AlarmType::Corrupt]));
    for uri in ["/readyz", "/livez", "/health", "/health?exclude=CORRUPT"] {
        get(&endpoints, uri).await;
    }
    let response = get(&endpoints, "/metrics").await;
    assert!(
        response.starts_with("200\ncontent-type: text/plain; version=0.0.4; charset=utf-8; escaping=underscores\n")
    );
    for line in [
        "etcd_server_healthcheck{name=\"data_corruption\",type=\"readyz\"} 0",
        "etcd_server_healthcheck{name=\"serializable_read\",type=\"livez\"} 1",
        "etcd_server_healthchecks_total{name=\"data_corruption\",status=\"error\",type=\"readyz\"} 1",
        "etcd_server_health_success 1",
        "etcd_server_health_failures 1",
    ] {
        assert!(response.lines().any(|actual| actual == line), "missing {line}");
    }
}

#[tokio::test]
async fn metrics_are_gzipped_when_accepted() {
    let endpoints = endpoints(FakeMember::default());
    let scrape = async |accepted: &str| {
        let mut request = request("GET", "/metrics").map(|()| Bytes::new());
        request.headers_mut().insert("accept-encoding", accepted.parse().unwrap());
        let response = endpoints.handle(request).await;
        let is_compressed = response.headers().contains_key("content-encoding");
        (is_compressed, response.into_body().collect().await.unwrap().to_bytes())
    };
    let (is_compressed, body) = scrape("deflate, gzip;q=0.5").await;
    let mut text = String::new();
    std::io::Read::read_to_string(&mut flate2::read::GzDecoder::new(&body[..]), &mut text).unwrap();
    assert!(is_compressed && text.contains("\npromhttp_metric_handler_requests_in_flight 1\n"));
    let (is_compressed, body) = scrape("gzip;q=0").await;
    let text = std::str::from_utf8(&body).unwrap();
    assert!(!is_compressed && text.contains("\npromhttp_metric_handler_requests_total{code=\"200\"} 1\n"), "{text}");
}

#[tokio::test]
async fn client_listener_checks_origin_and_host() {
    let config = Config {
        cors: vec!["http://good:80".into()],
        host_whitelist: vec!["127.0.0.1".into(), "foo.com".into()],
        ..Config::for_test()
    };
    let metrics = Arc::new(Metrics::new(&config));
    let endpoints = HttpEndpoints::for_clients(&config, Arc::new(FakeMember::default()), metrics.clone());
    let request_from = |method: &str, host: &str, origin: &str| {
        let mut request = request(method, "/version");
        request.headers_mut().insert(HOST, host.parse().unwrap());
        request.headers_mut().insert(ORIGIN, origin.parse().unwrap());
        request
    };
    let allowed = round_trip(&endpoints, request_from("GET", "foo.com:99", "http://good:80")).await;
    assert!(allowed.starts_with("200\n") && allowed.contains("\naccess-control-allow-origin: http://good:80\n"));
    let foreign = round_trip(&endpoints, request_from("GET", "127.0.0.1:2379", "http://bad")).await;
    assert!(foreign.starts_with("403\n") && !foreign.contains("access-control"));
    for method in ["GET", "OPTIONS"] {
        let misdirected = round_trip(&endpoints, request_from(method, "bar.com", "http://good:80")).await;
        assert!(misdirected.starts_with(&format!("421\n{TEXT}\n{NO_SNIFF}\n\nthe host \"bar.com\"")), "{misdirected}");
    }
    let options = round_trip(&endpoints, request_from("OPTIONS", "foo.com", "http://good:80")).await;
    assert!(options.starts_with("200\naccess-control-allow-headers") && options.ends_with("\n\n"));
    let open = HttpEndpoints::for_metrics(&Config::default(), Arc::new(FakeMember::default()), metrics);
    assert!(
        round_trip(&open, request_from("GET", "bar.com", "http://bad")).await.starts_with("404\n"),
        "metrics listeners do not serve /version"
    );
    let health = round_trip(&open, request("GET", "/health")).await;
    assert_eq!(health, format!("200\n{TEXT}\n\n{{\"health\":\"true\",\"reason\":\"\"}}"));
}

#[tokio::test]
async fn default_policy_allows_only_the_members_own_pages() {
    let metrics_url = kelson_base::config::Url::parse("http://0.0.0.0:2381").unwrap();
    let config = Config { listen_metrics_urls: vec![metrics_url], ..Config::for_test() };
    let endpoints =
        HttpEndpoints::for_clients(&config, Arc::new(FakeMember::default()), Arc::new(Metrics::new(&config)));
    for (host, origin, status) in [
        ("127.0.0.1:2379", "http://127.0.0.1:2379", "200"),
        ("etcd:2379", "http://etcd:2379", "200"),
        ("etcd.default.svc:2379", "http://etcd.default.svc:2379", "200"),
        ("behind-tls.example", "https://behind-tls.example", "200"),
        ("10.0.0.1:2379", "http://10.0.0.1:2381", "200"),
        ("10.0.0.1:2379", "http://10.0.0.2:2381", "403"),
        ("127.0.0.1:2379", "http://127.0.0.1:8080", "403"),
        ("127.0.0.1:2379", "https://other.example", "403"),
        ("127.0.0.1:2379", "null", "403"),
        ("rebound.example:2379", "http://rebound.example:2379", "403"),
        ("rebound.example.:2379", "http://rebound.example.:2379", "403"),
        ("rebound.example:2379", "http://rebound.example:2381", "403"),
    ] {
        let mut request = request("GET", "/version");
        request.headers_mut().extend([(HOST, host.parse().unwrap()), (ORIGIN, origin.parse().unwrap())]);
        assert_eq!(&round_trip(&endpoints, request).await[..3], status, "{origin} to {host}");
    }
}

#[tokio::test]
async fn debug_vars_reports_raft_status() {
    let response = get(&endpoints(FakeMember::default()), "/debug/vars").await;
    let (head, body) = response.split_once("\n\n").unwrap();
    assert_eq!(head, "200\ncontent-type: application/json; charset=utf-8");
    let variables: serde_json::Value = serde_json::from_str(body).unwrap();
    assert_eq!(
        variables["raft.status"],
        json!({"id": "a", "term": 2, "commit": 4, "lead": "a", "raftState": "StateLeader", "applied": 4})
    );
    assert!(variables["cmdline"].is_array() && variables["file_descriptor_limit"].is_number());
}

#[tokio::test]
async fn peer_listener_serves_etcd_peer_endpoints() {
    let metrics = Arc::new(Metrics::new(&Config::for_test()));
    let endpoints = HttpEndpoints::for_peers(Arc::new(FakeMember::default()), metrics);
    let version = round_trip(&endpoints, request("GET", "/version")).await;
    assert!(version.ends_with(r#"{"etcdserver":"3.7.5","etcdcluster":"3.7.0","storage":"3.7.0"}"#), "{version}");
    let id = "x-etcd-cluster-id: a7ef944b95711739";
    let members = concat!(
        r#"[{"clientURLs":["http://127.0.0.1:1"],"id":7,"name":"a","peerURLs":["http://127.0.0.1:1"]},"#,
        r#"{"id":8,"isLearner":true,"peerURLs":["http://127.0.0.1:1"]}]"#
    );
    let json = format!("200\ncontent-type: application/json\n{id}\n\n");
    assert_eq!(round_trip(&endpoints, request("GET", "/members")).await, format!("{json}{members}\n"));
    let downgrade = round_trip(&endpoints, request("GET", "/downgrade/enabled")).await;
    assert_eq!(downgrade, format!("200\ncontent-type: text/plain\n{id}\n\nfalse"));
    let member = FakeMember { is_downgrading: true, ..FakeMember::default() };
    let older = HttpEndpoints::for_peers(Arc::new(member), Arc::new(Metrics::new(&Config::for_test())));
    assert!(round_trip(&older, request("GET", "/downgrade/enabled")).await.ends_with("\ntrue"));
    let version = round_trip(&older, request("GET", "/version")).await;
    assert!(version.ends_with(r#"{"etcdserver":"3.7.5","etcdcluster":"3.6.0","storage":"3.6.0"}"#), "{version}");
    let hash = async |body: &'static str| {
        let request = request("GET", "/members/hashkv").map(|()| Bytes::from_static(body.as_bytes()));
        let response = endpoints.handle(request).await;
        let status = response.status().as_u16();
        (status, String::from_utf8(response.into_body().collect().await.unwrap().to_bytes().to_vec()).unwrap())
    };
    let response = r#"{"compact_revision":-1,"hash":5,"hash_revision":3,"header":{"revision":0}}"#;
    assert_eq!(hash(r#"{"revision":3}"#).await, (200, response.to_owned()));
    assert_eq!(hash("").await, (400, "error unmarshalling request\n".to_owned()));
    assert_eq!(hash(r#"{"revision":9}"#).await, (400, "mvcc: required revision is a future revision\n".to_owned()));
    assert!(round_trip(&endpoints, request("POST", "/members")).await.starts_with("405\n"));
    for path in ["/", "/health", "/readyz", "/metrics", "/debug/vars", "/debug/memory"] {
        assert!(round_trip(&endpoints, request("GET", path)).await.starts_with("404\n"), "{path}");
    }
}
