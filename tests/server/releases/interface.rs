//! The subcommands, flags, HTTP routes and metric names of releases up to 0.2.0 still exist.
//! `tests/fixtures/record_interface.py` recorded the lists from the releases' binaries.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

use serde_json::Value;
use test_support::command::stdout_of;
use test_support::member::{Member, start_all};
use test_support::port::free_url;
use test_support::wait::until;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::{FULLY_RECORDED, recorded_file};
use crate::helpers::KELSON;

/// A command on each line, followed by all its flags with a value of the right type.
const COMMANDS: &str = "commands.txt";
/// `LISTENER METHOD PATH STATUS`
const ROUTES: &str = "routes.txt";
/// `LISTENER PATH NAME [TYPE]`, or `reference NAME TYPE LABEL...`
const METRICS: &str = "metrics.txt";

/// Joins a list of the releases. Each has only the lines that no earlier release has.
fn recorded(list: &str) -> String {
    FULLY_RECORDED.map(|release| fs::read_to_string(recorded_file(release, list)).unwrap()).concat()
}

/// With `--help` last, a command parses its flags and does nothing else.
fn help(args: &[&str]) -> Output {
    Command::new(KELSON).args(args).arg("--help").env_clear().stdin(Stdio::null()).output().unwrap()
}

#[test]
fn every_subcommand_accepts_all_its_flags() {
    for line in recorded(COMMANDS).lines() {
        let args: Vec<_> = line.split(' ').collect();
        let (command, flags) = args.split_at(args.partition_point(|word| !word.starts_with('-')));
        let output = help(&args);
        assert!(output.status.success(), "kelson {command:?}: {}", String::from_utf8_lossy(&output.stderr));
        // An unknown subcommand may show its parent's help, and exit with 0.
        if let [parent @ .., _] = command
            && !parent.is_empty()
        {
            let is_named = String::from_utf8_lossy(&output.stdout).contains(&format!("kelson {}", command.join(" ")));
            assert!(
                is_named || output.stdout != help(parent).stdout,
                "kelson {command:?} shows the help of its parent"
            );
        }
        if !flags.is_empty() {
            let unknown = help(&[command, &["--no-such-flag=1"]].concat());
            assert!(!unknown.status.success(), "kelson {command:?} does not parse its flags before --help");
        }
    }
}

/// Everything that serves HTTP: two members, a gRPC proxy, a standby and `kelson dev`.
struct Servers {
    _members: [Member; 2],
    processes: Vec<Child>,
    urls: BTreeMap<&'static str, String>,
}

impl Servers {
    async fn start(directory: &Path) -> Self {
        let mut urls = BTreeMap::from(["metrics", "proxy", "standby"].map(|listener| (listener, free_url())));
        fs::write(directory.join("keys"), "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=").unwrap();
        let member = |name| {
            Member::new(KELSON, directory, name)
                .with_current_dir(directory)
                .with_flags(&["--metrics=extensive", "--enable-pprof", "--enable-ui"])
                .with_flags(&["--encryption-key-file=keys", "--backup-dir=backups"])
        };
        let mut members = [member("a").with_flags(&["--listen-metrics-urls", &urls["metrics"]]), member("b")];
        start_all(&mut members).await;
        urls.insert("client", members[0].client_url.clone());
        urls.insert("peer", members[0].peer_url.clone());
        let mut servers = Self { _members: members, processes: Vec::new(), urls: urls.clone() };
        let client = &urls["client"];
        let proxy = &urls["proxy"];
        await_route(client, "/readyz").await;
        await_route(client, "/readyz/backup").await;
        let address = proxy.trim_start_matches("http://");
        servers.spawn(directory, &format!("grpc-proxy start --endpoints={client} --listen-addr={address}"));
        await_route(proxy, "/health").await;
        stdout_of(
            KELSON,
            &["ctl", "--endpoints", proxy, "--dial-timeout=1m", "--command-timeout=1m", "put", "/a/b", "c"],
        );
        let standby = &urls["standby"];
        servers.spawn(
            directory,
            &format!("migrate --from={client} --standby --data-dir=standby --in-clear --listen-metrics-urls={standby}"),
        );
        await_route(standby, "/metrics").await;
        let dev = servers.spawn(directory, "dev --enable-ui").stdout.as_mut().unwrap();
        let line: Value = serde_json::from_str(&BufReader::new(dev).lines().next().unwrap().unwrap()).unwrap();
        servers.urls.insert("dev", line["control"].as_str().unwrap().to_owned());
        servers
    }

