//! Manages a cluster of real server processes. It provides the operations that nemeses use to
//! inject and heal faults.
//!
//! Every member is a child process, tracked by PID. Network namespaces are anonymous and disappear
//! with their processes. Dropping the cluster kills all members.

pub mod layout;
mod link_end;
mod membership;
pub mod namespaces;
mod padding;
pub mod proxy;
mod sockets;
pub mod traffic;
mod volume;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use anyhow::Context;
use parking_lot::Mutex;
use rustix::process::Signal;

use crate::chaosfs::{self, ChaosFs, Cut, Directories};
use crate::client::{Client, MemberStatus, ROOT};
use crate::overload::OverloadMonitor;
use crate::resolver::{Resolver, host_name};
use crate::run_dir::RunDir;
use crate::target::{Launch, Server, ServerFailed, Template};
use crate::tls::{self, Credentials, Files};

pub use layout::Network;
pub use membership::{Goal, Membership};
pub use traffic::{Dropped, LinkEnd, Traffic};
pub use volume::Volume;

/// Interval between availability probes.
const POLL: Duration = Duration::from_millis(100);
/// Timeout of a status request or availability probe.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1500);

/// A member's file descriptor limit in runs with hostile clients.
const FILES_MAX: &str = "--nofile=1024:1024";
/// Lowers kelson's response budget for slow clients below its default on a large machine.
const LOW_RESPONSE_BUDGET: &str = "--unread-answer-bytes=67108864";
/// Makes logins cheap, because clients authenticate again whenever a member loses its tokens.
pub const LOW_BCRYPT_COST: &str = "--bcrypt-cost=4";

/// The configuration of a [`Cluster`].
pub struct Options {
    /// The server binary and its arguments.
    pub template: Template,
    /// The cluster size.
    pub members: u32,
    /// The directory durability model for chaosfs, or `None` to use real directories.
    pub disks: Option<Directories>,
    /// True to enable clock faults.
    pub clocks: bool,
    /// True to put host names in the peer URLs, which a [`Resolver`] resolves.
    pub has_host_names: bool,
    /// True to enable [`Cluster::set_log_blocked`].
    pub pipes_logs: bool,
    /// True to lower the members' file descriptor and memory limits, for runs with hostile clients.
    pub has_low_limits: bool,
    /// True if authentication will be enabled. The harness then sends its own requests as root.
    pub has_users: bool,
    /// The run directory, which receives the logs.
    pub dir: RunDir,
}

impl Options {
    /// Returns the options for real directories, without the preparation for any fault.
    pub fn new(template: Template, members: u32, dir: RunDir) -> Self {
        Self {
            template,
            members,
            disks: None,
            clocks: false,
            has_host_names: false,
            pipes_logs: false,
            has_low_limits: false,
            has_users: false,
            dir,
        }
    }
}

/// Returns the name of a member's log file in the run directory.
pub fn log_name(member: u32) -> String {
    format!("member-{member}.log")
}

/// Returns the name of the file that holds a member's clock offset.
fn clock_name(member: u32) -> String {
    format!("clock-{member}")
}

/// One member's process and disk.
struct Machine {
    // Drop order matters: first the process, then its disk.
    server: Option<Server>,
    volume: Volume,
    /// True if the member joins an existing cluster when it starts.
    joins: bool,
    /// The members in its `--initial-cluster`, if they are not the initial ones.
    initial_members: Option<Vec<u32>>,
    /// True if an exit is expected, for example during a disk fault.
    may_exit: bool,
    /// The member's `--leader-priority`.
    priority: Option<u64>,
    /// Flags that override the template's.
    flags: Vec<String>,
}

/// The members and their network.
pub struct Cluster {
    template: Template,
    /// Locked briefly and one at a time, never across an await.
    hosts: Vec<Mutex<Machine>>,
    place: Network,
    run_dir: RunDir,
    clocks: bool,
    resolver: Option<Resolver>,
    pipes_logs: bool,
    has_low_limits: bool,
    is_kelson: bool,
    /// Each member's certificate files, or `None` without TLS.
    tls: Option<Vec<Files>>,
    /// The credentials of the harness's clients.
    credentials: Option<Credentials>,
}

