//! A cluster under a supervisor, which restarts exited members whenever the schedule waits.

use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::Ordering;

use rustix::process::Signal;
use tempfile::TempDir;

use super::host::{Address, Exit, Host};
use super::network::peer_tls_flags;
use super::relay::Relays;
use super::volumes::{self, DATA, Volumes, WAL};
use crate::operator::client::POLL;
use crate::operator::instance::{Port, Process};
use crate::operator::model::State;
use crate::operator::oracle::JOINED;
use crate::operator::report::{Failure, Kind, Report, Result};
use crate::operator::{Action, Options, tree};
use crate::random::Random;

/// The length of one round of the supervisor.
const ROUND_POLLS: u32 = 10;
/// The delay of a restart grows by this much with each exit, up to [`RESTART_POLLS_MAX`].
const RESTART_POLLS: u32 = 100;
const RESTART_POLLS_MAX: u32 = 500;

/// The result of one try: a value, or the reason to try again.
pub type Attempt<T> = std::result::Result<T, String>;

pub struct Deployment<'a> {
    options: &'a Options,
    pub self_heal: bool,
    pub random: Random,
    pub dir: PathBuf,
    /// The cluster's members, followed by any of a second cluster.
    pub hosts: Vec<Host>,
    size: usize,
    /// The mount points of each member.
    pub layout: &'static [&'static str],
    /// Holds the bare mount points, if a member can tell them from empty volumes.
    pub root_file_system: Option<TempDir>,
    /// True if the members keep `--initial-cluster-state=new` after the bootstrap.
    pub keeps_state_new: bool,
    tls_flags: Vec<String>,
    pub relays: Option<Relays>,
    /// The result of all acknowledged writes in the current history.
    pub state: State,
    /// The time spent waiting. It is counted, so timeouts stretch on a busy machine.
    pub polls: u32,
    /// Chooses the member for the next request. It advances after each failure.
    pub turn: usize,
    logs: usize,
    pub report: Report,
}

impl<'a> Deployment<'a> {
    pub fn new(options: &'a Options, seed: u64, self_heal: bool, dir: PathBuf) -> Self {
        let mut random = Random::new(seed);
        Self {
            options,
            self_heal,
            layout: if random.percent(50) { &[DATA, WAL] } else { &[DATA] },
            keeps_state_new: random.percent(70) && self_heal,
            random,
            dir,
            hosts: Vec::new(),
            size: 0,
            root_file_system: None,
            tls_flags: Vec::new(),
            relays: None,
            state: State::empty(),
            polls: 0,
            turn: 0,
            logs: 0,
            report: Report::default(),
        }
    }

    /// Bootstraps a cluster that has what the schedule needs.
    pub fn set_up(&mut self, schedule: &[Action]) -> Result {
        tree::create_dir(&self.dir)?;
        if self.random.percent(50) && volumes::is_mounted_below(&self.dir, &std::env::temp_dir()) {
            self.root_file_system = Some(TempDir::with_prefix("operator-")?);
        }
        if schedule.contains(&Action::ReusedAddress) {
            self.tls_flags = peer_tls_flags(&self.dir)?;
        }
        if schedule.iter().any(|action| action.cuts_links()) {
            self.relays = Some(Relays::default());
        }
        self.size = if schedule.contains(&Action::CutOffLeader) { 5 } else { 3 };
        let kind = if self.root_file_system.is_some() { "mount points" } else { "directories" };
        self.report.steps.push(format!("set up {} members with the {kind} {:?}", self.size, self.layout));
        ('a'..).take(self.size).try_for_each(|name| self.add_host(name).map(drop))?;
        let initial_cluster = self.initial_cluster(&self.all());
        self.hosts.iter_mut().for_each(|host| host.initial_cluster.clone_from(&initial_cluster));
        self.bootstrap(&self.all())
    }

    /// Adds a stopped host with empty volumes, and returns its position.
    pub fn add_host(&mut self, name: char) -> Result<usize> {
        let (at, advertised) = (self.hosts.len(), Port::reserve()?);
        let relayed = self.relays.as_mut().map(|relays| relays.listen(at, &advertised)).transpose()?;
        let host = Host::new(name, &self.dir, Address { advertised, relayed })?;
        Volumes::create(&self.dir, self.layout)?.mount(&host.root)?;
        self.hosts.push(host);
        Ok(at)
    }

    pub fn all(&self) -> Vec<usize> {
        (0..self.size).collect()
    }

    /// Returns the three members in an order that the seed chooses.
    pub fn shuffled(&mut self) -> [usize; 3] {
        let (first, step) = (self.random.below(3), 1 + self.random.below(2));
        [0, 1, 2].map(|number| (first + number * step) % 3)
    }

    pub fn names(&self, members: &[usize]) -> String {
        members.iter().map(|at| self.hosts[*at].name.to_string()).collect::<Vec<_>>().join(", ")
    }

    pub fn note(&mut self, step: impl AsRef<str>) {
        self.report.steps.push(format!("  {}", step.as_ref()));
    }

    fn url(&self, port: &Port) -> String {
        format!("{}://127.0.0.1:{}", if self.tls_flags.is_empty() { "http" } else { "https" }, port.number)
    }

    pub fn peer_url(&self, at: usize) -> String {
        self.url(&self.hosts[at].peer.advertised)
    }

    pub fn initial_cluster(&self, members: &[usize]) -> String {
        members
            .iter()
            .map(|at| format!("{}={}", self.hosts[*at].name, self.peer_url(*at)))
            .collect::<Vec<_>>()
            .join(",")
    }

