//! The processes of a migration run, and the steps and kills that the methods share.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::clients::{Clients, OPERATOR_NODE, Settings};
use super::router::Router;
use super::side::{Member, Side};
use crate::check::migration::all_keys;
use crate::client::Client;
use crate::history::files::History;
use crate::history::op::{Delete, Outcome, Range, Reply, Request};
use crate::nemesis::{PROBE_KEY, Windows};
use crate::report::RunDir;
use crate::rng::Rng;
use crate::run::chaos;
use crate::run::load::DEADLINE;
use crate::target::{Server, ServerFailed, Template};
use crate::workload::expiring;

/// The index of the source in [`Fixture::sides`].
pub const SOURCE: usize = 0;
/// The index of the target in [`Fixture::sides`].
pub const TARGET: usize = 1;
/// The names of the sides, as `--switch-to` takes them.
pub const SIDE_NAMES: [&str; 2] = ["source", "target"];
/// The flags that lock the clients out of the old side.
pub const FENCE: [&str; 2] = ["--fence", "--user=root:secret"];
/// The fault window in which a member is killed and restarted.
pub const KILL_MEMBER: &str = "kill";
/// The fault window in which `kelson migrate` is killed while it replicates.
pub const KILL_MIGRATE: &str = "kill-migrate";

/// The log of the `kelson migrate` process that replicates.
const REPLICATOR_LOG: &str = "migrate.log";
/// The log of the commands that run to completion.
const COMMANDS_LOG: &str = "commands.log";
/// Time limit of each wait.
const WAIT_MAX: Duration = Duration::from_secs(120);
/// Polling interval of each wait.
const POLL: Duration = Duration::from_millis(25);
/// Upper bound of the delay between two reads of the expiring keys.
const EXPIRY_POLL_MS_MAX: u64 = 1000;
/// Number of revisions that the clients write between two steps.
const STEP_REVISIONS: i64 = 40;
/// Number of revisions that a compaction retains.
const RETAINED_REVISIONS: i64 = 20;

/// The deadline of one wait.
pub struct Wait {
    goal: &'static str,
    started: Instant,
}

impl Wait {
    /// Starts the clock. `goal` completes the sentence "timed out waiting until".
    pub fn until(goal: &'static str) -> Self {
        Self { goal, started: Instant::now() }
    }
}

/// Returns true if a server has responded to a request with a refusal.
pub fn is_refusal(outcome: &Outcome) -> bool {
    let (Outcome::Fail { err } | Outcome::Info { err }) = outcome else { return false };
    (err.definite && err.code != "Unavailable") || err.msg.contains("corrupt cluster")
}

/// Both sides, the clients and `kelson migrate`. Dropping the fixture kills all processes.
pub struct Fixture {
    pub sides: [Side; 2],
    pub router: Router,
    pub clients: Clients,
    pub windows: Windows,
    pub kelson: Template,
    pub rng: Rng,
    /// The address of the replicator's metrics. Without it, the target reports its own revision.
    pub metrics: Option<SocketAddr>,
    /// The arguments of the `kelson migrate` process that replicates.
    pub replicator_arguments: Vec<String>,
    replicator: Option<Server>,
    compacted: i64,
    dir: RunDir,
    // Dropped after the processes that use it.
    data: tempfile::TempDir,
}

impl Fixture {
    /// Starts the source and the clients, and waits for a history with a compaction.
    pub async fn start(source: &Template, kelson: &Template, settings: Settings, dir: &RunDir) -> anyhow::Result<Self> {
        dir.remove(REPLICATOR_LOG)?;
        dir.remove(COMMANDS_LOG)?;
        let data = tempfile::Builder::new().prefix("jepsen-").tempdir()?;
        let source = Side::new(SIDE_NAMES[SOURCE], source, data.path(), dir)?;
        let target = Side::new(SIDE_NAMES[TARGET], kelson, data.path(), dir)?;
        let router = Router::start(source.addresses()).await?;
        let clients = Clients::start(&router.urls, settings)?;
        let mut fixture = Self {
            sides: [source, target],
            router,
            windows: clients.windows.clone(),
            clients,
            kelson: kelson.clone(),
            rng: Rng::new(settings.seed).fork(1),
            metrics: None,
            replicator_arguments: Vec::new(),
            replicator: None,
            compacted: 0,
            dir: dir.clone(),
            data,
        };
        fixture.start_side(SOURCE).await?;
        fixture.advance().await?;
        fixture.compact().await?;
        Ok(fixture)
    }

