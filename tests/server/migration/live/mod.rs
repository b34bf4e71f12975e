//! Tests of `kelson migrate --to` as a trial and as a switch, and the set-up that they share.
//!
//! The source is kelson, and also etcd if it is installed; see `test_support::etcd`.

mod refusals;
mod switch;
mod trial;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use kelson_base::proto::etcdserverpb as pb;
use test_support::command::{spawn, stdout_of};
use test_support::etcd::etcd_dir;
use test_support::member::Member;
use test_support::port::free_url;
use test_support::scratch::Scratch;
use test_support::wait::until;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::Status;

use crate::helpers::KELSON;
use crate::helpers::clients::Connect;
use crate::helpers::dataset::{KEEP_REVISION, StoreClient};

const FAST_HASHES: &[&str] = &["--bcrypt-cost=4"];
const ROOT: &[&str] = &["--user", "root:secret"];

fn source_programs() -> Vec<PathBuf> {
    [Some(PathBuf::from(KELSON)), etcd_dir().map(|etcd_tools| etcd_tools.join("etcd"))].into_iter().flatten().collect()
}

/// Starts a source that holds one key.
async fn start_source(program: &Path, scratch: &Scratch) -> Member {
    let source = Member::on_data_dir(program, scratch.path("source")).with_flags(FAST_HASHES).started().await;
    source.connect().await.put("/first", b"1", 0).await;
    source
}

/// Starts a kelson member from a snapshot of `source`, restored with `flags`.
async fn start_target(source: &Member, scratch: &Scratch, flags: &[&str]) -> Member {
    let file = scratch.path("snapshot.db");
    let dir = scratch.path("target");
    stdout_of(KELSON, &[&["snapshot", "save", &file, "--endpoints", &source.client_url], ROOT].concat());
    stdout_of(KELSON, &[&["snapshot", "restore", &file, "--data-dir", &dir, KEEP_REVISION], flags].concat());
    Member::on_data_dir(KELSON, &dir).with_flags(FAST_HASHES).started().await
}

async fn try_put(client: &StoreClient, key: &str) -> Result<i64, Status> {
    let put = pb::PutRequest { key: key.to_owned().into(), ..Default::default() };
    Ok(client.kv().put(put).await?.into_inner().header.unwrap().revision)
}

async fn grant(client: &StoreClient, id: i64, ttl: i64) {
    client.lease().lease_grant(pb::LeaseGrantRequest { id, ttl }).await.unwrap();
}

async fn compact(client: &StoreClient, revision: i64) {
    client.kv().compact(pb::CompactionRequest { revision, physical: false }).await.unwrap();
}

async fn key_count(client: &StoreClient) -> i64 {
    client.all_at(0).await.unwrap().count
}

async fn scrape(url: &str, metric: &str) -> Option<i64> {
    let mut stream = TcpStream::connect(url.strip_prefix("http://")?).await.ok()?;
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await.ok()?;
    let mut page = String::new();
    stream.read_to_string(&mut page).await.ok()?;
    page.lines().find_map(|line| line.strip_prefix(&format!("{metric} "))?.parse().ok())
}

/// A running `kelson migrate`, killed on drop.
struct Migration {
    child: Child,
    log_path: String,
    metrics_url: String,
}

impl Drop for Migration {
    fn drop(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
        println!("{}", self.log());
    }
}

impl Migration {
    fn start(scratch: &Scratch, from: &str, to: &str, flags: &[&str]) -> Self {
        let log_path = scratch.path("migrate.log");
        let metrics_url = free_url();
        let mut command = Command::new(KELSON);
        command.args(["migrate", "--from", from, "--to", to, "--verify-interval=1s"]).args(flags);
        command.args(["--listen-metrics-urls", &metrics_url]).stderr(fs::File::create(&log_path).unwrap());
        Self { child: spawn(&mut command), log_path, metrics_url }
    }

    fn log(&self) -> String {
        fs::read_to_string(&self.log_path).unwrap()
    }

    async fn wait_for_log(&self, text: &str) {
        until(text, || async { self.log().contains(text) }).await;
    }

    async fn metric(&self, name: &str) -> Option<i64> {
        scrape(&self.metrics_url, &format!("kelson_standby_{name}")).await
    }

    async fn wait_until_verified(&self, revision: i64) {
        until("a verified copy", || async { self.metric("verified_revision").await >= Some(revision) }).await;
    }

    /// Waits for the process to fail, and returns its log.
    async fn failure(mut self) -> String {
        until("the exit", || std::future::ready(self.child.try_wait().unwrap().is_some())).await;
        assert!(!self.child.wait().unwrap().success());
        self.log()
    }
}
