//! The machines of one run, their supervisor, and the operator who carries out the schedule.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use jepsen::rng::Rng;
use kelson_base::clock::Clock;
use kelson_base::config::ClusterState;
use kelson_server::bootstrap::restore::restore_simulated;
use kelson_store::persist::applied_state::AppliedState;
use kelson_store::persist::raft_types::log_id;
use kelson_store::persist::snapshot::StateView;
use kelson_store::storage::etcd_snapshot::SnapshotReader;
use kelson_store::storage::fs::{Disk, SimDisk};
use parking_lot::Mutex;

use super::firewall::{FilteredDial, Rules};
use super::machine::{ELECTION_TIMEOUT, Machine, Process, initial_flags};
use super::oracle::{Oracle, history_of};
use super::schedule::{Action, Fault, Mounts, Schedule, Step};
use super::volumes::{FileSystem, VolumePair};
use crate::determinism::{self, EPOCH_SECONDS};
use crate::duplicator::Duplicator;
use crate::fast_elections::FastElections;
use crate::network::{Connections, SimDial, host};
use crate::trace::Trace;
use crate::writer_thread::WriterThread;

/// Simulated time per step, and the maximum message latency.
const TICK: Duration = Duration::from_millis(10);
/// Time after which the supervisor restarts a member that has exited.
const RESTART_DELAY: Duration = Duration::from_millis(700);
/// Time allowed for a bootstrap, a complete restore or a rebuild after `--force-new-cluster`.
const SETUP_TIMEOUT: Duration = Duration::from_secs(40);
const BACKUP_FILE: &str = "/backup.db";

/// One run of a schedule.
pub(super) struct Site<'a> {
    pub schedule: &'a Schedule,
    pub machines: Vec<Arc<Machine>>,
    pub oracle: Arc<Mutex<Oracle>>,
    sim: turmoil::Sim<'static>,
    trace: Arc<Trace>,
    /// The duration of earlier runs, because the process's clock must not go back.
    offset: Duration,
    connections: Arc<Connections>,
    rules: Rules,
    /// The machine that cannot connect to a quorum.
    isolated: Option<usize>,
    to_add: Arc<Mutex<Vec<usize>>>,
    pairs: BTreeMap<usize, VolumePair>,
    backups: Arc<dyn Disk>,
    restart_at: BTreeMap<usize, Duration>,
}

impl<'a> Site<'a> {
    /// Starts all members on empty volumes.
    pub fn new(schedule: &'a Schedule, self_heals: bool, trace: Arc<Trace>, offset: Duration) -> Self {
        let sim = turmoil::Builder::new()
            .rng_seed(schedule.seed)
            .epoch(UNIX_EPOCH + Duration::from_secs(EPOCH_SECONDS))
            .tick_duration(TICK)
            .simulation_duration(Duration::from_secs(3600))
            .max_message_latency(TICK)
            .tcp_capacity(1 << 12)
            .enable_random_order()
            .build();
        let mut site = Self {
            schedule,
            machines: Vec::new(),
            oracle: Arc::new(Mutex::new(Oracle::new(self_heals, trace.clone()))),
            sim,
            trace,
            offset,
            connections: Arc::default(),
            rules: Rules::default(),
            isolated: None,
            to_add: Arc::default(),
            pairs: BTreeMap::new(),
            backups: Arc::new(SimDisk::new()),
            restart_at: BTreeMap::new(),
        };
        for number in 0..schedule.members {
            site.add_machine(number, self_heals);
            site.mount(number, [Some(number); 2]);
        }
        site
    }

    fn add_machine(&mut self, number: usize, self_heals: bool) {
        let inner = SimDial { slot: number, connections: self.connections.clone(), trace: self.trace.clone() };
        let machine = Arc::new(Machine {
            number,
            flags: Mutex::new(initial_flags(self.schedule, number, self_heals)),
            foreign_cluster: Mutex::default(),
            files: Arc::new(FileSystem::new()),
            state: Mutex::default(),
            has_certificates: self.schedule.has_certificates,
            clock: Clock::simulated(),
            dial: Arc::new(FilteredDial { inner, rules: self.rules.clone(), election_timeout: ELECTION_TIMEOUT }),
            copies: Duplicator::idle(number, self.trace.clone()),
            fast_elections: FastElections::default(),
            rng: Mutex::new(Rng::new(self.schedule.seed).fork(1000 + number as u64)),
            oracle: self.oracle.clone(),
            to_add: self.to_add.clone(),
        });
        self.machines.push(machine.clone());
        self.sim.host(host(number), move || {
            let machine = machine.clone();
            async move {
                let Err(reason) = machine.run().await;
                machine.state.lock().exit_reason = Some(reason.to_string());
                // Wait for the supervisor to crash this host.
                std::future::pending().await
            }
        });
    }

