//! Tests that the log, the metrics, `check-config` and `explain` announce expiring certificates.

use std::process::Command;

use rcgen::{CertificateParams, date_time_ymd};
use test_support::authority::Authority;
use test_support::member::Member;
use test_support::wait::until;
use time::{Duration, OffsetDateTime};

use crate::helpers::KELSON;
use crate::operations::status_page::http_get;

fn stdout(command: &mut Command) -> String {
    String::from_utf8(command.output().unwrap().stdout).unwrap()
}

/// Returns the common names in the expiry metric.
async fn exported(member: &Member) -> Vec<String> {
    let (_, metrics) = http_get(&member.client_url, "/metrics").await;
    let series = metrics.lines().filter(|line| line.starts_with("kelson_certificate_expiry_timestamp_seconds{"));
    series.map(|line| line.split('"').nth(1).unwrap().to_owned()).collect()
}

#[tokio::test]
async fn chains_and_bundles_are_announced_and_the_metric_follows_the_pair_in_use() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let in_days = |days| {
        move |params: &mut CertificateParams| {
            params.not_after = OffsetDateTime::now_utc() + Duration::days(days) + Duration::hours(12);
        }
    };
    let authority = Authority::new_with("ca", in_days(31));
    let old = Authority::new_with("old", |params| params.not_after = date_time_ymd(2020, 1, 1));
    std::fs::write(root.join("ca.crt"), authority.pem() + &old.pem()).unwrap();
    let mut peer = authority.issue("peer", &["127.0.0.1"]);
    peer.cert += &Authority::new_with("link", in_days(20)).pem();
    peer.write(root, "peer");
    authority.issue_with("dialer", &[], in_days(10)).write(root, "dialer");
    let files = [
        ("trusted-ca", "ca.crt"),
        ("cert", "peer.crt"),
        ("key", "peer.key"),
        ("client-cert", "dialer.crt"),
        ("client-key", "dialer.key"),
    ];
    let flags = files.map(|(flag, file)| format!("--peer-{flag}-file={}", root.join(file).display()));
    let mut member = Member::new(KELSON, root, "a").with_schemes("http", "https").with_flags(&flags);
    member.start("", "");
    member.ready().await;

    let checked = stdout(
        Command::new(KELSON)
            .current_dir(root)
            .args(["check-config", "--listen-peer-urls=https://127.0.0.1:1"])
            .args(&flags),
    );
    let explained = stdout(Command::new(KELSON).args(["explain", "--time=10ms", "-w=json", &member.client_url]));
    let findings =
        serde_json::from_str::<serde_json::Value>(&explained).unwrap()["clusters"][0]["findings"].to_string();
    for text in [member.log(), checked, findings] {
        assert_eq!(text.matches("a certificate of").count(), 3, "{text}");
        assert!(text.contains("--peer-trusted-ca-file has expired"), "{text}");
        assert!(text.contains("--peer-cert-file expires in 20 days"), "{text}");
        assert!(text.contains("--peer-client-cert-file expires in 10 days"), "{text}");
    }
    assert_eq!(exported(&member).await, ["ca", "dialer", "link", "old", "peer"]);

    // No handshake follows. The dialer's new certificate lacks its key, so the old one stays in use.
    std::fs::write(root.join("dialer.crt"), authority.issue("unused", &[]).cert).unwrap();
    authority.issue("renewed", &["127.0.0.1"]).write(root, "peer");
    std::fs::write(root.join("ca.crt"), authority.pem()).unwrap();
    until("the reload", async || exported(&member).await == ["ca", "dialer", "renewed"]).await;
}
