//! The state of one sequence, and the processes that it starts and stops.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::Ordering;

use rustix::process::Signal;

use super::Options;
use super::client::POLL;
use super::instance::{DATA, Files, Instance, Process, Wal};
use super::model::State;
use super::oracle::Start;
use super::report::{Failure, Kind, Report, Result};
use crate::random::Random;

/// The program that runs the members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Program {
    Kelson,
    Former,
    Etcd,
}

/// A copy of the files of all members.
#[derive(Clone)]
pub struct ClusterCopy {
    pub members: Vec<Files>,
    /// The states between the beginning and the end of the copy.
    pub states: Vec<State>,
    /// False for a file-by-file copy of running members, which a start may refuse.
    pub is_atomic: bool,
    pub history: usize,
    pub imported: Option<Imported>,
}

/// etcd's files as they were before the last import, and the state in them.
#[derive(Clone)]
pub struct Imported {
    pub members: Vec<Files>,
    pub state: State,
}

/// A limit on waiting. It counts polls, so it stretches on a busy machine.
pub struct Polls(pub u128);

impl Polls {
    /// Uses one poll, and returns whether none is left.
    pub fn spend(&mut self) -> bool {
        self.0 = self.0.saturating_sub(1);
        self.0 == 0
    }
}

pub struct Cluster<'a> {
    pub options: &'a Options,
    /// Chooses the actions. It is separate from `data`, so that timing changes as little as possible.
    pub random: Random,
    /// Chooses the writes.
    pub data: Random,
    pub dir: PathBuf,
    pub members: Vec<Instance>,
    /// The last start of each member.
    pub starts: Vec<Start>,
    pub program: Program,
    /// Flags for kelson only.
    pub flags: Vec<&'static str>,
    /// The result of all acknowledged writes.
    pub state: State,
    /// The states that the next member to serve may choose from, in place of `state`.
    pub candidates: Option<Vec<State>>,
    /// The number of the current history. A restore or an import starts the next one.
    pub history: usize,
    /// Copies from the past of the current state, oldest first.
    pub copies: Vec<ClusterCopy>,
    /// Snapshot files, and the state in each.
    pub snapshots: Vec<(PathBuf, State)>,
    pub imported: Option<Imported>,
    /// The name of the running action.
    pub action: &'static str,
    pub report: Report,
    /// The number of names that [`Cluster::new_path`] has given out.
    pub paths: usize,
}