    /// Returns the flags that a start and a restore share.
    pub fn identity_flags(&self, at: usize) -> Vec<String> {
        let host = &self.hosts[at];
        let mut flags = vec![
            format!("--name={}", host.name),
            format!("--initial-cluster={}", host.initial_cluster),
            format!("--initial-cluster-token={}", host.token),
            format!("--initial-advertise-peer-urls={}", self.peer_url(at)),
        ];
        flags.extend(self.layout.iter().map(|name| format!("--{name}-dir={}", host.root.join(name).display())));
        flags
    }

    /// Runs the binary under test, with a log of its own.
    pub fn kelson(&mut self, log: &str, arguments: &[String]) -> Result<Process> {
        let mut command = Command::new(&self.options.binary);
        command.env("KELSON_IO_THREADS", "1").envs(self.options.environment.iter().cloned()).args(arguments);
        self.logs += 1;
        Ok(Process::spawn(command, self.dir.join(format!("{:03}-{log}.log", self.logs)))?)
    }

    fn spawn(&mut self, at: usize) -> Result {
        let (host, mut flags) = (&self.hosts[at], self.identity_flags(at));
        flags.extend([
            format!("--listen-client-urls={}", host.client.url()),
            format!("--advertise-client-urls={}", host.client.url()),
            format!("--listen-peer-urls={}", self.url(host.peer.relayed.as_ref().unwrap_or(&host.peer.advertised))),
            format!("--initial-cluster-state={}", if host.may_bootstrap { "new" } else { "existing" }),
            "--disk-reserve-bytes=-1".to_owned(),
        ]);
        flags.extend(host.flag.into_iter().chain(self.self_heal.then_some("--self-heal")).map(str::to_owned));
        flags.extend_from_slice(&self.tls_flags);
        let process = self.kelson(&host.name.to_string(), &flags)?;
        if let Some(relays) = &self.relays {
            relays.set_process(at, process.id());
        }
        (self.hosts[at].process, self.hosts[at].restart_at) = (Some(process), None);
        Ok(())
    }

    /// Starts stopped members, and hands them to the supervisor.
    pub fn start(&mut self, members: &[usize]) -> Result {
        self.note(format!("start {}", self.names(members)));
        members.iter().try_for_each(|at| self.spawn(*at))
    }

    /// Stops members with a signal that the seed chooses.
    pub fn stop(&mut self, members: &[usize]) -> Result {
        let signal = self.random.pick(&[Signal::KILL, Signal::TERM]);
        self.stop_with(members, signal)
    }

    pub fn stop_with(&mut self, members: &[usize], signal: Signal) -> Result {
        self.note(format!("{} {}", if signal == Signal::KILL { "kill" } else { "stop" }, self.names(members)));
        let mut stopping = Vec::new();
        for &at in members {
            self.reap(at)?;
            let host = &mut self.hosts[at];
            (host.restart_at, host.exits) = (None, Vec::new());
            stopping.extend(host.process.take());
        }
        stopping.iter_mut().try_for_each(|process| process.signal(signal))?;
        stopping.iter_mut().try_for_each(|process| self.wait(process).map(drop))
    }

    /// Waits until a process exits, and returns whether it succeeded.
    pub fn wait(&mut self, process: &mut Process) -> Result<bool> {
        let status =
            self.until("a process does not exit", |_| Ok(process.status().ok_or_else(|| process.message())))?;
        Ok(status.success())
    }

    /// Schedules the restart of a member that has exited by itself.
    fn reap(&mut self, at: usize) -> Result {
        let host = &mut self.hosts[at];
        let Some(mut process) = host.process.take_if(|process| process.status().is_some()) else { return Ok(()) };
        let (name, message) = (host.name, process.message());
        if process.has_crashed() {
            return Err(Failure::new(Kind::Crashed, format!("{name}: {message}")));
        }
        let step = host.exits.is_empty().then(|| format!("  {name} exits: {message}"));
        host.exits.push(Exit { message, had_joined: process.output().contains(JOINED) });
        host.restart_at = Some(self.polls + (host.exits.len() as u32 * RESTART_POLLS).min(RESTART_POLLS_MAX));
        self.report.steps.extend(step);
        Ok(())
    }

    /// Sleeps for one round, and restarts the members that are due.
    pub fn supervise(&mut self) -> Result {
        std::thread::sleep(POLL * ROUND_POLLS);
        self.polls += ROUND_POLLS;
        if self.options.cancel.load(Ordering::Relaxed) {
            return Err(Failure::new(Kind::Harness, "cancelled"));
        }
        for at in 0..self.hosts.len() {
            self.reap(at)?;
            if self.hosts[at].restart_at.is_some_and(|due| due <= self.polls) {
                self.spawn(at)?;
            }
        }
        Ok(())
    }

    /// Supervises the members until `attempt` succeeds. `problem` describes a timeout.
    pub fn until<T>(&mut self, problem: &str, mut attempt: impl FnMut(&mut Self) -> Result<Attempt<T>>) -> Result<T> {
        let began = self.polls;
        loop {
            match attempt(self)? {
                Ok(value) => return Ok(value),
                Err(reason) if POLL * (self.polls - began) >= self.options.timeout => {
                    self.report.steps.extend(self.hosts.iter().map(|host| format!("  {}", host.describe())));
                    return Err(Failure::new(Kind::Hung, format!("{problem}: {reason}")));
                }
                Err(_) => self.supervise()?,
            }
        }
    }
}
