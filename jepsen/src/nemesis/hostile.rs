//! Hostile-client nemeses: a child process runs one siege attack against a member. The workload's
//! clients act as the well-behaved clients, and the `served` checker verifies their latency.

use std::io::Read;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context;

use super::lane::{Fault, Outcome, wait};
use super::schedule::Kind;
use crate::siege::{Attack, resident_megabytes};

/// Polling interval for the attacker process and the member's memory.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Grace period for the attacker to exit after its duration has elapsed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum memory growth, in MB, of a member that runs with a small response budget.
const MEMORY_MB_MAX: u64 = 400;

/// Returns the attacks that belong to a fault kind.
fn attacks(kind: Kind) -> &'static [Attack] {
    use Attack::{
        Compares, Connections, Lists, Metrics, PeersPort, ReadTxns, Settings, Snapshots, Strangers, Unfinished,
        UnreadLists, UnreadMetrics, UnreadStatuses, UnreadWatches, WriteTxns,
    };
    match kind {
        Kind::LongWork => &[ReadTxns, WriteTxns, Compares, Lists],
        Kind::Unread => &[UnreadLists, UnreadMetrics, UnreadStatuses, Snapshots, UnreadWatches],
        _ => &[Settings, Metrics, Connections, Unfinished, PeersPort, Strangers],
    }
}

impl Fault<'_> {
    pub(super) async fn inject_hostile_clients(&mut self) -> anyhow::Result<Outcome> {
        anyhow::ensure!(
            self.cluster.credentials().is_none(),
            "this nemesis requires plaintext client ports, but the cluster uses TLS"
        );
        let member = self.resolve_targets().await.first().copied().context("no member to attack")?;
        let attack = *self.rng.pick(attacks(self.step.kind));
        let server = self.cluster.client_socket(member)?;
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["attack", &server.to_string(), attack.name(), &self.step.hold_ms.to_string()]);
        let mut attacker = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;

        let pid = self.cluster.pid(member);
        let memory = || pid.filter(|_| self.cluster.pid(member) == pid).map_or(0, resident_megabytes);
        let (before, until) = (memory(), Instant::now() + Duration::from_millis(self.step.hold_ms) + EXIT_TIMEOUT);
        let mut most = before;
        while attacker.try_wait()?.is_none() && Instant::now() < until && wait(POLL_INTERVAL, &mut self.stop).await {
            most = most.max(memory());
        }
        attacker.kill()?;
        attacker.wait()?;
        let mut said = String::new();
        attacker.stdout.take().context("the attacker's stdout is not piped")?.read_to_string(&mut said)?;
        let (connections, answers) = said.lines().last().and_then(|line| line.split_once(' ')).unwrap_or(("0", "0"));

        let evidence = format!(
            "{} on member {member}: {connections} connections, {answers} responses, memory {before} MB before and \
             {most} MB at peak",
            attack.name()
        );
        if self.cluster.has_low_response_budget() && most > before + MEMORY_MB_MAX {
            self.windows.broken("too much memory", member, &evidence);
        }
        Ok(Outcome { evidence, effect: connections.parse()? })
    }
}
