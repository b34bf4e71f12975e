//! The cluster and the clients of one recovery run, and the actions that its steps share.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use super::clients::{Cache, Connection};
use super::plans::Plan;
use crate::cluster::{self, Cluster};
use crate::history::files::{self, History};
use crate::nemesis::Windows;
use crate::report::RunDir;
use crate::rng::Rng;
use crate::run::chaos::panics;
use crate::run::load::DEADLINE;
use crate::target::{ServerFailed, Template};

/// Time limit of each wait.
const WAIT_MAX: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The least number of puts in each batch of writes.
const BATCH_PUTS: u32 = 10;
/// The log of the commands that run to completion.
const COMMANDS_LOG: &str = "commands.log";

/// Dropping the fixture stops all clients and processes.
pub struct Fixture {
    pub plan: &'static Plan,
    /// Has one machine more than the plan has members. The clients do not use that machine.
    pub cluster: Cluster,
    pub connections: Vec<Connection>,
    pub windows: Windows,
    pub rng: Rng,
    /// The members that are expected to serve.
    pub serving: Vec<u32>,
    pub survivor: u32,
    /// The last revision that the next restore must keep.
    pub point: i64,
    /// Number of times that the members were given a new `--restore-from`.
    pub settings: u32,
    /// True while the members run with the backup location.
    pub is_backing_up: bool,
    cache: Cache,
    probers: JoinSet<()>,
    template: Template,
    dir: RunDir,
    // Dropped after the processes that use it.
    files: tempfile::TempDir,
}

impl Fixture {
    /// Creates the disks and the network, without starting a member.
    pub fn new(plan: &'static Plan, template: &Template, seed: u64, dir: &RunDir) -> anyhow::Result<Self> {
        dir.remove(COMMANDS_LOG)?;
        let cluster = Cluster::new(cluster::Options::new(template.clone(), plan.members + 1, dir.clone()))?;
        let windows = Windows::new(Instant::now(), Arc::default());
        let next_key = Arc::default();
        let connect = |member| {
            let client = cluster.client(member, DEADLINE)?;
            Ok(Connection { member, client, windows: windows.clone(), next_key: Arc::clone(&next_key) })
        };
        let mut rng = Rng::new(seed).fork(plan.name.bytes().map(u64::from).sum());
        Ok(Self {
            plan,
            connections: (0..plan.members).map(connect).collect::<anyhow::Result<_>>()?,
            cluster,
            windows,
            serving: Vec::new(),
            survivor: rng.below(plan.members.into()) as u32,
            rng,
            point: 0,
            settings: 0,
            is_backing_up: false,
            cache: Cache::default(),
            probers: JoinSet::new(),
            template: template.clone(),
            dir: dir.clone(),
            files: tempfile::Builder::new().prefix("jepsen-").tempdir()?,
        })
    }

    /// Returns all members of the plan.
    pub fn members(&self) -> Vec<u32> {
        (0..self.plan.members).collect()
    }

    /// Returns a path that is deleted after the run.
    pub fn temporary(&self, name: &str) -> PathBuf {
        self.files.path().join(name)
    }

    /// Returns the backup location.
    pub fn backups(&self) -> String {
        self.temporary("backups").display().to_string()
    }

    /// Gives all members `flags`, and the backup location if the plan has one.
    pub fn configure(&mut self, mut flags: Vec<String>) {
        self.is_backing_up = self.plan.has_backups;
        if self.is_backing_up {
            flags.extend([format!("--backup-dir={}", self.backups()), "--backup-log-interval=1s".into()]);
        }
        self.members().into_iter().for_each(|member| self.cluster.set_flags(member, flags.clone()));
    }

    /// Bootstraps a cluster with one member and adds the others as learners, as kubeadm does. The flags
    /// of each member list only the members up to itself.
    pub async fn grow(&mut self) -> anyhow::Result<()> {
        std::fs::create_dir(self.backups())?;
        self.configure(Vec::new());
        let first = self.connections[0].client.clone();
        for member in self.members() {
            self.cluster.set_initial_cluster(member, (0..=member).collect());
            self.cluster.set_joins(member, member > 0);
            if member == 0 {
                self.cluster.start(member)?;
            } else {
                let url = self.cluster.peer_url(member);
                // The response to a successful change can be lost, so the member list decides.
                let listed = async || first.members().await.ok()?.into_iter().find(|one| one.peer_urls.contains(&url));
                let add = async || first.add_member(&url, true).await.ok();
                let id = self.wait_for("a learner", async || add().await.or(listed().await.map(|one| one.id))).await?;
                self.cluster.start(member)?;
                let promote =
                    async || first.promote_member(id).await.is_ok() || listed().await.is_some_and(|one| !one.learner);
                self.wait_for("a promotion", async || promote().await.then_some(())).await?;
            }
            self.serving.push(member);
            self.exercise().await?;
            self.probers.spawn(self.connections[member as usize].clone().probe());
        }
        Ok(())
    }

