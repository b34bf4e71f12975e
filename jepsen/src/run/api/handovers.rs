//! Changes the leader while every member has puts in flight. The `once` checker judges them.
//!
//! A member resends a proposal whose outcome it has not learnt. One-way partitions withhold that
//! outcome while the proposal is replicated, so the next leader gets a second copy. This part comes
//! last and bypasses the model, whose search could not handle so many indeterminate writes.

use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use tokio::time::sleep;

use super::control::{cut, heal, links_of};
use super::{OutOfTime, POLL_INTERVAL, Run, WAIT_MAX};
use crate::check::once::{self, PREFIX};
use crate::client::Client;
use crate::cluster::Cluster;
use crate::history::op::{Outcome, Request};
use crate::nemesis::Windows;
use crate::nemesis::schedule::Kind;

/// Puts per member in one wave.
const WAVE_PUTS: usize = 8;
/// The interval between them, which spreads them over several batches.
const PUT_INTERVAL: Duration = Duration::from_millis(5);
/// Request timeout. It outlasts an election.
const TIMEOUT: Duration = Duration::from_secs(6);
/// Time limit for a partition to cause an election, and for the puts to complete after healing.
const SETTLE_MAX: Duration = Duration::from_secs(3);
/// The member that saves rarely during the leader changes, so that a crash makes it replay them.
pub(super) const REPLAYER: u32 = 0;

/// The circumstances of a leader change.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Handover {
    Transfer,
    /// A follower's proposals are committed, but it hears nothing from the leader.
    DeafFollower,
    /// As before, and the next leader restarts between the two copies of those proposals.
    Restart,
    /// The leader's entries are replicated, but it hears no acknowledgement.
    DeafLeader,
    /// The leader's entries reach no follower, and the next leader overwrites them.
    IsolatedLeader,
}

const HANDOVERS: [(Handover, &str); 7] = [
    (Handover::Transfer, "a transfer"),
    (Handover::Transfer, "a transfer"),
    (Handover::Transfer, "a transfer"),
    (Handover::DeafFollower, "a transfer with a deaf follower"),
    (Handover::Restart, "a restart with a deaf follower"),
    (Handover::DeafLeader, "a deaf leader"),
    (Handover::IsolatedLeader, "an isolated leader"),
];

/// Sends puts without waiting for their responses.
struct Writers {
    clients: Vec<Client>,
    windows: Windows,
    tasks: JoinSet<()>,
    sent: usize,
}

impl Writers {
    /// Sends puts through every member, at intervals.
    async fn wave(&mut self) {
        for count in 0..WAVE_PUTS {
            self.put(count);
            sleep(PUT_INTERVAL).await;
        }
    }

    /// Sends one put through every member. Another member, which `count` selects, must show it as
    /// soon as it is acknowledged.
    fn put(&mut self, count: usize) {
        for (node, writer) in self.clients.iter().cloned().enumerate() {
            let other = (node + 1 + count % 2) % self.clients.len();
            let reader = self.clients[other].clone();
            let windows = self.windows.clone();
            let key = format!("{PREFIX}{:04}", self.sent);
            self.sent += 1;
            self.tasks.spawn(async move {
                if let Outcome::Ok { .. } = windows.send(&writer, node as u32, Request::put(&key, "")).await {
                    windows.send(&reader, other as u32, Request::get(key)).await;
                }
            });
        }
    }

    /// Waits until all requests have completed, or for `limit`.
    async fn settle(&mut self, limit: Duration) -> anyhow::Result<()> {
        let deadline = tokio::time::Instant::now() + limit;
        while let Ok(Some(result)) = tokio::time::timeout_at(deadline, self.tasks.join_next()).await {
            result?;
        }
        Ok(())
    }

    /// Returns the number of puts that have completed.
    fn completed(&self) -> usize {
        let is_put = |request: &Request| matches!(request, Request::Put(put) if put.key.starts_with(PREFIX));
        self.windows.requests().iter().filter(|op| is_put(&op.request)).count()
    }
}