    /// Returns a path that is deleted after the run.
    pub fn temporary(&self, name: &str) -> PathBuf {
        self.data.path().join(name)
    }

    /// Allocates a free address on 127.0.0.1.
    pub fn free_address(&self) -> anyhow::Result<SocketAddr> {
        Ok((Ipv4Addr::LOCALHOST, self.kelson.on_other_ports()?.port).into())
    }

    /// Sleeps for one polling interval. Fails if `wait` is over or a process has exited by itself.
    pub async fn tick(&mut self, wait: &Wait) -> anyhow::Result<()> {
        tokio::time::sleep(POLL).await;
        check_running(&mut self.sides, &mut self.replicator)?;
        anyhow::ensure!(wait.started.elapsed() < WAIT_MAX, "timed out waiting until {}", wait.goal);
        Ok(())
    }

    /// Sleeps for a seeded time of at most `limit_ms`. Fails if a process has exited by itself.
    pub async fn pause(&mut self, limit_ms: u64) -> anyhow::Result<()> {
        tokio::time::sleep(Duration::from_millis(self.rng.between(0, limit_ms))).await;
        check_running(&mut self.sides, &mut self.replicator)
    }

    /// Repeats a request until it succeeds, and records every attempt.
    pub async fn send(&mut self, client: &Client, request: Request) -> anyhow::Result<Reply> {
        let wait = Wait::until("a request of the procedure succeeds");
        loop {
            match self.windows.send(client, OPERATOR_NODE, request.clone()).await {
                Outcome::Ok { out } => return Ok(out),
                failure => self.tick(&wait).await.map_err(|error| error.context(format!("{failure:?}")))?,
            }
        }
    }

    /// Waits until the clients have written and the collectors have seen some more revisions.
    pub async fn advance(&mut self) -> anyhow::Result<()> {
        let client = self.clients.nodes[0].clone();
        let head = self.send(&client, Request::get(PROBE_KEY)).await?.rev;
        let goal = head.max(self.windows.collected()) + STEP_REVISIONS;
        let wait = Wait::until("the clients make progress");
        while self.windows.collected() < goal {
            self.tick(&wait).await?;
        }
        Ok(())
    }

    /// Waits until a lease expires, so that more become due in the cutover that follows. Each
    /// election postpones all expiries by a TTL.
    pub async fn wait_for_expiry(&mut self) -> anyhow::Result<()> {
        let client = self.clients.nodes[0].clone();
        let wait = Wait::until("a lease expires");
        let mut known = Vec::new();
        loop {
            let current = self.send(&client, Request::list(expiring::PREFIX)).await?.kvs;
            if known.iter().any(|kv| !current.contains(kv)) {
                return Ok(());
            }
            known = current;
            self.pause(EXPIRY_POLL_MS_MAX).await?;
            self.tick(&wait).await?;
        }
    }

    /// Compacts the side that serves. A running replicator first receives the affected revisions.
    pub async fn compact(&mut self) -> anyhow::Result<()> {
        self.compacted = self.windows.collected() - RETAINED_REVISIONS;
        if self.replicator.is_some() {
            self.catch_up().await?;
        }
        let wait = Wait::until("a compaction succeeds");
        loop {
            match self.windows.send(&self.clients.nodes[0], OPERATOR_NODE, Request::Compact(self.compacted)).await {
                Outcome::Ok { .. } => return Ok(()),
                // An indeterminate attempt has taken effect.
                Outcome::Fail { err } if err.msg.contains("has been compacted") => return Ok(()),
                _ => self.tick(&wait).await?,
            }
        }
    }

