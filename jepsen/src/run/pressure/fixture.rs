//! The cluster of one pressure run, and the rules that hold in every step: no member is killed or
//! exits, no write is refused for space, and every request is eventually served.

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use tonic::transport::{Channel, Endpoint};

use super::ballast::{Ballast, side_put};
use super::mounts::Mount;
use super::plans::Plan;
use super::watchdog::Watchdog;
use super::{MEMORY_LIMIT_BYTES, Options};
use crate::client::NO_SPACE;
use crate::cluster::{self, Cluster};
use crate::proto::etcdserverpb as pb;
use crate::proto::etcdserverpb::kv_client::KvClient;
use crate::report::{RunDir, Verdict};
use crate::rng::Rng;
use crate::run::chaos::panics;
use crate::target::ServerFailed;

/// Time limit for a request with its retries, and for a member to return.
pub const WAIT_MAX: Duration = Duration::from_secs(90);
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The members' `--max-txn-ops`.
pub const TXN_OPS_MAX: usize = 1000;
/// A write that is still refused after this long ends the run.
const REFUSED_MAX: Duration = Duration::from_secs(20);
const STEADY_PUT_TIMEOUT: Duration = Duration::from_secs(3);

/// A missed time limit. It is the server's failure unless the host was overloaded.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct TimedOut(pub String);

pub struct Fixture {
    pub plan: &'static Plan,
    pub ballast: Ballast,
    pub rng: RefCell<Rng>,
    pub dir: RunDir,
    pub watchdog: Watchdog,
    /// The member that gets the writes. No step takes it down alone.
    pub entry_member: Cell<u32>,
    channels: Vec<Channel>,
    refused_writes: Cell<u64>,
    problems: RefCell<Vec<(Verdict, String)>>,
    // Drop order matters: the cluster deletes the mount points, and writes to the backups.
    disks: Vec<Mount>,
    pub cluster: Arc<Cluster>,
    _backups: tempfile::TempDir,
}

impl Fixture {
    /// Creates the disks and the network, without starting a member.
    pub fn new(plan: &'static Plan, options: &Options, dir: RunDir) -> anyhow::Result<Self> {
        let backups = tempfile::Builder::new().prefix("jepsen-backups-").tempdir()?;
        let mut flags = vec![
            format!("--memory-limit={MEMORY_LIMIT_BYTES}"),
            format!("--max-txn-ops={TXN_OPS_MAX}"),
            format!("--backup-dir={}", backups.path().display()),
            "--backup-interval=1m".into(),
            "--backup-log-interval=1s".into(),
            // The members share their cores with each other and with the bulk load.
            "--election-timeout=2000".into(),
        ];
        flags.extend(plan.flags.iter().map(|flag| (*flag).to_owned()));
        let mut template = options.template.clone();
        template.arguments.splice(..0, flags);
        let cluster = Arc::new(Cluster::new(cluster::Options::new(template, plan.members, dir.clone()))?);
        let mut problems = Vec::new();
        let mount = |member| Mount::small_disk(&cluster.volume(member), plan.disk_bytes);
        let disks = (0..plan.members).map(mount).collect::<Result<_, _>>().unwrap_or_else(|error| {
            problems.push((Verdict::Inconclusive, format!("the members have no small disks: {error:#}")));
            Vec::new()
        });
        let connect = |member| Ok(Endpoint::from_shared(cluster.url(member))?.connect_lazy());
        Ok(Self {
            plan,
            ballast: Ballast::new(plan.shape, options.seed),
            rng: RefCell::new(Rng::new(options.seed)),
            dir,
            watchdog: Watchdog::start(cluster.clone()),
            entry_member: Cell::new(0),
            channels: (0..plan.members).map(connect).collect::<anyhow::Result<_>>()?,
            refused_writes: Cell::new(0),
            problems: RefCell::new(problems),
            disks,
            cluster,
            _backups: backups,
        })
    }

    /// Removes the cluster. Fails if a member has logged a panic.
    pub async fn close(self) -> anyhow::Result<()> {
        let mut logs = Vec::new();
        for member in 0..self.plan.members {
            self.cluster.kill(member)?;
            logs.push(self.cluster.log(member));
        }
        // The bridge's rules would outlive an interrupted nemesis.
        self.cluster.traffic().cut(&[])?;
        let cluster = Arc::downgrade(&self.cluster);
        drop(self);
        // Aborted nemeses still hold the network, whose names the next run needs.
        while cluster.strong_count() > 0 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        for log in logs {
            if let Some(text) = panics(&log)? {
                anyhow::bail!(ServerFailed(format!("{}: {text}", log.display())));
            }
        }
        Ok(())
    }

    pub fn has_small_disks(&self) -> bool {
        !self.disks.is_empty()
    }

    pub fn state_dir(&self, member: u32) -> PathBuf {
        self.cluster.volume(member).join("data/member/state")
    }