    pub fn elapsed(&self) -> Duration {
        self.sim.elapsed()
    }

    /// Carries out the schedule. Returns false if an invariant was violated.
    pub fn play(&mut self) -> bool {
        if let Err(error) = self.schedule.phases.iter().try_for_each(|steps| self.play_phase(steps)) {
            self.oracle.lock().fail("setup", &format!("{error:#}"));
        }
        self.oracle.lock().failures.is_empty()
    }

    fn play_phase(&mut self, steps: &[Step]) -> anyhow::Result<()> {
        self.await_one_history()?;
        self.to_add.lock().clear();
        if !self.schedule.keeps_state_new {
            for machine in &self.machines {
                machine.flags.lock().initial_cluster_state = ClusterState::Existing;
            }
        }
        if steps.iter().any(|step| matches!(step.action, Action::Restore(_))) {
            self.back_up()?;
        }
        let began = self.elapsed();
        for step in steps {
            while self.elapsed() < began + Duration::from_millis(step.at_ms) {
                self.advance();
            }
            self.apply(step)?;
        }
        Ok(())
    }

    /// Waits until all members vote and write in one history, which must survive from now on.
    fn await_one_history(&mut self) -> anyhow::Result<()> {
        let (deadline, members) = (self.elapsed() + SETUP_TIMEOUT, self.schedule.members);
        let history = |machine: &Arc<Machine>| {
            let node = machine.node().filter(|_| machine.state.lock().last_write > 0)?;
            node.settled_voters().filter(|voters| voters.len() == members).and(history_of(&node))
        };
        while self.elapsed() < deadline {
            self.advance();
            if let Some(id) = history(&self.machines[0])
                && self.machines.iter().all(|machine| history(machine) == Some(id))
            {
                self.oracle.lock().survivor = id;
                return Ok(());
            }
        }
        anyhow::bail!("the members did not form one cluster: {}", self.describe())
    }

    fn back_up(&self) -> anyhow::Result<()> {
        let node = self.machines[0].node().expect("all members serve at the start of a phase");
        let (status, store) = (node.status(), node.store());
        let applied_state =
            AppliedState { log_id: Some(log_id(status.term, status.applied_index)), ..Default::default() };
        StateView { applied_state, meta: store.meta(), view: store.view() }
            .write(&self.backups, Path::new(BACKUP_FILE))?;
        Ok(())
    }

    fn apply(&mut self, step: &Step) -> anyhow::Result<()> {
        let Step { machine: number, action, fault, .. } = *step;
        let machine = self.machines[number].clone();
        self.oracle.lock().note(format!("{}: {number} {action:?}", fault.name()));
        match action {
            Action::Stop => self.stop(number),
            Action::Start => {
                self.oracle.lock().count(fault.name());
                self.restart(number);
            }
            Action::Mount(mounts) => self.mount(number, mounts),
            Action::Restore(pair) => {
                machine.flags.lock().force_new_cluster = false;
                let disk: Arc<dyn Disk> = Arc::new(self.pair(pair).disk);
                let file = SnapshotReader::open_on(&*self.backups, Path::new(BACKUP_FILE))?;
                WriterThread::start()?.adopt(|| restore_simulated(&disk, &machine.flags.lock(), &file))?;
            }
            Action::Force => {
                machine.flags.lock().force_new_cluster = true;
                self.oracle.lock().expects_fork = true;
            }
            Action::Add => self.to_add.lock().push(number),
            Action::Lend(differs) => *machine.foreign_cluster.lock() = differs,
            Action::Block { except, outgoing, incoming } => {
                for other in (0..self.machines.len()).filter(|other| ![number, except].contains(other)) {
                    let links = [outgoing.then_some((number, other)), incoming.then_some((other, number))];
                    self.rules.lock().extend(links.into_iter().flatten().map(|link| (link, false)));
                    self.connections.reset(number, other);
                }
                self.isolated = (outgoing && self.machines.len() > 3).then_some(number);
            }
            Action::Reject => {
                self.oracle.lock().count(fault.name());
                for other in (0..self.machines.len()).filter(|other| *other != number) {
                    self.connections.reject(other, number);
                }
            }
            Action::Accept => self.connections.accept(number),
            Action::Unblock => {
                self.isolated = None;
                if std::mem::take(&mut *self.rules.lock()).into_values().any(|has_rejected| has_rejected) {
                    self.oracle.lock().count(Fault::OneSided.name());
                }
            }
        }
        Ok(())
    }