impl Cluster {
    /// Creates the disks and the network without starting any member. To use namespaces, the
    /// process must have entered its own first.
    pub fn new(options: Options) -> anyhow::Result<Self> {
        let machines = options.members + u32::from(options.template.self_heals());
        for member in 0..machines {
            // An earlier run in this directory may have left a logged panic or a clock offset.
            options.dir.remove(&log_name(member))?;
            options.dir.remove(&clock_name(member))?;
        }
        let mut hosts = Vec::new();
        for _ in 0..machines {
            let volume = Volume::new(options.disks)?;
            if let Some(fs) = &volume.fs {
                fs.faults(|faults| faults.small_sectors = options.template.torn_pages() == chaosfs::TornPages::Sectors);
            }
            hosts.push(Mutex::new(Machine {
                server: None,
                volume,
                joins: false,
                initial_members: None,
                may_exit: false,
                priority: None,
                flags: Vec::new(),
            }));
        }
        let link_delay = Duration::from_millis(options.template.link_delay_ms);
        let place = Network::new(machines, link_delay).context("cannot set up the cluster network")?;
        let resolver = options.has_host_names.then(Resolver::build).transpose().context("cannot build the resolver")?;
        let Options { mut template, dir: run_dir, clocks, pipes_logs, has_low_limits, has_users, .. } = options;
        let addresses: Vec<_> = (0..machines).map(|member| place.addresses(member)).collect();
        let make = || tls::make(&run_dir.join(tls::DIRECTORY), &addresses).context("cannot generate TLS certificates");
        let (tls, mut credentials) = template.tls.then(make).transpose()?.unzip();
        if has_users {
            credentials = Some(credentials.unwrap_or_default().of_user(ROOT));
            template.arguments.extend(template.first_accepted(&[LOW_BCRYPT_COST]));
        }
        let is_kelson = template.is_kelson();
        if has_low_limits && is_kelson {
            template.arguments.push(LOW_RESPONSE_BUDGET.into());
        }
        Ok(Self {
            template,
            hosts,
            place,
            run_dir,
            clocks,
            resolver,
            pipes_logs,
            has_low_limits,
            is_kelson,
            tls,
            credentials,
        })
    }

    /// Returns true if the members run with a reduced response budget.
    pub fn has_low_response_budget(&self) -> bool {
        self.template.arguments.iter().any(|argument| argument == LOW_RESPONSE_BUDGET)
    }

    /// Returns true if the members run with `--self-heal`.
    pub fn self_heals(&self) -> bool {
        self.template.self_heals()
    }

    /// Returns true if a member may exit when its disk is full. kelson must keep running.
    pub fn exits_when_full(&self) -> bool {
        !self.is_kelson
    }

    /// Returns true if the members run kelson.
    pub fn is_kelson(&self) -> bool {
        self.is_kelson
    }

    /// Returns the number of initial members.
    pub fn size(&self) -> u32 {
        self.machines() - u32::from(self.template.self_heals())
    }

    /// Returns the index of the machine that runs with `--spare`. Only a self-healing cluster has
    /// one, and [`Cluster::start_all`] does not start it.
    pub fn spare(&self) -> u32 {
        self.size()
    }

    /// Returns the number of machines, including the spare's.
    pub fn machines(&self) -> u32 {
        self.hosts.len() as u32
    }

    /// Returns a handle for injecting network faults.
    pub fn traffic(&self) -> Traffic {
        self.place.traffic()
    }

    /// Returns a member's client URL.
    pub fn url(&self, member: u32) -> String {
        self.with_scheme(&self.place.for_clients(member))
    }

    /// Returns a member's client address.
    pub fn client_socket(&self, member: u32) -> anyhow::Result<SocketAddr> {
        Ok(self.place.for_clients(member).parse()?)
    }

    /// Returns a member's client address unless it uses TLS.
    pub fn plaintext(&self, member: u32) -> Option<SocketAddr> {
        self.client_socket(member).ok().filter(|_| self.tls.is_none())
    }

    /// Returns the members' resolver if the peer URLs have host names.
    pub fn resolver(&self) -> Option<&Resolver> {
        self.resolver.as_ref()
    }

    /// Returns a member's advertised peer URL.
    pub fn peer_url(&self, member: u32) -> String {
        let address = self.place.for_peers(member);
        match address.split_once(':') {
            Some((ip, port)) if self.resolver.is_some() => self.with_scheme(&format!("{}:{port}", host_name(ip))),
            _ => self.with_scheme(&address),
        }
    }

    /// Returns [`Cluster::peer_url`] with an IP address. The harness cannot resolve member names.
    pub fn resolved_peer_url(&self, member: u32) -> String {
        self.with_scheme(&self.place.for_peers(member))
    }

    /// Returns the `host:port` of a member's own peer listener, bypassing any proxy.
    pub fn peer_socket(&self, member: u32) -> String {
        self.place.listen_addresses(member).map_or_else(|| self.place.for_peers(member), |(_, peers)| peers)
    }