    /// Polls until `probe` returns a value. Fails if it never does, or if a member exits.
    pub async fn wait_for<T>(&self, what: &str, mut probe: impl AsyncFnMut() -> Option<T>) -> anyhow::Result<T> {
        let started = Instant::now();
        loop {
            self.check_running()?;
            if let Some(value) = probe().await {
                return Ok(value);
            }
            anyhow::ensure!(started.elapsed() < WAIT_MAX, "waited {WAIT_MAX:?} for {what}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Fails if a member has exited unexpectedly.
    pub fn check_running(&self) -> anyhow::Result<()> {
        let Some((member, status, log)) = self.cluster.ended().pop() else { return Ok(()) };
        Err(ServerFailed::from_log(format!("member {member} exited unexpectedly ({status}): {log}"), &log))
    }

    /// Returns a member's revision once it serves a linearizable read.
    pub async fn revision(&self, member: u32) -> anyhow::Result<i64> {
        let connection = &self.connections[member as usize];
        Ok(self.wait_for(&format!("a read at member {member}"), async || connection.list().await).await?.rev)
    }

    /// Waits until all members serve, if they are expected to.
    pub async fn await_serving(&self) -> anyhow::Result<()> {
        for member in &self.serving {
            self.revision(*member).await?;
        }
        Ok(())
    }

    /// Writes a batch through the serving members in turn, and then waits for the cache and the backup.
    /// The batch passes the cache's revision, because only then can a resumed watch skip writes.
    pub async fn exercise(&mut self) -> anyhow::Result<()> {
        self.await_serving().await?;
        let (mut puts, mut revision) = (0, 0);
        let started = Instant::now();
        while puts < BATCH_PUTS || revision <= self.cache.revision() {
            anyhow::ensure!(started.elapsed() < WAIT_MAX, "the writes have not passed the cache's revision");
            let connection = &self.connections[self.serving[puts as usize % self.serving.len()] as usize];
            revision = self.wait_for("a write", async || connection.put().await).await?;
            puts += 1;
        }
        self.await_serving().await?;
        let member = *self.rng.pick(&self.serving);
        self.cache.catch_up(&self.connections[member as usize], revision).await?;
        if self.is_backing_up {
            let has_backup = async || {
                let (leader, _) = self.cluster.leader().await?;
                let client = self.cluster.client(leader, DEADLINE).ok()?;
                let kept = client.gauge("kelson_backup_kept_revision", self.cluster.plaintext(leader)).await.ok()?;
                (kept >= revision).then_some(())
            };
            self.wait_for("the backup", has_backup).await?;
        }
        Ok(())
    }

    /// Starts these members, and expects exactly them to serve.
    pub fn start(&mut self, members: Vec<u32>) -> anyhow::Result<()> {
        self.serving = members;
        Ok(self.serving.iter().try_for_each(|member| self.cluster.start(*member))?)
    }

    /// Kills a member.
    pub fn kill(&mut self, member: u32) -> anyhow::Result<()> {
        self.check_running()?;
        self.serving.retain(|serving| *serving != member);
        Ok(self.cluster.kill(member).map(drop)?)
    }

    /// Kills all members.
    pub fn kill_all(&mut self) -> anyhow::Result<()> {
        self.members().into_iter().try_for_each(|member| self.kill(member))
    }

    /// Runs a kelson command that must succeed.
    pub async fn run(&self, arguments: &[String]) -> anyhow::Result<()> {
        let mut command = self.template.start_command(arguments, &self.dir.join(COMMANDS_LOG))?;
        let status = command.wait_exit(WAIT_MAX).await?;
        let (name, log) = (arguments.join(" "), command.log_tail());
        match status {
            Some(status) if status.success() => Ok(()),
            Some(_) => Err(ServerFailed::from_log(format!("`kelson {name}` failed: {log}"), &log)),
            None => anyhow::bail!("waited {WAIT_MAX:?} for `kelson {name}`"),
        }
    }

    /// Stops the run and returns its history, with a failure for each log that shows a panic.
    pub fn finish(self, plan: files::Plan) -> anyhow::Result<History> {
        for member in (0..self.cluster.machines()).filter(|member| self.cluster.log(*member).exists()) {
            if let Some(text) = panics(&self.cluster.log(member))? {
                self.windows.broken("panic", member, text);
            }
        }
        self.windows.close_all("");
        let mut ops = self.windows.requests();
        // Reports count only the requests of clients, and `Windows` records them as those of a nemesis.
        for (id, op) in (0..).zip(&mut ops) {
            op.id = id;
            op.process = op.node;
        }
        let seconds = Duration::from_nanos(self.windows.now()).as_secs();
        let plan = files::Plan { seconds, ..plan };
        Ok(History { plan, ops, streams: self.cache.streams, faults: self.windows.faults(), ..History::default() })
    }
}
