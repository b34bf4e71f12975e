//! Hostile clients: each attack is one thing that a few clients do to a server, while an innocent one puts and gets on a
//! connection of its own. What the innocent felt, and whether the term changed, is the result.
//!
//! One file is one kind of attack; all speak HTTP/2 by hand (`wire`), for no library would send what they send. People use
//! `jepsen siege`; the nemeses of hostile clients have [`attack`] in a process of its own.

mod connections;
mod innocent;
mod lists;
mod metrics;
mod settings;
mod snapshots;
mod statuses;
mod store;
mod strangers;
mod txns;
mod unfinished;
mod victim;
mod watches;
mod wire;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::Context;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::client::Client;
use crate::report::Verdict;
pub use innocent::{Felt, Innocent};
pub use store::{LARGE_KEYS, PREFIX, fill};
pub use victim::Victim;
pub(crate) use wire::{Wire, framed};

/// What the innocent may feel at worst, by the 99th percentile and at all.
const P99_MAX: Duration = Duration::from_millis(250);
const LATENCY_MAX: Duration = Duration::from_secs(1);
/// For calls that prepare or ask.
const DEADLINE: Duration = Duration::from_secs(10);
/// Between two attacks the server settles.
const PAUSE: Duration = Duration::from_secs(2);
/// Between two lines of [`attack`].
const REPORT_EVERY: Duration = Duration::from_millis(200);
/// A server that does not answer for so long after an attack will not.
const RECOVERY_MAX: Duration = Duration::from_secs(120);

/// One thing that hostile clients do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attack {
    /// Transactions of 128 sorted ranges over 100,000 keys, which only read; four clients.
    ReadTxns,
    /// The same, where it could as well be a put, so that it goes through the log; two clients.
    WriteTxns,
    /// Transactions of 128 comparisons, each with 100,000 keys; two clients.
    Compares,
    /// 400 lists of 10,000 keys, asked for at once on one connection.
    Lists,
    /// 12 lists of 150 MB and 1,000 of 11 MB whose answers nobody reads.
    UnreadLists,
    /// 2 connections with 2,000 open streams each, whose windows change all the time.
    Settings,
    /// 1,500 times `/metrics` at once.
    Metrics,
    /// 4,000 times `/metrics` at once, and nobody reads the answers.
    UnreadMetrics,
    /// 6 connections with 100 snapshots each that nobody reads.
    Snapshots,
    /// 20,000 small calls whose answers nobody reads.
    UnreadStatuses,
    /// 1,500 connections on which nothing is asked for.
    Connections,
    /// The same where members speak to each other.
    PeersPort,
    /// 64 connections there, with 100 votes each that are asked for in another member's name.
    Strangers,
    /// 8 connections with 64 puts each that never end.
    Unfinished,
    /// 4,000 watches of all that has happened to 100,000 keys, whose events nobody reads.
    UnreadWatches,
}

impl Attack {
    /// All there are.
    pub const ALL: [Self; 15] = [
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
    ];

    /// As the command line has it.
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
        }
    }

    /// The attack of a name.
    pub fn of(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|attack| attack.name() == name)
    }

    /// Attacks until the victim's time has come, over a store that [`fill`] has filled.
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
        }
    }
}

/// Attacks for so long, and says again and again what came of it; the last line counts: connections, answers.
pub async fn attack(server: SocketAddr, attack: Attack, time: Duration) -> anyhow::Result<()> {
    // Whoever takes all of a server's files needs as many.
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;
    let victim = Victim::new(server, Instant::now() + time);
    let attacked = attack.run(&victim);
    tokio::pin!(attacked);
    loop {
        let ended = tokio::time::timeout(REPORT_EVERY, &mut attacked).await.is_ok();
        println!("{} {}", victim.connections(), victim.answers());
        if ended {
            return Ok(());
        }
    }
}

/// What `jepsen siege` does.
#[derive(Clone, Debug)]
pub struct Options {
    /// The server that is attacked, in the clear.
    pub server: SocketAddr,
    /// How it is attacked: one after the other, or all at once.
    pub attacks: Vec<Attack>,
    /// All at once.
    pub together: bool,
    /// How long each lasts.
    pub time: Duration,
    /// The server's process, whose memory is watched.
    pub pid: Option<u32>,
}

/// Attacks, prints a row for each, and judges: the term stays, and the innocent is served. An attack that got no connection
/// proves nothing.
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
        let before = term(&client).await?;
        let victim = Victim::new(options.server, Instant::now() + options.time);
        let (felt, memory) = besiege(&victim, options.server, &attacks, options.pid).await?;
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

/// Raft's term, as soon as the server says it.
async fn term(client: &Client) -> anyhow::Result<u64> {
    let started = Instant::now();
    loop {
        match client.standing().await {
            Ok(standing) => return Ok(standing.term),
            Err(error) if started.elapsed() > RECOVERY_MAX => {
                return Err(error).context("the server did not recover after an attack");
            }
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
}

/// Runs attacks together, and the innocent beside them on a thread of its own; what that felt, and the most memory.
async fn besiege(
    victim: &Victim,
    server: SocketAddr,
    attacks: &[Attack],
    pid: Option<u32>,
) -> anyhow::Result<(Felt, u64)> {
    let until = victim.until();
    let innocent = Innocent::start(server, until)?;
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

/// What a process has in memory; 0 when it is gone.
pub fn resident_megabytes(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap_or_default();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap_or(0) / 1024
}
