//! Overload tests. In each attack, a few hostile clients stress a server while a well-behaved
//! client sends puts and gets on its own connection. The result is that client's latency, and
//! whether the term changed.
//!
//! Each kind of attack has its own file. All write raw HTTP/2 frames through `wire`, because no
//! client library would send this traffic. `jepsen siege` calls [`run`]. The hostile-client nemeses
//! run [`attack`] in a child process.

mod cancels;
mod connections;
mod lists;
mod metrics;
mod probe_client;
mod raw_connection;
mod settings;
mod snapshots;
mod statuses;
mod store;
mod strangers;
mod txns;
mod unfinished;
mod victim;
mod watches;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::Context;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::client::Client;
use crate::verdict::Verdict;
pub use probe_client::{ProbeClient, ProbeResults};
pub(crate) use raw_connection::{RawConnection, framed};
pub use store::{LARGE_KEYS, PREFIX, fill};
pub use victim::Victim;

/// Limits on the p99 and maximum latency of the well-behaved client.
const P99_MAX: Duration = Duration::from_millis(250);
const LATENCY_MAX: Duration = Duration::from_secs(1);
/// Timeout of all requests that are not part of an attack.
const DEADLINE: Duration = Duration::from_secs(10);
/// Pause between attacks, to let the server settle.
const PAUSE: Duration = Duration::from_secs(2);
/// Interval between the progress lines of [`attack`].
const REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// Time limit for the server to respond again after an attack.
const RECOVERY_MAX: Duration = Duration::from_secs(120);

/// A pattern of hostile traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attack {
    /// Read-only transactions of 128 sorted ranges over 100,000 keys; four clients.
    ReadTxns,
    /// Like `ReadTxns`, with a put in the unused branch so that they go through the Raft log; two
    /// clients.
    WriteTxns,
    /// Transactions of 128 comparisons over 100,000 keys each; two clients.
    Compares,
    /// 400 concurrent lists of 10,000 keys on one connection.
    Lists,
    /// 12 lists of 150 MB and 1,000 of 11 MB that are never read.
    UnreadLists,
    /// 2 connections with 2,000 open streams each, whose flow-control windows change constantly.
    Settings,
    /// 1,500 concurrent requests for `/metrics`.
    Metrics,
    /// 4,000 concurrent requests for `/metrics` whose responses are never read.
    UnreadMetrics,
    /// 6 connections with 100 unread snapshots each.
    Snapshots,
    /// 20,000 Status calls whose responses are never read.
    UnreadStatuses,
    /// 1,500 idle connections to the client port.
    Connections,
    /// 1,500 idle connections to the peer port.
    PeersPort,
    /// 64 connections to the peer port, each with 100 vote requests that impersonate a member.
    Strangers,
    /// 8 connections with 64 incomplete puts each.
    Unfinished,
    /// 4,000 unread watches over the full history of 100,000 keys.
    UnreadWatches,
    /// One client that connects, sends 200 puts, cancels each at once, closes, and repeats.
    Cancels,
}

impl Attack {
    /// All attacks.
    pub const ALL: [Self; 16] = [
        Self::ReadTxns,
        Self::WriteTxns,
        Self::Compares,
        Self::Lists,
        Self::UnreadLists,
        Self::Settings,
        Self::Metrics,
        Self::UnreadMetrics,
        Self::Snapshots,
        Self::UnreadStatuses,
        Self::Connections,
        Self::PeersPort,
        Self::Strangers,
        Self::Unfinished,
        Self::UnreadWatches,
        Self::Cancels,
    ];

    /// Returns the name used on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::ReadTxns => "read-txns",
            Self::WriteTxns => "write-txns",
            Self::Compares => "compares",
            Self::Lists => "lists",
            Self::UnreadLists => "unread-lists",
            Self::Settings => "settings",
            Self::Metrics => "metrics",
            Self::UnreadMetrics => "unread-metrics",
            Self::Snapshots => "snapshots",
            Self::UnreadStatuses => "unread-statuses",
            Self::Connections => "connections",
            Self::PeersPort => "peers-port",
            Self::Strangers => "strangers",
            Self::Unfinished => "unfinished",
            Self::UnreadWatches => "unread-watches",
            Self::Cancels => "cancels",
        }
    }

    /// Looks up an attack by name.
    pub fn of(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|attack| attack.name() == name)
    }

    /// Runs the attack until the victim's deadline. [`fill`] must have populated the store.
    pub async fn run(self, victim: &Victim) {
        match self {
            Self::ReadTxns => txns::run_reads(victim).await,
            Self::WriteTxns => txns::run_writes(victim).await,
            Self::Compares => txns::run_compares(victim).await,
            Self::Lists => lists::run(victim).await,
            Self::UnreadLists => lists::run_unread(victim).await,
            Self::Settings => settings::run(victim).await,
            Self::Metrics => metrics::run(victim).await,
            Self::UnreadMetrics => metrics::run_unread(victim).await,
            Self::Snapshots => snapshots::run(victim).await,
            Self::UnreadStatuses => statuses::run(victim).await,
            Self::Connections => connections::run(victim).await,
            Self::PeersPort => connections::run_for_peers(victim).await,
            Self::Strangers => strangers::run(victim).await,
            Self::Unfinished => unfinished::run(victim).await,
            Self::UnreadWatches => watches::run(victim).await,
            Self::Cancels => cancels::run(victim).await,
        }
    }
}