    fn pair(&mut self, pair: usize) -> VolumePair {
        self.pairs.entry(pair).or_insert_with(|| VolumePair::new(pair as u64)).clone()
    }

    fn mount(&mut self, number: usize, mounts: Mounts) {
        let machine = self.machines[number].clone();
        let is_busy = {
            let state = machine.state.lock();
            state.has_open_files || state.needs_new_id
        };
        if is_busy {
            self.restart(number);
        }
        *machine.files.mounted.lock() = mounts.map(|source| source.map(|pair| self.pair(pair)));
    }

    fn stop(&mut self, number: usize) {
        self.restart_at.remove(&number);
        *self.machines[number].state.lock() = Process::default();
        self.sim.crash(host(number));
        self.connections.set_port_closed(number, true);
    }

    /// Kills the member, and starts it in the next tick.
    fn restart(&mut self, number: usize) {
        self.stop(number);
        self.restart_at.insert(number, Duration::ZERO);
    }

    /// Restarts the members that have not opened their data. Without `--self-heal` they would exit
    /// anyway, after 15 attempts to join, so this only saves time.
    pub fn restart_waiting(&mut self) {
        for number in 0..self.machines.len() {
            if !self.machines[number].state.lock().has_open_files {
                self.restart(number);
            }
        }
    }

    /// Runs one tick, checks the invariants and handles exits.
    pub fn advance(&mut self) {
        let now = self.elapsed();
        determinism::set_elapsed(self.offset + now);
        self.trace.set_elapsed(now);
        for machine in &self.machines {
            machine.clock.set(now, EPOCH_SECONDS * 1000 + now.as_millis() as u64);
        }
        for (number, _) in self.restart_at.extract_if(.., |_, at| *at <= now) {
            self.connections.set_port_closed(number, false);
            self.sim.bounce(host(number));
        }
        if let Err(error) = self.sim.step() {
            self.oracle.lock().fail("harness", &format!("a host failed: {error}"));
        }
        for number in 0..self.machines.len() {
            self.observe(&self.machines[number]);
            self.supervise(number);
        }
    }

    fn observe(&self, machine: &Machine) {
        let mut oracle = self.oracle.lock();
        for data in machine.files.quarantined.lock().drain(..) {
            oracle.check_quarantine(machine.number, &data);
        }
        let Some(node) = machine.node() else { return };
        oracle.observe(machine.number, &node, machine.foreign_cluster.lock().is_some());
        if machine.files.mounted.lock().iter().any(Option::is_none) {
            oracle.observe_unmounted(machine.number, &node);
        }
        if self.isolated == Some(machine.number) {
            oracle.observe_without_quorum(&node);
        }
    }

    fn supervise(&mut self, number: usize) {
        let Some(reason) = self.machines[number].state.lock().exit_reason.take() else { return };
        let needs_new_id = self.machines[number].state.lock().needs_new_id;
        self.oracle.lock().note(format!("{number} exits: {reason}"));
        self.oracle.lock().count("exit");
        self.stop(number);
        self.machines[number].state.lock().needs_new_id = needs_new_id;
        self.restart_at.insert(number, if needs_new_id { Duration::ZERO } else { self.elapsed() + RESTART_DELAY });
    }

    /// Describes every machine, for a failure message.
    pub fn describe(&self) -> String {
        let describe = |machine: &Arc<Machine>| match machine.node() {
            Some(node) => format!("{} has {:x?}", machine.number, node.status()),
            None if self.restart_at.contains_key(&machine.number) => format!("{} has exited", machine.number),
            None => format!("{} is waiting to start", machine.number),
        };
        self.machines.iter().map(describe).collect::<Vec<_>>().join(", ")
    }
}