    /// Returns a member's data files and their sizes, oldest first.
    pub fn data_files(&self, member: u32) -> anyhow::Result<Vec<(PathBuf, u64)>> {
        let mut files = Vec::new();
        for entry in std::fs::read_dir(self.state_dir(member).join("data"))? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "data") {
                files.push((path.clone(), path.metadata()?.len()));
            }
        }
        files.sort();
        Ok(files)
    }

    pub fn channel(&self, member: u32) -> Channel {
        self.channels[member as usize].clone()
    }

    pub fn kv_of(&self, member: u32) -> KvClient<Channel> {
        KvClient::new(self.channel(member)).max_decoding_message_size(usize::MAX)
    }

    pub fn kv(&self) -> KvClient<Channel> {
        self.kv_of(self.entry_member.get())
    }

    /// Records a problem after which the run can continue.
    pub fn report(&self, verdict: Verdict, text: String) {
        self.problems.borrow_mut().push((verdict, text));
    }

    pub fn count_refused(&self, writes: u64) {
        self.refused_writes.set(self.refused_writes.get() + writes);
    }

    /// Returns the problems since the last call.
    pub fn take_problems(&self) -> Vec<(Verdict, String)> {
        let refused = self.refused_writes.take();
        if refused > 0 {
            self.report(Verdict::Invalid, format!("{refused} writes were refused although the live data fits"));
        }
        self.problems.take()
    }

    /// Fails if the watchdog has killed a member, or one has exited unexpectedly.
    pub fn check_members(&self) -> anyhow::Result<()> {
        let exits = self.cluster.ended();
        if let Some(text) = self.watchdog.first_kill() {
            anyhow::bail!(ServerFailed(text.clone()));
        }
        let Some((member, status, log)) = exits.first() else { return Ok(()) };
        Err(ServerFailed::from_log(format!("member {member} exited ({status})\n{log}"), log))
    }

    /// Waits until [`Fixture::check_members`] fails.
    pub async fn member_failure(&self) -> anyhow::Error {
        loop {
            if let Err(error) = self.check_members() {
                return error;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends small puts until it is stopped, so that even a brief alarm is noticed.
    pub async fn write_steadily(&self, is_stopped: &Cell<bool>) {
        while !is_stopped.get() {
            let result = tokio::time::timeout(STEADY_PUT_TIMEOUT, self.kv().put(side_put("steady", "1".into()))).await;
            // Other errors are expected while members restart.
            if matches!(result, Ok(Err(status)) if status.message().contains(NO_SPACE)) {
                self.count_refused(1);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Repeats a write until it is acknowledged, and counts its refusals.
    pub async fn write<T>(&self, send: impl AsyncFn() -> tonic::Result<T>) -> anyhow::Result<T> {
        let started = Instant::now();
        let attempt = async || match send().await {
            Err(status) if status.message().contains(NO_SPACE) => {
                self.count_refused(1);
                anyhow::ensure!(started.elapsed() > REFUSED_MAX, status);
                Ok(None)
            }
            result => Ok(Some(result?)),
        };
        let response = retry("a write was not acknowledged", attempt).await?;
        Ok(response.ok_or_else(|| ServerFailed(format!("the cluster refused a write for {REFUSED_MAX:?}")))?)
    }

    /// Starts the members that are down, and waits until all serve linearizable reads.
    pub async fn start_members(&self) -> anyhow::Result<String> {
        for member in 0..self.plan.members {
            self.cluster.start(member)?;
        }
        for member in 0..self.plan.members {
            self.revision_of(member).await.with_context(|| format!("member {member} did not return"))?;
        }
        Ok("all members serve".into())
    }

    async fn revision_of(&self, member: u32) -> anyhow::Result<i64> {
        retry("a read was not served", async || {
            let response = self.kv_of(member).range(pb::RangeRequest { key: "-".into(), ..Default::default() }).await?;
            Ok(response.into_inner().header.context("the response has no header")?.revision)
        })
        .await
    }

    pub async fn revision(&self) -> anyhow::Result<i64> {
        self.revision_of(self.entry_member.get()).await
    }

    /// Returns the leader and its term.
    pub async fn leader(&self) -> anyhow::Result<(u32, u64)> {
        let (leader, status) =
            retry("no leader was elected", async || self.cluster.leader().await.context("no member leads")).await?;
        Ok((leader, status.term))
    }
}

/// Repeats `attempt` until it succeeds. After [`WAIT_MAX`], fails with `failure` as [`TimedOut`].
pub async fn retry<T>(failure: &str, attempt: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let deadline = Instant::now() + WAIT_MAX;
    let mut last = anyhow::anyhow!("no response");
    while Instant::now() < deadline {
        match tokio::time::timeout_at(deadline.into(), attempt()).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) => last = error,
            Err(_) => break,
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(TimedOut(format!("{failure} within {WAIT_MAX:?}: {last}")).into())
}