    /// Starts all members of a side and waits until they serve.
    pub async fn start_side(&mut self, side: usize) -> anyhow::Result<()> {
        self.sides[side].members.iter_mut().try_for_each(Member::start)?;
        self.wait_for_side(side).await
    }

    /// Kills all members of a side.
    pub fn kill_side(&mut self, side: usize) -> anyhow::Result<()> {
        check_running(&mut self.sides, &mut self.replicator)?;
        Ok(self.sides[side].members.iter_mut().try_for_each(Member::kill)?)
    }

    /// Waits until every member of a side serves or refuses a linearizable read.
    pub async fn wait_for_side(&mut self, side: usize) -> anyhow::Result<()> {
        let wait = Wait::until("all members respond");
        for index in 0..self.sides[side].members.len() {
            loop {
                let outcome = self.sides[side].members[index].client.call(&Request::get(PROBE_KEY)).await;
                if matches!(outcome, Outcome::Ok { .. }) || is_refusal(&outcome) {
                    break;
                }
                self.tick(&wait).await?;
            }
        }
        Ok(())
    }

    /// Kills and restarts the leader of a side or its first member, which the replicator prefers.
    pub async fn kill_member(&mut self, side: usize) -> anyhow::Result<()> {
        let is_leader = self.rng.chance(0.5);
        let index = self.sides[side].leader().await.filter(|_| is_leader).unwrap_or(0);
        check_running(&mut self.sides, &mut self.replicator)?;
        let window = self.windows.open(KILL_MEMBER, &[index as u32]);
        self.sides[side].members[index].kill()?;
        self.pause(2000).await?;
        self.sides[side].members[index].start()?;
        self.wait_for_side(side).await?;
        self.windows.close(window, format!("killed {}", self.sides[side].members[index].launch.name));
        self.advance().await
    }

    /// Returns true if a side refuses a write that would change nothing.
    pub async fn is_fenced(&self, side: usize) -> bool {
        let delete = Request::Delete(Delete { key: "absent".into(), ..Delete::default() });
        is_refusal(&self.sides[side].members[0].client.call(&delete).await)
    }

    /// Starts a kelson command.
    pub fn spawn(&self, arguments: &[String]) -> anyhow::Result<Server> {
        Ok(self.kelson.start_command(arguments, &self.dir.join(COMMANDS_LOG))?)
    }

    /// Waits for a command to exit. Returns true if it has succeeded.
    pub async fn succeeds(&mut self, command: &mut Server) -> anyhow::Result<bool> {
        let wait = Wait::until("a kelson command exits");
        loop {
            if let Some(status) = command.ended()? {
                return Ok(status.success());
            }
            self.tick(&wait).await?;
        }
    }

    /// Runs a kelson command that must succeed.
    pub async fn run(&mut self, arguments: &[String]) -> anyhow::Result<()> {
        let mut command = self.spawn(arguments)?;
        if self.succeeds(&mut command).await? {
            return Ok(());
        }
        let log = command.log_tail();
        Err(ServerFailed::from_log(format!("`kelson {}` failed: {log}", arguments.join(" ")), &log))
    }

    /// Restores a snapshot of the source on every member of the target.
    pub async fn restore(&mut self, is_replica: bool) -> anyhow::Result<()> {
        // After a linearizable read, a member's snapshot has every acknowledged write.
        self.wait_for_side(SOURCE).await?;
        let file = self.temporary("snapshot.db").display().to_string();
        let endpoints = format!("--endpoints={}", self.sides[SOURCE].urls(1));
        self.run(&["snapshot".into(), "save".into(), file.clone(), endpoints]).await?;
        for index in 0..self.sides[TARGET].members.len() {
            let member = &self.sides[TARGET].members[index];
            let mut arguments = vec!["snapshot".into(), "restore".into(), file.clone()];
            arguments.extend(member.directory_flags());
            arguments.push(format!("--initial-cluster={}", member.launch.initial_cluster));
            // A migration loses no write, so it keeps the revisions and the watches can resume.
            arguments.push(if is_replica { "--replica" } else { "--bump-revision=0" }.into());
            self.run(&arguments).await?;
        }
        Ok(())
    }