    /// Returns the command prefix that runs a process in a member's network namespace.
    pub fn namespace_prefix(&self, member: u32) -> Vec<String> {
        self.place.namespace_prefix(member)
    }

    fn with_scheme(&self, address: &str) -> String {
        format!("{}://{address}", if self.tls.is_some() { "https" } else { "http" })
    }

    /// Returns the credentials that clients need.
    pub fn credentials(&self) -> Option<&Credentials> {
        self.credentials.as_ref()
    }

    /// Returns the path of a member's log.
    pub fn log(&self, member: u32) -> PathBuf {
        self.run_dir.join(&log_name(member))
    }

    /// Returns the directory that contains a member's data directory, `data`.
    pub fn volume(&self, member: u32) -> PathBuf {
        self.machine(member).lock().volume.path().to_owned()
    }

    /// Returns the path of a member's libfaketime offset file.
    pub fn clock_file(&self, member: u32) -> PathBuf {
        self.run_dir.join(&clock_name(member))
    }

    /// Returns the flags with which a tool creates a member's data directory.
    pub fn directory_flags(&self, member: u32) -> Vec<String> {
        let machine = self.machine(member).lock();
        self.launch(member, &machine).directory_flags(&machine.volume.data_dir())
    }

    /// Returns the value of a member's `--initial-cluster`.
    pub fn initial_cluster(&self, member: u32) -> String {
        self.launch(member, &self.machine(member).lock()).initial_cluster
    }

    fn launch(&self, member: u32, machine: &Machine) -> Launch {
        let name = |member: u32| format!("m{member}");
        let named = |one| format!("{}={}", name(one), self.peer_url(one));
        let (mut environment, mut preloads) = (Vec::new(), Vec::new());
        if self.clocks
            && let Ok(library) = crate::doctor::faketime()
        {
            let file = self.clock_file(member).display().to_string();
            preloads.push(library);
            let set = [("FAKETIME_TIMESTAMP_FILE", file), ("FAKETIME_NO_CACHE", "1".into())];
            environment.extend(set.map(|(name, value)| (name.to_owned(), value)));
            environment.push(("DONT_FAKE_MONOTONIC".into(), "1".into()));
        }
        if let Some(resolver) = &self.resolver {
            preloads.push(resolver.library());
            environment.extend(resolver.environment());
        }
        if !preloads.is_empty() {
            environment.push(("LD_PRELOAD".into(), preloads.join(":")));
        }
        let advertised = || (self.place.for_clients(member), self.place.for_peers(member));
        let (clients, peers) = self.place.listen_addresses(member).unwrap_or_else(advertised);
        let mut inside = self.place.namespace_prefix(member);
        if self.has_low_limits {
            inside.extend(["prlimit", FILES_MAX, "--"].map(str::to_owned));
        }
        let initial_members =
            machine.initial_members.clone().unwrap_or_else(|| (0..self.size().max(member + 1)).collect());
        let mut arguments = machine.flags.clone();
        arguments.extend(machine.priority.map(|priority| format!("--leader-priority={priority}")));
        arguments.extend((member == self.spare()).then(|| "--spare".to_owned()));
        Launch {
            name: name(member),
            client_url: self.url(member),
            peer_url: self.peer_url(member),
            listen_urls: Some((self.with_scheme(&clients), self.with_scheme(&peers))),
            initial_cluster: initial_members.into_iter().map(named).collect::<Vec<_>>().join(","),
            joins: machine.joins,
            arguments,
            inside,
            environment,
            tls: self.tls.as_ref().map(|files| files[member as usize].clone()),
            pipes_log: self.pipes_logs,
        }
    }

    /// Starts a member on its existing data, unless it is already running. Must be called on the
    /// main thread; see [`Template::start_as`].
    pub fn start(&self, member: u32) -> io::Result<()> {
        let mut machine = self.machine(member).lock();
        if machine.server.is_none() {
            let data = machine.volume.data_dir();
            if self.clocks && !self.clock_file(member).exists() {
                std::fs::write(self.clock_file(member), "+0\n")?;
            }
            let server = self.template.start_as(&self.launch(member, &machine), &data, &self.log(member))?;
            self.place.runs(member, server.pid());
            machine.server = Some(server);
        }
        Ok(())
    }

    fn machine(&self, member: u32) -> &Mutex<Machine> {
        &self.hosts[member as usize]
    }