impl Run {
    /// Runs all handovers. Auth and alarms must be off.
    pub(super) async fn hand_over(&mut self, cluster: &Cluster) -> anyhow::Result<()> {
        // A login before each request would wait for the partition to heal.
        let credentials = cluster.credentials().map(|credentials| credentials.clone().without_user());
        let connect = |member| Client::connect_lazy(&cluster.url(member), credentials.as_ref(), TIMEOUT);
        let clients = (0..self.nodes).map(connect).collect::<Result<_, _>>()?;
        let mut writers = Writers { clients, windows: self.windows.clone(), tasks: JoinSet::new(), sent: 0 };
        for (number, (handover, name)) in (0..).zip(HANDOVERS) {
            if self.check_time().is_err() {
                writers.settle(WAIT_MAX).await?;
                return Err(OutOfTime.into());
            }
            let in_flight = self.change_leader(cluster, &mut writers, handover, number).await?;
            self.announce(&format!("leader change after {name}, with {in_flight} puts in flight"));
            writers.settle(SETTLE_MAX).await?;
            // A later snapshot install could repair a member.
            self.list_puts(&writers).await?;
            if matches!(handover, Handover::DeafFollower | Handover::DeafLeader) {
                // The log now has two copies of some proposals, and a replay must skip the second too.
                let window = self.restart(cluster, &[REPLAYER], Kind::Kill).await?;
                self.admin(cluster, REPLAYER, "response", async |client| client.head().await).await?;
                self.windows.close(window, "killed after a leader change");
                self.list_puts(&writers).await?;
            }
            if let Some(anomaly) = once::check(&self.windows.requests()).anomalies.first() {
                println!("ANOMALY: {}: {}", anomaly.name, anomaly.text);
                break;
            }
        }
        writers.settle(WAIT_MAX).await
    }

    /// Moves the leadership away from member `number`. Returns the number of puts that were in
    /// flight when the change began.
    async fn change_leader(
        &self,
        cluster: &Cluster,
        writers: &mut Writers,
        handover: Handover,
        number: u32,
    ) -> anyhow::Result<usize> {
        let [old, new, follower] = [0, 1, 2].map(|offset| (number + offset) % self.nodes);
        self.lead(cluster, old).await?;
        // This wave opens the connections over which the followers forward.
        writers.wave().await;
        let links = match handover {
            Handover::Transfer => Vec::new(),
            Handover::DeafFollower | Handover::Restart => vec![(old, follower)],
            Handover::DeafLeader => links_of(cluster, old).into_iter().filter(|(_, to)| *to == old).collect(),
            Handover::IsolatedLeader => links_of(cluster, old),
        };
        let mut partition = None;
        if !links.is_empty() {
            writers.settle(SETTLE_MAX).await?;
            partition = Some((self.windows.open(Kind::Isolate.name(), &[old]), format!("blocked the links {links:?}")));
            cut(cluster, links).await?;
            writers.wave().await;
        }
        if handover == Handover::Restart {
            // This read returns once the member has applied the first copies.
            cluster.answers(new).await;
            let window = self.restart(cluster, &[new], Kind::Rolling).await?;
            self.admin(cluster, new, "response", async |client| client.head().await).await?;
            self.windows.close(window, "restarted with puts in flight");
        }
        (0..WAVE_PUTS).for_each(|count| writers.put(count));
        let in_flight = writers.sent - writers.completed();
        if matches!(handover, Handover::DeafLeader | Handover::IsolatedLeader) {
            let started = Instant::now();
            while !cluster.answers(new).await && started.elapsed() < SETTLE_MAX {}
        } else {
            tokio::join!(self.lead(cluster, new), writers.wave()).0?;
        }
        writers.wave().await;
        if let Some((window, text)) = partition {
            // This read gives the new leader time to acknowledge puts that the old one cannot know.
            cluster.answers(new).await;
            heal(cluster).await?;
            self.windows.close(window, format!("{text} with {in_flight} puts in flight"));
        }
        self.lead(cluster, new).await?;
        Ok(in_flight)
    }

    async fn list_puts(&self, writers: &Writers) -> anyhow::Result<()> {
        for (node, client) in (0..).zip(&writers.clients) {
            let since = self.windows.now();
            let started = Instant::now();
            while let Outcome::Fail { err } | Outcome::Info { err } =
                self.windows.send(client, node, Request::list(PREFIX)).await
            {
                if started.elapsed() > WAIT_MAX {
                    return Err(self.suspect("no response after a leader change", &[node], since, &err.msg));
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }
}