    fn spawn(&mut self, directory: &Path, args: &str) -> &mut Child {
        let mut command = Command::new(KELSON);
        command.args(args.split(' ')).env_clear().current_dir(directory).stdin(Stdio::null()).stdout(Stdio::piped());
        self.processes.push(command.spawn().unwrap());
        self.processes.last_mut().unwrap()
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for process in self.processes.iter_mut().rev() {
            process.kill().expect("it is our child");
            process.wait().expect("it is our child");
        }
    }
}

/// Sends a request; `None` if nothing listens. No POST changes anything: its body is malformed, or
/// creates a watch, which sends no response otherwise.
async fn request(url: &str, method: &str, path: &str) -> Option<TcpStream> {
    let address = url.trim_start_matches("http://");
    let body = match method {
        "POST" if path.ends_with("/watch") => r#"{"create_request":{"key":"eA=="}}"#,
        "POST" => "!",
        _ => "",
    };
    let headers = format!("host: {address}\r\nconnection: close\r\ncontent-length: {}", body.len());
    let mut stream = TcpStream::connect(address).await.ok()?;
    stream.write_all(format!("{method} {path} HTTP/1.1\r\n{headers}\r\n\r\n{body}").as_bytes()).await.ok()?;
    Some(stream)
}

/// Waits for a status, because a health check may fail for a moment on a busy machine.
async fn await_status(url: &str, method: &str, path: &str, status: &str) {
    let responds = async || {
        let Some(mut stream) = request(url, method, path).await else { return false };
        let mut start = [0; "HTTP/1.1 200".len()];
        stream.read_exact(&mut start).await.is_ok() && start.ends_with(status.as_bytes())
    };
    until(&format!("{method} {path} responds with {status}"), responds).await;
}

async fn await_route(url: &str, path: &str) {
    await_status(url, "GET", path, "200").await;
}

async fn scrape(url: &str, path: &str) -> String {
    let mut page = String::new();
    request(url, "GET", path).await.unwrap().read_to_string(&mut page).await.unwrap();
    page
}

#[tokio::test]
async fn every_route_responds_and_every_metric_is_exported() {
    let directory = tempfile::tempdir().unwrap();
    let servers = Servers::start(directory.path()).await;
    for line in recorded(ROUTES).lines() {
        let [listener, method, path, status] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
        await_status(&servers.urls[listener], method, path, status).await;
    }
    let metrics = recorded(METRICS);
    let mut pages = BTreeMap::new();
    for line in metrics.lines().filter(|line| !line.starts_with("reference ")) {
        let [listener, path, family] = line.splitn(3, ' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
        let wanted = if family.contains(' ') { format!("# TYPE {family}\n") } else { format!("\n{family} ") };
        let url = &servers.urls[listener];
        if !pages.get(listener).is_some_and(|page: &String| page.contains(&wanted)) {
            // Some metrics appear with the first event that they count.
            until(line, async || scrape(url, path).await.contains(&wanted)).await;
            pages.insert(listener, scrape(url, path).await);
        }
    }
}

/// This covers the metrics that appear only after rare events. `cargo test --lib reference` checks
/// that the page is what the metrics registry generates.
#[test]
fn every_metric_keeps_its_type_and_labels() {
    let page = include_str!("../../../docs/src/reference/metrics.md");
    for line in recorded(METRICS).lines().filter_map(|line| line.strip_prefix("reference ")) {
        let [name, kind, ref labels @ ..] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
        let start = format!("| `{name}` | {kind} | ");
        let row = page.lines().find_map(|row| row.strip_prefix(&start)).unwrap_or_else(|| panic!("no {kind} {name}"));
        let found = row.split('|').next().unwrap();
        assert!(labels.iter().all(|label| found.contains(&format!("`{label}`"))), "{line}: {found}");
    }
}