    /// Starts all members and waits until each serves reads. Fails with [`ServerFailed`] if one
    /// does not.
    pub async fn start_all(&self, limit: Duration) -> anyhow::Result<()> {
        for member in 0..self.size() {
            self.start(member)?;
        }
        let started = Instant::now();
        let pulse = OverloadMonitor::start(started);
        for member in 0..self.size() {
            while !self.answers(member).await {
                if let Some((member, status, log)) = self.ended().into_iter().next() {
                    return Err(ServerFailed::from_log(
                        format!("member {member} exited during startup ({status}): {log}"),
                        &log,
                    ));
                }
                if started.elapsed() > limit {
                    let log = self.tail(member);
                    let text = format!("member {member} did not become available within {limit:?}: {log}");
                    // A timeout on an overloaded machine is not a server failure.
                    anyhow::ensure!(pulse.end().is_empty(), "the test machine was overloaded: {text}");
                    return Err(ServerFailed::from_log(text, &log));
                }
            }
        }
        Ok(())
    }

    /// Returns the last lines of a member's log.
    pub fn tail(&self, member: u32) -> String {
        self.machine(member).lock().server.as_ref().map(Server::log_tail).unwrap_or_default()
    }

    /// Returns a member's PID if it is running.
    pub fn pid(&self, member: u32) -> Option<u32> {
        self.machine(member).lock().server.as_ref().map(Server::pid)
    }

    /// Kills a member with SIGKILL. Returns its PID if it was running.
    pub fn kill(&self, member: u32) -> io::Result<Option<u32>> {
        let machine = &mut *self.machine(member).lock();
        let Some(mut server) = machine.server.take() else { return Ok(None) };
        machine.volume.kill(&mut server)?;
        Ok(Some(server.pid()))
    }

    /// Sends a signal to a member. Returns its PID if it was running.
    pub fn signal(&self, member: u32, signal: Signal) -> io::Result<Option<u32>> {
        let machine = self.machine(member).lock();
        let Some(server) = &machine.server else { return Ok(None) };
        server.signal(signal)?;
        Ok(Some(server.pid()))
    }

    /// Waits up to `limit` for a member to exit.
    pub async fn wait_exit(&self, member: u32, limit: Duration) -> io::Result<Option<ExitStatus>> {
        let started = Instant::now();
        while started.elapsed() < limit {
            {
                let machine = &mut *self.machine(member).lock();
                let Some(server) = &mut machine.server else { return Ok(None) };
                if let Some(status) = server.ended()? {
                    machine.server = None;
                    return Ok(Some(status));
                }
            }
            tokio::time::sleep(POLL / 5).await;
        }
        Ok(None)
    }

    /// Kills a member with SIGKILL, then cuts the power to its disk.
    pub fn power_cut(&self, member: u32, keep: f64, seed: u64) -> io::Result<Cut> {
        self.kill(member)?;
        match &mut self.machine(member).lock().volume.fs {
            Some(fs) => fs.power_cut(keep, seed),
            None => Err(io::Error::other("cannot cut power: the member is not on chaosfs")),
        }
    }

    /// Calls `act` on a member's chaosfs, if it has one, to read counters or set faults.
    pub fn disk<T>(&self, member: u32, act: impl FnOnce(&ChaosFs) -> T) -> Option<T> {
        self.machine(member).lock().volume.fs.as_ref().map(act)
    }

    /// Blocks or unblocks a member's log. Returns false if it has no running process with a pipe.
    pub fn set_log_blocked(&self, member: u32, is_blocked: bool) -> io::Result<bool> {
        let machine = self.machine(member).lock();
        let Some(pipe) = machine.server.as_ref().and_then(Server::log_pipe) else { return Ok(false) };
        if is_blocked {
            pipe.block()?;
        } else {
            pipe.unblock()?;
        }
        Ok(true)
    }

    /// Returns true if the server accepts this flag.
    pub fn accepts(&self, flag: &str) -> bool {
        self.template.first_accepted(&[flag]).is_some()
    }

    /// Sets the flags that override the template's from the member's next start on.
    pub fn set_flags(&self, member: u32, flags: Vec<impl Into<String>>) {
        self.machine(member).lock().flags = flags.into_iter().map(Into::into).collect();
    }

    /// Sets the members in a member's `--initial-cluster` from its next start on.
    pub fn set_initial_cluster(&self, member: u32, members: Vec<u32>) {
        self.machine(member).lock().initial_members = Some(members);
    }

    /// Sets whether a member starts with `--initial-cluster-state=existing`.
    pub fn set_joins(&self, member: u32, joins: bool) {
        self.machine(member).lock().joins = joins;
    }

    /// Sets whether the member is allowed to exit.
    pub fn may_exit(&self, member: u32, may: bool) {
        self.machine(member).lock().may_exit = may;
    }