    /// Starts the replicator.
    pub fn start_replicator(&mut self) -> anyhow::Result<()> {
        let mut arguments = self.replicator_arguments.clone();
        arguments.extend(self.metrics.map(|address| format!("--listen-metrics-urls=http://{address}")));
        self.replicator = Some(self.kelson.start_command(&arguments, &self.dir.join(REPLICATOR_LOG))?);
        Ok(())
    }

    /// Kills the replicator, which must still be running.
    pub fn kill_replicator(&mut self) -> anyhow::Result<()> {
        check_running(&mut self.sides, &mut self.replicator)?;
        Ok(self.replicator.take().map_or(Ok(()), |mut replicator| replicator.kill(|| ()))?)
    }

    /// Kills and restarts the replicator, and waits until it has caught up.
    pub async fn restart_replicator(&mut self) -> anyhow::Result<()> {
        self.pause(500).await?;
        let window = self.windows.open(KILL_MIGRATE, &[]);
        self.kill_replicator()?;
        self.pause(500).await?;
        self.start_replicator()?;
        let revision = self.catch_up().await?;
        self.windows.close(window, format!("killed, and at revision {revision} after the restart"));
        Ok(())
    }

    /// Waits until the copy has all revisions that are collected so far, and returns the last one.
    pub async fn catch_up(&mut self) -> anyhow::Result<i64> {
        let goal = self.windows.collected();
        let wait = Wait::until("the copy has caught up");
        while self.copied().await.is_none_or(|copied| copied < goal) {
            self.tick(&wait).await?;
        }
        Ok(goal)
    }

    async fn copied(&self) -> Option<i64> {
        let Some(address) = self.metrics else { return self.sides[TARGET].members[0].client.head().await.ok() };
        let client = Client::connect_lazy(&format!("http://{address}"), None, DEADLINE).ok()?;
        client.gauge("kelson_standby_revision", Some(address)).await.ok()
    }

    /// Reads the history of the side that has taken over. Then kills a member of it and compacts.
    pub async fn exercise(&mut self, side: usize) -> anyhow::Result<()> {
        self.advance().await?;
        let client = self.sides[side].members[0].client.clone();
        let head = self.send(&client, Request::Range(all_keys(0))).await?.rev;
        // The `revisions` checker requires this read to fail.
        let compacted = Range { key: PROBE_KEY.into(), revision: self.compacted - 1, ..Range::default() };
        self.windows.send(&client, OPERATOR_NODE, Request::Range(compacted)).await;
        self.clients.read_history(client, self.compacted, head).await?;
        self.kill_member(side).await?;
        self.compact().await
    }

    /// Ends the load and returns its history, with a failure for each log that shows a panic.
    pub async fn finish(mut self) -> anyhow::Result<History> {
        let recorded = self.clients.finish().await;
        check_running(&mut self.sides, &mut self.replicator)?;
        let mut history = recorded?;
        let members = self.sides.iter().flat_map(|side| &side.members).map(|member| member.log.clone());
        let logs = members.chain([REPLICATOR_LOG, COMMANDS_LOG].map(|name| self.dir.join(name)));
        for log in logs.filter(|log| log.exists()) {
            if let Some(text) = chaos::panics(&log)? {
                let evidence = format!("{}: {text}", log.display());
                history.faults.push(chaos::broken("panic", OPERATOR_NODE, evidence, history.plan.healed));
            }
        }
        Ok(history)
    }
}

/// Fails if a member or the replicator has exited without a kill.
fn check_running(sides: &mut [Side], replicator: &mut Option<Server>) -> anyhow::Result<()> {
    let members = sides.iter_mut().flat_map(|side| &mut side.members);
    let processes = members.map(|member| (member.launch.name.as_str(), &mut member.server));
    for (name, process) in processes.chain([("kelson migrate", replicator)]) {
        if let Some(process) = process
            && let Some(status) = process.ended()?
        {
            let log = process.log_tail();
            return Err(ServerFailed::from_log(format!("{name} exited unexpectedly ({status}): {log}"), &log));
        }
    }
    Ok(())
}
