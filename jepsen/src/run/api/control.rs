//! The script's operations on members: administrative requests, stops and partitions.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use tokio::time::sleep;

use super::{POLL_INTERVAL, Run, WAIT_MAX, fail};
use crate::client::{Client, Error};
use crate::cluster::{Cluster, LinkEnd};
use crate::history::files::DataLoss;
use crate::nemesis::Windows;
use crate::nemesis::schedule::Kind;
use crate::target::ServerFailed;

/// Timeout of the requests of a leadership transfer, which Raft may abandon without a response.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

impl Run {
    /// Repeats an administrative request until it succeeds.
    pub(super) async fn admin<T>(
        &self,
        cluster: &Cluster,
        member: u32,
        what: &str,
        request: impl AsyncFn(&Client) -> Result<T, Error>,
    ) -> anyhow::Result<T> {
        let client = cluster.client(member, WAIT_MAX)?;
        let since = self.windows.now();
        let started = Instant::now();
        loop {
            match request(&client).await {
                Ok(value) => return Ok(value),
                Err(Error::Contract(text)) => {
                    return Err(fail(&self.windows, &format!("invalid {what}"), member, text));
                }
                Err(error) if error.is_unsupported() && !self.is_kelson => {
                    self.windows.unsupported(what, &error);
                    return Err(anyhow::Error::from(error).context(format!("the server lacks the RPC for a {what}")));
                }
                Err(_) if started.elapsed() < WAIT_MAX => sleep(POLL_INTERVAL).await,
                Err(error) => return Err(self.suspect(&format!("no {what}"), &[member], since, &error.to_string())),
            }
        }
    }

    /// Makes `member` the leader.
    pub(super) async fn lead(&self, cluster: &Cluster, member: u32) -> anyhow::Result<()> {
        if self.nodes == 1 {
            return Ok(());
        }
        let window = self.windows.open(Kind::MoveLeader.name(), &[member]);
        let since = self.windows.now();
        let started = Instant::now();
        let mut last_attempt = None;
        while started.elapsed() < WAIT_MAX {
            let status = self.admin(cluster, member, "status", async |client| client.member_status().await).await?;
            if status.leader == status.member {
                match last_attempt {
                    Some(_) => self.windows.close(window, format!("member {member} leads in term {}", status.term)),
                    None => self.windows.abandon(window),
                }
                return Ok(());
            }
            // Followers reject the request at once.
            for other in (0..self.nodes).filter(|other| *other != member && Some(*other) != self.driver.avoided) {
                if last_attempt
                    .insert(cluster.client(other, TRANSFER_TIMEOUT)?.move_leader(status.member).await)
                    .is_ok()
                {
                    break;
                }
            }
            if let Some(Err(error)) = &last_attempt
                && error.is_unsupported()
            {
                self.windows.abandon(window);
                self.windows.unsupported(Kind::MoveLeader.name(), error);
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(self.suspect("no leadership transfer", &[member], since, &format!("{last_attempt:?}")))
    }

    /// Stops the members with a fault of this kind, and starts them. Returns the open window.
    pub(super) async fn restart(&self, cluster: &Cluster, members: &[u32], kind: Kind) -> anyhow::Result<usize> {
        let window = self.windows.open(kind.name(), members);
        for &member in members {
            if kind == Kind::Rolling {
                cluster.may_exit(member, true);
                cluster.signal(member, Signal::TERM)?;
                let since = self.windows.now();
                let status = cluster.wait_exit(member, WAIT_MAX).await?;
                cluster.may_exit(member, false);
                status.ok_or_else(|| self.suspect("no exit after rolling", &[member], since, "SIGTERM"))?;
            }
            cluster.kill(member)?;
        }
        for &member in members {
            if kind == Kind::PowerCut {
                let cut = cluster.power_cut(member, 0.0, 0)?;
                let loss = DataLoss {
                    members: 1,
                    pages_unsynced: cut.pages_dirty,
                    pages_lost: cut.pages_lost,
                    pages_torn: cut.pages_torn,
                    entries_lost: cut.entries_lost,
                };
                self.windows.record_loss(window, loss);
            }
            cluster.start(member)?;
        }
        Ok(window)
    }
}

/// Returns the harshest crash that the cluster's disks allow.
pub fn crash_kind(cluster: &Cluster) -> Kind {
    cluster.disk(0, |_| Kind::PowerCut).unwrap_or(Kind::Kill)
}

/// Returns the links to and from a member, each as its sender and receiver.
pub fn links_of(cluster: &Cluster, member: u32) -> Vec<(u32, u32)> {
    (0..cluster.size()).filter(|other| *other != member).flat_map(|other| [(member, other), (other, member)]).collect()
}

/// Blocks exactly these links.
pub async fn cut(cluster: &Cluster, links: Vec<(u32, u32)>) -> anyhow::Result<()> {
    let traffic = cluster.traffic();
    let links: Vec<_> = links.into_iter().map(|(from, to)| (LinkEnd::Member(from), LinkEnd::Member(to))).collect();
    Ok(tokio::task::spawn_blocking(move || traffic.cut(&links)).await??)
}

/// Unblocks all links.
pub async fn heal(cluster: &Cluster) -> anyhow::Result<()> {
    let traffic = cluster.traffic();
    tokio::task::spawn_blocking(move || traffic.heal()).await??;
    Ok(())
}

/// Waits until a member exits by itself, and records that.
pub async fn await_exit(cluster: Option<&Cluster>, windows: &Windows) -> anyhow::Error {
    loop {
        if let Some((member, status, log)) = cluster.and_then(|cluster| cluster.ended().pop()) {
            return match ServerFailed::from_log(format!("{status}: {log}"), &log).downcast() {
                Ok(ServerFailed(text)) => fail(windows, "ended by itself", member, text),
                Err(external) => external,
            };
        }
        sleep(POLL_INTERVAL).await;
    }
}