    /// Kills a member and deletes its data. On its next start it joins the existing cluster. A
    /// self-healing member has to do so with unchanged flags.
    pub fn wipe(&self, member: u32) -> io::Result<()> {
        self.erase(member)?;
        self.set_joins(member, !self.template.self_heals());
        Ok(())
    }

    /// Kills a member and deletes its data, without changing its flags.
    pub fn erase(&self, member: u32) -> io::Result<()> {
        self.kill(member)?;
        let machine = self.machine(member).lock();
        std::fs::remove_dir_all(machine.volume.data_dir())?;
        machine.volume.create_data_dir()
    }

    /// Kills a member and exchanges its data directory for a second one, which is empty at first.
    /// Returns the new path of the former directory.
    pub fn swap_disk(&self, member: u32) -> io::Result<PathBuf> {
        self.kill(member)?;
        let machine = self.machine(member).lock();
        let [data, second, moving] = ["data", "second", "moving"].map(|name| machine.volume.path().join(name));
        std::fs::create_dir_all(&second)?;
        std::fs::rename(&data, &moving)?;
        std::fs::rename(&second, &data)?;
        std::fs::rename(&moving, &second)?;
        Ok(second)
    }

    /// Kills a member and starts it with this `--leader-priority`, or without the flag.
    pub fn restart_with_priority(&self, member: u32, priority: Option<u64>) -> io::Result<()> {
        self.kill(member)?;
        self.machine(member).lock().priority = priority;
        self.start(member)
    }

    /// Returns the unexpected exits since the last call, as (member, exit status, log tail).
    pub fn ended(&self) -> Vec<(u32, String, String)> {
        let mut all = Vec::new();
        for member in 0..self.machines() {
            let mut machine = self.machine(member).lock();
            let may_exit = machine.may_exit;
            let Some(server) = &mut machine.server else { continue };
            if let Ok(Some(status)) = server.ended()
                && !may_exit
            {
                all.push((member, status.to_string(), server.log_tail()));
                machine.server = None;
            }
        }
        all
    }

    /// Returns true if a member has exited and has not been reaped.
    pub fn has_exited(&self, member: u32) -> bool {
        self.machine(member).lock().server.as_mut().is_some_and(|server| matches!(server.ended(), Ok(Some(_))))
    }

    /// Reaps a member after an expected exit and returns its exit status.
    pub fn take_exit_status(&self, member: u32) -> Option<String> {
        let mut machine = self.machine(member).lock();
        let status = machine.server.as_mut()?.ended().ok()??;
        machine.server = None;
        Some(status.to_string())
    }

    /// Returns a member's status, or `None` if the request fails.
    pub async fn member_status(&self, member: u32) -> Option<MemberStatus> {
        let client = self.client(member, PROBE_TIMEOUT).ok()?;
        client.member_status().await.ok()
    }

    /// Returns the index and status of the member that claims leadership in the highest reported
    /// term.
    pub async fn leader(&self) -> Option<(u32, MemberStatus)> {
        let mut asked = tokio::task::JoinSet::new();
        for member in 0..self.size() {
            if let Ok(client) = self.client(member, PROBE_TIMEOUT) {
                asked.spawn(async move { (member, client.member_status().await.ok()) });
            }
        }
        let mut known: Vec<(u32, MemberStatus)> = Vec::new();
        while let Some(Ok((member, member_status))) = asked.join_next().await {
            known.extend(member_status.map(|member_status| (member, member_status)));
        }
        let newest = known.iter().map(|(_, member_status)| member_status.term).max()?;
        known.into_iter().find(|(_, one)| one.term == newest && one.leader == one.member && one.leader != 0)
    }

    /// Returns true if a member serves a linearizable read.
    pub async fn answers(&self, member: u32) -> bool {
        let answered = match self.client(member, PROBE_TIMEOUT) {
            Ok(client) => client.head().await.is_ok(),
            Err(_) => false,
        };
        if !answered {
            tokio::time::sleep(POLL).await;
        }
        answered
    }

    /// Waits until any member serves a linearizable read. Returns the time taken, or `None` after
    /// `limit`.
    pub async fn wait_available(&self, limit: Duration) -> Option<Duration> {
        let started = Instant::now();
        while started.elapsed() < limit {
            for member in 0..self.size() {
                if self.pid(member).is_some() && self.answers(member).await {
                    return Some(started.elapsed());
                }
            }
            tokio::time::sleep(POLL).await;
        }
        None
    }

    /// Returns a client for a member, with `deadline` as the timeout of each call.
    pub fn client(&self, member: u32, deadline: Duration) -> anyhow::Result<Client> {
        Ok(Client::connect_lazy(&self.url(member), self.credentials(), deadline)?)
    }
}