impl Cluster<'_> {
    pub fn all(&self) -> std::ops::Range<usize> {
        0..self.members.len()
    }

    pub fn running(&self) -> Vec<usize> {
        self.all().filter(|at| self.members[*at].process.is_some()).collect()
    }

    pub fn has_quorum(&self) -> bool {
        self.running().len() > self.members.len() / 2
    }

    pub fn note(&mut self, step: impl AsRef<str>) {
        self.report.steps.push(format!("  {}", step.as_ref()));
    }

    /// Records a violation. The sequence goes on.
    pub fn record(&mut self, failure: Failure) {
        self.note(format!("FAILED {}: {}", failure.kind.name(), failure.text));
        self.report.failures.push((self.action, failure));
    }

    /// Returns an unused path in the sequence's directory.
    pub fn new_path(&mut self, name: &str) -> PathBuf {
        self.paths += 1;
        self.dir.join(format!("{:03}-{name}", self.paths))
    }

    pub fn timeout(&self) -> Polls {
        Polls(self.options.timeout.as_millis() / POLL.as_millis())
    }

    /// Sleeps for one poll.
    pub fn pause(&self) -> Result {
        std::thread::sleep(POLL);
        match self.options.cancel.load(Ordering::Relaxed) {
            true => Err(Failure::new(Kind::Harness, "cancelled")),
            false => Ok(()),
        }
    }

    /// Returns a command for the binary under test.
    pub fn kelson(&self) -> Command {
        let mut command = Command::new(&self.options.binary);
        command.envs(self.options.environment.iter().cloned());
        command
    }

    /// Returns the flags that name a member and its directories below `root`.
    pub fn identity_flags(&self, at: usize, root: &Path, wal: Wal) -> Vec<String> {
        let peers: Vec<_> = self.members.iter().map(|one| format!("{}={}", one.name, one.peer.url())).collect();
        let flags = [
            format!("--name={}", self.members[at].name),
            format!("--data-dir={}", root.join(DATA).display()),
            format!("--initial-cluster={}", peers.join(",")),
            format!("--initial-advertise-peer-urls={}", self.members[at].peer.url()),
        ];
        flags.into_iter().chain(wal.flag(root)).collect()
    }

    /// Starts the process of a member, without any check.
    pub fn spawn(&mut self, at: usize, program: Program, more: &[&str]) -> Result<Process> {
        let mut command = match (program, &self.options.former, &self.options.etcd) {
            (Program::Former, Some(former), _) => Command::new(former),
            (Program::Etcd, _, Some(etcd)) => Command::new(etcd.join("etcd")),
            _ => self.kelson(),
        };
        let member = &self.members[at];
        command.args(self.identity_flags(at, &member.root, member.wal)).args([
            format!("--listen-client-urls={}", member.client.url()),
            format!("--advertise-client-urls={}", member.client.url()),
            format!("--listen-peer-urls={}", member.peer.url()),
        ]);
        // Raft keeps its default timeouts: with shorter ones, a busy machine has endless elections.
        command.args(more);
        if program != Program::Etcd {
            command.args(&self.flags);
        } else if self.members.len() == 1 {
            // Unlike kelson, a single etcd member waits for its election timeout.
            command.args(["--heartbeat-interval=50", "--election-timeout=300"]);
        }
        let log = format!("{}.log", member.name);
        Ok(Process::spawn(command, self.new_path(&log))?)
    }

    /// Waits until a process exits, and returns whether it succeeded.
    pub fn wait(&self, process: &mut Process, what: &str) -> Result<bool> {
        let mut polls = self.timeout();
        loop {
            if let Some(status) = process.status() {
                return Ok(status.success());
            }
            if polls.spend() {
                return Err(Failure::new(Kind::Hung, format!("{what} does not exit: {}", process.message())));
            }
            self.pause()?;
        }
    }

    /// Runs a tool, and returns its error message if it fails.
    pub fn try_tool(&mut self, name: &str, command: Command) -> Result<Option<String>> {
        let mut process = Process::spawn(command, self.new_path(&format!("{name}.log")))?;
        let has_succeeded = self.wait(&mut process, name)?;
        self.check_for_crash(name, &mut process);
        Ok((!has_succeeded).then(|| process.message()))
    }

    /// Runs a tool that must succeed.
    pub fn tool(&mut self, name: &str, command: Command) -> Result {
        let error = self.try_tool(name, command)?;
        error.map_or(Ok(()), |error| Err(Failure::new(Kind::Refused, format!("{name} fails: {error}"))))
    }

    /// Records a violation if a process that has exited panicked or died of a signal.
    pub fn check_for_crash(&mut self, name: &str, process: &mut Process) {
        if let Some(status) = process.status()
            && process.has_crashed()
        {
            self.record(Failure::new(Kind::Crashed, format!("{name}, {status}: {}", process.message())));
        }
    }

    /// Stops those of the members that are running, with SIGKILL or SIGTERM.
    pub fn stop(&mut self, members: impl IntoIterator<Item = usize>, kill: bool) -> Result {
        self.reap()?;
        let mut stopping = Vec::new();
        for at in members {
            let Some(mut process) = self.members[at].process.take() else { continue };
            process.signal(if kill { Signal::KILL } else { Signal::TERM })?;
            self.note(format!("{} {}", if kill { "kill" } else { "stop" }, self.members[at].name));
            stopping.push(process);
        }
        if !kill {
            for process in &mut stopping {
                self.wait(process, "a member that received SIGTERM")?;
            }
        }
        Ok(())
    }

    /// Stops all members, by a signal that the seed chooses.
    pub fn stop_all(&mut self) -> Result {
        let kill = self.random.percent(40);
        self.stop(self.all(), kill)
    }

    pub fn save_all(&self) -> Result<Vec<Files>> {
        Ok(self.members.iter().map(Instance::save).collect::<std::io::Result<_>>()?)
    }

    pub fn load_all(&mut self, files: &[Files]) -> Result {
        Ok(self.members.iter_mut().zip(files).try_for_each(|(member, files)| member.load(files))?)
    }
}
