//! One process of a replicated application. Each process embeds a member, campaigns to lead the
//! application, and watches the configuration. The leader writes its name to `config/primary`.
//!
//! The application's leader is independent of the Raft leader.

use std::collections::BTreeMap;
use std::time::Duration;

use etcd_client::{Channel, Client, Compare, CompareOp, EventType, GetOptions, KeyValue, Txn, TxnOp, WatchOptions};
use kelson::config::Url;
use kelson::{Config, Server};
use tokio::time::{sleep, timeout};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const USAGE: &str = "usage: replica NAME DATA_DIR NAME=PEER_URL,NAME=PEER_URL,...";
const CONFIG_PREFIX: &str = "config/";
const LEASE_TTL_SECONDS: i64 = 5;
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(500);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [name, data_dir, members] = &args[..] else { return Err(USAGE.into()) };
    let config = configure(name, data_dir, members)?;
    println!("waiting for a quorum");
    let server = Server::start(config).await?;
    let client = Client::from_channel(Channel::Tonic(server.channel()), None).await?;

    let outcome: Result<()> = tokio::select! {
        never = retry("election", || run_session(client.clone(), name)) => match never {},
        never = retry("watch", || watch_config(client.clone())) => match never {},
        () = print_status(&server) => Err(server.failed().await.into()),
        signal = tokio::signal::ctrl_c() => signal.map_err(Into::into),
    };
    if outcome.is_ok() {
        server.shutdown().await;
    }
    outcome
}

fn configure(name: &str, data_dir: &str, members: &str) -> Result<Config> {
    let mut initial_cluster = BTreeMap::new();
    for member in members.split(',') {
        let (name, url) = member.split_once('=').ok_or(USAGE)?;
        initial_cluster.insert(name.to_owned(), vec![Url::parse(url)?]);
    }
    let peer_urls = initial_cluster.get(name).ok_or("NAME is not in the list of members")?.clone();
    Ok(Config {
        name: name.to_owned(),
        listen_peer_urls: peer_urls.clone(),
        initial_advertise_peer_urls: peer_urls,
        initial_cluster,
        ..Config::embedded(data_dir)
    })
}

/// Restarts `task` whenever it fails, as it may during a Raft election.
async fn retry<F: Future<Output = Result<!>>>(label: &str, task: impl Fn() -> F) -> ! {
    loop {
        let Err(error) = task().await;
        eprintln!("{label}: {error}; retrying");
        sleep(RETRY_DELAY).await;
    }
}

/// Prints each change of the member's status, until the member stops.
async fn print_status(server: &Server) {
    let mut changes = server.subscribe();
    while let Some(status) = changes.next().await {
        println!("member: {:?}, ready: {}", status.role, status.is_ready);
    }
}

/// Campaigns and then leads, for as long as one lease can be renewed.
async fn run_session(mut client: Client, name: &str) -> Result<!> {
    let lease = client.lease_grant(LEASE_TTL_SECONDS, None).await?.id();
    tokio::select! {
        lost = renew(client.clone(), lease) => lost,
        lost = lead(client, name, lease) => lost,
    }
}

async fn renew(mut client: Client, lease: i64) -> Result<!> {
    let (mut requests, mut responses) = timeout(RENEWAL_TIMEOUT, client.lease_keep_alive(lease)).await??;
    loop {
        sleep(RENEWAL_INTERVAL).await;
        requests.keep_alive().await?;
        let response = timeout(RENEWAL_TIMEOUT, responses.message()).await??;
        if response.is_none_or(|response| response.ttl() <= 0) {
            return Err("the lease has expired".into());
        }
    }
}

async fn lead(mut client: Client, name: &str, lease: i64) -> Result<!> {
    let leader = client.campaign("election", name, lease).await?.take_leader().ok_or("no leader key")?;
    // Fencing: a paused process can lose its lease without noticing, so every write of a leader
    // must check that its key still exists.
    let is_leader = Compare::create_revision(leader.key(), CompareOp::Equal, leader.rev());
    let write = Txn::new().when([is_leader]).and_then([TxnOp::put("config/primary", name, None)]);
    if !client.txn(write).await?.succeeded() {
        return Err("lost the leadership".into());
    }
    println!("leading");
    // The leader's work goes here. It is cancelled when a renewal fails.
    std::future::pending().await
}

/// Reads the configuration, then watches it from the next revision so that no change is missed.
async fn watch_config(mut client: Client) -> Result<!> {
    let current = client.get(CONFIG_PREFIX, Some(GetOptions::new().with_prefix())).await?;
    current.kvs().iter().for_each(print_setting);
    let revision = current.header().ok_or("no header")?.revision();
    let options = WatchOptions::new().with_prefix().with_start_revision(revision + 1);
    let mut watch = client.watch(CONFIG_PREFIX, Some(options)).await?;
    // A compaction can cancel the watch. The retry then reads the configuration again.
    while let Some(response) = watch.message().await?.filter(|response| !response.canceled()) {
        for event in response.events() {
            let setting = event.kv().ok_or("no key")?;
            match event.event_type() {
                EventType::Put => print_setting(setting),
                EventType::Delete => println!("{} was deleted", setting.key().escape_ascii()),
            }
        }
    }
    Err("the watch has ended".into())
}

fn print_setting(setting: &KeyValue) {
    println!("{} = {}", setting.key().escape_ascii(), setting.value().escape_ascii());
}
