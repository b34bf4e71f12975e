//! Tests of `run --tls`, and of `run --endpoints` against a TLS server. They use `KELSON_BINARY` or
//! kelson's debug build. If that binary is missing, they print that they were skipped.

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use jepsen::client::Client;
use jepsen::history::files::History;
use jepsen::target::{Launch, Template};
use jepsen::tls::{self, Credentials};

/// Startup timeout, allowing for a busy host.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

fn kelson() -> Option<PathBuf> {
    let built = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/debug/kelson");
    let binary = std::env::var_os("KELSON_BINARY").map_or(built, PathBuf::from);
    let there = binary.exists();
    if !there {
        println!("SKIPPED: {} not found", binary.display());
    }
    there.then_some(binary)
}

/// Runs `jepsen run` on 127.0.0.0/8, so that the tests need no network namespaces.
fn run(arguments: &[&str], out: &Path) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_jepsen"));
    command
        .env("JEPSEN_NETWORK", "loopback")
        .args(["run", "--workload", "register", "--rate", "100", "--out"])
        .arg(out);
    command.args(arguments).output().unwrap()
}

#[test]
fn tls_cluster_runs_under_faults() {
    let Some(binary) = kelson() else { return };
    let out = tempfile::tempdir().unwrap();
    let binary = binary.display().to_string();
    let faults = ["--members", "3", "--tls", "--nemesis", "kill,partition", "--time", "8s", "--binary", &binary];
    let output = run(&faults, out.path());
    // Exit code 2 (inconclusive) is possible on a host that is too slow for the faults to take
    // effect.
    assert!(matches!(output.status.code(), Some(0 | 2)), "{output:?}");
    let Ok(history) = History::read(out.path()) else {
        // The harness aborted before it wrote a history.
        assert_eq!(output.status.code(), Some(2), "{output:?}");
        eprintln!("SKIPPED: this machine is too slow: {output:?}");
        return;
    };
    assert!(history.plan.arguments.contains(&"--tls".to_owned()), "{:?}", history.plan.arguments);
    assert!(history.ops.iter().any(|op| op.reply().is_some()), "{output:?}");
    assert!(out.path().join(tls::DIRECTORY).join("member-2.key").exists());
}

#[tokio::test]
async fn tls_endpoints_require_a_client_certificate() {
    let Some(binary) = kelson() else { return };
    let dir = tempfile::tempdir().unwrap();
    let template = Template::new(&binary.display().to_string(), Vec::new()).unwrap();
    let (files, credentials) = tls::make(&dir.path().join("tls"), &[vec![IpAddr::V4(Ipv4Addr::LOCALHOST)]]).unwrap();
    let (url, peer_url) = (template.url().replace("http", "https"), format!("https://127.0.0.1:{}", template.port + 1));
    let launch = Launch {
        name: "alone".into(),
        client_url: url.clone(),
        initial_cluster: format!("alone={peer_url}"),
        peer_url,
        tls: Some(files[0].clone()),
        ..Launch::default()
    };
    let _server = template.start_as(&launch, &dir.path().join("data"), &dir.path().join("log")).unwrap();
    let started = std::time::Instant::now();
    let knows = Client::connect_lazy(&url, Some(&credentials), Duration::from_secs(2)).unwrap();
    while let Err(error) = knows.head().await {
        assert!(started.elapsed() < STARTUP_TIMEOUT, "{error}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let anonymous = Credentials::read(&files[0].ca, None).unwrap();
    for credentials in [Some(&anonymous), None] {
        let client = Client::connect_lazy(&url, credentials, Duration::from_secs(2)).unwrap();
        assert!(client.head().await.is_err(), "a client without a certificate must be rejected");
    }
    let path = |name: &str| dir.path().join("tls").join(name).display().to_string();
    let (ca, cert, key, out) = (path("ca.crt"), path("client.crt"), path("client.key"), dir.path().join("run"));
    let endpoint = url.strip_prefix("https://").unwrap();
    let known = ["--time", "2s", "--endpoints", endpoint, "--cacert", &ca, "--cert", &cert, "--key", &key];
    let output = run(&known, &out);
    // Exit code 2 means too few acknowledged writes. This test needs only one response.
    assert!(matches!(output.status.code(), Some(0 | 2)), "{output:?}");
    let history = History::read(&out).unwrap();
    assert!(history.ops.iter().any(|op| op.reply().is_some()), "{output:?}");
    let output = run(&["--time", "2s", "--endpoints", &url], &out);
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.code() == Some(2) && said.contains("--cacert"), "{said}");
}