/// Runs one attack for `time` and periodically prints the connection and response counts. The
/// parent process reads the last line.
pub async fn attack(server: SocketAddr, attack: Attack, time: Duration) -> anyhow::Result<()> {
    // Exhausting the server's file descriptors takes as many on this side.
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;
    let victim = Victim::new(server, Instant::now() + time);
    let attacked = attack.run(&victim);
    tokio::pin!(attacked);
    loop {
        let ended = tokio::time::timeout(REPORT_INTERVAL, &mut attacked).await.is_ok();
        println!("{} {}", victim.connections(), victim.answers());
        if ended {
            return Ok(());
        }
    }
}

/// Options of `jepsen siege`.
#[derive(Clone, Debug)]
pub struct Options {
    /// The plaintext client address of the server.
    pub server: SocketAddr,
    /// The attacks to run.
    pub attacks: Vec<Attack>,
    /// Runs the attacks concurrently instead of in sequence.
    pub together: bool,
    /// Duration of each attack.
    pub time: Duration,
    /// The server's process ID, to monitor its memory.
    pub pid: Option<u32>,
}

/// Runs the attacks and prints a table row for each. The result is valid if the term is unchanged
/// and the well-behaved client is served in time. An attack that never connects is inconclusive.
pub async fn run(options: Options) -> anyhow::Result<Verdict> {
    let url = format!("http://{}", options.server);
    let client = Client::connect(&url, None, DEADLINE).await.context(url)?;
    fill(options.server, LARGE_KEYS).await.context("populating the store")?;
    let rounds: Vec<Vec<Attack>> = match options.together {
        true => vec![options.attacks],
        false => std::iter::once(Vec::new()).chain(options.attacks.into_iter().map(|attack| vec![attack])).collect(),
    };
    println!(
        "| attack | term | put p50 / p99 / max ms | get p50 / p99 / max ms | keep-alive, health max ms | failed | \
         attack responses | peak RSS MB |"
    );
    println!("|---|---|---:|---:|---:|---:|---:|---:|");
    let mut verdict = Verdict::Valid;
    for attacks in rounds {
        crate::progress::set(format!("{attacks:?} for {:?}", options.time));
        let before = term(&client).await?;
        let victim = Victim::new(options.server, Instant::now() + options.time);
        let (felt, memory) = run_attacks(&victim, options.server, &attacks, options.pid).await?;
        tokio::time::sleep(PAUSE).await;
        let after = term(&client).await?;
        let names = attacks.iter().map(|attack| attack.name()).collect::<Vec<_>>().join(" + ");
        let name = if attacks.is_empty() { "none" } else { &names };
        println!(
            "| {name} | {before} → {after} | {} | {} | {}, {} | {} | {} | {memory} |",
            felt.puts,
            felt.gets,
            felt.renewals.max().as_millis(),
            felt.health.max().as_millis(),
            felt.failed,
            victim.answers()
        );
        let served = felt.failed == 0 && felt.p99() <= P99_MAX && felt.max() <= LATENCY_MAX;
        let seen = if !served || after != before {
            Verdict::Invalid
        } else if !attacks.is_empty() && victim.connections() == 0 {
            eprintln!("jepsen: attack {name} could not connect; the result is inconclusive");
            Verdict::Inconclusive
        } else {
            Verdict::Valid
        };
        verdict = verdict.worse(seen);
    }
    Ok(verdict)
}

/// Returns the Raft term, retrying until the server responds.
async fn term(client: &Client) -> anyhow::Result<u64> {
    let started = Instant::now();
    loop {
        match client.member_status().await {
            Ok(member_status) => return Ok(member_status.term),
            Err(error) if started.elapsed() > RECOVERY_MAX => {
                return Err(error).context("the server did not recover after an attack");
            }
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
}

/// Runs `attacks` concurrently, with the well-behaved client on its own thread. Returns that
/// client's measurements and the server's peak RSS in MB.
async fn run_attacks(
    victim: &Victim,
    server: SocketAddr,
    attacks: &[Attack],
    pid: Option<u32>,
) -> anyhow::Result<(ProbeResults, u64)> {
    let until = victim.until();
    let innocent = ProbeClient::start(server, until)?;
    let mut attackers = tokio::task::JoinSet::new();
    for attack in attacks.iter().copied() {
        let victim = victim.clone();
        attackers.spawn(async move { attack.run(&victim).await });
    }
    let mut memory = 0;
    while Instant::now() < until {
        tokio::time::sleep(Duration::from_millis(100)).await;
        memory = memory.max(pid.map_or(0, resident_megabytes));
    }
    attackers.join_all().await;
    Ok((innocent.end().await?, memory))
}

/// Returns the RSS of a process, or 0 if it has exited.
pub fn resident_megabytes(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap_or_default();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap_or(0) / 1024
}
